//! Good data never looks damaged, whatever happens to the process, the disk or the ledger.

use super::{Brick, FILE, REGION_BYTES, REGIONS, UNLIMITED, nth};
use crate::checksums::{Checkpoint, DAMAGED};
use crate::condition::BrickCondition as _;
use crate::fs::{self, File};
use crate::heal::HealStore as _;
use crate::sim::disk::{Failure, take_marks};
use crate::sim::mistakes::Mistake;
use crate::sim::rng::Rng;
use crate::{BrickStore as _, WritableStore as _};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::Step;
use brickfs_replication::key::Key;
use rustix::fs::OFlags;
use std::path::PathBuf;
use std::time::Duration;

fn any_offset(rng: &mut Rng) -> u64 {
    let within = if rng.is_one_in(3) { rng.below(4) * 4096 } else { rng.below(14_000) };
    rng.pick(&REGIONS) + within as u64
}

fn change(brick: &mut Brick, files: &[Gfid], rng: &mut Rng) -> Result<(), Errno> {
    let (gfid, other, offset) = (rng.pick(files), rng.pick(files), any_offset(rng));
    let length = rng.pick(&[1, 100, 4096, 6000]);
    let data = vec![rng.next() as u8; length as usize];
    let Ok(size) = brick.store.attr(&gfid).map(|attr| attr.size) else { return brick.create(gfid) };
    match rng.below(14) {
        0 => brick.create(gfid),
        1 => brick.store.delete_orphan(&gfid),
        2 => brick.truncate(gfid, offset),
        3 => brick.apply(Step::Fallocate { gfid: gfid.0, mode: rng.pick(&[0, 1, 3, 16, 17]), offset, length }),
        4 => brick.apply(Step::Fallocate { gfid: gfid.0, mode: 3, offset, length: 1 + any_offset(rng) }),
        5 if other != gfid => brick.store.copy_range((&other, any_offset(rng)), (&gfid, offset), length).map(drop),
        6 => {
            let key = |gfid| Key::Data { gfid, start: offset, end: offset + length };
            let (_, content) = brick.store.read_key(&key(other), usize::MAX)?;
            brick.store.take_over(&key(gfid), &content)
        }
        7..=9 => brick.write(gfid, size, &data),
        _ => brick.write(gfid, offset, &data),
    }
}

/// A round of upkeep, perhaps with a change in the middle of its checkpoint.
fn keep_up(brick: &mut Brick, gfid: Gfid, rng: &mut Rng) {
    let (flush, file) = (brick.store.flusher(), brick.store.open_writable(&gfid));
    let (offset, kind) = (any_offset(rng), rng.below(4));
    let flush = Box::new(move || {
        let flushed = flush();
        match (file, kind) {
            (Ok(file), 0) => _ = file.truncate(offset),
            (Ok(file), 1) => _ = file.write(offset, b"meanwhile"),
            _ => {}
        }
        flushed
    });
    let checkpoint = rng.pick(&[Checkpoint::IfLarge, Checkpoint::Periodic, Checkpoint::Complete, Checkpoint::Complete]);
    brick.checksums().keep_up(rng.pick(&[Duration::ZERO, UNLIMITED, UNLIMITED]), checkpoint, flush);
}

fn ledger_files(brick: &Brick) -> Vec<PathBuf> {
    let entries = ["ledger", "ledger/07", "ledger/parts"]
        .into_iter()
        .flat_map(|dir| fs::read_dir(brick.own(dir)))
        .flatten()
        .flatten();
    entries.filter(|(_, kind)| kind.is_file()).map(|(path, _)| path).collect()
}

fn spoil(path: &PathBuf, how: usize) -> std::io::Result<()> {
    match how {
        0 => fs::remove_file(path),
        1 => File::create(path).map(drop),
        _ => File::open_with(path, OFlags::RDWR)?.write_all_at(b"spoiled", 14),
    }
}

fn crash(brick: &mut Brick, rng: &mut Rng) {
    match rng.is_one_in(2) {
        true => brick.restart(),
        false => brick.lose_power(|count| [0, count - 1, rng.below(count)][rng.below(3)]),
    }
}

/// Plays a random history without damage, and returns whether the brick reported some.
fn raises_false_alarm(seed: u64) -> bool {
    let rng = &mut Rng::new(seed);
    let count = rng.pick(&[1, 2, 7, 20]);
    let brick = if rng.is_one_in(3) { Brick::before_upgrade(0) } else { Brick::new(0) };
    let (mut brick, files) = (brick.with_small_files(count), Vec::from_iter((0..count).map(nth)));
    REGIONS.iter().for_each(|offset| brick.write(FILE, *offset, &[1; REGION_BYTES]).unwrap());
    brick.sync();
    for _ in 0..150 {
        match rng.below(100) {
            0 => brick.checksums().turn_off(),
            1 => {
                brick.store.note_clean();
                crash(&mut brick, rng);
            }
            2 => ledger_files(&brick)
                .iter()
                .skip(rng.below(files.len() + 4))
                .take(1)
                .for_each(|it| _ = spoil(it, rng.below(3))),
            3..=6 => brick.disks.lock().fill(0, rng.pick(&[None, None, None, Some(0), Some(8192)])),
            7..=10 => crash(&mut brick, rng),
            11..=16 => brick.disks.lock().process.die_after(rng.below(20) as u64),
            17..=32 => keep_up(&mut brick, rng.pick(&files), rng),
            33..=52 => _ = brick.read(rng.pick(&files), rng.pick(&REGIONS), 2 * REGION_BYTES),
            53..=55 => _ = brick.checksums().ask_to_change(&rng.pick(&files), 0..any_offset(rng)),
            57..=59 => _ = brick.checksums().work(),
            60..=62 => brick.checksums().allow_extended_forms(),
            63 => {
                brick.checksums().allow_extended_forms();
                brick.store.note_cluster_9();
            }
            56 => brick.checksums().store_intents(),
            _ => _ = change(&mut brick, &files, rng),
        }
        if brick.disks.lock().process.is_dead() {
            crash(&mut brick, rng);
        }
    }
    brick.disks.lock().fill(0, None);
    crash(&mut brick, rng);
    let verify = || files.iter().for_each(|gfid| drop(brick.checksums().verify(gfid, 0..u64::MAX).unwrap()));
    // A read gives a file its row, and would hide one that the recovery has missed.
    if rng.is_one_in(2) {
        verify();
    }
    brick.sync();
    let status = brick.checksums().status();
    verify();
    let bytes: u64 = files.iter().filter_map(|gfid| brick.store.attr(gfid).ok()).map(|attr| attr.size).sum();
    assert_eq!((status.data_bytes, status.covered_bytes, status.problem), (bytes, bytes, None), "seed {seed}");
    !take_marks().is_empty()
}

#[test]
fn no_history_of_crashes_raises_a_false_alarm() {
    let seeds = std::env::var("BRICKFS_SIM_SEEDS").map_or(60, |count| count.parse().unwrap());
    assert_eq!((0..seeds).find(|seed| raises_false_alarm(*seed)), None, "the seed of a false alarm");
}

#[test]
fn the_histories_raise_a_false_alarm_without_intents() {
    assert!(Mistake::SkipsIntent.during(|| (0..60).any(raises_false_alarm)));
}

#[test]
fn a_ledger_is_rebuilt_whichever_of_its_files_is_spoiled() {
    let count = ledger_files(&Brick::with_file(0)).len();
    assert_eq!(count, 5, "two headers, the journal, a table and the pages");
    for (index, how) in (0..count).flat_map(|index| [0, 1, 2].map(|how| (index, how))) {
        let mut brick = Brick::with_file(0);
        brick.store.note_clean();
        spoil(&ledger_files(&brick)[index], how).unwrap();
        brick.restart();
        assert!(REGIONS.iter().all(|offset| brick.read(FILE, *offset, REGION_BYTES) == Ok(vec![1; REGION_BYTES])));
        brick.sync();
        for offset in REGIONS.map(|start| start + 9000) {
            brick.rot(offset);
            assert_eq!(brick.read(FILE, offset, 1), Err(DAMAGED), "file {index}, spoiled in way {how}");
        }
    }
}

#[test]
fn a_ledger_that_is_deleted_while_in_use_is_rebuilt() {
    let mut brick = Brick::with_file(0);
    fs::remove_tree(brick.own("ledger")).unwrap();
    brick.write(FILE, 0, b"new").unwrap();
    assert!(brick.checksums().status().problem.is_some());
    brick.sync();
    brick.rot(5000);
    assert_eq!((brick.read(FILE, 0, 3), brick.read(FILE, 5000, 1)), (Ok(b"new".to_vec()), Err(DAMAGED)));
    assert_eq!(brick.checksums().status().problem, None);
}

#[test]
fn an_old_copy_of_the_ledger_is_not_believed() {
    let mut brick = Brick::with_file(0);
    let copy = Vec::from_iter(ledger_files(&brick).into_iter().map(|path| (fs::read(&path).unwrap(), path)));
    brick.write(FILE, 0, b"new").unwrap();
    brick.store.note_clean();
    copy.iter().for_each(|(bytes, path)| fs::replace(path, bytes).unwrap());
    brick.restart();
    assert_eq!(brick.read(FILE, 0, 3), Ok(b"new".to_vec()));
}

#[test]
fn a_kill_drops_only_the_checksums_of_what_was_overwritten() {
    let mut brick = Brick::with_file(0);
    brick.rot(9000);
    brick.write(FILE, 0, b"new").unwrap();
    brick.restart();
    brick.sync();
    assert_eq!((brick.read(FILE, 0, 3), brick.read(FILE, 9000, 1)), (Ok(b"new".to_vec()), Err(DAMAGED)));
}

#[test]
fn a_power_loss_keeps_the_checksums_of_a_file_that_only_grew_since_the_sync() {
    let (mut brick, size) = (Brick::with_file(0), REGIONS[2] + REGION_BYTES as u64);
    brick.write(FILE, 0, b"new").unwrap();
    brick.sync();
    brick.write(FILE, size, b"more").unwrap();
    brick.rot(0);
    brick.rot(size - 3);
    brick.lose_power(|_| 0);
    brick.sync();
    assert_eq!((brick.read(FILE, 0, 1), brick.read(FILE, size - 3, 1)), (Err(DAMAGED), Err(DAMAGED)));
}

#[test]
fn an_overwrite_whose_intent_was_stored_in_advance_syncs_nothing() {
    let mut brick = Brick::with_file(0);
    assert!(brick.checksums().ask_to_change(&FILE, 1 << 30..1 << 31) && !brick.checksums().ask_to_change(&FILE, 0..1));
    brick.checksums().store_intents();
    brick.disks.lock().fail(0, Some(Failure::Syncs));
    assert!(brick.checksums().ask_to_change(&FILE, 0..1) && brick.write(FILE, 0, b"new").is_ok());
}

#[test]
fn a_sync_of_the_header_does_not_count_for_a_later_intent() {
    let brick = Brick::with_file(0);
    let copy = brick.checksums().with(|ledger| ledger.header.begin_save().unwrap()).unwrap();
    assert!(!brick.checksums().ask_to_change(&FILE, 0..1));
    brick.checksums().with(|ledger| ledger.header.end_save(copy).unwrap());
    assert!(!brick.checksums().ask_to_change(&FILE, 0..1));
}

#[test]
fn upkeep_does_not_overwrite_a_header_whose_intents_are_being_synced() {
    let brick = Brick::with_file(0);
    assert!(!brick.checksums().ask_to_change(&FILE, 0..1));
    brick.checksums().with(|ledger| {
        let copy = ledger.header.begin_save().unwrap();
        ledger.intend(&Gfid([9; 16]), 0..1).unwrap();
        ledger.header.write_changes().unwrap();
        ledger.header.end_save(copy).unwrap();
    });
    assert!(brick.checksums().is_on() && brick.checksums().ask_to_change(&FILE, 0..1));
}

#[test]
fn the_first_append_after_a_restart_syncs_nothing() {
    let mut brick = Brick::with_file(0);
    brick.restart();
    brick.disks.lock().fail(0, Some(Failure::Syncs));
    assert_eq!(brick.write(FILE, REGIONS[2] + REGION_BYTES as u64, b"new"), Ok(()));
    assert!(brick.checksums().is_on());
}
