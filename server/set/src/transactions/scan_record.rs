//! The "scan pending" record of a replicated set. It has the form of a transaction that is never decided, so replication
//! and heal carry it like any other.

use super::{Context, outcome};
use crate::{SetEngine, Stop};
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::{Gfid, TxId};
use brickfs_records::effect::Step;
use brickfs_replication::key::Key;

/// The record. No transaction has this id.
const RECORD: TxId = TxId([0xfe; 16]);

/// Whether all replicas have lost power since the last recovery scan.
pub fn is_pending(set: &SetEngine) -> bool {
    set.store.is_unseen() || exists(set)
}

/// Whether the primary has the record.
pub fn exists(set: &SetEngine) -> bool {
    set.held().get(&RECORD).is_some()
}

/// Writes the record on a replica that has lost power, and returns its key, which the heal must cover.
///
/// If the heal's source kept its power, the heal removes the record. If this replica is the source, the others get the
/// record before they count as healed. An effect would come too late: a primary heals without a lease, and may die before
/// it gets one.
pub fn write_before_heal(set: &mut SetEngine, now: Timestamp) -> Key {
    let step = Step::Prepare { tx: RECORD, part: 0, coordinator: set.id, items: Vec::new() };
    let stamp = set.next_stamp(now);
    // A full brick must still open. `replicate` tries again if this replica becomes the primary.
    if let Err(error) = set.store.apply(&step, &stamp) {
        tracing::warn!(set = %set.id, "cannot record that a recovery scan is pending: {error}");
    }
    Key::Object { gfid: Gfid(RECORD.0) }
}

/// Writes the record on all replicas.
pub fn replicate(set: &mut SetEngine, context: &Context) -> Result<(), Stop> {
    if exists(set) {
        return Ok(());
    }
    let step = Step::Prepare { tx: RECORD, part: 0, coordinator: set.id, items: Vec::new() };
    set.commit(None, context.now, vec![step], Default::default())?;
    set.transactions.held.hold(RECORD, set.id, Vec::new(), 1);
    Ok(())
}

/// Removes the record after the scan.
pub fn remove(set: &mut SetEngine, context: &Context) -> Result<(), Stop> {
    outcome::finish(set, context, &RECORD, false, &[])?;
    set.store.note_unseen(false);
    Ok(())
}
