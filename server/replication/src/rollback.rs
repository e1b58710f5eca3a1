//! Detects an in-sync replica that went back in time, for example with a snapshot of its whole node (R7).
//!
//! Every in-sync replica has every acked effect. So when a stream begins, each side's log must reach at least as far as the
//! newest effect that the other side knows to be acked. The marks cannot be compared instead: they also rise without any
//! effect, and each replica stores its mark at a different time. A replica that has been away is compared with the
//! primary's `history`.

use super::base::Base;
use super::message::{Report, Stream};
use super::position::Position;
use brickfs_common::ids::BrickId;

/// Which replica went back in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rollback {
    /// This one. It must be reopened as an older copy.
    Own,
    /// The backup of this stream. It must be told with `Message::RolledBack`.
    Backup(Stream),
}

/// Judges the report with which a peer answers the start of a stream.
pub(super) fn judge_report(base: &Base, peer: BrickId, report: &Report, stream: Stream) -> Option<Rollback> {
    if !base.map.in_sync.contains(&peer) {
        // Other in-sync replicas share this one's state, and would heal the peer in its place. They continue, and the peer
        // is told to keep its contents.
        let is_alone = base.lease.needed().next().is_none();
        return (is_alone && is_behind(base, peer, report)).then_some(Rollback::Own);
    }
    if is_behind(base, peer, report) {
        return Some(Rollback::Own);
    }
    compare_positions(&base.report(), Position::new(base.map.epoch, base.next_seq), report, stream).or(lacks(
        report,
        base.history.barrier_of(peer, &base.map),
    )
    .then_some(Rollback::Backup(stream)))
}

/// Whether this primary has lost changes that a peer knows of. If it has continued since, each has changes that the other lacks.
pub(super) fn is_behind(base: &Base, peer: BrickId, report: &Report) -> bool {
    // The contents of a replica that an operator gave up prove nothing.
    let is_given_up = base.map.fresh.contains(&peer);
    // A former brick that returns may have met this replica long after the bound for unknown peers was set.
    let is_forgotten =
        base.map.incoming.as_ref().is_some_and(|it| it.member.brick == peer) && !base.history.knows(peer);
    !is_given_up && !is_forgotten && base.history.is_exceeded_by(peer, report)
}

/// Compares a primary's state with the report of an in-sync backup. `next` is the next position that the primary would assign.
fn compare_positions(primary: &Report, next: Position, backup: &Report, stream: Stream) -> Option<Rollback> {
    // The backup would acknowledge effects at or below its mark without applying them.
    let would_reuse_positions = next <= backup.mark && !primary.is_older_copy;
    if would_reuse_positions || lacks(primary, backup.last_acked) {
        return Some(Rollback::Own);
    }
    lacks(backup, primary.last_acked).then_some(Rollback::Backup(stream))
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
    use crate::journal::Journal;
    use crate::message::Did;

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
}
