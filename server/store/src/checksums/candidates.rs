//! The logged checksums of changes that a crash or an error may have interrupted, by piece. Each is kept until its piece
//! has been checked or overwritten. It takes five bytes, and the size of the log bounds their number.

use super::pieces::{ALL, Ranges, Sum, UNKNOWN, ZEROS};
use super::recent::{Item, Record};
use brickfs_common::ids::Gfid;
use std::collections::BTreeMap;
use std::ops::Range;

const GROUP_PIECES: u64 = u64::BITS as u64;

/// The checksums of 64 consecutive pieces.
#[derive(Default)]
struct Group {
    /// Each with the index of its piece, the oldest first.
    sums: Vec<(u8, Sum)>,
    /// One bit for each piece whose newest checksum is not from a whole range.
    written: u64,
}

/// What has been logged for whole ranges of a file.
#[derive(Default)]
struct Outline {
    zeros: Ranges,
    unknown: Ranges,
    size: Option<u64>,
}

/// See the file's header.
#[derive(Default)]
pub struct Candidates {
    groups: BTreeMap<(Gfid, u64), Group>,
    outlines: BTreeMap<Gfid, Outline>,
    version: u64,
}

fn groups_of(gfid: &Gfid, pieces: &Range<u64>) -> Range<(Gfid, u64)> {
    (*gfid, pieces.start / GROUP_PIECES)..(*gfid, pieces.end.max(pieces.start).div_ceil(GROUP_PIECES))
}

fn piece_at(group: u64, index: u8) -> u64 {
    group * GROUP_PIECES + u64::from(index)
}

impl Candidates {
    pub fn is_empty(&self) -> bool {
        self.outlines.is_empty()
    }

    /// Says that the running pass over the pieces in doubt may have missed some.
    pub fn keep_for_next_pass(&mut self) {
        self.version += 1;
    }

    /// A pass has used all candidates if this stays the same during it.
    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn add(&mut self, (gfid, items): &Record<'_>) {
        self.version += 1;
        let gfid = Gfid(*gfid);
        for item in items {
            let outline = self.outlines.entry(gfid).or_default();
            match item {
                Item::Size(size) => outline.size = Some(*size),
                Item::Zeros(pieces) => {
                    outline.zeros.insert(pieces.clone());
                    self.supersede(&gfid, pieces, ZEROS);
                }
                Item::Unknown(pieces) => {
                    outline.unknown.insert(pieces.clone());
                    self.supersede(&gfid, pieces, UNKNOWN);
                }
                Item::Sums(first, sums) => self.add_sums(gfid, *first, sums),
            }
        }
    }

    fn add_sums(&mut self, gfid: Gfid, mut piece: u64, mut sums: &[Sum]) {
        while !sums.is_empty() {
            let (group, first) = (self.groups.entry((gfid, piece / GROUP_PIECES)).or_default(), piece % GROUP_PIECES);
            let (own, rest) = sums.split_at(sums.len().min((GROUP_PIECES - first) as usize));
            group.sums.extend((first as u8..).zip(own.iter().copied()));
            group.written |= u64::MAX >> (GROUP_PIECES - own.len() as u64) << first;
            (piece, sums) = (piece + own.len() as u64, rest);
        }
    }

    /// Appends a checksum for those of some pieces that have checksums of their own.
    fn supersede(&mut self, gfid: &Gfid, pieces: &Range<u64>, sum: Sum) {
        for ((_, number), group) in self.groups.range_mut(groups_of(gfid, pieces)).filter(|(_, it)| it.written != 0) {
            for index in (0..GROUP_PIECES as u8).filter(|index| pieces.contains(&piece_at(*number, *index))) {
                group.sums.extend((group.written & (1 << index) != 0).then_some((index, sum)));
                group.written &= !(1 << index);
            }
        }
    }

    /// The checksums of a piece, the oldest first.
    pub fn of(&self, gfid: &Gfid, piece: u64) -> impl Iterator<Item = Sum> {
        let ranges = self.outlines.get(gfid).into_iter().flat_map(|it| [(&it.unknown, UNKNOWN), (&it.zeros, ZEROS)]);
        let own = self.groups.get(&(*gfid, piece / GROUP_PIECES)).into_iter().flat_map(|group| &group.sums);
        let own = own.filter(move |(index, _)| u64::from(*index) == piece % GROUP_PIECES).map(|(_, sum)| *sum);
        ranges.filter(move |(pieces, _)| pieces.contains(piece)).map(|(_, sum)| sum).chain(own)
    }

    /// The first of some pieces that has a checksum of its own.
    pub fn first_written(&self, gfid: &Gfid, pieces: Range<u64>) -> Option<u64> {
        self.groups.range(groups_of(gfid, &pieces)).find_map(|((_, number), group)| {
            group.sums.iter().map(|(index, _)| piece_at(*number, *index)).filter(|it| pieces.contains(it)).min()
        })
    }

    /// The last logged size of a file. It is outdated once the file changes again.
    pub fn take_size(&mut self, gfid: &Gfid) -> Option<u64> {
        self.outlines.get_mut(gfid)?.size.take()
    }

    pub fn forget(&mut self, gfid: &Gfid, pieces: Range<u64>) {
        let Some(outline) = self.outlines.get_mut(gfid) else { return };
        outline.zeros.remove(pieces.clone());
        outline.unknown.remove(pieces.clone());
        let mut emptied = Vec::new();
        for (key, group) in self.groups.range_mut(groups_of(gfid, &pieces)) {
            group.sums.retain(|(index, _)| !pieces.contains(&piece_at(key.1, *index)));
            emptied.extend(group.sums.is_empty().then_some(*key));
        }
        emptied.iter().for_each(|key| _ = self.groups.remove(key));
        if pieces == ALL {
            self.outlines.remove(gfid);
        }
    }

    pub fn retain(&mut self, is_needed: impl Fn(&Gfid) -> bool) {
        self.outlines.retain(|gfid, _| is_needed(gfid));
        self.groups.retain(|(gfid, _), _| self.outlines.contains_key(gfid));
    }

    /// Records from which `add` builds the same again. Each file has one, so that a crash cannot keep only older checksums.
    pub fn records(&self) -> impl Iterator<Item = Record<'static>> {
        self.outlines.iter().map(|(gfid, Outline { zeros, unknown, size })| {
            let ranges = unknown.within(ALL).map(Item::Unknown).chain(zeros.within(ALL).map(Item::Zeros));
            let mut items: Vec<Item<'static>> = ranges.chain(size.map(Item::Size)).collect();
            for ((_, number), group) in self.groups.range(groups_of(gfid, &ALL)) {
                let runs = group.sums.chunk_by(|one, next| one.0 + 1 == next.0);
                items.extend(runs.map(|it| Item::Sums(piece_at(*number, it[0].0), it.iter().map(|it| it.1).collect())));
            }
            (gfid.0, items)
        })
    }
}
