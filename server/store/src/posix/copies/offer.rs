//! What a heal does without the shard's lock: it reads ahead, and compares data by digests.
//!
//! A digest covers the bytes of a range and which of its blocks are allocated. It does not tell written zeros from reserved
//! space, because that depends on the page cache.

use super::data::{self, Extent};
use super::{Content, KEPT_CAPABILITY, PIECE_MAX_BYTES, PosixStore};
use crate::checksums::{PIECE_BYTES as PAGE_BYTES, objects};
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::heal::HealReader;
use crate::limit::Limit;
use crate::posix::ranges::Disk;
use crate::walker::find_dir;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::{META_XATTR, Meta};
use brickfs_replication::key::Key;
use bytes::Bytes;
use ring::digest::{Context, SHA256};
use rustix::fs::{AtFlags, OFlags, SeekFrom};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The data under one digest, and so the least that a difference costs.
const CELL_BYTES: Limit<u64> = Limit { real: 64 << 10, small: PAGE_BYTES };

/// Ascending ranges with their digests. Damaged ranges are left out.
type Offer = Vec<(Range<u64>, [u8; 32])>;

/// The decoded state of a range of data.
struct Piece {
    range: Range<u64>,
    extents: Vec<Extent>,
    /// Ascending, apart from each other, and rounded to pages.
    allocated: Vec<Range<u64>>,
    damaged: Vec<u64>,
}

fn range_of(extent: &Extent) -> Range<u64> {
    extent.offset..extent.offset + extent.bytes.len() as u64
}

fn shared(one: &Range<u64>, other: &Range<u64>) -> Option<Range<u64>> {
    Some(one.start.max(other.start)..one.end.min(other.end)).filter(|range| !range.is_empty())
}

impl Piece {
    fn decode(key: &Key, content: &[u8]) -> Option<Piece> {
        let Key::Data { start, end, .. } = *key else { return None };
        let Ok((Content::Data(Some(state)), reserved, damage)) = Content::decode_with(content) else { return None };
        let in_pages = |it: Range<u64>| it.start / PAGE_BYTES * PAGE_BYTES..it.end.next_multiple_of(PAGE_BYTES);
        let mut allocated = Vec::from_iter(state.extents.iter().map(range_of).chain(reserved?).map(in_pages));
        allocated.sort_unstable_by_key(|range| range.start);
        allocated.dedup_by(|next, last| (next.start <= last.end).then(|| last.end = last.end.max(next.end)).is_some());
        let damaged = damage.iter().map(|damage| damage.offset).collect();
        Some(Piece { range: start..end, extents: state.extents, allocated, damaged })
    }

    /// Divides it into the cells that have data, and the holes between them.
    fn offer(&self) -> Offer {
        let cells =
            |extent| range_of(extent).start / CELL_BYTES.get()..=range_of(extent).end.div_ceil(CELL_BYTES.get());
        let inner = self
            .extents
            .iter()
            .flat_map(cells)
            .map(|cell| cell * CELL_BYTES.get())
            .filter(|at| self.range.contains(at));
        let bounds: BTreeSet<u64> = inner.chain([self.range.start, self.range.end]).collect();
        let ranges = bounds.iter().zip(bounds.iter().skip(1)).map(|(start, end)| *start..*end);
        ranges.filter_map(|range| self.digest(&range).map(|digest| (range, digest))).collect()
    }

    /// `None` if the range is damaged or was not read.
    fn digest(&self, range: &Range<u64>) -> Option<[u8; 32]> {
        let is_damaged = self.damaged.iter().any(|at| shared(&(*at..at + PAGE_BYTES), range).is_some());
        if is_damaged || shared(&self.range, range).as_ref() != Some(range) {
            return None;
        }
        let mut context = Context::new(&SHA256);
        let mut add = |range: Range<u64>, bytes: &[u8]| {
            [range.start, range.end, bytes.len() as u64]
                .iter()
                .for_each(|number| context.update(&number.to_le_bytes()));
            context.update(bytes);
        };
        self.allocated.iter().filter_map(|it| shared(it, range)).for_each(|allocated| add(allocated, &[]));
        for extent in &self.extents {
            let Some(part) = shared(&range_of(extent), range) else { continue };
            let pages = part.start / PAGE_BYTES..part.end.div_ceil(PAGE_BYTES);
            for page in pages.filter_map(|page| shared(&(page * PAGE_BYTES..(page + 1) * PAGE_BYTES), &part)) {
                let bytes = &extent.bytes[(page.start - extent.offset) as usize..(page.end - extent.offset) as usize];
                if *bytes != [0; PAGE_BYTES as usize][..bytes.len()] {
                    add(page, bytes);
                }
            }
        }
        context.finish().as_ref().try_into().ok()
    }
}

/// See the file's header.
pub struct Reader {
    brick: PathBuf,
    dot: PathBuf,
    disk: Disk,
}

impl Reader {
    /// This does not use the disk.
    pub fn of(store: &PosixStore) -> Reader {
        Reader { brick: store.path.clone(), dot: store.path.join(DOT_DIR), disk: store.disk }
    }

    fn open(&self, gfid: &Gfid) -> Option<File> {
        objects::open(&File::open(&self.dot).ok()?, gfid, OFlags::RDONLY).ok()?
    }
}

fn warm_object(brick: &Path, dot: &File, gfid: &Gfid) {
    match objects::open(dot, gfid, OFlags::RDONLY) {
        Ok(Some(file)) => _ = fs::fgetxattr(&file, META_XATTR, &mut [][..]),
        _ => drop(find_dir(brick, dot, gfid)),
    }
}

fn warm_name(dot: &File, dir: &File, name: &[u8]) -> Option<()> {
    let mut record = [0; 256];
    let length = fs::getxattrat(dir, name, META_XATTR, &mut record[..]).ok()?;
    objects::stat(dot, &Meta::decode(&record[..length]).ok()?.gfid).ok().map(drop)
}

impl HealReader for Reader {
    fn warm(&self, keys: &[Key]) {
        let (Ok(dot), mut last) = (File::open(&self.dot), None) else { return };
        for key in keys {
            match key {
                Key::Object { gfid } | Key::Touch { gfid } => warm_object(&self.brick, &dot, gfid),
                Key::Entry { parent, name } => {
                    last.take_if(|(gfid, _, _)| *gfid != parent);
                    let claims = || File::open(self.dot.join("claims").join(parent.hex())).ok();
                    let (_, dir, claims) =
                        last.get_or_insert_with(|| (parent, find_dir(&self.brick, &dot, parent), claims()));
                    dir.iter().for_each(|dir| _ = warm_name(&dot, dir, name));
                    claims.iter().for_each(|dir| _ = fs::statat(dir, &name[..], AtFlags::SYMLINK_NOFOLLOW));
                }
                Key::Data { gfid, start, end } => {
                    let Ok(Some(file)) = objects::open(&dot, gfid, OFlags::RDONLY) else { continue };
                    let size = fs::fstat(&file).map_or(0, |stat| stat.st_size as u64);
                    data::read_extents(self.disk, &file, (*start, size.min(*end)), PIECE_MAX_BYTES).ok();
                }
            }
        }
    }

    fn offer(&self, key: &Key, content: &[u8]) -> Bytes {
        let offer = Piece::decode(key, content).map(|piece| piece.offer()).unwrap_or_default();
        postcard::to_vec(&offer).unwrap_or_default().into()
    }

    fn equal_ranges(&self, offer: &[u8], key: &Key, content: &[u8]) -> Vec<Key> {
        let (&Key::Data { gfid, .. }, Some(own)) = (key, Piece::decode(key, content)) else { return Vec::new() };
        // A heal of this file was interrupted, and only its repetition restores the capabilities.
        if self.open(&gfid).is_none_or(|file| fs::fgetxattr(&file, KEPT_CAPABILITY, &mut [0; 64][..]).is_ok()) {
            return Vec::new();
        }
        let offer: Offer = postcard::from_bytes(offer).unwrap_or_default();
        let equal = offer.into_iter().filter(|(range, digest)| own.digest(range) == Some(*digest));
        equal.map(|(range, _)| Key::Data { gfid, start: range.start, end: range.end }).collect()
    }

    fn has_data_from(&self, gfid: &Gfid, offset: u64) -> bool {
        self.open(gfid).is_some_and(|file| self.disk.seek(&file, SeekFrom::Data(offset)) != Err(Errno::ENXIO))
    }
}

#[cfg(test)]
mod tests {
    use super::super::data::DataState;
    use super::*;

    /// Four pages, each of which is a hole (`.`), is reserved (`r`) or is filled with a digit.
    fn piece(pages: &str) -> Piece {
        let pages = || pages.bytes().zip((0..).step_by(PAGE_BYTES as usize));
        let filled = |(digit, offset)| Extent { offset, bytes: vec![digit - b'0'; PAGE_BYTES as usize] };
        let extents = pages().filter(|(page, _)| page.is_ascii_digit()).map(filled).collect();
        let reserved = pages().filter(|(page, _)| *page == b'r').map(|(_, at)| at..at + PAGE_BYTES).collect();
        let content = Content::Data(Some(DataState { mtime: Default::default(), extents })).encode_with(&reserved, &[]);
        Piece::decode(&Key::Data { gfid: Gfid::ROOT, start: 0, end: 4 * PAGE_BYTES }, &content.unwrap()).unwrap()
    }

    fn equal_pages(primary: &Piece, replica: &Piece) -> Vec<u64> {
        let equal = primary.offer().into_iter().filter(|(range, digest)| replica.digest(range) == Some(*digest));
        equal.flat_map(|(range, _)| range.start / PAGE_BYTES..range.end / PAGE_BYTES).collect()
    }

    #[test]
    fn ranges_are_equal_by_their_bytes_and_their_allocation() {
        assert_eq!(equal_pages(&piece("1..2"), &piece("1..3")), [0, 1, 2]);
        assert_eq!(equal_pages(&piece("1..2"), &piece("1.52")), [0, 3]);
        assert_eq!(equal_pages(&piece("0r0r"), &piece("r0..")), [0, 1]);
    }

    #[test]
    fn damaged_and_unread_ranges_equal_nothing() {
        let damaged = Piece { damaged: vec![PAGE_BYTES], ..piece("1234") };
        assert_eq!(equal_pages(&damaged, &piece("1234")), [0, 2, 3]);
        assert_eq!(equal_pages(&piece("1234"), &damaged), [0, 2, 3]);
        assert_eq!(equal_pages(&piece("1..."), &Piece { range: 0..2 * PAGE_BYTES, ..piece("1...") }), [0]);
    }
}
