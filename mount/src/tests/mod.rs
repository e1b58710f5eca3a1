//! Tests of the mount against a brick whose replies each test gives by hand.

/// Starts an operation of a rig's mount, and returns its answer.
macro_rules! ask {
    ($rig:expr, $operation:ident($($argument:expr),* $(,)?)) => {{
        let fs = $rig.fs.clone();
        $rig.start(async move { fs.$operation($($argument),*).await })
    }};
}

mod appends;
mod caching;
mod contents;
mod handovers;
mod journals;
mod leases;
mod listing;
mod locks;
mod losses;
mod made;
mod opens;
mod pace;
mod ranges;
mod restarts;
mod writeback;
mod writes;

use crate::{Backend, Consistency, Fs, Host, Job, Kernel, Lane, Opened, Span, Told, Writing, spawn};
use brickfs_client::volume::{Caller, Done};
use brickfs_common::attr::{Attr, Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::leases::Lease;
use brickfs_common::name::Name;
use brickfs_common::writeback::{Offer, Queued, Status};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

const LEASE: Duration = Duration::from_secs(15);

/// Calls that the brick has not answered.
#[derive(Default)]
struct Brick {
    calls: Mutex<VecDeque<(Fop, Done)>>,
    session: AtomicU64,
    asked_again: AtomicU64,
    losses_count: AtomicU64,
    /// The leases that the next reply grants.
    grants: Mutex<Vec<Lease>>,
    renewals: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
    local_opens: AtomicU64,
    is_near: AtomicBool,
    drives: AtomicU64,
    /// For each call, an address on the stack of its sender.
    stack_addresses: Mutex<Vec<usize>>,
    /// The mount's write-back status, what the nodes answer to it, and what came with its queued changes.
    status: Mutex<Status>,
    offer: Mutex<Option<Offer>>,
    queued: Mutex<Vec<Queued>>,
}

struct Link(Arc<Brick>);

impl Backend for Link {
    fn drive(&self) {
        self.0.drives.fetch_add(1, Ordering::Relaxed);
    }

    fn is_near(&self, _set: SetId) -> bool {
        self.0.is_near.load(Ordering::Relaxed)
    }

    fn path_bytes(&self, _set: SetId) -> usize {
        0
    }

    fn is_crowded(&self, _set: SetId) -> bool {
        false
    }

    fn submit(&self, caller: Caller, fop: Fop, done: Done) {
        lock(&self.0.stack_addresses).push(std::ptr::from_ref(&caller).addr());
        lock(&self.0.calls).push_back((fop, done));
    }

    fn submit_to(&self, _set: SetId, caller: Caller, fop: Fop, done: Done) {
        self.submit(caller, fop, done);
    }

    fn asked_again(&self) -> u64 {
        self.0.asked_again.load(Ordering::Relaxed)
    }

    fn is_read_without_lease(&self) -> bool {
        false
    }

    fn losses_count(&self) -> u64 {
        self.0.losses_count.load(Ordering::Relaxed)
    }

    fn reaches_all_sets(&self) -> bool {
        true
    }

    fn set_count(&self) -> usize {
        2
    }

    fn session(&self) -> u64 {
        self.0.session.load(Ordering::Relaxed)
    }

    fn lease(&self) -> Duration {
        LEASE
    }

    fn leases_of(&self, _reply: &FopReply) -> Vec<Lease> {
        std::mem::take(&mut lock(&self.0.grants))
    }

    fn renew_term(&self, _set: SetId, done: Box<dyn FnOnce() + Send>) {
        lock(&self.0.renewals).push(done);
    }

    fn open_locally(&self, _object: ObjectRef) {
        self.0.local_opens.fetch_add(1, Ordering::Relaxed);
    }

    fn close_locally(&self, _object: ObjectRef) {
        self.0.local_opens.fetch_sub(1, Ordering::Relaxed);
    }

    fn timeout(&self) -> Option<Duration> {
        Some(2 * LEASE)
    }

    fn submit_queued(&self, (_, queued): (SetId, Queued), caller: Caller, fop: Fop, done: Done) {
        lock(&self.0.queued).push(queued);
        self.submit(caller, fop, done);
    }

    fn set_status(&self, status: Status) {
        *lock(&self.0.status) = status;
    }

    fn announce_status(&self, done: Box<dyn FnOnce(Option<Offer>) + Send>) {
        let offer = *lock(&self.0.offer);
        done(offer);
    }

    fn dentry_set(&self, _parent: Gfid, _name: &Name) -> SetId {
        SetId(0)
    }
}

/// A call to the kernel.
#[derive(Clone, PartialEq, Debug)]
enum Notification {
    Drop(u64, Span),
    Store(u64, u64, u8),
    Expire(u64, Vec<u8>),
}

/// A host whose clock advances, and whose jobs run, only when the test says so.
struct Machine {
    now: Mutex<Instant>,
    jobs: Mutex<VecDeque<(Lane, Job)>>,
    notifications: Mutex<Vec<Notification>>,
}

impl Host for Machine {
    fn now(&self) -> Instant {
        *lock(&self.now)
    }

    fn unix_time(&self) -> i64 {
        1 << 30
    }

    fn time_suspended(&self) -> Duration {
        Duration::ZERO
    }

    fn random(&self) -> u64 {
        4
    }

    fn schedule(&self, lane: Lane, job: Job) {
        lock(&self.jobs).push_back((lane, job));
    }

    fn can_drop_attributes(&self) -> bool {
        false
    }

    fn drop_attributes(&self, _ino: u64) -> bool {
        false
    }

    fn is_killed(&self, _pid: u32) -> bool {
        false
    }

    fn is_in_group(&self, _pid: u32, _gid: u32) -> bool {
        false
    }

    fn release_memory(&self) {}
}

impl Kernel for Machine {
    fn drop_pages(&self, ino: u64, span: Span) {
        lock(&self.notifications).push(Notification::Drop(ino, span));
    }

    fn store(&self, ino: u64, offset: u64, byte: u8) {
        lock(&self.notifications).push(Notification::Store(ino, offset, byte));
    }

    fn expire_entry(&self, parent: u64, name: &[u8]) {
        lock(&self.notifications).push(Notification::Expire(parent, name.to_vec()));
    }

    fn drop_entry_for_rename(&self, _pid: u32, parent: u64, name: &[u8]) {
        self.expire_entry(parent, name);
    }
}

/// A mount, its brick and its machine.
struct Rig {
    fs: Arc<Fs>,
    brick: Arc<Brick>,
    machine: Arc<Machine>,
    /// Jobs for pages wait for `Rig::notify`, as those of the other lanes always do.
    delays_pages: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap()
}

/// The answer to a question, when it has come.
struct Answered<T>(Arc<Mutex<Option<Result<T, Errno>>>>);

impl<T> Answered<T> {
    fn is_there(&self) -> bool {
        lock(&self.0).is_some()
    }

    fn take(&self) -> Result<T, Errno> {
        lock(&self.0).take().expect("no answer yet")
    }
}

const ME: Caller = Caller { uid: 0, gid: 0, pid: 0 };
const ROOT: u64 = 1;
/// A process, as the kernel numbers it for locks.
const OWNER: u64 = 77;

fn attr(n: u8, kind: Kind, size: u64) -> Attr {
    let mtime = Timestamp { sec: 100, nsec: 0 };
    let nlink = if kind == Kind::Directory { 2 } else { 1 };
    Attr { perm: 0o644, nlink, size, mtime, ctime: mtime, btime: mtime, ..Attr::empty(Gfid([n; 16]), SetId(0), kind) }
}

fn root_attr(change: u64) -> Attr {
    Attr { gfid: Gfid::ROOT, change, ..attr(0, Kind::Directory, 0) }
}

fn done() -> FopReply {
    FopReply::done(0)
}

fn with(attr: Attr) -> FopReply {
    FopReply { attr: Some(attr), ..done() }
}

fn refused(errno: Errno) -> FopReply {
    FopReply::failed(0, errno)
}

impl Rig {
    fn new() -> Rig {
        Rig::with_strict(false)
    }

    fn with_strict(is_strict: bool) -> Rig {
        Rig::with(if is_strict { Consistency::Strict } else { Consistency::Loose })
    }

    fn with(consistency: Consistency) -> Rig {
        let brick = Arc::new(Brick::default());
        let root = ObjectRef { gfid: Gfid::ROOT, home: SetId(0) };
        let machine = Machine { now: Instant::now().into(), jobs: Mutex::default(), notifications: Mutex::default() };
        let machine = Arc::new(machine);
        let fs = Fs::new(Arc::new(Link(brick.clone())), machine.clone(), root, consistency);
        Rig { fs, brick, machine, delays_pages: AtomicBool::new(false) }
    }

    fn now(&self) -> Instant {
        self.machine.now()
    }

    fn delay_pages(&self) {
        self.delays_pages.store(true, Ordering::Relaxed);
    }

    /// Runs the waiting jobs of some lanes, and returns their calls to the kernel.
    fn run_jobs(&self, is_chosen: impl Fn(Lane) -> bool) -> Vec<Notification> {
        let next = || {
            let mut jobs = lock(&self.machine.jobs);
            jobs.iter().position(|(lane, _)| is_chosen(*lane)).and_then(|index| jobs.remove(index))
        };
        std::iter::from_fn(next).for_each(|(_, job)| job(&*self.machine));
        std::mem::take(&mut lock(&self.machine.notifications))
    }

    fn notify(&self) -> Vec<Notification> {
        self.run_jobs(|_| true)
    }

    fn settle(&self) {
        if !self.delays_pages.load(Ordering::Relaxed) {
            self.run_jobs(|lane| matches!(lane, Lane::Pages(_)));
        }
    }

    /// Names of the calls that wait for the brick.
    fn waiting(&self) -> Vec<String> {
        let name = |fop: &Fop| format!("{fop:?}").split([' ', '{']).next().unwrap_or_default().to_owned();
        lock(&self.brick.calls).iter().map(|(fop, _)| name(fop)).collect()
    }

    /// The brick answers its oldest call.
    fn answer(&self, reply: FopReply) -> Fop {
        let (fop, done) = lock(&self.brick.calls).pop_front().expect("no call waits");
        done(reply);
        self.settle();
        fop
    }

    fn start<T: Send + 'static>(
        &self,
        question: impl Future<Output = Result<T, Errno>> + Send + 'static,
    ) -> Answered<T> {
        let slot = Arc::new(Mutex::new(None));
        let answered = Answered(slot.clone());
        spawn(async move {
            let result = question.await;
            *lock(&slot) = Some(result);
        });
        self.settle();
        answered
    }

    fn release(&self, ino: u64, handle: u64) {
        let fs = self.fs.clone();
        spawn(async move { fs.release(ino, handle).await });
    }

    fn look_up(&self, parent: u64, name: &str) -> Answered<Told> {
        let name = name.to_owned();
        ask!(self, look_up(ME, (parent, name.as_bytes())))
    }

    fn get_attr(&self, ino: u64) -> Answered<Told> {
        ask!(self, get_attr(ME, ino))
    }

    fn open(&self, ino: u64, flags: i32) -> Answered<Opened> {
        ask!(self, open(ME, ino, flags))
    }

    fn write(&self, ino: u64, handle: u64, offset: u64, data: &[u8]) -> Answered<u32> {
        let is_append = self.fs.with(|state| state.usable_file(handle)).is_ok_and(|file| file.append);
        let data = Bytes::copy_from_slice(data);
        let writing =
            Writing { ino, handle, offset, data, kill_priv: false, is_writeback: false, is_append, is_sync: false };
        ask!(self, write(ME, writing))
    }

    /// A file that the kernel knows.
    fn file(&self, n: u8) -> u64 {
        let found = self.look_up(ROOT, &format!("file{n}"));
        self.answer(with(attr(n, Kind::File, 0)));
        found.take().unwrap().ino
    }

    /// An open file.
    fn open_file(&self, n: u8) -> (u64, u64) {
        let ino = self.file(n);
        (ino, self.open_by_brick(ino, libc::O_RDWR))
    }

    fn open_by_brick(&self, ino: u64, flags: i32) -> u64 {
        let opened = self.open(ino, flags);
        self.answer(done());
        opened.take().unwrap().handle
    }

    fn count_of(&self, what: &str) -> usize {
        self.fs.counts().iter().find(|(name, _)| *name == what).unwrap().1
    }
}
