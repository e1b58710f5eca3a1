//! What the log of a member says after a restart (PROTOCOL 1, 2, 19): records in, what is in doubt out. Beside it the
//! number of the process, which no other process of this brick has had.

use anyhow::{Context as _, ensure};
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use brickfs_records::effect::{Effect, Note, Step};
use brickfs_records::keys::keys_of;
use brickfs_records::stripe_record::STRIPE_XATTR;
use brickfs_replication::change_index::ChangeIndex;
use brickfs_replication::history::Bound;
use brickfs_replication::journal::{Journal, Omitted};
use brickfs_replication::key::Key;
use brickfs_replication::message::Did;
use brickfs_store::fs;
use std::collections::BTreeSet;
use std::path::Path;

/// File below `.brickfs` with the number of the last process, and the effect number that it began at.
const RUN_FILE: &str = "run";
/// Effects and heals that one process may number.
const SEQ_ROOM: u64 = 1 << 32;

/// In the request number of a `Note::Cut`: the rotation has kept all effects. Releases up to 0.3.0 ignore it.
pub(super) const ONLY_HEALS: u64 = 1;

/// What the log of a member says.
#[derive(Debug, Default)]
pub struct LogReading {
    /// The acked mark.
    mark: Position,
    /// Up to here everything was on the disk.
    flushed: Position,
    /// When the last barrier began.
    pub flushed_at: Timestamp,
    /// The barrier before power was lost, if nobody has made that good since.
    pub lost_at: Option<(Position, Timestamp)>,
    /// Files that are being written over.
    pub overwritten: BTreeSet<Gfid>,
    /// Those of which that is in doubt since power was lost.
    pub lost_overwrites: BTreeSet<Gfid>,
    /// Records up to here are gone.
    pub turned: Position,
    /// Some up to here are gone that were above the mark.
    omitted: Omitted,
    records: Vec<Record>,
    /// How many of the records precede the start of the last heal. The heal may have undone their effects, even acked ones
    /// after a power loss on all replicas, so only the results that it copies count.
    before_heal: usize,
    /// Results of former effects that clients may ask for.
    results: Vec<Effect>,
    /// The last record of the log is that of an effect.
    ends_with_effect: bool,
    /// The `Note::Mark` records since the last rotation. The effects that it has carried over are between the first two.
    marks_since_turn: usize,
}

#[derive(Debug)]
struct Record {
    position: Position,
    keys: Vec<Key>,
    did: Did,
    /// The effect, if the record is of one.
    effect: Option<Effect>,
}

impl LogReading {
    /// Reads the records of a log, oldest first.
    pub fn of(log: Vec<Effect>) -> LogReading {
        let mut reading = LogReading::default();
        log.into_iter().for_each(|record| reading.take(record));
        reading
    }

    fn take(&mut self, record: Effect) {
        let position = record.position;
        self.ends_with_effect = false;
        match record.steps.first() {
            None => self.results.push(record),
            Some(Step::Note(note)) => match note {
                Note::Dropped => {
                    let keys = keys_of(&record);
                    self.records.push(Record { position, keys, did: Did::Dropped, effect: Some(record) });
                }
                Note::Healed(keys) => {
                    self.records.push(Record { position, keys: keys.clone(), did: Did::Healed, effect: None });
                }
                Note::Void(None) => {
                    self.results.clear();
                    self.before_heal = self.records.len();
                    // After a power loss the replica's mark is its last barrier, which can be below the log's.
                    let mark = self.mark.min(position);
                    let above = self.records.iter_mut().filter(|record| record.position > mark);
                    above.for_each(|record| record.did = Did::Void);
                }
                Note::Void(Some(gone)) => self.void_all(&gone.iter().copied().collect()),
                Note::Mark(mark) => {
                    self.mark = self.mark.max(*mark);
                    self.marks_since_turn += 1;
                }
                Note::Flushed(mark) => {
                    self.mark = self.mark.max(*mark);
                    self.flushed = self.flushed.max(*mark);
                    self.flushed_at = record.time;
                }
                Note::LostPower(flushed) => {
                    // What the brick showed of the rest stands behind it, as void.
                    self.void_lost(*flushed, position, |_| true);
                    self.lost_at = self.lost_at.or(Some((*flushed, record.time)));
                    self.lost_overwrites.extend(&self.overwritten);
                }
                Note::MadeGood(mark) => {
                    (self.mark, self.lost_at) = (self.mark.max(*mark), None);
                    self.lost_overwrites.clear();
                }
                Note::Overwritten { files, is_all } => {
                    if *is_all {
                        self.overwritten.clear();
                    }
                    self.overwritten.extend(files.iter().copied().map(Gfid));
                }
                Note::Turned(floor) => (self.turned, self.marks_since_turn) = (self.turned.max(*floor), 0),
                Note::Cut if record.request == ONLY_HEALS => self.omitted.heals = self.omitted.heals.max(position),
                Note::Cut => self.omitted.effects = self.omitted.effects.max(position),
            },
            Some(_) => {
                let keys = keys_of(&record);
                self.ends_with_effect = true;
                self.records.push(Record { position, keys, did: Did::Applied, effect: Some(record) });
            }
        }
    }

    /// Up to here everything was on the disk, as a record says.
    pub fn flushed(&self) -> Position {
        self.flushed
    }

    /// The effect that may not be applied, or not whole: the last record. Any behind it would say that it was.
    pub fn last_applied(&self) -> Option<&Effect> {
        self.records.last().filter(|_| self.ends_with_effect)?.effect.as_ref()
    }

    /// Whether an effect is at the end of the log only because a rotation has carried it over. A second mark ends
    /// these effects. It is missing if the rotation was interrupted or ran on 0.2.0, and then the positions have to tell.
    /// They can mislead: a backup gets effects out of order, and its `turned` can be above the primary's positions.
    pub fn is_carried_over(&self, position: Position) -> bool {
        let is_overtaken = || self.records.iter().any(|record| record.position > position);
        self.marks_since_turn < 2 && position <= self.turned && is_overtaken()
    }

    /// Results of former effects.
    pub fn results(&self) -> &[Effect] {
        &self.results
    }

    /// An effect did not happen here.
    pub fn void(&mut self, position: Position) {
        self.void_all(&BTreeSet::from([position]));
    }

    fn void_all(&mut self, gone: &BTreeSet<Position>) {
        let records = self.records.iter_mut().filter(|record| gone.contains(&record.position));
        records.for_each(|record| record.did = Did::Void);
        self.results.retain(|result| !gone.contains(&result.position));
    }

    /// Power was lost since the log was written: what was on the disk then. `is_here`: see `void_lost`.
    pub fn note_loss(&mut self, is_here: impl FnMut(&Effect) -> bool) -> (Position, Timestamp) {
        self.lost_overwrites.extend(&self.overwritten);
        let lost_at = *self.lost_at.get_or_insert((self.flushed, self.flushed_at));
        self.void_lost(lost_at.0, self.last(), is_here);
        lost_at
    }

    /// Power was lost when the log had come to `last`: what `find_lost` finds since the barrier is void.
    fn void_lost(&mut self, flushed: Position, last: Position, is_here: impl FnMut(&Effect) -> bool) {
        let is_in_doubt = |effect: &&Effect| flushed < effect.position && effect.position <= last;
        let effects = self.records.iter().filter_map(|record| record.effect.as_ref());
        let gone = find_lost(effects.filter(is_in_doubt).collect(), is_here);
        self.void_all(&gone);
    }

    /// The highest position of the log.
    pub fn last(&self) -> Position {
        self.records.iter().map(|record| record.position).max().unwrap_or_default().max(self.turned)
    }

    /// How far the replica had come, if it has lost power.
    pub fn bound_after_loss(&self, has_cluster_9: bool) -> Bound {
        match has_cluster_9 {
            true => Bound::PowerLoss { barrier: self.flushed, logged: self.last().max(self.mark) },
            false => Bound::Barrier(self.flushed),
        }
    }

    /// The effects that count, with their results, and those above the mark with their keys.
    pub fn effects(&self) -> impl Iterator<Item = (&Effect, &[Key])> {
        let since_heal = &self.records[self.before_heal..];
        let counts = since_heal.iter().filter(|record| matches!(record.did, Did::Applied | Did::Dropped));
        counts.filter_map(|record| Some((record.effect.as_ref()?, record.keys.as_slice())))
    }

    /// Whether an effect may be in doubt.
    pub fn is_above_mark(&self, position: Position) -> bool {
        position > self.lost_at.map_or(self.mark, |(flushed, _)| flushed)
    }

    /// The machine's view of it. `index` is as it was stored, `scanned` what may have changed since power was lost; `None`:
    /// more than can be told. `older_since` is the epoch in which an older copy was put back.
    pub fn journal(&self, index: ChangeIndex, scanned: Option<Vec<Key>>, older_since: Option<u64>) -> Journal {
        let noted = self.records.iter().map(|record| (record.position, record.keys.as_slice()));
        let index = ChangeIndex::reopen(index, self.turned, noted);
        let (mark, flushed) = match self.lost_at {
            Some((flushed, _)) => (flushed, flushed),
            None => (self.mark, self.flushed),
        };
        let is_cut = scanned.is_none();
        let mut journal = match older_since {
            Some(epoch) => Journal::open_older(index, epoch),
            None => Journal::open(mark, flushed, index, self.lost_at.is_some(), scanned.unwrap_or_default()),
        };
        journal.set_omitted(self.omitted);
        if is_cut {
            journal.cut();
        }
        for record in &self.records {
            journal.note(record.position, &record.keys, record.did);
        }
        journal
    }
}

/// The effects whose records may have outlived a loss of power, and what they did to a file not: who has no answer has to have
/// them done again. Data that were written over show nothing, and may be written twice; of appends and attributes `is_here`
/// tells. Attributes behind what is done again are set again too, or the file would keep the time of that.
pub fn find_lost(mut in_doubt: Vec<&Effect>, mut is_here: impl FnMut(&Effect) -> bool) -> BTreeSet<Position> {
    // The head of a turned log has older ones than what it stands behind.
    in_doubt.sort_by_key(|effect| effect.position);
    let (mut again, mut gone) = (BTreeSet::new(), BTreeSet::new());
    for effect in in_doubt {
        let lost = effect.steps.iter().find_map(|step| match step {
            Step::SetAttr { gfid, size: None, .. } if again.contains(gfid) => Some(*gfid),
            Step::Write { gfid, append: true, .. } | Step::SetAttr { gfid, .. } => (!is_here(effect)).then_some(*gfid),
            Step::Write { gfid, .. } | Step::Fallocate { gfid, .. } => Some(*gfid),
            Step::Move { gfid, .. } | Step::Exchange { second: gfid, .. } | Step::Link { gfid, .. } => {
                (!is_here(effect)).then_some(*gfid)
            }
            // The truncation of a striped file, or an append to one.
            Step::Xattr { gfid, name, .. } if name == STRIPE_XATTR => (!is_here(effect)).then_some(*gfid),
            _ => None,
        });
        if let Some(gfid) = lost {
            again.insert(gfid);
            gone.insert(effect.position);
        }
    }
    gone
}

/// The number of the last process of a brick, as the brick says; 0 where there was none.
pub fn last_run(dot_dir: &Path) -> anyhow::Result<u64> {
    Ok(read_run(&dot_dir.join(RUN_FILE))?.0)
}

fn read_run(path: &Path) -> anyhow::Result<(u64, u64)> {
    match fs::read_to_string(path) {
        Ok(text) => {
            let numbers: Result<Vec<u64>, _> = text.split_whitespace().map(str::parse).collect();
            let numbers = numbers.ok().filter(|numbers| numbers.len() == 2);
            let numbers =
                numbers.with_context(|| format!("{} is damaged: it does not hold two numbers", path.display()))?;
            Ok((numbers[0], numbers[1]))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok((0, 0)),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// The number of this process of a brick, and the first number that it may give to effects and heals: above all that an
/// earlier one can have given, also where its log does not say so. `noted` is the number of a process that the node knows of.
/// On the disk when it returns.
pub fn begin_run(dot_dir: &Path, logged: Position, now_us: u64, noted: u64) -> anyhow::Result<(u64, u64)> {
    let path = dot_dir.join(RUN_FILE);
    let known = read_run(&path)?;
    let run = known.0.max(noted).saturating_add(1);
    let former = if known.0 == 0 { 0 } else { known.1.saturating_add(SEQ_ROOM) };
    let first_seq = now_us.max(logged.seq.saturating_add(1)).max(former);
    ensure!(first_seq < u64::MAX - SEQ_ROOM, "{}: the effect sequence numbers are exhausted", path.display());
    fs::replace(&path, format!("{run} {first_seq}\n")).with_context(|| format!("cannot write {}", path.display()))?;
    Ok((run, first_seq))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seq: u64) -> Position {
        Position { epoch: 1, seq }
    }

    fn record(seq: u64, step: Step) -> Effect {
        let (steps, outcome) = (vec![step], Default::default());
        Effect { position: at(seq), time: Timestamp::default(), client: [0; 16], request: 0, steps, outcome }
    }

    fn touch(seq: u64) -> Effect {
        record(seq, Step::TouchDir { gfid: [7; 16], subdirs: None })
    }

    fn note(seq: u64, note: Note) -> Effect {
        record(seq, Step::Note(note))
    }

    fn deeds(reading: &LogReading) -> Vec<(u64, Did)> {
        let journal = reading.journal(ChangeIndex::default(), Some(Vec::new()), None);
        journal.above(Position::default()).map(|(position, _, did)| (position.seq, did)).collect()
    }

    #[test] // PROTOCOL 2
    fn what_is_above_the_mark_is_in_doubt_and_what_did_not_happen_is_void() {
        let mut dropped = touch(4);
        dropped.steps.insert(0, Step::Note(Note::Dropped));
        let log = vec![
            touch(1),
            touch(2),
            note(1, Note::Flushed(at(1))),
            touch(3),
            note(3, Note::Void(Some(vec![at(3)]))),
            dropped,
            note(5, Note::Healed(Vec::new())),
            touch(6),
        ];
        let reading = LogReading::of(log.clone());
        use Did::{Applied, Dropped, Healed, Void};
        assert_eq!(deeds(&reading), [(2, Applied), (3, Void), (4, Dropped), (5, Healed), (6, Applied)]);
        assert_eq!(reading.last_applied().unwrap().position, at(6));
        assert_eq!(reading.effects().map(|(effect, _)| effect.position.seq).collect::<Vec<_>>(), [1, 2, 4, 6]);
        let all_void = LogReading::of([log, vec![note(6, Note::Void(None)), touch(7)]].concat());
        assert_eq!(deeds(&all_void), [(2, Void), (3, Void), (4, Void), (5, Void), (6, Void), (7, Applied)]);
        assert_eq!(all_void.last(), at(7));
    }

    #[test] // PROTOCOL 19
    fn a_loss_of_power_counts_from_the_barrier_before_it_until_it_is_made_good() {
        let mut log = vec![touch(1), note(1, Note::Flushed(at(1))), touch(2)];
        let mut reading = LogReading::of(log.clone());
        assert_eq!((reading.note_loss(|_| true).0, reading.is_above_mark(at(2))), (at(1), true));
        log.extend([note(1, Note::LostPower(at(1))), touch(3), note(3, Note::Flushed(at(3)))]);
        let mut reading = LogReading::of(log.clone());
        assert_eq!(reading.note_loss(|_| true).0, at(1));
        assert!(reading.journal(ChangeIndex::default(), Some(Vec::new()), None).report().lost_power);
        assert!(reading.journal(ChangeIndex::default(), None, None).report().is_cut);
        log.push(note(3, Note::MadeGood(at(3))));
        assert_eq!(LogReading::of(log).lost_at, None);
    }

    fn write(seq: u64, append: bool) -> Effect {
        record(seq, Step::Write { gfid: [9; 16], offset: 0, length: 5, append })
    }

    fn set_attr(seq: u64, size: Option<u64>) -> Effect {
        let gfid = [9; 16];
        record(seq, Step::SetAttr { gfid, perm: Some(0o644), uid: None, gid: None, size, atime: None, mtime: None })
    }

    /// What a client that asks again is answered from its result: former ones first.
    fn answered(reading: &LogReading) -> Vec<u64> {
        let results = reading.results().iter().chain(reading.effects().map(|(effect, _)| effect));
        results.map(|effect| effect.position.seq).collect()
    }

    #[test] // R6, PROTOCOL 19
    fn a_restart_does_not_revive_the_results_that_a_heal_has_dropped() {
        let copied = Effect { steps: Vec::new(), ..touch(1) };
        let acked = [touch(1), write(2, false), note(2, Note::Flushed(at(2))), touch(3), note(3, Note::Mark(at(3)))];
        let healed = [note(3, Note::LostPower(at(2))), note(2, Note::Void(None)), copied, touch(4)];
        let reading = LogReading::of([acked.to_vec(), healed.to_vec()].concat());
        assert_eq!(answered(&reading), [1, 4]);
        assert_eq!(deeds(&reading), [(3, Did::Void), (4, Did::Applied)]);
    }

    /// 1 is on the disk. The log was turned behind 6: its head has what was in doubt of the half that went, and results.
    fn log_with_writes() -> Vec<Effect> {
        let result = |seq| Effect { steps: Vec::new(), ..touch(seq) };
        let older = [touch(2), set_attr(3, None), set_attr(5, None), write(6, true)];
        let newer = [write(4, false), result(4), result(6), set_attr(7, Some(0))];
        [vec![write(1, false), note(1, Note::Flushed(at(1)))], older.to_vec(), newer.to_vec()].concat()
    }

    #[test] // R6, PROTOCOL 19
    fn what_a_loss_of_power_may_have_taken_of_files_is_done_again() {
        let lose = |is_here: fn(&Effect) -> bool| {
            let mut reading = LogReading::of(log_with_writes());
            reading.note_loss(is_here);
            (answered(&reading), deeds(&reading).len())
        };
        assert_eq!(lose(|_| true), (vec![6, 1, 2, 3, 6, 7], 6), "4 shows nothing, 5 would lose its time");
        assert_eq!(lose(|_| false), (vec![1, 2], 6), "what they touched stays known");
        let has_attributes = |effect: &Effect| matches!(effect.steps[..], [Step::SetAttr { .. }]);
        assert_eq!(lose(has_attributes), (vec![1, 2, 3, 7], 6));
    }

    #[test] // PROTOCOL 19: a restart after it, whether the log was turned or not
    fn what_was_done_since_a_loss_of_power_is_not_lost_by_it() {
        let lost = note(7, Note::LostPower(at(1)));
        let mut log = [log_with_writes(), vec![lost, write(8, false), set_attr(9, None)]].concat();
        assert_eq!(answered(&LogReading::of(log.clone())), [6, 1, 2, 3, 6, 7, 8, 9]);
        // The head of a turned log says it again.
        log.extend([note(1, Note::LostPower(at(1))), write(10, false)]);
        assert_eq!(answered(&LogReading::of(log.clone())), [6, 1, 2, 3, 6, 7, 8, 9, 10]);
        // What only the brick could tell, its leader has written down.
        log.push(note(1, Note::Void(Some(vec![at(3), at(6)]))));
        assert_eq!(answered(&LogReading::of(log.clone())), [1, 2, 7, 8, 9, 10]);
        // Once more, before that was made good.
        let mut reading = LogReading::of(log);
        assert_eq!(reading.note_loss(|_| true).0, at(1));
        assert_eq!(answered(&reading), [1, 2, 7]);
    }

    #[test] // PROTOCOL 19: the primary lives, and has sent again what is void here
    fn what_a_member_was_given_since_a_loss_of_power_counts() {
        let lost = [note(7, Note::LostPower(at(1))), note(1, Note::Void(None))];
        let result = Effect { steps: Vec::new(), ..touch(4) };
        let log = [log_with_writes(), lost.to_vec(), vec![result, write(6, true)]].concat();
        assert_eq!(answered(&LogReading::of(log)), [4, 6], "the primary has not copied the result of 1");
    }

    #[test] // PROTOCOL 19
    fn what_was_written_over_when_power_was_lost_is_in_doubt_until_it_is_made_good() {
        let over = |byte, is_all| note(1, Note::Overwritten { files: vec![[byte; 16]], is_all });
        let mut log = vec![over(1, false), over(2, true), over(3, false)];
        let mut reading = LogReading::of(log.clone());
        assert!(reading.lost_overwrites.is_empty());
        reading.note_loss(|_| true);
        let lost = BTreeSet::from([Gfid([2; 16]), Gfid([3; 16])]);
        assert_eq!(reading.lost_overwrites, lost);
        log.extend([note(1, Note::LostPower(at(1))), over(4, true)]);
        assert_eq!(LogReading::of(log.clone()).lost_overwrites, lost, "whatever barriers say since");
        log.push(note(3, Note::MadeGood(at(3))));
        assert!(LogReading::of(log).lost_overwrites.is_empty());
    }

    #[test] // PROTOCOL 2
    fn records_that_were_not_kept_are_said_to_be_gone_until_the_mark_has_passed_them() {
        let is_cut = |log: &[Effect]| {
            let reading = LogReading::of(log.to_vec());
            reading.journal(ChangeIndex::default(), Some(Vec::new()), None).report().is_cut
        };
        let log = [note(9, Note::Turned(at(9))), note(9, Note::Cut), note(4, Note::Mark(at(4))), touch(10)];
        assert!(is_cut(&log));
        assert!(!is_cut(&[&log[..], &[note(10, Note::Mark(at(10)))]].concat()));
    }

    #[test]
    fn each_process_has_a_higher_number_and_begins_above_the_former_ones() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(last_run(dir.path()).unwrap(), 0);
        let first = begin_run(dir.path(), at(9), 100, 0).unwrap();
        assert_eq!(first, (1, 100));
        // The clock went back.
        let second = begin_run(dir.path(), at(150), 50, 1).unwrap();
        assert_eq!(second, (2, 100 + SEQ_ROOM));
        assert_eq!(begin_run(dir.path(), at(u64::MAX / 2), 50, 2).unwrap(), (3, u64::MAX / 2 + 1));
        // An older copy was put back.
        assert_eq!(begin_run(dir.path(), at(0), 50, 7).unwrap().0, 8);
        std::fs::write(dir.path().join("run"), "nonsense").unwrap();
        assert!(begin_run(dir.path(), at(0), 0, 0).unwrap_err().to_string().contains("damaged"));
    }
}
