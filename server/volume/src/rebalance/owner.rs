//! Finds the dentry set of a name. After a layout change the new owner of a slot does not know its names until the sweep
//! has told it, so an operation first fetches the one name that it needs from the previous owner.
//!
//! Names are gained only through the new owner. An absence at the previous owner therefore stays true, and once the
//! name has been fetched the new owner's answer is final.

use super::calls::{Call, Reply};
use super::{Site, ask, live_sets};
use crate::namespace::lookup;
use crate::namespace::lookup::Seen;
use crate::namespace::transaction::ATTEMPTS_MAX;
use crate::{PeerCall, PeerReply, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::name::Name;
use brickfs_records::effect::{Claim, Item, Old, Place};
use brickfs_set::transactions::participant::old_of;
use brickfs_set::{Look, Stop};

/// The dentry set of a name, which knows the name when this returns. Call it before holding anything.
pub async fn owner_of(volume: &Volume, parent: Gfid, name: &Name) -> Result<SetId, Stop> {
    let (owner, former) = {
        let state = volume.lock();
        let owner = state.dentry_set(&parent, name);
        let former = state.map.previous_layout().map(|layout| layout.dentry_set(&parent, name));
        (owner, former.filter(|former| *former != owner))
    };
    if let Some(former) = former {
        // Boxed, so that the future of every name operation does not grow by this rare case.
        Box::pin(fetch(volume, (owner, former), parent, name)).await?;
    }
    Ok(owner)
}

async fn fetch(volume: &Volume, (owner, former): (SetId, SetId), parent: Gfid, name: &Name) -> Result<(), Stop> {
    // The claims of a set that was given up are lost, but every home still has its names.
    let is_lost = volume.lock().map.is_retired(former);
    for set in if is_lost { live_sets(volume) } else { vec![former] } {
        let claim = match ask(volume, set, Call::Former { place: Place::new(parent, name) }).await? {
            Reply::Name(Old::Native(gfid, _)) => Claim { gfid, home: set },
            Reply::Name(Old::Claim(claim)) if !is_lost => claim,
            Reply::Name(_) => continue,
            _ => return Err(Errno::EPROTO.into()),
        };
        if claim.home != owner {
            install(volume, owner, (parent, name), claim).await?;
        }
    }
    Ok(())
}

/// Gives the owner a claim, unless the claim is not true or the name leads to an object there already.
pub(super) async fn install(
    volume: &Volume,
    owner: SetId,
    (parent, name): (Gfid, &Name),
    claim: Claim,
) -> Result<(), Stop> {
    let place = Place::new(parent, name);
    let is_true = async |claim| lookup::is_true(volume, parent, name, claim).await;
    for _ in 0..ATTEMPTS_MAX {
        let (old, _) = lookup::see_elsewhere(volume, owner, parent, name).await?;
        match old {
            Old::Native(..) => return Ok(()),
            Old::Claim(known) if known == claim || is_true(known).await? => return Ok(()),
            Old::Claim(_) | Old::Absent => {}
        }
        // A committed rename may still have to take the name from the object.
        let items = vec![Item::Drop { place: place.clone(), gfid: claim.gfid }];
        volume.peer(claim.home, PeerCall::Await { tx: TxId([0; 16]), items }).await?;
        if !is_true(claim).await? {
            return Ok(());
        }
        if let PeerReply::Done = volume.peer(owner, PeerCall::Reclaim { place: place.clone(), old, claim }).await? {
            return Ok(());
        }
    }
    Err(Stop::UNAVAILABLE)
}

/// Makes the claims for an object's names. A name has none if the primary lacked it during a sweep and was healed later.
pub(super) async fn restore_claims(site: Site<'_>, gfid: Gfid, places: &[Place]) -> Result<(), Stop> {
    for place in places {
        let (parent, name) = (place.parent(), Name::new(place.name.clone())?);
        let (owner, claim) = (site.map().layout.dentry_set(&parent, &name), Claim { gfid: gfid.0, home: site.set });
        if owner != site.set {
            install(site.volume, owner, (parent, &name), claim).await?;
            // The name may have been removed meanwhile.
            withdraw(site.volume, owner, (parent, &name), claim).await?;
        }
    }
    Ok(())
}

/// Removes a claim from the owner if its home denies it. The owner keeps it if any of its names has changed meanwhile.
pub async fn withdraw(volume: &Volume, owner: SetId, (parent, name): (Gfid, &Name), claim: Claim) -> Result<(), Stop> {
    let place = Place::new(parent, name);
    let (old, name_changes) = lookup::see_elsewhere(volume, owner, parent, name).await?;
    if old == Old::Claim(claim)
        && let Seen::Absent(_) = lookup::confirm(volume, parent, name, claim, name_changes).await?
    {
        volume.tell(claim.home, owner, PeerCall::DropClaim { place, gfid: Gfid(claim.gfid), name_changes }).await?;
    }
    Ok(())
}

pub(super) fn answer_former(site: Site<'_>, place: &Place) -> Result<Reply, Stop> {
    let mut state = site.volume.lock();
    let engine = state.settled(site.set)?;
    // No claim here is newer than the freeze, so even after a power loss an own object does not have to wait for the scan.
    let look = match engine.native(&place.parent(), &place.name)? {
        Some(meta) if meta.home == site.set => Look::Native(meta),
        _ => engine.look_below(&place.parent(), &place.name)?,
    };
    Ok(Reply::Name(old_of(look)))
}
