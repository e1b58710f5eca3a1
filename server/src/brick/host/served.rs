//! The life of one started volume on this node. Every step waits for disks, so it is a job of the node's crew, and each
//! shard takes its steps alone.
//!
//! ```text
//! start ─▶ an earlier run of the volume has closed ─▶ open ─▶ each shard: take over the newest map ─▶ close
//!                                                                          ▲                    │
//!                                                                          └────────────────────┘
//! ```

use super::handover::LocalFailovers;
use super::leases::Leases;
use super::news::LastMap;
use super::placement::Placement;
use super::shard::Shard;
use super::shard_list::ShardList;
use super::{Context, Silence, handover, lock, opening};
use crate::brick::activity::Activity;
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::fop::{CallHeader, Fop};
use brickfs_common::ids::{ClientId, SetId, VolumeId};
use brickfs_lifecycle::failed_disks::before_stop;
use brickfs_lifecycle::upkeep;
use brickfs_volume::recovery::pending_scan;
use brickfs_volume::replication::leaseless_reads;
use serde::{Deserialize, Serialize};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long commands wait for a volume to open or close.
const PATIENCE: Duration = Duration::from_secs(20);
/// How often a wait checks whether it should give up.
const CHECK_EVERY: Duration = Duration::from_millis(100);

/// Why the bricks of a volume have not followed a change.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
pub enum Unsettled {
    /// They still may.
    #[error("a brick is not responding; check its disk, and the change takes effect when it responds")]
    TimedOut,
    /// A step has panicked.
    #[error("brickd has hit an internal error; see its log, and restart it")]
    Panicked,
}

/// A started volume.
pub struct Served {
    /// The volume.
    pub id: VolumeId,
    /// Its counters.
    pub activity: Arc<Activity>,
    /// When its clients were last heard, if it has several shards.
    pub leases: Leases,
    /// Begins if the volume is stopped to be reopened.
    pub silence: Silence,
    pub(super) context: Arc<Context>,
    pub(super) last_map: LastMap,
    /// Set before the bricks are opened.
    placement: OnceLock<Arc<Placement>>,
    /// Set when the bricks are open. Never empty.
    shards: OnceLock<ShardList>,
    life: Mutex<Life>,
    /// Signals the end of each step.
    progress: Condvar,
    /// Set under the lock of `life`.
    is_stopped: AtomicBool,
    /// The disk of a brick without replicas works again.
    wants_reopening: AtomicBool,
    /// Signals that clients need news, or that the volume is stopped.
    changes: watch::Sender<()>,
}

/// A map, and the number of commands in the cluster state that it comes from.
#[derive(Clone)]
struct Version {
    applied: u64,
    map: Arc<VolumeMap>,
}

struct Life {
    /// The newest map that the cluster has committed.
    wanted: Version,
    /// The newest map that a shard has taken over. Clients are told this one.
    shown: Version,
    /// Up to that map.
    local_failovers: LocalFailovers,
    is_opening: bool,
    /// A thread is giving shards to new replicas.
    is_placing: bool,
    /// When the start or the stop was asked for.
    asked_at: Instant,
    /// By shard.
    followers: Vec<Follower>,
}

/// How far one shard has got.
#[derive(Clone)]
struct Follower {
    applied: u64,
    /// When its current step began, if a thread is working on it.
    busy_since: Option<Instant>,
    is_closed: bool,
    /// A step has panicked, so the shard may be left between two maps.
    has_panicked: bool,
}

impl Follower {
    fn at(applied: u64) -> Follower {
        Follower { applied, busy_since: None, is_closed: false, has_panicked: false }
    }
}

impl Life {
    fn is_closed(&self) -> bool {
        !self.is_opening && !self.is_placing && self.followers.iter().all(|follower| follower.is_closed)
    }
}

impl Served {
    /// Begins to open a volume once the volumes in `closing` have let go of their bricks.
    pub(super) fn start(
        context: &Arc<Context>,
        (applied, map): (u64, VolumeMap),
        is_pair: bool,
        closing: Vec<Arc<Served>>,
    ) -> Arc<Served> {
        let (id, activity, wanted) = (map.id, Activity::new(&map), Version { applied, map: Arc::new(map) });
        let life = Life {
            shown: wanted.clone(),
            local_failovers: LocalFailovers::default(),
            wanted,
            is_opening: true,
            is_placing: false,
            asked_at: Instant::now(),
            followers: Vec::new(),
        };
        let served = Arc::new(Served {
            id,
            activity,
            context: context.clone(),
            last_map: LastMap::default(),
            leases: Leases::default(),
            silence: Silence::default(),
            placement: OnceLock::new(),
            shards: OnceLock::new(),
            life: Mutex::new(life),
            progress: Condvar::new(),
            is_stopped: AtomicBool::new(false),
            wants_reopening: AtomicBool::new(false),
            changes: watch::Sender::new(()),
        });
        served.on_thread(move |served| {
            for other in closing {
                // Another volume matters only if one of its bricks was wiped and given to this one.
                while other.settle() == Some(Unsettled::TimedOut) && other.id == served.id && !served.is_stopped() {
                    std::thread::sleep(CHECK_EVERY);
                }
            }
            if !served.is_stopped() && !matches!(catch_unwind(AssertUnwindSafe(|| served.open(is_pair))), Ok(Some(())))
            {
                tracing::error!(volume = %served.map().name, "cannot open the volume: stop it and start it again");
            }
            let mut life = lock(&served.life);
            life.is_opening = false;
            served.wake_followers(&mut life);
            served.wake_placer(&mut life);
            served.progress.notify_all();
        });
        served
    }

    fn on_thread(self: &Arc<Self>, step: impl FnOnce(&Arc<Served>) + Send + 'static) {
        let served = self.clone();
        self.context.scheduler.crew().spawn(vec![Box::new(move || step(&served))]);
    }

    /// Opens all shards at once. `None` if that panics.
    fn open(self: &Arc<Self>, is_pair: bool) -> Option<()> {
        let Version { applied, map } = lock(&self.life).wanted.clone();
        let placement = self.placement.get_or_init(|| Arc::new(Placement::find(&map, &self.context, is_pair)));
        let (shards, late) = opening::open_shards(self, placement, applied, &map)?;
        placement.find_results(&map, &shards);
        placement.share_failures(&map, &shards);
        let open: Vec<usize> = (0..shards.len()).filter(|index| !shards[*index].health.is_stalled()).collect();
        let mut life = lock(&self.life);
        // Opening is the current step of a late shard, so its placeholder takes none and a stop waits for it.
        life.followers = vec![Follower { busy_since: Some(Instant::now()), ..Follower::at(0) }; shards.len()];
        open.iter().for_each(|index| life.followers[*index] = Follower::at(applied));
        life.shown = Version { applied, map: map.clone() };
        drop(life);
        self.shards.get_or_init(|| ShardList::new(shards));
        self.on_thread(move |served| {
            for (index, shard) in late {
                served.on_thread(move |served| served.admit_late(index, shard, applied));
            }
        });
        open.iter().for_each(|index| self.start_timers(*index));
        let volumes: Vec<_> = open.iter().map(|index| self.shards()[*index].volume.clone()).collect();
        match volumes.len() > 1 && map.live_sets().all(|set| set.members.len() == 1) {
            true => pending_scan::scan_together(volumes),
            false => volumes.iter().for_each(pending_scan::mend_beside),
        }
        Some(())
    }

    /// Replaces a placeholder by its shard. It stays if opening the shard has panicked.
    fn admit_late(self: &Arc<Self>, index: usize, shard: Option<Arc<Shard>>, applied: u64) {
        let admit = || {
            self.shards.get()?.put(index, shard?);
            self.start_timers(index);
            pending_scan::mend_beside(&self.shards()[index].volume);
            Some(())
        };
        let has_panicked = !matches!(catch_unwind(AssertUnwindSafe(admit)), Ok(Some(())));
        if has_panicked {
            tracing::error!(volume = %self.map().name, "cannot open the volume: stop it and start it again");
        }
        let mut life = lock(&self.life);
        life.followers[index] = Follower { has_panicked, ..Follower::at(applied) };
        self.wake_followers(&mut life);
        self.progress.notify_all();
    }

    fn start_timers(self: &Arc<Self>, index: usize) {
        self.context.clock.add(self, index);
    }

    /// Adds a shard without bricks, so this waits for no disk. It gets them with its next map, as a node without bricks
    /// would. The caller is the placer or another shard's step, which keeps the volume from counting as closed meanwhile.
    fn add_shard(self: &Arc<Self>, placement: &Arc<Placement>, index: usize) {
        let Version { applied, map } = lock(&self.life).shown.clone();
        let shard = Shard::open(self, (placement.clone(), index), applied, &map);
        placement.tell_failures(&shard.volume);
        if let Some(list) = self.shards.get() {
            list.put(index, shard);
        }
        lock(&self.life).followers.push(Follower::at(applied));
        self.start_timers(index);
        self.wake_followers(&mut lock(&self.life));
    }

    fn place_bricks(self: &Arc<Self>, placement: &Arc<Placement>, map: &VolumeMap) {
        let is_first_stalled = self.shards().first().is_some_and(|shard| shard.health.is_stalled());
        placement.follow(map, &self.context, is_first_stalled, |index| self.add_shard(placement, index));
    }

    /// Gives a thread to the placing of new replicas. Each shard's step does the same, but all of them may hang.
    fn wake_placer(self: &Arc<Self>, life: &mut Life) {
        let Version { applied, map } = life.wanted.clone();
        let is_free = self.is_open() && !life.is_opening && !life.is_placing && !self.is_stopped();
        let Some(placement) = self.placement.get().filter(|it| is_free && it.has_new_replica(&map)).cloned() else {
            return;
        };
        life.is_placing = true;
        self.on_thread(move |served| {
            // After a panic, the shards' steps run into the same one and report it.
            let place = || served.place_bricks(&placement, &map);
            drop(catch_unwind(AssertUnwindSafe(place)));
            let mut life = lock(&served.life);
            life.is_placing = false;
            if life.wanted.applied > applied {
                served.wake_placer(&mut life);
            }
            served.progress.notify_all();
        });
    }

    pub(super) fn update(self: &Arc<Self>, applied: u64, map: VolumeMap) {
        self.activity.follow(&map);
        let mut life = lock(&self.life);
        if applied > life.wanted.applied {
            life.wanted = Version { applied, map: Arc::new(map) };
            self.wake_followers(&mut life);
            self.wake_placer(&mut life);
        }
    }

    pub(super) fn stop(self: &Arc<Self>) {
        let mut life = lock(&self.life);
        self.is_stopped.store(true, Ordering::Release);
        life.asked_at = Instant::now();
        self.wake_followers(&mut life);
        drop(life);
        self.note_change();
    }

    fn is_behind(&self, follower: &Follower, wanted: u64) -> bool {
        !follower.is_closed && (self.is_stopped() || follower.applied < wanted)
    }

    /// Gives a thread to each shard that has a step to take.
    fn wake_followers(self: &Arc<Self>, life: &mut Life) {
        let (wanted, is_opening) = (life.wanted.applied, life.is_opening);
        for (index, follower) in life.followers.iter_mut().enumerate() {
            if !is_opening && follower.busy_since.is_none() && self.is_behind(follower, wanted) {
                follower.busy_since = Some(Instant::now());
                self.shards().get(index).inspect(|shard| shard.worker.note_use());
                self.on_thread(move |served| served.take_step(index));
            }
        }
    }

    /// Closes a shard, or brings it to the newest map.
    fn take_step(self: &Arc<Self>, index: usize) {
        let (shard, wanted, is_stopped) = (&self.shards()[index], lock(&self.life).wanted.clone(), self.is_stopped());
        let (mut has_other_bricks, mut clients) = (false, Vec::new());
        let step = || match is_stopped {
            true => {
                if self.context.is_annex {
                    // The mounts that the primary has named. If the brick leads next, it has to wait for them.
                    clients = shard.volume.lock().clients.behind(SetId(0), u64::MAX);
                }
                before_stop(&shard.volume, self.context.node, &shard.ways);
                upkeep::stop(&shard.volume);
                drop(lock(&shard.reopening));
            }
            false => has_other_bricks = self.take_over_map(index, &wanted),
        };
        let has_panicked = catch_unwind(AssertUnwindSafe(step)).is_err();
        if is_stopped {
            shard.holder.release(&[], &clients);
        }
        if has_panicked {
            tracing::error!(volume = %wanted.map.name, "cannot apply a change of the cluster state to the bricks: restart brickd");
        }
        let mut life = lock(&self.life);
        let has_panicked = has_panicked || life.followers[index].has_panicked && !is_stopped;
        life.followers[index] =
            Follower { applied: wanted.applied, busy_since: None, is_closed: is_stopped, has_panicked };
        let is_news = !is_stopped && wanted.applied > life.shown.applied;
        let mut has_failed_over = false;
        if is_news {
            let before = std::mem::replace(&mut life.shown, wanted.clone());
            has_failed_over = life.local_failovers.note(self.context.node, &before.map, &wanted.map);
        }
        self.wake_followers(&mut life);
        self.progress.notify_all();
        drop(life);
        if has_other_bricks || wanted.map.elastic.is_some() {
            shard.map_changes.send_replace(());
        }
        if is_news {
            self.note_change();
        }
        if let Some(list) = self.shards.get().filter(|_| has_failed_over) {
            list.note_move();
        }
    }

    /// Returns whether the map names other bricks on this node than the shard's previous one.
    fn take_over_map(self: &Arc<Self>, index: usize, Version { applied, map }: &Version) -> bool {
        let (shard, node) = (&self.shards()[index], self.context.node);
        if let Some((placement, list)) = self.placement.get().zip(self.shards.get()) {
            self.place_bricks(placement, map);
            if handover::receive_sets(self, placement, (index, shard), (*applied, map)) {
                list.note_move();
            }
        }
        let previous = shard.volume.lock().map.clone();
        upkeep::update_map(&shard.volume, node, *applied, VolumeMap::clone(map));
        let brick = |set: &SetMap| set.member_on(node).map(|member| member.brick);
        previous.sets.iter().filter_map(brick).ne(map.sets.iter().filter_map(brick))
    }

    fn wait<'a>(&self, life: MutexGuard<'a, Life>) -> MutexGuard<'a, Life> {
        self.progress.wait_timeout(life, CHECK_EVERY).unwrap_or_else(PoisonError::into_inner).0
    }

    /// Waits until the steps that have been asked for are done. Returns the reason if they are not.
    pub(super) fn settle(&self) -> Option<Unsettled> {
        let mut life = lock(&self.life);
        let wanted = life.wanted.applied;
        loop {
            // A shard that hangs on a replaced brick delays only a stop.
            let counts = |index| self.is_stopped() || !self.is_vacated(index);
            let all = life.followers.iter().zip(self.shards()).enumerate();
            let mut behind = all.filter(|(index, (it, _))| self.is_behind(it, wanted) && counts(*index));
            if !life.is_opening && !life.is_placing && behind.clone().next().is_none() {
                let has_not_opened = !self.is_open() && !self.is_stopped();
                return (has_not_opened || life.followers.iter().any(|it| it.has_panicked))
                    .then_some(Unsettled::Panicked);
            }
            let gives_up = match life.is_opening || self.is_stopped() {
                true => life.asked_at.elapsed() > PATIENCE,
                false => !life.is_placing && behind.all(|(_, (_, shard))| shard.health.is_stalled()),
            };
            if gives_up {
                // A shard that has panicked counts as stalled too. The panic is the cause to report.
                let has_panicked = !self.is_stopped() && life.followers.iter().any(|it| it.has_panicked);
                return Some(if has_panicked { Unsettled::Panicked } else { Unsettled::TimedOut });
            }
            life = self.wait(life);
        }
    }

    pub(super) fn await_closed(&self) {
        let mut life = lock(&self.life);
        while !life.is_closed() {
            life = self.wait(life);
        }
    }

    /// Whether a stopped volume has let go of its bricks.
    pub(super) fn is_closed(&self) -> bool {
        lock(&self.life).is_closed()
    }

    /// When a shard began the step that it is taking.
    pub(super) fn step_began(&self, index: usize) -> Option<Instant> {
        lock(&self.life).followers[index].busy_since
    }

    pub(super) fn has_panicked(&self, index: usize) -> bool {
        lock(&self.life).followers[index].has_panicked
    }

    pub(super) fn request_reopening(&self) {
        self.wants_reopening.store(true, Ordering::Relaxed);
    }

    /// A shard that hangs would not close, and the others would stay closed until it does.
    pub(super) fn is_due_for_reopening(&self) -> bool {
        let hangs = |shard: &Arc<Shard>| shard.health.is_stalled() || shard.probes.is_running();
        self.wants_reopening.load(Ordering::Relaxed) && !self.shards().iter().any(hangs)
    }

    pub(super) fn is_open(&self) -> bool {
        self.shards.get().is_some()
    }

    /// Whether the volume has been stopped. If it is started again, that is another `Served`.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Acquire)
    }

    /// The shards. There is at least one in every volume that the host hands out.
    pub fn shards(&self) -> &[Arc<Shard>] {
        self.shards.get().map_or(&[], ShardList::all)
    }

    /// Signals each new shard from now on, and each set that moves to another one. `None` if the volume is not open.
    pub fn new_shards(&self) -> Option<watch::Receiver<()>> {
        self.shards.get().map(ShardList::changes)
    }

    /// Whether a handshake with these epochs has to be repeated, because a primary has moved within this node since.
    pub fn is_outdated(&self, epochs: &[u64]) -> bool {
        lock(&self.life).local_failovers.outdate(epochs)
    }

    /// The index of the shard that runs a call. A retry is readdressed to the set that has its result.
    pub fn route(&self, client: ClientId, header: &mut CallHeader, fop: &Fop) -> usize {
        if let Some(placement) = self.placement.get().filter(|_| fop.is_mutation()) {
            placement.follow_result(client, header);
        }
        self.index_of(SetId(header.set))
    }

    /// The index of the shard that answers for a set.
    pub fn index_of(&self, set: SetId) -> usize {
        self.placement.get().map_or(0, |placement| placement.index_of(set))
    }

    /// The index of the shard that has this node's brick of a set. During a handover, `index_of` still names another one.
    pub(super) fn index_of_brick(&self, set: &SetMap) -> Option<usize> {
        self.placement.get()?.index_of_brick(set)
    }

    /// See `Placement::is_vacated`.
    pub(super) fn is_vacated(&self, index: usize) -> bool {
        self.placement.get().is_some_and(|placement| placement.is_vacated(index))
    }

    /// The shard that answers for a set.
    pub fn shard_of(&self, set: SetId) -> &Arc<Shard> {
        // In this order, because a shard is listed before it gets a set.
        let index = self.index_of(set);
        &self.shards()[index]
    }

    /// A shard for work that asks all sets: one that responds, if there is any.
    pub fn any_shard(&self) -> &Arc<Shard> {
        self.shards().iter().find(|shard| !shard.health.is_stalled()).unwrap_or(&self.shards()[0])
    }

    /// The map that clients are told.
    pub fn map(&self) -> Arc<VolumeMap> {
        lock(&self.life).shown.map.clone()
    }

    /// The same, with the number of a cluster state that has this map. The host follows the state `followed`.
    pub(super) fn map_as_of(&self, followed: u64) -> (u64, Arc<VolumeMap>) {
        let life = lock(&self.life);
        let is_current = life.shown.applied == life.wanted.applied;
        (if is_current { followed } else { life.shown.applied.min(followed) }, life.shown.map.clone())
    }

    /// The newest map, which a stalled shard may not have taken over.
    pub(super) fn newest_map(&self) -> Arc<VolumeMap> {
        lock(&self.life).wanted.map.clone()
    }

    /// Whether this node offers reads without a lease.
    pub fn stands_in(&self) -> bool {
        self.shards().iter().any(|shard| leaseless_reads::stands_in(&shard.volume))
    }

    /// Signals each change from now on that clients have to hear of.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    pub(super) fn note_change(&self) {
        // A beat may have to act on it too, as on a new cluster version.
        self.shards().iter().for_each(|shard| shard.worker.note_use());
        self.changes.send_replace(());
    }
}
