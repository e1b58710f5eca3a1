//! Reads and takes over objects and transaction records, as `posix::copies::{object, tx}` do.

use crate::brick::records::effect::{Commitment, Item};
use crate::brick::records::handover::Image;
use crate::brick::records::meta::{Meta, Position};
use crate::brick::store::files::DataFile as _;
use crate::brick::store::model::ModelStore;
use crate::brick::store::model::disk::{Fs, Inode, Spot};
use crate::brick::store::model::files;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use serde::{Deserialize, Serialize};

/// A name below `parked`.
pub type Parked = (TxId, usize);

/// An object without its data and entries.
#[derive(Debug, Serialize, Deserialize)]
pub struct ObjectState {
    pub image: Image,
    pub is_orphan: bool,
    /// Where a directory lies. `None` in the limbo.
    pub place: Option<Spot>,
    pub parked: Vec<Parked>,
}

/// The records of a transaction.
#[derive(PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TxState {
    parts: Vec<(SetId, Vec<Item>, Position)>,
    is_finished: bool,
    commit: Option<(Commitment, bool)>,
}

impl ModelStore {
    /// The inode of an object, also of a parked directory.
    pub(super) fn reach(&mut self, gfid: &Gfid) -> Result<Option<Inode>, Errno> {
        let is_here = self.fs(|fs| fs.has_file(gfid)) || self.has_any_dir(gfid)?;
        Ok(self.inode(gfid).ok().filter(|_| is_here))
    }

    pub(super) fn parked_names(&self, gfid: &Gfid) -> Vec<Parked> {
        self.fs(|fs| fs.parked.iter().filter(|(_, other)| *other == gfid).map(|(name, _)| *name).collect())
    }

    pub(in crate::brick::store::model) fn read_object(&mut self, gfid: &Gfid) -> Result<Option<ObjectState>, Errno> {
        let Some(Inode { meta, perm, uid, gid, mtime, size, xattrs, .. }) = self.reach(gfid)? else { return Ok(None) };
        let (record, target, xattrs) = (meta.encode(), Vec::new(), xattrs.into_iter().collect());
        Ok(Some(ObjectState {
            image: Image { record, perm, uid, gid, size, atime: mtime, mtime, target, xattrs },
            is_orphan: self.fs(|fs| fs.orphans.contains(gfid)),
            place: self.place_of_dir(gfid),
            parked: self.parked_names(gfid),
        }))
    }

    pub(super) fn put_object(&mut self, state: &ObjectState) -> Result<(), Errno> {
        let meta = Meta::decode(&state.image.record).map_err(|_| Errno::EPROTO)?;
        match meta.kind {
            Kind::Directory => self.put_dir(&meta, state)?,
            _ => self.put_file(&meta, state)?,
        }
        self.settle_attributes(meta, &state.image)
    }

    fn put_file(&mut self, meta: &Meta, state: &ObjectState) -> Result<(), Errno> {
        let gfid = meta.gfid;
        if !self.fs(|fs| fs.has_file(&gfid)) {
            self.call(|fs| {
                fs.create(Inode::new(meta.clone(), 0o600));
                Ok(fs.handles.insert(gfid))
            })?;
        }
        if self.fs(|fs| fs.orphans.contains(&gfid)) != state.is_orphan {
            self.call(|fs| {
                fs.touch(&gfid);
                let Fs { handles, orphans, .. } = fs;
                let (from, to) = if state.is_orphan { (handles, orphans) } else { (orphans, handles) };
                from.remove(&gfid);
                Ok(to.insert(gfid))
            })?;
        }
        self.settle_parked_links(gfid, &state.parked)
    }

    fn settle_parked_links(&mut self, gfid: Gfid, wanted: &[Parked]) -> Result<(), Errno> {
        let here = self.parked_names(&gfid);
        for name in wanted.iter().filter(|name| !here.contains(name)) {
            self.call(|fs| Ok(fs.parked.insert(*name, gfid)))?;
        }
        for name in here.iter().filter(|name| !wanted.contains(name)) {
            self.call(|fs| Ok(fs.parked.remove(name)))?;
        }
        match wanted.len() {
            0 => self.parked_links.remove(&gfid),
            count => self.parked_links.insert(gfid, count as u32),
        };
        Ok(())
    }

    /// Sets the size, then the other attributes, then the record.
    pub(in crate::brick::store::model) fn settle_attributes(&mut self, meta: Meta, image: &Image) -> Result<(), Errno> {
        let gfid = meta.gfid;
        if meta.kind == Kind::File && self.inode(&gfid)?.size != image.size {
            files::open(self, &gfid)?.truncate(image.size)?;
        }
        self.change_inode(&gfid, |inode| {
            (inode.perm, inode.uid, inode.gid) = (image.perm, image.uid, image.gid);
            inode.xattrs = image.xattrs.iter().cloned().collect();
        })?;
        self.change_inode(&gfid, |inode| (inode.meta, inode.mtime) = (meta, image.mtime))
    }

    /// Names that a file still has here are taken out later.
    pub(super) fn drop_object(&mut self, gfid: &Gfid, keeps_claims: bool) -> Result<(), Errno> {
        if !self.fs(|fs| fs.has_file(gfid)) {
            return self.drop_healed_dir(gfid, keeps_claims);
        }
        self.settle_parked_links(*gfid, &[])?;
        self.change_inode(gfid, |inode| inode.is_gone = true)?;
        self.call(|fs| {
            fs.handles.remove(gfid);
            fs.orphans.remove(gfid);
            fs.drop_if_unlinked(gfid);
            Ok(())
        })
    }

    pub(super) fn read_tx(&self, gfid: &Gfid) -> TxState {
        let tx = TxId(gfid.0);
        self.fs(|fs| TxState {
            parts: (0..u16::MAX).map_while(|part| fs.pending.get(&(tx, part)).cloned()).collect(),
            is_finished: fs.finished.contains(&tx),
            commit: fs.commits.get(&tx).cloned(),
        })
    }

    pub(super) fn take_tx(&mut self, gfid: &Gfid, wanted: TxState) -> Result<(), Errno> {
        let tx = TxId(gfid.0);
        if self.read_tx(gfid) == wanted {
            return Ok(());
        }
        self.call(|fs| {
            fs.pending.retain(|(other, _), _| *other != tx);
            fs.pending.extend((0..).map(|part| (tx, part)).zip(wanted.parts));
            fs.finished.remove(&tx);
            fs.finished.extend(wanted.is_finished.then_some(tx));
            fs.commits.remove(&tx);
            fs.commits.extend(wanted.commit.map(|commit| (tx, commit)));
            Ok(())
        })
    }
}
