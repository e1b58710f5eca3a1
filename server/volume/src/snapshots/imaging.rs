//! Makes the image of one brick on a thread of its own, following the coordinator's orders.
//!
//! ```text
//! Preparing ──▶ Following ◀──▶ Ready ── Capture ──▶ Captured ── Seal ──▶ Sealed
//! ```
//!
//! A failure leaves its directory for `lifecycle::snapshots` to delete once the attempt is over.

use super::convergence::{Passes, SETBACKS_MAX, TOO_FAST};
use super::creation;
use crate::Volume;
use brickfs_cluster::snapshot::mirror::MirrorName;
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, SetId, VolumeId};
use brickfs_common::size_text::size;
use brickfs_common::snapshot::derive_id;
use brickfs_common::snapshot::serving::{IMAGES_DIR, image_of};
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use brickfs_common::volume_spec::{has_checksums, reserve_percent};
use brickfs_jobs::{Host, Job, JobKind};
use brickfs_set::replication::repair;
use brickfs_set::snapshots::{self, ImageState, Order};
use brickfs_set::{SetEngine, Stop};
use brickfs_store::checksums::Checksums;
use brickfs_store::format::BrickIdentity;
use brickfs_store::images::{self, btrfs, stubs};
use brickfs_store::limit::Limit;
use brickfs_store::posix::copies::clone::{Source, TreeClone};
use brickfs_store::posix::cow_space::unshare_ballast;
use brickfs_store::{BrickStore, fs};
use futures::future::BoxFuture;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

/// Most steps, and the longest time, between two looks at the orders.
const STEPS_AT_ONCE: Limit<usize> = Limit { real: 1024, small: 64 };
const TIME_AT_ONCE: Duration = Duration::from_millis(50);
/// The free space is checked whenever so many objects, or bytes, have been copied.
const OBJECTS_PER_CHECK: u64 = 32;
const BYTES_PER_CHECK: u64 = 1 << 20;
/// The pause between those, and while waiting for an order.
const PAUSE: Duration = Duration::from_millis(1);
const POLL_EVERY: Duration = Duration::from_millis(5);
/// The pause between two passes of an image that is ready. Each makes the next writes copy their blocks again.
const PASS_EVERY: Duration = Duration::from_millis(200);

/// Passes on an order, and starts the image at the first one.
pub(super) fn order(
    volume: &Volume,
    (set, brick): (SetId, BrickId),
    number: u64,
    order: Order,
) -> Result<ImageState, Stop> {
    let mut state = volume.lock();
    let map = state.map.clone();
    let engine = state.brick(set).filter(|it| it.replaceable_brick().is_none_or(|it| it.0 == brick));
    let engine = engine.ok_or(Stop::UNAVAILABLE)?;
    match (snapshots::order_image(engine, number, order), order) {
        (Some(state), _) => return Ok(state),
        (None, Order::Capture(_) | Order::Seal) => return Ok(ImageState::Interrupted),
        (None, Order::Prepare) => {}
    }
    // A stopped volume recovers only while the snapshot keeps it open, however long that takes.
    if volume.world().volume_state().is_some_and(|it| !it.started)
        && !snapshots::is_complete(engine)
        && engine.jobs().list().iter().any(|job| job.kind == JobKind::RecoveryScan && !job.failing)
    {
        return Ok(ImageState::Preparing(0));
    }
    // An image cannot be settled later, so it would keep such pieces as damaged.
    if repair::is_settling(engine) {
        return Ok(ImageState::Preparing(0));
    }
    let creation = creation(volume).filter(|it| it.number == number && snapshots::is_complete(engine));
    let own = map.sets.get(usize::from(set.0)).and_then(|set| Some((set, set.member(brick)?)));
    let (creation, (set_map, member)) = creation.zip(own).ok_or(Stop::UNAVAILABLE)?;
    snapshots::begin_image(engine, number);
    let identity = BrickIdentity::of(&map, set_map, &image_of(member, number));
    // A mirror deletes a snapshot, and so frees what users have deleted, only after it has taken the next.
    let may_use_reserve = !creation.allows_copy && MirrorName::parse(&creation.name).is_some();
    let imaging = Imaging {
        job: engine.jobs().start(JobKind::Imaging),
        site: Site { volume: volume.for_background(), set, number },
        brick: member.path.clone().into(),
        member: member.clone(),
        identity: BrickIdentity { volume: VolumeId(derive_id(map.id.0, number)), ..identity },
        allows_copy: creation.allows_copy,
        is_last_copy: set_map.successors(brick).next().is_none(),
        has_checksums: has_checksums(&map.options),
        reserve_percent: reserve_percent(&map.options) / if may_use_reserve { 2 } else { 1 },
        repairs: snapshots::stamp(engine).repairs,
    };
    drop(state);
    volume.world().run_apart("brick-snapshot", Box::pin(imaging.run()));
    Ok(ImageState::Preparing(0))
}

/// The brick, for as long as its image of this number is wanted.
#[derive(Clone)]
struct Site {
    volume: Volume,
    set: SetId,
    number: u64,
}

/// The error is the state in which the image ends.
type Made<T> = Result<T, ImageState>;

impl Site {
    fn with<T>(&self, work: impl FnOnce(&mut SetEngine) -> T) -> Made<T> {
        let mut state = self.volume.lock();
        let engine = state.brick(self.set).ok_or(ImageState::Interrupted)?;
        snapshots::order_image(engine, self.number, Order::Prepare).ok_or(ImageState::Interrupted)?;
        Ok(work(engine))
    }

    /// Returns the newest order.
    fn report(&self, state: ImageState) -> Made<Order> {
        creation(&self.volume).filter(|it| it.number == self.number).ok_or(ImageState::Interrupted)?;
        self.with(|engine| snapshots::report_image(engine, self.number, state))?.ok_or(ImageState::Interrupted)
    }
}

impl Host for Site {
    fn is_wanted(&self) -> bool {
        self.with(|_| ()).is_ok()
    }

    fn sleep(&self, time: Duration) -> BoxFuture<'_, ()> {
        self.volume.world().rest(time)
    }
}

impl Source for Site {
    fn read<T>(&mut self, read: impl FnOnce(&mut dyn BrickStore) -> Result<T, Errno>) -> Result<T, Errno> {
        self.with(|engine| read(engine.store())).unwrap_or(Err(Errno::ECANCELED))
    }
}

fn failed(error: impl Into<anyhow::Error>) -> ImageState {
    ImageState::Failed(format!("cannot write its image: {:#}", error.into()))
}

fn too_fast() -> ImageState {
    ImageState::Failed(TOO_FAST.into())
}

struct Imaging {
    job: Job,
    site: Site,
    brick: PathBuf,
    member: MemberMap,
    identity: BrickIdentity,
    allows_copy: bool,
    is_last_copy: bool,
    has_checksums: bool,
    reserve_percent: u8,
    /// The brick's count of repairs at the start. They are not among the changed keys.
    repairs: u64,
}

impl Imaging {
    async fn run(self) {
        let state = self.make().await.err().unwrap_or(ImageState::Sealed);
        self.job.finish();
        self.site.with(|engine| snapshots::report_image(engine, self.site.number, state)).ok();
    }

    async fn make(&self) -> Made<()> {
        let (site, path) = (&self.site, images::path_of(&self.brick, self.site.number));
        let is_subvolume = btrfs::is_subvolume(&self.brick);
        self.check_brick(is_subvolume)?;
        // After a restart, this node may not know yet that the image belongs to a committed snapshot.
        if fs::exists(&path).map_err(failed)? {
            return Err(ImageState::Interrupted);
        }
        fs::create_dir_all(&self.brick.join(IMAGES_DIR)).map_err(failed)?;
        site.with(|engine| engine.disk().flusher())?().map_err(failed)?;
        let create = || images::create(&path, &self.identity, site.volume.world().now(), self.has_checksums);
        let mut clone = (!is_subvolume).then(create).transpose().map_err(failed)?;
        clone.iter_mut().filter(|_| self.is_last_copy).for_each(TreeClone::keep_damaged_records);
        let epoch = self.follow(&mut clone).await?;
        let before = site.with(|engine| snapshots::stamp(engine))?;
        let checksums = site.with(|engine| engine.disk().checksums().clone())?;
        let unsaved = is_subvolume.then(|| checksums.unsaved()).transpose().map_err(failed)?.unwrap_or_default();
        match &mut clone {
            Some(clone) => self.capture(clone)?,
            None => {
                btrfs::snapshot(&self.brick, &path).map_err(failed)?;
                // If this attempt fails, btrfs frees the blocks of its image only much later.
                unshare_ballast(&fs::File::open(&path).map_err(failed)?);
            }
        }
        let is_equal = site.with(|engine| snapshots::stamp(engine) == before && snapshots::is_complete(engine))?;
        if !is_equal || !before.is_of(epoch) || before.repairs != self.repairs {
            return Err(ImageState::Interrupted);
        }
        while site.report(ImageState::Captured)? != Order::Seal {
            site.sleep(POLL_EVERY).await;
        }
        if let Some(stub) = clone.as_ref().and_then(TreeClone::first_stub) {
            stubs::record(&path, stub).map_err(failed)?;
        }
        clone.map_or_else(|| images::adopt(&path, &self.identity, unsaved), TreeClone::finish).map_err(failed)?;
        if let Some(all) = site.volume.world().images() {
            // The repair of the live file does not reach the image.
            for (gfid, range) in [Checksums::of_image(&path).map_err(failed)?.damaged(), checksums.damaged()].concat() {
                all.damage.note(&self.member, site.number, gfid, range);
            }
            all.damage.note_stubs(&self.member, site.number).map_err(failed)?;
        }
        images::note_coding(&path, &self.brick).map_err(failed)?;
        images::seal(&path).map_err(failed)
    }

    fn check_brick(&self, is_subvolume: bool) -> Made<()> {
        // A full disk also fails the test for reflinks.
        self.check_space()?;
        let (ledger, space) =
            self.site.with(|engine| (engine.disk().checksums().status(), engine.disk().space().unwrap_or_default()))?;
        if !is_subvolume && !self.allows_copy && !images::has_reflinks(&self.brick).map_err(failed)? {
            let used = space.total_bytes.saturating_sub(space.free_bytes);
            let bytes = if ledger.is_on && !ledger.is_rebuilding { used.min(ledger.data_bytes) } else { used };
            return Err(ImageState::Failed(format!(
                "is on a file system without reflinks, so a snapshot is a full copy: add --copy; it takes up to {} there, \
                 and {} are free",
                size(bytes),
                size(space.available_bytes)
            )));
        }
        Ok(())
    }

    fn check_space(&self) -> Made<()> {
        let space = self.site.with(|engine| engine.disk().space())?.map_err(failed)?;
        match images::is_short(space, self.reserve_percent) {
            true => Err(ImageState::Failed("has too little free space: delete files or older snapshots".into())),
            false => Ok(()),
        }
    }

    /// Keeps the image close to the brick until the capture is ordered. Returns the epoch of that order.
    async fn follow(&self, clone: &mut Option<TreeClone>) -> Made<u64> {
        let (site, mut passes) = (&self.site, Passes::default());
        while let Some(clone) = clone.as_mut()
            && self.take_steps(clone)?
        {
            self.job.set_progress(clone.progress());
            site.report(ImageState::Preparing((clone.progress() * 100.0) as u8))?;
            // Only the first pass keeps to the budget. The later ones have to outrun the writers.
            self.job.pace(site).await;
            site.sleep(PAUSE).await;
        }
        loop {
            let (work, changed) =
                site.with(|engine| (snapshots::backlog(engine), snapshots::take_changed(engine, site.number)))?;
            let begun = Instant::now();
            passes.begin(work);
            if let Some(clone) = clone.as_mut() {
                clone.begin_pass(changed.ok_or_else(too_fast)?);
                while self.take_steps(clone)? {
                    if site.report(self.judge(&mut passes, begun, false)?)? == Order::Prepare {
                        site.sleep(PAUSE).await;
                    }
                }
            }
            let state = self.judge(&mut passes, begun, true)?;
            let next_pass = Instant::now() + if state == ImageState::Ready { PASS_EVERY } else { Duration::ZERO };
            loop {
                match site.report(state.clone())? {
                    Order::Capture(epoch) => return Ok(epoch),
                    Order::Prepare if Instant::now() < next_pass => site.sleep(POLL_EVERY).await,
                    Order::Prepare => break,
                    Order::Seal => return Err(ImageState::Interrupted),
                }
            }
        }
    }

    fn judge(&self, passes: &mut Passes, begun: Instant, has_ended: bool) -> Made<ImageState> {
        match passes.judge(begun.elapsed(), self.site.with(|engine| snapshots::backlog(engine))?, has_ended) {
            // The coordinator may be of release 0.3.0, which slows no writers down.
            ImageState::Following(setbacks) if self.site.volume.world().cluster_version() < CLUSTER_VERSION_0_4 => {
                (setbacks < SETBACKS_MAX).then_some(ImageState::Preparing(99)).ok_or_else(too_fast)
            }
            state => Ok(state),
        }
    }

    /// False if the pass has ended.
    fn take_steps(&self, clone: &mut TreeClone) -> Made<bool> {
        self.check_space()?;
        let (mut source, begun, mut unchecked) = (self.site.clone(), Instant::now(), (0, 0));
        for _ in (0..STEPS_AT_ONCE.get()).take_while(|_| begun.elapsed() < TIME_AT_ONCE) {
            match clone.step(&mut source) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(Errno::ECANCELED) => return Err(ImageState::Interrupted),
                Err(error) => return Err(failed(error)),
            }
            let (objects, bytes) = clone.take_copied();
            self.job.count(objects, bytes);
            unchecked = (unchecked.0 + objects, unchecked.1 + bytes);
            if unchecked.0 >= OBJECTS_PER_CHECK || unchecked.1 >= BYTES_PER_CHECK {
                self.check_space()?;
                unchecked = (0, 0);
            }
        }
        Ok(true)
    }

    /// Copies the last changes. A second pass repeats the steps that have failed for lack of a later one.
    fn capture(&self, clone: &mut TreeClone) -> Made<()> {
        for _ in 0..2 {
            let changed = self.site.with(|engine| snapshots::take_changed(engine, self.site.number))?;
            clone.begin_pass(changed.ok_or_else(too_fast)?);
            while self.take_steps(clone)? {}
        }
        let unfit = |error| {
            ImageState::Unfit(format!("has an object that cannot be copied ({error}): see 'brickctl volume status'"))
        };
        clone.last_error().map(unfit).map_or(Ok(()), Err)
    }
}
