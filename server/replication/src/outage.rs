//! Limits the heal of a replica that has lost power to what it can have lost (PROTOCOL 19).
//!
//! After a power loss on all replicas, no index knows what the primary has lost, so the floors rise above all old marks. The
//! primary remembers the outage instead, and so avoids a full heal whenever it leads:
//!
//! ```text
//!            floor      its last barrier      the loss     `end`
//! primary ─────┼── earlier ───┼───── in doubt ─────┼──────────┼── the index ──▶
//! replica ───┼──── its history ────┼── its report ──┤
//!          floor          its last barrier
//! ```
//!
//! Both had the same state at the older of the two barriers. The side with the newer one supplies the keys in between.

use super::journal::Journal;
use super::key::{Key, TO_END};
use super::message::{Did, Report, Reported};
use super::position::Position;
use serde::{Deserialize, Serialize};

/// A larger index, as after another replica's long absence, is not copied.
const HISTORY_MAX: usize = if cfg!(test) { 32 } else { 1 << 18 };

fn history(journal: &Journal) -> Option<Vec<Key>> {
    let index = &journal.index;
    index.since(index.floor()).filter(|_| index.len() <= HISTORY_MAX).map(Iterator::collect)
}

/// Adds the keys since the index's floor to the report of a power loss, as a void last record below the mark.
pub(super) fn add_history(journal: &Journal, report: &mut Report) {
    let position = journal.index.floor();
    if report.lost_power && position < report.mark {
        report.records.extend(history(journal).map(|keys| Reported { position, keys, did: Did::Void }));
    }
}

/// Takes that record out again.
pub(super) fn take_history(report: &mut Report) -> Option<Reported> {
    report.records.pop_if(|record| report.lost_power && record.position < report.flushed.min(report.mark))
}

/// Drops the regions that a backup may have overwritten, if this primary has led since its last barrier. All those writes
/// came from here, so the index has their exact ranges.
pub(super) fn drop_known_regions(own: &Journal, leads_since: Position, report: &mut Report) {
    if !own.lost_power() && report.flushed >= leads_since {
        report.scanned.retain(|key| !matches!(key, Key::Data { end, .. } if *end != TO_END));
    }
}

/// What a primary remembers of its own power loss.
#[derive(Debug, Serialize, Deserialize)]
pub struct Outage {
    floor: Position,
    barrier: Position,
    end: Position,
    earlier: Option<Vec<Key>>,
    in_doubt: Vec<Key>,
}

impl Outage {
    /// `None` if the journal does not know all that is in doubt. New effects will be above `end`.
    pub fn of(journal: &Journal, end: Position) -> Option<Outage> {
        let (floor, barrier) = (journal.index.floor(), journal.mark());
        let logged = journal.index.since(barrier).filter(|_| !journal.is_cut() && journal.older_since().is_none())?;
        let in_doubt = logged.chain(journal.scanned().iter().cloned()).collect();
        Some(Outage { floor, barrier, end, earlier: history(journal), in_doubt })
    }

    /// Whether the index still reaches back to its end. It stops doing so once all replicas have been healed.
    pub fn is_needed(&self, journal: &Journal) -> bool {
        journal.index.floor() <= self.end
    }

    /// Moves the mark of a report from before the outage to its end, and adds all keys that may differ by then. It leaves
    /// the report alone if they are not known.
    pub fn bridge(&self, report: &mut Report, history: Option<Reported>) {
        if !report.lost_power || report.is_older_copy || !(self.floor..self.end).contains(&report.mark) {
            return;
        }
        let between = match report.mark.cmp(&self.barrier) {
            std::cmp::Ordering::Less => self.earlier.clone(),
            std::cmp::Ordering::Equal => Some(Vec::new()),
            std::cmp::Ordering::Greater => history.filter(|it| it.position <= self.barrier).map(|it| it.keys),
        };
        let Some(between) = between else { return };
        report.scanned.extend(between.into_iter().chain(self.in_doubt.iter().cloned()));
        if let Some(summary) = report.records.first_mut().filter(|record| record.position == report.mark) {
            summary.position = self.end;
        }
        report.mark = self.end;
    }
}

/// Whether `Outage::bridge` has moved a report's mark. After a power loss, a replica reports its last barrier as its mark.
pub(super) fn is_bridged(report: &Report) -> bool {
    report.lost_power && report.mark > report.flushed
}
