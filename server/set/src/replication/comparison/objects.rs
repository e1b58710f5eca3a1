//! Digests a brick's objects in the order of their gfids, a portion at a time.

use super::{Brick, EFFORT_MAX, STEP_TIME, WALK_EFFORT, names};
use crate::Stop;
use brickfs_common::attr::Kind;
use brickfs_common::ids::Gfid;
use brickfs_jobs::Job;
use brickfs_replication::heal::portion::{Inside, Item, Portion};
use brickfs_store::checksums::Checksums;
use brickfs_store::heal::{OpenDir, Scanner};
use brickfs_store::limit::Limit;
use brickfs_store::walker::{Area, Found, Names, Walker};
use std::collections::VecDeque;
use std::path::Path;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

/// Most objects in a portion.
pub const PORTION_OBJECTS: Limit<usize> = Limit { real: 256, small: 16 };
/// Objects that are read ahead together, and then digested under the lock.
const GROUP_OBJECTS: usize = 16;
/// A directory with more names is compared in pages.
const SMALL_DIR_NAMES: Limit<usize> = Limit { real: 128, small: 16 };
/// The checksums of a larger file are compared in spans.
const SMALL_STORED_BYTES: Limit<u64> = Limit { real: 64 << 20, small: 1 << 20 };
/// The data that counts as one unit of effort if it is read, and if only its checksums are.
const EFFORT_BYTES: u64 = 32 << 10;
const EFFORT_STORED_BYTES: u64 = 2 << 20;

/// A walk over a brick. It keeps its digests until the coordinator moves on, because other replicas may be behind.
pub struct Objects {
    from: Gfid,
    is_stored: bool,
    /// See `portion_without_session`.
    is_unbounded: bool,
    digested: VecDeque<Item>,
    listed: VecDeque<Found>,
    walker: Walker,
}

/// What one step uses, and what it has done.
struct Work {
    scanner: Box<dyn Scanner>,
    checksums: Checksums,
    effort: u64,
    bytes: u64,
    begun: Instant,
}

impl Work {
    fn is_enough(&self) -> bool {
        self.effort >= EFFORT_MAX.get() || self.effort > 0 && self.begun.elapsed() > STEP_TIME
    }
}

/// A portion as release 0.3.0 expects it: with the exact size of each directory, and all checksums of each file.
pub(in super::super) fn portion_without_session(
    brick: &mut impl Brick,
    from: Gfid,
    is_stored: bool,
) -> Result<Portion, Stop> {
    let mut objects = Objects { is_unbounded: true, ..Objects::new(&brick.path()?, from, is_stored) };
    loop {
        let portion = objects.portion(brick, from, None)?;
        if portion.until.is_none() || !portion.items.is_empty() {
            return Ok(portion);
        }
    }
}

impl Objects {
    /// A walk that begins at `from`.
    pub fn new(brick: &Path, from: Gfid, is_stored: bool) -> Objects {
        let (digested, listed, walker) = (VecDeque::new(), VecDeque::new(), Walker::new(brick, Area::ALL, from));
        Objects { from, is_stored, is_unbounded: false, digested, listed, walker }
    }

    /// Whether it can give this portion.
    pub fn reaches(&self, from: Gfid, is_stored: bool) -> bool {
        self.is_stored == is_stored && self.from <= from && self.until().is_none_or(|until| from <= until)
    }

    fn until(&self) -> Option<Gfid> {
        self.listed.front().map(|found| found.gfid).or(self.walker.position())
    }

    /// Drops what precedes `from`, and digests further objects. After an error it can be repeated.
    pub(super) fn portion(&mut self, brick: &mut impl Brick, from: Gfid, job: Option<&Job>) -> Result<Portion, Stop> {
        self.from = from;
        self.digested.retain(|item| item.gfid >= from);
        let (checksums, kept) = (brick.with(|store| store.checksums().clone())?, self.digested.len());
        let mut work = Work { scanner: brick.scanner()?, checksums, effort: 0, bytes: 0, begun: Instant::now() };
        while self.until().is_some() && self.digested.len() < PORTION_OBJECTS.get() && !work.is_enough() {
            if self.listed.is_empty() {
                let found = self.walker.step(PORTION_OBJECTS.get()).or_else(|error| {
                    names::note_damage(brick, error)?;
                    self.walker.skip_damage(Default::default());
                    self.walker.step(PORTION_OBJECTS.get()).map_err(Stop::from)
                });
                self.listed = found?.into();
                work.effort += WALK_EFFORT;
            } else {
                self.digest_group(brick, &mut work)?;
            }
        }
        if let Some(job) = job {
            job.count((self.digested.len() - kept) as u64, work.bytes);
            job.set_progress(u128::from_be_bytes(from.0) as f64 / u128::MAX as f64);
        }
        Ok(Portion { items: self.digested.iter().copied().collect(), until: self.until() })
    }

    fn digest_group(&mut self, brick: &mut impl Brick, work: &mut Work) -> Result<(), Stop> {
        let count = GROUP_OBJECTS.min(PORTION_OBJECTS.get() - self.digested.len());
        let group: Vec<Found> = self.listed.iter().take(count).copied().collect();
        self.walker.warm(&group);
        let outlines = brick.each(&group, |store, it| store.outline(&it.gfid))?;
        for (Found { gfid, .. }, (object, kind, dir)) in group.into_iter().zip(outlines) {
            let inside = match kind {
                Some(Kind::File) => self.data(work, &gfid)?,
                Some(Kind::Directory) => self.names(brick, work, gfid, dir)?.unwrap_or(Inside::Names(0)),
                None => self.names(brick, work, gfid, dir)?.unwrap_or(Inside::Nothing),
                Some(_) => Inside::Nothing,
            };
            self.digested.push_back(Item { gfid, object, inside });
            self.listed.pop_front();
            work.effort += 1;
            if work.effort >= EFFORT_MAX.get() || matches!(inside, Inside::Names(_)) && work.is_enough() {
                break;
            }
        }
        Ok(())
    }

    fn data(&self, work: &mut Work, gfid: &Gfid) -> Result<Inside, Stop> {
        let (inside, bytes) = match self.is_stored.then(|| work.checksums.expected_size(gfid).unwrap_or(0)) {
            None => work.scanner.data_of(gfid)?,
            Some(size) if size > SMALL_STORED_BYTES.get() && !self.is_unbounded => (Inside::ManyData, 0),
            Some(size) => (work.checksums.digest(gfid).map_or(Inside::ManyData, Inside::Data), size),
        };
        work.effort += bytes.div_ceil(if self.is_stored { EFFORT_STORED_BYTES } else { EFFORT_BYTES });
        work.bytes += bytes;
        Ok(inside)
    }

    /// `None` if there are no names. The digest does not depend on their order.
    fn names(&self, brick: &mut impl Brick, work: &mut Work, gfid: Gfid, dir: OpenDir) -> Result<Option<Inside>, Stop> {
        let mut listing = Names::new(gfid, dir).with_claims(&brick.path()?);
        let mut names = match listing.step(SMALL_DIR_NAMES.get() + 1) {
            Ok(Some(names)) => names,
            Ok(None) => return Ok(None),
            Err(error) => return names::note_damage(brick, error).map(|()| Some(Inside::ManyNames(0))),
        };
        let mut count = names.len() as u64;
        work.effort += count;
        if names.len() > SMALL_DIR_NAMES.get() {
            while self.is_unbounded
                && let Some(more) = listing.step(SMALL_DIR_NAMES.get())?
            {
                count += more.len() as u64;
            }
            return Ok(Some(Inside::ManyNames(count)));
        }
        names.sort_unstable();
        names.dedup();
        let hash = |(name, digest): (Vec<u8>, u128)| xxh3_128(&[&digest.to_le_bytes()[..], &name].concat());
        Ok(Some(Inside::Names(names::digests(brick, &gfid, names)?.into_iter().map(hash).fold(0, u128::wrapping_add))))
    }
}
