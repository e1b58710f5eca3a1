//! Files that a mount has opened under a lease, without a request. The lease keeps such a file from being deleted. When
//! it ends, the opens are reported to the server and become ordinary ones.

use crate::fop::ObjectRef;
use crate::ids::{Gfid, SetId};
use std::collections::BTreeMap;

/// The local opens of one mount.
#[derive(Default)]
pub struct LocalOpens(BTreeMap<Gfid, Counts>);

struct Counts {
    home: SetId,
    unreported: u32,
    reported: u32,
}

impl LocalOpens {
    /// Counts an open.
    pub fn open(&mut self, ObjectRef { gfid, home }: ObjectRef) {
        let counts = self.0.entry(gfid).or_insert(Counts { home, unreported: 0, reported: 0 });
        (counts.home, counts.unreported) = (home, counts.unreported + 1);
    }

    /// Counts a close. Returns whether the server needs a `Release`.
    pub fn close(&mut self, gfid: &Gfid) -> bool {
        let Some(counts) = self.0.get_mut(gfid) else { return false };
        let was_reported = counts.unreported == 0;
        *(if was_reported { &mut counts.reported } else { &mut counts.unreported }) -= 1;
        if counts.reported + counts.unreported == 0 {
            self.0.remove(gfid);
        }
        was_reported
    }

    /// The opens that the caller has to report because their leases have ended.
    pub fn report(&mut self, has_ended: impl Fn(ObjectRef) -> bool) -> Vec<(ObjectRef, u32)> {
        let mut opens = Vec::new();
        for (gfid, counts) in &mut self.0 {
            let object = ObjectRef { gfid: *gfid, home: counts.home };
            if counts.unreported > 0 && has_ended(object) {
                counts.reported += counts.unreported;
                opens.push((object, std::mem::take(&mut counts.unreported)));
            }
        }
        opens
    }

    /// Whether no such file is open.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
