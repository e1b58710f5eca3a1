//! Files that are created without a name (O_TMPFILE). Such a file is an orphan from the start, so it is replicated,
//! striped, moved and deleted like an open file that was unlinked. Its first link makes it an ordinary file.

use super::make::{Order, choose_object};
use super::{attrs, directories};
use crate::rebalance::overflow;
use crate::{Ran, State, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_records::effect::{NOWHERE, Place, Rest, Step};
use brickfs_records::meta::IS_UNNAMED;
use brickfs_set::{Retry, Stop};
use brickfs_store::BrickStore;

/// Creates the file on the set that was asked, or redirects to one that takes new files, such as `fallback`.
pub async fn make(volume: &Volume, order: &Order<'_>, fallback: SetId) -> Ran {
    let home = order.ask.set;
    if volume.world().cluster_version() < CLUSTER_VERSION_0_3 {
        return Err(Errno::EOPNOTSUPP.into());
    }
    if home != fallback && !overflow::takes_files(&volume.lock().map, home) {
        return Err(Stop::Redirect(fallback));
    }
    if let Some(roomier) = overflow::choose(volume, home).await? {
        return Err(Stop::Redirect(roomier));
    }
    let ran = make_here(volume, order).await;
    let is_full = matches!(ran, Err(Stop::Failed(Errno::ENOSPC)));
    if is_full
        && overflow::reconsider(volume, (home, home)).await
        && let Some(roomier) = overflow::choose(volume, home).await?
    {
        return Err(Stop::Redirect(roomier));
    }
    ran
}

async fn make_here(volume: &Volume, order: &Order<'_>) -> Ran {
    let (home, asker) = (order.ask.set, order.ask.asker);
    // The file inherits from its directory.
    directories::ensure_dir(volume, home, order.parent).await?;
    let mut state = volume.lock();
    if !overflow::takes_files(&state.map, home) {
        return Err(Retry::Unavailable.into());
    }
    state.settled(home)?;
    let object = choose_object(state.set(home)?.store(), order)?;
    let (made, time) = (ObjectRef { gfid: Gfid(object.gfid), home }, state.now());
    // A step is redone only if its directory exists, and the file does not keep its own from being removed.
    let place = Place { parent: Gfid::ROOT.0, name: Vec::new() };
    state.commit(home, Some(asker), time, vec![Step::Make { place, object }], attrs::of(made))?;
    state.clients.note_open(asker, made.gfid, home);
    attrs::get_attr(&mut state, asker.request, made)
}

/// Checks that a file without a name may get one: it has never had one, and is still open.
pub fn check_link(state: &mut State, file: ObjectRef) -> Result<(), Stop> {
    if is_unnamed(state.set(file.home)?.store(), file)? && state.clients.opens().is_open(&file.gfid) {
        Ok(())
    } else {
        Err(Errno::ENOENT.into())
    }
}

/// Makes sure that an orphan never gets a name, before its parts are deleted. An opener whose lease has expired could
/// otherwise come back and publish a file with missing parts. EBUSY if it has a name by now.
pub fn forbid_link(state: &mut State, file: ObjectRef) -> Result<(), Stop> {
    if !state.set(file.home)?.disk().is_orphan(&file.gfid) {
        return Err(Errno::EBUSY.into());
    }
    if is_unnamed(state.set(file.home)?.store(), file)? {
        let (unlink, time) = (Step::Unlink { gfid: file.gfid.0, place: NOWHERE, rest: Rest::Orphan }, state.now());
        state.commit(file.home, None, time, vec![unlink], Default::default())?;
    }
    Ok(())
}

fn is_unnamed(store: &mut dyn BrickStore, file: ObjectRef) -> Result<bool, Stop> {
    Ok(store.meta(&file.gfid)?.flags & IS_UNNAMED != 0)
}
