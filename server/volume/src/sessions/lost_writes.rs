//! Keeps the retry of a write from overwriting a later one after a power loss (R6, PROTOCOL 19). No I/O.
//!
//! The log has no file data, so a power loss voids the results of recent writes, and their retries run again. That is wrong once
//! another client has changed the same bytes. Reporting success would be wrong too, because the write's data may be lost. Such a
//! write is *superseded*, and its retry fails with EIO.
//!
//! A lost write travels with the stored results, through log rotations and heals, as an aborted result that names the range.
//! Older releases take that record as "run again".
//!
//! The record also has the time of the attempt, whose ctime must not fail the retry of a queued write (`writeback`). For that alone,
//! a write that a crash of the process has interrupted gets a record too. Its range is empty, so nothing supersedes it.

use brickfs_common::attr::Timestamp;
use brickfs_common::ids::{ClientId, SetId};
use brickfs_records::effect::{Effect, Note, Outcome, Step};
use brickfs_records::meta::Position;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;

/// The most writes that a mount has in flight to one file.
const PER_FILE_MAX: usize = 1_024;
/// The most lost writes of one shard.
const WRITES_MAX: usize = 262_144;
/// Ranges up to this length are indexed by their start, and longer ones under `u64::MAX`.
const SHORT_BYTES: u64 = 1 << 20;

type RequestId = (ClientId, u64);

struct LostWrite {
    set: SetId,
    position: Position,
    /// Of the last attempt. Release 0.5.0 stores zero.
    time: Timestamp,
    gfid: [u8; 16],
    range: Range<u64>,
    is_superseded: bool,
}

impl LostWrite {
    fn index_key(&self, id: RequestId) -> ([u8; 16], u64, RequestId) {
        let is_short = self.range.end - self.range.start <= SHORT_BYTES;
        (self.gfid, if is_short { self.range.start } else { u64::MAX }, id)
    }

    /// Orders the records of one request. An interrupted attempt must not hide the range of a lost one.
    fn rank(&self) -> (bool, Position, bool) {
        (!self.range.is_empty(), self.position, self.is_superseded)
    }

    /// The file as its own `parent` marks the record, and as `new_parent` a superseded write. The largest length is unlimited.
    fn to_record(&self, (client, request): RequestId) -> Effect {
        let file = Some((self.gfid, self.set));
        let length = u32::try_from(self.range.end - self.range.start).unwrap_or(u32::MAX);
        let (new_parent, written) = (file.filter(|_| self.is_superseded), Some((length, self.range.start)));
        let outcome = Outcome { object: file, parent: file, new_parent, written, aborted: true };
        let (position, time) = (self.position, self.time);
        Effect { position, time, client: client.0, request, steps: Vec::new(), outcome }
    }

    fn from_record(record: &Effect) -> Option<LostWrite> {
        let Outcome { object, parent, new_parent, written, aborted } = record.outcome;
        let ((gfid, set), (length, start)) = object.filter(|_| aborted && parent == object).zip(written)?;
        let end = if length == u32::MAX { u64::MAX } else { start.saturating_add(length.into()) };
        let (position, time) = (record.position, record.time);
        Some(LostWrite { set, position, time, gfid, range: start..end, is_superseded: new_parent.is_some() })
    }
}

/// The bytes that a step changes.
fn changed_range(step: &Step) -> Option<([u8; 16], Range<u64>)> {
    const ZEROES: i32 = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_ZERO_RANGE;
    let (gfid, start, length) = match *step {
        Step::Write { gfid, offset, length, .. } => (gfid, offset, length.into()),
        Step::Fallocate { gfid, mode, offset, length } if mode & ZEROES != 0 => (gfid, offset, length),
        Step::SetAttr { gfid, size: Some(size), .. } => (gfid, size, u64::MAX),
        _ => return None,
    };
    Some((gfid, start..start.saturating_add(length)))
}

/// The records of the lost and the interrupted writes in the log of a brick that is being opened.
pub fn find_in_log(set: SetId, log: &[Effect], is_replica: bool, lost_power: bool) -> Vec<Effect> {
    let mut records = find_lost(set, log, is_replica, lost_power);
    records.extend(find_interrupted(set, log));
    records
}

/// A write may be incomplete if it ends the log, or if the next record takes it back.
fn find_interrupted(set: SetId, log: &[Effect]) -> impl Iterator<Item = Effect> {
    let takes_back = |next: &Effect| next.outcome.aborted || matches!(next.steps[..], [Step::Note(Note::Void(_))]);
    let cut = log.iter().enumerate().filter(move |(index, _)| log.get(index + 1).is_none_or(takes_back));
    cut.filter_map(move |(_, effect)| {
        let [Step::Write { gfid, .. }] = effect.steps[..] else { return None };
        let (position, time) = (effect.position, effect.time);
        let write = LostWrite { set, position, time, gfid, range: 0..0, is_superseded: false };
        Some(write.to_record((effect.client()?, effect.request)))
    })
}

fn find_lost(set: SetId, log: &[Effect], is_replica: bool, lost_power: bool) -> Vec<Effect> {
    let records_loss = |record: &Effect| match record.steps[..] {
        [Step::Note(Note::LostPower(_))] => true,
        [Step::Note(Note::Void(_))] => !is_replica,
        _ => false,
    };
    let before_loss = if lost_power { Some(log.len()) } else { log.iter().rposition(records_loss) };
    let Some(before_loss) = before_loss else { return Vec::new() };
    let mut counts: HashMap<_, usize> = HashMap::new();
    let mut records = Vec::new();
    for effect in log[..before_loss].iter().rev() {
        let Some((client, (gfid, range))) = effect.client().zip(effect.steps.iter().find_map(changed_range)) else {
            continue;
        };
        let count = counts.entry((client, gfid)).or_default();
        *count += 1;
        if *count <= PER_FILE_MAX {
            let write =
                LostWrite { set, position: effect.position, time: effect.time, gfid, range, is_superseded: false };
            records.push(write.to_record((client, effect.request)));
        }
    }
    let mut in_order: Vec<&Effect> = log.iter().chain(&records).collect();
    in_order.sort_by_key(|record| record.position);
    let mut writes = LostWrites::default();
    for record in in_order {
        writes.note(set, record);
    }
    writes.records(set).collect()
}

/// The writes that a power loss may have undone, and that their clients may retry. A stored result takes precedence.
#[derive(Default)]
pub struct LostWrites {
    by_request: BTreeMap<RequestId, LostWrite>,
    /// Those that are not superseded, by file and offset.
    index: BTreeSet<([u8; 16], u64, RequestId)>,
}

impl LostWrites {
    /// Takes note of an effect or a stored result. Returns whether it is the record of a lost write.
    pub fn note(&mut self, set: SetId, record: &Effect) -> bool {
        // A piece's share of a striped append has a result but no client. Repairs have neither.
        if record.client().is_none() && record.outcome.written.is_none() {
            return false;
        }
        let client = ClientId(record.client);
        if let Some(write) = LostWrite::from_record(record) {
            self.insert((client, record.request), write);
            return true;
        }
        if !self.index.is_empty() {
            for (gfid, range) in record.steps.iter().filter_map(changed_range) {
                self.supersede(client, (set, record.position), gfid, &range);
            }
        }
        false
    }

    fn insert(&mut self, id: RequestId, mut write: LostWrite) {
        let is_full = self.by_request.len() >= WRITES_MAX;
        match self.by_request.get_mut(&id) {
            Some(known) => {
                write.time = write.time.max(known.time);
                known.time = write.time;
                if known.rank() >= write.rank() {
                    return;
                }
                self.index.remove(&known.index_key(id));
            }
            None if is_full => return,
            None => {}
        }
        if !write.is_superseded {
            self.index.insert(write.index_key(id));
        }
        self.by_request.insert(id, write);
    }

    fn supersede(&mut self, by: ClientId, (set, position): (SetId, Position), gfid: [u8; 16], range: &Range<u64>) {
        let (first, last) = ((ClientId([0; 16]), 0), (ClientId([u8::MAX; 16]), u64::MAX));
        let starting = |from, to| self.index.range((gfid, from, first)..=(gfid, to, last));
        let near = starting(range.start.saturating_sub(SHORT_BYTES), range.end).chain(starting(u64::MAX, u64::MAX));
        let of_others: Vec<RequestId> = near.map(|key| key.2).filter(|id| id.0 != by).collect();
        for id in of_others {
            let Some(write) = self.by_request.get_mut(&id) else { continue };
            let overlaps = write.range.start < range.end && range.start < write.range.end;
            if overlaps && write.set == set && write.position < position {
                write.is_superseded = true;
                self.index.remove(&write.index_key(id));
            }
        }
    }

    /// Whether another client has changed the bytes of this request since it first ran.
    pub fn is_superseded(&self, client: ClientId, request: u64) -> bool {
        self.by_request.get(&(client, request)).is_some_and(|write| write.is_superseded)
    }

    /// When this request last began to run.
    pub fn last_attempt(&self, client: ClientId, request: u64) -> Option<Timestamp> {
        self.by_request.get(&(client, request)).map(|write| write.time)
    }

    /// Whether a file has any.
    pub fn concerns(&self, gfid: [u8; 16]) -> bool {
        self.by_request.values().any(|write| write.gfid == gfid)
    }

    /// Whether a client has any.
    pub fn has_any(&self, client: ClientId) -> bool {
        self.by_request.range((client, 0)..=(client, u64::MAX)).next().is_some()
    }

    /// Forgets the writes that will not be retried. `may_retry` also gets the number of the client's newer ones.
    pub fn retain(&mut self, may_retry: impl Fn(ClientId, u64, usize) -> bool) {
        let newest_first: Vec<RequestId> = self.by_request.keys().rev().copied().collect();
        for (newer, id) in newest_first.chunk_by(|a, b| a.0 == b.0).flat_map(|ids| ids.iter().enumerate()) {
            if !may_retry(id.0, id.1, newer)
                && let Some(write) = self.by_request.remove(id)
            {
                self.index.remove(&write.index_key(*id));
            }
        }
    }

    /// The records of a set's lost writes, each client's newest first.
    pub fn records(&self, set: SetId) -> impl Iterator<Item = Effect> {
        self.by_request.iter().rev().filter(move |(_, write)| write.set == set).map(|(id, write)| write.to_record(*id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_striped_append_supersedes_a_lost_write_and_a_repair_does_not() {
        let write = |seq, client, written| Effect {
            position: Position { epoch: 1, seq },
            time: Default::default(),
            client: [client; 16],
            request: 1,
            steps: vec![Step::Write { gfid: [9; 16], offset: 0, length: 4, append: false }],
            outcome: Outcome { written, ..Outcome::default() },
        };
        for written in [Some((4, 0)), None] {
            let lost = find_in_log(SetId(0), &[write(1, 7, Some((4, 0))), write(2, 0, written)], true, true);
            assert_eq!(LostWrite::from_record(&lost[0]).unwrap().is_superseded, written.is_some());
        }
    }

    #[test]
    fn only_a_write_that_a_power_loss_has_voided_is_superseded() {
        let write = |seq, client| Effect {
            position: Position { epoch: 1, seq },
            time: Timestamp { sec: seq as i64, nsec: 0 },
            client: [client; 16],
            request: 1,
            steps: vec![Step::Write { gfid: [9; 16], offset: 0, length: 4, append: false }],
            outcome: Outcome::default(),
        };
        for first_loses_power in [false, true] {
            let mut writes = LostWrites::default();
            let first = find_in_log(SetId(0), &[write(1, 7)], true, first_loses_power);
            let second = find_in_log(SetId(0), &[write(2, 7)], true, false);
            first.iter().chain(&second).chain([&write(3, 8)]).for_each(|record| _ = writes.note(SetId(0), record));
            assert_eq!(writes.is_superseded(ClientId([7; 16]), 1), first_loses_power);
            assert_eq!(writes.last_attempt(ClientId([7; 16]), 1), Some(write(2, 7).time));
        }
    }
}
