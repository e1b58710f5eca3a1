//! Tests of fragments on a simulated disk, and of concurrent calls on a real file system.

use super::*;
use crate::format::{BrickIdentity, initialise, read_identity};
use crate::sim::disk::{Failure, SharedDisks, brick_path};
use crate::sim::mistakes::Mistake;
use crate::sim::rng::Rng;
use brickfs_coding::{FragmentId, RowSet, codec};
use brickfs_common::ids::{BrickId, ClusterId, Gfid, SetId, VolumeId};
use bytes::Bytes;
use std::path::PathBuf;

const SET: SetId = SetId(1);
const CELL: usize = 4096;

/// A parity fragment with the rows 1, 2, 3 and 6.
struct Fragment {
    header: Header,
    cells: Bytes,
}

fn key(gfid: [u8; 3], segment: u32) -> FragmentKey {
    let gfid = Gfid(std::array::from_fn(|at| gfid[at.min(2)]));
    FragmentKey { set: SET, gfid, segment, id: FragmentId([9; 16]) }
}

impl Fragment {
    fn new(segment: u32) -> Fragment {
        Fragment::of(key([0xab, 0x0c, 1], segment), segment.into())
    }

    fn of(key: FragmentKey, seed: u64) -> Fragment {
        let (geometry, mut rng) = (Geometry::new(2, 1).unwrap().with_sizes(CELL as u32, 8).unwrap(), Rng::new(seed));
        let data = Vec::from_iter((0..CELL).flat_map(|_| rng.next().to_le_bytes()));
        let codec::Encoded { mut cells, hashes } = codec::encode(geometry, &data);
        let rows = RowSet::from_iter([1, 2, 3, 6]);
        Fragment { header: Header { key, geometry, index: 2, rows, hashes }, cells: cells.remove(2) }
    }

    fn write(&self, brick: &Path, ranks: Range<usize>) -> Result<(), Errno> {
        let cells = &self.cells[ranks.start * CELL..ranks.end * CELL];
        write(brick, &self.header.key, self.header.geometry, ranks.start, cells)
    }

    fn store(&self, brick: &Path) -> Result<(), Errno> {
        self.write(brick, 2..4)?;
        self.write(brick, 0..2)?;
        seal(brick, &self.header)
    }

    /// Whether the sealed fragment has the right cells and hashes.
    fn is_intact(&self, brick: &Path) -> Result<bool, Errno> {
        let (run, last) = (read(brick, &self.header.key, 1..4)?, read(brick, &self.header.key, 6..7)?);
        let has_hashes = [run.hashes, last.hashes].concat() == self.header.hashes;
        Ok(run.index == 2 && has_hashes && [run.data, last.data].concat() == self.cells)
    }

    fn path(&self, brick: &Path) -> PathBuf {
        let key = &self.header.key;
        brick.join(DOT_DIR).join(names::bucket(key.set, &key.gfid)).join(names::sealed(key))
    }

    fn open(&self, brick: &Path) -> File {
        File::open_with(self.path(brick), OFlags::RDWR).unwrap()
    }
}

fn make_brick(path: &Path) {
    let identity = BrickIdentity {
        cluster: ClusterId([1; 16]),
        volume: VolumeId([2; 16]),
        volume_name: "test".into(),
        brick: BrickId([3; 16]),
        incarnation: 1,
        set: SetId(0),
        is_root_home: true,
    };
    initialise(path, &identity, Default::default()).unwrap();
}

fn simulated() -> (SharedDisks, PathBuf) {
    let (disks, path) = (SharedDisks::new(0, 0, Default::default), brick_path(0, 0));
    disks.lock().mount(SetId(0), 0);
    make_brick(&path);
    (disks, path)
}

fn has_feature(brick: &Path) -> bool {
    fs::read_to_string(brick.join(".brickfs/format")).unwrap().contains("\"fragments\"")
}

#[test]
fn a_fragment_is_readable_from_its_seal_until_its_deletion() {
    let ((_disks, brick), fragment) = (simulated(), Fragment::new(17));
    let key = fragment.header.key;
    assert_eq!((fragment.is_intact(&brick), delete(&brick, &key)), (Err(Errno::ENOENT), Ok(())));
    assert!(list(&brick, SET, Gfid([0; 16])).unwrap().keys.is_empty());
    assert!(!fs::exists(brick.join(".brickfs/fragments")).unwrap());

    fragment.write(&brick, 0..4).unwrap();
    assert_eq!((fragment.is_intact(&brick), has_feature(&brick)), (Err(Errno::ENOENT), false));
    seal(&brick, &fragment.header).unwrap();
    assert_eq!((fragment.is_intact(&brick), has_feature(&brick)), (Ok(true), true));
    assert!(read_identity(&brick).is_ok());
    let golden = ".brickfs/fragments/1/ab/0c/ab0c0101010101010101010101010101-17-09090909090909090909090909090909";
    let modes =
        brick.join(golden).ancestors().take(5).map(|it| fs::stat(it).unwrap().st_mode & 0o777).collect::<Vec<_>>();
    assert_eq!(modes, [0o600, 0o700, 0o700, 0o700, 0o700]);
    assert!(
        fs::read(brick.join(golden)).unwrap() == [&fragment.header.encode().unwrap(), &fragment.cells[..]].concat()
    );

    for _ in 0..2 {
        delete(&brick, &key).unwrap();
        assert_eq!((fragment.is_intact(&brick), seal(&brick, &fragment.header)), (Err(Errno::ENOENT), Err(DAMAGED)));
        assert_eq!(list_file(&brick, SET, key.gfid), Ok(vec![]));
        fragment.write(&brick, 0..4).unwrap();
    }
}

#[test]
fn late_and_repeated_calls_leave_a_sealed_fragment_alone() {
    let ((_disks, brick), fragment) = (simulated(), Fragment::new(0));
    fragment.store(&brick).unwrap();
    assert_eq!(fragment.store(&brick), Ok(()));
    assert_eq!(Fragment::of(fragment.header.key, 99).store(&brick), Err(Errno::EEXIST));
    assert_eq!(fragment.is_intact(&brick), Ok(true));
    assert!(!fs::exists(fragment.path(&brick).with_extension("new")).unwrap());
}

#[test]
fn missing_or_wrong_cells_are_not_sealed() {
    let ((_disks, brick), fragment) = (simulated(), Fragment::new(0));
    assert_eq!(seal(&brick, &fragment.header), Err(DAMAGED));
    for ranks in [0..1, 2..4] {
        fragment.write(&brick, ranks).unwrap();
        assert_eq!(seal(&brick, &fragment.header), Err(DAMAGED));
    }
    fragment.write(&brick, 1..2).unwrap();
    assert_eq!(seal(&brick, &Header { index: 1, ..fragment.header.clone() }), Err(DAMAGED));
    assert_eq!((fragment.is_intact(&brick), has_feature(&brick)), (Err(Errno::ENOENT), false));
    assert_eq!(seal(&brick, &fragment.header), Ok(()));
}

#[test]
fn invalid_requests_are_refused() {
    let ((_disks, brick), fragment) = (simulated(), Fragment::new(0));
    let Header { key, geometry, .. } = fragment.header;
    for (first, length) in [(0, CELL - 1), (7, 2 * CELL), (usize::MAX, CELL)] {
        assert_eq!(write(&brick, &key, geometry, first, &fragment.cells[..length]), Err(Errno::EINVAL));
    }
    assert_eq!(seal(&brick, &Header { index: 3, ..fragment.header.clone() }), Err(Errno::EINVAL));
    fragment.store(&brick).unwrap();
    for (start, end) in [(0, 2), (3, 5), (3, 7), (2, 2), (3, 1), (6, u16::MAX), (300, 301)] {
        assert_eq!(read(&brick, &key, start..end).err(), Some(Errno::EINVAL), "{start}..{end}");
    }
}

#[test]
fn a_read_has_at_most_four_mebibytes() {
    let (brick, geometry, key) = (on_tmpfs(), Geometry::new(2, 1).unwrap(), key([0; 3], 0));
    let codec::Encoded { cells, hashes } = codec::encode(geometry, &vec![1; 65 * geometry.row_bytes() as usize]);
    write(brick.path(), &key, geometry, 0, &cells[0]).unwrap();
    seal(brick.path(), &Header { key, geometry, index: 0, rows: (0..65).collect(), hashes }).unwrap();
    let length = |rows| read(brick.path(), &key, rows).map(|cells| cells.data.len());
    assert_eq!((length(1..65), length(0..65)), (Ok(4 << 20), Err(Errno::EINVAL)));
}

#[test]
fn a_bad_header_or_that_of_another_fragment_is_damage() {
    let ((_disks, brick), [first, second]) = (simulated(), [0, 1].map(Fragment::new));
    first.store(&brick).unwrap();
    fs::rename(first.path(&brick), second.path(&brick)).unwrap();
    assert_eq!(second.is_intact(&brick), Err(DAMAGED));
    first.store(&brick).unwrap();
    first.open(&brick).write_all_at(&[1], 4000).unwrap();
    assert_eq!((first.is_intact(&brick), first.store(&brick)), (Err(DAMAGED), Err(DAMAGED)));
    for size in [200, 0] {
        fs::ftruncate(&first.open(&brick), size).unwrap();
        assert_eq!(first.is_intact(&brick), Err(DAMAGED));
    }
}

#[test]
fn cells_that_are_unreadable_or_cut_off_become_zeros() {
    let ((disks, brick), fragment) = (simulated(), Fragment::new(0));
    fragment.store(&brick).unwrap();
    fs::ftruncate(&fragment.open(&brick), offset_of(fragment.header.geometry, 2) + 100).unwrap();
    let [first, second, zeros] = [&fragment.cells[..CELL], &fragment.cells[CELL..2 * CELL], &[0; CELL]];
    let mut answers = Vec::new();
    for reads in 0..20 {
        disks.lock().reads_before_error = Some(reads);
        answers.push(read(&brick, &fragment.header.key, 1..4).map(|cells| cells.data.to_vec()));
    }
    answers.dedup();
    let served =
        [[zeros, second, zeros], [first, zeros, zeros], [first, second, zeros]].map(|cells| Ok(cells.concat()));
    assert!(answers[0] == Err(Errno::EIO) && answers[1..] == served);
}

/// Stores a fragment in a process that dies after so many calls. Returns whether the seal succeeded.
fn store_until(disks: &SharedDisks, brick: &Path, fragment: &Fragment, calls: u64) -> bool {
    disks.as_operator(|| {
        disks.lock().process.die_after(calls);
        fragment.store(brick).is_ok()
    })
}

#[test]
fn a_power_loss_at_any_call_leaves_a_whole_fragment_or_none() {
    let fragment = Fragment::new(0);
    for calls in 0.. {
        let mut has_succeeded = false;
        for seed in 0..12 {
            let ((disks, brick), mut rng) = (simulated(), Rng::new(seed));
            has_succeeded = store_until(&disks, &brick, &fragment, calls);
            disks.lock().lose_power(0, |count| if seed == 0 { 0 } else { rng.below(count) });
            match fragment.is_intact(&brick) {
                Err(Errno::ENOENT) => assert!(!has_succeeded, "{calls} calls, seed {seed}"),
                found => assert!(found == Ok(true) && has_feature(&brick), "{calls} calls, seed {seed}"),
            }
            // A seal that arrives after the restart must notice the cells that were lost.
            match seal(&brick, &fragment.header) {
                Ok(()) => {}
                refused => assert_eq!((refused, fragment.store(&brick)), (Err(DAMAGED), Ok(()))),
            }
            disks.lock().lose_power(0, |_| 0);
            assert!(fragment.is_intact(&brick) == Ok(true) && has_feature(&brick), "{calls} calls, seed {seed}");
        }
        if has_succeeded {
            return assert!(calls > 15);
        }
    }
}

#[test]
fn a_repeat_makes_durable_what_a_dead_process_has_begun() {
    let fragment = Fragment::new(0);
    for calls in 0.. {
        let (disks, brick) = simulated();
        if store_until(&disks, &brick, &fragment, calls) {
            return;
        }
        fragment.store(&brick).unwrap();
        disks.lock().lose_power(0, |_| 0);
        assert!(fragment.is_intact(&brick) == Ok(true) && has_feature(&brick), "{calls} calls");
    }
}

#[test]
fn a_seal_after_a_failed_sync_does_not_trust_the_page_cache() {
    let ((disks, brick), fragment) = (simulated(), Fragment::new(0));
    disks.lock().fail(0, Some(Failure::Syncs));
    assert_eq!(fragment.store(&brick), Err(Errno::EIO));
    disks.lock().fail(0, None);
    seal(&brick, &fragment.header).unwrap();
    disks.lock().lose_power(0, |_| 0);
    assert_eq!(fragment.is_intact(&brick), Ok(true));
}

#[test]
fn the_planted_mistake_loses_a_sealed_fragment() {
    let ((disks, brick), fragment) = (simulated(), Fragment::new(0));
    Mistake::SealsWithoutSync.during(|| fragment.store(&brick)).unwrap();
    disks.lock().lose_power(0, |_| 0);
    assert_eq!(fragment.is_intact(&brick), Err(Errno::ENOENT));
}

#[test]
fn a_full_disk_is_reported_as_such_and_can_be_freed() {
    let fragment = Fragment::new(0);
    for pages in 0.. {
        let (disks, brick) = simulated();
        disks.lock().fill(0, Some(pages * 4096));
        let result = fragment.store(&brick);
        delete(&brick, &fragment.header.key).unwrap();
        if result != Err(Errno::ENOSPC) {
            return assert!(result.is_ok() && pages > 10, "{result:?} with {pages} pages");
        }
    }
}

fn pages(brick: &Path, from: Gfid) -> Result<Vec<Vec<FragmentKey>>, Errno> {
    let (mut pages, mut next) = (Vec::new(), Some(from));
    while let Some(from) = next {
        let page = list(brick, SET, from)?;
        assert!(page.next.is_none_or(|next| next > from));
        pages.push(page.keys);
        next = page.next;
    }
    Ok(pages)
}

#[test]
fn pages_list_each_fragment_once_and_never_divide_a_file() {
    let (_disks, brick) = simulated();
    let files = [([0, 0, 0], 1), ([0, 7, 1], 11), ([0, 7, 2], 2), ([0, 7, 3], 1), ([9, 0, 0], 3), ([255; 3], 2)];
    let keys = Vec::from_iter(files.iter().flat_map(|(gfid, count)| (0..*count).map(|segment| key(*gfid, segment))));
    for key in &keys {
        let fragment = Fragment::of(*key, 0);
        if key.segment % 2 == 0 { fragment.store(&brick) } else { fragment.write(&brick, 0..1) }.unwrap();
    }
    Fragment::of(FragmentKey { set: SetId(0), ..keys[0] }, 0).store(&brick).unwrap();
    let sealed = Fragment::of(keys[0], 0).path(&brick);
    for other in [sealed.with_extension("new"), sealed.with_extension("bak"), sealed.with_file_name("x")] {
        File::create(other).unwrap();
    }
    assert_eq!(Vec::from_iter(pages(&brick, Gfid([0; 16])).unwrap().iter().map(Vec::len)), [12, 6, 2]);
    for from in keys.iter().map(|key| key.gfid).chain([key([0, 8, 0], 0).gfid, key([8, 200, 0], 0).gfid]) {
        let with = |is_wanted: fn(&Gfid, &Gfid) -> bool| keys.iter().filter(move |key| is_wanted(&key.gfid, &from));
        assert_eq!(pages(&brick, from).unwrap().concat(), Vec::from_iter(with(Gfid::ge).copied()));
        assert_eq!(list_file(&brick, SET, from), Ok(with(Gfid::eq).copied().collect()));
    }
}

#[test]
fn empty_buckets_end_a_page_too() {
    let (_disks, brick) = simulated();
    for byte in 0..7 {
        Fragment::of(key([byte; 3], 0), 0).write(&brick, 0..1).unwrap();
    }
    (0..6).for_each(|byte| delete(&brick, &key([byte; 3], 0)).unwrap());
    assert_eq!(pages(&brick, Gfid([0; 16])), Ok(vec![vec![], vec![], vec![key([6; 3], 0)]]));
}

#[test]
fn an_error_is_never_an_empty_listing() {
    let ((disks, brick), fragment) = (simulated(), Fragment::new(0));
    fragment.store(&brick).unwrap();
    let (path, gfid) = (fragment.path(Path::new("")), fragment.header.key.gfid);
    for damaged in path.ancestors().take(6) {
        disks.lock().damage_entry(SetId(0), damaged.to_str().unwrap());
        assert!(pages(&brick, gfid).is_err() && list_file(&brick, SET, gfid).is_err(), "{damaged:?}");
        assert!(fragment.is_intact(&brick).is_err_and(Errno::is_of_disk), "{damaged:?}");
        disks.lock().repair_metadata();
    }
    fs::remove_tree(brick.join(DOT_DIR)).unwrap();
    assert!(pages(&brick, gfid).is_err() && list_file(&brick, SET, gfid).is_err() && fragment.store(&brick).is_err());
    assert!(!fs::exists(brick.join(DOT_DIR)).unwrap());
}

/// A brick on a real file system other than ext4.
fn on_tmpfs() -> tempfile::TempDir {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    make_brick(dir.path());
    dir
}

#[test]
fn only_ext4_is_refused() {
    let dir = tempfile::tempdir_in("/var/tmp").unwrap();
    make_brick(dir.path());
    let is_ext4 = rustix::fs::statfs(dir.path()).unwrap().f_type == libc::EXT4_SUPER_MAGIC;
    assert_eq!(Fragment::new(0).store(dir.path()), if is_ext4 { Err(Errno::EOPNOTSUPP) } else { Ok(()) });
    assert_eq!(dir.path().join(".brickfs/fragments").exists(), !is_ext4);
}

#[test]
fn a_read_keeps_the_access_time() {
    let (brick, fragment) = (on_tmpfs(), Fragment::new(0));
    fragment.store(brick.path()).unwrap();
    let long_ago = rustix::fs::Timespec { tv_sec: 1, tv_nsec: 0 };
    let times = rustix::fs::Timestamps { last_access: long_ago, last_modification: long_ago };
    fs::lutimens(fragment.path(brick.path()), &times).unwrap();
    assert_eq!(fragment.is_intact(brick.path()), Ok(true));
    assert_eq!(fs::stat(fragment.path(brick.path())).unwrap().st_atime, 1);
}

#[test]
fn concurrent_calls_never_seal_or_change_the_wrong_cells() {
    let dir = on_tmpfs();
    let (brick, fragment) = (dir.path(), Fragment::new(0));
    let (key, rival) = (fragment.header.key, Fragment::of(fragment.header.key, 99));
    std::thread::scope(|scope| {
        let mut sealers = Vec::new();
        for _ in 0..2 {
            sealers.push(scope.spawn(|| {
                for _ in 0..300 {
                    while let Err(error) = fragment.store(brick) {
                        assert!(matches!(error, DAMAGED | Errno::EAGAIN), "{error}");
                    }
                    // The other thread may have deleted it.
                    assert!(matches!(fragment.is_intact(brick), Ok(true) | Err(Errno::ENOENT)));
                    assert!(matches!(delete(brick, &key), Ok(()) | Err(Errno::EAGAIN)));
                }
            }));
        }
        while !sealers.iter().all(|sealer| sealer.is_finished()) {
            assert!(matches!(rival.write(brick, 3..4), Ok(()) | Err(Errno::EAGAIN)));
            std::thread::sleep(std::time::Duration::from_micros(200));
        }
    });
}

/// apache/hadoop 2585
#[test]
fn a_restored_fragment_is_verified_before_it_replaces_the_damaged_one() {
    let ((_disks, brick), fragment) = (simulated(), Fragment::new(0));
    let (header, key) = (&fragment.header, fragment.header.key);
    fragment.store(&brick).unwrap();
    assert_eq!(
        [2, 1].map(|index| repair::verify(&brick, &key, header.geometry, index)),
        [Ok(4 * CELL as u64), Err(DAMAGED)]
    );
    assert_eq!(repair::verify(&brick, &key, Geometry::new(4, 2).unwrap(), 1), Err(repair::OTHER_CODE));
    assert_eq!(repair::restore(&brick, header, &fragment.cells), Ok(false));
    fragment.open(&brick).write_all_at(b"rot", offset_of(header.geometry, 3)).unwrap();
    assert_eq!(repair::verify(&brick, &key, header.geometry, 2), Err(DAMAGED));

    let mut wrong = fragment.cells.to_vec();
    wrong[5] ^= 1;
    assert_eq!(repair::restore(&brick, header, &wrong), Err(DAMAGED));
    assert_eq!(read(&brick, &key, 1..4).unwrap().data, fragment.cells[..3 * CELL]);
    assert_eq!(repair::restore(&brick, header, &fragment.cells), Ok(true));
    assert_eq!(fragment.is_intact(&brick), Ok(true));
}
