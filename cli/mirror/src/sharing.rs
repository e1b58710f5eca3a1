//! Asks the source's bricks where a file is unchanged between two snapshots. Only shared blocks prove that: a program can set
//! the mtime back, and the stored checksums have just 32 bits.

use super::contents::Version;
use super::files::{FileResult, Files, object_of};
use super::listing::is_same_version;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::VolumeId;
use brickfs_common::snapshot::queries::{Shared, SharedQuery};
use brickfs_common::stripes::{Piece, Stripes};
use std::collections::BTreeMap;
use std::ops::Range;

/// Whether an offset lies in one of the ranges, which are sorted by their starts, and up to where that holds at least.
pub fn run_at(ranges: &[Range<u64>], offset: u64) -> (bool, u64) {
    match ranges.iter().find(|range| range.end > offset) {
        Some(range) if range.start <= offset => (true, range.end),
        next => (false, next.map_or(u64::MAX, |range| range.start)),
    }
}

/// One file in both snapshots.
pub struct Sharing<'a> {
    files: &'a Files,
    file: ObjectRef,
    base: VolumeId,
    stripes: Option<Stripes>,
    is_same_version: bool,
    /// The smaller of both sizes.
    size: u64,
    /// The last answer for each piece.
    answers: BTreeMap<Piece, Shared>,
}

impl<'a> Sharing<'a> {
    /// Asks nothing yet.
    pub fn new((files, new): Version<'a>, (base, old): Version<'_>) -> Sharing<'a> {
        Sharing {
            files,
            file: object_of(new),
            base: base.map().id,
            stripes: files.map().stripes,
            is_same_version: is_same_version(old, new),
            size: new.size.min(old.size),
            answers: BTreeMap::new(),
        }
    }

    /// Whether the data at an offset is certainly unchanged, and up to where that holds. The offsets must ascend.
    pub fn at(&mut self, offset: u64) -> FileResult<(bool, u64)> {
        if self.is_same_version || offset >= self.size {
            return Ok((self.is_same_version, u64::MAX));
        }
        let rest = self.size - offset;
        let (piece, object, local, length) =
            match self.stripes.and_then(|it| Some((it, it.split(offset, rest).next()?))) {
                Some((stripes, it)) => (it.piece, stripes.piece(self.file, it.piece), it.local, it.length),
                None => (0, self.file, offset, rest),
            };
        let answer = self.answers.entry(piece).or_default();
        if answer.end <= local {
            *answer = ask(self.files, SharedQuery { object, base: self.base, offset: local })?;
        }
        let (is_shared, end) = run_at(&answer.ranges, local);
        Ok((is_shared, offset + length.min(end.min(answer.end) - local)))
    }
}

fn ask(files: &Files, query: SharedQuery) -> FileResult<Shared> {
    let answer = match files.data(query.to_fop()) {
        Ok(data) => serde_json::from_slice::<Shared>(&data).ok(),
        Err(error) if error.is_outage => return Err(error),
        // The server is older than release 0.5.0.
        Err(_) => None,
    };
    Ok(answer.filter(|shared| shared.end > query.offset).unwrap_or(Shared::NOTHING))
}

#[cfg(test)]
mod tests {
    use super::run_at;

    #[test]
    fn empty_and_overlapping_ranges_give_runs_that_advance() {
        let runs = [0, 2, 4, 8, 9].map(|offset| run_at(&[0..0, 2..8, 3..4, 6..9], offset));
        assert_eq!(runs, [(false, 2), (true, 8), (true, 8), (true, 9), (false, u64::MAX)]);
    }
}
