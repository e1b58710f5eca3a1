//! The `.snapshots` directory: a small read-only file system beside `Fs`. The adapter sends it the requests for its inodes.
//!
//! | Module | Job |
//! |---|---|
//! | `catalog` | which snapshots exist |
//! | `inodes` | what each inode number stands for |
//! | `pool` | the connections to the snapshots |
//! | `listing` | merges the sets' pages of a directory |
//!
//! Open files have no state, here or on a server. The kernel checks permissions, as it does for live files.

mod catalog;
mod inodes;
mod listing;
mod pool;

pub use inodes::{Node, Saved};

use brickfs_client::inode_search::InodeFinder;
use brickfs_client::volume::{Caller, Volume};
use brickfs_common::attr::{Attr, Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId, VolumeId};
use brickfs_common::name::Name;
use brickfs_common::stripes::is_partial;
use brickfs_mount::{Fs, Item, Listing, Told};
use bytes::Bytes;
use catalog::Catalog;
use inodes::{Inodes, Place};
use pool::Pool;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The directory's name in the mount's root.
pub const DIRECTORY: &[u8] = b".snapshots";
/// The inode number of the mount's root.
pub const ROOT_INO: u64 = 1;
/// How long the kernel keeps names and attributes inside a snapshot. It always asks for the two names that lead there.
/// This has to outlast a command that visits all snapshots, or its second pass opens them all again.
const CACHE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The kernel's flag for the open that `execve` makes.
const FMODE_EXEC: i32 = 0x20;

/// See the module.
pub struct Snapshots {
    /// The mount's root in the live volume.
    root: ObjectRef,
    catalog: Arc<Catalog>,
    inodes: Inodes,
    pool: Arc<Pool>,
    /// The servers may check permissions too (`--squash-root`), so they have to see every lookup and open.
    is_checked: bool,
    unanswered: AtomicUsize,
}

impl Snapshots {
    /// It starts no thread and sends nothing until a snapshot is used.
    pub fn new(fs: Arc<Fs>, live: &Volume, root: ObjectRef) -> Arc<Snapshots> {
        let catalog = Arc::new(Catalog::new(live.clone()));
        let (inodes, pool) = (Inodes::new(fs, root.home), Pool::new(live.clone(), catalog.clone()));
        // Servers deny file handles to such clients, and to confined ones.
        let is_checked = InodeFinder::new(live).is_none();
        Arc::new(Snapshots { root, catalog, inodes, pool, is_checked, unanswered: AtomicUsize::new(0) })
    }

    /// Runs a request, including its answer.
    pub fn spawn<F>(self: &Arc<Self>, request: impl FnOnce(Arc<Snapshots>) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let this = self.clone();
        this.unanswered.fetch_add(1, Ordering::SeqCst);
        brickfs_mount::spawn(async move {
            request(this.clone()).await;
            this.unanswered.fetch_sub(1, Ordering::SeqCst);
        });
    }

    /// `None` for an inode of the live volume.
    pub fn node(&self, ino: u64) -> Option<Arc<Node>> {
        self.inodes.get(ino)
    }

    /// The kernel forgets lookups of any inode, also of a live one.
    pub fn forget(&self, ino: u64, count: u64) {
        self.inodes.forget(ino, count);
    }

    /// Looks up `.snapshots`, after the live volume has said that it has no such name.
    pub fn look_up_top(&self) -> Result<Told, Errno> {
        let list = self.catalog.list().map_err(|_| Errno::ENOENT)?;
        let attr = directory_attr(self.inodes.alias(VolumeId([0; 16]), Gfid::ROOT), list.changed);
        let ino = self.inodes.count(attr.gfid);
        self.inodes.describe(Node {
            ino,
            parent: ROOT_INO,
            place: Place::Top,
            attr: attr.clone(),
            has_no_xattrs: true,
        });
        Ok(Told { ino, attr, ttl: Duration::ZERO })
    }

    /// Finds a name. An NFS server also looks up `.` and `..`; only the first can be answered.
    pub async fn look_up(&self, caller: Caller, parent: &Node, name: &[u8]) -> Result<Told, Errno> {
        let current = self.get_attr(parent)?;
        let (snapshot, directory) = match (name, parent.place) {
            (b".", _) => return Ok(Told { ino: self.inodes.count(parent.attr.gfid), ..current }),
            (b"..", _) => return Err(Errno::ESTALE),
            (_, Place::Top) => return self.look_up_snapshot(caller, parent.ino, name).await,
            (_, Place::Empty(_)) => return Err(Errno::ENOENT),
            (_, Place::In(snapshot, directory)) => (snapshot, directory),
        };
        let lookup = Fop::Lookup { parent: directory, name: Name::new(name.to_vec())? };
        let mut attr = self.pool.call((snapshot, None), caller, lookup).await?.attr.ok_or(Errno::EIO)?;
        let object = ObjectRef { gfid: attr.gfid, home: attr.home };
        if is_partial(&attr) {
            // A lookup gives up on the parts of a striped file early, and also when its client is closed.
            attr = self.pool.call((snapshot, None), caller, Fop::GetAttr { object }).await?.attr.ok_or(Errno::EIO)?;
        }
        // `ls -l .snapshots/*/file` asks for extended attributes only after the shell has looked up all the files. That
        // would open each snapshot a second time.
        let has_no_xattrs = !self.is_checked
            && attr.kind != Kind::Directory
            && self.pool.call((snapshot, None), caller, Fop::ListXattr { object }).await.and_then(data)?.is_empty();
        let attr = self.show(snapshot, attr);
        let (ino, place) = (self.inodes.count(attr.gfid), Place::In(snapshot, object));
        self.inodes.describe(Node { ino, parent: parent.ino, place, attr: attr.clone(), has_no_xattrs });
        Ok(Told { ino, attr, ttl: self.timeout() })
    }

    async fn look_up_snapshot(&self, caller: Caller, top: u64, name: &[u8]) -> Result<Told, Errno> {
        let list = self.catalog.list()?;
        let listed = list.snapshots.iter().find(|it| it.name.as_bytes() == name).ok_or(Errno::ENOENT)?;
        let alias = self.inodes.alias(listed.id, self.root.gfid);
        let ino = self.inodes.count(alias);
        if let Some(node) = self.inodes.get(ino) {
            return Ok(Told { ino, attr: node.attr.clone(), ttl: Duration::ZERO });
        }
        let (place, attr) = match self.find_root(caller, listed.id).await {
            Ok((object, attr)) => (Place::In(listed.id, object), self.show(listed.id, attr)),
            Err(Errno::ENOENT) => (Place::Empty(listed.id), directory_attr(alias, list.changed)),
            Err(errno) => {
                self.forget(ino, 1);
                return Err(errno);
            }
        };
        self.inodes.describe(Node { ino, parent: top, place, attr: attr.clone(), has_no_xattrs: false });
        Ok(Told { ino, attr, ttl: Duration::ZERO })
    }

    /// Finds the mounted directory by its gfid, because its path may have been somebody else's. ENOENT if it is missing.
    async fn find_root(&self, caller: Caller, snapshot: VolumeId) -> Result<(ObjectRef, Attr), Errno> {
        let volume = self.pool.volume(snapshot, caller).await?;
        let is_whole = volume.root().gfid == self.root.gfid;
        let mut homes: Vec<SetId> =
            if is_whole { vec![volume.root().home] } else { volume.map().sets_in_use().collect() };
        // A rebalance may have moved it since.
        homes.sort_by_key(|home| *home != self.root.home);
        for object in homes.into_iter().map(|home| ObjectRef { home, ..self.root }) {
            match self.pool.call((snapshot, None), caller, Fop::GetAttr { object }).await {
                Ok(FopReply { attr: Some(attr), .. }) if is_whole || attr.home == object.home => {
                    return Ok((object, attr));
                }
                Ok(_) => {}
                Err(Errno::ESTALE | Errno::ENOENT) if !is_whole => drop(self.catalog.find(snapshot)?),
                Err(errno) => return Err(errno),
            }
        }
        Err(Errno::ENOENT)
    }

    /// The attributes as the kernel gets them. It opens device nodes by itself, so only their mode can keep a user from
    /// a device that was withdrawn after the snapshot.
    fn show(&self, snapshot: VolumeId, attr: Attr) -> Attr {
        let perm = if matches!(attr.kind, Kind::CharDevice | Kind::BlockDevice) { 0 } else { attr.perm };
        Attr { gfid: self.inodes.alias(snapshot, attr.gfid), perm, ..attr }
    }

    fn timeout(&self) -> Duration {
        if self.is_checked { Duration::ZERO } else { CACHE_TIMEOUT }
    }

    /// ESTALE once the snapshot is deleted, or the option is turned off.
    pub fn get_attr(&self, node: &Node) -> Result<Told, Errno> {
        let (attr, ttl) = match node.place {
            Place::Top => (directory_attr(node.attr.gfid, self.catalog.list()?.changed), Duration::ZERO),
            Place::Empty(snapshot) | Place::In(snapshot, _) => {
                self.catalog.find(snapshot)?;
                (node.attr.clone(), self.timeout())
            }
        };
        Ok(Told { ino: node.ino, attr, ttl })
    }

    async fn call(&self, caller: Caller, node: &Node, fop: impl FnOnce(ObjectRef) -> Fop) -> Result<FopReply, Errno> {
        let Place::In(snapshot, object) = node.place else { return Err(Errno::EINVAL) };
        self.catalog.find(snapshot)?;
        self.pool.call((snapshot, None), caller, fop(object)).await
    }

    /// Checks an open. A program that grants privileges does not run, because it may have been replaced for a flaw.
    pub async fn open(&self, caller: Caller, node: &Node, flags: i32) -> Result<(), Errno> {
        let attr = self.get_attr(node)?.attr;
        if flags & libc::O_ACCMODE != libc::O_RDONLY {
            return Err(Errno::EROFS);
        }
        if flags & FMODE_EXEC != 0 && (attr.perm & (libc::S_ISUID | libc::S_ISGID) != 0 || attr.has_capability) {
            return Err(Errno::EACCES);
        }
        if !self.is_checked {
            return Ok(());
        }
        // Servers judge a seek like an open, and it needs no release.
        self.seek(caller, node, (0, libc::SEEK_DATA)).await.map(drop).or_else(|errno| match errno {
            Errno::ENXIO | Errno::EOPNOTSUPP => Ok(()),
            errno => Err(errno),
        })
    }

    /// Reads verified data.
    pub async fn read(&self, caller: Caller, node: &Node, (offset, size): (u64, u32)) -> Result<Bytes, Errno> {
        self.call(caller, node, |object| Fop::Read { object, offset, size, wants_descriptor: false })
            .await
            .and_then(data)
    }

    /// The target of a symbolic link.
    pub async fn read_link(&self, caller: Caller, node: &Node) -> Result<Bytes, Errno> {
        self.call(caller, node, |object| Fop::ReadLink { object }).await.and_then(data)
    }

    /// Finds data or a hole.
    pub async fn seek(&self, caller: Caller, node: &Node, (offset, whence): (i64, i32)) -> Result<u64, Errno> {
        let offset = u64::try_from(offset).map_err(|_| Errno::ENXIO)?;
        match self.call(caller, node, |object| Fop::Seek { object, offset, whence }).await.and_then(|it| it.result) {
            Ok(Answer::Offset(found)) => Ok(found),
            Ok(_) => Err(Errno::EIO),
            // That would switch seeks off for the whole mount.
            Err(Errno::ENOSYS) => Err(Errno::EOPNOTSUPP),
            Err(errno) => Err(errno),
        }
    }

    /// The value of an extended attribute, including the ACLs.
    pub async fn get_xattr(&self, caller: Caller, node: &Node, name: Bytes) -> Result<Bytes, Errno> {
        let is_absent = match &name[..] {
            b"system.posix_acl_access" | b"system.posix_acl_default" => !node.attr.has_acl,
            _ => node.has_no_xattrs || !matches!(node.place, Place::In(..)),
        };
        if is_absent {
            return Err(Errno::ENODATA);
        }
        self.call(caller, node, |object| Fop::GetXattr { object, name }).await.and_then(data)
    }

    /// Like `Fs::list_xattr`.
    pub async fn list_xattr(&self, caller: Caller, node: &Node) -> Result<Bytes, Errno> {
        if node.has_no_xattrs || !matches!(node.place, Place::In(..)) {
            return Ok(Bytes::new());
        }
        let names = self.call(caller, node, |object| Fop::ListXattr { object }).await.and_then(data)?;
        let each = names.split_inclusive(|byte| *byte == 0);
        Ok(each.filter(|name| caller.uid == 0 || !name.starts_with(b"trusted.")).flatten().copied().collect())
    }

    /// Like `Fs::list`. The list of the snapshots themselves has no attributes, so it opens none of them.
    pub async fn list(
        &self,
        caller: Caller,
        node: &Node,
        (offset, plus): (u64, bool),
        reply: &mut dyn Listing,
    ) -> Result<(), Errno> {
        self.get_attr(node)?;
        let entries = match node.place {
            Place::In(snapshot, object) => {
                listing::read(&self.pool, caller, (snapshot, object), (offset, plus)).await?
            }
            Place::Top | Place::Empty(_) => Vec::new(),
        };
        for (ino, at, name) in [(node.ino, 1, &b"."[..]), (node.parent, 2, b"..")] {
            if at > offset && reply.add(&Item { ino, offset: at, name, kind: Kind::Directory, attr: None }) {
                return Ok(());
            }
        }
        // Only an entry that fits into a reply with attributes counts as a lookup.
        let mut add = |item: Item<'_>| {
            let is_full = reply.add(&item);
            if is_full || !plus {
                self.forget(item.ino, 1);
            }
            !is_full
        };
        match node.place {
            Place::Top => {
                _ = self.catalog.list()?.snapshots.iter().filter(|it| it.number + 2 > offset).all(|it| {
                    let ino = self.inodes.count(self.inodes.alias(it.id, self.root.gfid));
                    add(Item {
                        ino,
                        offset: it.number + 2,
                        name: it.name.as_bytes(),
                        kind: Kind::Directory,
                        attr: None,
                    })
                });
            }
            Place::In(snapshot, _) | Place::Empty(snapshot) => {
                _ = entries.into_iter().all(|(offset, home, entry)| {
                    let ino = self.inodes.count(self.inodes.alias(snapshot, entry.gfid));
                    let place = Place::In(snapshot, ObjectRef { gfid: entry.gfid, home });
                    let described = entry.attr.filter(|attr| !is_partial(attr)).map(|attr| {
                        let attr = self.show(snapshot, attr);
                        self.inodes.describe(Node { ino, parent: node.ino, place, attr, has_no_xattrs: false })
                    });
                    let attr = described.as_ref().map(|it| (&it.attr, self.timeout()));
                    add(Item { ino, offset, name: entry.name.as_bytes(), kind: entry.kind, attr })
                });
            }
        }
        Ok(())
    }
}

/// For a program that takes the mount over.
impl Snapshots {
    /// Whether all requests have been answered.
    pub fn is_idle(&self) -> bool {
        self.unanswered.load(Ordering::SeqCst) == 0
    }

    /// The state that `restore` needs. It is complete while `is_idle` holds and no requests are read.
    pub fn save(&self) -> Saved {
        self.inodes.table().clone()
    }

    /// Continues from `save`, before the first request. `Fs` must have inherited the inodes of the same moment.
    pub fn restore(&self, saved: Saved) {
        *self.inodes.table() = saved;
    }
}

fn data(reply: FopReply) -> Result<Bytes, Errno> {
    match reply.result? {
        Answer::Data(data) => Ok(data),
        _ => Err(Errno::EIO),
    }
}

/// A directory that no brick has. A link count of 1 tells `find` that the number of subdirectories is unknown.
fn directory_attr(alias: Gfid, time: Timestamp) -> Attr {
    let empty = Attr::empty(alias, SetId(0), Kind::Directory);
    Attr { perm: 0o555, atime: time, mtime: time, ctime: time, btime: time, ..empty }
}
