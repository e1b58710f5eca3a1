//! The clients through which a mount reads snapshots. Each is a `VOLUME@NAME` client with a session on every node, so
//! only a few are open at a time. They hold no files or locks: any of them can be closed, and its calls repeated.
//!
//! ```text
//!            a request waits            handshake           idle, deleted, or its slot is needed
//!   no slot ────────────────▶ opening ────────────▶ open ──────────────────────────────────────▶ no slot
//! ```
//!
//! Each slot has a thread, which connects and then drives the sessions. A supervisor thread assigns the slots and ends
//! waits. So the threads that serve the live volume never wait for a snapshot. An empty pool has no thread.

use super::catalog::Catalog;
use crate::reach::Failure;
use brickfs_client::security::allowance::Allowance;
use brickfs_client::signals::is_interrupted;
use brickfs_client::volume::{Caller, Done, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply};
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_common::snapshot::browsing::NEWER_ROOT;
use futures::channel::oneshot;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// Each slot counts as one of the 16 mounts that a node allows a bundle by default.
const SLOTS: usize = 4;
/// A client is closed when it has not been used for this long.
const IDLE_FOR: Duration = Duration::from_secs(5);
/// If its slot is needed, this is enough. It covers the pause between two calls of one request.
const PAUSE: Duration = Duration::from_millis(20);
/// A busy client gives up its slot to a waiting snapshot after this long.
const TURN: Duration = Duration::from_secs(2);
/// How often the supervisor looks for deleted snapshots and for killed programs.
const TICK: Duration = Duration::from_millis(200);
/// How long a refusal is retried, because a node may lag behind the others.
const REFUSAL_PATIENCE: Duration = Duration::from_secs(2);
/// New clients per second and at once, for a mount with a bundle and for one on a node. Both stay below the nodes' limits on
/// sessions and TLS handshakes, so that the live volume can still reconnect.
const REMOTE_PACE: (u32, u32) = (16, 32);
const LOCAL_PACE: (u32, u32) = (100, 32);

/// See the module.
pub struct Pool {
    live: Volume,
    catalog: Arc<Catalog>,
    /// Never held while a waiter is answered, because that continues its request.
    state: Mutex<State>,
}

struct State {
    slots: Vec<Slot>,
    /// The oldest first. Each is a request of the kernel, which limits their number.
    waiters: Vec<Waiter>,
    supervisor: Option<Thread>,
    pace: Allowance,
}

struct Slot {
    snapshot: VolumeId,
    /// `None` while it is opening.
    client: Option<Arc<Client>>,
    /// An attempt to connect has failed, perhaps because the other slots use up the bundle's sessions.
    has_failed: bool,
    opened: Instant,
    used: Instant,
}

struct Client {
    volume: Volume,
    driver: Thread,
    is_closed: AtomicBool,
}

struct Waiter {
    snapshot: VolumeId,
    pid: u32,
    /// When its call began.
    since: Instant,
    answer: oneshot::Sender<Result<Arc<Client>, Errno>>,
}

impl Slot {
    /// The slot and its thread have a reference each, and so has every call.
    fn is_unused_for(&self, time: Duration) -> bool {
        self.client.as_ref().is_some_and(|client| Arc::strong_count(client) <= 2) && self.used.elapsed() >= time
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some(client) = &self.client {
            client.is_closed.store(true, Ordering::SeqCst);
            client.driver.unpark();
        }
    }
}

impl State {
    /// Closes the client that will be missed least, if any may be closed.
    fn evict(&mut self) {
        let slots = || self.slots.iter().enumerate();
        let unused = slots().filter(|(_, it)| it.is_unused_for(PAUSE)).min_by_key(|(_, it)| it.used);
        let busy = slots().find(|(_, it)| it.client.is_some() && it.opened.elapsed() >= TURN);
        if let Some((index, _)) = unused.or(busy) {
            self.slots.remove(index);
        }
    }

    /// Gives a slot to the snapshot that has waited longest, if that is possible now.
    fn assign(&mut self) -> Option<VolumeId> {
        if self.slots.iter().any(|slot| slot.has_failed) {
            self.slots.retain(|slot| !slot.is_unused_for(PAUSE));
        }
        let lacks_slot = |id: &VolumeId| self.slots.iter().all(|slot| slot.snapshot != *id);
        let snapshot = self.waiters.iter().map(|waiter| waiter.snapshot).find(lacks_slot)?;
        if self.slots.len() >= SLOTS {
            self.evict();
        }
        let now = Instant::now();
        (self.slots.len() < SLOTS && self.pace.take(now).is_ok()).then(|| {
            self.slots.push(Slot { snapshot, client: None, has_failed: false, opened: now, used: now });
            snapshot
        })
    }
}

impl Pool {
    pub fn new(live: Volume, catalog: Arc<Catalog>) -> Arc<Pool> {
        let (per_second, at_once) = if live.own_node().is_some() { LOCAL_PACE } else { REMOTE_PACE };
        let pace = Allowance::new(per_second, at_once, Instant::now());
        let state = Mutex::new(State { slots: Vec::new(), waiters: Vec::new(), supervisor: None, pace });
        Arc::new(Pool { live, catalog, state })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A snapshot's client, for its map and its root. ENOENT if the snapshot lacks a confined client's directory.
    pub async fn volume(self: &Arc<Self>, snapshot: VolumeId, caller: Caller) -> Result<Volume, Errno> {
        Ok(self.client(snapshot, caller, Instant::now()).await?.volume.clone())
    }

    /// Runs an operation that only reads, on the given set or on the one that it belongs to. An `Ok` reply has succeeded.
    pub async fn call(
        self: &Arc<Self>,
        (snapshot, set): (VolumeId, Option<SetId>),
        caller: Caller,
        fop: Fop,
    ) -> Result<FopReply, Errno> {
        let since = Instant::now();
        loop {
            let (client, (sender, reply)) = (self.client(snapshot, caller, since).await?, oneshot::channel());
            let done: Done = Box::new(move |reply| drop(sender.send(reply)));
            match set {
                Some(set) => client.volume.submit_to(set, caller, fop.clone(), done),
                None => client.volume.submit(caller, fop.clone(), done),
            }
            client.driver.unpark();
            let reply = reply.await.unwrap_or_else(|_| FopReply::failed(0, Errno::EIO));
            let Err(errno) = reply.result else { return Ok(reply) };
            self.catalog.find(snapshot)?;
            if errno != Errno::EIO || !client.is_closed.load(Ordering::SeqCst) || self.is_late(since) {
                return Err(errno);
            }
        }
    }

    fn is_late(&self, since: Instant) -> bool {
        self.live.timeout().is_some_and(|timeout| since.elapsed() >= timeout)
    }

    async fn client(
        self: &Arc<Self>,
        snapshot: VolumeId,
        caller: Caller,
        since: Instant,
    ) -> Result<Arc<Client>, Errno> {
        let (answer, answered) = oneshot::channel();
        {
            let mut state = self.state();
            if let Some(Slot { client: Some(client), used, .. }) =
                state.slots.iter_mut().find(|slot| slot.snapshot == snapshot)
            {
                *used = Instant::now();
                return Ok(client.clone());
            }
            match &state.supervisor {
                Some(supervisor) => supervisor.unpark(),
                None => state.supervisor = Some(self.start_thread(Pool::supervise)?),
            }
            state.waiters.push(Waiter { snapshot, pid: caller.pid, since, answer });
        }
        answered.await.unwrap_or(Err(Errno::EIO))
    }

    fn start_thread(self: &Arc<Self>, run: impl FnOnce(&Arc<Pool>) + Send + 'static) -> Result<Thread, Errno> {
        let pool = self.clone();
        let started = thread::Builder::new().name("brickfs-browse".into()).spawn(move || run(&pool));
        started.map(|handle| handle.thread().clone()).map_err(|error| {
            tracing::warn!("cannot start a thread to read a snapshot: {error}");
            Errno::ENOMEM
        })
    }

    /// Runs until the pool is empty.
    fn supervise(self: &Arc<Self>) {
        let mut checked = Instant::now();
        loop {
            if checked.elapsed() >= TICK {
                self.end_waits();
                checked = Instant::now();
            }
            let mut state = self.state();
            let is_obsolete = |slot: &Slot| slot.is_unused_for(IDLE_FOR) || self.catalog.find(slot.snapshot).is_err();
            state.slots.retain(|slot| slot.client.is_none() || !is_obsolete(slot));
            if state.slots.is_empty() && state.waiters.is_empty() {
                state.supervisor = None;
                return;
            }
            let (assigned, pause) = (state.assign(), if state.waiters.is_empty() { TICK } else { PAUSE / 2 });
            drop(state);
            let Some(snapshot) = assigned else {
                thread::park_timeout(pause);
                continue;
            };
            if let Err(errno) = self.start_thread(move |pool| pool.serve(snapshot)) {
                self.end_opening(snapshot, Err(errno));
            }
        }
    }

    /// Fails the waiters whose program was killed, whose snapshot is gone, or whose time is up.
    fn end_waits(&self) {
        let mut threads: Vec<u32> = self.state().waiters.iter().map(|it| it.pid).filter(|pid| *pid != 0).collect();
        threads.retain(|pid| is_interrupted(*pid));
        let failure = |waiter: &Waiter| match () {
            () if threads.contains(&waiter.pid) => Some(Errno::EINTR),
            () if self.is_late(waiter.since) => Some(Errno::EIO),
            () => self.catalog.find(waiter.snapshot).err(),
        };
        let failed: Vec<Waiter> = self.state().waiters.extract_if(.., |waiter| failure(waiter).is_some()).collect();
        for waiter in failed {
            let errno = failure(&waiter).unwrap_or(Errno::ESTALE);
            waiter.answer.send(Err(errno)).ok();
        }
    }

    /// The thread of a slot.
    fn serve(&self, snapshot: VolumeId) {
        let Some(connected) = self.connect(snapshot) else { return };
        let client =
            connected.map(|volume| Arc::new(Client { volume, driver: thread::current(), is_closed: false.into() }));
        self.end_opening(snapshot, client.clone());
        let Ok(client) = client else { return };
        while !client.is_closed.load(Ordering::SeqCst) {
            client.volume.drive();
            thread::park();
        }
        client.volume.shutdown();
    }

    fn end_opening(&self, snapshot: VolumeId, result: Result<Arc<Client>, Errno>) {
        let mut state = self.state();
        state.slots.retain(|slot| slot.snapshot != snapshot);
        if let Ok(client) = &result {
            let now = Instant::now();
            state.slots.push(Slot {
                snapshot,
                client: Some(client.clone()),
                has_failed: false,
                opened: now,
                used: now,
            });
        }
        let waiters: Vec<Waiter> = state.waiters.extract_if(.., |waiter| waiter.snapshot == snapshot).collect();
        drop(state);
        waiters.into_iter().for_each(|waiter| drop(waiter.answer.send(result.clone())));
    }

    /// Retries for as long as a request waits. Returns `None` if it has given up the slot because none does.
    fn connect(&self, snapshot: VolumeId) -> Option<Result<Volume, Errno>> {
        let (started, mut pause) = (Instant::now(), PAUSE);
        loop {
            let Ok(listed) = self.catalog.find(snapshot) else { return Some(Err(Errno::ESTALE)) };
            let failure = match self.live.browse(&listed.name) {
                Ok(volume) if volume.map().id == snapshot => return Some(Ok(volume)),
                // It was deleted, and another one has its name.
                Ok(volume) => {
                    volume.shutdown();
                    return Some(Err(Errno::ESTALE));
                }
                Err(error) => Failure::from(anyhow::Error::from(error)),
            };
            let reason = failure.error.to_string();
            if reason.ends_with(NEWER_ROOT) {
                return Some(Err(Errno::ENOENT));
            }
            let may_pass = failure.is_temporary || failure.is_outage || reason.contains("recently closed");
            if !may_pass && started.elapsed() >= REFUSAL_PATIENCE {
                tracing::warn!("cannot open snapshot '{}': {reason}", listed.name);
                return Some(Err(Errno::EIO));
            }
            self.state().slots.iter_mut().for_each(|slot| slot.has_failed |= slot.snapshot == snapshot);
            thread::sleep(pause);
            pause = (pause * 2).min(2 * TICK);
            let mut state = self.state();
            if state.waiters.iter().all(|waiter| waiter.snapshot != snapshot) {
                state.slots.retain(|slot| slot.snapshot != snapshot);
                tracing::warn!("cannot open snapshot '{}': {reason}", listed.name);
                return None;
            }
        }
    }
}
