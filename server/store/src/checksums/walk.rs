//! Lists everything that a ledger has to compare when it is built, or after a power loss: the brick's files together with
//! the rows, and then the files of checksum pages, which may have outlived both.

use super::Checksums;
use crate::limit::Limit;
use crate::walker::{Area, Names, SortedNames, Walker};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The files that one step takes from each source.
pub const STEP_FILES: Limit<usize> = Limit { real: 16, small: 3 };

/// What a walk lists next.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum Position {
    /// The files from this gfid on.
    Files([u8; 16]),
    /// The pages of the gfids from this first byte on.
    Pages(u8),
}

impl Position {
    pub const START: Position = Position::Files(Walker::START.0);

    /// The estimated share of the walk that is done.
    pub fn share(self) -> f64 {
        match self {
            Position::Files(gfid) => u128::from_be_bytes(gfid) as f64 / u128::MAX as f64,
            Position::Pages(_) => 1.0,
        }
    }
}

/// Some files, and the position after them unless the walk has ended.
pub type Batch = (BTreeSet<Gfid>, Option<Position>);

/// The open listings of a walk.
#[derive(Default)]
pub struct Walk {
    walker: Option<Walker>,
    /// What the walker has returned beyond the position.
    ahead: BTreeSet<Gfid>,
    pages: Option<SortedNames>,
}

impl Walk {
    /// Continues at the position that the last step has returned. A new `Walk` can begin anywhere.
    pub fn step(&mut self, checksums: &Checksums, position: Position) -> Result<Batch, Errno> {
        match position {
            Position::Files(from) => self.list_files(checksums, Gfid(from)),
            Position::Pages(byte) => self.list_pages(checksums, byte),
        }
    }

    fn list_files(&mut self, checksums: &Checksums, from: Gfid) -> Result<Batch, Errno> {
        let walker = self.walker.get_or_insert_with(|| {
            // A deleted file may have left nothing but its marks.
            self.ahead.extend(checksums.damaged().into_iter().map(|(gfid, _)| gfid));
            Walker::new(&checksums.lock().brick, &[Area::Files, Area::Orphans], from)
        });
        if walker.position() == Some(from) {
            self.ahead.extend(walker.step(STEP_FILES.get())?.iter().map(|found| found.gfid));
        }
        let (rows, next_row) =
            checksums.with_rows_of(&from, |rows| rows.list(&from, STEP_FILES.get(), |it| it.files > 0))?;
        let end = [walker.position(), next_row].into_iter().flatten().min();
        self.ahead.extend(rows);
        let later = end.map(|end| self.ahead.split_off(&end)).unwrap_or_default();
        let next = end.map_or(Position::Pages(0), |end| Position::Files(end.0));
        Ok((std::mem::replace(&mut self.ahead, later), Some(next)))
    }

    fn list_pages(&mut self, checksums: &Checksums, from: u8) -> Result<Batch, Errno> {
        let Some(pages) = &mut self.pages else { return Ok((BTreeSet::new(), self.open_pages(checksums, from)?)) };
        let Some(names) = pages.step(STEP_FILES.get())? else {
            self.pages = None;
            return Ok((BTreeSet::new(), from.checked_add(1).map(Position::Pages)));
        };
        let gfids = names.iter().filter_map(|name| str::from_utf8(name).ok()?.parse().ok());
        let lacks_row = |gfid: &Gfid| checksums.with_rows_of(gfid, |rows| Ok(rows.get(gfid)?.is_some())) != Ok(true);
        Ok((gfids.filter(lacks_row).collect(), Some(Position::Pages(from))))
    }

    /// Opens the next directory of pages.
    fn open_pages(&mut self, checksums: &Checksums, from: u8) -> Result<Option<Position>, Errno> {
        let dir = checksums.with(|ledger| ledger.dir.clone()).ok_or(Errno::ESTALE)?;
        for byte in from..=u8::MAX {
            match dir.open(&format!("{byte:02x}"), OFlags::DIRECTORY) {
                Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => {}
                opened => {
                    self.pages = Some(Names::new(Walker::START, Some(opened?.into())).sorted(Vec::new()));
                    return Ok(Some(Position::Pages(byte)));
                }
            }
        }
        Ok(None)
    }
}
