//! Compares the simulated file system with Linux, and checks what a power loss leaves.

use super::{SharedDisks, brick_path};
use crate::fs::{self, File};
use crate::sim::rng::Rng;
use brickfs_common::ids::SetId;
use rustix::fs::{AtFlags, FallocateFlags, FileType, Mode, OFlags, RenameFlags};
use rustix::io::Result;
use std::collections::BTreeSet;

fn empty_disk() -> (SharedDisks, File) {
    let disks = SharedDisks::new(0, 0, Default::default);
    disks.lock().mount(SetId(0), 0);
    (disks, File::open(brick_path(0, 0)).unwrap())
}

/// Makes a random call that may change something, or fail.
fn change(root: &File, rng: &mut Rng) -> Result<()> {
    let [path, other] = [(); 2].map(|()| rng.pick(&["a", "b", "c", "a/a", "a/b", "b/a", "a/a/a"]));
    let (offset, length) = (rng.below(9000) as u64, 1 + rng.below(9000));
    let file = || fs::open_beneath(root, path, OFlags::RDWR);
    match rng.below(12) {
        0 | 1 => fs::mkdirat(root, path, Mode::RWXU),
        2 => fs::openat(root, path, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, Mode::RWXU).map(drop),
        3 => fs::linkat(root, path, root, other),
        4 => fs::unlinkat(root, path, rng.pick(&[AtFlags::empty(), AtFlags::REMOVEDIR])),
        5 => fs::renameat(root, path, root, other),
        6 => fs::renameat_with(root, path, root, other, rng.pick(&[RenameFlags::EXCHANGE, RenameFlags::NOREPLACE])),
        7 => file().map(|file| file.write_all_at(&vec![length as u8; length], offset).unwrap()),
        8 => fs::ftruncate(&file()?, offset),
        9 => fs::fallocate(&file()?, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length as u64),
        10 => fs::lsetxattr(fs::proc_path(root, path.as_bytes()), "user.x", other.as_bytes()),
        _ => fs::lremovexattr(fs::proc_path(root, path.as_bytes()), "user.x"),
    }
}

/// Everything below a directory.
fn describe(dir: &File, with_data: bool) -> String {
    let entries = fs::entries(fs::open_beneath(dir, ".", OFlags::RDONLY).unwrap()).unwrap().map(Result::unwrap);
    let lines = entries.map(|entry| {
        let (file, mut value) = (fs::open_beneath(dir, &entry.name, OFlags::RDONLY).unwrap(), [0; 4]);
        let xattr = fs::fgetxattr(&file, "user.x", &mut value).map(|_| value);
        let checksum = || crc32c::crc32c(&file.read_all().unwrap());
        let inside = match entry.kind {
            FileType::Directory => describe(&file, with_data),
            _ => format!("{} {:?}", fs::fstat(&file).unwrap().st_nlink, with_data.then(checksum)),
        };
        format!("{} {xattr:?} [{inside}] ", entry.name.escape_ascii())
    });
    BTreeSet::from_iter(lines).into_iter().collect()
}

#[test]
fn random_calls_have_the_same_results_as_on_linux() {
    for seed in 0..30 {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let mut both = [File::open(dir.path()).unwrap(), empty_disk().1].map(|root| (root, Rng::new(seed)));
        // XFS says EEXIST for a directory that is not empty.
        let alike = |error| if error == rustix::io::Errno::EXIST { rustix::io::Errno::NOTEMPTY } else { error };
        for call in 0..200 {
            let [real, simulated] =
                both.each_mut().map(|(root, rng)| (change(root, rng).map_err(alike), describe(root, true)));
            assert_eq!(real, simulated, "seed {seed}, call {call}");
        }
    }
}

#[test]
fn a_power_loss_brings_back_the_metadata_of_any_call_since_the_last_sync() {
    let run = |kept: usize| {
        let ((disks, root), mut rng) = (empty_disk(), Rng::new(1));
        (0..30).for_each(|_| _ = change(&root, &mut rng));
        root.sync_all().unwrap();
        let mut states = vec![describe(&root, false)];
        states.extend((0..100).filter_map(|_| change(&root, &mut rng).map(|()| describe(&root, false)).ok()));
        disks.lock().lose_power(0, |count| kept.min(count - 1));
        states.dedup();
        (states, describe(&root, false))
    };
    let mut left: Vec<String> = (0..100).map(|kept| run(kept).1).collect();
    left.dedup();
    assert!(left.len() > 5);
    assert_eq!(left, run(0).0);
}
