//! The ways in which a mounted snapshot reaches data outside its image. Its fragments are on the bricks that the live volume has
//! now. Their nodes serve them without an open brick, so that also works while the volume is stopped.

use super::calls::{Ask, Reply};
use crate::images::{self, ImageAt, Images};
use crate::{State, Volume};
use brickfs_cluster::state::VolumeState;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_set::Stop;
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

/// The snapshot's image of a set on this node.
fn own_image(state: &State, set: SetId) -> Result<(Arc<Images>, ImageAt), Stop> {
    let all = state.world.images().ok_or(Stop::UNAVAILABLE)?;
    let image = all.of_snapshot(state.map.id, set).ok_or(Stop::UNAVAILABLE)?;
    Ok((all, image))
}

/// The live volume, with its drained sets, of a snapshot whose image of this set is served here.
pub fn live_volume(state: &State, set: SetId) -> Result<Arc<VolumeState>, Stop> {
    Ok(own_image(state, set)?.1.volume)
}

/// Reads cells from a brick of the live volume.
pub async fn ask(volume: &Volume, set: SetId, brick: BrickId, ask: Ask) -> Result<Reply, Stop> {
    let Ask::Read(key, rows) = ask else { return Err(Errno::EROFS.into()) };
    let (all, own) = own_image(&volume.lock(), key.set)?;
    let member = own.volume.map.sets.get(usize::from(set.0)).and_then(|set| set.member(brick));
    let holder = ImageAt { set, member: member.ok_or(Stop::UNAVAILABLE)?.clone(), ..own.clone() };
    match all.ask(&holder, images::Ask::Cells(key, rows)).await? {
        images::Reply::Cells(cells) => Ok(Reply::Cells(cells)),
        _ => Err(Errno::EPROTO.into()),
    }
}

/// Reads plain rows, which are damaged in this image, from the other images.
pub async fn read_elsewhere(volume: &Volume, object: ObjectRef, range: Range<u64>) -> Result<Bytes, Stop> {
    let (all, image) = own_image(&volume.lock(), object.home)?;
    images::repair::read(&all, &image, object.gfid, range).await
}
