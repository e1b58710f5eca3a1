//! Handles effects that meet an edit which was made directly on a brick. `brickfs_replication::conflict` has the primary's
//! side. One edit suggests more, so each conflict is followed by a comparison of the whole set.

use super::shard::Shard;
use crate::SetEngine;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Effect, Item, Place, Step};
use brickfs_records::findings::Finding;
use brickfs_replication::conflict::{VETO, can_spare_one};
use brickfs_replication::key::Key;
use brickfs_replication::message::Message;

/// The time that the comparison leaves for the removal of the wrong replica.
const COMPARE_AFTER_MS: u64 = 1_000;

/// The names that an effect expects to be free: those that it creates, and those in the directories that it removes.
fn needed_names(engine: &mut SetEngine, effect: &Effect) -> Vec<Place> {
    let (mut places, mut removed) = (Vec::new(), Vec::new());
    for step in &effect.steps {
        match step {
            Step::Make { place, .. } | Step::Link { place, .. } | Step::Copy { place, .. } => {
                places.push(place.clone())
            }
            Step::Move { to, replaced, .. } => {
                places.push(to.clone());
                removed.extend(replaced.map(|(gfid, _)| gfid));
            }
            Step::RemoveDir { gfid } => removed.push(*gfid),
            Step::Finish { is_committed: true, items, .. } => items.iter().for_each(|item| match item {
                Item::Move { to, .. } => places.push(to.clone()),
                Item::Close { gfid } => removed.push(*gfid),
                _ => {}
            }),
            _ => {}
        }
    }
    for parent in removed {
        // Applying the effect reports the error.
        let names = engine.store.scan_names(&Gfid(parent)).unwrap_or_default();
        places.extend(names.into_iter().map(|name| Place { parent, name }));
    }
    places.retain(|place| !place.name.is_empty());
    places
}

/// Frees the names that another replica's effect needs, or vetoes the effect if it would displace a file of the volume.
///
/// A veto needs a client that retries, and a set that can do without its primary. Otherwise the effect stands. A displaced
/// file then keeps its handle, and one that BrickFS did not create goes to `.brickfs/aside`.
pub fn make_way(engine: &mut SetEngine, effect: &Effect, keys: &[Key]) -> Result<(), Errno> {
    let Some(replica) = engine.replica().filter(|it| it.is_in_sync() && !it.is_to_be_made_good()) else {
        return Ok(());
    };
    let may_veto = effect.client().is_some() && !replica.is_primary() && can_spare_one(replica.member.map());
    for place in needed_names(engine, effect) {
        let (parent, name) = (place.parent(), place.name);
        let holder = match engine.store.peek_name(&parent, &name) {
            Ok(Some(gfid)) if keys.contains(&Key::Object { gfid }) => continue,
            // The store moves directory copies out of the way by itself.
            Ok(Some(gfid)) if matches!(engine.native(&parent, &name), Ok(Some(_))) => Some(gfid),
            Err(Errno::EPROTO) => None,
            _ => continue,
        };
        note(engine);
        let (set, path) = (engine.id, engine.store.shown_path(&parent, &name));
        if holder.is_some() && may_veto {
            tracing::warn!(%set, path, "the primary lacks this name, so its change is refused: a brick was edited");
            return Err(VETO);
        }
        tracing::warn!(%set, path, ?holder, "the primary lacks this name, and its change displaces it: a brick was edited");
        engine.store.take_out(&[Key::Entry { parent, name }])?;
    }
    Ok(())
}

/// Records that the replicas have turned out to differ.
pub fn note(engine: &mut SetEngine) {
    if let Some(replica) = engine.replica_mut() {
        (replica.compares.conflict_at_ms, replica.compares.is_conflict_stored) = (Some(replica.now_ms()), false);
    }
}

/// A backup asks for the comparison. Its own node has the finding. Another one here would outdate the position of a
/// comparison that has just begun for the same conflict.
pub(super) fn note_request(engine: &mut SetEngine) {
    if let Some(replica) = engine.replica_mut() {
        let now_ms = replica.now_ms();
        replica.compares.is_conflict_stored |= replica.compares.conflict_at_ms.replace(now_ms).is_none();
    }
}

/// Requests the comparison once the wrong replica is back in sync. The primary's node runs it.
pub(super) fn tick(shard: &impl Shard, engine: &mut SetEngine) {
    let Some(replica) = engine.replica_mut() else { return };
    let Some(since_ms) = replica.compares.conflict_at_ms else { return };
    let map = replica.member.map().clone();
    if !std::mem::replace(&mut replica.compares.is_conflict_stored, true) {
        // The request or the comparison may fail, and the volume must not look healthy then.
        shard.note_finding(map.id, &Finding::conflict(&map, replica.me));
    }
    if map.is_whole() && replica.now_ms() >= since_ms + COMPARE_AFTER_MS {
        (replica.compares.conflict_at_ms, replica.compares.is_conflict_stored) = (None, false);
        match replica.is_primary() {
            true => drop(shard.restore(map.id, None)),
            false => replica.tell(map.primary, Message::Differed),
        }
    }
}
