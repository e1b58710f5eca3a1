//! The maps of sparse files in GNU tar's formats. A map is a list of numbers in which offsets and lengths alternate.

use super::BLOCK_BYTES;
use anyhow::{Context as _, bail, ensure};
use std::io::Read;
use std::ops::Range;
use tar::{GnuExtSparseHeader, GnuHeader, GnuSparseHeader};

const EXTENTS_MAX: u64 = 1 << 20;

/// GNU sparse format 1.0: the data begins with decimal lines, padded to whole blocks. The first line is the number of
/// extents, and each extent is an offset and a length.
pub fn read_map(input: &mut dyn Read) -> anyhow::Result<Vec<u64>> {
    let (mut block, mut position) = ([0; BLOCK_BYTES], BLOCK_BYTES);
    let mut next = || -> anyhow::Result<u64> {
        let mut value = 0u64;
        loop {
            if position == BLOCK_BYTES {
                input.read_exact(&mut block)?;
                position = 0;
            }
            position += 1;
            value = match block[position - 1] {
                b'\n' => return Ok(value),
                digit @ b'0'..=b'9' => value.saturating_mul(10).saturating_add((digit - b'0').into()),
                _ => bail!("it holds something other than numbers"),
            };
        }
    };
    let count = next()?;
    ensure!(count <= EXTENTS_MAX, "it has more than {EXTENTS_MAX} extents");
    (0..2 * count).map(|_| next()).collect()
}

/// Formats 0.0 and 0.1: numbers with commas between them.
pub fn parse_map(text: &[u8]) -> anyhow::Result<Vec<u64>> {
    str::from_utf8(text)?.split_terminator(',').map(|number| Ok(number.parse()?)).collect()
}

/// The old GNU format: the map begins in the header and continues in blocks before the data.
pub fn read_old_map(header: &GnuHeader, input: &mut dyn Read) -> anyhow::Result<Vec<u64>> {
    let mut map = Vec::new();
    let mut append = |entries: &[GnuSparseHeader]| {
        for entry in entries.iter().filter(|entry| !entry.is_empty()) {
            map.extend(<[u64; 2]>::from(
                entry.offset().ok().zip(entry.length().ok()).context("a number is not valid")?,
            ));
        }
        ensure!(map.len() as u64 <= 2 * EXTENTS_MAX, "it has more than {EXTENTS_MAX} extents");
        Ok(())
    };
    append(&header.sparse)?;
    let mut continues = header.is_extended();
    while continues {
        let mut block = GnuExtSparseHeader::new();
        input.read_exact(block.as_mut_bytes())?;
        append(block.sparse())?;
        continues = block.is_extended();
    }
    Ok(map)
}

/// The ranges that hold data in a file of this size.
pub fn extents(map: &[u64], size: u64) -> anyhow::Result<Vec<Range<u64>>> {
    let mut extents: Vec<Range<u64>> = Vec::new();
    for pair in map.chunks(2) {
        let &[start, length] = pair else { bail!("an extent has no length") };
        let end = start.saturating_add(length);
        ensure!(end <= size && extents.last().is_none_or(|last| last.end <= start), "its extents are out of order");
        extents.push(start..end);
    }
    Ok(extents)
}
