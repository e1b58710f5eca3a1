//! The FUSE adapter: decodes, calls the file system, replies. fuser's types stop here.

mod busy_paths;
mod controls;
mod convert;
mod failed_lookups;
mod file_handles;
mod gate;
mod lock_waits;
mod replies;
mod requests;
mod short_offsets;

pub use controls::{Controls, Requests};
pub use gate::PAUSE_XATTR;

use crate::cli::MountPlan;
use crate::shifts::Shifts;
use crate::snapshots::{DIRECTORY, Node, ROOT_INO, Snapshots};
use brickfs_client::volume::Volume;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{ObjectRef, PIECE_BYTES};
use brickfs_mount::{BACKGROUND_MAX, Consistency, Fs, Listing};
use convert::caller;
use failed_lookups::FailedLookups;
use file_handles::FileHandles;
use fuser::{FileHandle, INodeNo, InitFlags, KernelConfig, ReplyEmpty, Request};
use gate::Gate;
use lock_waits::{LockRequest, LockWaits};
use replies::Reply;
use short_offsets::ShortOffsets;
use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;

/// Readahead asked of the kernel in bytes.
const READAHEAD_BYTES: u32 = 1 << 20;

/// A mounted volume.
pub struct Mount {
    /// What answers.
    fs: Arc<Fs>,
    /// What answers for `.snapshots` and everything in it.
    snapshots: Arc<Snapshots>,
    /// With `nosnapdir`, no lookup leads there.
    hides_snapshots: bool,
    /// What the threads do between two requests.
    shifts: Arc<Shifts>,
    /// Direct reads and writes of libaio go side by side (FUSE_ASYNC_DIO). The kernel then locks the pages that were read into in
    /// the thread that answers: where they are a mapping of this mount's, that thread may wait for itself, and no signal ends it.
    async_dio: bool,
    /// Allow ID-mapped bind mounts (FUSE_ALLOW_IDMAP). The kernel then names the caller only in requests that create a file.
    idmap: bool,
    /// The kernel allows shared mappings of files that bypass the page cache (Linux 6.6 and later).
    maps_direct_files: bool,
    /// With `enable-ino32`.
    short_offsets: Option<Arc<ShortOffsets>>,
    /// O_DIRECT on a gateway. An NFS server does not open and close files when its clients do, so cached pages would stay
    /// stale, and the error of a buffered write could miss the descriptor that commits it.
    added_open_flags: i32,
    /// If the mount can be exported.
    file_handles: Option<Arc<FileHandles>>,
    failed_lookups: Option<Arc<FailedLookups>>,
    lock_waits: LockWaits,
    gate: Arc<Gate>,
}

impl Mount {
    /// A mount that the kernel has not initialised yet.
    pub fn new(fs: Arc<Fs>, volume: &Volume, root: ObjectRef, shifts: Arc<Shifts>, plan: &MountPlan) -> Mount {
        if plan.ino32 {
            fs.use_32_bit_inodes();
        }
        let short_offsets = plan.ino32.then(Arc::default);
        Mount {
            file_handles: FileHandles::new(&fs, volume, plan),
            snapshots: Snapshots::new(fs.clone(), volume, root),
            hides_snapshots: plan.hides_snapshots,
            fs,
            shifts,
            async_dio: plan.async_dio,
            idmap: plan.idmap,
            added_open_flags: if plan.consistency == Consistency::Gateway { libc::O_DIRECT } else { 0 },
            maps_direct_files: false,
            short_offsets,
            failed_lookups: FailedLookups::if_needed(),
            lock_waits: LockWaits::default(),
            gate: Arc::default(),
        }
    }

    fn negotiate(&mut self, config: &mut KernelConfig) {
        // fuser asks for both by default. The first is unsafe (see `async_dio`). The second changes the layout of setxattr
        // requests, which must stay the same when another release takes the connection over.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO | InitFlags::FUSE_SETXATTR_EXT);
        // Not FUSE_ATOMIC_O_TRUNC: with it the kernel has a file truncated by open(O_RDONLY | O_TRUNC) before it finds
        // that the file is a program that runs, and refuses only then.
        let mut wanted = InitFlags::FUSE_PARALLEL_DIROPS
            | InitFlags::FUSE_DO_READDIRPLUS
            | InitFlags::FUSE_READDIRPLUS_AUTO
            | InitFlags::FUSE_POSIX_ACL
            | InitFlags::FUSE_DONT_MASK
            | InitFlags::FUSE_HANDLE_KILLPRIV_V2
            | InitFlags::FUSE_CACHE_SYMLINKS
            | InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP
            | InitFlags::FUSE_POSIX_LOCKS
            | InitFlags::FUSE_FLOCK_LOCKS
            | InitFlags::FUSE_HAS_SYNCFS;
        wanted.set(InitFlags::FUSE_EXPORT_SUPPORT, self.file_handles.is_some());
        wanted.set(InitFlags::FUSE_NO_EXPORT_SUPPORT, self.file_handles.is_none());
        wanted.set(InitFlags::FUSE_ASYNC_DIO, self.async_dio);
        wanted.set(InitFlags::FUSE_ALLOW_IDMAP, self.idmap);
        for flag in wanted.iter() {
            if config.add_capabilities(flag).is_err() {
                tracing::info!("the kernel does not support {flag:?}");
            }
        }
        self.maps_direct_files = config.capabilities().contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        // Both answer with the nearest allowed value, which is what holds then.
        config.set_max_write(PIECE_BYTES as u32).ok();
        config.set_max_readahead(READAHEAD_BYTES).ok();
        config.set_max_background(BACKGROUND_MAX).ok();
        config.set_time_granularity(Duration::from_nanos(1)).ok();
    }

    /// Starts an operation, which answers when it ends. Every request must end with `Shifts::end_request`, also one that is
    /// refused here, because the thread may have left the sessions for it.
    fn run<T, F>(&self, done: impl Reply<T>, operation: impl FnOnce(Arc<Fs>) -> F + Send + 'static)
    where
        F: Future<Output = Result<T, Errno>> + Send + 'static,
    {
        let (fs, running) = (self.fs.clone(), self.gate.enter());
        brickfs_mount::spawn(async move {
            done(operation(fs).await);
            drop(running);
        });
        self.shifts.end_request();
    }

    fn lock(&self, ino: INodeNo, request: LockRequest, waits: bool, reply: ReplyEmpty) {
        // Nobody can change a snapshot, so its locks need not exclude anything.
        if self.is_in_snapshots(ino) {
            return self.answer(replies::empty(reply), Ok(()));
        }
        let lock_waits = self.lock_waits.clone();
        self.run(replies::empty(reply), move |fs| lock_waits.run(fs, request, waits));
    }

    /// Like `run`, for an operation that changes an inode or the names in it.
    fn change<T, F>(&self, ino: INodeNo, done: impl Reply<T>, operation: impl FnOnce(Arc<Fs>) -> F + Send + 'static)
    where
        F: Future<Output = Result<T, Errno>> + Send + 'static,
    {
        if self.is_in_snapshots(ino) { self.answer(done, Err(Errno::EROFS)) } else { self.run(done, operation) }
    }

    /// Like `change`, for an operation that adds a name. A mount that hides `.snapshots` must not create it, because a real
    /// entry would hide the snapshots on all other mounts.
    fn add_name<T, F>(
        &self,
        (parent, name): (INodeNo, &OsStr),
        done: impl Reply<T>,
        operation: impl FnOnce(Arc<Fs>) -> F + Send + 'static,
    ) where
        F: Future<Output = Result<T, Errno>> + Send + 'static,
    {
        let is_reserved = self.hides_snapshots && parent.0 == ROOT_INO && name.as_encoded_bytes() == DIRECTORY;
        if is_reserved { self.answer(done, Err(Errno::EPERM)) } else { self.change(parent, done, operation) }
    }

    /// Like `run`, for an operation on an inode in `.snapshots`.
    fn browse<T, F>(&self, done: impl Reply<T>, operation: impl FnOnce(Arc<Snapshots>) -> F + Send + 'static)
    where
        F: Future<Output = Result<T, Errno>> + Send + 'static,
    {
        self.snapshots.spawn(async move |snapshots| done(operation(snapshots).await));
        self.shifts.end_request();
    }

    /// Ends a request that needs no operation.
    fn answer<T>(&self, done: impl Reply<T>, result: Result<T, Errno>) {
        done(result);
        self.shifts.end_request();
    }

    fn snapshot_node(&self, ino: INodeNo) -> Option<Arc<Node>> {
        self.snapshots.node(ino.0)
    }

    fn is_in_snapshots(&self, ino: INodeNo) -> bool {
        self.snapshot_node(ino).is_some()
    }

    /// `Fs` gives out the handles of all directories, but a listing in `.snapshots` keeps nothing under its handle.
    fn list(
        &self,
        req: &Request,
        (ino, fh): (INodeNo, FileHandle),
        (offset, plus): (u64, bool),
        reply: Box<dyn Listing>,
    ) {
        let request = match (&self.short_offsets, &self.file_handles) {
            (Some(offsets), _) => offsets.translate(fh.0, offset, reply),
            (None, Some(handles)) => handles.intercept_listing(req.pid(), fh.0, plus, reply).map(|it| (offset, it)),
            (None, None) => Some((offset, reply)),
        };
        let caller = caller(req);
        match (request, self.snapshot_node(ino)) {
            (None, _) => {}
            (Some((offset, mut reply)), Some(node)) => self.snapshots.spawn(async move |snapshots| {
                let result = snapshots.list(caller, &node, (offset, plus), &mut *reply).await;
                reply.finish(result);
            }),
            (Some((offset, mut reply)), None) => {
                let (fs, running) = (self.fs.clone(), self.gate.enter());
                brickfs_mount::spawn(async move {
                    let result = fs.list(caller, fh.0, (offset, plus), &mut *reply).await;
                    reply.finish(result);
                    drop(running);
                });
            }
        }
        self.shifts.end_request();
    }
}
