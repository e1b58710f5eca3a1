//! Transaction records that are too long for a symlink.

use super::brick::Brick;
use super::units::{object, place};
use crate::BrickStore as _;
use crate::WritableStore as _;
use crate::heal::HealStore as _;
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::replicate::position::Position;
use brickfs_records::effect::{Commitment, Item, Stamp, Step};
use std::fs;
use std::path::PathBuf;

const TX: TxId = TxId([7; 16]);

/// Items of about 280 bytes each.
fn items(count: usize) -> Vec<Item> {
    (0..count)
        .map(|number| Item::Drop { place: place(Gfid::ROOT, &format!("{number:0>240}")), gfid: [1; 16] })
        .collect()
}

fn commitment(count: usize) -> Commitment {
    Commitment { participants: vec![(SetId(1), items(count))], change: None }
}

fn apply(brick: &mut Brick, step: &Step) {
    brick.store.apply(step, &Stamp { position: Position { epoch: 1, seq: 9 }, time: Timestamp::default() }).unwrap();
}

fn record(brick: &mut Brick, count: usize) {
    apply(brick, &Step::Prepare { tx: TX, part: 0, coordinator: SetId(1), items: items(count) });
    apply(brick, &Step::Commit { tx: TX, commitment: commitment(count) });
}

fn assert_recorded(brick: &mut Brick, count: usize, is_flushed: bool) {
    assert_eq!(brick.problems(), [""; 0]);
    let parts: Vec<_> = brick.store.pending_parts().unwrap().into_iter().map(|part| part.items).collect();
    assert!(parts == [items(count)], "the pending record differs");
    assert!(brick.store.commits().unwrap() == [(TX, commitment(count), is_flushed)], "the commit record differs");
}

fn commit_path(brick: &Brick) -> PathBuf {
    brick.path.join(".brickfs/commits").join(TX.hex())
}

fn heal(from: &mut Brick, to: &mut Brick) {
    let (key, content) = from.store.read_key(&object(Gfid(TX.0)), 1).unwrap();
    to.store.take_over(&key, &content).unwrap();
    assert_eq!(from.store.digest(&key), to.store.digest(&key));
}

#[test]
fn records_of_any_length_replace_each_other_and_survive_a_restart() {
    let mut brick = Brick::new();
    // 1,850 items nearly fill a log record.
    for (count, is_symlink) in [(1, true), (1_850, false), (1_850, false), (20, false), (2, true)] {
        record(&mut brick, count);
        assert_eq!(commit_path(&brick).is_symlink(), is_symlink, "{count} items");
        assert_recorded(&mut brick, count, false);
    }
}

#[test]
fn long_records_are_healed_through_all_their_stages() {
    let (mut primary, mut backup) = (Brick::new(), Brick::new());
    record(&mut primary, 1_850);
    heal(&mut primary, &mut backup);
    assert_recorded(&mut backup, 1_850, false);
    apply(&mut primary, &Step::Flushed { tx: TX });
    heal(&mut primary, &mut backup);
    assert_recorded(&mut backup, 1_850, true);
    apply(&mut primary, &Step::Release { tx: TX, parts: 1, parked: Vec::new() });
    apply(&mut primary, &Step::Forget { tx: TX });
    heal(&mut primary, &mut backup);
    assert!(backup.store.pending_parts().unwrap().is_empty() && backup.store.commits().unwrap().is_empty());
}

#[test]
fn an_interrupted_record_is_absent_and_a_truncated_one_is_reported() {
    let mut brick = Brick::new();
    record(&mut brick, 100);
    let text = fs::read(commit_path(&brick)).unwrap();
    fs::write(brick.path.join(".brickfs/tmp/record"), &text[..5_000]).unwrap();
    assert_recorded(&mut brick, 100, false);
    fs::write(commit_path(&brick), &text[..5_000]).unwrap();
    assert_eq!(brick.problems().len(), 1);
}
