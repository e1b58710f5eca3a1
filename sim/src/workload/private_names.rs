//! Programs that work on names which nobody else uses, so that every call must succeed. A request that ran twice would fail
//! with EEXIST or ENOENT. Only a power loss on all in-sync replicas of a set may undo a change, and only an unsynced one.

use super::file::File;
use super::{NEW_FILE, fsync, make, name, object_of, rename};
use crate::client::Client;
use crate::cluster::{Cluster, Event};
use crate::manager::BLOCK_BYTES;
use crate::oracle::tree::Tree;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef, RenameFlags};
use std::cell::{Cell, RefCell};

/// The paths of the directories that both programs work in.
const PATHS: [&str; 3] = ["", "/outer", "/outer/inner"];

/// Whether an error is what a program gets after a power loss has undone its earlier changes.
pub fn is_from_loss(cluster: &Cluster, errno: Errno) -> bool {
    cluster.manager.any_may_lose() && matches!(errno, Errno::ENOENT | Errno::ESTALE | Errno::EEXIST | Errno::ENOTEMPTY)
}

/// Renames one file again and again, each time to a new name, while others read and write it.
pub struct Renamer<'a> {
    cluster: &'a Cluster,
    dirs: [ObjectRef; 3],
    file: ObjectRef,
    /// The directory of each name so far. Name `n` is `roaming{n}`.
    places: RefCell<Vec<usize>>,
    current: Cell<usize>,
    durable: Cell<usize>,
}

impl<'a> Renamer<'a> {
    pub fn new(cluster: &'a Cluster, dirs: [ObjectRef; 3], file: ObjectRef) -> Renamer<'a> {
        Renamer { cluster, dirs, file, places: RefCell::new(vec![0]), current: Cell::new(0), durable: Cell::new(0) }
    }

    fn place(&self, number: usize) -> (ObjectRef, String) {
        (self.dirs[self.places.borrow()[number]], format!("roaming{number}"))
    }

    pub async fn rename(&self, client: &Client) -> Result<(), String> {
        let (cluster, next) = (self.cluster, self.places.borrow().len());
        self.places.borrow_mut().push(cluster.below(self.dirs.len()));
        let (from, to, losses) = (self.place(self.current.get()), self.place(next), cluster.counted(Event::PowerLoss));
        match client.call(rename((from.0, &from.1), (to.0, &to.1), RenameFlags::default())).await {
            Ok(_) => self.current.set(next),
            Err(errno) if is_from_loss(cluster, errno) => return self.find(client).await,
            Err(errno) => return Err(format!("the rename of {} to {} fails: {errno}", from.1, to.1)),
        }
        let layout = &cluster.manager.map().1.layout;
        let crosses = layout.dentry_set(&from.0.gfid, &name(&from.1)) != layout.dentry_set(&to.0.gfid, &name(&to.1));
        cluster.count(Event::CrossSetRename, u64::from(crosses));
        if cluster.is_one_in(8) {
            client.call(fsync(to.0)).await.map_err(|errno| format!("the fsync of a directory fails: {errno}"))?;
            if cluster.counted(Event::PowerLoss) == losses {
                self.durable.set(next);
            }
        }
        Ok(())
    }

    /// Looks for the name that a power loss has left. It may change during the search, so only `check` judges it.
    async fn find(&self, client: &Client) -> Result<(), String> {
        let names = self.places.borrow().len();
        for number in (self.durable.get()..names).rev() {
            let (parent, text) = self.place(number);
            match client.call(Fop::Lookup { parent, name: name(&text) }).await {
                Ok(_) => {
                    self.current.set(number);
                    break;
                }
                Err(Errno::ENOENT) => {}
                Err(errno) => return Err(format!("the lookup of {text} fails: {errno}")),
            }
        }
        Ok(())
    }

    /// The file has exactly one of its names (N1).
    pub fn check(&self, tree: &Tree) -> Result<(), String> {
        let (places, current) = (self.places.borrow(), self.current.get());
        let allowed =
            if self.cluster.manager.any_may_lose() { self.durable.get()..places.len() } else { current..current + 1 };
        let is_allowed = |path: &String| allowed.clone().any(|n| *path == format!("{}/roaming{n}", PATHS[places[n]]));
        match tree.names.get(&self.file.gfid).map(Vec::as_slice) {
            Some([path]) if is_allowed(path) => Ok(()),
            names => {
                Err(format!("the renamed file {} has the names {names:?}, not one of {allowed:?} (N1)", self.file.gfid))
            }
        }
    }
}

/// A file in a directory of its own.
struct Created {
    parent: ObjectRef,
    number: u8,
    is_synced: bool,
}

/// Creates a directory with a file in it, writes the file, and then syncs it, removes it or leaves it.
pub struct Creator<'a> {
    cluster: &'a Cluster,
    dirs: [ObjectRef; 3],
    last_number: Cell<u8>,
    created: RefCell<Vec<Created>>,
}

impl<'a> Creator<'a> {
    /// Every other file is written beyond its first block.
    fn offset(number: u8) -> u64 {
        u64::from(number % 2) * BLOCK_BYTES
    }

    pub fn new(cluster: &'a Cluster, dirs: [ObjectRef; 3]) -> Creator<'a> {
        Creator { cluster, dirs, last_number: Cell::new(0), created: RefCell::default() }
    }

    pub async fn create(&self, client: &Client) -> Result<(), String> {
        // It makes several calls, so it runs less often than the other programs.
        let Some(number) = self.last_number.get().checked_add(1).filter(|_| self.cluster.is_one_in(3)) else {
            return Ok(());
        };
        self.last_number.set(number);
        match self.try_create(client, number).await {
            Err(errno) if !is_from_loss(self.cluster, errno) => Err(format!("a call in new{number} fails: {errno}")),
            _ => Ok(()),
        }
    }

    async fn try_create(&self, client: &Client, number: u8) -> Result<(), Errno> {
        let (cluster, text) = (self.cluster, format!("new{number}"));
        let (parent, losses) = (self.dirs[cluster.below(self.dirs.len())], cluster.counted(Event::PowerLoss));
        let dir = object_of(client.call(make(parent, &text, Making::Directory)).await?)?;
        let file = File::new(cluster, object_of(client.call(make(dir, "file", NEW_FILE)).await?)?);
        file.write(client, Self::offset(number), &[number], false).await?;
        if cluster.is_one_in(2) {
            client.call(Fop::Unlink { parent: dir, name: name("file") }).await?;
            return client.call(Fop::Rmdir { parent, name: name(&text) }).await.map(drop);
        }
        let syncs = cluster.is_one_in(2);
        if syncs {
            file.sync(client, Self::offset(number)).await?;
        }
        let is_synced = syncs && cluster.counted(Event::PowerLoss) == losses;
        self.created.borrow_mut().push(Created { parent, number, is_synced });
        Ok(())
    }

    /// The fsync of a file covers the directories that lead to it (PROTOCOL 35).
    pub async fn check(&self, client: &Client) -> Result<(), String> {
        let may_lose = self.cluster.manager.any_may_lose();
        for Created { parent, number, is_synced } in
            self.created.take().into_iter().filter(|it| it.is_synced || !may_lose)
        {
            let read = async {
                let dir = object_of(client.call(Fop::Lookup { parent, name: name(&format!("new{number}")) }).await?)?;
                let file = object_of(client.call(Fop::Lookup { parent: dir, name: name("file") }).await?)?;
                Ok::<_, Errno>(File::new(self.cluster, file).read(client, Self::offset(number), 1).await?.0.to_vec())
            };
            let (found, what) = (read.await, if is_synced { "synced" } else { "acknowledged" });
            if found != Ok(vec![number]) {
                return Err(format!("{what} data is lost: new{number}/file has {found:?}"));
            }
        }
        Ok(())
    }
}
