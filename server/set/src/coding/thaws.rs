//! The coded rows that requests wait for, and the files in which rows are being made plain. No I/O.

use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// Most files that are thawed at once, and most that wait for it. A parked request asks again at each tick.
const RUNNING_MAX: usize = 8;
const WANTED_MAX: usize = 1024;
/// The number of ended thaws that are remembered.
const ENDED_MAX: usize = 64;
/// For so long, the requests that need the rows of a failed thaw get its error.
const FAILURE_LASTS: Duration = Duration::from_secs(1);
/// How far a thaw runs ahead of a sequential writer at most. Each thaw costs a sync.
const AHEAD_BYTES_MAX: u64 = 16 << 20;

/// Rows that have to leave the map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Wanted {
    /// They overlap this range of the file.
    pub range: Range<u64>,
    /// A truncation waits for them, which has to work on a full set.
    pub may_use_reserve: bool,
}

struct Ended {
    gfid: Gfid,
    range: Range<u64>,
    could_use_reserve: bool,
    failure: Option<(Errno, Instant)>,
}

/// See the module.
#[derive(Default)]
pub struct Thaws {
    wanted: VecDeque<(Gfid, Wanted)>,
    running: BTreeMap<Gfid, Weak<()>>,
    ended: VecDeque<Ended>,
}

impl Thaws {
    /// Asks for a thaw. Fails with the error of a recent one of the same rows.
    pub(super) fn want(&mut self, gfid: Gfid, wanted: Wanted, now: Instant) -> Result<(), Errno> {
        for Ended { range, could_use_reserve, failure, .. } in self.ended.iter().filter(|ended| ended.gfid == gfid) {
            if let Some((error, at)) = *failure
                && now < at + FAILURE_LASTS
                && (range.start < wanted.range.end && wanted.range.start < range.end)
                && !(error == Errno::ENOSPC && wanted.may_use_reserve && !could_use_reserve)
            {
                return Err(error);
            }
        }
        if !self.is_running(&gfid) && self.wanted.len() < WANTED_MAX && self.wanted.iter().all(|(it, _)| *it != gfid) {
            self.wanted.push_back((gfid, wanted));
        }
        Ok(())
    }

    /// Whether rows of a file are on their way out of the map. They must not be punched then.
    pub fn is_running(&self, gfid: &Gfid) -> bool {
        self.running.get(gfid).is_some_and(|token| token.strong_count() > 0)
    }

    /// Whether no thaw runs or waits.
    pub fn is_idle(&self) -> bool {
        self.wanted.is_empty() && self.running.values().all(|token| token.strong_count() == 0)
    }

    /// Admits a thaw, which lasts until the token is dropped. `None` if it has to wait for others.
    pub fn begin(&mut self, gfid: Gfid) -> Option<Arc<()>> {
        self.running.retain(|_, token| token.strong_count() > 0);
        (self.running.len() < RUNNING_MAX && !self.running.contains_key(&gfid)).then(|| {
            self.wanted.retain(|(it, _)| *it != gfid);
            let token = Arc::new(());
            self.running.insert(gfid, Arc::downgrade(&token));
            token
        })
    }

    /// Admits the thaw that has waited longest.
    pub fn begin_next(&mut self) -> Option<(Gfid, Wanted, Arc<()>)> {
        let (gfid, wanted) = self.wanted.front()?.clone();
        Some((gfid, wanted, self.begin(gfid)?))
    }

    /// A longer range, if this one continues the file's last thaw.
    pub fn ahead(&self, gfid: Gfid, range: &Range<u64>) -> Option<Range<u64>> {
        let last = self.ended.iter().find(|ended| ended.gfid == gfid).filter(|ended| ended.failure.is_none())?;
        let length = (last.range.end - last.range.start).saturating_mul(2).min(AHEAD_BYTES_MAX);
        let end = last.range.end.saturating_add(length);
        (range.contains(&last.range.end) && range.end < end).then_some(range.start..end)
    }

    /// Notes which rows a thaw has worked on, and the error that its requests have to get.
    pub fn end(&mut self, gfid: Gfid, rows: Wanted, error: Option<Errno>, now: Instant) {
        let Wanted { range, may_use_reserve: could_use_reserve } = rows;
        self.ended.truncate(ENDED_MAX - 1);
        self.ended.push_front(Ended { gfid, range, could_use_reserve, failure: error.map(|error| (error, now)) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Gfid = Gfid([1; 16]);

    #[test]
    fn a_failure_concerns_its_rows_for_a_moment_and_no_truncation_on_a_full_set() {
        let (mut thaws, now) = (Thaws::default(), Instant::now());
        thaws.end(FILE, Wanted { range: 100..200, may_use_reserve: false }, Some(Errno::ENOSPC), now);
        let mut want = |range, may_use_reserve, at| thaws.want(FILE, Wanted { range, may_use_reserve }, at);
        assert_eq!(want(150..151, false, now), Err(Errno::ENOSPC));
        assert_eq!([want(200..201, false, now), want(150..200, true, now)], [Ok(()); 2]);
        assert_eq!(want(150..151, false, now + FAILURE_LASTS), Ok(()));
    }

    #[test]
    fn only_a_sequential_writer_gets_rows_in_advance() {
        let mut thaws = Thaws::default();
        thaws.end(FILE, Wanted { range: 100..200, may_use_reserve: false }, None, Instant::now());
        assert_eq!((thaws.ahead(FILE, &(200..210)), thaws.ahead(FILE, &(300..310))), (Some(200..400), None));
    }
}
