//! The task of each open brick that keeps its fragments whole. It does the first of these that has work:
//!
//! | work | when |
//! |---|---|
//! | restore a suspect | a reader has got bad cells, or the bricks of the group have changed since an attempt has failed |
//! | rebuild | the cluster state lists the brick as rebuilding; the task ends that after a pass that has missed nothing |
//! | count | the brick has been opened, or has turned out to lack a fragment |
//! | scrub | the volume's scrub has reached the brick's fragments |

mod lost_code;
mod pass;
mod restore;

use super::calls::{self, Holder};
use crate::{Propose, Volume};
use brickfs_cluster::command::Command;
use brickfs_cluster::state::VolumeState;
use brickfs_coding::FragmentKey;
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_jobs::{Job, JobKind, Jobs};
use brickfs_set::Stop;
use brickfs_set::coding::{Flaw, Scrubbed, SharedHoldings};
use brickfs_set::replication::shard::Shard as _;
use brickfs_store::fragments::repair;
use brickfs_store::limit::Limit;
use pass::{Pass, Purpose};
use restore::Checked;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause when there is nothing to do, or other bricks do not answer.
const REST: Limit<Duration> = Limit { real: Duration::from_millis(500), small: Duration::from_millis(200) };
/// Bad fragments are tried again after this time, or as soon as the bricks of the group change.
const RETRY_AFTER: Limit<Duration> = Limit { real: Duration::from_mins(10), small: Duration::from_secs(3) };
/// Those that are only deferred are also tried after this time.
const RESUME_AFTER: Limit<Duration> = Limit { real: Duration::from_secs(30), small: Duration::from_secs(1) };
/// So often, the task asks whether the files of bad fragments still exist.
const PRUNE_EVERY: Duration = Duration::from_secs(3);
/// So often, a pass saves its position.
const SAVE_EVERY: Limit<Duration> = Limit { real: Duration::from_secs(30), small: Duration::from_millis(50) };

/// Starts the task on each brick that has been opened. Call it every second.
pub fn keep_fragments(volume: &Volume, propose: &Propose) {
    let Some(known) = volume.world().volume_state() else { return };
    let state = &mut *volume.lock();
    if state.options.is_snapshot {
        return;
    }
    let Some(settings) = known.coding else {
        return state
            .bricks()
            .filter(|engine| engine.disk().has_coded())
            .for_each(|it| lost_code::search(volume, it, propose));
    };
    for engine in state.bricks() {
        let (Some(brick), holdings) = (engine.replaceable_brick(), engine.coding().holdings().clone()) else {
            continue;
        };
        if holdings.with(|holdings| holdings.admit_keeper()) {
            engine.configure_coding(settings);
            let (set, path, geometry) = (engine.id(), engine.disk().path().to_owned(), settings.geometry);
            let site = Site { volume: volume.for_background(), set, brick, path, geometry, holdings };
            volume.world().spawn(Box::pin(Rebuilder::new(site, propose.clone(), engine.jobs().clone()).run()));
        }
    }
}

/// Asks a brick to verify its fragments for the scrub that has started at this time. `None` if it is not open.
pub fn scrub(volume: &Volume, set: SetId, pass: u64) -> Option<Scrubbed> {
    if volume.world().volume_state()?.coding.is_none() {
        return Some(Scrubbed { is_done: true, ..Scrubbed::default() });
    }
    Some(volume.lock().brick(set)?.coding().holdings().with(|holdings| holdings.request_scrub(pass)))
}

/// An open brick.
struct Site {
    volume: Volume,
    set: SetId,
    brick: (BrickId, u64),
    path: PathBuf,
    geometry: Geometry,
    holdings: SharedHoldings,
}

impl Site {
    /// The brick itself, and the other bricks of its group.
    fn roster(&self) -> Result<(Holder, Vec<Holder>), Stop> {
        let mut others = calls::group_with_incoming(&self.volume.lock(), self.geometry, self.set)?;
        let own = others.iter().position(|holder| holder.brick == self.brick).ok_or(Stop::UNAVAILABLE)?;
        Ok((others.remove(own), others))
    }

    /// The primary of a set, if that belongs to the group.
    fn primary_of(&self, set: SetId) -> Result<Option<Holder>, Stop> {
        let group = calls::group(&self.volume.lock(), self.geometry, self.set)?;
        Ok(group.into_iter().find(|holder| holder.set == set && holder.is_primary))
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T, Errno> + Send + 'static,
    ) -> Result<T, Stop> {
        let path = self.path.clone();
        Ok(self.volume.blocking(move || work(&path)).await.map_err(|_| Stop::UNAVAILABLE)??)
    }

    fn has_deferred(&self) -> bool {
        self.holdings.with(|holdings| holdings.flaws().values().any(|flaw| *flaw == Flaw::Deferred))
    }

    /// Whether its disk works. `None` once it has been closed.
    fn works(&self) -> Option<bool> {
        let mut state = self.volume.lock();
        state.brick(self.set).filter(|it| it.coding().holdings().is(&self.holdings)).map(|it| !it.has_failed())
    }
}

struct Rebuilder {
    site: Site,
    propose: Propose,
    jobs: Jobs,
    /// The running passes, the most urgent one last, each with its job.
    passes: Vec<(Pass, Job)>,
    /// Why the brick has last refused a fragment, and the job that shows it.
    refusal: Option<(Errno, Job)>,
    /// When the next count begins.
    count_at: Option<Instant>,
    /// The brick has lacked a fragment, so it may lack more until a count has ended.
    has_missed: bool,
    /// The group at the last attempt on the bad fragments, and the time of the next one.
    roster: Vec<Holder>,
    retry_at: Instant,
    resume_at: Instant,
    prune_at: Instant,
    save_at: Instant,
    /// The bad fragments as the disk has them.
    saved_flaws: Vec<FragmentKey>,
}

impl Rebuilder {
    fn new(site: Site, propose: Propose, jobs: Jobs) -> Rebuilder {
        let (now, (passes, refusal, roster, saved_flaws)) = (Instant::now(), Default::default());
        let (count_at, has_missed, retry_at, prune_at, save_at) = (Some(now), false, now, now, now);
        Rebuilder {
            site,
            propose,
            jobs,
            passes,
            refusal,
            count_at,
            has_missed,
            roster,
            retry_at,
            resume_at: now,
            prune_at,
            save_at,
            saved_flaws,
        }
    }

    async fn run(mut self) {
        match self.site.on_disk(repair::load_flaws).await {
            Ok(keys) => self.saved_flaws = keys,
            Err(stop) => {
                tracing::warn!(brick = %self.site.path.display(), "cannot read the list of bad fragments, so run a scrub: {stop}")
            }
        }
        self.site
            .holdings
            .with(|holdings| self.saved_flaws.iter().for_each(|key| _ = holdings.settle(*key, Some(Flaw::Deferred))));
        while let Some(works) = self.site.works() {
            let rest = match self.site.volume.world().volume_state().filter(|_| works) {
                Some(state) => self.step(&state).await,
                None => REST.get(),
            };
            self.report_refusal();
            self.publish();
            if rest.is_zero() { tokio::task::yield_now().await } else { sleep(rest).await }
        }
    }

    fn publish(&self) {
        let is_busy = !self.passes.is_empty() || self.count_at.is_some();
        self.site.holdings.with(|holdings| holdings.note_work(is_busy, self.has_missed));
    }

    /// Takes a step of the most urgent work that does not have to wait. Returns the pause before the next one.
    async fn step(&mut self, state: &VolumeState) -> Duration {
        let began = Instant::now();
        let has_changed = self.tend_flaws().await;
        self.plan(state, has_changed).await;
        // The status names the bricks that do not answer, so waiting for them is no failure of a job.
        if let Some(key) = self.site.holdings.with(|holdings| holdings.next_suspect())
            && self.check(key).await.is_ok()
        {
            let job = self.jobs.start_for(JobKind::Rebuild, "repairs");
            job.finish();
            return job.charge(began.elapsed());
        }
        for at in (0..self.passes.len()).rev() {
            let (mut pass, job) = self.passes.remove(at);
            let result = self.advance(state, &mut pass, &job).await;
            if result == Ok(false) {
                job.finish()
            } else {
                self.passes.insert(at, (pass, job.clone()))
            }
            match result {
                Ok(_) => {
                    job.succeeded();
                    return job.charge(began.elapsed());
                }
                Err(Stop::Failed(error)) => _ = job.failed(&format!("cannot list or read the fragments: {error}")),
                Err(_) => {}
            }
        }
        REST.get()
    }

    /// Shows in the status that the brick cannot store a fragment, for as long as one is deferred.
    fn report_refusal(&mut self) {
        let has_deferred = self.site.has_deferred();
        self.refusal.take_if(|_| !has_deferred).inspect(|(_, job)| job.finish());
        self.refusal.as_ref().inspect(|(error, job)| {
            job.failed(&match *error {
                Errno::ENOSPC => "its disk has no room for its fragments".to_owned(),
                repair::OTHER_CODE => "its fragments have another erasure code than the volume".to_owned(),
                error => format!("cannot store a fragment: {error}"),
            });
        });
    }

    /// Drops the bad fragments that are no longer needed, stores the list, and has them tried again. Returns whether that is due.
    async fn tend_flaws(&mut self) -> bool {
        let (site, now) = (&self.site, Instant::now());
        let known = site.holdings.with(|holdings| holdings.flaws().clone());
        let flaws = Vec::from_iter(known.keys().copied());
        if self.prune_at <= now {
            self.prune_at = now + PRUNE_EVERY;
            // Without an answer, the flaws stay.
            if let Ok(users) = restore::users(site, &flaws).await {
                let unneeded = known.iter().filter(|(key, flaw)| !users.need(key, **flaw == Flaw::Lost));
                site.holdings.with(|holdings| unneeded.for_each(|(key, _)| _ = holdings.settle(*key, None)));
            }
        }
        if flaws != self.saved_flaws {
            let keys = flaws.clone();
            // A full disk may refuse it. The next step tries again.
            if site.on_disk(move |brick| repair::save_flaws(brick, &keys)).await.is_ok() {
                self.saved_flaws = flaws;
            }
        }
        let roster = site.roster().map_or_else(|_| self.roster.clone(), |(_, others)| others);
        let is_due = roster != self.roster || self.retry_at <= now;
        if is_due {
            (self.roster, self.retry_at) = (roster, now + RETRY_AFTER.get());
        }
        if is_due || self.resume_at <= now {
            self.resume_at = now + RESUME_AFTER.get();
            site.holdings.with(|holdings| holdings.retry_flaws(is_due));
        }
        is_due
    }

    /// Starts the passes that are due, and ends those that are no longer wanted.
    async fn plan(&mut self, state: &VolumeState, may_retry: bool) {
        let rebuild = state.rebuilding.get(&self.site.brick.0).map(|since| Purpose::Rebuild(*since));
        let (scrub, has_no_flaws) = self.site.holdings.with(|it| (it.wanted_scrub(), it.flaws().is_empty()));
        let is_wanted = |pass: &u64| state.scrub.is_some_and(|it| it.started_ms == *pass && it.is_wanted());
        // A count that has met a missing fragment begins again, with the share of a rebuild.
        let begins_again = self.count_at.is_some_and(|at| at <= Instant::now()) && self.has_missed;
        self.passes
            .extract_if(.., |(pass, _)| begins_again && pass.purpose == Purpose::Count)
            .for_each(|(_, job)| job.finish());
        let is_counting = self.passes.iter().any(|(pass, _)| pass.purpose == Purpose::Count);
        let is_due = |at: &mut Instant| !is_counting && (*at <= Instant::now() || may_retry || has_no_flaws);
        let count = (self.count_at.take_if(is_due).is_some() || is_counting).then_some(Purpose::Count);
        let mut running = std::mem::take(&mut self.passes);
        for purpose in [scrub.filter(is_wanted).map(Purpose::Scrub), count, rebuild].into_iter().flatten() {
            let pass = match running.iter().position(|(pass, _)| pass.purpose == purpose) {
                Some(at) => running.remove(at),
                None => self.begin(purpose).await,
            };
            self.passes.push(pass);
        }
        running.iter().for_each(|(_, job)| job.finish());
        self.publish();
    }

    async fn begin(&self, purpose: Purpose) -> (Pass, Job) {
        let (job, run) = match purpose {
            Purpose::Rebuild(since) => (self.jobs.start(JobKind::Rebuild), Some(since)),
            Purpose::Count if self.has_missed => (self.jobs.start_for(JobKind::Rebuild, "missing fragments"), None),
            Purpose::Count => (self.jobs.start_for(JobKind::Coding, "count"), None),
            Purpose::Scrub(started_ms) => (self.jobs.start_for(JobKind::Scrub, "fragments"), Some(started_ms)),
        };
        let loader = job.clone();
        // Without a saved position, the pass only repeats some work.
        let saved = self.site.on_disk(move |_| Ok(run.and_then(|run| loader.load(run)))).await.ok().flatten();
        (Pass::new(&self.site, purpose, run.is_some(), saved), job)
    }

    /// Checks a fragment, and records the result.
    async fn check(&mut self, key: FragmentKey) -> Result<Checked, Stop> {
        let (checked, brick) = (restore::check(&self.site, key).await?, self.site.path.display());
        let is_listed = self.site.roster().is_ok_and(|(own, _)| !own.is_complete);
        if let (Checked::Restored { bytes, .. }, false) = (checked, is_listed) {
            self.site.holdings.with(|holdings| holdings.repaired_bytes += bytes);
        }
        match checked {
            Checked::Restored { was_missing: true, .. } if is_listed => {}
            Checked::Restored { was_missing: true, .. } => {
                if !std::mem::replace(&mut self.has_missed, true) {
                    tracing::warn!(%brick, gfid = %key.gfid, "the brick lacks a good fragment, so it checks all of them");
                    self.count_at = Some(Instant::now());
                }
            }
            Checked::Restored { .. } => {
                tracing::warn!(%brick, gfid = %key.gfid, "a damaged fragment has been restored")
            }
            Checked::Good(_) | Checked::Unneeded | Checked::Bad(_) | Checked::Refused(_) => {}
        }
        let flaw = match checked {
            Checked::Refused(error) => {
                let job = self
                    .refusal
                    .take()
                    .map_or_else(|| self.jobs.start_for(JobKind::Rebuild, "storing"), |(_, job)| job);
                self.refusal = Some((error, job));
                Some(Flaw::Deferred)
            }
            Checked::Bad(flaw) => Some(flaw),
            Checked::Good(_) | Checked::Restored { .. } | Checked::Unneeded => None,
        };
        let (was, fits) = self.site.holdings.with(|it| (it.flaws().get(&key).copied(), it.settle(key, flaw)));
        if flaw == Some(Flaw::Lost) && was != flaw && fits {
            tracing::error!(%brick, gfid = %key.gfid, segment = key.segment, "a fragment cannot be restored: too few others are good");
        }
        if !fits {
            self.count_at.get_or_insert(Instant::now() + RETRY_AFTER.get());
        }
        Ok(checked)
    }

    /// Takes one step of a pass. Returns false at its end.
    async fn advance(&mut self, state: &VolumeState, pass: &mut Pass, job: &Job) -> Result<bool, Stop> {
        let has_more = match pass.queue.front().copied() {
            Some(key) => {
                match self.check(key).await? {
                    Checked::Good(bytes) | Checked::Restored { bytes, .. } => {
                        pass.progress.bytes += bytes;
                        job.count(1, bytes);
                    }
                    Checked::Bad(Flaw::Deferred) | Checked::Refused(_) => pass.progress.has_deferred = true,
                    Checked::Bad(Flaw::Lost) | Checked::Unneeded => {}
                }
                pass.queue.pop_front().is_some()
            }
            None => pass.list(&self.site).await?,
        };
        match pass.share(&self.site) {
            Some(share) => job.set_progress(share),
            None => job.forget_progress(),
        }
        if let Purpose::Rebuild(run) | Purpose::Scrub(run) = pass.purpose
            && self.save_at <= Instant::now()
        {
            // A position must not be ahead of the stored list of bad fragments.
            self.tend_flaws().await;
            let (saver, saved) = (job.clone(), pass.saved());
            self.site.volume.blocking(move || saver.save(run, &saved)).await.map_err(|_| Stop::UNAVAILABLE)?;
            self.save_at = Instant::now() + SAVE_EVERY.get();
        }
        if let Purpose::Scrub(started_ms) = pass.purpose {
            let progress = Scrubbed { is_done: !has_more, bytes: pass.progress.bytes };
            self.site.holdings.with(|holdings| holdings.note_scrub(started_ms, progress));
        }
        if has_more { Ok(true) } else { self.end(state, pass).await }
    }

    /// Acts on the result of a pass. Returns false if the pass is over.
    async fn end(&mut self, state: &VolumeState, pass: &mut Pass) -> Result<bool, Stop> {
        match pass.purpose {
            Purpose::Count => self.has_missed &= self.count_at.is_some_and(|at| at <= Instant::now()),
            Purpose::Scrub(_) => {}
            Purpose::Rebuild(_) if self.site.has_deferred() => return Err(Stop::UNAVAILABLE),
            // The list of bad fragments may not have had room for all.
            Purpose::Rebuild(_) if pass.progress.has_deferred => {
                *pass = Pass::new(&self.site, pass.purpose, false, None);
                return Err(Stop::UNAVAILABLE);
            }
            Purpose::Rebuild(since) => {
                (self.propose)(Command::Rebuilt { volume: state.map.id, brick: self.site.brick.0, since }).await;
                // The pass stays until the cluster state shows the result.
                return Err(Stop::UNAVAILABLE);
            }
        }
        Ok(false)
    }
}
