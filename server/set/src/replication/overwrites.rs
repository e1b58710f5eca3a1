//! Files of which old data are written over (PROTOCOL 19). The kernel may write such a page to the disk before the inode: if
//! power is lost then, nothing on the brick tells that the file is another one than with the other members. So the log names
//! the file first, and is flushed before the first page is written.
//!
//! ```text
//!   an old file is written over ─▶ asked ── named in the log ─▶ flushing ── on the disk ─▶ may be written over
//!   a file that was made since the last barrier ─▶ its inode tells; the next barrier names it
//!   a barrier ─▶ who was not written since the one before is named no more
//! ```
//!
//! One flush is for all that were asked for meanwhile; who goes on writing the same files does not wait again.
//!
//! These names are read only if the `trail` cannot tell, and by older releases.

use brickfs_common::ids::Gfid;
use brickfs_records::effect::Note;
use brickfs_replication::key::{Key, TO_END};
use brickfs_store::limit::Limit;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Files that are told apart; with more of them it may be any file.
const FILES_MAX: Limit<usize> = Limit { real: 8_192, small: 8 };
/// A truncation zeroes the rest of its last block in place. This is the largest block of XFS, ext4 and btrfs.
const BLOCK_BYTES: u64 = 65_536;
/// Stands for any file.
const ANY: Gfid = Gfid([0; 16]);

struct File {
    /// In which stretch between barriers it was written last.
    written: u64,
    /// The log names it.
    is_named: bool,
}

/// See the file's head.
#[derive(Default)]
pub struct Overwrites {
    files: BTreeMap<Gfid, File>,
    asked: BTreeSet<Gfid>,
    flushing: BTreeSet<Gfid>,
    barriers: u64,
    /// What the log of an earlier process names, until the first barrier.
    former: BTreeSet<Gfid>,
    /// Those that were written over when power was lost, until that is made good.
    lost: BTreeSet<Gfid>,
}

impl Overwrites {
    /// What the log of a brick says: files that are written over since the last barrier, and those that were when power was
    /// lost.
    pub fn new(former: BTreeSet<Gfid>, lost: BTreeSet<Gfid>) -> Overwrites {
        Overwrites { former, lost, ..Overwrites::default() }
    }

    /// Whether a file may be written over; it is then.
    pub fn write_over(&mut self, gfid: &Gfid) -> bool {
        let barriers = self.barriers;
        // Any file may be meant only while there are too many: it would never end.
        let is_one_of_many = self.files.len() >= FILES_MAX.get();
        let known = if self.files.contains_key(gfid) || !is_one_of_many { gfid } else { &ANY };
        self.files.get_mut(known).map(|file| file.written = barriers).is_some()
    }

    /// A file that is younger than the last barrier is written over. False: it has to be named first, for there are too many.
    pub fn write_over_young(&mut self, gfid: Gfid) -> bool {
        let has_room = self.files.len() < FILES_MAX.get();
        if has_room {
            self.files.insert(gfid, File { written: self.barriers, is_named: false });
        } else {
            self.ask(gfid);
        }
        has_room
    }

    /// A file is to be named.
    pub fn ask(&mut self, gfid: Gfid) {
        let is_many = self.files.len() + self.asked.len() + self.flushing.len() >= FILES_MAX.get();
        let gfid = if is_many { ANY } else { gfid };
        if !self.flushing.contains(&gfid) {
            self.asked.insert(gfid);
        }
    }

    /// Whether an effect with these keys waits for a file to be named.
    pub fn keeps_waiting(&self, keys: &[Key]) -> bool {
        let is_awaited =
            |gfid: &Gfid| [gfid, &ANY].iter().any(|gfid| self.asked.contains(gfid) || self.flushing.contains(gfid));
        !(self.asked.is_empty() && self.flushing.is_empty())
            && overwritten(keys).any(|(gfid, _)| !self.files.contains_key(&gfid) && is_awaited(&gfid))
    }

    /// What is to be written into the log and flushed now.
    pub fn begin_naming(&mut self) -> Option<Note> {
        if self.asked.is_empty() || !self.flushing.is_empty() {
            return None;
        }
        self.flushing = std::mem::take(&mut self.asked);
        Some(note(&self.flushing, false))
    }

    /// It is on the disk, or cannot be: then nobody writes here any more.
    pub fn end_naming(&mut self) {
        let written = self.barriers;
        let named = std::mem::take(&mut self.flushing).into_iter();
        self.files.extend(named.map(|gfid| (gfid, File { written, is_named: true })));
    }

    /// These files were named and flushed in one go.
    pub fn named_at_once(&mut self, files: &BTreeSet<Gfid>) {
        self.asked.retain(|gfid| !files.contains(gfid));
        let written = self.barriers;
        self.files.extend(files.iter().map(|gfid| (*gfid, File { written, is_named: true })));
    }

    /// A barrier begins: its number.
    pub fn begin_barrier(&mut self) -> u64 {
        self.barriers += 1;
        self.barriers
    }

    /// A flush is done. What is to be in the log before it says so: what was written since a barrier began, and what was
    /// written not long before, which probably goes on. Of other flushes (`None`) what it does not name yet.
    pub fn end_flush(&mut self, barrier: Option<u64>) -> Option<Note> {
        let Some(barrier) = barrier else {
            let unnamed = self.files.iter_mut().filter(|(_, file)| !file.is_named);
            let unnamed: BTreeSet<Gfid> = unnamed.map(|(gfid, file)| (file.is_named = true, *gfid).1).collect();
            return (!unnamed.is_empty()).then(|| note(&unnamed, false));
        };
        let count = self.files.len() + std::mem::take(&mut self.former).len();
        self.files.retain(|_, file| file.written + 1 >= barrier);
        let is_news = count > 0 || !self.flushing.is_empty();
        is_news.then(|| self.note_all())
    }

    /// Everything that a log has to name, for one that begins anew; and before it what was in doubt when power was lost.
    pub fn note_lost(&self) -> Option<Note> {
        // Were the log cut behind it, what it named before would still count.
        (!self.lost.is_empty()).then(|| note(&self.lost, false))
    }

    /// See `note_lost`.
    pub fn note_all(&mut self) -> Note {
        self.files.values_mut().for_each(|file| file.is_named = true);
        let all = self.files.keys().chain(&self.flushing).chain(&self.former).copied().collect();
        note(&all, true)
    }

    /// What a loss of power took is here again.
    pub fn made_good(&mut self) {
        self.lost.clear();
    }
}

fn note(files: &BTreeSet<Gfid>, is_all: bool) -> Note {
    Note::Overwritten { files: files.iter().map(|gfid| gfid.0).collect(), is_all }
}

/// Where an effect with these keys writes over data. What removes a file writes nothing, nor does what cuts it at the
/// border of a block; else the rest of the block becomes zeros in place.
pub fn overwritten(keys: &[Key]) -> impl Iterator<Item = (Gfid, Range<u64>)> + '_ {
    let changes_inode = |gfid: &Gfid| keys.iter().any(|key| matches!(key, Key::Object { gfid: of } if of == gfid));
    keys.iter().filter_map(move |key| match key {
        Key::Data { gfid, start, end: TO_END } if start % BLOCK_BYTES == 0 && changes_inode(gfid) => None,
        Key::Data { gfid, start, end } => Some((*gfid, *start..*end)),
        _ => None,
    })
}

/// What is in doubt of files that were written over when power was lost; `None`: it may be any.
pub fn doubtful(lost: &BTreeSet<Gfid>) -> Option<Vec<Key>> {
    let keys = |gfid: &Gfid| [Key::Object { gfid: *gfid }, Key::Data { gfid: *gfid, start: 0, end: TO_END }];
    (!lost.contains(&ANY)).then(|| lost.iter().flat_map(keys).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(number: u64) -> Gfid {
        Gfid((u128::from(number) + 1).to_be_bytes())
    }

    fn write(number: u64) -> [Key; 2] {
        [Key::Data { gfid: file(number), start: 0, end: 5 }, Key::Touch { gfid: file(number) }]
    }

    #[test] // PROTOCOL 19
    fn an_old_file_is_written_over_when_the_log_on_the_disk_names_it() {
        let mut overwrites = Overwrites::default();
        assert!(!overwrites.write_over(&file(1)));
        overwrites.ask(file(1));
        assert_eq!(overwrites.begin_naming(), Some(Note::Overwritten { files: vec![file(1).0], is_all: false }));
        overwrites.ask(file(2));
        assert_eq!(overwrites.begin_naming(), None, "one after the other");
        assert!(
            overwrites.keeps_waiting(&write(1))
                && overwrites.keeps_waiting(&write(2))
                && !overwrites.keeps_waiting(&write(3))
        );
        overwrites.end_naming();
        assert!(
            !overwrites.keeps_waiting(&write(1)) && overwrites.write_over(&file(1)) && !overwrites.write_over(&file(2))
        );
        assert!(overwrites.begin_naming().is_some());
    }

    #[test] // PROTOCOL 19
    fn what_an_earlier_process_has_written_over_is_named_until_a_barrier() {
        let mut overwrites = Overwrites::new([file(1)].into(), BTreeSet::new());
        assert!(!overwrites.write_over(&file(1)), "its name may not be on the disk");
        let all = |files: &[Gfid]| Note::Overwritten { files: files.iter().map(|gfid| gfid.0).collect(), is_all: true };
        assert_eq!(overwrites.note_all(), all(&[file(1)]));
        let barrier = overwrites.begin_barrier();
        assert_eq!(overwrites.end_flush(Some(barrier)), Some(all(&[])));
        assert_eq!(overwrites.note_all(), all(&[]));
    }

    #[test] // PROTOCOL 19
    fn a_barrier_names_what_may_be_half_on_the_disk_and_forgets_the_others() {
        let mut overwrites = Overwrites::default();
        overwrites.ask(file(1));
        overwrites.begin_naming();
        overwrites.end_naming();
        let first = overwrites.begin_barrier();
        assert!(overwrites.write_over_young(file(2)));
        assert_eq!(overwrites.end_flush(None), Some(Note::Overwritten { files: vec![file(2).0], is_all: false }));
        assert_eq!(overwrites.end_flush(None), None, "it is named");
        let both = vec![file(1).0, file(2).0];
        assert_eq!(overwrites.end_flush(Some(first)), Some(Note::Overwritten { files: both, is_all: true }));
        let second = overwrites.begin_barrier();
        overwrites.write_over(&file(2));
        assert_eq!(
            overwrites.end_flush(Some(second)),
            Some(Note::Overwritten { files: vec![file(2).0], is_all: true })
        );
        assert!(!overwrites.write_over(&file(1)));
        for _ in 0..2 {
            let barrier = overwrites.begin_barrier();
            overwrites.end_flush(Some(barrier));
        }
        let last = overwrites.begin_barrier();
        assert_eq!(overwrites.end_flush(Some(last)), None, "nothing to say");
    }

    #[test]
    fn with_too_many_files_it_may_be_any() {
        let mut overwrites = Overwrites::default();
        (0..FILES_MAX.get() as u64).for_each(|number| assert!(overwrites.write_over_young(file(number))));
        assert!(!overwrites.write_over_young(file(FILES_MAX.get() as u64)));
        assert!(overwrites.keeps_waiting(&write(FILES_MAX.get() as u64)));
        overwrites.begin_naming();
        overwrites.end_naming();
        assert!(overwrites.write_over(&file(u64::MAX - 1)), "it may be any file");
        let (first, second) = (overwrites.begin_barrier(), overwrites.begin_barrier());
        overwrites.end_flush(Some(first.max(second) + 1));
        assert!(!overwrites.write_over(&file(u64::MAX - 1)), "there is room again");
        assert_eq!((doubtful(&[ANY].into()), doubtful(&BTreeSet::new())), (None, Some(Vec::new())));
    }

    #[test]
    fn what_removes_a_file_or_cuts_it_between_blocks_writes_nothing_over() {
        let (gfid, end) = (file(1), TO_END);
        assert_eq!(overwritten(&write(1)).collect::<Vec<_>>(), [(gfid, 0..5)]);
        let cut = |start| [Key::Object { gfid }, Key::Data { gfid, start, end }];
        assert_eq!(overwritten(&cut(0)).count() + overwritten(&cut(131_072)).count(), 0);
        assert_eq!(overwritten(&cut(32_768)).count(), 1, "a block may have 64 KiB");
        assert_eq!(overwritten(&cut(5)).collect::<Vec<_>>(), [(gfid, 5..end)], "the rest of the block");
    }
}
