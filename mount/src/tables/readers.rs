//! The open files, and which of them have to be checked for the changes of other mounts. No I/O.
//!
//! A file is *watched* while all its descriptors on this mount are read-only. Its pages can then be dropped at any time,
//! which is not safe beside a writer (`cached`).

use super::handles::OpenFile;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use std::collections::BTreeMap;
use std::ops::{Bound, Range};
use std::time::{Duration, Instant};

/// Most files that one tick looks at. Those with a lease need no request.
const VISITS_MAX: usize = 4096;
/// Most unanswered checks of one set. A set that is down holds up no other.
const CHECKS_MAX: usize = 256;
/// Most refused reads that are remembered for one file.
const REFUSED_MAX: usize = 256;
/// The kernel fills more than this at once only when it reads ahead, unless its pages are larger.
const PAGE_BYTES: u32 = 4096;
/// The time that a program gets to wake up and apply the end of file in a short read. The kernel does not report that.
const SHORTENING: Duration = Duration::from_millis(100);

struct File {
    object: ObjectRef,
    readers: u32,
    writers: u32,
    /// When it was opened, or its last check began. `None` during a check.
    checked: Option<Instant>,
    /// The kernel's size of the file is at most this.
    size_max: u64,
    /// The pages that the kernel has without their data, mostly because `end_fill` has refused a read. It does not read them ahead.
    refused: Vec<Range<u64>>,
    has_dropped_pages: bool,
    /// The size that the kernel was told last.
    size: u64,
    /// The size in the last attributes, including those of a check.
    heard: u64,
    /// Counts what makes the kernel ignore the end of file in a read that is on its way.
    changes: u64,
    /// When a short read was last answered with `Fill::Shorten`.
    shortened: Option<Instant>,
    /// Its last check could not drop the pages, so the next tick repeats it.
    is_postponed: bool,
}

impl File {
    fn is_watched(&self) -> bool {
        self.writers == 0
    }
}

/// What to do with the data of a read that fills pages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fill {
    Answer,
    /// Answer it. The kernel then takes its end for that of the file.
    Shorten,
    Refuse,
}

/// See the module.
#[derive(Default)]
pub struct Readers {
    files: BTreeMap<Gfid, File>,
    /// The last file that a tick has looked at.
    visited: Option<Gfid>,
    checks: BTreeMap<SetId, usize>,
}

impl Readers {
    /// Counts a descriptor of a file whose size in the kernel is `size`.
    pub fn opened(&mut self, OpenFile { object, is_read_only, .. }: OpenFile, size: u64, now: Instant) {
        let file = self.files.entry(object.gfid).or_insert(File {
            object,
            readers: 0,
            writers: 0,
            checked: Some(now),
            size_max: size,
            refused: Vec::new(),
            has_dropped_pages: false,
            size,
            heard: size,
            changes: 0,
            shortened: None,
            is_postponed: false,
        });
        *(if is_read_only { &mut file.readers } else { &mut file.writers }) += 1;
    }

    /// Counts its release.
    pub fn closed(&mut self, OpenFile { object, is_read_only, .. }: OpenFile, size: u64) {
        let Some(file) = self.files.get_mut(&object.gfid) else { return };
        if is_read_only {
            file.readers -= 1;
        } else {
            (file.writers, file.size_max) = (file.writers - 1, size);
        }
        if file.readers + file.writers == 0 {
            self.files.remove(&object.gfid);
        }
    }

    pub fn is_watched(&self, gfid: &Gfid) -> bool {
        self.files.get(gfid).is_some_and(File::is_watched)
    }

    /// The kernel is told a size, which it may ignore.
    pub fn note_size(&mut self, gfid: &Gfid, size: u64) {
        if let Some(file) = self.files.get_mut(gfid) {
            if file.size != size {
                file.changes += 1;
                file.refused.clear();
            }
            (file.size, file.heard, file.size_max) = (size, size, file.size_max.max(size));
        }
    }

    /// The kernel gets a size by a store of the last byte, which leaves the rest of that page without data.
    pub fn note_store(&mut self, gfid: &Gfid, offset: u64) {
        self.note_size(gfid, offset + 1);
        self.note_change(gfid);
        if let Some(file) = self.files.get_mut(gfid).filter(|file| file.refused.len() < REFUSED_MAX) {
            file.refused.push(offset - offset % u64::from(PAGE_BYTES)..offset + 1);
        }
    }

    /// What `end_fill` needs to know from the beginning of a read.
    pub fn changes(&self, gfid: &Gfid) -> u64 {
        self.files.get(gfid).map_or(0, |file| file.changes)
    }

    /// The kernel's pages or size change by a notice.
    pub fn note_change(&mut self, gfid: &Gfid) {
        self.files.entry(*gfid).and_modify(|file| file.changes += 1);
    }

    /// The pages of a watched file are about to be dropped.
    pub fn note_drop(&mut self, gfid: &Gfid) {
        if let Some(file) = self.files.get_mut(gfid) {
            file.has_dropped_pages = true;
            file.refused.clear();
        }
    }

    /// Whether the kernel may have ignored a size of a watched file because of `note_drop`.
    pub fn has_dropped_pages(&self, gfid: &Gfid) -> bool {
        self.files.get(gfid).is_some_and(|file| file.is_watched() && file.has_dropped_pages)
    }

    /// The files to check now. `interval` gives the time between a file's checks, or `None` if it needs none.
    pub fn begin_checks(&mut self, now: Instant, interval: impl Fn(Gfid) -> Option<Duration>) -> Vec<ObjectRef> {
        let start = self.visited.take().map_or(Bound::Unbounded, Bound::Excluded);
        let mut due = Vec::new();
        for (index, (gfid, file)) in self.files.range_mut((start, Bound::Unbounded)).take(VISITS_MAX).enumerate() {
            self.visited = (index + 1 == VISITS_MAX).then_some(*gfid);
            let checked = file.checked.filter(|_| file.is_watched());
            let is_due = |at: &Instant| interval(*gfid).is_some_and(|time| file.is_postponed || *at + time <= now);
            due.extend(checked.filter(is_due).map(|at| (at, file.object)));
        }
        // If a set has more files than checks, they take turns.
        due.sort_by_key(|(checked, ..)| *checked);
        let mut begun = Vec::new();
        for (.., object) in due {
            let checks = self.checks.entry(object.home).or_default();
            if *checks < CHECKS_MAX {
                *checks += 1;
                self.files.entry(object.gfid).and_modify(|file| (file.checked, file.is_postponed) = (None, false));
                begun.push(object);
            }
        }
        begun
    }

    /// A check has found this size. Returns whether it may drop the pages. If a short read has just been answered, the next tick
    /// repeats the check instead: a drop would make the kernel ignore that read's end of file, and the program would get zeros.
    pub fn note_check(&mut self, gfid: &Gfid, size: u64, now: Instant) -> bool {
        let Some(file) = self.files.get_mut(gfid) else { return false };
        file.heard = size;
        file.is_postponed = file.shortened.is_some_and(|at| now < at + SHORTENING);
        !file.is_postponed
    }

    /// Ends a check, whatever its result.
    pub fn end_check(&mut self, object: ObjectRef, began: Instant) {
        self.checks.entry(object.home).and_modify(|checks| *checks -= 1);
        self.files.entry(object.gfid).and_modify(|file| file.checked = Some(began));
    }

    /// Decides on a read for the page cache that has returned `length` bytes. `is_crossed` says whether `changes` has grown
    /// since it began, or is about to.
    ///
    /// If another mount has truncated the file, the read is short. The kernel fills the rest with zeros, and shortens the file.
    /// But it keeps the old size if a notice, attributes or another short read have crossed the request, and programs then get
    /// the zeros. So such a read is refused. The kernel hides the error of a read-ahead, and asks again for one page at a time.
    /// The program waits for that read, so it cannot cross it with another request.
    ///
    /// A single page that ends where the file is known to end is not refused. The kernel may not be reading ahead, as for a
    /// mapping with `MADV_RANDOM`, and would then fail the program.
    pub fn end_fill(
        &mut self,
        gfid: &Gfid,
        (offset, size): (u64, u32),
        length: usize,
        is_crossed: bool,
        now: Instant,
    ) -> Fill {
        let end = offset.saturating_add(length as u64);
        let is_truncated = |file: &&mut File| file.is_watched() && length < size as usize && end < file.size_max;
        let Some(file) = self.files.get_mut(gfid).filter(is_truncated) else { return Fill::Answer };
        let is_repeated = file.refused.iter().any(|refused| refused.contains(&offset));
        if !is_repeated && (size > PAGE_BYTES || end != file.heard) && file.refused.len() < REFUSED_MAX {
            file.refused.push(offset..offset.saturating_add(size.into()));
            return Fill::Refuse;
        }
        if is_crossed {
            return Fill::Refuse;
        }
        (file.size, file.size_max, file.changes) = (end, end, file.changes + 1);
        file.shortened = Some(now);
        Fill::Shorten
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_client::volume::Caller;

    fn descriptor(number: u16, set: u16, flags: i32) -> OpenFile {
        let object = ObjectRef { gfid: Gfid(u128::from(number).to_be_bytes()), home: SetId(set) };
        OpenFile::new(object, flags, Caller::default())
    }

    #[test]
    fn every_file_gets_its_turn_and_a_silent_set_delays_no_other() {
        let (mut readers, opened, second) = (Readers::default(), Instant::now(), Duration::from_secs(1));
        (0..5_000).for_each(|number| readers.opened(descriptor(number, number % 2, libc::O_RDONLY), 0, opened));
        readers.opened(descriptor(1, 1, libc::O_WRONLY), 0, opened);
        let mut checked = std::collections::BTreeSet::new();
        for now in (1..=20).map(|tick| opened + tick * second) {
            for object in readers.begin_checks(now, |_| Some(second)).into_iter().filter(|it| it.home == SetId(1)) {
                readers.end_check(object, now);
                checked.insert(object.gfid);
            }
        }
        assert_eq!((checked.len(), readers.checks[&SetId(0)]), (2_499, CHECKS_MAX));
    }

    #[test]
    fn a_read_that_finds_a_truncation_is_refused_if_the_kernel_might_ignore_it() {
        let (mut readers, file) = (Readers::default(), descriptor(1, 0, libc::O_RDONLY));
        readers.opened(file, 50_000, Instant::now());
        let mut fill =
            |at, length, is_crossed| readers.end_fill(&file.object.gfid, at, length, is_crossed, Instant::now());
        assert_eq!(fill((0, 65_536), 50_000, true), Fill::Answer);
        assert_eq!([fill((0, 32_768), 5_000, false), fill((32_768, 32_768), 0, false)], [Fill::Refuse; 2]);
        assert_eq!([fill((0, 4_096), 4_096, true), fill((4_096, 4_096), 904, false)], [Fill::Answer, Fill::Shorten]);
        assert_eq!(fill((0, 8_192), 5_000, true), Fill::Answer);
        assert_eq!(fill((0, 4_096), 100, false), Fill::Shorten);
        assert_eq!([fill((0, 4_096), 10, true), fill((0, 4_096), 10, false)], [Fill::Refuse, Fill::Shorten]);
    }

    #[test]
    fn a_check_just_after_a_short_read_is_left_to_the_next_tick() {
        let (mut readers, file, opened) = (Readers::default(), descriptor(1, 0, libc::O_RDONLY), Instant::now());
        let (gfid, interval) = (file.object.gfid, Duration::from_secs(1));
        readers.opened(file, 50_000, opened);
        let (first, second) = (opened + interval, opened + interval + SHORTENING);
        for (now, is_postponed) in [(first, true), (second, false)] {
            assert_eq!(readers.begin_checks(now, |_| Some(interval)), [file.object]);
            if now == first {
                let fills = [(); 2].map(|()| readers.end_fill(&gfid, (0, 4_096), 100, false, now));
                assert_eq!(fills, [Fill::Refuse, Fill::Shorten]);
            }
            assert_eq!(readers.note_check(&gfid, 100, now), !is_postponed);
            readers.end_check(file.object, now);
        }
        assert_eq!(readers.begin_checks(second + SHORTENING, |_| Some(interval)), []);
    }

    #[test]
    fn a_short_read_of_one_page_is_refused_unless_the_program_may_be_waiting_for_it() {
        let (mut readers, file, now) = (Readers::default(), descriptor(1, 0, libc::O_RDONLY), Instant::now());
        let gfid = file.object.gfid;
        readers.opened(file, 0, now);
        readers.note_store(&gfid, 50_000);
        assert_eq!(readers.end_fill(&gfid, (49_152, 4_096), 0, false, now), Fill::Shorten);
        assert_eq!(readers.end_fill(&gfid, (12_288, 4_096), 0, false, now), Fill::Refuse);
        readers.note_drop(&gfid);
        assert_eq!(readers.end_fill(&gfid, (12_288, 4_096), 0, false, now), Fill::Refuse);
        readers.note_check(&gfid, 100, now);
        assert_eq!(readers.end_fill(&gfid, (0, 4_096), 100, false, now), Fill::Shorten);
    }
}
