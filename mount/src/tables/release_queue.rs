//! Paces the releases of closed files. No program waits for them, so one that exits with 200,000 open files would otherwise
//! fill the session's table of calls. Other programs would get EIO, and the remaining files would stay open on the servers.

use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use std::collections::BTreeMap;

/// Most unanswered releases. All idle files can be released at once.
pub const SENT_MAX: usize = 8_192;
/// Each set may have this many in any case, so that a set which is down does not stop the others.
const SENT_OF_SET_MIN: usize = 32;

#[derive(Default)]
struct SetQueue {
    sent: usize,
    /// The number of releases that each file is owed.
    waiting: BTreeMap<Gfid, u32>,
}

/// See the module. The waiting files count towards the mount's limit on open files.
#[derive(Default)]
pub struct ReleaseQueue {
    sets: BTreeMap<SetId, SetQueue>,
    sent: usize,
    waiting_files: usize,
}

impl ReleaseQueue {
    /// Adds one release.
    pub fn push(&mut self, object: ObjectRef) {
        let count = self.sets.entry(object.home).or_default().waiting.entry(object.gfid).or_default();
        self.waiting_files += usize::from(*count == 0);
        *count += 1;
    }

    /// Takes a release that may be sent now.
    pub fn pop(&mut self) -> Option<ObjectRef> {
        let has_room = self.sent < SENT_MAX;
        let mut ready = self.sets.iter_mut().filter(|(_, set)| has_room || set.sent < SENT_OF_SET_MIN);
        let (&home, set) = ready.find(|(_, set)| !set.waiting.is_empty())?;
        let (gfid, count) = set.waiting.pop_first()?;
        if count > 1 {
            set.waiting.insert(gfid, count - 1);
        } else {
            self.waiting_files -= 1;
        }
        set.sent += 1;
        self.sent += 1;
        Some(ObjectRef { gfid, home })
    }

    /// A release from `pop` has been answered.
    pub fn answered(&mut self, home: SetId) {
        let Some(set) = self.sets.get_mut(&home) else { return };
        set.sent -= 1;
        self.sent -= 1;
        if set.sent == 0 && set.waiting.is_empty() {
            self.sets.remove(&home);
        }
    }

    /// Takes all that wait, for an unmount.
    pub fn take_waiting(&mut self) -> Vec<(ObjectRef, u32)> {
        let mut all = Vec::with_capacity(std::mem::take(&mut self.waiting_files));
        for (&home, set) in &mut self.sets {
            all.extend(
                std::mem::take(&mut set.waiting).into_iter().map(|(gfid, count)| (ObjectRef { gfid, home }, count)),
            );
        }
        all
    }

    /// The number of files with a release that has not been sent.
    pub fn waiting_files(&self) -> usize {
        self.waiting_files
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_that_is_down_does_not_stop_the_releases_of_another() {
        let mut queue = ReleaseQueue::default();
        let [down, up] = [0, 1].map(|set| ObjectRef { gfid: Gfid([7; 16]), home: SetId(set) });
        (0..SENT_MAX + 5).for_each(|_| queue.push(down));
        assert_eq!(std::iter::from_fn(|| queue.pop()).count(), SENT_MAX);
        for _ in 0..2 * SENT_OF_SET_MIN {
            queue.push(up);
            assert_eq!((queue.pop(), queue.pop()), (Some(up), None));
            queue.answered(up.home);
        }
        assert_eq!((queue.waiting_files(), queue.take_waiting(), queue.waiting_files()), (1, vec![(down, 5)], 0));
    }
}
