//! Resolves file handles for open_by_handle_at(2) and the kernel's NFS server (`FUSE_EXPORT_SUPPORT`).
//!
//! For an inode that it has evicted, the kernel looks up `.` by inode number, and compares the generation. It then
//! reconnects a directory to the tree, one level at a time: it looks up `..`, lists the parent until it sees the directory,
//! and looks up that name. The directory's home knows the name, so that listing starts with it and needs no request.

use crate::cli::MountPlan;
use brickfs_client::inode_search::InodeFinder;
use brickfs_client::volume::{Caller, Volume};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::file_handles::Located;
use brickfs_common::fop::ObjectRef;
use brickfs_common::name::Name;
use brickfs_mount::{Fs, Item, Listing, Told};
use futures::channel::oneshot;
use lru::LruCache;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

const RESOLVED_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");
const RECONNECTS_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");
/// The error when the volume cannot say whether an object exists. The kernel turns every other one into ESTALE, after
/// which an NFS client gives up its open file.
const UNAVAILABLE: Errno = Errno::ENOMEM;

/// The file handles of a mount.
pub struct FileHandles {
    fs: Arc<Fs>,
    finder: InodeFinder,
    /// Never held during a call to `fs` or `finder`.
    state: Mutex<State>,
}

struct State {
    /// By inode number. The kernel evicts a file that it knows only by handle after each use.
    resolved: LruCache<u64, ObjectRef>,
    /// By thread ID.
    reconnects: LruCache<u32, Reconnect>,
}

/// A directory whose `..` a thread has just looked up.
#[derive(Clone)]
struct Reconnect {
    directory: ObjectRef,
    parent: u64,
    name: Name,
    /// The open parent in which the kernel searches for the name.
    listing: Option<u64>,
}

impl FileHandles {
    /// `None` if the mount offers no handles. With 32 bits, inode numbers are not stable. In the mount of a subdirectory, a
    /// handle could lead outside, because a file does not record its parents.
    pub fn new(fs: &Arc<Fs>, volume: &Volume, plan: &MountPlan) -> Option<Arc<FileHandles>> {
        let finder = InodeFinder::new(volume).filter(|_| !plan.ino32 && plan.subdirectory.is_empty())?;
        let state = State { resolved: LruCache::sparse(RESOLVED_MAX), reconnects: LruCache::sparse(RECONNECTS_MAX) };
        Some(Arc::new(FileHandles { fs: fs.clone(), finder, state: Mutex::new(state) }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Like `Fs::look_up`, and also answers for `.` and `..`.
    pub async fn look_up(&self, caller: Caller, (ino, name): (u64, &[u8])) -> Result<Told, Errno> {
        let reconnect = self.state().reconnects.pop(&caller.pid);
        let reconnects = reconnect.is_some_and(|it| it.parent == ino && it.name.as_bytes() == name);
        let (told, is_for_handle) = match name {
            b"." => (self.look_up_self(caller, ino).await, true),
            b".." => (self.look_up_parent(caller, ino).await, true),
            _ => (self.fs.look_up(caller, (ino, name)).await, reconnects),
        };
        // The kernel must not report ESTALE for an object that may exist.
        told.map_err(
            |errno| if is_for_handle && !matches!(errno, Errno::ESTALE | Errno::ENOENT) { UNAVAILABLE } else { errno },
        )
    }

    async fn find(&self, caller: Caller, ino: u64) -> Result<Located, Errno> {
        let (sender, found) = oneshot::channel();
        self.finder.find(caller, ino, move |found| drop(sender.send(found)));
        found.await.ok().and_then(Result::ok).ok_or(UNAVAILABLE)?.ok_or(Errno::ESTALE)
    }

    async fn look_up_self(&self, caller: Caller, ino: u64) -> Result<Told, Errno> {
        let resolved = self.state().resolved.get(&ino).copied();
        let object = match resolved {
            Some(object) => object,
            None => self.find(caller, ino).await?.object,
        };
        self.enter(caller, object).await
    }

    async fn look_up_parent(&self, caller: Caller, ino: u64) -> Result<Told, Errno> {
        let Located { object: directory, place } = self.find(caller, ino).await?;
        let (parent, name) = place.ok_or(Errno::ESTALE)?;
        self.state()
            .reconnects
            .put(caller.pid, Reconnect { directory, parent: parent.gfid.ino(), name, listing: None });
        self.enter(caller, parent).await
    }

    /// Gives the kernel an inode without a name. The ordinary `get_attr` follows moves and adds up stripes.
    async fn enter(&self, caller: Caller, object: ObjectRef) -> Result<Told, Errno> {
        let ino = self.fs.count_lookup(object);
        match self.fs.get_attr(caller, ino).await {
            Ok(told) if told.attr.nlink > 0 => {
                self.state().resolved.put(object.gfid.ino(), ObjectRef { home: told.attr.home, ..object });
                Ok(told)
            }
            failed => {
                self.state().resolved.pop(&object.gfid.ino());
                self.fs.forget(ino, 1);
                failed.and(Err(Errno::ESTALE))
            }
        }
    }

    /// Notes an opened directory. Only the kernel's search for a name has neither O_DIRECTORY nor O_LARGEFILE.
    pub fn note_open_dir(&self, pid: u32, ino: u64, flags: i32, handle: u64) {
        if let Some(reconnect) = self.state().reconnects.get_mut(&pid) {
            reconnect.listing = (reconnect.parent == ino && flags == libc::O_RDONLY).then_some(handle);
        }
    }

    /// Answers the kernel's search for a name. For any other listing, returns the reply.
    pub fn intercept_listing(
        &self,
        pid: u32,
        handle: u64,
        plus: bool,
        mut reply: Box<dyn Listing>,
    ) -> Option<Box<dyn Listing>> {
        let reconnect = self
            .state()
            .reconnects
            .get_mut(&pid)
            .and_then(|it| it.listing.take_if(|open| *open == handle).map(|_| it.clone()));
        let Some(Reconnect { directory, name, .. }) = reconnect else { return Some(reply) };
        let ino = self.fs.count_lookup(directory);
        // Offset 0 makes a further request start the ordinary listing.
        let is_full = reply.add(&Item { ino, offset: 0, name: name.as_bytes(), kind: Kind::Directory, attr: None });
        if is_full || !plus {
            self.fs.forget(ino, 1);
        }
        reply.finish(Ok(()));
        None
    }
}
