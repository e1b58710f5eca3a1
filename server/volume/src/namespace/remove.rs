//! Removes names. unlink is one effect at the file's home. rmdir is a transaction with every set that has a copy of the
//! directory (N3; PROTOCOL 6, 9).

use super::lookup::Found;
use super::transaction::{ATTEMPTS_MAX, NotPrepared, Tx};
use super::{directories, lookup, transaction};
use crate::rebalance::owner::owner_of;
use crate::sessions::writeback;
use crate::{Ask, PeerCall, Ran, Volume, known};
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{FopReply, ObjectRef};
use brickfs_common::name::Name;
use brickfs_records::effect::{Claim, Effect, Item, Old, Outcome, Place, Rest, Step};
use brickfs_set::transactions::outcome;
use brickfs_set::{Retry, Stop};
use futures::future::join;

pub async fn unlink(volume: &Volume, ask: Ask, parent: ObjectRef, name: &Name) -> Ran {
    for _ in 0..ATTEMPTS_MAX {
        let found = lookup::find_for_change(volume, &ask, parent, name).await?;
        writeback::check_same(&ask, found.object)?;
        if found.kind == Kind::Directory {
            return Err(Errno::EISDIR.into());
        }
        // Who has a FIFO or a device open has not told the brick, and goes on seeing it.
        let is_special = !matches!(found.kind, Kind::File | Kind::Symlink);
        let last = if is_special { volume.attr_of(found.object).await } else { None };
        let Some(effect) = try_unlink(volume, &ask, parent, name, &found)? else { continue };
        let home = found.object.home;
        let ((), fresh) =
            join(drop_claim_of(volume, &found, parent, name), directories::send_touches(volume, home, &effect)).await;
        let is_gone = matches!(effect.steps.first(), Some(Step::Unlink { rest: Rest::Gone, .. }));
        let attr =
            if is_gone { last.map(|attr| Attr { nlink: 0, ..attr }) } else { volume.attr_of(found.object).await };
        let reply = volume.reply_names(&ask, None, parent, None, &fresh).await;
        return Ok(FopReply { attr, ..reply });
    }
    Err(Retry::Unavailable.into())
}

/// `None`: the file lost the name to somebody else meanwhile.
fn try_unlink(
    volume: &Volume,
    ask: &Ask,
    parent: ObjectRef,
    name: &Name,
    found: &Found,
) -> Result<Option<Effect>, Stop> {
    let home = found.object.home;
    let mut state = volume.lock();
    let context = state.peer_context();
    let engine = state.settled(home)?;
    let gfid = found.object.gfid;
    let is_moved = engine.held().mover(&gfid, &Place::new(parent.gfid, name)).is_some();
    if is_moved || !engine.store().bears(&gfid, &parent.gfid, name.as_bytes())? {
        return Ok(None);
    }
    writeback::check_unused(&mut state, ask, found.object)?;
    let engine = state.set(home)?;
    let rest = outcome::rest_without(engine, &context, &gfid)?;
    let mut steps = vec![Step::Unlink { gfid: gfid.0, place: Place::new(parent.gfid, name), rest }];
    steps.extend(engine.touch_steps(&[(parent.gfid, 0)])?);
    let outcome = Outcome { object: known(found.object), parent: known(parent), ..Outcome::default() };
    Ok(Some(state.commit(home, Some(ask.asker), context.now, steps, outcome)?))
}

/// The claim of a name that its object has lost; denied by the home from now on, so that it may stay
/// where it cannot be removed now.
pub async fn drop_claim_of(volume: &Volume, found: &Found, parent: ObjectRef, name: &Name) {
    if found.claim.is_none() {
        return;
    }
    let set = volume.lock().dentry_set(&parent.gfid, name);
    let drop = PeerCall::DropClaim {
        place: Place::new(parent.gfid, name),
        gfid: found.object.gfid,
        name_changes: found.name_changes,
    };
    if let Err(error) = volume.tell(found.object.home, set, drop).await {
        tracing::info!(%set, "a stale claim remains until its name is reused: {error}");
    }
}

pub async fn rmdir(volume: &Volume, ask: Ask, parent: ObjectRef, name: &Name) -> Ran {
    for attempt in 0..ATTEMPTS_MAX {
        let found = lookup::find_for_change(volume, &ask, parent, name).await?;
        writeback::check_same(&ask, found.object)?;
        writeback::check_shared(volume, &ask, found.object.gfid)?;
        if found.kind != Kind::Directory {
            return Err(Errno::ENOTDIR.into());
        }
        let mut tx = transaction::begin(volume, found.object.home, attempt)?;
        if let Err(why) = prepare_rmdir(volume, &mut tx, parent, name, &found).await {
            transaction::abort_and_wait(volume, tx, why).await?;
            continue;
        }
        let id = tx.id;
        // Who still has it open goes on seeing it.
        let last = volume.attr_of(found.object).await.map(|attr| Attr { nlink: 0, ..attr });
        let effect = match commit_rmdir(volume, &ask, &tx, parent, name, &found) {
            Ok(effect) => effect,
            Err(error) => {
                transaction::abort(volume, tx).await;
                return Err(error);
            }
        };
        transaction::finish(volume, found.object.home, id).await;
        let fresh = directories::send_touches(volume, found.object.home, &effect).await;
        let reply = volume.reply_names(&ask, None, parent, None, &fresh).await;
        return Ok(FopReply { attr: last, ..reply });
    }
    Err(Retry::Unavailable.into())
}

/// Holds the name and closes the directory everywhere.
async fn prepare_rmdir(
    volume: &Volume,
    tx: &mut Tx,
    parent: ObjectRef,
    name: &Name,
    found: &Found,
) -> Result<(), NotPrepared> {
    let dir = found.object;
    let dentry_set = owner_of(volume, parent.gfid, name).await?;
    let item = super::rename::name_item(Place::new(parent.gfid, name), None);
    match transaction::hold_names(volume, tx, vec![(dentry_set, item)]).await?[0] {
        Old::Native(gfid, _) if gfid == dir.gfid.0 && dentry_set == dir.home => {}
        Old::Claim(claim) if claim == (Claim { gfid: dir.gfid.0, home: dir.home }) => {}
        // The name has changed since it was looked up.
        _ => return Err(NotPrepared::Busy(dentry_set, Vec::new())),
    }
    transaction::prepare(volume, tx, dir.home, vec![Item::Close { gfid: dir.gfid.0 }], false).await?;
    transaction::close_copies(volume, tx, dir.gfid, dir.home).await
}

fn commit_rmdir(
    volume: &Volume,
    ask: &Ask,
    tx: &Tx,
    parent: ObjectRef,
    name: &Name,
    found: &Found,
) -> Result<Effect, Stop> {
    let dir = found.object;
    let mut state = volume.lock();
    let time = state.now();
    let engine = state.set(dir.home)?;
    if !engine.store().bears(&dir.gfid, &parent.gfid, name.as_bytes())? {
        return Err(Errno::ENOENT.into());
    }
    let mut steps = vec![Step::RemoveDir { gfid: dir.gfid.0 }];
    steps.extend(engine.name_for_heal(Place::new(parent.gfid, name), dir.gfid));
    steps.extend(engine.touch_steps(&[(parent.gfid, -1)])?);
    let outcome = Outcome { object: None, parent: known(parent), ..Outcome::default() };
    transaction::commit_tx(&mut state, tx, ask.asker, time, steps, outcome)
}
