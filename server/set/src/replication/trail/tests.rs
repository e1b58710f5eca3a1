//! The life of the trail's records, and the number of commits that overwrites need.

use super::regions::{BURST_COMMITS, REGION_BYTES};
use super::*;
use brickfs_common::ids::SetId;
use brickfs_store::fs;
use brickfs_store::sim::disk::{SharedDisks, brick_path};

const FILE: Gfid = Gfid([1; 16]);

fn new_trail() -> (SharedDisks, Trail) {
    let disks = SharedDisks::new(0, 0, Default::default);
    disks.lock().mount(SetId(0), 0);
    (disks, open(1))
}

fn open(run: u64) -> Trail {
    Trail::open(&brick_path(0, 0), (run - 1, run), at(0)).unwrap()
}

fn at(seq: u64) -> Position {
    Position { epoch: 1, seq }
}

fn object(byte: u8) -> Key {
    Key::Object { gfid: Gfid([byte; 16]) }
}

fn barriers(trail: &mut Trail, count: usize, is_healed: bool) {
    for _ in 0..count {
        trail.begin_barrier(at(1), is_healed, Box::new(|| Ok(())))().unwrap();
        trail.end_barrier();
    }
}

/// Overwrites the start of each of these regions, and counts the commits.
fn overwrite(trail: &mut Trail, regions: impl IntoIterator<Item = u64>) -> usize {
    let mut commits = 0;
    for range in regions.into_iter().map(|region| region * REGION_BYTES.get()..region * REGION_BYTES.get() + 1) {
        if !trail.covers(FILE, &range) {
            trail.ask(FILE, &range);
            assert!(trail.begin_commit(0) && !trail.covers(FILE, &range));
            trail.end_commit(0);
            assert!(trail.covers(FILE, &range));
            commits += 1;
        }
    }
    commits
}

#[test]
fn a_record_keeps_its_golden_bytes_and_a_newer_one_is_not_trusted() {
    let (_disks, mut trail) = new_trail();
    trail.record(at(1), [object(7), Key::Entry { parent: FILE, name: b"a".into() }]).unwrap();
    let (path, mut value) = (brick_path(0, 0).join("trail/1-1"), [0; 100]);
    let length = fs::lgetxattr(&path, "trusted.brickfs.0", &mut value).unwrap();
    assert_eq!(value[..length], [&[1, 1][..], &[7; 16], &[0], &[1; 16], &[1, b'a']].concat());
    fs::lsetxattr(&path, "trusted.brickfs.0", &[2]).unwrap();
    assert_eq!(open(2).inherited_keys(), None);
}

#[test] // PROTOCOL 19
fn keys_stay_until_a_durable_barrier_covers_them() {
    for (seq, count, stays) in [(1, 1, true), (1, 2, false), (2, 3, true), (2, 4, false)] {
        let (_disks, mut trail) = new_trail();
        trail.record(at(seq), (1..=200).map(object)).unwrap();
        barriers(&mut trail, count, true);
        assert_eq!(trail.needs_barrier(), stays);
        assert_eq!(open(2).inherited_keys().unwrap().len(), if stays { 200 } else { 0 });
    }
}

#[test] // PROTOCOL 19
fn the_keys_of_a_power_loss_stay_until_it_is_healed() {
    let (_disks, mut trail) = new_trail();
    trail.record(at(1), [object(1)]).unwrap();
    barriers(&mut open(2), 10, false);
    let mut trail = open(3);
    assert_eq!(trail.inherited_keys(), Some(vec![object(1)]));
    barriers(&mut trail, 2, true);
    assert_eq!(open(4).inherited_keys(), Some(Vec::new()));
}

#[test] // PROTOCOL 19
fn a_full_disk_or_an_older_release_leaves_a_gap_for_two_barriers() {
    for (is_full, count) in [(true, 0), (true, 1), (true, 2), (false, 1), (false, 2)] {
        let (disks, first) = new_trail();
        // Process 2 keeps no trail.
        let (mut trail, run) = if is_full { (first, 1) } else { (open(3), 3) };
        disks.lock().fill(0, is_full.then_some(0));
        trail.record(at(1), [object(1)]).unwrap();
        disks.lock().lose_power(0, |_| 0);
        disks.lock().fill(0, None);
        barriers(&mut trail, count, true);
        assert_eq!(open(run + 1).inherited_keys().is_some(), count == 2, "{is_full} {count}");
    }
}

#[test]
fn overwrites_need_few_commits_at_any_size() {
    for regions in [1_000, 10_000] {
        assert!(overwrite(&mut new_trail().1, 0..regions) <= 8);
        let (_disks, mut trail) = new_trail();
        for generation in 0..20 {
            let random = |nth: u64| xxhash_rust::xxh3::xxh3_64(&(generation << 32 | nth).to_le_bytes()) % regions;
            let commits = overwrite(&mut trail, (0..500).map(random));
            assert!(commits <= 23, "{commits} commits in generation {generation}");
            barriers(&mut trail, 1, true);
        }
    }
}

#[test]
fn regions_shrink_to_what_is_still_written() {
    let (_disks, mut trail) = new_trail();
    overwrite(&mut trail, 0..1_000);
    for _ in 0..15 {
        barriers(&mut trail, 1, true);
        assert_eq!(overwrite(&mut trail, [5]), 0);
    }
    let region = Key::Data { gfid: FILE, start: 5 * REGION_BYTES.get(), end: 6 * REGION_BYTES.get() };
    assert_eq!(open(2).inherited_keys(), Some(vec![region]));
}

#[test] // PROTOCOL 19
fn a_file_is_young_only_while_its_creation_is_recorded() {
    let (_disks, mut trail) = new_trail();
    trail.record(at(1), [Key::Data { gfid: FILE, start: 0, end: TO_END }]).unwrap();
    for is_young in [true, true, false] {
        assert_eq!(trail.cover_young(FILE, &(0..1)), is_young);
        barriers(&mut trail, 1, true);
    }
}

#[test]
fn a_short_burst_of_scattered_writes_keeps_small_regions_on_a_slow_disk() {
    let mut regions = Regions::default();
    let mut write_at = |now_ms: u64| {
        let region = regions.ask(FILE, &(now_ms << 20..(now_ms << 20) + 1)).unwrap();
        regions.begin_commit(now_ms);
        regions.end_commit(now_ms + 100);
        region.end - region.start
    };
    for start_ms in [0, 60_000, 120_000] {
        (0..BURST_COMMITS.get()).for_each(|write| assert_eq!(write_at(start_ms + 100 * write), REGION_BYTES.get()));
    }
    assert_eq!([121_000, 121_100].map(write_at), [REGION_BYTES.get(), 2 * REGION_BYTES.get()]);
}
