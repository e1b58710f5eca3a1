//! Computes the parity of rows, and restores file data from any sufficient choice of their cells.
//!
//! The code is the Reed-Solomon code of `reed-solomon-simd`, whose output is part of the format. It treats each 64 bytes of a
//! cell independently, so the result is the same whether rows are coded one by one or together.

use brickfs_common::coding::Geometry;
use bytes::Bytes;
use reed_solomon_simd::{ReedSolomonDecoder, ReedSolomonEncoder};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// Each run of the decoder has a fixed cost that exceeds that of a row. So many rows with the same losses share one run.
const ROWS_DECODED_TOGETHER: usize = 16;

/// Some rows, divided among the bricks of a group.
pub struct Encoded {
    /// For each index, its cell of each row, concatenated.
    pub cells: Vec<Bytes>,
    /// The xxh3 of all cells, row after row.
    pub hashes: Vec<u64>,
}

/// Divides file data into cells, and adds the parity cells. It panics unless the data consists of whole rows.
pub fn encode(geometry: Geometry, rows: &[u8]) -> Encoded {
    let (cell_bytes, row_bytes) = (geometry.cell_bytes(), geometry.row_bytes() as usize);
    assert!(rows.len().is_multiple_of(row_bytes), "only whole rows can be coded");
    let (row_count, width) = (rows.len() / row_bytes, usize::from(geometry.width()));
    let mut encoder = ReedSolomonEncoder::new(geometry.data().into(), geometry.parity().into(), cell_bytes)
        .expect("the library supports every geometry");
    let mut columns = Vec::from_iter((0..width).map(|_| Vec::with_capacity(row_count * cell_bytes)));
    let mut hashes = Vec::with_capacity(row_count * width);
    for row in rows.chunks(row_bytes) {
        for cell in row.chunks(cell_bytes) {
            encoder.add_original_shard(cell).expect("the row is whole");
        }
        let parity = encoder.encode().expect("the row is whole");
        for (column, cell) in columns.iter_mut().zip(row.chunks(cell_bytes).chain(parity.recovery_iter())) {
            column.extend_from_slice(cell);
            hashes.push(xxh3_64(cell));
        }
    }
    Encoded { cells: columns.into_iter().map(Bytes::from).collect(), hashes }
}

/// One brick's answer to a read of some consecutive rows. The brick has not verified the data.
#[derive(Clone, Serialize, Deserialize)]
pub struct Cells {
    /// The index of the brick's cells.
    pub index: u8,
    /// The xxh3 of all cells of the rows, row after row.
    pub hashes: Vec<u64>,
    /// The brick's cell of each row, concatenated.
    pub data: Bytes,
}

impl fmt::Debug for Cells {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cells(index {}, {} bytes)", self.index, self.data.len())
    }
}

/// A row has too few good cells, or the decoded cells do not match their hashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the coded data cannot be restored from the available cells")]
pub struct Undecodable;

/// Cells by their index. The decoder takes the cells of several rows, concatenated.
type Columns = BTreeMap<u8, Bytes>;

/// What is known of one row.
#[derive(Default)]
struct Row {
    /// The indexes of the data cells that hold wanted bytes.
    wanted: Range<u8>,
    /// The hashes of all its cells, from the first answer that had a good one.
    hashes: Vec<u64>,
    /// The cells that match those hashes.
    good: Columns,
}

impl Row {
    fn has_wanted(&self) -> bool {
        self.wanted.clone().all(|index| self.good.contains_key(&index))
    }

    /// Keeps a cell if it is good. Cells whose answers disagree about the hashes are never combined.
    fn add(&mut self, index: u8, cell: Bytes, hashes: &[u64]) -> bool {
        let is_good = xxh3_64(&cell) == hashes[usize::from(index)] && (self.good.is_empty() || self.hashes == hashes);
        if is_good {
            hashes.clone_into(&mut self.hashes);
            self.good.insert(index, cell);
        }
        is_good
    }
}

/// Restores a range of bytes from the answers of bricks. It returns only bytes of cells that match their hashes.
pub struct Assembly {
    geometry: Geometry,
    wanted: Range<usize>,
    rows: Vec<Row>,
}

/// The part of `wanted` that lies in the `length` bytes from `start` on, counted from `start`.
fn part_of(wanted: &Range<usize>, start: usize, length: usize) -> Range<usize> {
    wanted.start.saturating_sub(start).min(length)..wanted.end.saturating_sub(start).min(length)
}

impl Assembly {
    /// Begins without any cells. `wanted` counts bytes from the start of the first row, and ends with the last row at the
    /// latest.
    pub fn new(geometry: Geometry, row_count: usize, wanted: Range<usize>) -> Assembly {
        let (cell_bytes, row_bytes) = (geometry.cell_bytes(), geometry.row_bytes() as usize);
        let rows = (0..row_count).map(|row| match part_of(&wanted, row * row_bytes, row_bytes) {
            part if part.is_empty() => Row::default(),
            part => {
                Row { wanted: (part.start / cell_bytes) as u8..part.end.div_ceil(cell_bytes) as u8, ..Row::default() }
            }
        });
        Assembly { geometry, rows: rows.collect(), wanted }
    }

    /// The data indexes that hold wanted bytes in any row, in ascending order.
    pub fn needed(&self) -> Vec<u8> {
        (0..self.geometry.data()).filter(|index| self.rows.iter().any(|row| row.wanted.contains(index))).collect()
    }

    /// Verifies the answer of the brick that should have this index, and keeps its good cells. Returns whether all were good.
    pub fn add(&mut self, index: u8, cells: Cells) -> bool {
        let (cell_bytes, width) = (self.geometry.cell_bytes(), usize::from(self.geometry.width()));
        let is_well_formed = cells.index == index
            && usize::from(index) < width
            && cells.hashes.len() == self.rows.len() * width
            && cells.data.len() == self.rows.len() * cell_bytes;
        if !is_well_formed {
            return false;
        }
        let (mut data, mut are_all_good) = (cells.data, true);
        for (row, hashes) in self.rows.iter_mut().zip(cells.hashes.chunks(width)) {
            are_all_good &= row.add(index, data.split_to(cell_bytes), hashes);
        }
        are_all_good
    }

    /// Whether each row has its wanted cells, or enough cells to decode them.
    pub fn is_complete(&self) -> bool {
        self.rows.iter().all(|row| row.has_wanted() || row.good.len() >= usize::from(self.geometry.data()))
    }

    /// Whether a wanted cell is missing, so that `finish` has to run the decoder.
    pub fn needs_decoding(&self) -> bool {
        !self.rows.iter().all(Row::has_wanted)
    }

    /// The wanted bytes.
    pub fn finish(self) -> Result<Bytes, Undecodable> {
        self.finish_with(decode)
    }

    /// Tests pass a faulty decoder.
    fn finish_with(mut self, decode: impl Fn(Geometry, &Columns) -> Option<Columns>) -> Result<Bytes, Undecodable> {
        if !self.is_complete() {
            return Err(Undecodable);
        }
        let geometry = self.geometry;
        let mut by_sources: BTreeMap<Vec<u8>, Vec<&mut Row>> = BTreeMap::new();
        for row in self.rows.iter_mut().filter(|row| !row.has_wanted()) {
            by_sources.entry(row.good.keys().copied().take(geometry.data().into()).collect()).or_default().push(row);
        }
        for (sources, mut rows) in by_sources {
            for rows in rows.chunks_mut(ROWS_DECODED_TOGETHER) {
                let column = |index| Vec::from_iter(rows.iter().map(|row| &row.good[index][..])).concat().into();
                let columns = sources.iter().map(|index| (*index, column(index))).collect();
                keep_decoded(geometry, rows, decode(geometry, &columns).ok_or(Undecodable)?)?;
            }
        }
        self.wanted_bytes()
    }

    fn wanted_bytes(&self) -> Result<Bytes, Undecodable> {
        let (cell_bytes, row_bytes) = (self.geometry.cell_bytes(), self.geometry.row_bytes() as usize);
        let mut pieces = Vec::new();
        for (number, row) in self.rows.iter().enumerate() {
            for index in row.wanted.clone() {
                let part = part_of(&self.wanted, number * row_bytes + usize::from(index) * cell_bytes, cell_bytes);
                pieces.push(row.good.get(&index).ok_or(Undecodable)?.slice(part));
            }
        }
        Ok(if pieces.len() == 1 { pieces.remove(0) } else { pieces.concat().into() })
    }
}

/// Verifies the decoder's output, and adds it to the rows.
fn keep_decoded(geometry: Geometry, rows: &mut [&mut Row], decoded: Columns) -> Result<(), Undecodable> {
    for (index, mut column) in decoded {
        if column.len() != rows.len() * geometry.cell_bytes() {
            return Err(Undecodable);
        }
        for row in rows.iter_mut() {
            let cell = column.split_to(geometry.cell_bytes());
            if row.hashes.get(usize::from(index)) != Some(&xxh3_64(&cell)) {
                return Err(Undecodable);
            }
            row.good.insert(index, cell);
        }
    }
    Ok(())
}

/// Computes the data cells that are missing among the sources. `None` if the library refuses them.
fn decode(geometry: Geometry, sources: &Columns) -> Option<Columns> {
    let length = sources.values().next()?.len();
    let mut decoder = ReedSolomonDecoder::new(geometry.data().into(), geometry.parity().into(), length).ok()?;
    for (index, column) in sources {
        match index.checked_sub(geometry.data()) {
            None => decoder.add_original_shard(usize::from(*index), column).ok()?,
            Some(parity) => decoder.add_recovery_shard(usize::from(parity), column).ok()?,
        }
    }
    let decoded = decoder.decode().ok()?;
    Some(decoded.restored_original_iter().map(|(index, data)| (index as u8, Bytes::copy_from_slice(data))).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CELL: usize = 64;

    /// Some rows of data, and what the bricks have of them.
    struct Group {
        geometry: Geometry,
        row_count: usize,
        data: Vec<u8>,
        encoded: Encoded,
    }

    impl Group {
        fn new(code: &str, row_count: usize) -> Group {
            Group::with(Geometry::parse(code).unwrap().with_sizes(CELL as u32, 256).unwrap(), row_count)
        }

        fn with(geometry: Geometry, row_count: usize) -> Group {
            let words = 0..row_count as u64 * geometry.row_bytes() / 8;
            let data = Vec::from_iter(words.flat_map(|word| xxh3_64(&word.to_le_bytes()).to_le_bytes()));
            Group { geometry, row_count, encoded: encode(geometry, &data), data }
        }

        /// A brick's answer, with damage in the cells of some rows.
        fn answer(&self, index: u8, bad_rows: &[usize]) -> Cells {
            let mut data = self.encoded.cells[usize::from(index)].to_vec();
            bad_rows.iter().for_each(|row| data[row * CELL + 5] ^= 1);
            Cells { index, hashes: self.encoded.hashes.clone(), data: data.into() }
        }

        fn assembly(&self, wanted: Range<usize>, indexes: impl IntoIterator<Item = u8>) -> Assembly {
            let mut assembly = Assembly::new(self.geometry, self.row_count, wanted);
            indexes.into_iter().for_each(|index| assert!(assembly.add(index, self.answer(index, &[]))));
            assembly
        }
    }

    #[test]
    fn parity_keeps_its_golden_bytes() {
        let Encoded { cells, hashes } = Group::new("4+2", 1).encoded;
        let hex = |index: usize| String::from_iter(cells[index].iter().map(|byte| format!("{byte:02x}")));
        assert_eq!(hashes, Vec::from_iter(cells.iter().map(|cell| xxh3_64(cell))));
        let first = concat!(
            "157dd4ebf24b09c8adc6d2dc34d1f68279d536d69b877615187f4d5d07c0fd28",
            "4ab97a20a002a6a164626560d093fb071451d5fba3d9cf5b8294d4d40c5a390b",
        );
        let second = concat!(
            "fda437c2e17ccd1671f60d4a33c993e6496f5c02c7efed0924ea2493be6b9d54",
            "ece66e89bc20d66c9c23af4107b0401ed63f564dc44d078e106a437048bbe899",
        );
        assert_eq!([hex(4), hex(5)], [first, second]);
        for (code, golden) in [
            ("2+1", 0x2a0e_3e01_3170_b647),
            ("4+1", 0x411a_c2bc_ba33_3cb5),
            ("4+2", 0x57c5_02b5_4b95_e03f),
            ("8+2", 0x7fdf_4a82_146a_9085),
            ("9+3", 0xbe18_8ffc_9d94_b667),
            ("16+4", 0x3657_7dfc_f8ec_bf10),
        ] {
            let group = Group::with(Geometry::parse(code).unwrap(), 1);
            assert_eq!(xxh3_64(&group.encoded.cells[group.geometry.data().into()..].concat()), golden, "{code}");
        }
    }

    #[test]
    fn cells_do_not_depend_on_how_many_rows_are_encoded_together() {
        let group = Group::new("9+3", 5);
        let rows = group.data.chunks(9 * CELL).map(|row| encode(group.geometry, row));
        for (number, row) in rows.enumerate() {
            assert_eq!(row.cells[..9].concat(), group.data[number * 9 * CELL..][..9 * CELL]);
            assert_eq!(row.hashes, group.encoded.hashes[number * 12..][..12]);
            for (cell, column) in row.cells.iter().zip(&group.encoded.cells) {
                assert_eq!(cell[..], column[number * CELL..][..CELL]);
            }
        }
    }

    #[test]
    fn any_data_many_bricks_restore_the_rows_and_fewer_do_not() {
        for code in ["2+1", "4+2", "9+3"] {
            let group = Group::new(code, 2);
            let (data, width) = (group.geometry.data(), group.geometry.width());
            for present in 0..1_u32 << width {
                let assembly = group.assembly(0..group.data.len(), (0..width).filter(|it| present >> it & 1 == 1));
                let is_enough = present.count_ones() >= data.into();
                assert_eq!(assembly.is_complete(), is_enough, "{code} {present:b}");
                assert_eq!(assembly.needs_decoding(), present.trailing_ones() < data.into(), "{code} {present:b}");
                let expected = if is_enough { Ok(group.data.clone().into()) } else { Err(Undecodable) };
                assert_eq!(assembly.finish(), expected, "{code} {present:b}");
            }
        }
    }

    #[test]
    fn many_rows_of_the_real_size_are_decoded() {
        let group = Group::with(Geometry::new(4, 2).unwrap(), ROWS_DECODED_TOGETHER + 1);
        assert!(group.assembly(0..group.data.len(), [1, 3, 4, 5]).finish().unwrap() == group.data);
    }

    #[test]
    fn a_range_needs_only_the_cells_that_hold_it() {
        let group = Group::new("4+2", 3);
        let edges = Vec::from_iter((0..=12).flat_map(|cell| [cell * CELL, cell * CELL + 1, cell * CELL + CELL - 1]));
        for (start, end) in edges.iter().flat_map(|start| edges.iter().map(move |end| (*start, *end))) {
            if start > end || end > group.data.len() {
                continue;
            }
            let needed = group.assembly(start..end, []).needed();
            let holds = |index: &u8| (start..end).any(|byte| byte / CELL % 4 == usize::from(*index));
            assert_eq!(needed, Vec::from_iter((0..4).filter(holds)), "{start}..{end}");
            let direct = group.assembly(start..end, needed);
            assert!(direct.is_complete() && !direct.needs_decoding(), "{start}..{end}");
            assert_eq!(direct.finish().unwrap(), group.data[start..end]);
            assert_eq!(group.assembly(start..end, [0, 3, 4, 5]).finish().unwrap(), group.data[start..end]);
        }
    }

    #[test]
    fn each_row_may_have_other_bad_cells() {
        let group = Group::new("4+2", 4);
        let mut assembly = group.assembly(0..group.data.len(), []);
        let bad_rows: [&[usize]; 6] = [&[0, 3], &[0], &[1], &[2], &[1], &[2]];
        for (index, bad_rows) in (0..).zip(bad_rows) {
            assert!(!assembly.is_complete());
            assert!(!assembly.add(index, group.answer(index, bad_rows)));
        }
        // A repeated answer does not replace the good cells of the first.
        assert!(!assembly.add(5, group.answer(5, &[0, 1, 2, 3])));
        assert_eq!(assembly.finish().unwrap(), group.data);
    }

    #[test]
    fn the_output_of_a_faulty_decoder_is_never_returned() {
        let group = Group::new("4+2", 2);
        let faults: [fn(&mut Columns); 5] = [
            |decoded| _ = decoded.insert(1, [&decoded[&1][..CELL], &[0; CELL]].concat().into()),
            |decoded| *decoded = Columns::from([(0, decoded[&1].clone()), (1, decoded[&0].clone())]),
            |decoded| _ = decoded.insert(1, decoded[&1].slice(1..)),
            |decoded| _ = decoded.insert(200, decoded[&1].clone()),
            |decoded| _ = decoded.remove(&1),
        ];
        for (number, fault) in faults.into_iter().enumerate() {
            let result = group.assembly(0..group.data.len(), 2..6).finish_with(|geometry, sources| {
                let mut decoded = decode(geometry, sources).unwrap();
                fault(&mut decoded);
                Some(decoded)
            });
            assert_eq!(result, Err(Undecodable), "fault {number}");
        }
    }

    #[test]
    fn malformed_answers_are_refused_and_do_no_harm() {
        let group = Group::new("2+1", 2);
        let (mut assembly, good) = (group.assembly(0..group.data.len(), [1]), group.answer(0, &[]));
        for (index, answer) in [
            (2, good.clone()),
            (0, Cells { index: 2, ..good.clone() }),
            (2, Cells { index: 2, ..good.clone() }),
            (3, Cells { index: 3, ..good.clone() }),
            (0, Cells { data: good.data.slice(..CELL), ..good.clone() }),
            (0, Cells { data: good.data.repeat(2).into(), ..good.clone() }),
            (0, Cells { hashes: good.hashes[..5].to_vec(), ..good.clone() }),
            (0, Cells { hashes: Vec::new(), data: Bytes::new(), index: 0 }),
        ] {
            assert!(!assembly.add(index, answer) && !assembly.is_complete());
        }
        assert!(assembly.add(0, good));
        assert_eq!(assembly.finish().unwrap(), group.data);
    }

    #[test]
    fn cells_of_other_data_are_not_mixed_in() {
        let group = Group::new("2+1", 1);
        let Encoded { cells, hashes } = encode(group.geometry, &[7; 2 * CELL]);
        let mut assembly = group.assembly(0..group.data.len(), [0]);
        assert!(!assembly.add(1, Cells { index: 1, hashes, data: cells[1].clone() }));
        assert_eq!(assembly.finish(), Err(Undecodable));
    }
}
