//! Creates hard links: one effect at the file's home, and a claim if the new name belongs to another set (N3, N5;
//! PROTOCOL 5, 6).

use super::lookup::Seen;
use super::rename::name_item;
use super::transaction::{ATTEMPTS_MAX, NotPrepared, Tx};
use super::{directories, lookup, transaction, unnamed};
use crate::rebalance::owner::owner_of;
use crate::{Ask, Ran, Volume, known};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use brickfs_common::name::Name;
use brickfs_records::effect::{Claim, Effect, Item, Old, Outcome, Place, Step};
use brickfs_set::Retry;
use brickfs_set::transactions::{participant, power_loss};

/// Most names that a file gets: the least of the local file systems that we know (ext4), less the handle.
const LINK_MAX: u32 = 64_999;

pub async fn link(volume: &Volume, ask: Ask, object: ObjectRef, new_parent: ObjectRef, new_name: &Name) -> Ran {
    if new_parent.gfid == Gfid::ROOT && new_name.is_reserved_in_root() {
        return Err(Errno::EPERM.into());
    }
    lookup::check_asked(volume, &ask, object.home)?;
    for attempt in 0..ATTEMPTS_MAX {
        directories::ensure_dir(volume, object.home, new_parent).await?;
        let mut tx = transaction::begin(volume, object.home, attempt)?;
        if let Err(why) = prepare_link(volume, &mut tx, object, new_parent, new_name).await {
            transaction::abort_and_wait(volume, tx, why).await?;
            continue;
        }
        let id = tx.id;
        let effect = match commit_link(volume, &ask, &tx, object, new_parent, new_name) {
            Ok(Some(effect)) => effect,
            Ok(None) => {
                transaction::abort(volume, tx).await;
                continue;
            }
            Err(why) => {
                transaction::abort_and_wait(volume, tx, why).await?;
                continue;
            }
        };
        transaction::finish(volume, object.home, id).await;
        let fresh = directories::send_touches(volume, object.home, &effect).await;
        return Ok(volume.reply_names(&ask, Some(object), new_parent, None, &fresh).await);
    }
    Err(Retry::Unavailable.into())
}

/// Holds the new name, which must not exist.
async fn prepare_link(
    volume: &Volume,
    tx: &mut Tx,
    object: ObjectRef,
    new_parent: ObjectRef,
    new_name: &Name,
) -> Result<(), NotPrepared> {
    let dentry_set = owner_of(volume, new_parent.gfid, new_name).await?;
    let claim = Claim { gfid: object.gfid.0, home: object.home };
    let new = (dentry_set != object.home).then_some(claim);
    let item = name_item(Place::new(new_parent.gfid, new_name), new);
    let is_free = match transaction::hold_names(volume, tx, vec![(dentry_set, item)]).await?[0] {
        Old::Absent => true,
        Old::Native(..) => false,
        Old::Claim(claim) => {
            matches!(lookup::confirm(volume, new_parent.gfid, new_name, claim, 0).await?, Seen::Absent(_))
        }
    };
    if !is_free {
        return Err(Errno::EEXIST.into());
    }
    let there = volume.lock().set(object.home)?.native(&new_parent.gfid, new_name.as_bytes())?;
    if there.is_some() {
        // A directory that its home has lost with the power lives on in copies, until these are found.
        lookup::directory(volume, new_parent).await?;
    }
    Ok(())
}

/// `None`: the new directory is being closed here; start anew.
fn commit_link(
    volume: &Volume,
    ask: &Ask,
    tx: &Tx,
    object: ObjectRef,
    new_parent: ObjectRef,
    new_name: &Name,
) -> Result<Option<Effect>, NotPrepared> {
    let mut state = volume.lock();
    let time = state.now();
    let engine = state.set(object.home)?;
    if engine.store().meta(&object.gfid)?.kind == Kind::Directory {
        return Err(Errno::EPERM.into());
    }
    match engine.store().link_count(&object.gfid)? {
        0 => unnamed::check_link(&mut state, object)?,
        LINK_MAX.. => return Err(Errno::EMLINK.into()),
        _ => {}
    }
    let engine = state.set(object.home)?;
    if !matches!(engine.takes_entries(&new_parent.gfid)?, Ok(true)) {
        return Ok(None);
    }
    let place = Place::new(new_parent.gfid, new_name);
    if let Some(gfid) = participant::awaited_at(engine, &tx.id, &place, Some(object.gfid)) {
        return Err(NotPrepared::Busy(object.home, vec![Item::Drop { place, gfid }]));
    }
    power_loss::check_way(engine, &place, &[])?;
    let mut steps = vec![Step::Link { gfid: object.gfid.0, place: Place::new(new_parent.gfid, new_name) }];
    steps.extend(engine.touch_steps(&[(new_parent.gfid, 0)])?);
    let outcome = Outcome { object: known(object), parent: known(new_parent), ..Outcome::default() };
    Ok(Some(transaction::commit_tx(&mut state, tx, ask.asker, time, steps, outcome)?))
}
