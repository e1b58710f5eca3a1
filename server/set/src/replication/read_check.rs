//! The `read-check` option: data is compared on all in-sync replicas, at one position in the order of effects, before a
//! program gets it (`brickfs_replication::compare`). `brickfs_replication::heal::read_check` decides which replica is right.
//!
//! ```text
//! first open ─────────────────▶ size, mtime, position ─┬─ equal ─▶ trusted while the file stays open
//! first read; with `full`,                             │
//! every read ─────────────────▶ the range's data too ──┤─ equal ─▶ answered with the compared data
//!                                                      │
//!             this replica is right: it answers ◀──────┼─▶ another is right: the request waits until that is the primary
//!                                                      └─▶ undecidable: EIO, and a line in `volume heal`
//! ```
//!
//! After a difference, the manager restores the whole file with the comparison of `volume heal` (`Shard::restore`).
//!
//! A waiting request blocks no other, because uncached data is read without the shard's lock. A silent replica is asked
//! again until it is removed. Only reads are compared, not attributes or names.
//! On a file system without RWF_NOWAIT, all data is read under the lock.

use super::Replicas as _;
use super::ordered_query::{Query, mailbox};
use super::repair;
use super::shard::{Shard, ShardState as _};
use crate::replication::differing::Looking;
use crate::{SetEngine, Stop};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{ObjectRef, PIECE_BYTES};
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_replication::compare::Topic;
use brickfs_replication::heal::read_check::{FileSeen, Seen, Told, Verdict, describe, differ_inside, judge};
use brickfs_replication::key::Key;
use brickfs_replication::message::{Message, Stream, ToPrimary};
use brickfs_store::checksums::DAMAGED;
use brickfs_store::files::OpenFile;
use bytes::Bytes;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_128;

/// Most bytes that are compared at once: of one read, and of one copy.
pub const PART_BYTES_MAX: u64 = 2 * PIECE_BYTES as u64;
/// Between two questions.
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_LAST: Duration = Duration::from_millis(100);
/// So long does a call wait; then its client asks again, here or elsewhere.
const PATIENCE: Duration = Duration::from_secs(10);

/// What is compared of a file beside its attributes; an open needs none of its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    /// The file.
    pub gfid: Gfid,
    offset: u64,
    size: u32,
}

/// What is here of a part.
enum Here {
    Known(Seen, Bytes),
    /// The bytes are not in memory.
    NotCached(OpenFile),
    /// It cannot be said now; that is no fault of the disk.
    Failed(Stop),
}

/// What all members in sync have of a part, this one first.
struct Looked {
    told: Vec<Told>,
    /// The bytes that are here.
    data: Bytes,
    /// In it the same members are in sync.
    epoch: u64,
}

/// What may be read.
pub struct Found {
    /// `None`: there is no file here, which who asks is told in the usual way.
    pub file: Option<(FileSeen, Bytes)>,
    /// All of the file is the same on all members, in this epoch.
    pub known_in: Option<u64>,
}

impl Part {
    /// A range of a file.
    pub fn of(object: &ObjectRef, offset: u64, size: u32) -> Part {
        Part { gfid: object.gfid, offset, size }
    }

    /// `None` if the set has no other replica to compare it with.
    pub fn if_comparable(self, map: &VolumeMap, set: SetId) -> Option<Part> {
        super::can_fail_over(map, set).then_some(self)
    }

    fn bytes(&self) -> Range<u64> {
        self.offset..self.offset.saturating_add(u64::from(self.size))
    }

    /// How it is asked for. All effects on the file have their order with the first key.
    fn keys(&self) -> [Key; 2] {
        let (gfid, Range { start, end }) = (self.gfid, self.bytes());
        [Key::Object { gfid }, Key::Data { gfid, start, end }]
    }

    fn of_keys(keys: &[Key]) -> Option<Part> {
        let [Key::Object { gfid }, Key::Data { start, end, .. }] = keys else { return None };
        let size = end.checked_sub(*start).filter(|size| *size <= PART_BYTES_MAX)?;
        Some(Part { gfid: *gfid, offset: *start, size: size as u32 })
    }

    fn is_all_of(&self, seen: &Seen) -> bool {
        self.offset == 0 && seen.file().is_some_and(|file| u64::from(self.size) >= file.size)
    }
}

impl Here {
    /// What a disk cannot read is there, and nobody's source.
    fn failed(error: Errno) -> Here {
        if is_unreadable(error) { Here::Known(Seen::Damaged, Bytes::new()) } else { Here::Failed(error.into()) }
    }
}

fn is_unreadable(error: Errno) -> bool {
    error == DAMAGED || error.is_of_disk()
}

fn see(engine: &mut SetEngine, part: Part) -> Here {
    let (file, open) = match engine.store.inspect_file(&part.gfid) {
        Ok(Some(found)) => found,
        Ok(None) => return Here::Known(Seen::Nothing, Bytes::new()),
        Err(error) => return Here::failed(error),
    };
    if engine.disk().checksums().expected_size(&part.gfid).is_some_and(|size| size != file.size) {
        return Here::failed(DAMAGED);
    }
    match open.read_unless_uncached(part.offset, part.size as usize) {
        Ok(Some(data)) => Here::Known(Seen::File(FileSeen { data: xxh3_128(&data), ..file }), data),
        Ok(None) => Here::NotCached(open),
        Err(error) => Here::failed(error),
    }
}

/// A member's answer to its primary. What is not in memory is read first, and then to be asked for again.
pub(super) fn tell_seen(
    shard: &impl Shard,
    engine: &mut SetEngine,
    (stream, from): (Stream, BrickId),
    number: u64,
    keys: &[Key],
) {
    let Some(part) = Part::of_keys(keys) else { return };
    let here = see(engine, part);
    let Some(tell) = engine.replica().and_then(|replica| replica.teller(from)) else { return };
    let answer = move |seen: Option<Seen>| {
        let content = seen.and_then(|seen| postcard::to_vec(&seen).ok()).map(Bytes::from);
        tell(Message::ToPrimary(stream, ToPrimary::Compared { number, content }));
    };
    match here {
        Here::Known(seen, _) => answer(Some(seen)),
        Here::Failed(_) => answer(None),
        Here::NotCached(file) => shard.run_blocking(move |_| {
            let read = file.read(part.offset, part.size as usize);
            answer(read.is_err_and(is_unreadable).then_some(Seen::Damaged));
        }),
    }
}

/// Compares a part of a file until it may be read here.
pub async fn compare_part(shard: &impl Shard, set: SetId, part: Part) -> Result<Found, Stop> {
    let (begun, mut pause) = (Instant::now(), PAUSE_FIRST);
    let mut may_repair = true;
    while begun.elapsed() < PATIENCE {
        let looked = look(shard, set, part).await?;
        let has_damage = looked.iter().flat_map(|it| &it.told).any(|(_, seen)| *seen == Seen::Damaged);
        if has_damage && std::mem::take(&mut may_repair) {
            repair::verify_all(shard, set, part.gfid, part.bytes()).await?;
            repair::make_readable(shard, set, part.gfid, part.bytes()).await?;
        } else if let Some(Looked { told, data, epoch }) = looked
            && let Some(is_known) = judge_part(shard, set, part, &told)?
        {
            let file = told[0].1.file().map(|file| (*file, data));
            return Ok(Found { file, known_in: is_known.then_some(epoch) });
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_LAST);
    }
    Err(Stop::UNAVAILABLE)
}

/// Asks all members in sync once. `None`: not now, but in a moment.
async fn look(shard: &impl Shard, set: SetId, part: Part) -> Result<Option<Looked>, Stop> {
    let (receive, answers) = mailbox();
    let sent = {
        let mut state = shard.lock();
        let engine = state.brick(set).filter(|engine| engine.leads()).ok_or(Stop::UNAVAILABLE)?;
        match see(engine, part) {
            Here::Known(seen, data) => {
                Ok((Query::send(engine, (&part.keys(), &Topic::Read), |_| seen, receive), data, engine.epoch()))
            }
            Here::NotCached(file) => Err(file),
            Here::Failed(error) => return Err(error),
        }
    };
    match sent {
        Ok((Some(query), data, epoch)) => {
            Ok(query.wait(shard, set, answers, Duration::ZERO).await.map(|told| Looked { told, data, epoch }))
        }
        Ok((None, ..)) => Ok(None),
        Err(file) => prefetch(shard, set, part, file).await.map(|()| None),
    }
}

/// Reads a part into the page cache.
async fn prefetch(shard: &impl Shard, set: SetId, part: Part, file: OpenFile) -> Result<(), Stop> {
    let checksums = shard.lock().set(set)?.disk().checksums().clone();
    let read = move || repair::read_or_mark(&checksums, &*file, part.gfid, (part.offset, part.size as usize));
    let Err(error) = shard.blocking(read).await.unwrap_or(Err(Errno::EIO)) else { return Ok(()) };
    if error == DAMAGED {
        return repair::make_readable(shard, set, part.gfid, part.bytes()).await;
    }
    let mut state = shard.lock();
    let engine = state.brick(set).ok_or(error)?;
    engine.read_error().note(error);
    Err(engine.disk_failed("a read", error))
}

/// What follows for who reads. `None`: it is to be compared again. Else what is here may be read, and whether all of the
/// file is known to be the same everywhere.
fn judge_part(shard: &impl Shard, set: SetId, part: Part, told: &[Told]) -> Result<Option<bool>, Stop> {
    let verdict = judge(told);
    let mut state = shard.lock();
    let replica = state.replica(set).ok_or(Stop::UNAVAILABLE)?;
    let (me, differing) = (replica.me, &mut replica.compares.differing);
    let right = match verdict {
        Verdict::Equal { has_same_mtime } => {
            differing.note_equal(&part.gfid, &part.bytes());
            return Ok(Some(has_same_mtime || told.iter().all(|(_, seen)| part.is_all_of(seen))));
        }
        Verdict::Right(right) => right,
        Verdict::Undecided => Vec::new(),
    };
    let is_right = right.contains(&me);
    let looking = match right.is_empty() {
        true => Looking::InVain,
        false => differing.begin(Instant::now(), part.gfid, is_right),
    };
    if let Looking::Begun(wait) = looking {
        shard.spawn(settle_difference(shard.clone(), set, part.gfid, wait));
    }
    match looking {
        _ if is_right => Ok(Some(false)),
        Looking::Begun(_) | Looking::UnderWay => Ok(None),
        Looking::InVain => {
            let at = differ_inside(told).then_some(part.offset);
            differing.note_undecided(part.gfid, at, describe(told));
            Err(Errno::EIO.into())
        }
    }
}

/// Has a file restored in which the replicas differ.
async fn settle_difference(shard: impl Shard, set: SetId, gfid: Gfid, wait: Duration) {
    sleep(wait).await;
    tracing::warn!(%set, %gfid, "a read has found that the replicas of a file differ");
    let is_done = shard.restore(set, Some(gfid)).await.unwrap_or(false);
    shard.lock().replica(set).into_iter().for_each(|it| it.compares.differing.end(Instant::now(), gfid, !is_done));
}

/// Forgets the files in which the replicas were found to differ.
pub fn forget_differences(engine: &mut SetEngine) {
    engine.replica_mut().into_iter().for_each(|replica| replica.compares.differing.forget());
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_replication::key::TO_END;

    #[test]
    fn a_part_of_a_file_is_asked_for_by_its_keys() {
        let gfid = Gfid([7; 16]);
        let part = Part { gfid, offset: 5, size: PART_BYTES_MAX as u32 };
        assert_eq!(Part::of_keys(&part.keys()), Some(part));
        let open = Part { gfid, offset: 0, size: 0 };
        assert_eq!(Part::of_keys(&open.keys()), Some(open));
        let object = Key::Object { gfid };
        for bad in [vec![], vec![object.clone()], vec![object, Key::Data { gfid, start: 0, end: TO_END }]] {
            assert_eq!(Part::of_keys(&bad), None, "{bad:?}");
        }
    }
}
