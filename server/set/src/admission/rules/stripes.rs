//! Holds requests for the data and attributes of a striped file while it is being widened or truncated. Retries wait too:
//! a truncation has its result as soon as its intent is stored.

use super::{Call, Obstacle, Rule, Verdict};
use crate::SetEngine;
use brickfs_common::fop::Fop;
use brickfs_common::ids::Gfid;
use brickfs_common::stripes::Marker;
use brickfs_records::stripe_record::marker_of;

pub(super) struct Resizes;

impl Rule for Resizes {
    fn check_request(&self, set: &mut SetEngine, &Call { fop, .. }: &Call<'_>) -> Verdict {
        let needs_no_data = matches!(fop, Fop::Release { .. } | Fop::Link { .. })
            || matches!(fop, Fop::Lock { .. } | Fop::TestLock { .. } | Fop::CancelLock { .. });
        match fop.objects()[0] {
            Some(file) if fop.goes_to_home() && !needs_no_data && is_resizing(set, &file.gfid) => {
                // After a restart, this is how the reaper learns of the intent.
                set.store.note_if_resizing(file.gfid);
                Err(Obstacle::Wait)
            }
            _ => Ok(()),
        }
    }
}

/// Whether a file of this set has an intent that is not yet applied to all its pieces.
pub fn is_resizing(set: &mut SetEngine, gfid: &Gfid) -> bool {
    set.admission.is_striped
        && set.store.meta(gfid).is_ok_and(|meta| meta.home == set.id && marker_of(meta.flags) == Marker::Resizing)
}
