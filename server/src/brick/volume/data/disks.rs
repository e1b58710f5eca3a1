//! The file systems of a volume's bricks: reports between replicas, the warning about a full brick, and statfs.

use crate::brick::set::{SetEngine, Stop};
use crate::brick::store::Space;
use crate::brick::volume::{State, Volume, done};
use brickfs_common::attr::StatFs;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, FopReply};
use brickfs_common::ids::{BrickId, NodeId, SetId};
use brickfs_common::replicate::message::{Message, ToMember, ToPrimary};
use brickfs_common::replicate::space::DiskReport;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

/// How often the disks are examined. Other programs may fill or free them, and a full set exchanges no effects whose
/// answers would show that.
const WATCH_EVERY: Duration = Duration::from_millis(500);
/// A report is repeated to all replicas, because messages can be lost.
const REPEAT_EVERY: Duration = Duration::from_secs(5);
/// A brick that stays at its limit is not logged more often than this.
const WARN_EVERY: Duration = Duration::from_secs(600);

/// What was last reported and logged about this node's bricks.
#[derive(Default)]
pub struct DiskWatch {
    watched_at: Option<Instant>,
    last_report: HashMap<SetId, DiskReport>,
    repeated_at: HashMap<SetId, Instant>,
    warned_at: HashMap<SetId, Instant>,
    checked_at: HashMap<SetId, Instant>,
}

fn report_of(engine: &SetEngine, space: &Space, reserve_percent: u8) -> DiskReport {
    DiskReport {
        device: engine.disk().device(),
        total_bytes: space.total_bytes,
        privileged_bytes: space.free_bytes.saturating_sub(space.available_bytes),
        total_inodes: space.total_inodes,
        free: space.free(reserve_percent, engine.replica.is_some()),
        limits: engine.disk().limits(),
    }
}

impl DiskWatch {
    fn watch(&mut self, engine: &mut SetEngine, reserve_percent: u8) {
        engine.store().refill_ballast();
        let Ok(space) = engine.disk().space() else { return };
        if space.is_full(reserve_percent, engine.replica.is_some())
            && self.warned_at.get(&engine.id()).is_none_or(|at| at.elapsed() >= WARN_EVERY)
        {
            self.warned_at.insert(engine.id(), Instant::now());
            tracing::warn!(
                brick = %engine.disk().path().display(),
                free_bytes = space.available_bytes,
                free_inodes = space.free_inodes,
                "the brick is full, so writes to its set fail with ENOSPC: delete files, grow its file system or add bricks"
            );
        }
        let Some(replica) = &engine.replica else { return };
        let (report, map) = (report_of(engine, &space, reserve_percent), replica.member.map());
        let has_changed = self.last_report.insert(engine.id(), report) != Some(report);
        let is_for_all = self.repeated_at.get(&engine.id()).is_none_or(|at| at.elapsed() >= REPEAT_EVERY);
        if is_for_all {
            self.repeated_at.insert(engine.id(), Instant::now());
        }
        // Only the primary needs current figures. They are sent under the volume's lock, in order with the answers.
        let is_due = |brick: &BrickId| *brick != replica.me && (is_for_all || (has_changed && *brick == map.primary));
        let due = map.bricks().map(|member| member.brick).filter(is_due);
        due.for_each(|brick| replica.tell(brick, Message::Disk(report)));
    }
}

/// Logs bricks that are full, and tells the other replicas about changes of free space. Called several times a second.
pub fn watch_disks(volume: &Volume) {
    let mut state = volume.lock();
    if state.disk_watch.watched_at.is_some_and(|at| at.elapsed() < WATCH_EVERY) {
        return;
    }
    let (mut watch, reserve_percent) = (std::mem::take(&mut state.disk_watch), state.options.reserve_percent);
    watch.watched_at = Some(Instant::now());
    state.bricks().for_each(|engine| watch.watch(engine, reserve_percent));
    state.disk_watch = watch;
}

/// Tests the disk of a set without replicas after a request has failed. The test writes, so its rate is limited.
pub fn check_after(state: &mut State, set: SetId, error: Errno) {
    // lseek(2) gives ENXIO at the end of a file.
    let is_ordinary = error == Errno::ENXIO || (error == Errno::EROFS && state.options.is_read_only);
    let is_due = state.disk_watch.checked_at.get(&set).is_none_or(|at| at.elapsed() >= WATCH_EVERY);
    if is_due
        && !is_ordinary
        && let Ok(engine) = state.set(set)
    {
        engine.check_lone_disk(error);
        state.disk_watch.checked_at.insert(set, Instant::now());
    }
}

/// Sends a disk report if `message` starts a replication stream, so that both ends have one before the first change.
pub fn report_disk_at_start(state: &mut State, set: SetId, from: BrickId, message: &Message) {
    if !matches!(message, Message::ToMember(_, ToMember::Begin) | Message::ToPrimary(_, ToPrimary::Report(_))) {
        return;
    }
    let reserve_percent = state.options.reserve_percent;
    if let Some(engine) = state.replicated(set)
        && let (Some(replica), Ok(space)) = (&engine.replica, engine.disk().space())
    {
        replica.tell(from, Message::Disk(report_of(engine, &space, reserve_percent)));
    }
}

/// The space of the sets that this node leads, without the reserve. Each set counts with its fullest replica, and each
/// file system once (PROTOCOL 40).
pub fn stat_fs(state: &mut State, request: u64) -> Result<FopReply, Stop> {
    let reserve_percent = state.options.reserve_percent;
    let sets =
        state.open_sets().map(|engine| disks_of(engine, None, reserve_percent)).collect::<Result<Vec<_>, _>>()?;
    Ok(FopReply { result: Ok(Answer::Space(sum_space(&sets))), ..done(request) })
}

/// The disks of one set's replicas, each with its node; `None` is this node.
pub type SetDisks = Vec<(Option<NodeId>, DiskReport)>;

/// The disks of a set that is led on the node `here`.
pub fn disks_of(engine: &SetEngine, here: Option<NodeId>, reserve_percent: u8) -> Result<SetDisks, Stop> {
    let mut disks = vec![(here, report_of(engine, &engine.disk().space()?, reserve_percent))];
    if let Some(member) = engine.replica.as_ref().map(|replica| &replica.member) {
        let node_of = |brick| member.map().member(brick).map(|other| other.node);
        disks.extend(member.disks_of_others().map(|(brick, disk)| (node_of(brick), disk)));
    }
    Ok(disks)
}

/// The free bytes of a disk plus `more`, without its reserve.
pub fn above_reserve(disk: &DiskReport, more: u64) -> u64 {
    disk.free.bytes.saturating_add(more).saturating_sub(disk.free.reserve_bytes)
}

fn sum_space(sets: &[SetDisks]) -> StatFs {
    let inodes = |figure: fn(&DiskReport) -> u64| usable(sets, |disk| (disk.total_inodes > 0).then(|| figure(disk)));
    StatFs {
        total_bytes: usable(sets, |disk| Some(disk.total_bytes)),
        free_bytes: usable(sets, |disk| Some(above_reserve(disk, disk.privileged_bytes))),
        available_bytes: usable(sets, |disk| Some(above_reserve(disk, 0))),
        total_inodes: inodes(|disk| disk.total_inodes),
        free_inodes: inodes(|disk| disk.free.inodes),
    }
}

/// How much of one resource the sets can use together. Each set in turn takes as much as all its disks have left. A disk
/// whose `amount` is `None` sets no limit.
fn usable(sets: &[SetDisks], amount: impl Fn(&DiskReport) -> Option<u64>) -> u64 {
    let mut taken: HashMap<(Option<NodeId>, u64), u64> = HashMap::new();
    let mut sum = 0u64;
    for disks in sets {
        let left = |(node, disk): &(Option<NodeId>, DiskReport)| match taken.get(&(*node, disk.device)) {
            Some(taken) => Some(amount(disk)?.saturating_sub(*taken)),
            None => amount(disk),
        };
        let share = disks.iter().filter_map(left).min().unwrap_or(0);
        for (node, disk) in disks {
            let taken = taken.entry((*node, disk.device)).or_default();
            *taken = taken.saturating_add(share);
        }
        sum = sum.saturating_add(share);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::replicate::space::{FreeSpace, FsLimits};

    fn disk(node: u8, device: u64, bytes: u64) -> (Option<NodeId>, DiskReport) {
        let free = FreeSpace { bytes, inodes: u64::MAX, reserve_bytes: 10, reserve_inodes: 0 };
        let limits = FsLimits::NONE;
        let report = DiskReport { device, total_bytes: 1000, privileged_bytes: 0, total_inodes: 0, free, limits };
        (Some(NodeId([node; 16])), report)
    }

    #[test] // PROTOCOL 40
    fn a_set_counts_with_its_fullest_replica_and_a_shared_disk_once() {
        let available = |sets: &[SetDisks]| sum_space(sets).available_bytes;
        assert_eq!(available(&[vec![disk(1, 1, 500), disk(2, 1, 110)]]), 100);
        let shared_primary = [vec![disk(1, 1, 510), disk(2, 1, 410)], vec![disk(1, 1, 510), disk(3, 1, 410)]];
        assert_eq!(available(&shared_primary), 500);
        let shared_backup = [vec![disk(1, 1, 510), disk(2, 1, 410)], vec![disk(1, 2, 510), disk(2, 1, 410)]];
        assert_eq!(available(&shared_backup), 400);
        assert_eq!((sum_space(&shared_backup).total_bytes, sum_space(&shared_backup).free_inodes), (1000, 0));
    }
}
