//! Deletes claims that arrive after their directory has been removed.
//!
//! `rmdir` deletes the claims that each set has in the directory. But a `Reclaim` is not part of a transaction, so it can
//! arrive later, even after its sender has given up. The home denies such a claim, but nothing would ever delete it. So a
//! set verifies its first claim in a directory of which it has no copy. That costs one background call per directory.

use super::Site;
use crate::namespace::lookup::{self, Seen};
use crate::{PeerCall, Volume};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_records::effect::{Old, Place};
use brickfs_set::{SetEngine, Stop};
use std::time::Duration;

/// After so many attempts the claims stay. They only take space.
const ATTEMPTS_MAX: usize = 120;
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The directory in which a call makes a claim, if the set has neither a copy of it nor claims in it.
pub fn unknown_parent(engine: &mut SetEngine, call: &PeerCall) -> Option<Gfid> {
    let PeerCall::Reclaim { place, .. } = call else { return None };
    let dir = place.parent();
    (engine.store().has_dir(&dir) == Ok(false) && engine.store().has_claims(&dir) == Ok(false)).then_some(dir)
}

/// Starts to verify a set's claims in a directory.
pub fn verify_later(volume: &Volume, set: SetId, dir: Gfid) {
    let background = volume.for_background();
    volume.world().spawn(Box::pin(async move {
        for _ in 0..ATTEMPTS_MAX {
            if drop_denied(Site { volume: &background, set }, dir).await == Ok(true) || !background.is_here(set) {
                return;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }));
}

/// Deletes the claims that their homes deny. True if none is left, or if one is confirmed: then the directory exists, and
/// its removal will delete the others.
async fn drop_denied(site: Site<'_>, dir: Gfid) -> Result<bool, Stop> {
    let Site { volume, set } = site;
    for name in site.with(|engine, _| Ok(engine.store().claimed_names(&dir)?))? {
        let name = Name::new(name)?;
        let (Old::Claim(claim), name_changes) = lookup::see_elsewhere(volume, set, dir, &name).await? else { continue };
        if let Seen::Found(_) = lookup::confirm(volume, dir, &name, claim, name_changes).await? {
            return Ok(true);
        }
        let (place, gfid) = (Place::new(dir, &name), Gfid(claim.gfid));
        volume.peer(set, PeerCall::DropClaim { place, gfid, name_changes }).await?;
    }
    site.with(|engine, _| Ok(!engine.store().has_claims(&dir)?))
}
