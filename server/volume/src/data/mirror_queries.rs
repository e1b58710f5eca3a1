//! Answers the queries of `brickfs_common::snapshot::queries`.

use crate::images::{self, Reply};
use crate::request::{Ask, Ran};
use crate::{Volume, done};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, FopReply};
use brickfs_common::scrub::damage::Mark;
use brickfs_common::snapshot::queries::{Shared, SharedQuery};
use serde::Serialize;

/// The mirror's next cycle gets the others.
const MARKS_MAX: usize = 2_048;

fn reply(ask: Ask, answer: &impl Serialize) -> Ran {
    let data = serde_json::to_vec(answer).map_err(|_| Errno::EPROTO)?;
    Ok(FopReply { result: Ok(Answer::Data(data.into())), ..done(ask.asker.request) })
}

/// Lists the damaged ranges on the primary of the set that was asked.
pub fn damage(volume: &Volume, ask: Ask) -> Ran {
    let checksums = volume.lock().set(ask.set)?.store().checksums().clone();
    let damaged = checksums.damaged().into_iter().take(MARKS_MAX);
    let marks: Vec<Mark> = damaged.map(|(gfid, range)| Mark { gfid, start: range.start, end: range.end }).collect();
    reply(ask, &marks)
}

/// Answers for a mounted snapshot. After any failure the mirror has to read the data, which shows what is wrong.
pub async fn shared(volume: Volume, ask: Ask, query: SharedQuery) -> Ran {
    reply(ask, &compare_images(&volume, query).await.unwrap_or(Shared::NOTHING))
}

async fn compare_images(volume: &Volume, SharedQuery { object, base, offset }: SharedQuery) -> Option<Shared> {
    let id = volume.lock().map.id;
    let all = volume.world().images()?;
    let image = all.of_snapshot(id, object.home)?;
    // Addresses on different disks say nothing. This also excludes the snapshots of other volumes.
    let base = all.of_snapshot(base, object.home).filter(|base| base.member.brick == image.member.brick)?;
    match all.ask(&image, images::Ask::Shared(object.gfid, base.number, offset)).await {
        Ok(Reply::Shared(shared)) => Some(shared),
        _ => None,
    }
}
