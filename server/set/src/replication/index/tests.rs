//! The stored change index after restarts, damage, rewrites and upgrades.

use super::*;
use brickfs_common::ids::Gfid;
use brickfs_replication::key::{Key, TO_END};
use brickfs_store::sled_db;

const F: Gfid = Gfid([1; 16]);

fn at(seq: u64) -> Position {
    Position { epoch: 1, seq }
}

fn open(dir: &tempfile::TempDir) -> (StoredIndex, ChangeIndex) {
    let mut stored = StoredIndex::open(dir.path()).unwrap().with_limits(Limits { step_rows: 8, ..Limits::default() });
    let index = stored.load(None);
    (stored, index)
}

fn create() -> (tempfile::TempDir, StoredIndex, ChangeIndex) {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let (stored, index) = open(&dir);
    (dir, stored, index)
}

fn change(stored: &mut StoredIndex, index: &mut ChangeIndex, seq: u64) {
    index.note(at(seq), &[Key::Entry { parent: F, name: seq.to_string().into() }]);
    stored.store(index.take_unstored());
}

fn copy(stored: &mut StoredIndex, index: &ChangeIndex) -> io::Result<IndexFile> {
    fill(stored.begin_rewrite()?, |cursor| Some(index.next_batch(index.fed_to(), cursor)))
}

#[test] // PROTOCOL 1
fn a_truncated_or_damaged_file_claims_only_what_it_holds() {
    let (dir, mut stored, mut index) = create();
    (1..=3).for_each(|seq| change(&mut stored, &mut index, seq));
    assert_eq!(open(&dir).1.fed_to(), at(3));
    let whole = std::fs::read(&stored.path).unwrap();
    assert_eq!(whole[8..18], *b"BFSIDX02\0\0");
    assert_eq!(whole[40..66], [&[0, 0, 1, 1, 1, 18, 1][..], &F.0, b"1", &[1, 1]].concat());
    for offset in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[offset] ^= 0x40;
        for bytes in [&whole[..offset], &damaged] {
            std::fs::write(&stored.path, bytes).unwrap();
            let (mut stored, mut index) = open(&dir);
            let next = index.fed_to().seq + 1;
            change(&mut stored, &mut index, next);
            let index = open(&dir).1;
            assert_eq!((index.fed_to(), index.len() as u64), (at(next), next));
        }
    }
}

#[test]
fn a_rewrite_drops_trimmed_rows_and_keeps_those_that_arrive_meanwhile() {
    for count in [200, 2_000] {
        let (dir, mut stored, mut index) = create();
        (1..=count).for_each(|seq| change(&mut stored, &mut index, seq));
        assert!(!stored.needs_rewrite(&index));
        index.trim(at(count - 20));
        (0..count).for_each(|_| index.tick());
        assert!(stored.needs_rewrite(&index));
        let copy = copy(&mut stored, &index);
        change(&mut stored, &mut index, count + 1);
        stored.end_rewrite(copy).unwrap();
        let back = open(&dir).1;
        assert_eq!((back.floor(), back.fed_to(), back.len()), (at(count - 20), at(count + 1), 21));
        assert!(std::fs::metadata(&stored.path).unwrap().len() < 700);
    }
}

#[test] // PROTOCOL 1, 19
fn after_a_failed_write_only_the_floor_is_stored_until_a_rewrite() {
    let (dir, mut stored, mut index) = create();
    stored.note_outcome(Err(io::ErrorKind::StorageFull.into()));
    (1..=5).for_each(|seq| change(&mut stored, &mut index, seq));
    let outdated = copy(&mut stored, &index);
    index.trim(at(2));
    stored.keep_floor(at(2)).unwrap();
    assert!(stored.end_rewrite(outdated).is_err() && stored.needs_rewrite(&index));
    assert_eq!((open(&dir).1.floor(), open(&dir).1.fed_to()), (at(2), at(2)));
    let copy = copy(&mut stored, &index);
    stored.end_rewrite(copy).unwrap();
    assert_eq!((open(&dir).1.len(), open(&dir).1.fed_to()), (3, at(5)));
}

#[test]
fn the_index_of_an_earlier_release_is_converted_once() {
    for last_tag in [4, 99] {
        let dir = tempfile::tempdir_in("/dev/shm").unwrap();
        let position = |seq| [0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, seq];
        let db = sled_db::open(&dir.path().join("index")).unwrap();
        let tree = db.open_tree("changes").unwrap();
        tree.insert([0], [&[1][..], &position(2), &position(9)].concat()).unwrap();
        for (tag, block, seq) in [(3, 0_u64, 1), (3, 1, 5), (last_tag, 7, 6)] {
            tree.insert([&[tag][..], &F.0, &block.to_be_bytes()].concat(), &position(seq)).unwrap();
        }
        db.flush().unwrap();
        drop((tree, db));
        let keys = [(1 << 16, 2 << 16), (7 << 16, TO_END)].map(|(start, end)| Key::Data { gfid: F, start, end });
        for (_, index) in [open(&dir), open(&dir)] {
            assert_eq!(index.fed_to(), at(9));
            assert_eq!(index.since(at(2)).map(Vec::from_iter), (last_tag == 4).then(|| keys.to_vec()));
        }
        assert_eq!(std::fs::read_dir(dir.path().join("index")).unwrap().count(), 1);
    }
}
