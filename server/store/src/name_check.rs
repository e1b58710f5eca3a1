//! Remembers that a brick's names have to be checked, in `STATE/bricks/names/<brick>` as JSON.
//!
//! A repair of a file system may leave no trace, but it needs an unmount. So each new mount makes a check due, and so does a
//! restore. The record is not on the brick, where the repair could drop it and a full disk could refuse it.

use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::state_file::StateFile;
use brickfs_common::ids::BrickId;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

/// Held while a record changes.
static CHANGING: Mutex<()> = Mutex::new(());
static OPENINGS: AtomicU64 = AtomicU64::new(0);

/// What a check covers next.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    /// The volume's present files.
    #[default]
    Live,
    /// The files of a replica to which the comparison has given no name back.
    Nameless,
    /// The images with lower numbers than this.
    Images(u64),
}

/// A check that has not finished.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Due {
    /// A random number, so that a check which began before a further mount does not count for that.
    pub id: u64,
    /// How far it has come.
    pub stage: Stage,
    /// A sign that files were really lost. It makes the volume unhealthy.
    pub evidence: Option<String>,
    /// The sign points to this brick, and not just to a difference in its set.
    #[serde(default)]
    pub was_repaired: bool,
    /// No other replica was in sync when the repair was noticed.
    #[serde(default)]
    pub was_alone: bool,
    /// See `Opening::lost_journal`.
    #[serde(default)]
    pub lost_journal: bool,
    /// What the recoveries since the check became due have removed or moved.
    #[serde(default)]
    pub traces: Traces,
}

/// Counts the traces of lost objects that a recovery from a power loss has removed, and that the check can no longer find.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Traces {
    /// Objects without a name that it has moved to `lost+found`.
    pub rescued: u64,
    /// Objects without a name or data that it has removed.
    pub removed: u64,
    /// Files of which only the checksums were left.
    pub vanished: u64,
}

/// What is known about a brick when it opens.
#[derive(Clone, Copy, Default)]
pub struct Opening {
    /// It has never been served, so it has lost nothing.
    pub is_new: bool,
    /// No other replica is in sync.
    pub is_alone: bool,
    /// It has no replicas, and the journal of its file system was discarded.
    pub lost_journal: bool,
}

/// What a node knows about the names of one brick.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// The mount and the `.brickfs` directory with which the brick was last opened.
    pub opened_as: String,
    /// See `list_lost_and_found`.
    lost_and_found: BTreeSet<u64>,
    /// The pending check.
    pub due: Option<Due>,
    /// Without replicas: a digest of the losses that the last check has found. The same ones are not reported again.
    pub losses: u64,
}

/// The file with a brick's `Record`.
pub struct NameCheck(StateFile);

impl NameCheck {
    /// This does not use the disk.
    pub fn of(notes: &Path, brick: BrickId) -> NameCheck {
        NameCheck(StateFile::new(notes, "names", brick))
    }

    /// Counts the calls of `note_opening`. No check becomes due while it stays the same.
    pub fn openings() -> u64 {
        OPENINGS.load(Ordering::Acquire)
    }

    /// A missing record is empty, which makes a check due when the brick is opened. A damaged one may have held signs of a
    /// loss, so it counts as such a sign.
    pub fn read(&self) -> io::Result<Record> {
        match self.0.read() {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let evidence = Some("the node's record of its checks was damaged".to_owned());
                Ok(Record { due: Some(Due { evidence, ..Due::default() }), ..Record::default() })
            }
            read => Ok(read?.unwrap_or_default()),
        }
    }

    /// The pending check.
    pub fn due(&self) -> io::Result<Option<Due>> {
        Ok(self.read()?.due)
    }

    /// Changes the record durably.
    pub fn change(&self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
        let before = self.read()?;
        let mut record = before.clone();
        change(&mut record);
        if record == before {
            return Ok(());
        }
        self.0.write(&record)
    }

    /// Records the traces for a check that has yet to report them.
    pub fn note_traces(&self, traces: Traces) -> io::Result<()> {
        self.change(|record| {
            let due = record.due.iter_mut().filter(|due| !matches!(due.stage, Stage::Images(_)));
            due.for_each(|due| due.traces = traces);
        })
    }

    /// Moves check `id` to another stage, or ends it.
    pub fn advance(&self, id: u64, next: Option<Stage>) -> io::Result<()> {
        self.change(|record| {
            if record.due.as_ref().is_some_and(|due| due.id == id) {
                let signs = record.due.take().filter(|_| next == Some(Stage::Nameless)).unwrap_or_default();
                record.due = next.map(|stage| Due { id, stage, ..signs });
            }
        })
    }

    /// Makes a check due if the brick was mounted or replaced since it was last opened.
    pub fn note_opening(&self, brick: &Path, opening: Opening) -> io::Result<()> {
        let dot = File::open(brick.join(DOT_DIR))?;
        let (stat, birth) = (fs::fstat(&dot)?, fs::size_and_birth(&dot)?.1.unwrap_or(0));
        let opened_as = format!("{} {} {birth}", fs::this_mount(&dot)?.trim(), stat.st_ino);
        let listed = list_lost_and_found(brick, stat.st_dev);
        self.change(|record| {
            let found = listed.as_ref().unwrap_or(&record.lost_and_found).clone();
            if opening.is_new {
                *record = Record::default();
            } else if record.opened_as != opened_as {
                let due = record.due.get_or_insert_default();
                (due.id, due.stage) = (fs::random(&dot) as u64, Stage::Live);
                let has_found = !found.is_subset(&record.lost_and_found) && !record.opened_as.is_empty();
                if has_found || opening.lost_journal {
                    let sign = if has_found { "filled lost+found" } else { "discarded the journal" };
                    due.evidence = Some(format!("a repair of its file system has {sign}"));
                    due.was_repaired = true;
                    due.was_alone |= opening.is_alone;
                    due.lost_journal |= opening.lost_journal;
                } else if let Err(error) = &listed {
                    due.evidence.get_or_insert(format!("the lost+found of its file system cannot be read ({error})"));
                }
            }
            (record.opened_as, record.lost_and_found) = (opened_as, found);
        })?;
        OPENINGS.fetch_add(1, Ordering::Release);
        Ok(())
    }
}

/// The first inode numbers in the `lost+found` of a brick's file system. Repairs need not update its times.
fn list_lost_and_found(brick: &Path, device: u64) -> io::Result<BTreeSet<u64>> {
    const ENTRIES_MAX: usize = 1_024;
    let mut top = brick;
    for dir in brick.ancestors().skip(1) {
        if fs::stat(dir)?.st_dev != device {
            break;
        }
        top = dir;
    }
    let dir = match File::open_with(top.join("lost+found"), OFlags::RDONLY | OFlags::DIRECTORY) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(BTreeSet::new());
        }
        opened => opened?,
    };
    fs::entries(dir)?.take(ENTRIES_MAX).map(|entry| Ok(entry?.inode)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_stays_due_until_it_has_covered_the_last_mount() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join(DOT_DIR)).unwrap();
        let check = NameCheck::of(dir.path(), BrickId([1; 16]));
        let open = |is_new| {
            check.note_opening(dir.path(), Opening { is_new, ..Opening::default() }).and_then(|()| check.due()).unwrap()
        };
        let remount = || check.change(|it| it.opened_as = "another".into()).map(|()| open(false).unwrap()).unwrap();
        assert_eq!((open(true), open(false)), (None, None));
        let (first, second) = (remount(), remount());
        check.advance(first.id, None).unwrap();
        assert_eq!(open(false), Some(second.clone()));
        check.advance(second.id, None).unwrap();
        assert_eq!(open(false), None);
    }
}
