//! The requests that wait for a lock. They are the only ones that FUSE_INTERRUPT ends, see `brickfs_client::signals`.
//!
//! They may wait for ever, so an upgrade cannot drain them, and no reply makes the kernel repeat one. They are *held* instead:
//! cancelled at the servers and left unanswered, until this process or the next one runs them again.

use super::convert::{caller, lock_number, locking};
use brickfs_client::signals::InterruptedLockWait;
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_mount::{Fs, Locking};
use fuser::{FileHandle, INodeNo, LockOwner, LockType, Request, RequestId};
use futures::channel::oneshot;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const FUSE_SETLKW: u32 = 33;
/// `fuse_in_header` and `fuse_lk_in`.
const REQUEST_BYTES: u32 = 88;

/// The fields of a request to set or remove a lock.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct LockRequest {
    unique: u64,
    /// The UID, GID and thread.
    caller: [u32; 3],
    /// The inode, handle and owner.
    file: [u64; 3],
    range: [u64; 2],
    typ: i32,
    pid: u32,
    is_flock: bool,
}

impl LockRequest {
    /// Takes fuser's arguments.
    pub fn new(
        request: &Request,
        (ino, handle, owner): (INodeNo, FileHandle, LockOwner),
        range: [u64; 2],
        (typ, pid): (LockType, u32),
        is_flock: bool,
    ) -> LockRequest {
        let (Caller { uid, gid, pid: thread }, file) = (caller(request), [ino.0, handle.0, owner.0]);
        let typ = lock_number(typ);
        LockRequest { unique: request.request_id().0, caller: [uid, gid, thread], file, range, typ, pid, is_flock }
    }

    /// The request as the kernel has sent it, if it waits.
    pub fn encode(&self) -> Vec<u8> {
        let LockRequest {
            unique, caller: [uid, gid, thread], file: [ino, handle, owner], range: [first, last], ..
        } = *self;
        let mut bytes = Vec::from([REQUEST_BYTES, FUSE_SETLKW].map(u32::to_ne_bytes).as_flattened());
        bytes.extend([unique, ino].map(u64::to_ne_bytes).as_flattened());
        bytes.extend([uid, gid, thread, 0].map(u32::to_ne_bytes).as_flattened());
        bytes.extend([handle, owner, first, last].map(u64::to_ne_bytes).as_flattened());
        bytes
            .extend([self.typ.cast_unsigned(), self.pid, self.is_flock.into(), 0].map(u32::to_ne_bytes).as_flattened());
        bytes
    }

    fn locking(&self, waits: bool) -> Result<Locking, Errno> {
        let ([ino, handle, owner], [first, last]) = (self.file, self.range);
        locking((INodeNo(ino), FileHandle(handle), LockOwner(owner)), (first, last), self.typ, self.pid, waits)
    }

    /// A thread outside the mount's PID namespace gets a number that no real one has.
    fn thread(&self) -> u32 {
        Some(self.caller[2]).filter(|thread| *thread != 0).unwrap_or((1 << 31) | self.unique as u32)
    }

    async fn run(&self, fs: &Arc<Fs>, thread: u32, locking: Locking) -> Result<(), Errno> {
        let caller = Caller { uid: self.caller[0], gid: self.caller[1], pid: thread };
        if self.is_flock { fs.flock(caller, locking).await } else { fs.set_lock(caller, locking).await }
    }
}

struct Wait {
    request: LockRequest,
    /// Ends the call at the servers with EINTR.
    interrupted: Option<InterruptedLockWait>,
    has_signal: bool,
    /// An EINTR may be due to `LockWaits::hold`.
    is_cancelled: bool,
    /// While it is held. Dropping this runs it, so that must happen outside the lock.
    held: Option<oneshot::Sender<()>>,
}

#[derive(Default)]
struct Waits {
    /// By request number. Each blocks a thread of a program, which limits their number.
    all: BTreeMap<u64, Wait>,
    holds: bool,
}

/// See the module.
#[derive(Clone, Default)]
pub struct LockWaits(Arc<Mutex<Waits>>);

impl LockWaits {
    fn lock(&self) -> MutexGuard<'_, Waits> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets or removes a lock.
    pub async fn run(self, fs: Arc<Fs>, request: LockRequest, waits: bool) -> Result<(), Errno> {
        let locking = request.locking(waits)?;
        if !waits || locking.kind.is_none() {
            return request.run(&fs, request.caller[2], locking).await;
        }
        let wait = Wait { request, interrupted: None, has_signal: false, is_cancelled: false, held: None };
        self.lock().all.insert(request.unique, wait);
        loop {
            while let Some(released) = self.begin_attempt(request.unique) {
                released.await.ok();
            }
            let result = request.run(&fs, request.thread(), locking).await;
            let mut waits = self.lock();
            let is_cancelled = waits.all.get(&request.unique).is_some_and(|wait| wait.is_cancelled && !wait.has_signal);
            if !is_cancelled || result != Err(Errno::EINTR) {
                waits.all.remove(&request.unique);
                return result;
            }
        }
    }

    /// Returns the end of the hold, if there is one. The kernel reports a signal only once, so a wait that has had one ends here.
    fn begin_attempt(&self, unique: u64) -> Option<oneshot::Receiver<()>> {
        let Waits { all, holds } = &mut *self.lock();
        let wait = all.get_mut(&unique).filter(|wait| !wait.has_signal)?;
        (wait.interrupted, wait.is_cancelled) = (None, false);
        let (held, released) = holds.then(oneshot::channel)?;
        wait.held = Some(held);
        Some(released)
    }

    /// The thread of a request has received a signal. fuser reports it again if the request's handler was still running.
    pub fn interrupt(&self, id: RequestId) {
        let held = self.lock().all.get_mut(&id.0).and_then(|wait| {
            wait.has_signal = true;
            wait.interrupted.get_or_insert_with(|| InterruptedLockWait::new(wait.request.thread()));
            wait.held.take()
        });
        drop(held);
    }

    /// Holds all present and later waits. A present one may still be granted, and is then answered.
    pub fn hold(&self) {
        let mut waits = self.lock();
        waits.holds = true;
        for wait in waits.all.values_mut() {
            wait.is_cancelled = true;
            wait.interrupted.get_or_insert_with(|| InterruptedLockWait::new(wait.request.thread()));
        }
    }

    /// The waits that are held, the oldest first.
    pub fn held(&self) -> Vec<LockRequest> {
        self.lock().all.values().filter(|wait| wait.held.is_some()).map(|wait| wait.request).collect()
    }

    /// Ends `hold`. The caller has to drive the volume afterwards.
    pub fn release(&self) {
        let mut waits = self.lock();
        waits.holds = false;
        let held: Vec<oneshot::Sender<()>> = waits.all.values_mut().filter_map(|wait| wait.held.take()).collect();
        drop(waits);
        drop(held);
    }
}
