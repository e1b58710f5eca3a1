//! The owner of the state. `Fs::with` is the only way to it: it runs a change under the lock, and then performs the
//! change's effects on the backend, on the kernel and on waiting operations.
//!
//! The lock comes before all locks of the client, which never calls back while it holds one that `Backend` takes.

use crate::backend::Backend;
use crate::changes::{Operation, Origin};
use crate::consistency::Consistency;
use crate::host::Host;
use crate::kernel::{ALL_PAGES, Kernel, NO_PAGES};
use crate::lock_fence::LockFence;
use crate::promise::{Pending, promise};
use crate::state::{Answered, Effect, Flight, Notice, Order, Route, State, Submission, plain_open};
use crate::tables::cached::Stale;
use brickfs_client::task::spawn;
use brickfs_client::volume::{Caller, Done, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_common::name::Name;
use std::cell::Cell;
use std::sync::{Arc, Mutex, PoisonError};

thread_local! {
    /// This thread has passed something to the backend. A thread of the kernel's lanes then has to drive.
    static HAS_SUBMITTED: Cell<bool> = const { Cell::new(false) };
}

/// A mounted volume. Its methods take the kernel's requests, and none of them blocks. The thread that has run one has to
/// drive the volume afterwards, unless the volume has called it.
pub struct Fs {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) host: Arc<dyn Host>,
    pub(crate) lock_fence: LockFence,
    state: Mutex<State>,
}

impl Fs {
    /// A mount of the directory `root`.
    pub fn new(backend: Arc<dyn Backend>, host: Arc<dyn Host>, root: ObjectRef, consistency: Consistency) -> Arc<Fs> {
        let state = Mutex::new(State::new(backend.clone(), host.clone(), root, consistency));
        Arc::new(Fs { backend, host, lock_fence: LockFence::default(), state })
    }

    /// The same on a connected volume, from which it takes ticks, cache leases and lost locks.
    pub fn mount(volume: &Volume, host: Arc<dyn Host>, root: ObjectRef, consistency: Consistency) -> Arc<Fs> {
        let fs = Fs::new(Arc::new(volume.clone()), host, root, consistency);
        let [ticking, locking, caching] = [(); 3].map(|()| Arc::downgrade(&fs));
        volume.on_tick(move |now| ticking.upgrade().iter().for_each(|fs| fs.tick(now)));
        volume.on_locks_lost(move |objects| locking.upgrade().iter().for_each(|fs| fs.lose_locks(objects)));
        volume.use_leases(move |event| caching.upgrade().iter().for_each(|fs| fs.handle_lease_event(&event)));
        fs
    }

    pub(crate) fn with<T>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> T) -> T {
        let (result, effects) = self.locked(change);
        self.perform(effects);
        result
    }

    fn locked<T>(self: &Arc<Self>, change: impl FnOnce(&mut State) -> T) -> (T, Vec<Effect>) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state);
        let (notices, effects) = state.take_effects();
        // Under the lock, so that each lane gets its notices in order.
        for notice in notices {
            let fs = self.clone();
            self.host.schedule(notice.lane, Box::new(move |kernel| fs.deliver(notice, kernel)));
        }
        (result, effects)
    }

    pub(crate) fn object(self: &Arc<Self>, ino: u64) -> Result<ObjectRef, Errno> {
        self.with(|state| state.object(ino))
    }

    pub(crate) fn named(self: &Arc<Self>, parent: u64, name: &[u8]) -> Result<(ObjectRef, Name), Errno> {
        Ok((self.object(parent)?, Name::new(name.to_vec())?))
    }

    /// Sending a queued change may release the next one, and so on through a whole queue. So this does not recurse.
    fn perform(self: &Arc<Self>, mut effects: Vec<Effect>) {
        effects.reverse();
        while let Some(effect) = effects.pop() {
            match effect {
                Effect::Submit(submission) => effects.extend(self.send(*submission).into_iter().rev()),
                Effect::Release(object) => {
                    let fs = Arc::downgrade(self);
                    let done: Done = Box::new(move |reply| {
                        if let Some(fs) = fs.upgrade() {
                            fs.with(|state| state.end_release(object, reply.result.is_ok()));
                        }
                    });
                    self.sender().submit(Caller::default(), Fop::Release { object }, done);
                }
                Effect::CloseLocally(object) => self.sender().close_locally(object),
                Effect::Renew(set) => self.sender().renew_term(set, Box::new(|| ())),
                Effect::Announce(question, answered) => {
                    let fs = self.clone();
                    self.sender().announce_status(Box::new(move |offer| {
                        question.into_iter().for_each(|question| fs.with(|state| state.take_offer(question, offer)));
                        answered.fulfil(Ok(()));
                    }));
                }
                Effect::Wake(wake) => wake(),
            }
        }
    }

    /// The backend, for a call that sends something.
    pub(crate) fn sender(&self) -> &dyn Backend {
        HAS_SUBMITTED.set(true);
        &*self.backend
    }

    pub(crate) fn submit(self: &Arc<Self>, submission: Submission) {
        self.perform(self.send(submission));
    }

    /// Returns what has waited for the request to be sent.
    fn send(self: &Arc<Self>, submission: Submission) -> Vec<Effect> {
        if !submission.opens.is_empty() {
            spawn(self.clone().open_and_submit(submission));
            return Vec::new();
        }
        let Submission { route, caller, fop, flight, .. } = submission;
        let (fs, origin) = (self.clone(), flight.origin);
        let done: Done = Box::new(move |reply| fs.finish(flight, reply));
        let submit = |done| match route {
            Route::To(None) => self.sender().submit(caller, fop, done),
            Route::To(Some(set)) => self.sender().submit_to(set, caller, fop, done),
            Route::Queued(set, queued) => self.sender().submit_queued((set, queued), caller, fop, done),
            Route::Prefetch(set) => self.sender().prefetch(set, caller, fop, done),
        };
        if let Origin::Write { handle, .. } | Origin::Direct(Some(handle)) = origin {
            let check = || self.state.lock().unwrap_or_else(PoisonError::into_inner).changes.check_descriptor(handle);
            self.lock_fence.pass(|needs_check| match needs_check.then(check) {
                Some(Err(errno)) => done(FopReply::failed(0, errno)),
                _ => submit(done),
            });
        } else {
            submit(done);
        }
        match origin {
            Origin::Write { .. } | Origin::Attributes { .. } => self.locked(|state| state.changes.submitted(origin)).1,
            Origin::Direct(_) | Origin::Unlock { .. } | Origin::Backlog { .. } => Vec::new(),
        }
    }

    /// Opens files on their servers for as long as they are open here, and then sends a request that needs that.
    async fn open_and_submit(self: Arc<Self>, mut submission: Submission) {
        while let Some(file) = submission.opens.pop() {
            match self.call_uncached(None, submission.caller, plain_open(file)).await {
                Ok(()) => self.with(|state| {
                    state.holds.opened(file);
                    state.let_go(file);
                }),
                Err(Errno::ESTALE) => {}
                Err(errno) => return self.finish(submission.flight, FopReply::failed(0, errno)),
            }
        }
        self.submit(submission);
    }

    pub(crate) fn finish(self: &Arc<Self>, flight: Flight, reply: FopReply) {
        let leases = self.backend.leases_of(&reply);
        let xattrs = self.backend.volume().map(|volume| volume.take_xattrs(&reply)).unwrap_or_default();
        if let Some((promise, asked)) = self.with(|state| state.finish(flight, &reply, &leases, xattrs)) {
            promise.fulfil(Ok(Answered { reply, asked }));
        }
    }

    /// Sends a request to the set that the map names.
    pub(crate) fn call(self: &Arc<Self>, caller: Caller, fop: Fop) -> Pending<Answered> {
        self.call_at(None, caller, fop)
    }

    /// Sends a request to the set that will probably run it.
    pub(crate) fn call_at(self: &Arc<Self>, set: Option<SetId>, caller: Caller, fop: Fop) -> Pending<Answered> {
        self.with(|state| state.call_from(Origin::Direct(None), set, caller, fop))
    }

    /// Sends a change of an inode, perhaps through a descriptor, and keeps the attributes in its reply.
    pub(crate) async fn change(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, Option<u64>),
        fop: Fop,
    ) -> Result<Answered, Errno> {
        let reply = self.with(|state| {
            state.tables.changed(ino);
            state.call_from(Origin::Direct(handle), None, caller, fop)
        });
        let answered = reply.await?;
        self.with(|state| state.learn(answered.reply.attr.as_ref(), answered.asked));
        Ok(answered)
    }

    /// Sends a request of which the state hears nothing.
    pub(crate) fn call_uncached(&self, set: Option<SetId>, caller: Caller, fop: Fop) -> Pending<()> {
        let (promise, result) = promise();
        let done: Done = Box::new(move |reply| promise.fulfil(reply.result.map(drop)));
        match set {
            Some(set) => self.sender().submit_to(set, caller, fop, done),
            None => self.sender().submit(caller, fop, done),
        }
        result
    }

    /// The cache's reply. Lapsed terms are renewed first: that takes as long as the request would, and makes all leases of
    /// their sets usable again.
    pub(crate) async fn consult(self: &Arc<Self>, set: Option<SetId>, fop: &Fop) -> Option<Answered> {
        let lapsed = match self.with(|state| state.look_in_cache(set, fop)) {
            Ok(found) => return found,
            Err(lapsed) => lapsed,
        };
        let renew = |set| {
            let (promise, renewed) = promise();
            self.sender().renew_term(set, promise.bind(Ok(())));
            renewed
        };
        futures::future::join_all(lapsed.into_iter().map(renew)).await;
        self.with(|state| {
            let found = state.look_in_cache(set, fop);
            found.map_err(|refused| refused.into_iter().for_each(|set| state.tables.cache().end_term(set))).ok()?
        })
    }

    /// Answers a request from the cache, or sends it.
    pub(crate) async fn fetch(self: &Arc<Self>, caller: Caller, fop: Fop) -> Result<Answered, Errno> {
        match self.consult(None, &fop).await {
            Some(found) => Ok(found),
            None => self.call(caller, fop).await,
        }
    }

    /// Waits until the queue of changes lets an operation go on. It fails if the caller is killed, or has waited for the
    /// backlog for as long as the mount's timeout.
    pub(crate) async fn barrier(self: &Arc<Self>, caller: Caller, operation: Operation<'_>) -> Result<(), Errno> {
        if self.with(|state| state.expedite(operation)) {
            for wait in self.with(|state| state.barrier(operation, caller.pid)) {
                wait.await?;
            }
        }
        Ok(())
    }

    /// Carries out a notice on the thread of its lane.
    fn deliver(self: &Arc<Self>, notice: Notice, kernel: &dyn Kernel) {
        let ino = notice.ino;
        match notice.order {
            Order::Wait => {}
            Order::Drop(span) => kernel.drop_pages(ino, span),
            Order::Extend(span, last) => {
                kernel.drop_pages(ino, span);
                kernel.store(ino, last.offset, last.value);
                // The store leaves an unfilled page. A reader would fill it synchronously and hold it meanwhile.
                kernel.drop_pages(ino, (last.offset, 1));
            }
            Order::Refresh(gfid, heard) => {
                let stale = self.with(|state| state.begin_refresh(gfid, heard));
                if stale != Stale::Nothing {
                    kernel.drop_pages(ino, if stale == Stale::All { ALL_PAGES } else { NO_PAGES });
                }
                self.with(|state| state.end_refresh(gfid, heard, stale));
            }
            Order::StoreEnd(gfid, size, last) => {
                if self.with(|state| state.begin_store(gfid, size, last)) {
                    kernel.store(ino, last.offset, last.value);
                    self.with(|state| state.tables.reaches(ino, last.offset + 1));
                }
            }
            Order::Invalidate => {
                self.with(|state| state.begin_invalidation(notice.lane, ino));
                kernel.drop_pages(ino, ALL_PAGES);
            }
            Order::Expire(ref files) => {
                for file in files {
                    file.name.iter().for_each(|name| kernel.expire_entry(file.parent, name));
                    kernel.drop_pages(file.ino, NO_PAGES);
                }
            }
            Order::DropEntry(pid, ref name) => kernel.drop_entry_for_rename(pid, ino, name),
        }
        HAS_SUBMITTED.set(false);
        self.with(|state| state.end_notice(&notice));
        notice.done.into_iter().for_each(|done| done());
        if HAS_SUBMITTED.get() {
            self.backend.drive();
        }
    }
}
