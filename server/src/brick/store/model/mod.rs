//! The model store of one brick. It makes the same calls in the same order as the POSIX store, on a file system in memory.
//! So a simulator can kill the process at any call, and cut the disk's power. Link targets, access times, access ACLs and
//! full disks are not modelled.
//!
//! `disk`, `fs` and `content` are what outlives a process. The other modules follow those of `posix`, function by function.

mod apply;
mod calls;
mod condition;
pub mod content;
pub mod disk;
mod files;
mod fs;
mod handover;
mod heal;
pub mod index;
mod redo;
mod transactions;

use super::{BrickStore, DEPTH_MAX, PendingPart, Space, TouchedAt};
use crate::brick::records::effect::{Claim, Commitment, Effect, Place, Stamp, Step};
use crate::brick::records::handover::{Image, PieceReader};
use crate::brick::records::meta::{HAS_DEFAULT_ACL, Meta};
use crate::brick::records::stripe_record::marker_of;
use crate::brick::set::replication::overwrites::Overwriting;
use brickfs_common::attr::{Attr, Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use disk::{Fs, Inode, Process, SharedDisks, Spot};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

/// The parent gfid that stands for `.brickfs/limbo`.
pub const LIMBO: Gfid = Gfid([0xff; 16]);

/// The store of one brick in one process.
pub struct ModelStore {
    pub set: SetId,
    pub damage: Vec<String>,
    /// The disk lost power before this process opened it.
    pub lost_power: bool,
    /// A real directory for the replica's small record files.
    pub path: PathBuf,
    device: u64,
    disks: SharedDisks,
    process: Arc<Process>,
    /// Directories that a descriptor is kept of: reached also when their handle leads elsewhere. `None`:
    /// the cache is so small that nothing stays in it.
    dirs: Option<BTreeSet<Gfid>>,
    parked_links: BTreeMap<Gfid, u32>,
    parked_dirs: BTreeSet<Gfid>,
    /// As in the POSIX store, only those that this process has noticed.
    striped_orphans: BTreeSet<Gfid>,
    resizing: BTreeSet<Gfid>,
}

impl ModelStore {
    /// Opens a brick in a process.
    pub fn open(set: SetId, disks: SharedDisks, process: Arc<Process>, keeps_dirs: bool) -> ModelStore {
        let (device, parked): (u64, Vec<Gfid>) = {
            let disks = disks.lock();
            (disks.device(set), disks.fs(set).parked.values().copied().collect())
        };
        disks.lock().brick(set).was_opened = true;
        let lost_power = disks.lock().brick(set).lost_power;
        let dirs = keeps_dirs.then(BTreeSet::new);
        let (parked_links, parked_dirs) = (BTreeMap::new(), BTreeSet::new());
        let mut store = ModelStore {
            set,
            damage: Vec::new(),
            lost_power,
            path: PathBuf::new(),
            device,
            disks,
            process,
            dirs,
            parked_links,
            parked_dirs,
            striped_orphans: BTreeSet::new(),
            resizing: BTreeSet::new(),
        };
        for gfid in parked {
            if store.fs(|fs| fs.inodes.get(&gfid).is_some_and(|inode| inode.meta.kind != Kind::Directory)) {
                *store.parked_links.entry(gfid).or_insert(0) += 1;
            } else {
                store.parked_dirs.insert(gfid);
            }
        }
        store.fs(|fs| tracing::debug!(%set, "opens {fs:?}"));
        store.heal_limbo();
        store.heal_moved();
        store.disks.lock().change(set, Fs::clear_tmp);
        store
    }

    fn fs<R>(&self, read: impl FnOnce(&Fs) -> R) -> R {
        read(self.disks.lock().fs(self.set))
    }

    /// One changing call of the file system.
    fn call<R>(&self, change: impl FnOnce(&mut Fs) -> Result<R, Errno>) -> Result<R, Errno> {
        self.process.call()?;
        self.disks.lock().change(self.set, change)
    }

    /// Finds a directory: ENOENT if this brick has none of that gfid, or not where its handle says.
    fn dir(&mut self, gfid: &Gfid) -> Result<Gfid, Errno> {
        let (mut at, mut way) = (*gfid, Vec::new());
        loop {
            if self.parked_dirs.contains(&at) {
                return Err(Errno::ENOENT);
            }
            if at == Gfid::ROOT || at == LIMBO || self.dirs.as_ref().is_some_and(|dirs| dirs.contains(&at)) {
                break;
            }
            let spot = self.fs(|fs| fs.dir_handles.get(&at).cloned()).ok_or(Errno::ENOENT)?;
            if way.len() >= DEPTH_MAX {
                return Err(Errno::ENOENT); // handles that a crash left leading in a circle
            }
            way.push((at, spot.clone()));
            at = spot.0;
        }
        for (gfid, spot) in way.into_iter().rev() {
            let found = self.fs(|fs| fs.entries.get(&spot).copied()).ok_or(Errno::ENOENT)?;
            if found != gfid {
                return Err(Errno::ENOENT); // it has moved, which a crash has kept from its handle
            }
            self.keep_dir(&gfid);
        }
        Ok(*gfid)
    }

    fn keep_dir(&mut self, gfid: &Gfid) {
        if let Some(dirs) = &mut self.dirs {
            dirs.insert(*gfid);
        }
    }

    fn drop_dir(&mut self, gfid: &Gfid) {
        if let Some(dirs) = &mut self.dirs {
            dirs.remove(gfid);
        }
    }

    /// Moves directories by `rename`, and their handles behind them, which lie in `tmp` before.
    fn move_dirs(
        &mut self,
        dirs: &[(Gfid, &Place)],
        rename: impl FnOnce(&mut Self) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        for (gfid, to) in dirs {
            self.call(|fs| {
                fs.next_handles.insert(*gfid, (to.parent(), to.name.clone()));
                Ok(())
            })?;
        }
        let renamed = rename(self);
        for (gfid, _) in dirs {
            self.call(|fs| {
                let next = fs.next_handles.remove(gfid).filter(|_| renamed.is_ok());
                fs.dir_handles.extend(next.map(|spot| (*gfid, spot)));
                Ok(())
            })?;
        }
        renamed
    }

    /// A crash may have come between the move of a directory and that of its handle.
    fn heal_moved(&mut self) {
        for (parent, name) in self.fs(|fs| fs.next_handles.clone()).into_values() {
            // Fails on a process that is dead by now, which opens nothing any more.
            self.entry(&parent, &name).ok();
        }
    }

    /// A crash may have kept a copy's way into the limbo from its handle.
    fn heal_limbo(&mut self) {
        let in_limbo: Vec<(Spot, Gfid)> = self.fs(|fs| {
            let entries = fs.entries.iter().filter(|(spot, _)| spot.0 == LIMBO);
            entries.map(|(spot, gfid)| (spot.clone(), *gfid)).collect()
        });
        for (spot, gfid) in in_limbo {
            if self.fs(|fs| fs.dir_handles.get(&gfid) != Some(&spot)) {
                // Fails on a process that is dead by now, which opens nothing any more.
                self.put_dir_handle(&gfid, &spot.0, &spot.1).ok();
            }
        }
    }

    fn inode(&self, gfid: &Gfid) -> Result<Inode, Errno> {
        self.fs(|fs| fs.inodes.get(gfid).cloned()).ok_or(Errno::ESTALE)
    }

    fn record_of(&self, gfid: &Gfid) -> Result<Meta, Errno> {
        self.fs(|fs| fs.inodes.get(gfid).map(|inode| inode.meta.clone())).ok_or(Errno::ESTALE)
    }

    /// Links of a file that are names: neither its handle nor what is parked.
    fn names_of(&self, gfid: &Gfid) -> u32 {
        let ours = 1 + self.parked_links.get(gfid).copied().unwrap_or(0);
        self.fs(|fs| fs.links(gfid)).saturating_sub(ours)
    }

    fn heal_dir_handle(&mut self, meta: &Meta, parent: &Gfid, name: &[u8]) -> Result<(), Errno> {
        let is_kept = self.dirs.as_ref().is_some_and(|dirs| dirs.contains(&meta.gfid));
        if meta.kind != Kind::Directory || is_kept {
            return Ok(());
        }
        let spot: Spot = (*parent, name.to_vec());
        if self.fs(|fs| fs.dir_handles.get(&meta.gfid) == Some(&spot)) {
            return Ok(());
        }
        self.put_dir_handle(&meta.gfid, parent, name)
    }
}

impl BrickStore for ModelStore {
    fn device(&self) -> u64 {
        self.device
    }

    fn space(&self) -> Result<Space, Errno> {
        let bytes = 1 << 40;
        Ok(Space { total_bytes: bytes, free_bytes: bytes, available_bytes: bytes, total_inodes: 0, free_inodes: 0 })
    }

    fn flusher(&self) -> Box<dyn FnOnce() -> Result<(), Errno> + Send> {
        let (disks, process, device) = (self.disks.clone(), self.process.clone(), self.device);
        Box::new(move || {
            process.call()?;
            disks.lock().flush(device);
            Ok(())
        })
    }

    fn overwriting(&mut self, gfid: &Gfid, offset: u64, barrier: Timestamp) -> Overwriting {
        self.fs(|fs| match fs.inodes.get(gfid).filter(|inode| inode.size > offset) {
            None => Overwriting::Nothing,
            Some(inode) if inode.born.sec > barrier.sec => Overwriting::Young,
            Some(_) => Overwriting::Old,
        })
    }

    fn log_flusher(&self) -> Box<dyn FnOnce() -> Result<(), Errno> + Send> {
        let (disks, process, set) = (self.disks.clone(), self.process.clone(), self.set);
        Box::new(move || process.call().map(|()| disks.lock().sync_log(set)))
    }

    fn log_head_flusher(&mut self) -> Option<Box<dyn FnOnce() + Send>> {
        let flush = self.log_flusher();
        // It fails only in a dead process.
        Some(Box::new(move || flush().unwrap_or_default()))
    }

    fn log_is_full(&self) -> bool {
        self.disks.lock().log_is_full(self.set)
    }

    fn turn_log(&mut self, kept: &[Effect]) -> Result<(), Errno> {
        self.process.call().map(|()| self.disks.lock().turn_log(self.set, kept))
    }

    fn append(&mut self, effect: &Effect) -> Result<(), Errno> {
        self.process.call()?;
        tracing::debug!(set = %self.set, "logs {effect:?}");
        self.disks.lock().append(self.set, effect.clone());
        Ok(())
    }

    fn log_records(&self) -> Vec<Effect> {
        self.disks.lock().log(self.set)
    }

    fn apply(&mut self, step: &Step, at: &Stamp) -> Result<(), Errno> {
        self.apply_step(step, at)
    }

    fn redo(&mut self, effect: &Effect) -> Result<bool, Errno> {
        self.redo_effect(effect)
    }

    fn undo_make(&mut self, gfid: &Gfid, _kind: Kind) {
        self.drop_dir(gfid);
        let gfid = *gfid;
        // Without effect on a dead process, as it should be.
        self.call(|fs| {
            fs.handles.remove(&gfid);
            fs.dir_handles.remove(&gfid);
            if !fs.entries.values().any(|other| *other == gfid) {
                fs.inodes.remove(&gfid);
            }
            Ok(())
        })
        .ok();
    }

    fn choose_gfid(&mut self) -> Gfid {
        self.disks.lock().choose_gfid()
    }

    fn entry(&mut self, parent: &Gfid, name: &[u8]) -> Result<Option<Meta>, Errno> {
        match self.dir(parent) {
            Ok(_) => {}
            Err(Errno::ENOENT) => return Ok(None),
            Err(error) => return Err(error),
        }
        let Some(gfid) = self.fs(|fs| fs.entries.get(&(*parent, name.to_vec())).copied()) else { return Ok(None) };
        let meta = self.record_of(&gfid).expect("an entry leads to an inode");
        self.heal_dir_handle(&meta, parent, name)?;
        Ok(Some(meta))
    }

    fn meta(&mut self, gfid: &Gfid) -> Result<Meta, Errno> {
        if self.fs(|fs| fs.handles.contains(gfid) || fs.orphans.contains(gfid)) {
            return self.record_of(gfid);
        }
        match self.dir(gfid) {
            Ok(_) => self.record_of(gfid),
            Err(Errno::ENOENT) => Err(Errno::ESTALE),
            Err(error) => Err(error),
        }
    }

    fn attr(&mut self, gfid: &Gfid) -> Result<Attr, Errno> {
        let meta = self.meta(gfid)?;
        let inode = self.inode(gfid)?;
        let is_dir = meta.kind == Kind::Directory;
        let nlink = if is_dir { 2 + meta.subdirs_everywhere() } else { self.names_of(gfid) };
        Ok(Attr {
            gfid: *gfid,
            home: meta.home,
            kind: meta.kind,
            perm: inode.perm,
            uid: inode.uid,
            gid: inode.gid,
            nlink,
            size: inode.size,
            blocks: 0,
            rdev: if meta.kind == Kind::File { marker_of(meta.flags) as u32 } else { meta.rdev },
            atime: inode.mtime,
            mtime: inode.mtime,
            ctime: meta.ctime,
            btime: meta.btime,
            project: meta.project,
            has_capability: false,
            has_acl: meta.flags & HAS_DEFAULT_ACL != 0,
            change: 0,
        })
    }

    fn claim(&self, parent: &Gfid, name: &[u8]) -> Result<Option<Claim>, Errno> {
        Ok(self.fs(|fs| fs.claims.get(&(*parent, name.to_vec())).copied()))
    }

    fn has_claims(&self, dir: &Gfid) -> Result<bool, Errno> {
        Ok(self.fs(|fs| fs.claims.keys().any(|spot| spot.0 == *dir)))
    }

    fn has_dir(&mut self, gfid: &Gfid) -> Result<bool, Errno> {
        match self.dir(gfid) {
            Ok(_) => Ok(true),
            Err(Errno::ENOENT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn dir_place(&self, gfid: &Gfid) -> Result<Option<(Gfid, Vec<u8>)>, Errno> {
        Ok(self.fs(|fs| fs.dir_handles.get(gfid).cloned()))
    }

    fn link_count(&mut self, gfid: &Gfid) -> Result<u32, Errno> {
        self.meta(gfid)?;
        Ok(self.names_of(gfid))
    }

    fn default_acl(&mut self, gfid: &Gfid) -> Result<Option<Vec<u8>>, Errno> {
        self.meta(gfid)?;
        Ok(self.inode(gfid)?.xattrs.remove(fs::DEFAULT_ACL))
    }

    fn names(&mut self, gfid: &Gfid) -> Result<Vec<Vec<u8>>, Errno> {
        match self.dir(gfid) {
            Ok(dir) => Ok(self.fs(|fs| fs.names(&dir).cloned().collect())),
            Err(Errno::ENOENT) => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    fn touch_from(&mut self, gfid: &Gfid, set: SetId, touch: TouchedAt, subdirs: Option<u32>) -> Result<(), Errno> {
        self.take_touch(gfid, set, touch, subdirs)
    }

    fn image(&mut self, gfid: &Gfid) -> Result<Image, Errno> {
        self.read_image(gfid)
    }

    fn reader(&mut self, gfid: &Gfid) -> Result<PieceReader, Errno> {
        self.piece_reader(gfid)
    }

    fn claimed_names(&self, dir: &Gfid) -> Result<Vec<Vec<u8>>, Errno> {
        Ok(self.fs(|fs| fs.claims.keys().filter(|spot| spot.0 == *dir).map(|spot| spot.1.clone()).collect()))
    }

    fn pending_parts(&mut self) -> Result<Vec<PendingPart>, Errno> {
        let part = |fs: &Fs, (tx, part): &(TxId, u16), (coordinator, items, since): &(SetId, Vec<_>, _)| PendingPart {
            tx: *tx,
            part: *part,
            coordinator: *coordinator,
            items: items.clone(),
            is_finished: *part == 0 && fs.finished.contains(tx),
            since: *since,
        };
        let mut parts: Vec<_> = self.fs(|fs| fs.pending.iter().map(|(key, held)| part(fs, key, held)).collect());
        parts.sort_by_key(|part| (part.since, part.tx, part.part));
        Ok(parts)
    }

    fn commits(&mut self) -> Result<Vec<(TxId, Commitment, bool)>, Errno> {
        let commits = |fs: &Fs| fs.commits.iter().map(|(tx, (list, flushed))| (*tx, list.clone(), *flushed)).collect();
        Ok(self.fs(commits))
    }

    fn handles(&self, first: u8) -> Result<Vec<(Gfid, bool)>, Errno> {
        Ok(self.fs(|fs| {
            let files = fs.handles.iter().map(|gfid| (*gfid, false));
            let all = files.chain(fs.dir_handles.keys().map(|gfid| (*gfid, true)));
            all.filter(|(gfid, _)| gfid.0[0] == first).collect()
        }))
    }

    fn claim_parents(&self) -> Result<Vec<Gfid>, Errno> {
        let parents: BTreeSet<Gfid> = self.fs(|fs| fs.claims.keys().map(|spot| spot.0).collect());
        Ok(parents.into_iter().collect())
    }

    fn heal_file_handle(&mut self, gfid: &Gfid, _parent: &Gfid, _name: &[u8]) -> Result<(), Errno> {
        let gfid = *gfid;
        self.call(|fs| {
            fs.handles.insert(gfid);
            Ok(())
        })
    }

    fn drop_dir_handle(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        self.forget_dir(gfid)
    }

    fn drop_unfinished(&mut self, _gfid: &Gfid) -> Result<bool, Errno> {
        Ok(false) // an object of the model has its record from the first moment
    }

    fn orphans(&self) -> Result<Vec<Gfid>, Errno> {
        Ok(self.fs(|fs| fs.orphans.iter().copied().collect()))
    }

    fn is_orphan(&self, gfid: &Gfid) -> bool {
        self.fs(|fs| fs.orphans.contains(gfid))
    }

    fn note_striped_orphan(&mut self, gfid: Gfid) {
        self.striped_orphans.insert(gfid);
    }

    fn delete_orphan(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        self.striped_orphans.remove(gfid);
        let gfid = *gfid;
        self.call(|fs| {
            if fs.orphans.remove(&gfid) {
                fs.give_up(&gfid);
            }
            Ok(())
        })
    }

    fn report_damage(&mut self, line: String) {
        // Every call of a dead process fails, which is no damage.
        self.disks.lock().brick(self.set).damage.extend((!self.process.is_dead()).then(|| line.clone()));
        self.damage.push(line);
    }
}
