//! Keeps the names whose inodes or records a brick cannot read from looking deleted (PROTOCOL 34).
//!
//! As on a local file system, such a name is listed and its lookup fails. A program then reports an error for that name, still
//! reaches all others, and takes none for deleted.

use super::lookup::{self, Seen};
use crate::Volume;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::DirEntry;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::leases::LeaseKey;
use brickfs_common::name::Name;
use brickfs_records::effect::Place;
use brickfs_replication::key::Key;
use brickfs_set::leases::recalls;
use brickfs_set::{SetEngine, Stop};
use brickfs_store::unreadable::{gfid_for_name, is_damage};
use std::collections::BTreeSet;
use std::sync::Arc;

/// What one page of a listing knows once it has met an unreadable name.
pub(super) struct UnreadableNames {
    set: SetId,
    directory: Gfid,
    /// The directory's own blocks have these, so they need no inode.
    subdirectories: Arc<BTreeSet<Vec<u8>>>,
}

impl UnreadableNames {
    /// Fails if the whole disk has failed, and asks for a retry if another replica is about to take over.
    pub fn new(volume: &Volume, set: SetId, directory: Gfid) -> Result<UnreadableNames, Stop> {
        let mut state = volume.lock();
        let engine = state.set(set)?;
        engine.store().check_disk()?;
        if engine.awaits_intact_successor() {
            return Err(Stop::UNAVAILABLE);
        }
        // A mount must not answer lookups from such a listing.
        recalls::recall_key(engine, LeaseKey::Names(directory));
        Ok(UnreadableNames { set, directory, subdirectories: engine.store().subdirectory_names(&directory)? })
    }

    /// The entry for such a name. `None` if it is no name of the volume, or if another set lists it.
    pub async fn entry(&self, volume: &Volume, name: Name, cookie: u64) -> Result<Option<DirEntry>, Stop> {
        let (parent, bytes) = (self.directory, name.as_bytes());
        let is_directory = self.subdirectories.contains(bytes);
        // Any other directory without a record may be one of the volume that has lost it, so it counts.
        let may_be_foreign = !is_directory || (parent, bytes) == (Gfid::ROOT, b"lost+found");
        if may_be_foreign && volume.lock().set(self.set)?.store().is_foreign(&Key::Entry { parent, name: bytes.into() })
        {
            return Ok(None);
        }
        if is_directory {
            match self.look_elsewhere(volume, &name).await {
                Ok(Seen::Found(found)) if found.object.home != self.set => return Ok(None),
                Ok(_) => {}
                Err(Stop::Failed(error)) if is_damage(error) => {}
                Err(stop) => return Err(stop),
            }
        }
        let kind = if is_directory { Kind::Directory } else { Kind::File };
        Ok(Some(DirEntry { gfid: gfid_for_name(&parent, bytes), name, cookie, kind, attr: None }))
    }

    /// What the other sets know of a name. This brick may only have a copy of their directory under it.
    async fn look_elsewhere(&self, volume: &Volume, name: &Name) -> Result<Seen, Stop> {
        let claim = volume.lock().set(self.set)?.store().claim(&self.directory, name.as_bytes())?;
        match claim {
            Some(claim) => lookup::confirm(volume, self.directory, name, claim, 0).await,
            None => lookup::see(volume, self.directory, name, false).await,
        }
    }
}

/// Fails if a home must not deny that its object bears a name, because damage has separated the two.
pub(crate) fn check_denial(engine: &mut SetEngine, gfid: &Gfid, place: &Place) -> Result<(), Stop> {
    let (parent, name) = (place.parent(), &place.name[..]);
    // A stand-in for the directory may have lost the name, and one for the name has lost its gfid.
    engine.store().refuse_stand_in(&parent)?;
    let made_up = gfid_for_name(&parent, name);
    if engine.store().bears(&made_up, &parent, name)? {
        return Err(Errno::EIO.into());
    }
    // A sweep has made up the claim, and the name has become readable since.
    if *gfid == made_up && engine.native(&parent, name)?.is_some() {
        let path = engine.store().shown_path(&parent, name);
        engine.store().report_damage(format!("{path} was unreadable during a layout change: run a rebalance"));
        return Err(Errno::EIO.into());
    }
    Ok(())
}
