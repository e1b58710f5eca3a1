//! A program that builds and removes trees through a mount with `-o writeback`, while a plain client and an ordinary mount
//! look into them and compete for their names.
//!
//! - The mount sees its own changes, and so does any client that enters a new directory.
//! - A sync covers the queued changes, and fails if one has failed. A rename covers those of what it moves.
//! - An exclusive create has one winner, and a late removal spares what another client has written.
//! - No queued change fails without a cause.

use super::object_of;
use crate::client::Client;
use crate::cluster::{Cluster, Event};
use crate::fops::{create, lookup, make, mkdir, rename, rmdir, unlink, write};
use crate::mount::Mount;
use brickfs_common::attr::{Attr, Kind, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef};
use brickfs_volume::sessions::writeback;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{sleep, timeout};

const OTHER_MOUNT_WAITS: Duration = Duration::from_secs(10);

/// What has gone wrong.
enum Problem {
    /// A power loss on all replicas of a set explains it.
    Unsynced(String),
    Always(String),
    /// A set has been below its minimum size for long.
    ReadOnly,
}

type Checked<T = ()> = Result<T, Problem>;

impl From<Errno> for Problem {
    #[track_caller]
    fn from(errno: Errno) -> Problem {
        let line = std::panic::Location::caller().line();
        match errno {
            Errno::EROFS => Problem::ReadOnly,
            _ => Problem::Unsynced(format!("the unpacker's call in line {line} fails: {errno}")),
        }
    }
}

fn require(holds: bool, symptom: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Problem::Unsynced(symptom())) }
}

/// An object as the program has made it.
#[derive(Clone, Debug)]
struct Item {
    parent: ObjectRef,
    name: String,
    object: ObjectRef,
    kind: Kind,
    perm: u32,
    data: Vec<u8>,
}

impl Item {
    fn new((parent, name): (ObjectRef, &str), attr: &Attr, data: &[u8]) -> Item {
        let object = ObjectRef { gfid: attr.gfid, home: attr.home };
        Item { parent, name: name.to_owned(), object, kind: attr.kind, perm: attr.perm, data: data.to_vec() }
    }

    fn entry(&self) -> (ObjectRef, &str) {
        (self.parent, &self.name)
    }

    fn is_shown_by(&self, found: &Result<Attr, Errno>) -> bool {
        found.as_ref().is_ok_and(|attr| {
            let has_size = self.kind == Kind::Directory || attr.size == self.data.len() as u64;
            (attr.gfid, attr.kind, attr.perm) == (self.object.gfid, self.kind, self.perm) && has_size
        })
    }
}

/// See the module.
pub struct Unpacker<'a> {
    cluster: &'a Cluster,
    client: &'a Client,
    directory: ObjectRef,
    names: Cell<u32>,
    /// A queued change may rightly have failed.
    expects_failure: Cell<bool>,
}

impl<'a> Unpacker<'a> {
    pub async fn set_up(cluster: &'a Cluster, client: &'a Client, root: ObjectRef) -> Result<Unpacker<'a>, Errno> {
        let directory = object_of(client.call(mkdir((root, "unpacked"))).await?)?;
        Ok(Unpacker { cluster, client, directory, names: Cell::new(0), expects_failure: Cell::new(false) })
    }

    fn new_name(&self) -> String {
        format!("n{}", self.names.replace(self.names.get() + 1))
    }

    pub async fn step(&self, mount: &Mount, other: &Mount) -> Result<(), String> {
        let before = mount.fs.late_failures().count;
        if before > 0 {
            // The mount refuses removals until a sync has reported a failed copy.
            mount.fsync_dir(self.directory).await.ok();
        }
        let result = self.use_tree(mount, other).await;
        let (failures, may_lose) = (mount.fs.late_failures(), self.cluster.manager.any_may_lose());
        let has_cause = may_lose || self.expects_failure.get() || failures.first.ends_with("EROFS");
        match result {
            _ if failures.count > 0 && !has_cause => {
                Err(format!("a queued change fails without a cause: {failures:?}"))
            }
            Err(Problem::Always(finding)) => Err(finding),
            Err(Problem::Unsynced(finding)) if !may_lose && failures.count == before => Err(finding),
            _ => Ok(()),
        }
    }

    async fn use_tree(&self, mount: &Mount, other: &Mount) -> Checked {
        let name = self.new_name();
        let mut tree =
            vec![Item::new((self.directory, &name), &mount.make(mkdir((self.directory, &name))).await?, &[])];
        for _ in 0..2 + self.cluster.below(8) {
            self.change(mount, &mut tree).await?;
            self.cluster.count(Event::QueuedChange, mount.has_backlog().into());
            self.check_own_view(mount, &tree).await?;
        }
        match self.cluster.below(6) {
            0 => self.check_entered(&tree, async |item| self.find(lookup(item.entry())).await).await?,
            // That mount may have been killed.
            1 => timeout(OTHER_MOUNT_WAITS, self.check_entered(&tree, async |item| other.look_up(item.entry()).await))
                .await
                .unwrap_or(Ok(()))?,
            2 => self.race_for_name(mount, &mut tree).await?,
            3 => self.sync_file(mount, &mut tree).await?,
            _ => self.sync_tree(mount, &tree).await?,
        }
        self.remove_tree(mount, tree).await
    }

    async fn find(&self, fop: Fop) -> Result<Attr, Errno> {
        self.client.call(fop).await?.reply.attr.ok_or(Errno::ESTALE)
    }

    fn any_directory(&self, tree: &[Item]) -> ObjectRef {
        let directories: Vec<ObjectRef> =
            tree.iter().filter(|it| it.kind == Kind::Directory).map(|it| it.object).collect();
        self.cluster.rng().pick(&directories)
    }

    /// Makes one change. The top directory stays the first item, and parents stay before their children.
    async fn change(&self, mount: &Mount, tree: &mut Vec<Item>) -> Checked {
        let (parent, name, index) = (self.any_directory(tree), self.new_name(), self.cluster.below(tree.len()));
        let (old, entry) = (tree[index].clone(), (parent, &name[..]));
        match (self.cluster.below(10), old.kind) {
            (0 | 1, _) => tree.push(Item::new(entry, &mount.make(mkdir(entry)).await?, &[])),
            (2, _) => {
                let link = mount.make(make(parent, &name, Making::Symlink("target".into()))).await?;
                tree.push(Item::new(entry, &link, b"target"));
            }
            (3, Kind::File | Kind::Directory) => {
                tree[index].perm ^= 0o011;
                let set = SetAttr { perm: Some(tree[index].perm), ..SetAttr::default() };
                mount.change(Fop::SetAttr { object: old.object, set }).await?;
            }
            (4, Kind::File) => {
                mount.change(rename(old.entry(), entry)).await?;
                tree.remove(index);
                tree.push(Item { parent, name, ..old.clone() });
                self.check_arrived(&old).await?;
            }
            (4, Kind::Directory) => {
                mount.change(rename(old.entry(), (old.parent, &name))).await?;
                tree[index].name = name;
                for child in tree.iter().rev().filter(|it| it.parent.gfid == old.object.gfid) {
                    self.check_arrived(child).await?;
                }
            }
            (5, Kind::File | Kind::Symlink) => {
                mount.change(unlink(old.entry())).await?;
                tree.remove(index);
                let found = mount.look_up(old.entry()).await;
                require(found == Err(Errno::ENOENT), || format!("the mount does not see its own removal: {found:?}"))?;
                tree.push(self.write_file(mount, old.entry(), false).await?);
            }
            _ => tree.push(self.write_file(mount, entry, false).await?),
        }
        Ok(())
    }

    async fn write_file(&self, mount: &Mount, entry: (ObjectRef, &str), syncs: bool) -> Checked<Item> {
        let (attr, file) = mount.create(entry).await?;
        let mut item = Item::new(entry, &attr, &[]);
        let written = async {
            for _ in 0..usize::from(syncs) + self.cluster.below(4) {
                let (offset, value) =
                    (item.data.len().saturating_sub(self.cluster.below(2) * 4), self.cluster.below(256));
                item.data.truncate(offset);
                item.data.extend([value as u8; 8]);
                mount.write(file, offset as u64, &[value as u8; 8]).await?;
            }
            if syncs { mount.fsync(file).await } else { Ok(()) }
        };
        let (written, closed) = (written.await, mount.close(file).await);
        written.and(if syncs { Ok(()) } else { closed })?;
        Ok(item)
    }

    async fn check_own_view(&self, mount: &Mount, tree: &[Item]) -> Checked {
        let item = &tree[self.cluster.below(tree.len())];
        let found = mount.look_up(item.entry()).await;
        require(item.is_shown_by(&found), || format!("the mount does not see its own {item:?}: {found:?}"))?;
        match item.kind {
            Kind::File if self.cluster.is_one_in(4) => {
                let data = mount.read_file(item.object, libc::O_RDONLY, 4096).await?;
                require(data == item.data, || format!("the mount does not read its own {item:?}: {data:?}"))
            }
            Kind::Directory if self.cluster.is_one_in(4) => {
                let mut names = mount.list(item.object, true).await?;
                let children = tree.iter().filter(|child| child.parent.gfid == item.object.gfid);
                let mut expected: Vec<String> = children.map(|child| child.name.clone()).collect();
                [&mut names, &mut expected].into_iter().for_each(|names| names.sort());
                require(names == expected, || format!("the mount does not list its own {expected:?}: {names:?}"))
            }
            _ => Ok(()),
        }
    }

    /// The newest objects are the most likely to be queued still, so they come first.
    async fn check_entered(&self, tree: &[Item], find: impl AsyncFn(&Item) -> Result<Attr, Errno>) -> Checked {
        for item in tree.iter().rev() {
            let found = find(item).await;
            require(item.is_shown_by(&found), || format!("another client misses {item:?} in a new tree: {found:?}"))?;
        }
        Ok(())
    }

    async fn race_for_name(&self, mount: &Mount, tree: &mut Vec<Item>) -> Checked {
        let (parent, name) = (self.any_directory(tree), self.new_name());
        let own = async {
            sleep(self.cluster.up_to(10)).await;
            mount.make(mkdir((parent, &name))).await
        };
        match futures::join!(own, self.find(create((parent, &name)))) {
            (Ok(_), Ok(_)) => require(false, || format!("two clients have created {name}")),
            (Ok(attr), Err(Errno::EEXIST)) | (Err(Errno::EEXIST), Ok(attr)) => {
                tree.push(Item::new((parent, &name), &attr, &[]));
                Ok(())
            }
            (Err(Errno::EEXIST), Err(errno)) | (Err(errno), _) | (_, Err(errno)) => Err(errno.into()),
        }
    }

    /// A request for attributes recalls no permit, so it shows what the servers have.
    async fn check_arrived(&self, item: &Item) -> Checked {
        let mut found = self.find(Fop::GetAttr { object: item.object }).await;
        // The item has the home that the mount predicted, and a set that was added since may have run the create.
        let map = self.cluster.manager.map().1;
        for set in map.live_sets() {
            if found.as_ref().is_err_and(|errno| *errno == Errno::ESTALE) {
                found = self.find(Fop::GetAttr { object: ObjectRef { home: set.id, ..item.object } }).await;
            }
        }
        require(item.is_shown_by(&found), || format!("a sync has succeeded without the queued {item:?}: {found:?}"))
    }

    async fn sync_file(&self, mount: &Mount, tree: &mut Vec<Item>) -> Checked {
        let item = self.write_file(mount, (self.any_directory(tree), &self.new_name()), true).await?;
        if let Err(Problem::Unsynced(finding)) = self.check_arrived(&item).await {
            return Err(Problem::Always(finding));
        }
        tree.push(item);
        Ok(())
    }

    async fn sync_tree(&self, mount: &Mount, tree: &[Item]) -> Checked {
        let before = mount.fs.late_failures().count;
        let primary = self.client.primary_of(tree[0].object.home).and_then(|node| self.cluster.nodes[node].process());
        match (self.cluster.below(3), primary.and_then(|process| Some((process.server()?, process)))) {
            (0, Some((server, process))) => {
                // As `volume sync`, which relies on the other primaries if this one has just started.
                let (sender, late) = futures::channel::oneshot::channel();
                let knows_mount = writeback::has_permit(&server.volume, mount.id);
                process.spawn(async move { drop(sender.send(writeback::drain(server.volume, true).await)) });
                if !(late.await.is_ok_and(|late| late.is_empty()) && knows_mount) {
                    return Ok(());
                }
            }
            // It would also report the failure in an earlier tree.
            (1, _) if before == 0 => mount.syncfs().await?,
            _ => mount.fsync_dir(tree[0].object).await?,
        }
        if mount.fs.late_failures().count == before {
            for item in tree.iter().rev() {
                self.check_arrived(item).await?;
            }
        }
        Ok(())
    }

    async fn remove_tree(&self, mount: &Mount, mut tree: Vec<Item>) -> Checked {
        for directory in tree.iter().filter(|item| item.kind == Kind::Directory) {
            mount.list(directory.object, true).await?;
        }
        let top = tree[0].clone();
        while let Some(item) = tree.pop() {
            // As the kernel does, to check the permissions.
            mount.stat(item.parent).await?;
            mount.change(if item.kind == Kind::Directory { rmdir(item.entry()) } else { unlink(item.entry()) }).await?;
            if item.kind == Kind::File && self.cluster.is_one_in(12) {
                return self.overtake_removal(mount, &item).await;
            }
        }
        let found = mount.look_up(top.entry()).await;
        require(found == Err(Errno::ENOENT), || format!("the mount does not see its own removal of a tree: {found:?}"))
    }

    /// Uses a name whose removal may still be on its way.
    async fn overtake_removal(&self, mount: &Mount, item: &Item) -> Checked {
        let survivor = if self.cluster.is_one_in(2) {
            let name = self.new_name();
            let new = self.find(create((self.directory, &name))).await?;
            self.client.call(rename((self.directory, &name), item.entry())).await?;
            new.gfid
        } else {
            // A client finds a file by its name, and has to wait if its directory is private.
            self.find(lookup((item.parent, "absent"))).await.ok();
            self.expects_failure.set(true);
            let written = self.client.call(write(item.object, 0, &[0xff; 64])).await;
            let is_named = self.find(Fop::GetAttr { object: item.object }).await.is_ok_and(|attr| attr.nlink == 1);
            if written.is_err() || !is_named {
                return Ok(());
            }
            item.object.gfid
        };
        let (synced, found) = (mount.fsync_dir(item.parent).await, self.find(lookup(item.entry())).await);
        let is_kept = found.is_ok_and(|attr| attr.gfid == survivor);
        let is_reported = synced.is_err() || survivor != item.object.gfid;
        match (is_kept, is_reported) {
            _ if self.cluster.manager.any_may_lose() => Ok(()),
            (false, _) => Err(Problem::Always(format!("a late removal has taken another client's {item:?}"))),
            (_, false) => Err(Problem::Always(format!("fsync does not report that {item:?} was not removed"))),
            _ => Ok(()),
        }
    }
}
