//! Reads the row maps and the fragments of a brick from its simulated disk, together with what a power loss could make of them.

use crate::disk::content::{Content, PAGE_BYTES};
use crate::disk::{Disks, Exposed};
use brickfs_coding::FragmentId;
use brickfs_coding::map::{RowMap, page_in};
use brickfs_common::coding::Geometry;
use brickfs_common::ids::{Gfid, SetId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// One attempt to code a segment. Each brick of the group has one fragment of it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Attempt {
    pub gfid: Gfid,
    pub segment: u32,
    pub id: FragmentId,
}

impl Attempt {
    /// Reads the name of a sealed fragment.
    fn parse(name: &str) -> Option<Attempt> {
        let (gfid, rest) = name.split_once('-')?;
        let (segment, id) = rest.split_once('-')?;
        let id = FragmentId(u128::from_str_radix(id, 16).ok()?.to_be_bytes());
        Some(Attempt { gfid: gfid.parse().ok()?, segment: segment.parse().ok()?, id })
    }
}

/// The name of its fragments.
impl fmt::Display for Attempt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{:032x}", self.gfid.hex(), self.segment, u128::from_be_bytes(self.id.0))
    }
}

/// A row that a file's map lists.
#[derive(Clone, Copy)]
pub struct MappedRow {
    pub attempt: Attempt,
    /// The file itself has no page of the row.
    pub is_hole: bool,
    /// No power loss can remove the row from the map.
    pub is_durable: bool,
}

/// A file that has had a row map. Rows are identified by their offsets.
#[derive(Default)]
pub struct FileView {
    pub size: u64,
    pub mapped: BTreeMap<u64, MappedRow>,
    /// The rows of which the file has every page, each with whether the disk has them too.
    pub written: BTreeMap<u64, bool>,
}

/// A sealed fragment.
pub struct Fragment {
    pub inode: usize,
    /// No power loss can remove or change it.
    pub is_durable: bool,
}

/// See the file's header.
#[derive(Default)]
pub struct BrickView {
    pub files: BTreeMap<Gfid, FileView>,
    /// The attempts to which a map refers now, or could refer after a power loss.
    pub needed: BTreeSet<Attempt>,
    pub fragments: BTreeMap<Attempt, Fragment>,
    /// The names of all other files among the fragments.
    pub unsealed: Vec<String>,
}

/// The rows in a stored page. The product reports a damaged page as damage, which the oracle finds elsewhere.
fn rows_in(gfid: Gfid, name: &[u8], value: Option<&[u8]>) -> BTreeMap<u64, Attempt> {
    let Some(Ok(map)) = page_in(name).zip(value).map(|(page, value)| RowMap::of_page(page, value)) else {
        return BTreeMap::new();
    };
    let (geometry, mut rows) = (map.geometry(), BTreeMap::new());
    for (segment, coded) in map.within(0..u64::MAX) {
        let offset = |row| u64::from(segment) * geometry.segment_bytes() + u64::from(row) * geometry.row_bytes();
        rows.extend(coded.rows.iter().map(|row| (offset(row), Attempt { gfid, segment, id: coded.id })));
    }
    rows
}

fn has_all_pages(content: &Content, offset: u64, geometry: Geometry) -> bool {
    (offset..offset + geometry.row_bytes()).step_by(PAGE_BYTES as usize).all(|at| content.next_data(at) == Some(at))
}

impl BrickView {
    /// Reads a brick. The files of the `previous` view stay in this one after their last row has been unmapped.
    pub fn read(disks: &Disks, set: SetId, geometry: Geometry, previous: &BrickView) -> BrickView {
        let mut view = BrickView::default();
        for file in disks.exposed(set, &["handles", "orphans"]) {
            let gfid = String::from_utf8_lossy(&file.name[..32]).parse().expect("the name begins with a gfid");
            let mut names = file.xattrs.keys().map(Vec::as_slice).chain(file.earlier_xattrs.iter().map(|it| it.0));
            if previous.files.contains_key(&gfid) || names.any(|name| page_in(name).is_some()) {
                view.add_file(gfid, &file, geometry);
            }
        }
        for file in disks.exposed(set, &["fragments"]).into_iter().filter(|file| file.is_present) {
            let name = String::from_utf8_lossy(file.name);
            let fragment = Fragment { inode: file.number, is_durable: file.is_committed && !file.data.is_dirty() };
            match Attempt::parse(&name) {
                Some(attempt) => _ = view.fragments.insert(attempt, fragment),
                None => view.unsealed.push(name.into()),
            }
        }
        view
    }

    fn add_file(&mut self, gfid: Gfid, file: &Exposed, geometry: Geometry) {
        let earlier = Vec::from_iter(file.earlier_xattrs.iter().map(|(name, it)| (*name, rows_in(gfid, name, *it))));
        self.needed.extend(earlier.iter().flat_map(|(_, rows)| rows.values()));
        let content = &file.data.cached;
        let mut view = FileView { size: content.size, ..FileView::default() };
        for (name, value) in file.xattrs {
            for (offset, attempt) in rows_in(gfid, name, Some(value)) {
                let is_hole = content.next_data(offset).is_none_or(|data| data >= offset + geometry.row_bytes());
                let is_durable = earlier.iter().all(|(other, rows)| other != name || rows.contains_key(&offset));
                view.mapped.insert(offset, MappedRow { attempt, is_hole, is_durable });
                self.needed.insert(attempt);
            }
        }
        let rows = (0..content.size / geometry.row_bytes()).map(|row| row * geometry.row_bytes());
        let written = rows.filter(|offset| has_all_pages(content, *offset, geometry));
        view.written = written.map(|offset| (offset, has_all_pages(file.data.durable(), offset, geometry))).collect();
        if file.is_present {
            self.files.insert(gfid, view);
        }
    }

    /// The rows of all files, each with its offset.
    pub fn mapped_rows(&self) -> impl Iterator<Item = (u64, &MappedRow)> {
        self.files.values().flat_map(|file| file.mapped.iter().map(|(offset, row)| (*offset, row)))
    }
}
