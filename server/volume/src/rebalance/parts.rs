//! The parts of striped files in a run. A part follows its file, so parts move in a second step, once every set has moved
//! its files. This module also lists the striped files and the parts of a set, page by page.

use super::calls::{Call, Cursor, Reply};
use super::mover::Refused;
use super::pages::{self, Paged};
use super::walk::{AT_ONCE, amount_of, path_of};
use super::{Site, agreement, ask, locate};
use crate::Volume;
use brickfs_common::cluster::elastic::{Amount, Survey};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::layout::generation::Layout;
use brickfs_common::stripes::{is_partial, piece_of};
use brickfs_set::Stop;
use brickfs_store::walker::Area;
use std::collections::BTreeSet;

/// Where a listing of striped files starts.
pub const FIRST_FILE: Cursor = Cursor::START;

/// The set on which a part belongs. `None` if its file exists nowhere, and the part has been deleted.
pub(super) async fn destination(site: Site<'_>, map: &VolumeMap, gfid: Gfid) -> Result<Option<SetId>, Refused> {
    let stripes = map.stripes.ok_or(Errno::EPROTO)?;
    let file = stripes.file_of(ObjectRef { gfid, home: site.set });
    let Some(home) = home_of(site.volume, map, file).await.map_err(|_| Refused::Unavailable)? else {
        agreement::check_gone(site, file.gfid).await?;
        tracing::info!(set = %site.set, %gfid, "deleting a part whose file does not exist");
        site.with(|engine, now| engine.delete_orphan(now, &gfid)).map_err(|_| Refused::Unavailable)?;
        return Ok(None);
    };
    Ok(Some(map.place_of_part(stripes, ObjectRef { home, ..file }, piece_of(gfid)).home))
}

async fn home_of(volume: &Volume, map: &VolumeMap, file: ObjectRef) -> Result<Option<SetId>, Stop> {
    let is_in_place = !map.is_retired(file.home)
        && volume.attr_on(file.home, file.gfid).await?.is_some_and(|attr| attr.home == file.home);
    if is_in_place { Ok(Some(file.home)) } else { locate::find(volume, file.gfid, None).await }
}

/// Adds the parts on a set to its survey. A part is counted as moving if its set is leaving, or in the proportion in
/// which the set's files move, and as spread evenly: finding the future home of every file would take another walk.
pub(super) async fn survey(
    volume: &Volume,
    (set, is_leaving): (SetId, bool),
    layout: &Layout,
    sum: &mut Survey,
) -> Result<(), Stop> {
    let Some(stripes) = volume.stripes() else { return Ok(()) };
    let (mut held, mut after) = (Amount::default(), None);
    loop {
        let page = ask_parts(volume, set, after).await?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        page.into_iter().for_each(|(_, bytes)| held += Amount { files: 1, bytes });
    }
    let owners: BTreeSet<SetId> = layout.runs.iter().map(|(_, owner)| *owner).collect();
    let others: Vec<SetId> = owners.into_iter().filter(|to| stripes.group_of(*to) != stripes.group_of(set)).collect();
    let shares: Vec<(SetId, u64, u64)> = match is_leaving {
        true => others.iter().map(|to| (*to, 1, others.len() as u64)).collect(),
        false => sum.moves.iter().map(|(to, moving)| (*to, moving.files, sum.stored.files)).collect(),
    };
    for (to, share, of) in shares.into_iter().filter(|_| held.files > 0) {
        *sum.moves.entry(to).or_default() += share_of(held, share, of);
    }
    sum.stored += held;
    Ok(())
}

/// A fraction of an amount, rounded up.
pub(super) fn share_of(all: Amount, share: u64, of: u64) -> Amount {
    let part = |amount: u64| (u128::from(amount) * u128::from(share)).div_ceil(of.max(1).into()) as u64;
    Amount { files: part(all.files), bytes: part(all.bytes) }
}

/// A page of the striped files that are homed on a set, with their paths, and where the next page starts.
pub async fn ask_files(
    volume: &Volume,
    set: SetId,
    from: Cursor,
) -> Result<(Vec<(Gfid, String)>, Option<Cursor>), Stop> {
    match ask(volume, set, Call::StripedFiles { from }).await? {
        Reply::StripedFiles(files, next) => Ok((files, next)),
        _ => Err(Errno::EPROTO.into()),
    }
}

pub(super) fn files_page(site: Site<'_>, from: Cursor) -> Result<Reply, Stop> {
    let (mut files, (found, next)) = (Vec::new(), pages::names(site, from, |found, _| Ok(found))?);
    for found in found {
        let Some(attr) = found.attr.ok().filter(is_partial) else { continue };
        files.push((attr.gfid, site.with(|engine, _| Ok(path_of(engine.disk(), &found.place)))?));
    }
    Ok(Reply::StripedFiles(files, next))
}

/// The next parts on a set with their allocated bytes, in ascending order; none at the end.
pub async fn ask_parts(volume: &Volume, set: SetId, after: Option<Gfid>) -> Result<Vec<(Gfid, u64)>, Stop> {
    match ask(volume, set, Call::Parts { after }).await? {
        Reply::Parts(parts) => Ok(parts),
        _ => Err(Errno::EPROTO.into()),
    }
}

pub(super) fn parts_page(site: Site<'_>, after: Option<Gfid>) -> Result<Reply, Stop> {
    let mut paged = Paged::take(site, &[Area::Orphans], after.map_or(Cursor::START, Cursor::at))?;
    let (map, mut parts, mut turns) = (site.map(), Vec::new(), pages::turns().flat_map(|_| 0..AT_ONCE.get()));
    // An empty page would mean the end.
    while !paged.walk.is_over() && (parts.is_empty() || turns.next().is_some()) {
        let Some((gfid, _)) = paged.walk.object(site)? else { continue };
        if map.is_part(gfid) && Some(gfid) > after {
            let attr = site.with(|engine, _| Ok(engine.store().attr(&gfid)))?;
            parts.push((gfid, attr.map_or(0, |attr| amount_of(&attr).bytes)));
        }
        paged.walk.advance();
    }
    if let Some((last, _)) = parts.last() {
        paged.keep(site, Cursor::at(*last));
    }
    Ok(Reply::Parts(parts))
}
