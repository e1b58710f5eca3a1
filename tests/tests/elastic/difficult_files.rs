//! Every file that a program can create can also move: hard links, large attributes, deep paths and files in constant use.

use crate::pool::{Pool, make_files, moved};
use anyhow::{anyhow, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT, is_soak};
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree, xattrs_of};
use rustix::fs::{CWD, Mode, OFlags, RenameFlags, XattrFlags};
use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

fn set_xattr(path: &Path, name: &str, value: &[u8]) -> rustix::io::Result<()> {
    rustix::fs::setxattr(path, format!("trusted.{name}"), value, XattrFlags::empty())
}

/// Removes set 0 while `step` runs again and again, with the numbers from 0 on. Returns how often it ran.
fn drain_during(pool: &mut Pool, step: impl Fn(u64) -> anyhow::Result<()> + Sync) -> anyhow::Result<u64> {
    pool.add_set()?;
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let mut numbers = (0..).take_while(|_| !is_over.load(Ordering::Relaxed));
        let step = &step;
        let program = scope.spawn(move || numbers.try_fold(0, |_, number| step(number).map(|()| number + 1)));
        let drained = pool.drain_and_commit(0);
        is_over.store(true, Ordering::Relaxed);
        drained.and(program.join().map_err(|_| anyhow!("the program has panicked"))?)
    })
}

#[test]
fn a_rebalance_spreads_hard_linked_backups_once() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 1, 2)?;
        let mount = pool.mount("m")?;
        make_files(mount.path(), "monday", 100, 100)?;
        shell(r#"cd "$1" && cp -al monday tuesday && cp -al monday wednesday"#, &[&mount.path()])?.ok()?;
        let tree = pool.tree()?;
        pool.add_set()?;
        let (plan, status) = (pool.json("rebalance", &["plan"])?, pool.rebalance()?);
        ensure!((25..=75).contains(&moved(&status)) && status["moved"] == plan["to_move"], "{plan:#} {status:#}");
        tree.must_equal(&Tree::of(mount.path(), Detail::Everything)?)?;
        shell(r#"cd "$1" && cp -al monday thursday && rm -r monday"#, &[&mount.path()])?.ok()?;
        ensure!(moved(&pool.rebalance()?) == 0);
        pool.check_bricks(300)
    });
}

#[test]
fn a_file_with_very_many_long_names_moves_while_it_is_looked_up() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 1, 2)?;
        let (mount, count) = (pool.mount("m")?, if is_soak() { 64_999 } else { 1_200 });
        let name = |number: u64| mount.path().join(format!("{number:0255}"));
        fs::write(name(0), "data").at(mount.path())?;
        (1..count).try_for_each(|number| fs::hard_link(name(0), name(number))).at(mount.path())?;
        let look = |path: &Path| {
            fs::metadata(path).at(path).map(|it| (it.ino(), it.nlink(), it.ctime_nsec(), it.mtime_nsec()))
        };
        let before = look(&name(0))?;
        let check = |number: u64| {
            let found = look(&name(number % count))?;
            ensure!(found == before, "name {number} shows {found:?} instead of {before:?}");
            anyhow::Ok(())
        };
        pool.add_set()?;
        let pause = Duration::from_millis(if is_soak() { 0 } else { 5 });
        drain_during(&mut pool, |number| check(number).map(|()| std::thread::sleep(pause)))?;
        (0..count).try_for_each(check)?;
        pool.check_bricks(count as usize)
    });
}

#[test]
fn as_many_extended_attributes_as_are_accepted_can_move() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 1, 2)?;
        let mount = pool.mount("m")?;
        let paths = ["values", "names", "dir", ""].map(|name| mount.path().join(name));
        paths[..2].iter().try_for_each(|path| fs::write(path, "data").at(path))?;
        fs::create_dir(&paths[2]).at(&paths[2])?;
        let fill = |path, count: u32, bytes| {
            (0..count).try_for_each(|n| set_xattr(path, &format!("{n:0240}"), &vec![n as u8; bytes]))
        };
        ensure!(fill(&paths[0], 200, 65_536) == Err(rustix::io::Errno::NOSPC));
        ensure!(fill(&paths[1], 300, 1) == Err(rustix::io::Errno::NOSPC));
        paths[2..].iter().try_for_each(|path| fill(path, 20, 65_536).at(path))?;
        let all = || paths.iter().map(|path| xattrs_of(path)).collect::<anyhow::Result<Vec<_>>>();
        let before = all()?;
        ensure!(before[0].len() == 128);
        pool.add_set()?;
        pool.drain_and_commit(0)?;
        ensure!(all()? == before);
        pool.check_bricks(2)
    });
}

#[test]
fn a_removal_finds_the_file_system_that_can_store_a_file() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        for (set, kind) in [Kind::Xfs, Kind::Ext4, Kind::Xfs].into_iter().enumerate() {
            LoopFs::make(&dir, &format!("disk-{set}"), kind, 320)?;
        }
        let mut pool = Pool::start_in(dir, 1, 1, (1, 1))?;
        let mount = pool.mount("m")?;
        for path in (0..20).map(|number| mount.path().join(format!("file-{number}"))) {
            fs::write(&path, "data").at(&path)?;
            set_xattr(&path, "large", &[1; 20_000]).at(&path)?;
        }
        let tree = pool.tree()?;
        pool.add_set()?;
        pool.add_set()?;
        pool.drain_and_commit(0)?;
        tree.must_equal(&pool.tree()?)
    });
}

fn move_deep_path(case: &Case, depth: usize) -> anyhow::Result<()> {
    let mut pool = Pool::start(case, 2, 1, 1)?;
    let (mount, name) = (pool.mount("m")?, "d".repeat(255));
    let descend = |before: &dyn Fn(&OwnedFd) -> rustix::io::Result<()>| {
        (0..depth).try_fold(rustix::fs::open(mount.path(), OFlags::PATH, Mode::empty())?, |dir, _| {
            before(&dir).and_then(|()| rustix::fs::openat(&dir, &name, OFlags::PATH, Mode::empty()))
        })
    };
    // With an inherited ACL of 4 KiB, the copies of 1,100 directories fit neither a message nor the log.
    let users = (1..=500).map(|user| (2u16, user));
    let entries = [(1, u32::MAX)].into_iter().chain(users).chain([4, 0x10, 0x20].map(|tag| (tag, u32::MAX)));
    let entries = entries.flat_map(|(tag, id)| [&tag.to_le_bytes()[..], &[7, 0], &id.to_le_bytes()].concat());
    let acl: Vec<u8> = 2u32.to_le_bytes().into_iter().chain(entries).collect();
    rustix::fs::setxattr(mount.path(), "system.posix_acl_default", &acl, XattrFlags::empty())?;
    rustix::fs::symlinkat("target", descend(&|dir| rustix::fs::mkdirat(dir, &name, Mode::RWXU))?, "link")?;
    pool.add_set()?;
    // Not `drain_and_commit`, which walks the brick by paths.
    pool.remove(0, "start")?;
    pool.wait_for_end("completed")?;
    pool.remove(0, "commit")?;
    ensure!(rustix::fs::readlinkat(descend(&|_| Ok(()))?, "link", Vec::new())?.as_bytes() == b"target");
    Ok(())
}

#[test]
fn a_path_longer_than_path_max_moves() {
    case(MOUNT, |case| move_deep_path(case, 300));
}

#[test]
fn soak_a_path_far_longer_than_path_max_moves() {
    case(MOUNT, |case| move_deep_path(case, 1100));
}

#[test]
fn a_removal_moves_a_file_that_is_written_faster_than_it_is_copied() {
    const BLOCK: u64 = 64 << 10;
    const BLOCKS: u64 = 1400;
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 2, 1, 1)?;
        let mount = pool.mount_with("m", &[])?;
        let path = mount.path().join("table");
        fs::write(&path, vec![1; (BLOCKS * BLOCK) as usize]).at(&path)?;
        let file = File::options().write(true).open(&path).at(&path)?;
        pool.throttle("normal")?;
        // Each write of 8 bytes makes a whole block dirty.
        let count = drain_during(&mut pool, |n| file.write_all_at(&n.to_le_bytes(), n % BLOCKS * BLOCK).at(&path))?;
        file.sync_all().at(&path)?;
        let stored = fs::read(pool.path(1, 0).join("table")).at(&path)?;
        for number in count.saturating_sub(BLOCKS)..count {
            ensure!(
                stored[(number % BLOCKS * BLOCK) as usize..][..8] == number.to_le_bytes(),
                "write {number} is lost"
            );
        }
        Ok(())
    });
}

#[test]
fn a_removal_moves_a_file_that_is_renamed_all_the_time() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 2, 1, 1)?;
        let mount = pool.mount("m")?;
        let (name, data) = (|number: u64| mount.path().join(format!("name-{number}")), vec![1; 32 << 20]);
        fs::write(name(0), &data).at(mount.path())?;
        let count = drain_during(&mut pool, |number| fs::rename(name(number), name(number + 1)).at(mount.path()))?;
        ensure!(fs::read(name(count)).at(mount.path())? == data);
        pool.check_bricks(1)
    });
}

#[test]
fn a_removal_moves_files_that_are_exchanged_all_the_time() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 2, 2, 1)?;
        let mount = pool.mount("m")?;
        let name = |number: u64| mount.path().join(format!("name-{}", number % 12));
        (0..12).try_for_each(|number| fs::write(name(number), [number as u8])).at(mount.path())?;
        let exchange =
            |n| rustix::fs::renameat_with(CWD, name(n), CWD, name(n + 1), RenameFlags::EXCHANGE).at(mount.path());
        let mut expected = Vec::from_iter(0..12u8);
        (0..drain_during(&mut pool, exchange)? as usize).for_each(|n| expected.swap(n % 12, (n + 1) % 12));
        ensure!((0..12).map(|number| fs::read(name(number))).collect::<Result<Vec<_>, _>>()?.concat() == expected);
        pool.check_bricks(12)
    });
}
