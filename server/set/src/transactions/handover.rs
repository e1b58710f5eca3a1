//! What a committed handover changes on its participants.

use crate::directories::touches;
use crate::{SetEngine, Stop};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, TxId};
use brickfs_records::effect::{Item, Place, Step};
use brickfs_records::handover::{HandoverStep, Role};
use std::collections::BTreeSet;

/// Whether the staged file of a handover has been given names. The handover was committed then, even if its source
/// has been lost since.
pub(super) fn has_names(set: &mut SetEngine, tx: &TxId) -> Result<bool, Errno> {
    let holding = set.held().get(tx).filter(|holding| !holding.is_finished);
    let arrival = holding.and_then(|holding| holding.items.iter().find_map(Item::arrival));
    let file = arrival.filter(|(_, it)| it.kind != Kind::Directory).map(|(gfid, _)| gfid);
    match file.map(|gfid| set.store.link_count(&gfid)) {
        None | Some(Err(Errno::ESTALE)) => Ok(false),
        Some(count) => Ok(count? > 0),
    }
}

/// The steps that a committed handover means for this set. They go before the step that finishes the transaction.
pub(super) fn steps_to_finish(set: &mut SetEngine, items: &[Item]) -> Result<Vec<Step>, Stop> {
    let mut steps = Vec::new();
    for item in items {
        let Item::Handover { gfid, role } = item else { continue };
        let gfid = Gfid(*gfid);
        let home = match set.store.meta(&gfid) {
            Ok(meta) => meta.home,
            Err(Errno::ESTALE) => continue,
            Err(error) => return Err(error.into()),
        };
        match role {
            // It is done already. The object may have changed since.
            _ if home == set.id => {}
            Role::Receiving => {}
            Role::Redirect(new) => steps.extend((home != *new).then_some(HandoverStep::Redirect { gfid, home: *new })),
            Role::Arrive(arrival) => {
                if arrival.kind == Kind::Directory {
                    // Entries that changed here meanwhile could not be reported to the old home.
                    let mtime =
                        touches::unreported_time(set, &gfid).map_or(arrival.mtime, |time| time.max(arrival.mtime));
                    steps.push(HandoverStep::Restore { gfid, mtime: Some(mtime), subdirs: None });
                }
                steps.push(HandoverStep::Arrive { gfid, places: arrival.places.clone() });
                steps.extend(restore_parents(set, (arrival.kind, &arrival.places), 1)?);
            }
        }
    }
    Ok(steps.into_iter().map(Step::Handover).collect())
}

/// A handover is no change of the parent directories. These steps keep their times, and count a subdirectory that
/// comes (`change` is 1) or goes (-1).
pub fn restore_parents(
    set: &mut SetEngine,
    (kind, places): (Kind, &[Place]),
    change: i32,
) -> Result<Vec<HandoverStep>, Stop> {
    let mut steps = Vec::new();
    for gfid in places.iter().map(Place::parent).collect::<BTreeSet<Gfid>>() {
        if !set.store.has_dir(&gfid)? {
            continue;
        }
        let meta = set.store.meta(&gfid)?;
        if kind == Kind::Directory {
            let subdirs = Some(meta.subdirs.saturating_add_signed(change));
            steps.push(HandoverStep::Restore { gfid, mtime: None, subdirs });
        } else if meta.home == set.id {
            steps.push(HandoverStep::Restore { gfid, mtime: Some(set.store.attr(&gfid)?.mtime), subdirs: None });
        }
    }
    Ok(steps)
}
