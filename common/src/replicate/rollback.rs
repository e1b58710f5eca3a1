//! Detects an in-sync replica that went back in time, for example with a snapshot of its whole node (R7).
//!
//! Every in-sync replica has every acked effect. So when a stream begins, each side's log must reach at least as far as the
//! newest effect that the other side knows to be acked. The marks cannot be compared instead: they also rise without any
//! effect, and each replica stores its mark at a different time.

use super::message::{Report, Stream};
use super::position::Position;

/// Which replica went back in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rollback {
    /// This one. It must be reopened as an older copy.
    Own,
    /// The backup of this stream. It must be told with `Message::RolledBack`.
    Backup(Stream),
}

/// Compares a primary's state with the report of an in-sync backup. `next` is the next position that the primary would assign.
pub fn compare_positions(primary: &Report, next: Position, backup: &Report, stream: Stream) -> Option<Rollback> {
    // The backup would acknowledge effects at or below its mark without applying them.
    let would_reuse_positions = next <= backup.mark && !primary.is_older_copy;
    if would_reuse_positions || lacks(primary, backup.last_acked) {
        return Some(Rollback::Own);
    }
    lacks(backup, primary.last_acked).then_some(Rollback::Backup(stream))
}

/// Whether a primary that went on without a replica has skipped an effect which that replica knows to be acked. The primary's
/// log ended at `started_at` when its process started, and continued at `resumed_at`. Both replicas may now have changes that
/// the other lacks, so neither may be healed from the other until an operator has chosen.
pub fn has_skipped(started_at: Position, resumed_at: Option<Position>, returning: &Report) -> bool {
    // The contents of a replica that an operator gave up are compared in full, and prove nothing.
    let acked = returning.last_acked;
    !returning.is_cut && started_at < acked && resumed_at.is_none_or(|resumed_at| acked < resumed_at)
}

/// The end of the log of a replica that claims to be complete. One that lost power makes no such claim.
pub fn claimed_end(report: &Report) -> Option<Position> {
    let end = report.records.iter().map(|record| record.position).fold(report.mark, Position::max);
    (!report.lost_power && !report.is_cut).then_some(end)
}

fn lacks(report: &Report, acked: Position) -> bool {
    claimed_end(report).is_some_and(|end| end < acked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicate::journal::Journal;
    use crate::replicate::message::Did;

    fn at(seq: u64) -> Position {
        Position { epoch: 1, seq }
    }

    fn report(mark: u64, records: &[(u64, Did)]) -> Report {
        let mut journal = Journal::default();
        records.iter().for_each(|(seq, did)| journal.note(at(*seq), &[], *did));
        journal.set_mark(at(mark));
        journal.report()
    }

    fn compare(primary: &Report, backup: &Report) -> Option<Rollback> {
        compare_positions(primary, at(1_000), backup, Stream::default())
    }

    #[test]
    fn a_replica_that_lacks_an_acked_effect_went_back_in_time() {
        let (old, new) = (report(5, &[(5, Did::Applied)]), report(9, &[(5, Did::Applied), (7, Did::Applied)]));
        assert_eq!(compare(&old, &new), Some(Rollback::Own));
        assert_eq!(compare(&new, &old), Some(Rollback::Backup(Stream::default())));
        assert_eq!(compare(&old, &Report { lost_power: true, ..new.clone() }), Some(Rollback::Own));
        assert_eq!(compare(&Report { lost_power: true, ..old.clone() }, &new), None, "it is healed anyway");
        assert_eq!(compare(&old, &report(1_000, &[])), Some(Rollback::Own), "its positions were used before");
    }

    #[test]
    fn lagging_marks_and_effects_in_doubt_are_no_rollback() {
        let lagging = report(0, &[(5, Did::Applied)]);
        let ahead = report(900, &[(5, Did::Applied), (6, Did::Void), (7, Did::Healed), (901, Did::Applied)]);
        assert_eq!((compare(&lagging, &ahead), compare(&ahead, &lagging)), (None, None));
    }

    #[test]
    fn a_returning_replica_exposes_a_gap_in_the_log_of_the_primary() {
        let returning = report(9, &[(7, Did::Applied)]);
        assert!(has_skipped(at(5), None, &returning) && has_skipped(at(5), Some(at(8)), &returning));
        assert!(!has_skipped(at(7), None, &returning) && !has_skipped(at(5), Some(at(6)), &returning));
    }
}
