//! What of a member is kept on its disk beside its files, and what that says after a restart: the records with which a turned
//! log begins, the change index, barriers, and whether something is to be made good.

use super::Replica;
use super::journal::ONLY_HEALS;
use super::payload::decode_payload;
use crate::SetEngine;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::replicate::position::Position;
use brickfs_records::effect::{Effect, Note, Outcome, Step};
use brickfs_replication::message::Did;
use brickfs_store::log::{RECORD_MAX_BYTES, SEGMENT_BYTES};

/// Records that a log keeps when it is turned: a bit less than it has room for.
const KEPT_BYTES_MAX: usize = SEGMENT_BYTES as usize / 2 - (64 << 10);

/// Records that the change index knows nothing before `floor`.
pub(super) fn keep_floor(engine: &mut SetEngine, floor: Position) -> Result<(), Errno> {
    // What all replicas have flushed is dropped when the index is next stored, and does no harm until then.
    let Some(replica) = engine.replica_mut().filter(|it| floor > it.member.journal().flushed()) else { return Ok(()) };
    if let Err(error) = replica.stored.keep_floor(floor) {
        tracing::error!(set = %engine.id, "{error:#}");
        return Err(Errno::EIO);
    }
    // If the file is lost, or an earlier release opens the brick, the index is rebuilt from the log. These records read
    // as a rotation that carried nothing over, so that index starts at the floor too.
    let no_mark = || Note::Mark(Position::default());
    [Note::Turned(floor), no_mark(), no_mark()].into_iter().try_for_each(|note| engine.note(floor, note))
}

impl Replica {
    /// The records that have to stand at the head of a log that is turned after `last`.
    pub fn records_to_keep(&mut self, last: Position) -> Vec<Effect> {
        let record_at = |time, position, note| {
            let (steps, outcome) = (vec![Step::Note(note)], Outcome::default());
            Effect { position, time, client: [0; 16], request: 0, steps, outcome }
        };
        let record = |position, note| record_at(Timestamp::default(), position, note);
        // What the index is made of goes (PROTOCOL 1).
        self.store_index();
        let (journal, turned) = (self.member.journal(), std::mem::replace(&mut self.turned_at, last));
        // Keep the newest barrier. The node records it too, and treats a brick whose log lacks it as an older copy.
        let (mark, flushed) = (journal.mark(), self.flushed_for_sure());
        let barrier = record_at(self.flushed_at, flushed, Note::Flushed(flushed));
        // What is written over goes before the barrier since which that is.
        let mut kept: Vec<Effect> = self.overwrites.note_lost().map(|lost| record(mark, lost)).into_iter().collect();
        kept.extend(self.lost_at.map(|(lost_at, time)| record_at(time, lost_at, Note::LostPower(lost_at))));
        kept.extend([record(mark, self.overwrites.note_all()), record(turned, Note::Turned(turned)), barrier]);
        kept.push(record(mark, Note::Mark(mark)));
        // The mark does not advance during a heal, so only the journal's limit bounds these.
        self.recent.retain(|position, _| journal.did(*position).is_some());
        for (position, keys, did) in journal.above(mark).filter(|(position, _, _)| *position <= turned) {
            let effect = self.recent.get(&position).and_then(|ordered| decode_payload(ordered.payload.front()).ok());
            let effect = effect.map(|(payload, _)| payload.effect);
            kept.extend(match (did, effect) {
                (Did::Applied, Some(effect)) => vec![effect],
                (Did::Dropped, Some(mut effect)) => {
                    effect.steps.insert(0, Step::Note(Note::Dropped));
                    vec![effect]
                }
                (Did::Void, Some(effect)) => vec![effect, record(position, Note::Void(Some(vec![position])))],
                // Without its effect it still says what changed.
                (_, None) | (Did::Healed, Some(_)) => vec![record(position, Note::Healed(keys.to_vec()))],
            });
        }
        // This ends the effects that are carried over: see `LogReading::is_carried_over`.
        kept.push(record(mark, Note::Mark(mark)));
        let bytes = |record: &Effect| postcard::to_vec(record).map_or(0, |bytes| bytes.len());
        // The answer to a heal can list more names than one record holds.
        let fits = |kept: &[Effect]| kept.iter().map(bytes).sum::<usize>() <= KEPT_BYTES_MAX;
        let is_too_long = |record: &Effect| bytes(record) as u64 > RECORD_MAX_BYTES;
        let omits_heals = journal.omits_heals() || !fits(&kept) || kept.iter().any(is_too_long);
        if omits_heals {
            // The index has their keys, and stored results need the room.
            kept.retain(|record| !matches!(record.steps[..], [Step::Note(Note::Healed(_))]));
        }
        if kept.extract_if(.., |record| is_too_long(record)).count() > 0 || journal.is_cut() || !fits(&kept) {
            kept.insert(0, record(turned, Note::Cut));
        } else if omits_heals {
            kept.insert(0, Effect { request: ONLY_HEALS, ..record(turned, Note::Cut) });
        }
        kept
    }

    /// Stores the new rows of the change index, without a sync.
    pub fn store_index(&mut self) {
        self.stored.store(self.member.take_unstored());
    }

    /// Up to where the last barrier came, and when it began.
    pub fn last_barrier(&self) -> (Position, Timestamp) {
        (self.member.journal().flushed(), self.flushed_at)
    }

    /// A barrier that began then is passed, and the log says so; `sure` is on the disk with what the log says of it.
    pub fn note_barrier(&mut self, at: Timestamp, mark: Position, sure: Position) {
        (self.flushed_at, self.noted_flushed) = (at, mark);
        let (lease, now_ms) = (self.member.lease(), self.around.now_ms());
        if lease.former_are_over(now_ms) {
            self.granted.former_are_over(lease.duration_ms());
        }
        if let Err(error) = self.note.note_flushed(sure) {
            tracing::warn!("cannot record the brick's progress: {error}");
        }
    }

    /// What the log will say after a loss of power once a flush that begins now is done.
    pub fn flushed_for_sure(&self) -> Position {
        self.noted_flushed.max(self.member.journal().flushed())
    }

    /// Whether an unchanged brick needs a barrier: to make the record of the last one durable (`notes`), or to empty the trail.
    pub fn needs_barrier(&self) -> bool {
        self.noted_flushed > self.member.journal().flushed()
            || (!self.is_to_be_made_good() && self.trail.as_ref().is_some_and(|trail| trail.needs_barrier()))
    }

    /// The acked mark, if it has risen since this was asked last.
    pub fn take_unnoted_mark(&mut self) -> Option<Position> {
        let mark = self.member.journal().mark();
        (mark > std::mem::replace(&mut self.noted_mark, mark) && !self.is_to_be_made_good()).then_some(mark)
    }

    /// Whether a loss of power took something that is not here again, or it is an older copy.
    pub fn is_to_be_made_good(&self) -> bool {
        self.lost_at.is_some() || self.older.is_some()
    }

    /// What a loss of power took is here again, or what an older copy lacked.
    pub fn made_good(&mut self) {
        self.lost_at = None;
        self.overwrites.made_good();
        if let Some(older) = self.older.take() {
            older.end();
        }
    }

    /// Why what is on the brick is not the set's.
    pub fn describe_older(&self) -> Option<String> {
        if self.member.history().is_diverged() {
            let text = "this brick has changes that its set lost when another node was restored from a snapshot, so it is \
                        not healed: copy the files that you need from it, then run 'brickctl volume reset-brick'";
            return Some(text.to_owned());
        }
        if self.older.is_none() && self.member.primary().is_some_and(|primary| primary.is_unfit()) {
            let text = "this brick is only partly healed after a power loss, and cannot be the primary: start the \
                        replica that was healing it, and choose that with 'brickctl volume reset-set'";
            return Some(text.to_owned());
        }
        self.older.as_ref().map(|_| super::older::advice(self.member.map(), self.me))
    }
}
