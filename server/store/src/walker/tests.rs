//! Walks directories that are larger than a step and than the memory for sorting.

use super::*;
use std::collections::BTreeSet;
use std::sync::Arc;
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_128;

fn create(path: PathBuf) {
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, "").unwrap();
}

/// A brick with so many objects in all areas, and these in order.
fn brick_with(count: usize) -> (TempDir, Vec<Found>) {
    let (brick, mut all) = (tempfile::tempdir().unwrap(), vec![Found { gfid: Gfid::ROOT, area: Area::Dirs }]);
    for number in 0..count {
        let (gfid, area) = (Gfid(xxh3_128(&number.to_le_bytes()).to_le_bytes()), Area::ALL[number % 5]);
        let (hex, handle) = (gfid.hex(), handle_path(&gfid));
        let paths = match area {
            Area::Files => vec![format!("handles/{handle}")],
            Area::Dirs => vec![format!("handles/{handle}.d"), format!("claims/{hex}")],
            Area::Orphans if number % 2 == 0 => vec![format!("handles/{handle}.p")],
            Area::Orphans => vec![format!("orphans/{hex}")],
            Area::Claims => vec![format!("claims/{hex}")],
            Area::Transactions => vec![format!("{}/{hex}.0", FLAT[2].1), format!("{}/{hex}", FLAT[3].1)],
        };
        paths.iter().for_each(|path| create(brick.path().join(DOT_DIR).join(path)));
        all.push(Found { gfid, area });
    }
    all.sort();
    (brick, all)
}

#[test]
fn each_object_is_found_once_and_in_order_also_if_the_walk_is_resumed() {
    let (brick, all) = brick_with(200);
    for resumes in [false, true] {
        let (mut walker, mut found) = (Walker::new(brick.path(), Area::ALL, Walker::START), Vec::new());
        while walker.position().is_some() {
            let batch = walker.step(3).unwrap();
            assert!(batch.len() <= 3);
            if let Some(position) = walker.position().filter(|_| resumes && !batch.is_empty()) {
                walker = Walker::new(brick.path(), Area::ALL, position);
            }
            found.extend(batch);
        }
        assert_eq!(found, all);
    }
}

#[test]
fn parts_that_are_filed_during_a_walk_are_found() {
    let (brick, all) = brick_with(200);
    let (mut walker, mut found) = (Walker::new(brick.path(), Area::ALL, Walker::START), Vec::new());
    while found.is_empty() {
        found = walker.step(3).unwrap();
    }
    for entry in std::fs::read_dir(brick.path().join(".brickfs/orphans")).unwrap().map(Result::unwrap) {
        create(
            brick
                .path()
                .join(".brickfs/handles")
                .join(part_path(&gfid_in(entry.file_name().as_encoded_bytes()).unwrap())),
        );
        std::fs::remove_file(entry.path()).unwrap();
    }
    while walker.position().is_some() {
        found.extend(walker.step(3).unwrap());
    }
    assert_eq!(found, all);
}

#[test]
fn a_brick_that_has_vanished_is_an_error_and_not_the_end() {
    let (brick, _) = brick_with(50);
    let mut walker = Walker::new(brick.path(), Area::HANDLES, Walker::START);
    walker.step(100).unwrap();
    std::fs::remove_dir_all(brick.path().join(".brickfs/handles")).unwrap();
    assert_eq!(walker.step(100), Err(Errno::ENOENT));
}

#[test]
fn names_and_claims_are_merged_in_order() {
    let brick = tempfile::tempdir().unwrap();
    let name = |number: usize| format!("{number}{}", "x".repeat(number * 37 % 200));
    (0..60).for_each(|number| create(brick.path().join(name(number))));
    (40..90).for_each(|number| create(brick.path().join(".brickfs/claims").join(Gfid::ROOT.hex()).join(name(number))));
    let all = Vec::from_iter((0..90).map(|number| name(number).into_bytes()).collect::<BTreeSet<_>>());
    let names = || Names::new(Gfid::ROOT, Some(Arc::new(File::open(brick.path()).unwrap()))).with_claims(brick.path());
    let (mut unsorted, mut sorted) = (names(), names().sorted(all[9].clone()));
    assert_eq!(std::iter::from_fn(|| unsorted.step(7).unwrap()).flatten().count(), 110);
    assert_eq!(Vec::from_iter(std::iter::from_fn(|| sorted.step(7).unwrap()).flatten()), all[10..]);
}

#[test]
fn a_listing_learns_of_each_replaced_handle_that_overlaps_it() {
    let [before, around, within, elsewhere] =
        [0xabcd1, 0xabcd2, 0xabcd3, 0xabce0].map(|it: u128| Gfid((it << 108).to_be_bytes()));
    replace_handle(&before, || ());
    let list = || [within, elsewhere].iter().for_each(|gfid| replace_handle(gfid, || ()));
    assert_eq!(replace_handle(&around, || replacing::watch([0xab, 0xcd], list)).1, [around, within].into());
}
