//! Space that fallocate(2) has reserved stays reserved wherever its file is copied to.

use crate::pool::Pool;
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use brickfs_tests::nodes::brick_on;
use rustix::fs::FallocateFlags;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

const MIB: u64 = 1 << 20;
/// Each file's name and size, and the start and length of its reservation, in MiB.
const FILES: [(&str, u64, u64, u64); 4] =
    [("image", 70, 0, 70), ("empty", 0, 0, 3), ("log", 1, 0, 5), ("sparse", 20, 8, 2)];

/// Three disks from `disk-FIRST` on: ext4, XFS and the tmpfs that they lie in.
fn disks(case: &Case, first: usize) -> anyhow::Result<PathBuf> {
    let dir = case.in_memory()?;
    for (number, kind) in (first..).zip([Kind::Ext4, Kind::Xfs]) {
        LoopFs::make(&dir, &format!("disk-{number}"), kind, 512)?;
    }
    Ok(dir)
}

fn reserve(root: &Path) -> anyhow::Result<()> {
    for (name, size, start, length) in FILES {
        let path = root.join(name);
        let file = File::create(&path).at(&path)?;
        file.set_len(size * MIB).at(&path)?;
        rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, start * MIB, length * MIB).at(&path)?;
        if size > 0 {
            file.write_all_at(b"last", size * MIB - 4).at(&path)?;
        }
    }
    Ok(())
}

fn check(brick: &Path) -> anyhow::Result<()> {
    for (name, size, _, length) in FILES {
        let (path, mut last) = (brick.join(name), [0; 4]);
        let meta = fs::metadata(&path).at(&path)?;
        let found = (meta.len(), meta.blocks() * 512 / MIB);
        ensure!(found == (size * MIB, length), "{} has (bytes, allocated MiB) {found:?}", path.display());
        if size > 0 {
            File::open(&path).and_then(|file| file.read_exact_at(&mut last, size * MIB - 4)).at(&path)?;
            ensure!(&last == b"last", "{} has lost data", path.display());
        }
    }
    Ok(())
}

#[test]
fn moves_from_ext4_xfs_and_tmpfs_keep_reserved_space() {
    case(&[LOOP_MOUNT, &[Need::Kernel(Feature::Cachestat)]].concat(), |case| {
        let mut pool = Pool::start_in(disks(case, 0)?, 1, 1, (1, 1))?;
        let mount = pool.mount("m")?;
        reserve(mount.path())?;
        for set in 0..3 {
            pool.add_set()?;
            pool.drain_and_commit(set)?;
            check(&pool.path(set + 1, 0))?;
        }
        Ok(())
    });
}

#[test]
fn healed_replaced_and_added_replicas_get_the_reserved_space() {
    case(LOOP_MOUNT, |case| {
        let mut site = Copies::start_in(disks(case, 1)?, 1, 2)?;
        let (mount, healed) = (site.mount(1, "m")?, site.members(0)[1].1.clone());
        let punched = File::create(mount.path().join("punched")).at(mount.path())?;
        rustix::fs::fallocate(&punched, FallocateFlags::empty(), 0, 4 * MIB)?;
        site.nodes.stop(2)?;
        reserve(mount.path())?;
        rustix::fs::fallocate(&punched, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, MIB, 3 * MIB)?;
        site.nodes.start(2)?;
        site.wait_whole(1)?;
        check(&healed)?;
        ensure!(fs::metadata(healed.join("punched")).at(&healed)?.blocks() * 512 / MIB == 1, "the hole is reserved");

        let (replacement, added) = (site.dir.join("replacement"), site.dir.join("disk-2/added"));
        let replace = ["replace-brick", VOLUME, &brick_on(2, &healed), &brick_on(3, &replacement)];
        let add = ["add-brick", VOLUME, "--replica=3", &brick_on(2, &added)];
        for (command, brick) in [(replace, &replacement), (add, &added)] {
            site.nodes.brickctl(1, &[&["volume"], &command[..], &["--force"]].concat())?.ok()?;
            site.wait_whole(1)?;
            check(brick)?;
        }
        Ok(())
    });
}
