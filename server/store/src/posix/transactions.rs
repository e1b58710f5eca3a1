//! Applies the steps of transactions between sets (PROTOCOL 5, 6, 8). Names and directories that a transaction removes are
//! parked until it can no longer be undone. `tx_records` stores the transaction records, and `claims` the claims.

use super::apply::unless;
use super::copies::handover;
use super::dirs::limbo_gfid;
use super::{PosixStore, errno, own_names};
use crate::BrickStore as _;
use crate::fs;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, TxId};
use brickfs_records::effect::{Item, Old, Place, Rest, Stamp, Step};
use rustix::fs::AtFlags;
use rustix::io::Errno as Sys;

/// How `Finish` goes about one item.
struct Finishing<'a> {
    tx: &'a TxId,
    is_parked: bool,
    at: &'a Stamp,
}

impl Finishing<'_> {
    fn parked_name(&self, index: usize) -> String {
        parked_name(self.tx, index)
    }
}

fn parked_name(tx: &TxId, index: usize) -> String {
    format!("{}-{index}", tx.hex())
}

impl PosixStore {
    pub(super) fn apply_transaction(&mut self, step: &Step, at: &Stamp) -> Result<(), Errno> {
        match step {
            Step::DropClaim { place, gfid } => match self.claim(&place.parent(), &place.name)? {
                Some(claim) if claim.gfid == *gfid => self.claims.remove(place),
                _ => Ok(()),
            },
            Step::Prepare { tx, part, coordinator, items } => {
                self.tx_records.prepare(tx, *part, *coordinator, items, at.position)
            }
            Step::Finish { tx, is_committed, items, rests, parts, is_parked } => {
                let how = Finishing { tx, is_parked: *is_parked, at };
                for (index, item) in items.iter().enumerate() {
                    if *is_committed {
                        // The coordinator has set the directories' times, and a program may have changed them since.
                        let (parents, rest) = (self.changed_parents(item)?, rests.get(index).copied().flatten());
                        handover::keeping_mtimes(self, &parents, |store| store.finish_item(&how, index, item, rest))?;
                    } else {
                        self.undo_item(&how, index, item)?;
                    }
                }
                if *is_parked { self.tx_records.mark_finished(tx) } else { self.tx_records.drop_pending(tx, *parts) }
            }
            Step::Release { tx, parts, parked } => {
                for (index, gfid, rest) in parked {
                    self.release_parked(tx, usize::from(*index), Gfid(*gfid), *rest, at)?;
                }
                self.tx_records.drop_pending(tx, *parts)
            }
            Step::Commit { tx, commitment } => self.tx_records.commit(tx, commitment),
            Step::Flushed { tx } => self.tx_records.mark_flushed(tx),
            Step::Forget { tx } => self.tx_records.forget(tx),
            _ => Err(Errno::EIO),
        }
    }

    /// The directories whose physical entries `finish_item` changes.
    fn changed_parents(&self, item: &Item) -> Result<Vec<Gfid>, Errno> {
        Ok(match item {
            Item::Name { place, old: Old::Native(..), .. } | Item::Drop { place, .. } => vec![place.parent()],
            Item::Move { from, to, .. } => vec![from.parent(), to.parent()],
            Item::Close { gfid } => {
                let parent = self.dir_place(&Gfid(*gfid))?.map(|(parent, _)| parent);
                parent.filter(|parent| *parent != limbo_gfid()).into_iter().collect()
            }
            Item::Name { .. } | Item::Handover { .. } => Vec::new(),
        })
    }

    fn finish_item(&mut self, how: &Finishing<'_>, index: usize, item: &Item, rest: Option<Rest>) -> Result<(), Errno> {
        match item {
            Item::Name { place, new, old } => {
                match old {
                    Old::Native(_, Kind::Directory) | Old::Absent | Old::Claim(_) => {}
                    Old::Native(gfid, _) => self.take_name(how, index, Gfid(*gfid), place, rest)?,
                }
                match new {
                    Some(claim) => self.claims.put(place, claim),
                    None => self.claims.remove(place),
                }
            }
            Item::Drop { place, gfid } => self.take_name(how, index, Gfid(*gfid), place, rest),
            Item::Move { gfid, from, to } => self.move_name(Gfid(*gfid), from, to, None, how.at),
            Item::Close { gfid } if how.is_parked => self.park_dir(how, index, Gfid(*gfid)),
            Item::Close { gfid } => self.remove_dir(Gfid(*gfid)),
            Item::Handover { .. } => Ok(()),
        }
    }

    /// Takes a file's name away; parked it can be given back.
    fn take_name(
        &mut self,
        how: &Finishing<'_>,
        index: usize,
        gfid: Gfid,
        place: &Place,
        rest: Option<Rest>,
    ) -> Result<(), Errno> {
        if !how.is_parked {
            return self.unlink(gfid, place, rest.unwrap_or(Rest::Linked), how.at);
        }
        if self.bears(&gfid, &place.parent(), &place.name)? {
            let parent = self.dir(&place.parent())?;
            self.seen.clear();
            // The name may be back after a restart, and parked still: rename(2) leaves two links of one file alone.
            if self.parked_links.contains_key(&gfid)
                && fs::unlinkat(&self.parked, how.parked_name(index), AtFlags::empty()).is_ok()
            {
                self.uncount_parked(&gfid);
            }
            fs::renameat(&parent, &place.name[..], &self.parked, how.parked_name(index)).map_err(errno)?;
            *self.parked_links.entry(gfid).or_insert(0) += 1;
        }
        self.mark(&gfid, how.at)
    }

    fn park_dir(&mut self, how: &Finishing<'_>, index: usize, gfid: Gfid) -> Result<(), Errno> {
        let Some((parent, name)) = self.dir_place(&gfid)? else { return Ok(()) };
        self.clear_copies_below(&gfid)?;
        let parent_dir = match self.physical_dir(&parent) {
            // A power loss has kept the parking but not its record, and the parent has been removed since.
            Err(Errno::ENOENT) if self.parked_dirs.contains(&gfid) => return Ok(()),
            found => found?,
        };
        let parked = how.parked_name(index);
        self.seen.clear();
        unless(fs::renameat(&parent_dir, &name[..], &self.parked, parked.as_str()), Sys::NOENT)?;
        self.dirs.pop(&gfid);
        self.metas.pop(&gfid);
        self.parked_dirs.insert(gfid);
        Ok(())
    }

    fn undo_item(&mut self, how: &Finishing<'_>, index: usize, item: &Item) -> Result<(), Errno> {
        match item {
            Item::Name { place, new, old } => {
                match old {
                    Old::Native(gfid, _) => self.give_back(how, index, Gfid(*gfid), place)?,
                    Old::Absent | Old::Claim(_) => {}
                }
                match (old, new) {
                    (Old::Claim(claim), _) => self.claims.put(place, claim),
                    (_, Some(claim)) if self.claim(&place.parent(), &place.name)? == Some(*claim) => {
                        self.claims.remove(place)
                    }
                    _ => Ok(()),
                }
            }
            Item::Drop { place, gfid } => self.give_back(how, index, Gfid(*gfid), place),
            Item::Move { gfid, from, to } if self.bears(&Gfid(*gfid), &to.parent(), &to.name)? => {
                self.move_name(Gfid(*gfid), to, from, None, how.at)
            }
            Item::Move { .. } | Item::Handover { .. } => Ok(()),
            Item::Close { gfid } => {
                let Some((parent, name)) = self.place_to_restore(&Gfid(*gfid))? else { return Ok(()) };
                if parent != limbo_gfid() {
                    self.free_name(&Place { parent: parent.0, name: name.clone() }, Some(Gfid(*gfid)))?;
                }
                let parent_dir = self.physical_dir(&parent)?;
                self.seen.clear();
                unless(fs::renameat(&self.parked, how.parked_name(index), &parent_dir, &name[..]), Sys::NOENT)?;
                self.parked_dirs.remove(&Gfid(*gfid));
                Ok(())
            }
        }
    }

    /// Where a parked directory is restored: to its old place, or to the limbo if a later removal of its parent has
    /// survived the power loss that undid its own.
    fn place_to_restore(&mut self, gfid: &Gfid) -> Result<Option<(Gfid, Vec<u8>)>, Errno> {
        let Some((parent, name)) = self.dir_place(gfid)? else { return Ok(None) };
        let has_parent = parent == limbo_gfid() || self.parked_dirs.contains(&parent) || self.has_dir(&parent)?;
        if has_parent || !self.parked_dirs.contains(gfid) {
            return Ok(Some((parent, name)));
        }
        let name = gfid.hex().into_bytes();
        self.put_dir_handle(gfid, &limbo_gfid(), &name)?;
        Ok(Some((limbo_gfid(), name)))
    }

    fn give_back(&mut self, how: &Finishing<'_>, index: usize, gfid: Gfid, place: &Place) -> Result<(), Errno> {
        self.free_name(place, Some(gfid))?;
        let parent = self.dir(&place.parent())?;
        self.seen.clear();
        match fs::renameat(&self.parked, how.parked_name(index), &parent, &place.name[..]) {
            Ok(()) => {
                // Where the name was back already, rename(2) has left both links.
                unless(fs::unlinkat(&self.parked, how.parked_name(index), AtFlags::empty()), Sys::NOENT)?;
                self.uncount_parked(&gfid);
            }
            Err(Sys::NOENT) => {} // it was never taken
            Err(error) => return Err(errno(error)),
        }
        Ok(())
    }

    fn uncount_parked(&mut self, gfid: &Gfid) {
        if let Some(count) = self.parked_links.get_mut(gfid) {
            *count -= 1;
            if *count == 0 {
                self.parked_links.remove(gfid);
            }
        }
    }

    fn release_parked(
        &mut self,
        tx: &TxId,
        index: usize,
        gfid: Gfid,
        rest: Option<Rest>,
        at: &Stamp,
    ) -> Result<(), Errno> {
        let name = parked_name(tx, index);
        let Some(rest) = rest else {
            unless(fs::unlinkat(&self.parked, name, AtFlags::REMOVEDIR), Sys::NOENT)?;
            self.parked_dirs.remove(&gfid);
            self.claims.clear(&gfid)?;
            return self.forget_dir(&gfid);
        };
        match fs::unlinkat(&self.parked, name, AtFlags::empty()) {
            Ok(()) => self.uncount_parked(&gfid),
            Err(Sys::NOENT) => {}
            Err(error) => return Err(errno(error)),
        }
        self.settle_rest(&gfid, rest, at)
    }

    /// What an earlier process has parked.
    pub(super) fn count_parked_links(&mut self) -> Result<(), Errno> {
        for name in own_names(&self.parked)? {
            let path = super::proc_path(&self.parked, &name);
            let meta = match self.read_meta_at(&path) {
                Ok(meta) => meta,
                Err(super::ReadError::Errno(error)) => return Err(error),
                Err(super::ReadError::Damaged(problem)) => {
                    self.report_damage(format!("parked object {}: {problem}", name.escape_ascii()));
                    continue;
                }
            };
            match meta {
                Some(meta) if meta.kind == Kind::Directory => drop(self.parked_dirs.insert(meta.gfid)),
                Some(meta) => *self.parked_links.entry(meta.gfid).or_insert(0) += 1,
                None => {}
            }
        }
        Ok(())
    }
}
