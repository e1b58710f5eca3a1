//! The free space and the limits of a set's disks, which the replicas report to each other.

use crate::admission::space::reserve_percent;
use crate::{SetEngine, Stop};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid, NodeId};
use brickfs_records::effect::{Effect, Step};
use brickfs_replication::message::{Message, ToMember, ToPrimary};
use brickfs_replication::space::{DiskReport, FreeSpace, FsLimits, Growth};
use brickfs_store::Space;
use brickfs_store::files::Blocks;
use std::time::Duration;
use tokio::time::Instant;

/// How often a disk is examined. Other programs may fill or free it, and a full set exchanges no effects whose answers
/// would show that.
const WATCH_EVERY: Duration = Duration::from_millis(500);
/// A report is repeated to all replicas, because messages can be lost.
const REPEAT_EVERY: Duration = Duration::from_secs(5);
/// A brick that stays at its limit is not logged more often than this.
const WARN_EVERY: Duration = Duration::from_secs(600);

/// The disks of one set's replicas, each with its node; `None` is this node.
pub type SetDisks = Vec<(Option<NodeId>, DiskReport)>;

/// Space that several file systems share, as the datasets of a ZFS pool do.
#[derive(Clone, Copy)]
pub struct Pool {
    /// Identifies it on its node, as a device number does.
    pub id: u64,
    /// Its size.
    pub total_bytes: u64,
}

/// What was last reported and logged about a brick.
#[derive(Default)]
pub(super) struct DiskWatch {
    pool: Option<Pool>,
    last_report: Option<DiskReport>,
    watched_at: Option<Instant>,
    repeated_at: Option<Instant>,
    warned_at: Option<Instant>,
}

/// Whether a period has passed since `last`. If so, the next one begins.
fn take_due(last: &mut Option<Instant>, period: Duration) -> bool {
    let is_due = last.is_none_or(|at| at.elapsed() >= period);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

/// Whether the brick's reserve has a minimum, whatever the `reserve` option says.
pub fn has_least_reserve(engine: &SetEngine) -> bool {
    engine.replica().is_some()
}

/// The free space of the brick, with its reserve.
pub fn free_space(engine: &SetEngine, space: &Space) -> FreeSpace {
    space.free(reserve_percent(engine), has_least_reserve(engine))
}

/// The space of the brick. Blocks that its file system has allocated ahead of writes do not make it look full.
pub fn measure(engine: &SetEngine) -> Result<Space, Errno> {
    let reclaims = |space: &Space| {
        let free = free_space(engine, space);
        engine.store.reclaim_space(free.bytes.saturating_sub(free.reserve_bytes))
    };
    let mut space = engine.store.space()?;
    if reclaims(&space) {
        space = engine.store.space()?;
        // The next reclaim depends on what this one has freed.
        reclaims(&space);
    }
    Ok(space)
}

/// The last reports of the other replicas, each with its node.
pub fn of_others(engine: &SetEngine) -> impl Iterator<Item = (Option<NodeId>, DiskReport)> {
    engine.replica().into_iter().flat_map(|replica| {
        let node_of = |brick| replica.member.map().member(brick).map(|other| other.node);
        replica.member.disks_of_others().map(move |(brick, disk)| (node_of(brick), disk))
    })
}

/// All disks of a set that is led on the node `here`.
pub fn disks_of(engine: &SetEngine, here: Option<NodeId>) -> Result<SetDisks, Stop> {
    Ok([(here, report_of(engine, &engine.store.space()?))].into_iter().chain(of_others(engine)).collect())
}

/// The available bytes of the fullest other replica. `u64::MAX` if there is none.
pub fn least_free_of_others(engine: &SetEngine) -> u64 {
    engine.replica().map_or(u64::MAX, |replica| replica.member.least_free_of_others())
}

/// Whether all other replicas can grow by so much and keep their reserves.
pub fn others_have_room(engine: &SetEngine, growth: Growth) -> bool {
    engine.replica().is_none_or(|replica| replica.member.others_have_room(growth))
}

/// Whether a backup has reported that overwrites use up its reserve.
pub fn backup_copies_on_write(engine: &SetEngine) -> bool {
    engine.replica().is_some_and(|replica| replica.member.backup_copies_on_write())
}

/// The largest objects that all replicas can store.
pub fn shared_limits(engine: &SetEngine) -> FsLimits {
    let own = engine.store.limits();
    engine.replica().map_or(own, |replica| replica.member.limits_of_others().shared_with(own))
}

/// Makes the brick report the identity and size of a pool, so that sums of space count that pool once.
pub fn set_pool(engine: &mut SetEngine, pool: Option<Pool>) {
    engine.replication.disk_watch.pool = pool;
}

/// The pool of the brick, or else its file system.
pub(super) fn pool_of(engine: &SetEngine, space: &Space) -> Pool {
    engine.replication.disk_watch.pool.unwrap_or(Pool { id: engine.store.device(), total_bytes: space.total_bytes })
}

fn report_of(engine: &SetEngine, space: &Space) -> DiskReport {
    let pool = pool_of(engine, space);
    DiskReport {
        device: pool.id,
        total_bytes: pool.total_bytes,
        privileged_bytes: space.free_bytes.saturating_sub(space.available_bytes),
        total_inodes: space.total_inodes,
        free: free_space(engine, space),
        limits: engine.store.limits(),
    }
}

/// Logs a brick that is full, and tells the other replicas about changes of free space. Call it several times a second.
pub fn watch(engine: &mut SetEngine) {
    if !take_due(&mut engine.replication.disk_watch.watched_at, WATCH_EVERY) {
        return;
    }
    engine.store.refill_ballast();
    let Ok(space) = measure(engine) else { return };
    let (report, is_full) =
        (report_of(engine, &space), space.is_full(reserve_percent(engine), has_least_reserve(engine)));
    let watch = &mut engine.replication.disk_watch;
    if is_full && take_due(&mut watch.warned_at, WARN_EVERY) {
        tracing::warn!(
            brick = %engine.store.path().display(),
            free_bytes = space.available_bytes,
            free_inodes = space.free_inodes,
            "the brick is full, so writes to its set fail with ENOSPC: delete files, grow its file system or add bricks"
        );
    }
    let Some(replica) = &engine.replication.replica else { return };
    let has_changed = watch.last_report.replace(report) != Some(report);
    let (is_for_all, map) = (take_due(&mut watch.repeated_at, REPEAT_EVERY), replica.member.map());
    // Only the primary needs current figures. They are sent under the shard's lock, in order with the answers.
    let is_due = |brick: &BrickId| *brick != replica.me && (is_for_all || (has_changed && *brick == map.primary));
    let due = map.bricks().map(|member| member.brick).filter(is_due);
    due.for_each(|brick| replica.tell(brick, Message::Disk(report)));
}

/// Sends a report if `message` starts a replication stream, so that both ends have one before the first change.
pub(super) fn report_at_start(engine: &SetEngine, from: BrickId, message: &Message) {
    if matches!(message, Message::ToMember(_, ToMember::Begin) | Message::ToPrimary(_, ToPrimary::Report(_)))
        && let (Some(replica), Ok(space)) = (engine.replica(), engine.store.space())
    {
        replica.tell(from, Message::Disk(report_of(engine, &space)));
    }
}

/// Tells the primary if a write that this backup has applied was copied into its reserve.
pub(super) fn report_copy(engine: &mut SetEngine, primary: BrickId, effect: &Effect, free: FreeSpace) {
    if free.bytes < free.reserve_bytes
        && let Some(&Step::Write { gfid, offset, length, .. }) = effect.steps.first()
        && let Ok(file) = engine.store.open_file(&Gfid(gfid))
        && file.blocks(offset..offset + u64::from(length)) == Ok(Blocks::CopyOnWrite)
        && let Some(replica) = engine.replica()
    {
        replica.tell(primary, Message::CopiedOnWrite);
    }
}
