//! Answers a mount that resolves a file handle: is this set the home of the object with an inode number?
//!
//! The mount reports ESTALE if all sets say no, and NFS clients take that as final. A set that is not sure asks for a retry.

use crate::request::{Ask, Ran};
use crate::{Volume, done};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::file_handles::{self, Located};
use brickfs_common::fop::{FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_set::{SetEngine, Stop};
use brickfs_store::InodeSearch;

/// Runs a query on the set that it addresses.
pub fn find_inode(volume: &Volume, ask: &Ask, ino: u64) -> Ran {
    let mut state = volume.lock();
    let root_home = state.map.root_home;
    let engine = state.settled(ask.set)?;
    // A file that is moving here may have left its source and have no handle yet.
    if engine.held().objects().any(|gfid| gfid.ino() == ino && engine.held().brings(&gfid)) {
        return Err(Stop::UNAVAILABLE);
    }
    let gfids = match engine.store().find_inode(ino)? {
        InodeSearch::Complete(gfids) => gfids,
        InodeSearch::Scanning => return Err(Stop::UNAVAILABLE),
        InodeSearch::NeedsScan(scan) => {
            drop(state);
            volume.world().run_apart("inode-index", Box::pin(async move { scan() }));
            return Err(Stop::UNAVAILABLE);
        }
    };
    let located = gfids.into_iter().find_map(|gfid| locate(engine, root_home, gfid).transpose()).transpose()?;
    Ok(FopReply { result: Ok(file_handles::encode(located)), ..done(ask.asker.request) })
}

/// `None` for a directory copy, a stripe part, and a handle that a deleted object has left behind.
fn locate(engine: &mut SetEngine, root_home: SetId, gfid: Gfid) -> Result<Option<Located>, Stop> {
    if engine.transit().may_have_left(&gfid) {
        return Err(Stop::UNAVAILABLE);
    }
    let object = ObjectRef { gfid, home: engine.id() };
    let attr = match engine.store().attr(&gfid) {
        Ok(attr) if attr.home == object.home && attr.nlink > 0 => attr,
        Ok(_) | Err(Errno::ESTALE | Errno::ENOENT) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    if attr.kind != Kind::Directory {
        return Ok(Some(Located { object, place: None }));
    }
    // An exchange may already have given the directory another name.
    if engine.held().moves(&gfid).is_some() {
        return Err(Stop::UNAVAILABLE);
    }
    let (parent, name) = engine.store().dir_place(&gfid)?.ok_or(Stop::UNAVAILABLE)?;
    let home = if parent == Gfid::ROOT { root_home } else { engine.store().meta(&parent)?.home };
    Ok(Some(Located { object, place: Some((ObjectRef { gfid: parent, home }, Name::new(name)?)) }))
}
