//! Files with changes that their brick has answered and no fsync has covered. Such changes are gone when all machines that
//! have them lose power, and this one may live on. So each reply names the loss that the state of its set comes from
//! (`FopReply::loss`), and where that is another one than came with the changes, EIO is told: once on every descriptor of the
//! file, as the kernel does it for the disks of its own machine.
//!
//! ```text
//!                                 ┌── fsync, the same loss ──▶ forgotten
//! change answered ──▶ remembered ─┤
//!                                 └── any reply, another loss ──▶ lost ──▶ fsync through an open descriptor: EIO, once on each
//!                                                                     ├──▶ close of one that wrote, if that is first: EIO
//!                                                                     └──▶ fsync through a later one, if none was before: EIO
//! ```

use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use std::collections::{HashMap, HashSet};

/// Files that are remembered. Where there are more, the half that was changed longest ago is forgotten: barriers have had the
/// most time for it.
const FILES_MAX: usize = 1 << 14;

/// What a reply says of losses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Heard {
    /// See `FopReply::loss`.
    pub loss: u64,
    /// In which session it was asked for: no power is lost within one.
    pub session: u64,
}

/// A file that was changed since it was synced.
struct File {
    heard: Heard,
    /// The number of its newest change.
    newest: u64,
    /// The open descriptors through which it was changed.
    writers: Vec<u64>,
    /// The set that answered last, and how many losses of any set the mount had heard of by then.
    home: Option<(SetId, u64)>,
}

/// See the module.
#[derive(Default)]
pub struct Unsynced {
    files: HashMap<Gfid, File>,
    /// Open descriptors that have to report a loss, and whether they wrote what is lost.
    to_tell: HashMap<u64, bool>,
    /// Files of which no fsync has reported it.
    untold: HashSet<Gfid>,
}

impl Unsynced {
    /// A change of a file was answered: through which descriptor it came, if through one, and its number. `Some` if changes
    /// before it are lost: the descriptors that made them.
    pub fn changed(&mut self, gfid: Gfid, (handle, number): (Option<u64>, u64), heard: Heard) -> Option<Vec<u64>> {
        if self.files.len() >= FILES_MAX && !self.files.contains_key(&gfid) {
            self.forget_half();
        }
        let new = || File { heard, newest: number, writers: Vec::new(), home: None };
        let file = self.files.entry(gfid).or_insert_with(new);
        let lost = (file.heard.loss != heard.loss).then(|| std::mem::take(&mut file.writers));
        (file.heard, file.newest) = (heard, file.newest.max(number));
        if let Some(handle) = handle
            && !file.writers.contains(&handle)
        {
            file.writers.push(handle);
        }
        lost
    }

    /// A set has answered for a file. If the file has moved there, the move has flushed its changes, and the new home's
    /// `loss` counts from now on. A loss that was heard of in between may have come before the move, and is reported.
    pub fn follow(&mut self, gfid: &Gfid, (set, loss): (SetId, u64), losses_count: u64) {
        let Some(file) = self.files.get_mut(gfid) else { return };
        if let Some((_, count)) = file.home.replace((set, losses_count)).filter(|(before, _)| *before != set) {
            file.heard.loss = if count == losses_count { loss } else { !loss };
        }
    }

    /// A file was synced, with its changes up to this number. `Some` as of `changed`.
    pub fn synced(&mut self, gfid: &Gfid, newest: u64, loss: u64) -> Option<Vec<u64>> {
        let file = self.files.get(gfid)?;
        let is_lost = file.heard.loss != loss;
        if !is_lost && file.newest > newest {
            return None;
        }
        self.files.remove(gfid).map(|file| file.writers).filter(|_| is_lost)
    }

    /// Whether changes of a file may be lost since they were last heard of.
    pub fn is_in_doubt(&self, gfid: &Gfid, session: u64) -> bool {
        self.files.get(gfid).is_some_and(|file| file.heard.session != session)
    }

    /// Something else was answered of a file. `Some` as of `changed`.
    pub fn heard(&mut self, gfid: &Gfid, heard: Heard) -> Option<Vec<u64>> {
        let file = self.files.get_mut(gfid)?;
        if file.heard.loss == heard.loss {
            file.heard = heard;
            return None;
        }
        self.files.remove(gfid).map(|file| file.writers)
    }

    /// Changes of a file are lost that `writers` made, while these descriptors of it are open.
    pub fn lost(&mut self, gfid: Gfid, writers: &[u64], open: &[u64]) {
        for handle in open {
            *self.to_tell.entry(*handle).or_default() |= writers.contains(handle);
        }
        if self.untold.len() < FILES_MAX {
            self.untold.insert(gfid);
        }
    }

    /// What an fsync that has succeeded has to report.
    pub fn end_sync(&mut self, gfid: &Gfid, handle: u64) -> Result<(), Errno> {
        let (is_first, has_to) = (self.untold.remove(gfid), self.to_tell.remove(&handle).is_some());
        if is_first || has_to { Err(Errno::EIO) } else { Ok(()) }
    }

    /// What a close has to report. It stays, for this may be the close of a copy (`WriteQueues::show_error`).
    pub fn end_close(&self, handle: u64) -> Result<(), Errno> {
        if self.to_tell.get(&handle) == Some(&true) { Err(Errno::EIO) } else { Ok(()) }
    }

    /// A descriptor is gone.
    pub fn forget_handle(&mut self, gfid: &Gfid, handle: u64) {
        self.to_tell.remove(&handle);
        let Some(file) = self.files.get_mut(gfid) else { return };
        file.writers.retain(|writer| *writer != handle);
        if file.writers.is_empty() {
            // Most of the files that are remembered have none: their lists take no memory.
            file.writers = Vec::new();
        }
    }

    /// How many files are remembered.
    pub fn len(&self) -> usize {
        self.files.len()
    }

    fn forget_half(&mut self) {
        let mut numbers: Vec<u64> = self.files.values().map(|file| file.newest).collect();
        let middle = numbers.len() / 2;
        let middle = *numbers.select_nth_unstable(middle).1;
        self.files.retain(|_, file| file.newest > middle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const F: Gfid = Gfid([7; 16]);
    const EIO: Result<(), Errno> = Err(Errno::EIO);

    fn heard(loss: u64) -> Heard {
        Heard { loss, session: 1 }
    }

    #[test]
    fn what_was_synced_is_not_lost_and_what_came_later_is() {
        let mut unsynced = Unsynced::default();
        assert_eq!(unsynced.changed(F, (Some(1), 10), heard(0)), None);
        assert_eq!(unsynced.changed(F, (Some(2), 11), heard(0)), None);
        assert_eq!(unsynced.synced(&F, 10, 0), None);
        assert_eq!(unsynced.len(), 1, "a change came behind what the fsync has covered");
        assert_eq!(unsynced.synced(&F, 11, 0), None);
        assert_eq!(unsynced.len(), 0);
        assert_eq!(unsynced.synced(&F, 11, 5), None, "nothing was left to be lost");
        assert_eq!(unsynced.changed(F, (Some(1), 12), heard(5)), None);
        assert_eq!(unsynced.synced(&F, 12, 6), Some(vec![1]));
        assert_eq!((unsynced.len(), unsynced.synced(&F, 12, 6)), (0, None), "once");
    }

    #[test]
    fn a_change_answered_after_the_loss_tells_of_those_before_and_begins_anew() {
        let mut unsynced = Unsynced::default();
        unsynced.changed(F, (Some(1), 10), heard(0));
        unsynced.changed(F, (None, 11), heard(0));
        assert_eq!(unsynced.changed(F, (Some(2), 12), heard(5)), Some(vec![1]));
        assert_eq!(unsynced.changed(F, (Some(2), 13), heard(5)), None);
        assert_eq!(unsynced.synced(&F, 13, 5), None);
        // A cut by its path has no descriptor, and is lost all the same.
        unsynced.changed(F, (None, 14), heard(5));
        assert_eq!(unsynced.synced(&F, 14, 6), Some(Vec::new()));
    }

    #[test]
    fn only_another_session_raises_doubt() {
        let mut unsynced = Unsynced::default();
        assert!(!unsynced.is_in_doubt(&F, 2));
        unsynced.changed(F, (Some(1), 10), heard(0));
        assert!(!unsynced.is_in_doubt(&F, 1) && unsynced.is_in_doubt(&F, 2));
        assert_eq!(unsynced.heard(&F, Heard { loss: 0, session: 2 }), None);
        assert!(!unsynced.is_in_doubt(&F, 2));
        assert_eq!(unsynced.heard(&F, Heard { loss: 5, session: 3 }), Some(vec![1]));
        assert!(!unsynced.is_in_doubt(&F, 4));
    }

    #[test]
    fn each_descriptor_reports_a_loss_once() {
        let mut unsynced = Unsynced::default();
        let (writer, closer, reader, later) = (1, 2, 3, 4);
        unsynced.lost(F, &[writer, closer], &[writer, closer, reader]);
        assert_eq!((unsynced.end_close(closer), unsynced.end_close(closer)), (EIO, EIO), "a copy, then itself");
        assert_eq!(unsynced.end_close(reader), Ok(()), "it wrote nothing");
        assert_eq!(unsynced.end_sync(&F, later), EIO, "no fsync has said it yet");
        assert_eq!(unsynced.end_sync(&F, later), Ok(()));
        for handle in [writer, reader] {
            assert_eq!((unsynced.end_sync(&F, handle), unsynced.end_sync(&F, handle)), (EIO, Ok(())));
        }
        unsynced.lost(F, &[writer], &[writer]);
        unsynced.forget_handle(&F, writer);
        assert_eq!(unsynced.end_close(writer), Ok(()));
    }

    #[test]
    fn a_closed_descriptor_is_no_writer_and_the_oldest_files_are_forgotten() {
        let mut unsynced = Unsynced::default();
        unsynced.changed(F, (Some(1), 0), heard(0));
        unsynced.forget_handle(&F, 1);
        assert_eq!(unsynced.heard(&F, heard(5)), Some(Vec::new()));
        let file = |number: u64| Gfid(u128::from(number).to_le_bytes());
        (0..FILES_MAX as u64 + 1).for_each(|number| drop(unsynced.changed(file(number), (None, number), heard(0))));
        assert_eq!(unsynced.len(), FILES_MAX / 2);
        assert!(unsynced.is_in_doubt(&file(FILES_MAX as u64), 2) && !unsynced.is_in_doubt(&file(0), 2));
    }

    #[test]
    fn a_move_to_a_set_with_another_history_is_no_loss_unless_one_was_heard_of() {
        for (losses_count, is_lost) in [(0, false), (1, true)] {
            let (mut unsynced, file) = (Unsynced::default(), Gfid([9; 16]));
            unsynced.changed(file, (Some(1), 1), Heard { loss: 0, session: 1 });
            unsynced.follow(&file, (SetId(0), 0), 0);
            unsynced.follow(&file, (SetId(1), 77), losses_count);
            assert_eq!(unsynced.synced(&file, 1, 77).is_some(), is_lost);
        }
    }
}
