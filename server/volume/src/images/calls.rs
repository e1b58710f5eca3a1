//! What nodes ask of a sealed image. It travels as postcard, so the order of variants and fields is the format.

use super::ImageAt;
use super::exports::{Chunk, Exports, Request};
use brickfs_coding::FragmentKey;
use brickfs_coding::codec::Cells;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::snapshot::queries::Shared;
use brickfs_store::checksums::frozen::{FrozenFile, Outline};
use brickfs_store::checksums::samples::{SAMPLE_PIECES, Sample};
use brickfs_store::checksums::{Checksums, PIECE_BYTES};
use brickfs_store::fragments;
use brickfs_store::images::paths::{self, Paths};
use brickfs_store::images::{census, shared};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::path::Path;

/// Most files in one search for paths.
pub const PATHS_MAX: usize = 128;

/// A question to one image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Call {
    /// The brick that holds it.
    pub brick: BrickId,
    /// The snapshot's number.
    pub number: u64,
    /// The question.
    pub ask: Ask,
}

/// A question. None changes the image.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Up to `SAMPLE_PIECES` pieces of a file.
    Sample(Gfid, Range<u64>),
    /// What it takes to rebuild a file's row.
    Outline(Gfid),
    /// One step of the search for the paths of files, from a directory on.
    Paths(Vec<Gfid>, Gfid),
    /// A part of the image for this brick, which lacks it.
    Export(BrickId, Request),
    /// The objects from a gfid on. Since cluster version 9.
    Census(Gfid),
    /// What a file shares with the brick's image of this number, from an offset on. A node asks only itself.
    Shared(Gfid, u64, u64),
    /// Rows of one of the brick's fragments, which all images share. The brick need not have the image. Since cluster version 10.
    Cells(FragmentKey, Range<u16>),
}

/// The answer to the `Ask` of the same name.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Reply {
    Sample(Sample),
    Outline(Option<Outline>),
    Paths(Paths),
    Export(Chunk),
    Census(census::Page),
    Shared(Shared),
    Cells(Cells),
}

/// Answers for an image on this node. This waits for the disk.
pub fn answer(image: &ImageAt, ask: Ask, exports: &Exports) -> Result<Reply, Errno> {
    let open = |gfid| FrozenFile::open(&Checksums::of_image(&image.path())?, gfid)?.ok_or(Errno::ESTALE);
    let is_valid =
        |it: &Range<u64>| !it.is_empty() && it.end - it.start <= SAMPLE_PIECES && it.end < u64::MAX / PIECE_BYTES;
    Ok(match ask {
        Ask::Sample(gfid, pieces) if is_valid(&pieces) => Reply::Sample(open(gfid)?.sample(&pieces)?),
        Ask::Outline(gfid) => Reply::Outline(open(gfid)?.outline()?),
        Ask::Paths(files, from) if files.len() <= PATHS_MAX => {
            Reply::Paths(paths::search(&image.path(), &files, from)?)
        }
        Ask::Export(to, request) => Reply::Export(exports.answer((&image.path(), image.set), to, request)?),
        Ask::Census(from) => Reply::Census(census::page(&image.path(), from)?),
        Ask::Shared(gfid, number, offset) => {
            let base = ImageAt { number, ..image.clone() };
            Reply::Shared(shared::find(&image.path(), &base.path(), &gfid, offset)?)
        }
        Ask::Cells(key, rows) => Reply::Cells(fragments::read(Path::new(&image.member.path), &key, rows)?),
        Ask::Sample(..) | Ask::Paths(..) => return Err(Errno::EINVAL),
    })
}
