//! Answers questions that take a walk over the brick, one page for each call. The walk is kept for the next call, because a
//! new one would have to read a large directory again.

use super::Site;
use super::inquiry::Totals;
use super::walk::{Found, Position, Walk};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_set::Stop;
use brickfs_store::limit::Limit;
use brickfs_store::walker::{Area, Walker};
use serde::{Deserialize, Serialize};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Turns of a walk in one page, which keeps a page of long paths within a message.
const PAGE_TURNS: Limit<usize> = Limit { real: 32, small: 3 };
/// On a slow disk a page ends after this time, long before the asker gives up.
const PAGE_TIME: Duration = Duration::from_secs(1);
/// Most walks that are kept for one set, and for how long.
const KEPT_MAX: usize = 4;
const KEPT_FOR: Duration = Duration::from_secs(30);

/// Where a walk goes on: in this directory, or the next one if it is gone, after so many names.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cursor {
    dir: Gfid,
    passed: u64,
}

impl Cursor {
    /// The start of the brick.
    pub const START: Cursor = Cursor::at(Walker::START);

    pub(super) const fn at(dir: Gfid) -> Cursor {
        Cursor { dir, passed: 0 }
    }
}

/// A walk between two pages.
pub struct Paged {
    pub walk: Walk,
    /// The set, its life, and what is listed.
    subject: (SetId, u64, &'static [Area]),
    cursor: Cursor,
    /// The names that a new walk has yet to pass before it is at the cursor.
    behind: u64,
    totals: Totals,
    used_at: Instant,
}

/// The walks of a shard that await their next page.
#[derive(Default)]
pub struct KeptWalks(Mutex<Vec<Paged>>);

impl KeptWalks {
    /// No other lock is taken under this one.
    fn lock(&self) -> MutexGuard<'_, Vec<Paged>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn drop_unused(&self) {
        self.lock().retain(|kept| kept.used_at.elapsed() < KEPT_FOR);
    }
}

impl Paged {
    /// The walk that was kept for a cursor, or a new one.
    pub fn take(site: Site<'_>, areas: &'static [Area], cursor: Cursor) -> Result<Paged, Stop> {
        let subject = (site.set, site.life()?, areas);
        let walk = Walk::new(areas, Position::at(cursor.dir));
        let mut all = site.volume.shared.jobs.walks.lock();
        Ok(match all.iter().rposition(|kept| (kept.subject, kept.cursor) == (subject, cursor)) {
            Some(index) => all.remove(index),
            None => Paged {
                walk,
                subject,
                cursor,
                behind: cursor.passed,
                totals: Totals::default(),
                used_at: Instant::now(),
            },
        })
    }

    /// Keeps the walk for the call that comes with this cursor.
    pub fn keep(self, site: Site<'_>, cursor: Cursor) {
        let mut all = site.volume.shared.jobs.walks.lock();
        if let Some(oldest) = (0..all.len()).rev().filter(|at| all[*at].subject.0 == site.set).nth(KEPT_MAX - 1) {
            all.remove(oldest);
        }
        all.push(Paged { cursor, used_at: Instant::now(), ..self });
    }
}

/// Ends when a page has had its share of work.
pub fn turns() -> impl Iterator<Item = usize> {
    let start = Instant::now();
    (0..PAGE_TURNS.get()).take_while(move |_| start.elapsed() < PAGE_TIME)
}

/// The `answer` to a page of the names that are homed on the set, which may be empty, and where the next page starts.
pub(super) fn names<T>(
    site: Site<'_>,
    mut cursor: Cursor,
    answer: impl FnOnce(Vec<Found>, &mut Totals) -> Result<T, Stop>,
) -> Result<(T, Option<Cursor>), Stop> {
    let (mut paged, mut found) = (Paged::take(site, &[Area::Dirs], cursor)?, Vec::new());
    for _ in turns() {
        let Some((dir, mut names)) = paged.walk.names(site)? else { continue };
        if dir != cursor.dir {
            (cursor, paged.behind) = (Cursor::at(dir), 0);
        }
        paged.behind -= names.drain(..paged.behind.min(names.len() as u64) as usize).count() as u64;
        cursor.passed += names.len() as u64;
        found.extend(paged.walk.look(site, dir, names)?);
    }
    let next = (!paged.walk.is_over()).then_some(cursor);
    let answered = answer(found, &mut paged.totals)?;
    Ok((answered, next.inspect(|next| paged.keep(site, *next))))
}
