//! What must hold of a history: values of each register as if one after the other (linearizable), appended records once
//! each and in one order, nothing that was flushed lost.
//!
//! Every value is written once, so that this is decided exactly: what is known of a value is the stretch from the first
//! end to the last beginning of the operations that wrote or saw it; no two of those stretches may overlap, and no value
//! may come and go within another one's (Gibbons and Korach, "Testing shared memories", 1997).
//!
//! When the power of all members in sync went, what was not flushed may be gone (PROTOCOL 19): time is cut there, and
//! each part is judged by itself.

use super::decide::{Answer, Register};
use super::store::{OpId, State};
use brickfs_common::ids::Gfid;
use std::collections::{BTreeMap, BTreeSet};

/// How long after a loss answers of before may still be on their way.
const SLACK_MS: u64 = 1_000;

#[derive(Clone, Debug)]
struct Done {
    op: OpId,
    begun_ms: u64,
    ended_ms: u64,
    answer: Answer,
}

#[derive(Default)]
pub struct Oracle {
    begun: BTreeMap<OpId, u64>,
    ended: BTreeMap<OpId, u64>,
    done: Vec<Done>,
    /// When what was not flushed may have gone.
    losses: Vec<u64>,
}

/// The operations that wrote or saw a value.
#[derive(Clone, Copy)]
struct Stretch {
    first_end: u64,
    last_begin: u64,
    is_seen: bool,
}

impl Oracle {
    pub fn begin(&mut self, now_ms: u64, op: OpId) {
        self.begun.entry(op).or_insert(now_ms);
    }

    pub fn end(&mut self, now_ms: u64, op: OpId, answer: Answer) -> Result<(), String> {
        if !answer.wrote.is_empty() || answer.appended.is_some() {
            self.ended.insert(op, now_ms);
        } else if let Some((register, _)) = answer.seen.iter().find(|(_, seen)| *seen == op)
            && !self.straddles_loss(op, now_ms)
        {
            return Err(format!("R6: {op} ran before its own retry, which failed: {register:?}"));
        }
        self.done.push(Done { op, begun_ms: self.begun[&op], ended_ms: now_ms, answer });
        Ok(())
    }

    pub fn lose(&mut self, now_ms: u64) {
        self.losses.push(now_ms);
    }

    pub fn losses_count(&self) -> usize {
        self.losses.len()
    }

    pub fn done_count(&self) -> usize {
        self.done.len()
    }

    /// Whether an operation was under way when what was not flushed was lost: its change may have been kept by a disk that
    /// lost its result, so that it may run again.
    fn straddles_loss(&self, op: OpId, now_ms: u64) -> bool {
        let (begun, ended) =
            (self.begun.get(&op).copied().unwrap_or(0), self.ended.get(&op).copied().unwrap_or(now_ms));
        self.losses.iter().any(|loss| begun <= *loss && *loss <= ended)
    }

    /// Judges the whole history; `last` is what all members have in the end.
    pub fn judge(&self, last: &State) -> Result<(), String> {
        let mut bounds = vec![0];
        bounds.extend(&self.losses);
        for (i, from) in bounds.iter().enumerate() {
            let to = bounds.get(i + 1).copied().unwrap_or(u64::MAX);
            self.judge_registers(*from, to)?;
            self.judge_lists(*from, to)?;
        }
        self.judge_flushes(last)
    }

    /// Operations that began and ended in a part of the history.
    fn within(&self, from: u64, to: u64) -> impl Iterator<Item = &Done> {
        let start = if from == 0 { 0 } else { from + SLACK_MS };
        self.done.iter().filter(move |done| done.begun_ms >= start && done.ended_ms < to)
    }

    /// When an operation began and ended, as far as a part of the history knows.
    fn stretch_of(&self, op: OpId, from: u64, to: u64) -> (u64, u64) {
        let begun = self.begun.get(&op).copied().unwrap_or(0);
        let ended = self.ended.get(&op).copied().unwrap_or(if op == 0 { 0 } else { u64::MAX });
        // What was answered around a cut may have had either end.
        let is_at_cut = |cut: u64| cut != 0 && cut != u64::MAX && begun < cut.saturating_add(SLACK_MS) && ended >= cut;
        if ended < from || (from != 0 && begun < from + SLACK_MS) {
            (from, if ended < from { from } else { u64::MAX })
        } else if is_at_cut(to) {
            (begun, u64::MAX)
        } else {
            (begun, ended)
        }
    }

    fn judge_registers(&self, from: u64, to: u64) -> Result<(), String> {
        let mut registers: BTreeMap<Register, BTreeMap<OpId, Stretch>> = BTreeMap::new();
        for done in self.within(from, to) {
            let (begun, ended) = self.stretch_of(done.op, from, to);
            for register in done.answer.wrote.iter().filter(|_| ended != u64::MAX) {
                let values = registers.entry(*register).or_default();
                let stretch =
                    values.entry(done.op).or_insert(Stretch { first_end: ended, last_begin: begun, is_seen: false });
                stretch.first_end = stretch.first_end.min(ended);
                stretch.last_begin = stretch.last_begin.max(begun);
            }
            for (register, seen) in done.answer.seen.iter().filter(|(_, seen)| *seen != done.op) {
                if self.straddles_loss(*seen, u64::MAX) {
                    continue;
                }
                let (begun, ended) = self.stretch_of(*seen, from, to);
                if begun > done.ended_ms {
                    return Err(format!("{} saw {seen} in {register:?} before it began", done.op));
                }
                let values = registers.entry(*register).or_default();
                let stretch =
                    values.entry(*seen).or_insert(Stretch { first_end: ended, last_begin: begun, is_seen: true });
                stretch.first_end = stretch.first_end.min(done.ended_ms).min(ended);
                stretch.last_begin = stretch.last_begin.max(done.begun_ms).max(begun);
                stretch.is_seen = true;
            }
        }
        for (register, values) in &registers {
            judge_register(register, values)?;
        }
        Ok(())
    }

    /// Readers of a list see prefixes of one order, and all that was acknowledged before they began.
    fn judge_lists(&self, from: u64, to: u64) -> Result<(), String> {
        let mut longest: BTreeMap<Gfid, Vec<OpId>> = BTreeMap::new();
        let mut reads: Vec<(&Done, Gfid, &Vec<OpId>)> = self
            .within(from, to)
            .filter_map(|done| done.answer.list.as_ref().map(|(gfid, list)| (done, *gfid, list)))
            .collect();
        reads.sort_by_key(|(done, _, _)| done.ended_ms);
        for (done, gfid, list) in &reads {
            let known = longest.entry(*gfid).or_default();
            let shared = known.len().min(list.len());
            if known[..shared] != list[..shared] {
                return Err(format!("two orders of {gfid:?}: {known:?} and {list:?}, seen by {}", done.op));
            }
            if list.contains(&0) {
                return Err(format!("{} sees a hole in {gfid:?}: {list:?}", done.op));
            }
            let ran_once: Vec<&OpId> = list.iter().filter(|op| !self.straddles_loss(**op, u64::MAX)).collect();
            if ran_once.iter().collect::<BTreeSet<_>>().len() != ran_once.len() {
                return Err(format!("R6: twice in {gfid:?}: {list:?}"));
            }
            if list.len() > known.len() {
                known.clone_from(list);
            }
            let appended = self.within(from, to).filter(|other| other.answer.appended == Some(*gfid));
            for other in appended.filter(|other| other.ended_ms < done.begun_ms) {
                if !list.contains(&other.op) {
                    return Err(format!("{} does not see {} in {gfid:?}: {list:?}", done.op, other.op));
                }
            }
            let goes_back = |(earlier, of, seen): &&(&Done, Gfid, &Vec<OpId>)| {
                *of == *gfid && earlier.ended_ms < done.begun_ms && seen.len() > list.len()
            };
            if let Some((earlier, _, _)) = reads.iter().find(goes_back) {
                return Err(format!("{} sees less of {gfid:?} than {} before it", done.op, earlier.op));
            }
        }
        Ok(())
    }

    /// What was acknowledged before a flush began is there in the end, and what was never lost is there once.
    fn judge_flushes(&self, last: &State) -> Result<(), String> {
        let last_loss = self.losses.last().map_or(0, |loss| loss + SLACK_MS);
        let flushes: Vec<&Done> =
            self.done.iter().filter(|done| done.answer.is_flush || done.answer.synced.is_some()).collect();
        let is_flushed = |done: &Done| {
            let mut flushes =
                flushes.iter().filter(|flush| flush.begun_ms > done.ended_ms && covers(&flush.answer, &done.answer));
            // One that ended before anything was lost; an answer may still have been on its way.
            flushes.any(|flush| !self.losses.iter().any(|at| (done.begun_ms..flush.ended_ms).contains(at)))
        };
        for done in self.done.iter().filter(|done| !done.answer.wrote.is_empty() && is_flushed(done)) {
            self.judge_kept(done, last)?;
        }
        for done in &self.done {
            let Some(gfid) = done.answer.appended else { continue };
            let is_kept = is_flushed(done) || done.begun_ms >= last_loss;
            let Some(object) = last.objects.get(&gfid) else {
                if is_kept {
                    return Err(format!("the file {gfid:?} of {} is lost", done.op));
                }
                continue;
            };
            let times = object.list.iter().filter(|op| **op == done.op).count();
            let is_twice = times > 1 && !self.straddles_loss(done.op, u64::MAX);
            if object.is_alive && (is_twice || (is_kept && times == 0)) {
                return Err(format!("{} is {times} times in {gfid:?}: {:?}", done.op, object.list));
            }
        }
        Ok(())
    }
}

impl Oracle {
    /// What a flushed operation wrote is there in the end, or what came after it.
    fn judge_kept(&self, done: &Done, last: &State) -> Result<(), String> {
        for register in &done.answer.wrote {
            let Some(op) = last.last_writer(register).filter(|op| *op != done.op) else { continue };
            let is_before = self.ended.get(&op).is_some_and(|ended| *ended < done.begun_ms);
            if op == 0 || (is_before && !self.straddles_loss(op, u64::MAX)) {
                return Err(format!(
                    "{register:?} has what {op} wrote: what {} wrote and a flush kept is lost",
                    done.op
                ));
            }
        }
        Ok(())
    }
}

/// Whether a flush, or a sync, keeps what an operation before it did. The disks here keep no order, so a sync keeps data alone.
fn covers(flush: &Answer, did: &Answer) -> bool {
    let is_of = |file: Gfid| match did.appended {
        Some(appended) => appended == file,
        None => did.wrote.iter().all(|register| matches!(register, Register::Block(gfid, _) if *gfid == file)),
    };
    flush.is_flush || flush.synced.is_some_and(is_of)
}

fn judge_register(register: &Register, values: &BTreeMap<OpId, Stretch>) -> Result<(), String> {
    let all: Vec<(&OpId, &Stretch)> = values.iter().collect();
    let is_forward = |stretch: &Stretch| stretch.first_end < stretch.last_begin;
    for (i, (op, stretch)) in all.iter().enumerate() {
        for (other_op, other) in &all[i + 1..] {
            let is_broken = match (is_forward(stretch), is_forward(other)) {
                (true, true) => stretch.first_end < other.last_begin && other.first_end < stretch.last_begin,
                (true, false) => stretch.first_end < other.last_begin && other.first_end < stretch.last_begin,
                (false, true) => other.first_end < stretch.last_begin && stretch.first_end < other.last_begin,
                (false, false) => false,
            };
            if is_broken && (stretch.is_seen || other.is_seen) {
                return Err(format!("{register:?}: {op} and {other_op} take turns"));
            }
        }
    }
    Ok(())
}
