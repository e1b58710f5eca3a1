//! Decides from the servers' `Headroom` reports whether a write may be answered before it is stored. If there is no recent
//! report, the write waits for its reply, which brings one. The lock is taken last.

use brickfs_common::headroom::Headroom;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::quota::Project;
use brickfs_common::stripes::{Stripes, with_piece};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Left for the writes that other mounts have buffered.
const MARGIN_BYTES: u64 = 16 << 20;
/// A report lasts until other mounts could have used up its space at this rate.
const FILL_BYTES_PER_SECOND: u64 = 256 << 20;
const LASTS_MIN: Duration = Duration::from_secs(2);
/// How long a nearly full set affects its stripe group. The writes that it affects may never reach it and renew its report.
const STRIPE_LASTS: Duration = Duration::from_secs(60);
/// A table with this many entries is emptied, which costs each file that is being written one round trip.
const ENTRIES_MAX: usize = 16_384;

#[derive(Default)]
struct Tables {
    /// Where the last report about each file belongs.
    files: HashMap<Gfid, (Project, SetId)>,
    /// The free bytes, and when they were reported.
    reports: BTreeMap<(Project, SetId), (u64, Instant)>,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Headrooms(Mutex<Tables>);

impl Headrooms {
    fn lock(&self) -> MutexGuard<'_, Tables> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the report about a file, or about a part of a striped file.
    pub fn note(&self, file: Gfid, Headroom { set, project, bytes }: Headroom, now: Instant) {
        let mut tables = self.lock();
        if tables.files.len().max(tables.reports.len()) >= ENTRIES_MAX {
            *tables = Tables::default();
        }
        tables.files.insert(with_piece(file, 0), (project, set));
        let was_short = tables.reports.get(&(project, set)).is_some_and(|&(free, _)| free < MARGIN_BYTES);
        if bytes > 0 || !was_short {
            tables.reports.insert((project, set), (bytes, now));
        }
    }

    /// Whether a file is far from its limits after so many more bytes. With `stripes` they may go to any set of its group.
    pub fn has_room(&self, file: Gfid, bytes: u64, stripes: Option<Stripes>, now: Instant) -> bool {
        let tables = self.lock();
        // Servers report nothing before cluster version 9.
        let Some(&(project, set)) = tables.files.get(&with_piece(file, 0)) else { return tables.files.is_empty() };
        let fits = |free: u64| free >= bytes.saturating_add(MARGIN_BYTES);
        let age = |at: Instant| now.saturating_duration_since(at);
        let lasts = |free: u64| LASTS_MIN.max(Duration::from_secs(free / FILL_BYTES_PER_SECOND));
        let is_group_short = stripes.is_some_and(|stripes| {
            tables.reports.range((project, SetId(0))..=(project, SetId(u16::MAX))).any(|(&(_, other), &(free, at))| {
                // Zero only says that the set has not surveyed a quota lately, as after any idle second.
                let is_short = free > 0 && !fits(free) && age(at) < STRIPE_LASTS;
                is_short && stripes.group_of(other) == stripes.group_of(set)
            })
        });
        !is_group_short
            && tables.reports.get(&(project, set)).is_some_and(|&(free, at)| fits(free) && age(at) < lasts(free))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_needs_a_recent_report_with_room_on_every_set_that_it_may_reach() {
        let (known, now) = (Headrooms::default(), crate::clock::now());
        let (file, other) = (Gfid([1; 16]), Gfid([2; 16]));
        let note =
            |file: Gfid, set: u16, bytes: u64| known.note(file, Headroom { set: SetId(set), project: 0, bytes }, now);
        assert!(known.has_room(file, 1, None, now), "an old server reports nothing");
        note(file, 0, 1 << 30);
        assert!(!known.has_room(other, 1, None, now) && !known.has_room(file, 1 << 30, None, now));
        assert_eq!([3, 4].map(|age| known.has_room(file, 1, None, now + Duration::from_secs(age))), [true, false]);
        note(other, 1, 1);
        let stripes = Stripes { count: 2, block_bytes: 1 << 20 };
        assert_eq!([None, Some(stripes)].map(|stripes| known.has_room(file, 1, stripes, now)), [true, false]);
        note(other, 0, 0);
        assert!(!known.has_room(file, 1, None, now));
    }

    #[test]
    fn a_set_without_a_survey_neither_slows_nor_frees_its_stripe_group() {
        let (known, now, file) = (Headrooms::default(), crate::clock::now(), Gfid([1; 16]));
        known.note(file, Headroom { set: SetId(0), project: 1, bytes: 1 << 30 }, now);
        let has_room_after = |bytes: u64| {
            known.note(Gfid([2; 16]), Headroom { set: SetId(1), project: 1, bytes }, now);
            known.has_room(file, 1, Some(Stripes { count: 2, block_bytes: 1 << 20 }), now)
        };
        assert_eq!([0, 1, 0, 1 << 30].map(has_room_after), [true, false, false, true]);
    }
}
