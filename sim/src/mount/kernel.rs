//! A model of the kernel: system calls become requests to `Fs`, unless its caches answer them.
//!
//! It keeps names and attributes until their timeouts, also across the mount's own changes. It keeps the first page of a
//! file until a write, a notification, or an open that is not told to keep it. Programs name objects as by a file handle.

use super::Mount;
use super::attributes::Attributes;
use super::threads::Threads;
use crate::cluster::{Event, lock};
use crate::fops::Entry;
use brickfs_client::volume::Caller;
use brickfs_common::attr::Attr;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::Gfid;
use brickfs_common::locks::{LockKind, LockRange};
use brickfs_mount::{Creating, Fs, Item, Kernel, Listing, Locking, NO_PAGES, Opened, Span, Told, Writing};
use bytes::Bytes;
use futures::FutureExt as _;
use futures::channel::oneshot;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use tokio::time::Instant;

const PAGE_BYTES: u32 = 4096;
/// No real thread has this number, so the client finds no signal for it.
pub const PROGRAM: Caller = Caller { uid: 0, gid: 0, pid: 1 << 31 };

#[derive(Default)]
struct Inode {
    page: Option<Bytes>,
    /// Counts the drops of the page. A read that overlaps one leaves no page.
    drops: u64,
}

/// A directory and a name.
type DentryKey = (u64, Vec<u8>);

/// The part that notifications change.
#[derive(Default)]
pub struct Caches {
    pub attributes: Mutex<Attributes>,
    inodes: Mutex<BTreeMap<u64, Inode>>,
    dentries: Mutex<BTreeMap<DentryKey, (Told, Instant)>>,
}

impl Caches {
    fn inode<T>(&self, ino: u64, use_it: impl FnOnce(&mut Inode) -> T) -> T {
        use_it(lock(&self.inodes).entry(ino).or_default())
    }

    fn drop_page(&self, ino: u64) {
        self.inode(ino, |inode| (inode.page, inode.drops) = (None, inode.drops + 1));
    }
}

impl Kernel for Caches {
    fn drop_pages(&self, ino: u64, span: Span) {
        lock(&self.attributes).invalidate(ino);
        if span != NO_PAGES {
            self.drop_page(ino);
        }
    }

    fn store(&self, ino: u64, _offset: u64, _byte: u8) {
        self.drop_page(ino);
    }

    fn expire_entry(&self, parent: u64, name: &[u8]) {
        lock(&self.dentries).remove(&(parent, name.to_vec()));
    }

    fn drop_entry_for_rename(&self, _pid: u32, parent: u64, name: &[u8]) {
        self.expire_entry(parent, name);
    }
}

/// See the module.
#[derive(Default)]
pub struct Model {
    pub caches: Arc<Caches>,
    pub threads: Threads,
    numbers: RefCell<BTreeMap<Gfid, u64>>,
    /// The requests that have no answer, for the report of a hang.
    waiting: RefCell<BTreeMap<u64, &'static str>>,
    requests: Cell<u64>,
}

/// An open file.
#[derive(Clone, Copy, Debug)]
pub struct File {
    ino: u64,
    pub opened: Opened,
}

impl File {
    fn id(self) -> (u64, u64) {
        (self.ino, self.opened.handle)
    }
}

/// The names and offsets of one reply to a listing.
struct Names(Vec<(Vec<u8>, u64)>);

impl Listing for Names {
    fn add(&mut self, item: &Item<'_>) -> bool {
        self.0.push((item.name.to_vec(), item.offset));
        false
    }

    fn finish(self: Box<Self>, _: Result<(), Errno>) {}
}

impl Mount {
    /// Runs a request as the FUSE adapter does, once the mount is not paused.
    pub async fn request<T: Send + 'static, F: Future<Output = T> + Send + 'static>(
        &self,
        what: &'static str,
        start: impl FnOnce(Arc<Fs>) -> F,
    ) -> T {
        let (number, (sender, mut answer)) =
            (self.kernel.requests.replace(self.kernel.requests.get() + 1), oneshot::channel());
        self.kernel.waiting.borrow_mut().insert(number, what);
        self.machine
            .unless_paused(async { brickfs_mount::spawn(start(self.fs.clone()).map(|it| drop(sender.send(it)))) })
            .await;
        let at_once = answer.try_recv().ok().flatten();
        let is_hit = at_once.is_some() && matches!(what, "lookup" | "stat") && self.staleness.is_zero();
        self.machine.cluster.count(Event::LeaseHit, is_hit.into());
        let result = match at_once {
            Some(result) => result,
            None => answer.await.expect("every request is answered"),
        };
        self.kernel.waiting.borrow_mut().remove(&number);
        result
    }

    /// The requests that are waiting, or were when their program was killed.
    pub fn unanswered(&self) -> Vec<String> {
        self.kernel.waiting.borrow().values().map(|what| format!("{:?}: {what}", self.host())).collect()
    }

    fn ino(&self, object: ObjectRef) -> u64 {
        *self.kernel.numbers.borrow_mut().entry(object.gfid).or_insert_with(|| self.fs.count_lookup(object))
    }

    pub async fn look_up(&self, (parent, name): Entry<'_>) -> Result<Attr, Errno> {
        let key = (self.ino(parent), name.as_bytes().to_vec());
        if let Some((told, _)) =
            lock(&self.kernel.caches.dentries).get(&key).filter(|(_, until)| Instant::now() < *until)
        {
            return Ok(told.attr.clone());
        }
        let (parent, name) = key.clone();
        let (told, _) =
            self.ask_attributes("lookup", async move |fs, caller| fs.look_up(caller, (parent, &name)).await).await?;
        self.kernel.numbers.borrow_mut().insert(told.attr.gfid, told.ino);
        lock(&self.kernel.caches.dentries).insert(key, (told.clone(), Instant::now() + told.ttl));
        Ok(told.attr)
    }

    pub async fn stat(&self, object: ObjectRef) -> Result<Attr, Errno> {
        let ino = self.ino(object);
        if let Some(attr) = lock(&self.kernel.caches.attributes).cached(ino) {
            self.machine.cluster.count(Event::KernelHit, self.staleness.is_zero().into());
            return Ok(attr);
        }
        Ok(self.ask_attributes("stat", async move |fs, caller| fs.get_attr(caller, ino).await).await?.1)
    }

    /// Frees an inode, as under memory pressure. The mount has not read the FORGET yet.
    pub fn evict(&self, object: ObjectRef) {
        lock(&self.kernel.caches.attributes).evict(self.ino(object));
    }

    pub async fn get_xattr(&self, object: ObjectRef, name: &'static str) -> Result<Bytes, Errno> {
        let ino = self.ino(object);
        self.request("getxattr", async move |fs| fs.get_xattr(PROGRAM, ino, name.into()).await).await
    }

    /// The names in a directory, without `.` and `..`.
    pub async fn list(&self, directory: ObjectRef, plus: bool) -> Result<Vec<String>, Errno> {
        let ino = self.ino(directory);
        let list = async move |fs: Arc<Fs>| {
            let (handle, mut names, mut offset) = (fs.open_dir(ino)?, Names(Vec::new()), None);
            let mut listed = Ok(());
            while listed.is_ok() && offset.replace(names.0.len()) != Some(names.0.len()) {
                listed = fs.list(PROGRAM, handle, (names.0.last().map_or(0, |last| last.1), plus), &mut names).await;
            }
            fs.release_dir(handle);
            listed.map(|()| names.0.into_iter().skip(2).map(|(name, _)| String::from_utf8(name).unwrap()).collect())
        };
        self.request("readdir", list).await
    }

    pub async fn open(&self, object: ObjectRef, flags: i32) -> Result<File, Errno> {
        let ino = self.ino(object);
        let opened = self.request("open", async move |fs| fs.open(PROGRAM, ino, flags).await).await?;
        if !opened.keeps_pages {
            self.kernel.caches.drop_page(ino);
        }
        Ok(File { ino, opened })
    }

    /// Creates a file exclusively, and opens it for writing.
    pub async fn create(&self, (parent, name): Entry<'_>) -> Result<(Attr, File), Errno> {
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_EXCL;
        let (creating, name) = (Creating { parent: self.ino(parent), perm: 0o644, umask: 0, flags }, name.to_owned());
        let (told, opened) =
            self.request("create", async move |fs| fs.create(PROGRAM, name.as_bytes(), creating).await).await?;
        self.kernel.numbers.borrow_mut().insert(told.attr.gfid, told.ino);
        Ok((told.attr, File { ino: told.ino, opened }))
    }

    /// Makes the system call for a `Fop::Make`, and returns the new object.
    pub async fn make(&self, fop: Fop) -> Result<Attr, Errno> {
        let Fop::Make { parent, name, making, perm, umask } = fop else { panic!("{fop:?} makes nothing") };
        let parent = self.ino(parent);
        let told = self
            .request("make", async move |fs| fs.make(PROGRAM, (parent, name.as_bytes()), (making, perm, umask)).await)
            .await?;
        self.kernel.numbers.borrow_mut().insert(told.attr.gfid, told.ino);
        Ok(told.attr)
    }

    /// Reads from the start of a file.
    pub async fn read(&self, file: File, size: u32) -> Result<Bytes, Errno> {
        if !file.opened.file.is_cached() {
            return self.request("read", async move |fs| fs.read_uncached(PROGRAM, file.id(), (0, size)).await).await;
        }
        let caches = &self.kernel.caches;
        let page = match caches.inode(file.ino, |inode| (inode.page.clone(), inode.drops)) {
            (Some(page), _) => page,
            (None, drops) => {
                let page = self
                    .request("read", async move |fs| fs.read_pages(PROGRAM, file.id(), (0, PAGE_BYTES)).await)
                    .await?;
                caches.inode(file.ino, |inode| inode.page = (inode.drops == drops).then(|| page.clone()));
                page
            }
        };
        Ok(page.slice(..page.len().min(size as usize)))
    }

    /// Reads any range, and leaves the cached page alone.
    pub async fn read_at(&self, file: File, offset: u64, size: u32) -> Result<Bytes, Errno> {
        self.request("read", async move |fs| fs.read_uncached(PROGRAM, file.id(), (offset, size)).await).await
    }

    pub async fn punch(&self, file: File, offset: u64, length: u64) -> Result<(), Errno> {
        let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
        let punch = async move |fs: Arc<Fs>| fs.fallocate(PROGRAM, file.id(), (offset, length), mode).await;
        let punched = self.request("fallocate", punch).await;
        self.kernel.caches.drop_page(file.ino);
        punched
    }

    pub async fn write(&self, file: File, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let ((ino, handle), data, is_append) = (file.id(), Bytes::copy_from_slice(data), file.opened.file.append);
        let write =
            Writing { ino, handle, offset, data, kill_priv: false, is_writeback: false, is_append, is_sync: false };
        let written = self.request("write", async move |fs| fs.write(PROGRAM, write).await).await;
        self.kernel.caches.drop_page(ino);
        written.map(drop)
    }

    /// Sets or removes a lock that belongs to the open file, without waiting.
    pub async fn set_lock(&self, file: File, range: LockRange, kind: Option<LockKind>) -> Result<(), Errno> {
        let (ino, handle) = file.id();
        let locking = Locking { ino, handle, owner: !handle, range, kind, pid: 0, waits: false };
        self.request("lock", async move |fs| fs.set_lock(PROGRAM, locking).await).await
    }

    /// Changes the cached page through a shared mapping, which takes no request. False if the page is not cached.
    pub fn store_mapped(&self, file: File, data: &[u8]) -> bool {
        let store = |page: &mut Bytes| *page = Bytes::copy_from_slice(data);
        self.kernel.caches.inode(file.ino, |inode| inode.page.as_mut().map(store).is_some())
    }

    pub async fn fsync(&self, file: File) -> Result<(), Errno> {
        self.request("fsync", async move |fs| fs.fsync(PROGRAM, file.id(), false).await).await
    }

    pub async fn fsync_dir(&self, directory: ObjectRef) -> Result<(), Errno> {
        let ino = self.ino(directory);
        self.request("fsyncdir", async move |fs| fs.fsync_dir(PROGRAM, ino, false).await).await
    }

    pub async fn syncfs(&self) -> Result<(), Errno> {
        self.request("syncfs", async |fs| fs.sync_all(PROGRAM).await).await
    }

    pub async fn close(&self, file: File) -> Result<(), Errno> {
        let flushed = self.request("flush", async move |fs| fs.flush(PROGRAM, file.id(), 1).await).await;
        self.request("release", async move |fs| fs.release(file.ino, file.opened.handle).await).await;
        flushed
    }

    /// Opens, reads and closes a file.
    pub async fn read_file(&self, object: ObjectRef, flags: i32, size: u32) -> Result<Bytes, Errno> {
        let file = self.open(object, flags).await?;
        let data = self.read(file, size).await;
        self.close(file).await.and(data)
    }

    /// Makes the system calls that ask for this change.
    pub async fn change(&self, fop: Fop) -> Result<(), Errno> {
        if let Fop::Write { object, offset, data, .. } = &fop {
            let file = self.open(*object, libc::O_WRONLY).await?;
            let written = self.write(file, *offset, data).await;
            return written.and(self.close(file).await);
        }
        let names = match &fop {
            Fop::Make { .. } => return self.make(fop).await.map(drop),
            Fop::Unlink { parent, name } | Fop::Rmdir { parent, name } => vec![(*parent, name)],
            Fop::Rename { parent, name, new_parent, new_name, .. } => vec![(*parent, name), (*new_parent, new_name)],
            _ => Vec::new(),
        };
        for (parent, name) in names {
            // The servers refuse what the kernel would.
            self.look_up((parent, &name.to_string())).await.ok();
        }
        let [first, second] = fop.objects().map(|object| object.map_or(0, |object| self.ino(object)));
        self.request("change", move |fs| send_change(fs, [first, second], fop)).await
    }
}

/// `first` and `second` are the inodes of `Fop::objects`.
async fn send_change(fs: Arc<Fs>, [first, second]: [u64; 2], fop: Fop) -> Result<(), Errno> {
    match fop {
        Fop::Unlink { name, .. } => fs.unlink(PROGRAM, (first, name.as_bytes())).await,
        Fop::Rmdir { name, .. } => fs.rmdir(PROGRAM, (first, name.as_bytes())).await,
        Fop::Link { new_name, .. } => fs.link(PROGRAM, first, (second, new_name.as_bytes())).await.map(drop),
        Fop::Rename { name, new_name, flags, .. } => {
            fs.rename(PROGRAM, (first, name.as_bytes()), (second, new_name.as_bytes()), flags).await
        }
        Fop::SetAttr { set, .. } => fs.set_attr(PROGRAM, (first, None), set).await.map(drop),
        Fop::SetXattr { name, value, flags, .. } => fs.set_xattr(PROGRAM, first, name, Some((value, flags))).await,
        other => panic!("no system call is modelled for {other:?}"),
    }
}
