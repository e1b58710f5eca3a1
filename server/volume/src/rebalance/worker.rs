//! Finds the objects of one set that have to move, and moves them batch by batch. There is no work list: a pass walks
//! the brick, and saves its position whenever everything before that has moved or was skipped.
//!
//! A rebalance moves each file to the set that `placement` names. A leaving set then also moves its directories, and then
//! files that are unlinked but open. In a striped volume a second worker then moves the parts.

use super::count::{Count, Sums};
use super::links::{self, Links};
use super::mover::{Candidate, Refused, move_all};
use super::placement::{Destinations, is_linked, proper_set};
use super::walk::{AT_ONCE, Position, Walk, amount_of, path_of};
use super::{Site, flush, is_upgraded, moves_parts, parts, relink, results, steps};
use crate::checkpoints::Checkpoints;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::cluster::elastic::{Amount, LISTED_MAX, Report, Skipped};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::stripes::is_partial;
use brickfs_records::effect::Place;
use brickfs_set::Stop;
use brickfs_set::admission::space::RECORD_INODES;
use brickfs_set::directories::touches;
use brickfs_store::walker::Area;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

pub use super::mover::Pace;

/// Most objects and bytes of one batch. They are sealed together for the time of two flushes.
const BATCH_FILES: usize = 128;
const BATCH_BYTES: u64 = 16 << 20;
const BATCH_NAMES: usize = 4096;
/// Turns of the walk after which a batch goes as it is.
const BATCH_TURNS: usize = 256;
/// No further batch starts while this many transactions wait for their barriers.
const UNFLUSHED_MAX: usize = 8192;
/// Most refused objects that a pass remembers.
const REFUSED_MAX: usize = 1 << 20;
/// Most objects whose changes of names a pass follows.
const FOLLOWED_MAX: usize = 256;
/// Passes after which a rebalance gives up on files that stay busy.
const BUSY_PASSES_MAX: u32 = 4;

/// What a call of `Worker::work` came to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Worked {
    /// There is more to do at once.
    More,
    /// There is more to do once transactions have passed their barriers.
    Blocked,
    /// A whole pass moved nothing, and what is left may be able to move later.
    Idle,
    /// The same, because another set is not available.
    Stalled,
    /// The set has finished, and can acknowledge the run.
    Done,
}

/// Where a pass is.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Scan {
    Names,
    /// The last files of the walk are moving.
    Walked,
    /// The handles show everything that is left, also what a rename has hidden from the walk.
    Handles,
    Orphans,
    End,
}

impl Scan {
    fn walk(self, from: Position) -> Walk {
        match self {
            Scan::Names => Walk::new(&[Area::Dirs], from),
            Scan::Handles => Walk::new(Area::HANDLES, from),
            Scan::Orphans => Walk::new(&[Area::Orphans], from),
            Scan::Walked | Scan::End => Walk::new(&[], from),
        }
    }
}

/// What a pass has come to.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Tally {
    left: Amount,
    moved_count: u64,
    has_busy: bool,
    has_unavailable: bool,
    /// Another worker began the pass. This one lacks the names and changes that it saw.
    is_resumed: bool,
}

/// The saved position of a worker.
#[derive(Serialize, Deserialize)]
enum Saved {
    Counting((Sums, Position)),
    Moving { passes: u32, left: Amount, parts: Amount, at: (Scan, Position), links: links::Range, tally: Tally },
}

/// One walk over the brick.
struct Pass {
    scan: Scan,
    walk: Walk,
    /// The turns of the walk since the last batch.
    turns: usize,
    /// `SetEngine::name_changes` at its start.
    name_changes: u64,
    queue: VecDeque<Candidate>,
    links: Links,
    /// Objects that were busy in the previous pass. See `Transit::followed`.
    followed: BTreeSet<Gfid>,
    /// The same of this pass.
    busy: BTreeSet<Gfid>,
    /// Objects that were tried or skipped, as far as they are listed.
    refused: BTreeSet<Gfid>,
    skipped: Vec<Skipped>,
    tally: Tally,
}

/// See the file's head.
pub struct Worker {
    is_leaving: bool,
    life: u64,
    checkpoints: Checkpoints,
    count: Option<Count>,
    pass: Option<Pass>,
    passes: u32,
    /// The objects that the next pass follows.
    busy: BTreeSet<Gfid>,
    /// An estimate of the parts of striped files that the next worker will move.
    parts: Amount,
    /// What the run's status shows of this set.
    pub report: Report,
}

impl Worker {
    /// Continues at the saved position, if there is one.
    pub(super) fn resume(site: Site<'_>, life: u64, checkpoints: Checkpoints) -> Worker {
        let saved = checkpoints.load(site).unwrap_or(Saved::Counting(Default::default()));
        let report =
            Report { worker: u128::from_le_bytes(site.volume.world().random_id()) as u64, ..Report::default() };
        let (is_leaving, (count, pass, busy, parts)) = (site.map().is_leaving(site.set), Default::default());
        let mut worker = Worker { is_leaving, life, checkpoints, count, pass, passes: 1, busy, parts, report };
        match saved {
            Saved::Counting((sums, from)) => worker.count = Some(Count::new(sums, from)),
            Saved::Moving { passes, left, parts, at, links, tally } => {
                // The cluster has the paths of the skipped objects, and usually a newer count.
                let last = site.reported().map_or(Report { left, ..Report::default() }, |progress| progress.report);
                let skipped = last.skipped.iter().take(tally.left.files as usize).cloned().collect();
                let tally = Tally { is_resumed: true, ..tally };
                worker.pass = Some(Pass { links: Links::resume(links), skipped, tally, ..Pass::at(at) });
                (worker.passes, worker.parts) = (passes, parts);
                worker.report.left = if last.left.files < left.files { last.left } else { left };
                (worker.report.skipped_count, worker.report.skipped) = (last.skipped_count, last.skipped);
            }
        }
        worker
    }

    /// Counts some more of what has to move. True once all is counted.
    pub async fn count(&mut self, site: Site<'_>) -> Result<bool, Stop> {
        let (map, Some(count)) = (site.map(), &mut self.count) else { return Ok(true) };
        self.checkpoints.count(count.step(site, &map).await?);
        if self.checkpoints.is_due() {
            self.checkpoints.save(site, self.life, &Saved::Counting(count.position()));
        }
        if let Some(counted) = count.result(site, &map) {
            ((self.report.left, self.parts), self.count) = (counted, None);
        }
        Ok(self.count.is_none())
    }

    async fn save_if_due(&mut self, site: Site<'_>) -> Result<(), Stop> {
        let Some(pass) = self.pass.as_ref().filter(|pass| pass.queue.is_empty() && self.checkpoints.is_due()) else {
            return Ok(());
        };
        let (at, links, tally) = ((pass.scan, pass.walk.position()), pass.links.range(), pass.tally);
        let saved = Saved::Moving { passes: self.passes, left: self.report.left, parts: self.parts, at, links, tally };
        // A power loss must not bring names back behind the position.
        flush(site.volume, site.set).await?;
        self.checkpoints.save(site, self.life, &saved);
        Ok(())
    }

    /// Looks at a few objects, or moves one batch. After an error it can be called again.
    pub async fn work(&mut self, site: Site<'_>, pace: &dyn Pace) -> Result<Worked, Stop> {
        if site.with(|engine, _| Ok(engine.coordinator().records() >= UNFLUSHED_MAX))?
            || site.volume.lock().clients.is_grace()
        {
            return Ok(Worked::Blocked);
        }
        let map = site.map();
        self.save_if_due(site).await?;
        let pass = match &mut self.pass {
            Some(pass) => pass,
            none => none.insert(Pass::new(site, std::mem::take(&mut self.busy))?),
        };
        let is_full = pass.queue.len() >= BATCH_FILES || pass.turns >= BATCH_TURNS || self.checkpoints.is_due();
        if !is_full && let Some(count) = pass.scan(site, &map, self.is_leaving)? {
            self.checkpoints.count(count);
            pass.turns += 1;
            return Ok(Worked::More);
        }
        pass.turns = 0;
        let Some(batch) = pass.take_batch(site, &map, self.is_leaving).await? else { return Ok(Worked::Blocked) };
        for (what, outcome) in batch.iter().zip(move_all(site, &batch, pace).await) {
            match outcome {
                Ok(()) => {
                    pass.tally.moved_count += 1;
                    self.report.moved += what.amount;
                    self.report.left.files = self.report.left.files.saturating_sub(1);
                    self.report.left.bytes = self.report.left.bytes.saturating_sub(what.amount.bytes);
                }
                // What was missing may have been a directory, and a leaving set must not overlook the object.
                Err(Refused::Gone)
                    if site
                        .with(|engine, _| Ok(engine.store().meta(&what.gfid)?))
                        .is_ok_and(|it| it.home == site.set) =>
                {
                    pass.skip(site, what, Refused::Busy)
                }
                Err(why) => pass.skip(site, what, why),
            }
        }
        if self.passes == 1 {
            (self.report.skipped_count, self.report.skipped) = (pass.tally.left.files, pass.skipped.clone());
        }
        match self.pass.take_if(|pass| matches!(pass.scan, Scan::End) && pass.queue.is_empty()) {
            Some(pass) => self.end_pass(site, pass).await,
            None => Ok(Worked::More),
        }
    }

    async fn end_pass(&mut self, site: Site<'_>, pass: Pass) -> Result<Worked, Stop> {
        let gives_up_on_busy = !self.is_leaving && self.passes >= BUSY_PASSES_MAX && !pass.tally.is_resumed;
        let may_move_later = pass.tally.has_unavailable || pass.tally.has_busy && !gives_up_on_busy;
        self.passes = self.passes.saturating_add(1);
        (self.report.skipped_count, self.report.skipped) = (pass.tally.left.files, pass.skipped);
        self.report.left = if may_move_later || self.is_leaving { pass.tally.left } else { Amount::default() };
        self.report.left += self.parts;
        self.busy = pass.busy;
        if (pass.tally.moved_count > 0 || pass.tally.is_resumed) && (may_move_later || self.is_leaving) {
            return Ok(Worked::More);
        }
        if may_move_later {
            return Ok(if pass.tally.has_unavailable { Worked::Stalled } else { Worked::Idle });
        }
        let is_empty = self.is_leaving && pass.tally.left.files == 0;
        let is_quiet = site.with(|engine, _| {
            // A transaction that is undone can give a name back, and a touch has the last count of subdirectories.
            let is_final =
                engine.held().is_empty() && engine.coordinator().records() == 0 && touches::are_reported(engine);
            let is_final =
                is_final && engine.is_settled() && !engine.is_in_doubt() && engine.name_changes() == pass.name_changes;
            Ok(!steps::has_handovers(engine) && (is_final || !is_empty))
        })?;
        // A rebalance only has to repeat what follows. A leaving set has to be seen empty after the last transaction.
        let (skipped, tally) = (self.report.skipped.clone(), Tally { left: pass.tally.left, ..Tally::default() });
        self.pass = (!is_empty).then(|| Pass { skipped, tally, ..Pass::at((Scan::End, Position::default())) });
        if !is_quiet {
            return Ok(Worked::Blocked);
        }
        if is_empty {
            Box::pin(results::hand_over(site)).await?;
        }
        flush(site.volume, site.set).await?;
        self.report.has_failed = self.is_leaving && !is_empty;
        Ok(Worked::Done)
    }
}

impl Pass {
    fn new(site: Site<'_>, followed: BTreeSet<Gfid>) -> Result<Pass, Stop> {
        let name_changes = site.with(|engine, _| {
            engine.follow_names(&followed);
            Ok(engine.name_changes())
        })?;
        Ok(Pass { name_changes, followed, ..Pass::at((Scan::Names, Position::default())) })
    }

    fn at((scan, from): (Scan, Position)) -> Pass {
        let (turns, name_changes, queue, links, followed, busy, refused, skipped, tally) = Default::default();
        Pass { scan, walk: scan.walk(from), turns, name_changes, queue, links, followed, busy, refused, skipped, tally }
    }

    /// Looks at a few more objects, and returns how many. `None` at the end of the pass, and at the end of a stage until
    /// all that it found has moved.
    fn scan(&mut self, site: Site<'_>, map: &VolumeMap, is_leaving: bool) -> Result<Option<usize>, Stop> {
        self.scan = match self.scan {
            Scan::Names if !self.walk.is_over() => return self.scan_names(site, map, is_leaving).map(Some),
            Scan::Handles | Scan::Orphans if !self.walk.is_over() => {
                return self.scan_objects(site, map, is_leaving).map(Some);
            }
            _ if !self.queue.is_empty() => return Ok(None),
            Scan::Names => {
                // The mover finds out whether they lack a name.
                self.queue.extend(self.links.end_walk());
                if self.links.is_repeating() { Scan::Names } else { Scan::Walked }
            }
            Scan::Walked if is_leaving => Scan::Handles,
            Scan::Walked if moves_parts(map) => Scan::Orphans,
            Scan::Handles => Scan::Orphans,
            Scan::Walked | Scan::Orphans => Scan::End,
            Scan::End => return Ok(None),
        };
        self.walk = self.scan.walk(Position::default());
        Ok(Some(0))
    }

    fn scan_names(&mut self, site: Site<'_>, map: &VolumeMap, is_leaving: bool) -> Result<usize, Stop> {
        let Some((dir, names)) = self.walk.names(site)? else { return Ok(0) };
        let count = names.len();
        // The next pass sees the names that are lost with an error.
        for found in self.walk.look(site, dir, names).inspect_err(|_| self.tally.has_unavailable = true)? {
            match found.attr {
                Ok(attr) => self.see_name(site, map, (found.place, &attr), is_leaving)?,
                Err(_) if self.links.is_repeating() => {}
                Err(error) => self.skip(site, &unreadable(site, found.place), Refused::Failed(error)),
            }
        }
        Ok(count)
    }

    fn scan_objects(&mut self, site: Site<'_>, map: &VolumeMap, is_leaving: bool) -> Result<usize, Stop> {
        for count in 0..AT_ONCE.get() {
            match self.walk.object(site)? {
                Some((gfid, _)) if self.scan == Scan::Handles => self.see_handle(site, map, gfid)?,
                Some((gfid, _)) => self.see_orphan(site, map, gfid, is_leaving)?,
                None => return Ok(count),
            }
            self.walk.advance();
        }
        Ok(AT_ONCE.get())
    }

    fn see_name(
        &mut self,
        site: Site<'_>,
        map: &VolumeMap,
        (place, attr): (Place, &Attr),
        is_leaving: bool,
    ) -> Result<(), Stop> {
        let what = candidate(map, attr, vec![place])?;
        match is_linked(attr) {
            _ if attr.kind == Kind::Directory || what.to == site.set || self.refused.contains(&attr.gfid) => {}
            // The link count of a followed file says nothing about the names that the walk has yet to reach.
            _ if self.followed.contains(&attr.gfid) => self.queue.extend(self.links.add(what, usize::MAX)),
            false => self.queue.extend((!self.links.is_repeating()).then_some(what)),
            // After a failover, an older release would not protect the names that the source itself owns.
            true if !is_leaving && !is_upgraded(site.volume) => self.skip(site, &what, Refused::HardLinked),
            true => self.queue.extend(self.links.add(what, attr.nlink as usize)),
        }
        Ok(())
    }

    fn see_handle(&mut self, site: Site<'_>, map: &VolumeMap, gfid: Gfid) -> Result<(), Stop> {
        let (attr, place) = site.with(|engine, _| Ok((engine.store().attr(&gfid), engine.disk().dir_place(&gfid)?)))?;
        match (attr, place) {
            (Ok(attr), _) if attr.home != site.set || gfid == Gfid::ROOT => {}
            (Ok(attr), Some((parent, name))) => {
                self.queue.push_back(candidate(map, &attr, vec![Place { parent: parent.0, name }])?);
            }
            // Without a name it is what a crash left of a file that was being made or removed.
            (Ok(attr), None) if attr.nlink == 0 => {}
            // It was refused for a reason that is known, unless too many were for all to be remembered.
            (Ok(_), None) if self.refused.contains(&gfid) || self.refused.len() >= REFUSED_MAX => {}
            (Ok(attr), None) if self.followed.remove(&gfid) => self.queue.push_back(candidate(map, &attr, Vec::new())?),
            (Ok(attr), None) => self.skip(site, &candidate(map, &attr, Vec::new())?, Refused::Busy),
            (Err(Errno::ESTALE | Errno::ENOENT), _) => {}
            (Err(error), _) => self.skip_unreadable(site, gfid, error),
        }
        Ok(())
    }

    /// Counts an object whose names are not known as left behind.
    fn skip_unreadable(&mut self, site: Site<'_>, gfid: Gfid, error: Errno) {
        let what =
            Candidate { gfid, places: Vec::new(), ..unreadable(site, Place { parent: gfid.0, name: Vec::new() }) };
        self.skip(site, &what, Refused::Failed(error.into()));
    }

    fn see_orphan(&mut self, site: Site<'_>, map: &VolumeMap, gfid: Gfid, is_leaving: bool) -> Result<(), Stop> {
        let is_open = site.volume.lock().clients.opens().is_open(&gfid);
        let attr = match site.with(|engine, _| Ok(engine.store().attr(&gfid)))? {
            Ok(attr) if attr.home == site.set => attr,
            Err(error) if error != Errno::ESTALE && map.is_part(gfid) => return Err(error.into()),
            Err(error) if error != Errno::ESTALE && is_leaving && is_open => {
                self.skip_unreadable(site, gfid, error);
                return Ok(());
            }
            Ok(_) | Err(_) => return Ok(()),
        };
        let what = candidate(map, &attr, Vec::new())?;
        match (map.is_part(gfid), is_leaving) {
            (true, _) => self.queue.extend(moves_parts(map).then_some(what)),
            (false, true) if is_open => self.queue.push_back(what),
            // It is deleted, and its parts are about to be freed.
            (false, true) if is_partial(&attr) => self.skip(site, &what, Refused::Busy),
            (false, _) => {}
        }
        Ok(())
    }

    /// A candidate with its destination: that of a part depends on where its file is now. `None` if it stays.
    async fn place(&mut self, site: Site<'_>, map: &VolumeMap, what: Candidate) -> Option<Candidate> {
        if !map.is_part(what.gfid) {
            return Some(what);
        }
        let to = parts::destination(site, map, what.gfid).await;
        let to = to.inspect_err(|why| self.skip(site, &what, *why)).ok()??;
        (to != site.set).then_some(Candidate { to, ..what })
    }

    /// The next objects, each with a destination that has room for it. `None` while the records of earlier moves take up
    /// the last inodes.
    async fn take_batch(
        &mut self,
        site: Site<'_>,
        map: &VolumeMap,
        is_leaving: bool,
    ) -> Result<Option<Vec<Candidate>>, Stop> {
        if self.queue.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let mut destinations = Destinations::ask(site, map, is_leaving).await?;
        let inodes = destinations.least_free_inodes();
        if inodes < RECORD_INODES / 2 && site.with(|engine, _| Ok(engine.coordinator().records() > 0))? {
            return Ok(None);
        }
        let (mut batch, mut bytes, mut names) = (Vec::new(), 0, 0);
        for _ in 0..(inodes / 4).clamp(1, BATCH_FILES as u64) {
            let has_room = bytes < BATCH_BYTES && names < BATCH_NAMES;
            let Some(what) = has_room.then(|| self.queue.pop_front()).flatten() else { break };
            let Some(what) = Box::pin(self.place(site, map, what)).await else { continue };
            match destinations.choose(site, &what) {
                Ok(to) => {
                    (bytes, names) = (bytes + what.amount.bytes, names + what.places.len());
                    // The check of the source's room does not see the claims that `relink` has yet to write.
                    let is_last = !relink::split(&what.places).1.is_empty();
                    batch.push(Candidate { to, ..what });
                    if is_last {
                        break;
                    }
                }
                Err(why) => self.skip(site, &what, why),
            }
        }
        Ok(Some(batch))
    }

    fn skip(&mut self, site: Site<'_>, what: &Candidate, why: Refused) {
        self.tally.has_busy |= matches!(why, Refused::Busy | Refused::WrittenTooFast);
        // The other moves of a rebalance may make room.
        self.tally.has_busy |= why == Refused::SourceFull && !site.map().is_leaving(site.set);
        self.tally.has_unavailable |= matches!(why, Refused::Unavailable | Refused::Stopped);
        if why == Refused::Gone {
            return;
        }
        if self.refused.len() < REFUSED_MAX {
            self.refused.insert(what.gfid);
        }
        if why == Refused::Busy && self.busy.len() < FOLLOWED_MAX && site.map().is_leaving(site.set) {
            self.busy.insert(what.gfid);
        }
        self.tally.left += what.amount;
        let is_lasting = !matches!(why, Refused::Busy | Refused::Unavailable | Refused::Stopped);
        if !is_lasting && self.skipped.len() >= LISTED_MAX {
            return;
        }
        let named = what.places.first().and_then(|place| site.with(|engine, _| Ok(path_of(engine.disk(), place))).ok());
        let path = named.unwrap_or_else(|| format!("<{}>", what.gfid));
        if is_lasting {
            tracing::info!(set = %site.set, "{path} is not moved: {why}");
        }
        if self.skipped.len() < LISTED_MAX {
            self.skipped.push(Skipped { path, reason: why.to_string() });
        }
    }
}

/// An object with its proper set as its destination.
fn candidate(map: &VolumeMap, attr: &Attr, places: Vec<Place>) -> Result<Candidate, Stop> {
    let to = match places.first() {
        Some(place) => proper_set(&map.layout, attr, place)?,
        None => map.root_home,
    };
    Ok(Candidate { gfid: attr.gfid, kind: attr.kind, places, amount: amount_of(attr), to })
}

/// Stands for a name whose object is damaged.
fn unreadable(site: Site<'_>, place: Place) -> Candidate {
    let amount = Amount { files: 1, bytes: 0 };
    Candidate { gfid: place.parent(), kind: Kind::File, places: vec![place], amount, to: site.set }
}
