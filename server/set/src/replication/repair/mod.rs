//! Repairs data that fails its checksum or cannot be read, in place and on any in-sync replica. The primary repairs one
//! chunk of a file with two ordered queries:
//!
//! ```text
//! hold the chunk's writes ─▶ Fetch: each replica verifies and sends its pieces ─▶ choose a source for each bad piece
//!                                   ─▶ Store: each replica overwrites the pieces that it has marked ─▶ release
//! ```
//!
//! No repair undoes a write. The primary sends `Store` only if it has logged no change of the chunk since `Fetch`, in one
//! epoch, and a backup performs it only at its position in the order of effects. Nothing is logged: a mark stays until
//! its piece is good, so an interrupted repair is simply repeated.
//!
//! The same steps settle the pieces that a crash has left unconfirmed.
//!
//! `pieces` has the two steps, `choice` decides between them, `refilled` asks further bricks as a last resort, and `schedule`
//! repairs the marks that no request waits for.

mod choice;
mod pieces;
mod refilled;
pub(super) mod schedule;

use super::Replicas as _;
use super::ordered_query::{Query, mailbox};
use super::shard::{Shard, ShardState as _};
use crate::admission::rules::{Rule, Verdict, wait_if};
use crate::commit::Change;
use crate::{SetEngine, Stop};
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_common::volume_spec::has_checksums;
use brickfs_replication::catch_up::PIECE_BYTES as CHUNK_BYTES;
use brickfs_replication::key::{Key, overlap};
use brickfs_store::checksums::{Checksums, DAMAGED, pieces_of};
use brickfs_store::files::DataFile;
use bytes::Bytes;
use choice::{Choice, Piece};
pub(super) use pieces::answer;
use pieces::{Mtimes, Step};
pub use schedule::is_settling;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

/// How long a chunk is tried while the replicas do not answer.
const PATIENCE: Duration = Duration::from_secs(5);
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// For so long after a replica has opened, a read of an unconfirmed piece waits for the absent ones instead of failing. They are
/// likely to be starting after the same outage.
const ABSENT_PATIENCE: Duration = Duration::from_secs(60);
const ABSENT_PAUSE: Duration = Duration::from_millis(500);
/// How often a chunk is repaired again for one request, because it was damaged anew.
const REPEATS_MAX: usize = 3;
/// Most chunks of a set that are repaired at once.
const UNDER_WAY_MAX: usize = 16;

/// A file and the number of a chunk in it.
type Chunk = (Gfid, u64);

/// A replica's state of repairs.
pub struct Repairs {
    /// The chunks whose writes are held. One becomes `false` if it is changed all the same.
    unchanged: BTreeMap<Chunk, bool>,
    schedule: schedule::Schedule,
    opened: Instant,
}

impl Default for Repairs {
    fn default() -> Repairs {
        Repairs { unchanged: BTreeMap::new(), schedule: Default::default(), opened: Instant::now() }
    }
}

/// What the repair of a chunk has found.
#[derive(Default)]
pub struct Found {
    /// The replicas that had a bad piece.
    pub damaged: Vec<BrickId>,
    /// Those that had only good ones.
    intact: Vec<BrickId>,
    /// The numbers of the pieces that were good on the primary, or have been repaired there.
    readable: BTreeSet<u64>,
    /// The primary could not write the good data.
    is_unstored: bool,
    /// See `Choice::awaits_absent`.
    awaits_absent: bool,
}

fn range_of((_, number): Chunk) -> Range<u64> {
    number.saturating_mul(CHUNK_BYTES)..number.saturating_add(1).saturating_mul(CHUNK_BYTES)
}

fn keys_of(chunk: Chunk) -> [Key; 1] {
    let Range { start, end } = range_of(chunk);
    [Key::Data { gfid: chunk.0, start, end }]
}

fn chunks_of(gfid: Gfid, range: Range<u64>) -> impl Iterator<Item = Chunk> {
    (range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES)).map(move |number| (gfid, number))
}

/// Holds the requests that would change a chunk under repair, so that a busy chunk gets repaired too.
pub struct HoldsWrites;

impl Rule for HoldsWrites {
    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        let Some(replica) = set.replica().filter(|_| change.author().is_some()) else { return Ok(()) };
        wait_if(replica.compares.repairs.unchanged.keys().any(|chunk| overlap(&keys_of(*chunk), change.keys())))
    }

    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        for (chunk, is_unchanged) in set.replica_mut().into_iter().flat_map(|it| &mut it.compares.repairs.unchanged) {
            *is_unchanged &= !overlap(&keys_of(*chunk), change.keys());
        }
    }
}

/// Reads from a file, and may wait for the disk. A bad sector is marked and gives `DAMAGED`, like a wrong checksum.
pub fn read_or_mark(
    checksums: &Checksums,
    file: &dyn DataFile,
    gfid: Gfid,
    (offset, size): (u64, usize),
) -> Result<Bytes, Errno> {
    match file.read(offset, size) {
        Err(error) if error.is_of_disk() && checksums.is_on() => {
            let marks = checksums.verify(&gfid, offset..offset.saturating_add(size as u64))?;
            if !marks.is_empty() {
                return Err(DAMAGED);
            }
            // The open file may have been deleted or replaced meanwhile, and its bad sector then says nothing about the
            // disk. A deleted one gives ESTALE, and after `DAMAGED` the request runs again.
            file.read(offset, size).or_else(|error| match error.is_of_disk() {
                true => checksums.read_unverified(&gfid, offset, size).and(Err(DAMAGED)),
                false => Err(error),
            })
        }
        read => read,
    }
}

/// Repairs the pieces that the primary has marked in a range. Fails with `DAMAGED` if one has no good in-sync replica.
pub async fn make_readable(shard: &impl Shard, set: SetId, gfid: Gfid, range: Range<u64>) -> Result<(), Stop> {
    let checksums = shard.lock().set(set)?.disk().checksums().clone();
    let within = |other: Range<u64>| other.start.max(range.start)..other.end.min(range.end);
    for chunk in chunks_of(gfid, range.clone()) {
        let wanted = within(range_of(chunk));
        let is_damaged = || checksums.is_damaged(&gfid, wanted.clone());
        if !is_damaged() {
            continue;
        }
        let (mut found, mut repeats) = (repair_chunk(shard, set, chunk).await?, 0);
        while is_damaged() {
            // A mark on a piece that the repair has left readable is new damage, which no replica has been asked about.
            if repeats < REPEATS_MAX && pieces_of(&wanted).all(|piece| found.readable.contains(&piece)) {
                repeats += 1;
            } else if !found.awaits_absent || !wait_for_absent(shard, set).await {
                break;
            }
            found = repair_chunk(shard, set, chunk).await?;
        }
        if is_damaged() {
            // A replica with good data can serve it, even if this disk has no room for it.
            let hand_over = |it: &mut super::Replica| it.member.hand_over(&found.intact);
            let has_successor = found.is_unstored && shard.lock().replica(set).is_some_and(hand_over);
            return Err(if has_successor { Stop::UNAVAILABLE } else { DAMAGED.into() });
        }
    }
    Ok(())
}

/// Pauses on the shard's worker, which has timers. False once `ABSENT_PATIENCE` is over.
async fn wait_for_absent(shard: &impl Shard, set: SetId) -> bool {
    if shard.lock().replica(set).is_none_or(|it| it.compares.repairs.opened.elapsed() >= ABSENT_PATIENCE) {
        return false;
    }
    let (sender, receiver) = oneshot::channel();
    shard.spawn(async move {
        sleep(ABSENT_PAUSE).await;
        sender.send(()).ok();
    });
    receiver.await.is_ok()
}

/// Whether a repair reaches every replica that counts, or the operator does without the others.
fn asks_all(engine: &SetEngine, gfid: &Gfid) -> bool {
    engine.replica().is_none_or(|replica| has_no_absent_copy(replica.member.map()))
        || engine.disk().checksums().is_waived(gfid)
}

/// An incoming brick may have got a piece before it rotted. `refilled` asks the bricks that are being refilled.
fn has_no_absent_copy(set: &SetMap) -> bool {
    let is_asked = |brick| set.in_sync.contains(brick) || set.fresh.contains(brick);
    set.incoming.is_none() && set.members.iter().all(|member| is_asked(&member.brick))
}

/// Lets another replica serve a short range that repairs have not made readable here. Fails if none can.
pub async fn give_up(shard: &impl Shard, set: SetId, gfid: Gfid, range: Range<u64>) -> Result<(), Stop> {
    let damaged = verify_all(shard, set, gfid, range).await?;
    let mut state = shard.lock();
    let member = &mut state.replica(set).ok_or(DAMAGED)?.member;
    let intact: Vec<BrickId> = member.map().in_sync.iter().copied().filter(|brick| !damaged.contains(brick)).collect();
    if member.hand_over(&intact) { Ok(()) } else { Err(DAMAGED.into()) }
}

/// Verifies a short range on all in-sync replicas, and repairs what it can. Returns the replicas that were damaged.
pub async fn verify_all(shard: &impl Shard, set: SetId, gfid: Gfid, range: Range<u64>) -> Result<Vec<BrickId>, Stop> {
    let mut damaged = Vec::new();
    for chunk in chunks_of(gfid, range) {
        damaged.extend(repair_chunk(shard, set, chunk).await?.damaged);
    }
    Ok(damaged)
}

/// Runs on the shard's worker, which has timers, and releases the writes even if the caller goes away.
async fn repair_chunk(shard: &impl Shard, set: SetId, chunk: Chunk) -> Result<Found, Stop> {
    let has_sources = |map: &VolumeMap| super::can_fail_over(map, set) && has_checksums(&map.options);
    if !has_sources(shard.lock().map()) {
        return Ok(Found::default());
    }
    let ((sender, receiver), worker) = (oneshot::channel(), shard.clone());
    shard.spawn(async move { drop(sender.send(repeat(&worker, set, chunk).await)) });
    receiver.await.unwrap_or(Err(Stop::UNAVAILABLE))
}

async fn repeat(shard: &impl Shard, set: SetId, chunk: Chunk) -> Result<Found, Stop> {
    let (file, start) = (shard.lock().set(set)?.store().open_file(&chunk.0), range_of(chunk).start);
    if let Ok(file) = file
        && file.read_cached(start, CHUNK_BYTES as usize) == Ok(None)
    {
        // `Fetch` reads under the shard's lock, and meets any error again.
        shard.blocking(move || drop(file.read(start, CHUNK_BYTES as usize))).await.ok();
    }
    let (begun, mut pause) = (Instant::now(), PAUSE_FIRST);
    while begun.elapsed() < PATIENCE {
        if hold(shard.lock().set(set)?, chunk) {
            let found = attempt(shard, set, chunk, begun.elapsed()).await;
            release(shard.lock().brick(set).ok_or(Stop::UNAVAILABLE)?, chunk);
            if let Some(found) = found {
                return Ok(found);
            }
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
    }
    Err(Stop::UNAVAILABLE)
}

fn hold(engine: &mut SetEngine, chunk: Chunk) -> bool {
    let Some(held) = engine.replica_mut().map(|it| &mut it.compares.repairs.unchanged) else { return false };
    held.len() < UNDER_WAY_MAX && !held.contains_key(&chunk) && held.insert(chunk, true).is_none()
}

fn release(engine: &mut SetEngine, chunk: Chunk) {
    if let Some(replica) = engine.replica_mut() {
        replica.compares.repairs.unchanged.remove(&chunk);
    }
    engine.wake_parked();
}

/// `None` if it has to be repeated.
async fn attempt(shard: &impl Shard, set: SetId, chunk: Chunk, waited: Duration) -> Option<Found> {
    let (keys, (receive, answers)) = (keys_of(chunk), mailbox());
    let term_of = |engine: &SetEngine| Some((engine.epoch(), engine.replica()?.process()));
    let (term, has_asked_all, query) = {
        let mut state = shard.lock();
        let engine = state.set(set).ok()?;
        let fetch = |engine: &mut SetEngine| pieces::fetch(engine, chunk);
        // The modification time depends on all writes to the file.
        let file = [Key::Object { gfid: chunk.0 }];
        (
            term_of(engine),
            asks_all(engine, &chunk.0),
            Query::send(engine, (&file, &Step::Fetch.topic(chunk)?), fetch, receive)?,
        )
    };
    let fetched = query.wait(shard, set, answers, waited).await?;
    let mtimes: BTreeMap<_, _> = fetched.iter().filter_map(|(brick, (_, mtime))| Some((*brick, (*mtime)?))).collect();
    let copies: Vec<(BrickId, Vec<Piece>)> = fetched.into_iter().map(|(brick, (copy, _))| (brick, copy)).collect();
    let those =
        |fits: fn(&[Piece]) -> bool| copies.iter().filter(|(_, it)| fits(it)).map(|(brick, _)| *brick).collect();
    let choose = |offered| choice::choose(range_of(chunk).start, &copies, has_asked_all, &offered);
    let mut choice = choose(Default::default());
    if !choice.unverified.is_empty() {
        choice = choose(refilled::ask(shard, set, chunk, waited).await?);
    }
    let Choice { runs, unverified, awaits_absent } = choice;
    let own = pieces_of(&range_of(chunk)).zip(&copies.first()?.1);
    let mut found = Found {
        damaged: those(|copy| copy.iter().any(Piece::needs_repair)),
        intact: those(|copy| copy.iter().all(|piece| matches!(piece, Piece::Good { .. }))),
        readable: own.filter(|(_, piece)| matches!(piece, Piece::Good { .. })).map(|(number, _)| number).collect(),
        is_unstored: false,
        awaits_absent,
    };
    if runs.is_empty() {
        return Some(found);
    }
    let good = found.intact.iter().filter_map(|brick| mtimes.get(brick)).min().copied();
    let (mtimes, (receive, answers)) = (Mtimes { fetched: mtimes.into_values().collect(), good }, mailbox());
    let query = {
        let mut state = shard.lock();
        let engine = state.set(set).ok().filter(|engine| term_of(engine) == term)?;
        engine.replica()?.compares.repairs.unchanged.get(&chunk).filter(|is_unchanged| **is_unchanged)?;
        let store = |engine: &mut SetEngine| pieces::store(engine, chunk.0, &runs, &mtimes, &unverified);
        let step = match unverified.is_empty() {
            true => Step::Store(runs.clone(), mtimes.clone()),
            false => Step::StoreUnverified(runs.clone(), mtimes.clone(), unverified.clone()),
        };
        Query::send(engine, (&keys, &step.topic(chunk)?), store, receive)?
    };
    found.is_unstored = !query.wait(shard, set, answers, waited).await?[0].1;
    if !found.is_unstored {
        found.readable.extend(runs.iter().flat_map(|(range, _)| pieces_of(range)));
    }
    Some(found)
}
