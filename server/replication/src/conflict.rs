//! Decides which replica leaves when an effect does not fit a backup because somebody has edited a brick.
//!
//! | A backup answers | It means | Who leaves and is healed |
//! |---|---|---|
//! | `VETO` | The effect would displace a file that the primary does not know. | The primary if all backups say so, otherwise that backup. |
//! | `ENOENT`, `ESTALE` | The backup lacks a name or an object that the effect needs. | That backup. |
//!
//! A vetoed effect is in no backup's log. It ends with the primary's term, and its client retries on the successor.

use super::base::Base;
use super::position::Position;
use super::stream::MemberStream;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::BrickId;
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;
use std::collections::BTreeMap;

/// ENOTUNIQ, which no local file system returns.
pub const VETO: Errno = Errno(76);

/// Whether a backup's error shows that it lacks something, while its disk works.
pub fn is_missing(error: Errno) -> bool {
    matches!(error, Errno::ENOENT | Errno::ESTALE)
}

/// Whether the set keeps taking changes if one replica leaves.
pub fn can_spare_one(map: &SetMap) -> bool {
    map.in_sync.len() > map.min_in_sync()
}

/// The removal that resolves the oldest veto, once the other backups have answered too.
pub(super) fn resolve(base: &Base, streams: &BTreeMap<BrickId, MemberStream>) -> Option<SetChange> {
    let backups = || streams.iter().filter(|(brick, _)| base.map.in_sync.contains(brick));
    let (position, objector): (Position, BrickId) =
        backups().filter_map(|(brick, stream)| Some((*stream.vetoed.first()?, *brick))).min()?;
    let (brick, successor) = if backups().all(|(_, stream)| stream.vetoed.contains(&position)) {
        (base.me, Some(base.map.successors(base.me).next()?.brick))
    } else if backups().any(|(_, stream)| stream.has(position, &[])) {
        (objector, None)
    } else {
        return None;
    };
    can_spare_one(&base.map).then_some(SetChange::RemoveMember { brick, reason: LeaveReason::Differs, successor })
}
