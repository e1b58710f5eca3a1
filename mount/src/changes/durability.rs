//! The acknowledged changes that no sync has covered. They are gone if all their replicas lose power, which this mount may
//! outlive.
//!
//! Every reply names its set's last power loss (`FopReply::loss`). A file's changes are lost if that differs from the one
//! that came with them. A directory's names lie on all sets, so for a directory and for the whole mount any set's loss
//! counts. It counts from the sending of the change, because a resent one may be answered from a log record that has
//! reached the disk without it.

use brickfs_client::records::{self, Records};
use brickfs_common::fop::{Fop, FopReply};
use brickfs_common::ids::{Gfid, SetId};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

const FILES_MAX: usize = 1 << 14;
const DIRECTORIES_MAX: usize = 1 << 13;

/// What the mount knows of the volume's power losses at one moment.
#[derive(Clone, Copy)]
pub struct History {
    /// `Backend::session`. No power is lost while it stays the same.
    pub session: u64,
    /// `Backend::losses_count`.
    pub losses: u64,
}

/// The unsynced changes of one object.
#[derive(Default)]
struct Unsynced {
    /// The last power loss before them, and the session in which that was last confirmed.
    loss: u64,
    session: u64,
    /// The number of the newest.
    newest: u64,
    /// Its position among the changes in its table. Unlike `newest`, it keeps counting after a restart.
    position: u64,
    /// The open descriptors through which they came.
    writers: Vec<u64>,
    /// The set that answered last, and `History::losses` at that time.
    home: Option<(SetId, u64)>,
}

/// At most `MAX` objects. When it is full it forgets the older half, for which the servers' flushes have had the most time.
#[derive(Default)]
struct Table<const MAX: usize> {
    objects: HashMap<Gfid, Unsynced>,
    last_position: u64,
    saved_in: Option<(Records, records::Table)>,
}

/// The `position`, `loss` and `home` of an `Unsynced`.
type Saved = (u64, u64, Option<(SetId, u64)>);

impl<const MAX: usize> Table<MAX> {
    /// Adds a change. `loss` and `session` count only for an object's first one.
    fn add(&mut self, gfid: Gfid, number: u64, (loss, session): (u64, u64)) -> &mut Unsynced {
        if self.objects.len() >= MAX && !self.objects.contains_key(&gfid) {
            let mut all: Vec<(u64, Gfid)> = self.objects.iter().map(|(gfid, it)| (it.position, *gfid)).collect();
            all.select_nth_unstable(MAX / 2);
            for (_, old) in &all[..MAX / 2] {
                self.objects.remove(old);
                self.save(*old);
            }
        }
        self.last_position += 1;
        let object = self.objects.entry(gfid).or_insert_with(|| Unsynced { loss, session, ..Unsynced::default() });
        (object.newest, object.position) = (object.newest.max(number), self.last_position);
        object
    }

    /// Saves an object's entry, or that it has none.
    fn save(&self, gfid: Gfid) {
        let Some((records, table)) = &self.saved_in else { return };
        match self.objects.get(&gfid) {
            Some(object) => records.put::<Saved>(table.key(gfid, 0), (object.position, object.loss, object.home)),
            None => records.remove(table.key(gfid, 0)),
        }
    }

    /// No session of this process has confirmed the restored objects, so all are in doubt.
    fn restore(&mut self, records: &Records, table: records::Table) {
        for (key, (position, loss, home)) in records.load::<Saved>(table) {
            self.objects.insert(key.gfid, Unsynced { position, loss, home, session: u64::MAX, ..Unsynced::default() });
            self.last_position = self.last_position.max(position);
        }
        self.saved_in = Some((records.clone(), table));
    }
}

impl Unsynced {
    /// Whether a reply for the file shows that the changes are lost.
    fn is_lost(&mut self, reply: &FopReply, losses: u64) -> bool {
        // A move flushes the file, and its new home has another history. A loss meanwhile may have come before the move.
        if let Some(set) = reply.answered_by
            && let Some((_, before)) = self.home.replace((set, losses)).filter(|(home, _)| *home != set)
        {
            return before != losses;
        }
        self.loss != reply.loss
    }
}

/// See the module. A method that finds a file's changes lost returns the descriptors that made them.
#[derive(Default)]
pub struct Durability {
    files: Table<FILES_MAX>,
    directories: Table<DIRECTORIES_MAX>,
    /// The numbers of all changes that were sent, that were answered, and that a flush of the volume has covered.
    sent: u64,
    answered: u64,
    flushed: u64,
    /// `History::losses` before the oldest change that no such flush has covered.
    losses: u64,
}

/// What an upgrade keeps beside the records.
#[derive(Serialize, Deserialize)]
pub struct SavedDurability {
    writers: Vec<(Gfid, Vec<u64>)>,
    /// `Durability::losses`, if any change is not flushed.
    losses: Option<u64>,
}

impl Durability {
    pub fn save(&self) -> SavedDurability {
        let open = self.files.objects.iter().filter(|(_, file)| !file.writers.is_empty());
        let writers = open.map(|(gfid, file)| (*gfid, file.writers.clone())).collect();
        SavedDurability { writers, losses: (self.sent > self.flushed).then_some(self.losses) }
    }

    /// To be called after `restore`.
    pub fn take_over(&mut self, SavedDurability { writers, losses }: SavedDurability) {
        for (gfid, writers) in writers {
            self.files.objects.entry(gfid).and_modify(|file| file.writers = writers);
        }
        if let Some(losses) = losses {
            self.assume_unflushed();
            self.losses = losses;
        }
    }

    /// Takes over the unsynced changes of earlier processes, and saves later ones.
    pub fn restore(&mut self, records: &Records) {
        self.files.restore(records, records::Table::UnsyncedFiles);
        self.directories.restore(records, records::Table::UnsyncedDirectories);
    }

    /// To be called after `acknowledged`, `heard` and `synced`, once the loss that they may have found is saved.
    pub fn save_file(&self, gfid: Gfid) {
        self.files.save(gfid);
    }

    /// A change is about to be sent. Returns the file to pass to `acknowledged`, if the change leaves data unsynced.
    pub fn sent(&mut self, fop: &Fop, number: u64, History { session, losses }: History) -> Option<Gfid> {
        if self.sent == self.flushed {
            self.losses = losses;
        }
        self.sent += 1;
        let directories = match fop {
            Fop::Write { object, flags, .. } => return (!flags.sync).then_some(object.gfid),
            Fop::SetAttr { object, set } => return set.size.map(|_| object.gfid),
            Fop::Fallocate { object, .. } | Fop::CopyRange { object, .. } => return Some(object.gfid),
            Fop::Make { parent, .. } | Fop::Unlink { parent, .. } | Fop::Rmdir { parent, .. } => [parent; 2],
            Fop::Link { new_parent, .. } => [new_parent; 2],
            Fop::Rename { parent, new_parent, .. } => [parent, new_parent],
            _ => return None,
        };
        for directory in directories {
            self.directories.add(directory.gfid, number, (losses, session));
            self.directories.save(directory.gfid);
        }
        None
    }

    /// Any change has its reply.
    pub fn answered(&mut self) {
        self.answered += 1;
    }

    /// A change of a file has succeeded. `history.session` is that of its sending.
    pub fn acknowledged(
        &mut self,
        gfid: Gfid,
        (handle, number): (Option<u64>, u64),
        reply: &FopReply,
        history: History,
    ) -> Option<Vec<u64>> {
        let file = self.files.add(gfid, number, (reply.loss, history.session));
        let lost = file.is_lost(reply, history.losses).then(|| std::mem::take(&mut file.writers));
        (file.loss, file.session) = (reply.loss, history.session);
        file.writers.extend(handle.filter(|handle| !file.writers.contains(handle)));
        lost
    }

    /// Another request for a file has succeeded.
    pub fn heard(&mut self, gfid: Gfid, reply: &FopReply, history: History) -> Option<Vec<u64>> {
        let file = self.files.objects.get_mut(&gfid)?;
        if file.is_lost(reply, history.losses) {
            return self.files.objects.remove(&gfid).map(|file| file.writers);
        }
        (file.loss, file.session) = (reply.loss, history.session);
        None
    }

    /// An fsync of the changes up to the number `newest` has its reply.
    pub fn synced(&mut self, gfid: Gfid, newest: u64, reply: &FopReply, losses: u64) -> Option<Vec<u64>> {
        let file = self.files.objects.get(&gfid).filter(|_| reply.result.is_ok())?;
        let (session, is_covered) = (file.session, file.newest <= newest);
        let lost = self.heard(gfid, reply, History { session, losses });
        if is_covered {
            self.files.objects.remove(&gfid);
        }
        lost
    }

    pub fn is_file_in_doubt(&self, gfid: Gfid, session: u64) -> bool {
        self.files.objects.get(&gfid).is_some_and(|file| file.session != session)
    }

    pub fn forget_writer(&mut self, gfid: Gfid, handle: u64) {
        if let Some(file) = self.files.objects.get_mut(&gfid) {
            file.writers.retain(|writer| *writer != handle);
            // Most files here are closed, and their lists then take no memory.
            file.writers.shrink_to_fit();
        }
    }

    pub fn file_count(&self) -> usize {
        self.files.objects.len()
    }

    /// The session of a directory's oldest unsynced change.
    pub fn directory_session(&self, gfid: Gfid) -> Option<u64> {
        self.directories.objects.get(&gfid).map(|directory| directory.session)
    }

    /// A directory is synced, and the kernel has allowed no change of it meanwhile. Returns false if changes may be lost.
    pub fn directory_synced(&mut self, gfid: Gfid, losses: Option<u64>) -> bool {
        let unsynced = self.directories.objects.remove(&gfid);
        self.directories.save(gfid);
        unsynced.zip(losses).is_none_or(|(directory, losses)| directory.loss == losses)
    }

    /// Counts a change that another process has made.
    pub fn assume_unflushed(&mut self) {
        self.sent += 1;
        self.answered += 1;
    }

    /// See `Changes::unflushed`.
    pub fn unflushed(&self) -> (u64, bool) {
        (self.answered, self.answered > self.flushed)
    }

    /// All sets have flushed the first `covered` answered changes. Returns false if some may be lost.
    pub fn flushed(&mut self, covered: u64, losses: u64) -> bool {
        if covered <= self.flushed {
            return true;
        }
        self.flushed = covered;
        std::mem::replace(&mut self.losses, losses) == losses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Gfid = Gfid([7; 16]);
    const HISTORY: History = History { session: 1, losses: 0 };

    fn after(loss: u64) -> FopReply {
        FopReply { loss, ..FopReply::done(0) }
    }

    #[test]
    fn what_was_synced_is_not_lost_and_what_came_later_is() {
        let mut all = Durability::default();
        assert_eq!(all.acknowledged(FILE, (Some(1), 10), &after(0), HISTORY), None);
        assert_eq!(all.acknowledged(FILE, (Some(2), 11), &after(0), HISTORY), None);
        assert_eq!((all.synced(FILE, 10, &after(0), 0), all.file_count()), (None, 1));
        assert_eq!((all.synced(FILE, 11, &after(0), 0), all.file_count()), (None, 0));
        assert_eq!(all.synced(FILE, 11, &after(5), 0), None, "nothing was left to be lost");
        assert_eq!(all.acknowledged(FILE, (Some(1), 12), &after(5), HISTORY), None);
        assert_eq!(all.synced(FILE, 12, &after(6), 0), Some(vec![1]));
        assert_eq!((all.file_count(), all.synced(FILE, 12, &after(6), 0)), (0, None), "it is found once");
    }

    #[test]
    fn a_change_after_a_loss_reveals_the_loss_and_is_tracked_anew() {
        let mut all = Durability::default();
        all.acknowledged(FILE, (Some(1), 10), &after(0), HISTORY);
        all.acknowledged(FILE, (None, 11), &after(0), HISTORY);
        assert_eq!(all.acknowledged(FILE, (Some(2), 12), &after(5), HISTORY), Some(vec![1]));
        assert_eq!(all.acknowledged(FILE, (Some(2), 13), &after(5), HISTORY), None);
        assert_eq!(all.synced(FILE, 13, &after(5), 0), None);
        // A truncation by path has no descriptor.
        all.acknowledged(FILE, (None, 14), &after(5), HISTORY);
        assert_eq!(all.synced(FILE, 14, &after(6), 0), Some(Vec::new()));
    }

    #[test]
    fn only_another_session_raises_doubt() {
        let mut all = Durability::default();
        assert!(!all.is_file_in_doubt(FILE, 2));
        all.acknowledged(FILE, (Some(1), 10), &after(0), HISTORY);
        assert!(!all.is_file_in_doubt(FILE, 1) && all.is_file_in_doubt(FILE, 2));
        assert_eq!(all.heard(FILE, &after(0), History { session: 2, ..HISTORY }), None);
        assert!(!all.is_file_in_doubt(FILE, 2));
        assert_eq!(all.heard(FILE, &after(5), History { session: 3, ..HISTORY }), Some(vec![1]));
        assert!(!all.is_file_in_doubt(FILE, 4));
    }

    #[test]
    fn a_closed_descriptor_is_no_writer_and_the_oldest_files_are_forgotten() {
        let mut all = Durability::default();
        all.acknowledged(FILE, (Some(1), 0), &after(0), HISTORY);
        all.forget_writer(FILE, 1);
        assert_eq!(all.heard(FILE, &after(5), HISTORY), Some(Vec::new()));
        let file = |number: u64| Gfid(u128::from(number).to_le_bytes());
        for number in 0..=FILES_MAX as u64 {
            all.acknowledged(file(number), (None, number), &after(0), HISTORY);
        }
        assert_eq!(all.file_count(), FILES_MAX / 2 + 1);
        assert!(all.is_file_in_doubt(file(FILES_MAX as u64), 2) && !all.is_file_in_doubt(file(0), 2));
    }

    #[test]
    fn a_move_to_a_set_with_another_history_is_no_loss_unless_one_was_heard_of() {
        for (losses, is_lost) in [(0, false), (1, true)] {
            let (mut all, from) =
                (Durability::default(), |set, loss| FopReply { answered_by: Some(SetId(set)), ..after(loss) });
            all.acknowledged(FILE, (Some(1), 1), &from(0, 0), HISTORY);
            assert_eq!(all.synced(FILE, 1, &from(1, 77), losses).is_some(), is_lost);
        }
    }
}
