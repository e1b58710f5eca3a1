//! Files with a row map. Their checksums describe holes where the coded rows are.

use super::{Brick, FILE, REGIONS, SET};
use crate::checksums::DAMAGED;
use crate::coded::CodedStore as _;
use crate::files::{Allocation, FileStore as _};
use crate::heal::HealStore as _;
use crate::unreadable::UnreadableStore as _;
use crate::usage::{RecountStep, UsageStore as _};
use crate::{BrickStore as _, WritableStore as _};
use brickfs_coding::FragmentId;
use brickfs_coding::map::{RowMap, Segment};
use brickfs_common::attr::Timestamp;
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_records::effect::{Effect, Outcome, Step};
use brickfs_records::meta::Position;
use brickfs_replication::key::Key;

const MIB: u64 = 1 << 20;
const MTIME: Timestamp = Timestamp { sec: 1_234, nsec: 5 };

fn code(text: &str) -> Geometry {
    Geometry::parse(text).unwrap()
}

fn rows_step(page: Option<(u32, Option<Vec<u8>>)>) -> Step {
    Step::Rows { gfid: FILE.0, mtime: MTIME, capability: None, page }
}

fn whole_segment(geometry: Geometry) -> Segment {
    Segment { id: FragmentId([9; 16]), rows: (0..geometry.segment_rows()).collect() }
}

/// Adds all rows of a segment of `FILE` to its map.
fn map_segment(brick: &mut Brick, geometry: Geometry, number: u32) {
    let map = brick.store.row_map(&FILE).unwrap().unwrap_or_else(|| RowMap::new(geometry).into());
    brick.apply(rows_step(Some(map.page_with(number, whole_segment(geometry))))).unwrap();
}

fn with_empty_file() -> Brick {
    let mut brick = Brick::new(0);
    brick.sync();
    brick.create(FILE).unwrap();
    brick
}

/// A brick on which all of `FILE` is mapped and punched. The file has had data in every page of its ledger.
fn with_coded_file(segments: u32) -> Brick {
    let (mut brick, geometry) = (with_empty_file(), code("4+2"));
    let size = u64::from(segments) * geometry.segment_bytes();
    let offsets = (0..size).step_by(2 * MIB as usize);
    offsets.clone().for_each(|offset| brick.write(FILE, offset, b"data").unwrap());
    brick.truncate(FILE, size).unwrap();
    brick.sync();
    (0..segments).for_each(|number| map_segment(&mut brick, geometry, number));
    let (gfid, mode) = (FILE.0, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE);
    offsets.for_each(|offset| brick.apply(Step::Fallocate { gfid, mode, offset, length: 2 * MIB }).unwrap());
    brick.sync();
    assert_eq!(crate::fs::fstat(&brick.raw()).unwrap().st_blocks, 0);
    brick
}

/// Requires that an operation on a cold brick reads no further page of the ledger if the coded file is eight times as large.
#[track_caller]
fn assert_cost_ignores_size(operation: impl Fn(&mut Brick)) {
    let [small, large] = [1, 8].map(|segments| {
        let mut brick = with_coded_file(segments);
        brick.restart();
        brick.take_counts();
        operation(&mut brick);
        brick.take_counts().read_bytes
    });
    assert!(large < small + 4096, "it reads {small} bytes for the small file, and {large} for the large one");
}

#[test]
fn the_written_ranges_of_a_coded_file_need_no_pass_over_its_ledger() {
    assert_cost_ignores_size(|brick| assert_eq!(brick.store.written_ranges(&FILE, 0..MIB), Ok(Vec::new())));
}

#[test]
fn the_attributes_of_a_coded_file_need_no_pass_over_its_ledger() {
    assert_cost_ignores_size(|brick| {
        let attr = brick.store.attr(&FILE).unwrap();
        assert_eq!(attr.blocks * 512, attr.size);
    });
}

#[test]
fn seeking_data_in_a_coded_file_needs_no_pass_over_its_ledger() {
    assert_cost_ignores_size(|brick| assert_eq!(brick.store.seek_in(&FILE, 5, libc::SEEK_DATA), Ok(5)));
}

#[test]
fn holes_before_a_damaged_piece_do_not_count_as_written() {
    let (mut brick, late) = (Brick::with_file(0), REGIONS[2]);
    let written = brick.store.written_ranges(&FILE, 0..late).unwrap();
    assert_eq!(Vec::from_iter(written.iter().map(|range| range.start)), REGIONS[..2]);
    brick.rot(late);
    assert_eq!(brick.read(FILE, late, 1), Err(DAMAGED));
    assert!(brick.checksums().is_damaged(&FILE, late..late + 1));
    assert_eq!(brick.store.written_ranges(&FILE, 0..late), Ok(written));
}

#[test]
fn an_interrupted_write_of_a_thaw_stands_after_no_redo_and_leaves_the_mtime() {
    let mut brick = Brick::with_file(0);
    map_segment(&mut brick, code("4+2"), 0);
    let steps = vec![Step::Write { gfid: FILE.0, offset: 0, length: 8192, append: false }, rows_step(None)];
    let (position, time) = (Position { epoch: 1, seq: 1 }, Timestamp { sec: 9_999, nsec: 0 });
    let effect = Effect { position, time, client: [0; 16], request: 0, steps, outcome: Outcome::default() };
    let mtime = |brick: &mut Brick| brick.store.open_file(&FILE).unwrap().mtime().unwrap();
    brick.write(FILE, 0, &[2; 4096]).unwrap();
    assert_ne!(mtime(&mut brick), MTIME);
    for redo in ["first", "second"] {
        brick.restart();
        assert_eq!((brick.store.redo(&effect), mtime(&mut brick)), (Ok(false), MTIME), "the {redo} redo");
    }
}

#[test]
fn equal_checksums_do_not_keep_a_mapped_file_from_becoming_a_stand_in() {
    let mut source = Brick::with_file(0);
    source.disks.lock().set_unreadable(SET, FILE, true);
    let (key, stand_in) = source.store.read_around_damage(&Key::Object { gfid: FILE }, usize::MAX, &[]).unwrap();
    // The replica without a map proves that the digests are equal.
    for has_map in [false, true] {
        let mut replica = Brick::with_file(1);
        if has_map {
            map_segment(&mut replica, code("4+2"), 0);
        }
        replica.store.take_over(&key, &stand_in).unwrap();
        assert_eq!(replica.store.meta(&FILE).unwrap().is_stand_in(), has_map);
    }
}

#[test]
fn a_damaged_page_of_a_row_map_counts_as_unreadable_metadata() {
    let (mut brick, geometry) = (Brick::with_file(0), code("4+2"));
    let (page, mut value) = RowMap::new(geometry).page_with(0, whole_segment(geometry));
    value.as_mut().unwrap()[12] ^= 1;
    brick.apply(rows_step(Some((page, value)))).unwrap();
    brick.store.take_news();
    assert_eq!(brick.store.row_map(&FILE), Err(Errno::EIO));
    assert!(brick.store.take_news().has_met_damage);
}

#[test]
fn a_mapped_file_is_truncated_in_steps_that_cut_no_row() {
    // A row of 9+3 has 576 KiB, so it does not divide the pieces in which other files are freed.
    let (mut brick, geometry, size) = (with_empty_file(), code("9+3"), 160 * MIB);
    // Only a file with many blocks is truncated in steps.
    brick.apply(Step::Fallocate { gfid: FILE.0, mode: 0, offset: 0, length: size }).unwrap();
    (0..size).step_by(8 * MIB as usize).for_each(|offset| brick.write(FILE, offset, b"data").unwrap());
    map_segment(&mut brick, geometry, 0);
    for _ in 0..2 {
        let step = brick.store.next_truncation(&FILE, 0).unwrap().unwrap();
        assert!(step.is_multiple_of(geometry.row_bytes()), "the step to {step} cuts a row");
        assert!(step < brick.store.attr(&FILE).unwrap().size);
        brick.truncate(FILE, step).unwrap();
    }
}

#[test]
fn a_long_punch_of_a_mapped_file_is_done_in_pieces_that_cut_no_row() {
    let (mut brick, geometry, size) = (with_empty_file(), code("9+3"), 160 * MIB);
    // Only a file with many blocks is punched in pieces.
    brick.apply(Step::Fallocate { gfid: FILE.0, mode: 0, offset: 0, length: size }).unwrap();
    (0..size).step_by(MIB as usize).for_each(|offset| brick.write(FILE, offset, b"data").unwrap());
    map_segment(&mut brick, geometry, 0);
    let mut offset = 5;
    for _ in 0..2 {
        let piece = brick.store.allocation_step(&FILE, Allocation::Punch, offset).unwrap();
        offset += piece;
        assert!(piece > 0 && offset < size && offset.is_multiple_of(geometry.row_bytes()), "a piece ends at {offset}");
    }
}

#[test]
fn only_the_first_heal_of_a_coded_file_asks_for_all_data_and_it_stays_sparse() {
    let (mut source, mut replica) = (with_coded_file(2), Brick::new(1));
    let (_, content) = source.store.read_key(&Key::Object { gfid: FILE }, usize::MAX).unwrap();
    assert!(replica.store.lacks_data(&FILE, &content));
    replica.heal_from(&mut source).unwrap();
    assert_eq!(crate::fs::fstat(&replica.raw()).unwrap().st_blocks, 0);
    assert!(!replica.store.lacks_data(&FILE, &content));
    // Void rows are no data.
    replica.truncate(FILE, 0).unwrap();
    assert!(replica.store.lacks_data(&FILE, &content));
}

#[test]
fn a_brick_is_closed_to_older_releases_before_it_stores_a_map() {
    let is_marked =
        |brick: &Brick| String::from_utf8(crate::fs::read(brick.own("format")).unwrap()).unwrap().contains("fragments");
    let (mut source, mut replica) = (Brick::with_file(0), Brick::new(1));
    replica.heal_from(&mut source).unwrap();
    assert!(!is_marked(&source) && !is_marked(&replica));
    map_segment(&mut source, code("4+2"), 0);
    replica.heal_from(&mut source).unwrap();
    assert_eq!([is_marked(&source), is_marked(&replica)], [true; 2]);
}

/// The usage of project 1, after any recount of a brick that has only `FILE`.
fn exact_usage(brick: &mut Brick) -> u64 {
    while let Some(step) = brick.store.recount_usage() {
        match step {
            RecountStep::List(listing, _) => brick.store.list_for_recount(listing, vec![FILE], None),
            RecountStep::Map(_) => brick.store.map_file(&FILE).unwrap(),
            RecountStep::Count(_) => {}
            RecountStep::Wait => drop(brick.store.tick_usage()),
        }
    }
    brick.store.usage().0.get(&1).map_or(0, |usage| usage.bytes)
}

#[test]
fn each_step_of_coding_and_thawing_keeps_the_usage_and_so_does_a_recount_after_it() {
    let (mut brick, geometry) = (with_empty_file(), code("2+1").with_sizes(4096, 4).unwrap());
    let (row, segment) = (geometry.row_bytes(), geometry.segment_bytes());
    brick.apply(Step::Tag { gfid: FILE.0, project: 1 }).unwrap();
    // The hole is as large as the coded segment, so the file looks dense while that has a plain copy.
    brick.write(FILE, segment, &vec![1; segment as usize]).unwrap();
    let check = |brick: &mut Brick, bytes: u64, after: &str| {
        assert_eq!(exact_usage(brick), bytes, "after {after}");
        assert_eq!(brick.store.holes_in(&FILE, 0..segment + bytes), Ok(segment), "after {after}");
        brick.restart();
        brick.store.count_usage(true);
        assert_eq!(exact_usage(brick), bytes, "in a recount after {after}");
    };
    brick.store.count_usage(true);
    check(&mut brick, segment, "the write");
    map_segment(&mut brick, geometry, 1);
    check(&mut brick, segment, "the mapping");
    let (gfid, mode) = (FILE.0, libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE);
    brick.apply(Step::Fallocate { gfid, mode, offset: segment, length: segment }).unwrap();
    check(&mut brick, segment, "the punch");
    brick.write(FILE, segment, &vec![1; row as usize]).unwrap();
    check(&mut brick, segment, "the write-back");
    let rest = Segment { rows: (1..4).collect(), ..whole_segment(geometry) };
    brick.apply(rows_step(Some(RowMap::new(geometry).page_with(1, rest)))).unwrap();
    check(&mut brick, segment, "the unmapping");
    brick.truncate(FILE, segment + 2 * row).unwrap();
    check(&mut brick, 2 * row, "the truncation");
}
