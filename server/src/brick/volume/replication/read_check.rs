//! The `read-check` option: data is compared on all in-sync replicas, at one position in the order of effects, before a
//! program gets it (`common::replicate::compare`). `common::heal::read_check` decides which replica is right.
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
//! After a difference, the whole file is compared in the background. Only a replica that is right throughout becomes the
//! source of a heal or the primary, so that damage elsewhere in the file is not copied.
//!
//! A waiting request blocks no other, because uncached data is read without the volume's lock. A silent replica is asked
//! again until it is removed. Only reads are compared, not attributes or names.
//! On a file system without RWF_NOWAIT, all data is read under the lock.

use super::driver;
use crate::brick::set::Stop;
use crate::brick::set::replication::compare::Compared;
use crate::brick::set::replication::differing::Looking;
use crate::brick::store::files::OpenFile;
use crate::brick::volume::pipeline::{self, Ran, Request, from_reply, to_reply};
use crate::brick::volume::{State, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, ObjectRef, PIECE_BYTES};
use brickfs_common::heal::read_check::{FileSeen, Seen, Told, Verdict, describe, differ_inside, judge};
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_common::replicate::compare::Mending;
use brickfs_common::replicate::key::{Key, TO_END};
use brickfs_common::replicate::message::{Message, Stream, ToPrimary};
use brickfs_common::volume_spec::{REPLICA_MAX, ReadCheck};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::xxh3_128;

/// Most bytes that are compared at once: of one read, and of one copy.
const PART_BYTES_MAX: u64 = 2 * PIECE_BYTES as u64;
/// Largest file that is compared in full because of a read: some minutes. Of larger ones an operator decides.
const FILE_BYTES_MAX: u64 = 64 << 30;
/// How long the members may take to answer; then they are asked again.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Between two questions.
const PAUSE_FIRST: Duration = Duration::from_millis(2);
const PAUSE_LAST: Duration = Duration::from_millis(100);
/// So long does a call wait; then its client asks again, here or elsewhere.
const PATIENCE: Duration = Duration::from_secs(10);

/// What is compared of a file beside its attributes; an open needs none of its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Part {
    gfid: Gfid,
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

/// What came of a question.
enum Asked {
    /// It is on its way.
    Members(Question),
    /// The bytes are not in memory here.
    NotCached(OpenFile),
    /// It cannot be asked now.
    Later,
}

/// A question that is on its way.
struct Question {
    number: u64,
    answers: mpsc::Receiver<Compared>,
    missing: BTreeSet<BrickId>,
    /// What was here at its place.
    own: Told,
    data: Bytes,
    epoch: u64,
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
struct Found {
    /// `None`: there is no file here, which who asks is told in the usual way.
    file: Option<(FileSeen, Bytes)>,
    /// All of the file is the same on all members, in this epoch.
    known_in: Option<u64>,
}

/// Who has what is right in all of a file, and who has something else anywhere in it.
struct Sides {
    me: BrickId,
    right: BTreeSet<BrickId>,
    wrong: BTreeSet<BrickId>,
}

impl Part {
    fn of(object: &ObjectRef, offset: u64, size: u32) -> Part {
        Part { gfid: object.gfid, offset, size }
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
        if error.is_of_disk() { Here::Known(Seen::Damaged, Bytes::new()) } else { Here::Failed(error.into()) }
    }
}

impl Question {
    /// What all members have; `None`: one of them was not at that place, and is to be asked again.
    async fn hear(&mut self) -> Option<Vec<Told>> {
        let mut told = vec![self.own];
        while !self.missing.is_empty() {
            let (from, content) = self.answers.recv().await?;
            let seen: Seen = postcard::from_bytes(&content?).ok()?;
            if self.missing.remove(&from) {
                told.push((from, seen));
            }
        }
        Some(told)
    }
}

/// Where data or a hole is, of a file that is taken to be without holes: one that a single member has would be skipped.
fn seek_plainly(size: u64, offset: u64, whence: i32) -> Result<Answer, Errno> {
    match whence {
        _ if offset >= size => Err(Errno::ENXIO),
        libc::SEEK_HOLE => Ok(Answer::Offset(size)),
        _ => Ok(Answer::Offset(offset)),
    }
}

/// What has to be compared before a call is decided.
pub fn to_compare(state: &State, request: &Request) -> Option<Part> {
    if state.options.read_check == ReadCheck::Off || request.is_compared {
        return None;
    }
    if state.clients.set_of_result(request.client, request.header.request).is_some() {
        // It has run, and is answered from its result.
        return None;
    }
    let is_full = state.options.read_check == ReadCheck::Full;
    let (part, is_due) = match &request.fop {
        Fop::Open { object, truncate: false, .. } => (Part::of(object, 0, 0), false),
        Fop::Read { object, offset, size, .. } => (Part::of(object, *offset, *size), is_full),
        Fop::Seek { object, .. } => (Part::of(object, 0, 0), is_full),
        Fop::CopyRange { source, source_offset, length, .. } => {
            (Part::of(source, *source_offset, (*length).min(PART_BYTES_MAX) as u32), is_full)
        }
        // It goes to where the file ends here.
        Fop::Write { object, flags, .. } if flags.append => (Part::of(object, 0, 0), false),
        _ => return None,
    };
    (is_due || !state.clients.is_compared(&part.gfid)).then_some(part)
}

fn see(state: &mut State, set: SetId, part: Part) -> Here {
    let Some(engine) = state.replicated(set) else { return Here::Failed(Stop::UNAVAILABLE) };
    let (file, open) = match engine.store().inspect_file(&part.gfid) {
        Ok(Some(found)) => found,
        Ok(None) => return Here::Known(Seen::Nothing, Bytes::new()),
        Err(error) => return Here::failed(error),
    };
    match open.read_unless_uncached(part.offset, part.size as usize) {
        Ok(Some(data)) => Here::Known(Seen::File(FileSeen { data: xxh3_128(&data), ..file }), data),
        Ok(None) => Here::NotCached(open),
        Err(error) => Here::failed(error),
    }
}

/// A member's answer to its primary. What is not in memory is read first, and then to be asked for again.
pub fn tell_seen(state: &mut State, set: SetId, (stream, from): (Stream, BrickId), number: u64, keys: &[Key]) {
    let Some(part) = Part::of_keys(keys) else { return };
    let here = see(state, set, part);
    let replica = state.replica(set);
    let Some(tell) = replica.and_then(|replica| replica.teller(from)) else { return };
    let answer = move |seen: Option<Seen>| {
        let content = seen.and_then(|seen| postcard::to_allocvec(&seen).ok()).map(Bytes::from);
        tell(Message::ToPrimary(stream, ToPrimary::Compared { number, content }));
    };
    match here {
        Here::Known(seen, _) => answer(Some(seen)),
        Here::Failed(_) => answer(None),
        Here::NotCached(file) => state.world.run_blocking(Box::new(move || {
            let read = file.read(part.offset, part.size as usize);
            answer(read.is_err_and(Errno::is_of_disk).then_some(Seen::Damaged));
        })),
    }
}

/// Answers a call once what it reads is the same on all members, or known to be right here.
pub async fn run_compared(request: Request, part: Part) -> Ran {
    let (volume, set) = (request.volume.clone(), request.set());
    let found = compare_part(&volume, set, part).await?;
    let seeks = match &request.fop {
        Fop::Seek { offset, whence, .. } if *whence != libc::SEEK_SET => Some((*offset, *whence)),
        _ => None,
    };
    let request = Request { is_compared: true, ..request };
    let mut reply = to_reply(request.number(), pipeline::finish(&volume, pipeline::run(&request)).await);
    if let Some((file, data)) = found.file {
        reply.result = match (reply.result, seeks) {
            // Not what is here now, which a hand may have changed since.
            (Ok(Answer::Data(_)), _) => Ok(Answer::Data(data)),
            (Ok(Answer::Offset(_)) | Err(Errno::ENXIO), Some((offset, whence))) => {
                seek_plainly(file.size, offset, whence)
            }
            (other, _) => other,
        };
    }
    if found.known_in.is_some() && reply.result.is_ok() {
        let mut state = volume.lock();
        let replica = state.replica(set);
        if replica.map(|replica| replica.member.map().epoch) == found.known_in {
            state.clients.note_compared(part.gfid);
        }
    }
    from_reply(reply)
}

/// Compares a part of a file until it may be read here.
async fn compare_part(volume: &Volume, set: SetId, part: Part) -> Result<Found, Stop> {
    let (begun, mut pause) = (Instant::now(), PAUSE_FIRST);
    while begun.elapsed() < PATIENCE {
        if let Some(Looked { told, data, epoch }) = look(volume, set, part).await?
            && let Some(is_known) = judge_part(volume, set, part, &told)?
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
async fn look(volume: &Volume, set: SetId, part: Part) -> Result<Option<Looked>, Stop> {
    let mut question = match ask_members(volume, set, part)? {
        Asked::Members(question) => question,
        Asked::Later => return Ok(None),
        Asked::NotCached(file) => {
            let read = move || file.read(part.offset, part.size as usize);
            let read = volume.blocking(read).await.unwrap_or(Err(Errno::EIO));
            if let (Err(error), Some(engine)) = (&read, volume.lock().replicated(set)) {
                engine.read_error.note(*error);
            }
            return read.map(|_| None).map_err(|error| driver::read_failed(volume, set, error));
        }
    };
    let told = timeout(ANSWER_TIMEOUT, question.hear()).await.ok().flatten();
    let Question { number, data, epoch, .. } = question;
    let mut state = volume.lock();
    let replica = state.replica(set);
    replica.into_iter().for_each(|replica| replica.compares.end(number));
    Ok(told.map(|told| Looked { told, data, epoch }))
}

fn ask_members(volume: &Volume, set: SetId, part: Part) -> Result<Asked, Stop> {
    let mut state = volume.lock();
    let engine = state.replicated(set).filter(|engine| engine.leads()).ok_or(Stop::UNAVAILABLE)?;
    if engine.cut_write.is_some() {
        // Of these bytes the others are told with one of the next events.
        return Ok(Asked::Later);
    }
    let (seen, data) = match see(&mut state, set, part) {
        Here::Known(seen, data) => (seen, data),
        Here::NotCached(file) => return Ok(Asked::NotCached(file)),
        Here::Failed(error) => return Err(error.into()),
    };
    let replica = state.replica(set).ok_or(Stop::UNAVAILABLE)?;
    let (sender, answers) = mpsc::channel(usize::from(REPLICA_MAX));
    let Some(number) = replica.compares.begin(true, move |answer| drop(sender.try_send(answer))) else {
        return Ok(Asked::Later);
    };
    let Some(asked) = replica.member.compare(number, &part.keys(), true) else {
        replica.compares.end(number);
        return Ok(Asked::Later);
    };
    let (own, epoch) = ((replica.me, seen), replica.member.map().epoch);
    driver::drive(volume, &mut state, set);
    Ok(Asked::Members(Question { number, answers, missing: asked.into_iter().collect(), own, data, epoch }))
}

/// What follows for who reads. `None`: it is to be compared again. Else what is here may be read, and whether all of the
/// file is known to be the same everywhere.
fn judge_part(volume: &Volume, set: SetId, part: Part, told: &[Told]) -> Result<Option<bool>, Stop> {
    let verdict = judge(told);
    let mut state = volume.lock();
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
        volume.world().spawn(Box::pin(settle_difference(volume.clone(), set, part.gfid, wait)));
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

/// Compares all of a file in which members differ, and has it healed from one who is right everywhere.
async fn settle_difference(volume: Volume, set: SetId, gfid: Gfid, wait: Duration) {
    sleep(wait).await;
    let is_done = match find_sides(&volume, set, gfid).await {
        // It could not be compared to its end: who reads next begins anew.
        Err(_) => true,
        Ok(None) => false,
        Ok(Some(sides)) if sides.wrong.is_empty() => true,
        Ok(Some(sides)) if sides.right.contains(&sides.me) => heal_wrong(&volume, set, gfid, &sides),
        Ok(Some(sides)) => give_lead(&volume, set, gfid, &sides).await,
    };
    let mut state = volume.lock();
    let replica = state.replica(set);
    replica.into_iter().for_each(|replica| replica.compares.differing.end(Instant::now(), gfid, !is_done));
}

/// Compares all of a file. `None`: nobody can say who is right, or it is too large.
async fn find_sides(volume: &Volume, set: SetId, gfid: Gfid) -> Result<Option<Sides>, Stop> {
    let (mut sides, mut first_epoch) = (None::<Sides>, None);
    let (mut part, mut asked_at) = (Part { gfid, offset: 0, size: PART_BYTES_MAX as u32 }, Instant::now());
    loop {
        // Others want the volume's lock, too.
        sleep(PAUSE_FIRST).await;
        let Some(Looked { told, epoch, .. }) = look(volume, set, part).await? else {
            if asked_at.elapsed() > PATIENCE {
                return Err(Stop::UNAVAILABLE);
            }
            continue;
        };
        if *first_epoch.get_or_insert(epoch) != epoch {
            return Err(Stop::UNAVAILABLE);
        }
        let all: BTreeSet<BrickId> = told.iter().map(|(brick, _)| *brick).collect();
        let right = match judge(&told) {
            Verdict::Equal { .. } => all.clone(),
            Verdict::Right(right) => right.into_iter().collect(),
            Verdict::Undecided => return Ok(None),
        };
        let sides = sides.get_or_insert_with(|| Sides { me: told[0].0, right: all.clone(), wrong: BTreeSet::new() });
        sides.wrong.extend(all.difference(&right));
        sides.right.retain(|brick| right.contains(brick));
        let end = told.iter().filter_map(|(_, seen)| Some(seen.file()?.size)).max().unwrap_or(0);
        (part.offset, asked_at) = (part.offset + PART_BYTES_MAX, Instant::now());
        if end > FILE_BYTES_MAX {
            return Ok(None);
        }
        if part.offset >= end {
            break;
        }
    }
    Ok(sides)
}

/// Has the others healed of a file. False: the set needs one of them as it is.
fn heal_wrong(volume: &Volume, set: SetId, gfid: Gfid, sides: &Sides) -> bool {
    let mut state = volume.lock();
    let Some(replica) = state.replica(set) else { return true };
    let keys = [Key::Object { gfid }, Key::Data { gfid, start: 0, end: TO_END }];
    let mending: Vec<Mending> = sides.wrong.iter().map(|brick| replica.member.mend(*brick, &keys)).collect();
    tracing::warn!(%set, %gfid, ?mending, "a file differs on other replicas; this replica is correct");
    driver::drive(volume, &mut state, set);
    !mending.contains(&Mending::Needed)
}

/// Asks for a primary who is right, until there is another one than this. False: there cannot be.
async fn give_lead(volume: &Volume, set: SetId, gfid: Gfid, sides: &Sides) -> bool {
    tracing::warn!(%set, %gfid, right = ?sides.right, "a file differs on this replica; other replicas are correct");
    let (begun, right) = (Instant::now(), sides.right.iter().copied().collect::<Vec<_>>());
    while begun.elapsed() < PATIENCE {
        match ask_to_lead(volume, set, &right) {
            Some(true) => sleep(PAUSE_LAST).await,
            Some(false) => return false,
            None => return true,
        }
    }
    false
}

/// Whether one of these can lead, and was asked for; `None`: this member does not lead any more.
fn ask_to_lead(volume: &Volume, set: SetId, right: &[BrickId]) -> Option<bool> {
    let mut state = volume.lock();
    let replica = state.replica(set);
    let is_asked = replica.filter(|replica| replica.is_primary())?.member.hand_over(right);
    driver::drive(volume, &mut state, set);
    Some(is_asked)
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn a_file_that_is_compared_has_no_holes_but_its_end() {
        let found = |offset, whence| match seek_plainly(10, offset, whence) {
            Ok(Answer::Offset(at)) => Some(at),
            _ => None,
        };
        assert_eq!((found(3, libc::SEEK_DATA), found(3, libc::SEEK_HOLE)), (Some(3), Some(10)));
        assert_eq!((found(10, libc::SEEK_DATA), found(10, libc::SEEK_HOLE)), (None, None));
    }
}
