//! Answers in place of a set that remove-brick has removed: it has nothing, and has done all that it was asked to.

use crate::{PeerCall, PeerReply};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_records::effect::Item;
use brickfs_set::Stop;
use brickfs_set::transactions::coordinator::TxState;

/// The answer of a retired set.
pub fn answer(map: &VolumeMap, call: &PeerCall) -> Result<PeerReply, Stop> {
    // Directories of a set that was given up get new homes during the layout change. Until then they are not gone.
    let is_repairing = map.is_after_loss() && map.layout_change().is_some();
    match call {
        PeerCall::GetAttr { .. } | PeerCall::Touch { .. } | PeerCall::Describe { .. } if is_repairing => {
            Err(Stop::UNAVAILABLE)
        }
        PeerCall::GetAttr { .. } | PeerCall::Touch { .. } | PeerCall::Confirm { .. } => Ok(PeerReply::Attr(None)),
        PeerCall::Describe { .. } => Err(Errno::ENOENT.into()),
        PeerCall::AccessAcl { .. } => Err(Errno::ESTALE.into()),
        PeerCall::HasDir { .. } => Ok(PeerReply::HasDir { has_it: false, closings: 0 }),
        PeerCall::Prepare { items, .. } if items.iter().all(|item| matches!(item, Item::Close { .. })) => {
            Ok(PeerReply::Prepared { olds: Vec::new(), is_held: false })
        }
        PeerCall::SyncNames => Ok(PeerReply::Done),
        PeerCall::Finish { .. } | PeerCall::Release { .. } | PeerCall::Barrier => Ok(PeerReply::DoneIn { life: 0 }),
        PeerCall::Ask { .. } => Ok(PeerReply::Tx(TxState::Unknown)),
        PeerCall::Outbox { .. } => Ok(PeerReply::Outbox { told: Vec::new(), is_end: true }),
        PeerCall::Await { .. } | PeerCall::DropClaim { .. } | PeerCall::UnlockRenames { .. } => Ok(PeerReply::Done),
        PeerCall::Inherit { .. } | PeerCall::Follow { .. } => Ok(PeerReply::Done),
        // Its slots and its root are about to get other owners.
        PeerCall::PrepareFor { .. } | PeerCall::TouchFor { .. } | PeerCall::Image(_) => Err(Stop::UNAVAILABLE),
        PeerCall::Fragment(_) => Err(Stop::UNAVAILABLE),
        PeerCall::Look { .. } | PeerCall::Prepare { .. } | PeerCall::Reclaim { .. } => Err(Stop::UNAVAILABLE),
        PeerCall::MakeCopies { .. } | PeerCall::LockRenames { .. } | PeerCall::Snapshot(_) => Err(Stop::UNAVAILABLE),
        PeerCall::MakeLostAndFound { .. } | PeerCall::Elastic(_) | PeerCall::Stripe(_) | PeerCall::Quota(_) => {
            Err(Stop::UNAVAILABLE)
        }
    }
}
