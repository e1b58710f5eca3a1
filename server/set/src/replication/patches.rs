//! Places the patches of damaged pieces in the order of effects. A heal trusts the copy of a returning replica only if
//! that has all effects before the patch.

use crate::SetEngine;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::position::Position;
use brickfs_replication::journal::Journal;
use brickfs_replication::key::Key;
use brickfs_replication::message::{Did, Ordered};
use std::ops::Range;

/// Tells the store of a replica that starts up to where it has every effect. The log's mark can be seconds old, so the effects
/// that follow it without a gap count too, unless a power loss may have taken their data.
pub fn note_start(engine: &SetEngine, journal: &Journal) {
    let mut end = journal.mark();
    for (at, _, did) in journal.above(end) {
        if journal.lost_power() || did != Did::Applied || at.below() != end {
            break;
        }
        end = at;
    }
    engine.store.checksums().note_complete_to(end);
}

/// Dates the patches that an applied effect has begun. Call it before the change index has that effect.
pub(super) fn date(engine: &SetEngine, effect: &Ordered) {
    let Some(journal) = engine.replica().map(|replica| replica.member.journal()) else { return };
    let index = &journal.index;
    date_by(engine, effect, |gfid, offset| match journal.is_full_copy() {
        true => index.fed_to(),
        false => index.last_change_at(gfid, offset).unwrap_or_default().max(index.floor()),
    });
}

/// The same for any effect. `last_change` gives an upper bound for the earlier changes of the piece at an offset.
pub(super) fn date_by(engine: &SetEngine, effect: &Ordered, last_change: impl Fn(Gfid, u64) -> Position) {
    let epoch = engine.epoch().max(u64::from(effect.position.epoch));
    for key in &effect.keys {
        let &Key::Data { gfid, start, end } = key else { continue };
        let position_of = |piece: Range<u64>| last_change(gfid, piece.start);
        if let Err(error) = engine.store.checksums().date_patches(&gfid, start..end, epoch, position_of) {
            tracing::warn!(set = %engine.id, %gfid, "cannot store the position of a change of damaged data: {error}");
        }
    }
}
