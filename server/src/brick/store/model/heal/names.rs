//! Takes over names and places directories, as `posix::copies::{entry, place}` do. Every move leads through the limbo.

use super::objects::{ObjectState, Parked};
use crate::brick::records::effect::{Claim, Place};
use crate::brick::records::meta::Meta;
use crate::brick::store::BrickStore as _;
use crate::brick::store::model::apply::unless;
use crate::brick::store::model::disk::{Inode, Spot};
use crate::brick::store::model::fs::blank_meta;
use crate::brick::store::model::{LIMBO, ModelStore};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;

fn in_limbo(gfid: &Gfid) -> Spot {
    (LIMBO, gfid.hex().into_bytes())
}

impl ModelStore {
    /// Whether the brick has a directory, parked or not.
    pub(super) fn has_any_dir(&mut self, gfid: &Gfid) -> Result<bool, Errno> {
        Ok(self.parked_dirs.contains(gfid) || self.has_dir(gfid)?)
    }

    /// Where a directory lies, unless that is the limbo.
    pub(super) fn place_of_dir(&self, gfid: &Gfid) -> Option<Spot> {
        self.fs(|fs| fs.dir_handles.get(gfid).cloned()).filter(|spot| spot.0 != LIMBO)
    }

    pub(super) fn take_entry(
        &mut self,
        parent: &Gfid,
        name: &[u8],
        object: Option<(Gfid, Kind)>,
        claim: Option<Claim>,
    ) -> Result<(), Errno> {
        let (place, spot) = (Place { parent: parent.0, name: name.to_vec() }, (*parent, name.to_vec()));
        match &claim {
            Some(claim) => self.put_claim(&place, claim)?,
            None => self.drop_claim(&place)?,
        }
        match (object, self.has_any_dir(parent)?) {
            (None, false) => Ok(()),
            (None, true) => self.take_out_physical(&spot),
            (Some((gfid, _)), false) => super::refuse(self, format!("the directory of {gfid} is missing")),
            (Some((gfid, Kind::Directory)), true) => self.put_dir_name(&gfid, &spot),
            (Some((gfid, _)), true) => self.put_file_name(gfid, spot),
        }
    }

    fn put_file_name(&mut self, gfid: Gfid, spot: Spot) -> Result<(), Errno> {
        if !self.fs(|fs| fs.has_file(&gfid)) {
            return super::refuse(self, format!("file {gfid} is missing and cannot get a name"));
        }
        if self.fs(|fs| fs.entries.get(&spot) == Some(&gfid)) {
            return Ok(());
        }
        self.take_out_physical(&spot)?;
        self.call(|fs| {
            fs.put_entry(spot, gfid);
            Ok(())
        })
    }

    fn put_dir_name(&mut self, gfid: &Gfid, spot: &Spot) -> Result<(), Errno> {
        if self.fs(|fs| fs.entries.get(spot) == Some(gfid)) {
            return self.put_dir_handle(gfid, &spot.0, &spot.1);
        }
        if !self.has_dir(gfid)? {
            return super::refuse(self, format!("directory {gfid} is missing and cannot get a name"));
        }
        self.take_out_physical(spot)?;
        self.dir_to_limbo(gfid)?;
        if self.put_dir_at(gfid, spot)? || (self.clear_way(gfid, &spot.0)? && self.put_dir_at(gfid, spot)?) {
            return Ok(());
        }
        super::refuse(self, format!("another object has the name of directory {gfid}"))
    }

    /// Creates a directory if it is missing, and puts it in its place unless something is in the way.
    pub(super) fn put_dir(&mut self, meta: &Meta, state: &ObjectState) -> Result<(), Errno> {
        let gfid = &meta.gfid;
        if *gfid == Gfid::ROOT {
            return Ok(());
        }
        self.ensure_dir(meta)?;
        if state.parked.first() != self.parked_names(gfid).first() {
            self.unpark_dir(gfid)?;
            state.parked.first().map_or(Ok(()), |name| self.park_healed_dir(gfid, *name))?;
        }
        match &state.place {
            // The handle of a parked directory says where it is given back.
            Some(spot) if !state.parked.is_empty() => self.put_dir_handle(gfid, &spot.0, &spot.1),
            wanted if !state.parked.is_empty() || *wanted == self.place_of_dir(gfid) => Ok(()),
            None => self.dir_to_limbo(gfid),
            Some(spot) => {
                self.dir_to_limbo(gfid)?;
                self.ensure_dir(&blank_meta(spot.0, Kind::Directory, self.set))?;
                self.put_dir_at(gfid, spot).map(drop)
            }
        }
    }

    /// Creates a missing directory in `tmp`, and moves it to the limbo.
    fn ensure_dir(&mut self, meta: &Meta) -> Result<(), Errno> {
        let (gfid, spot) = (meta.gfid, in_limbo(&meta.gfid));
        if self.has_any_dir(&gfid)? {
            return Ok(());
        }
        self.call(|fs| {
            fs.create(Inode::new(meta.clone(), 0o700));
            Ok(())
        })?;
        self.put_dir_handle(&gfid, &spot.0, &spot.1)?;
        self.call(|fs| {
            fs.put_entry(spot, gfid);
            Ok(())
        })?;
        self.keep_dir(&gfid);
        Ok(())
    }

    fn unpark_dir(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        let (Some(name), spot) = (self.parked_names(gfid).pop(), in_limbo(gfid)) else { return Ok(()) };
        self.unpark(name, spot.clone())?;
        self.put_dir_handle(gfid, &spot.0, &spot.1)?;
        self.parked_dirs.remove(gfid);
        Ok(())
    }

    fn park_healed_dir(&mut self, gfid: &Gfid, name: Parked) -> Result<(), Errno> {
        self.empty_out(gfid)?;
        self.dir_to_limbo(gfid)?;
        self.park(in_limbo(gfid), name)?;
        self.drop_dir(gfid);
        self.parked_dirs.insert(*gfid);
        Ok(())
    }

    /// Moves a directory from the limbo to its place. False if something is in the way.
    fn put_dir_at(&mut self, gfid: &Gfid, spot: &Spot) -> Result<bool, Errno> {
        if !self.has_any_dir(&spot.0)? {
            return Err(Errno::EIO);
        }
        self.put_dir_handle(gfid, &spot.0, &spot.1)?;
        if self.fs(|fs| fs.entries.contains_key(spot) || fs.is_within(&spot.0, gfid)) {
            return self.put_dir_handle(gfid, &LIMBO, &in_limbo(gfid).1).map(|()| false);
        }
        self.rename_call(in_limbo(gfid), spot.clone()).map(|()| true)
    }

    fn dir_to_limbo(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        match self.place_of_dir(gfid) {
            Some(spot) if self.has_any_dir(&spot.0)? => self.move_out(gfid, spot),
            Some(_) => Err(Errno::EIO),
            None => Ok(()),
        }
    }

    fn move_out(&mut self, gfid: &Gfid, from: Spot) -> Result<(), Errno> {
        self.rename_call(from, in_limbo(gfid))?;
        self.put_dir_handle(gfid, &LIMBO, &in_limbo(gfid).1)
    }

    /// Frees a physical name. A file stays by its handle, and a directory in the limbo.
    fn take_out_physical(&mut self, spot: &Spot) -> Result<(), Errno> {
        let Some(gfid) = self.fs(|fs| fs.entries.get(spot).copied()) else { return Ok(()) };
        let inode = self.inode(&gfid)?;
        if inode.meta.kind == Kind::Directory {
            return self.move_out(&gfid, spot.clone());
        }
        if !inode.is_gone && !self.fs(|fs| fs.has_file(&gfid)) {
            self.heal_file_handle(&gfid, &spot.0, &spot.1)?;
        }
        self.unlink_call(spot.clone())
    }

    fn empty_out(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        let names: Vec<Vec<u8>> = self.fs(|fs| fs.names(gfid).cloned().collect());
        names.into_iter().try_for_each(|name| self.take_out_physical(&(*gfid, name)))
    }

    pub(super) fn drop_healed_dir(&mut self, gfid: &Gfid, keeps_claims: bool) -> Result<(), Errno> {
        if !keeps_claims {
            self.clear_claims(gfid)?;
        }
        if self.has_any_dir(gfid)? {
            self.empty_out(gfid)?;
            self.unpark_dir(gfid)?;
            self.dir_to_limbo(gfid)?;
            unless(self.rmdir_call(in_limbo(gfid)), Errno::ENOENT)?;
        }
        self.forget_dir(gfid)
    }
}
