//! A directory's times and size are final when the call that changed it returns, although other sets finish their parts of
//! the change later.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::copies::Copies;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT, Need};
use brickfs_tests::run::shell;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// Without polling, which is slow on a loaded machine.
const STRICT: &[&str] = &["-o", "strict,poll=off"];
const CACHED: &[&str] = &["-o", "poll=off"];
const WITHIN: Duration = Duration::from_secs(60);

/// What a backup program compares: mtime, ctime, size and blocks.
type Stamp = [i64; 6];
type Change = fn(&Path) -> std::io::Result<()>;

fn stamp(dir: &Path) -> anyhow::Result<Stamp> {
    let meta = fs::metadata(dir).at(dir)?;
    Ok([meta.mtime(), meta.mtime_nsec(), meta.ctime(), meta.ctime_nsec(), meta.size() as i64, meta.blocks() as i64])
}

fn exchange(dir: &Path, one: &str, other: &str) -> std::io::Result<()> {
    Ok(renameat_with(CWD, dir.join(one), CWD, dir.join(other), RenameFlags::EXCHANGE)?)
}

/// Changes in which other sets take part, each with the directory's link count afterwards.
const CHANGES: [(&str, Change, u64); 5] = [
    ("replace-file", |dir| fs::rename(dir.join("f"), dir.join("g")), 4),
    ("exchange", |dir| exchange(dir, "f", "g"), 4),
    ("rmdir", |dir| fs::remove_dir(dir.join("d")), 3),
    ("replace-dir", |dir| fs::rename(dir.join("d"), dir.join("e")), 3),
    ("exchange-kinds", |dir| exchange(dir, "f", "d"), 4),
];

/// Two files and two empty subdirectories, which have copies on other sets.
fn fill(dir: &Path) -> std::io::Result<()> {
    fs::create_dir(dir)?;
    ["f", "g"].iter().try_for_each(|name| fs::write(dir.join(name), name))?;
    for sub in ["d", "e"].map(|name| dir.join(name)) {
        fs::create_dir(&sub)?;
        for child in ["1", "2"].map(|name| sub.join(name)) {
            File::create(&child).and_then(|_| fs::remove_file(&child))?;
        }
    }
    Ok(())
}

/// Waits until no brick has a record of a transaction.
fn wait_finished(safe: &Copies) -> anyhow::Result<()> {
    eventually_ok("all transactions are over", WITHIN, || {
        for (_, brick) in (0..3).flat_map(|set| safe.members(set)) {
            let commits = brick.join(".brickfs/commits");
            ensure!(fs::read_dir(&commits).at(&commits)?.next().is_none(), "{} is not empty", commits.display());
        }
        Ok(())
    })
}

fn times_are_final(safe: &Copies) -> anyhow::Result<()> {
    let (changer, observer) = (safe.mount_with(1, "changer", CACHED)?, safe.mount_with(2, "observer", STRICT)?);
    let mut seen: Vec<(PathBuf, Stamp, u64)> = Vec::new();
    for (what, change, links) in CHANGES {
        // The sets of a directory and of its entries are random.
        for round in 0..6 {
            let name = PathBuf::from(format!("{what}-{round}"));
            let dir = changer.path().join(&name);
            fill(&dir).at(&dir)?;
            let (before, opened) = (stamp(&dir)?, File::open(&dir).at(&dir)?);
            change(&dir).at(&dir)?;
            if round % 2 == 0 {
                opened.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000)).at(&dir)?;
            }
            let after = stamp(&dir)?;
            ensure!(after[..2] != before[..2], "{name:?} has kept its mtime");
            seen.push((name, after, links));
        }
    }
    wait_finished(safe)?;
    for (name, then, links) in seen {
        let dir = observer.path().join(&name);
        eventually_ok("the link count is right", WITHIN, || {
            ensure!(fs::metadata(&dir).at(&dir)?.nlink() == links, "{name:?}");
            Ok(())
        })?;
        let now = stamp(&dir)?;
        ensure!(now == then, "{name:?} was {then:?} and is {now:?}");
    }
    Ok(())
}

#[test]
fn directory_times_do_not_change_after_the_call() {
    case(MOUNT, |case| times_are_final(&Copies::start(case, 3, 1)?));
}

#[test]
fn directory_times_do_not_change_after_the_call_with_replicas() {
    case(MOUNT, |case| times_are_final(&Copies::start(case, 3, 2)?));
}

#[test]
fn a_new_directory_has_the_same_mtime_on_all_replicas() {
    case(MOUNT, |case| {
        let safe = Copies::start(case, 1, 3)?;
        let mount = safe.mount(1, "m")?;
        for name in (0..20).map(|n| format!("d{n}")) {
            fs::create_dir(mount.path().join(&name)).at(mount.path())?;
            let seen = stamp(&mount.path().join(&name))?;
            for (_, brick) in safe.members(0) {
                ensure!(stamp(&brick.join(&name))?[..2] == seen[..2], "{name} differs on {}", brick.display());
            }
        }
        Ok(())
    });
}

/// The first replica is on XFS, whose own exchange changes the mtime.
#[test]
fn an_exchanged_directory_keeps_its_mtime_on_all_replicas() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let _disk = LoopFs::make(&dir, "disk-1", Kind::Xfs, 320)?;
        let safe = Copies::start_in(dir, 1, 2)?;
        let mount = safe.mount_with(1, "m", STRICT)?;
        shell(r#"cd "$1" && mkdir -p a b/c && touch -d @1000 a && touch -d @2000 b/c"#, &[&mount.path()])?.ok()?;
        exchange(mount.path(), "a", "b/c").at(mount.path())?;
        for (_, brick) in safe.members(0) {
            let mtimes = [stamp(&brick.join("b/c"))?[0], stamp(&brick.join("a"))?[0]];
            ensure!(mtimes == [1000, 2000], "{} has {mtimes:?}", brick.display());
        }
        mount.unmount()
    });
}

#[test]
fn a_second_rsync_finds_nothing_to_do() {
    case(&[Need::Root, Need::Fuse, Need::Program("rsync")], |case| {
        let safe = Copies::start(case, 3, 1)?;
        let source = safe.dir.join("source");
        for dir in (0..15).map(|n| source.join(format!("d{n}/sub"))) {
            fs::create_dir_all(&dir).at(&dir)?;
            (0..4).try_for_each(|n| fs::write(dir.join(format!("f{n}")), "text")).at(&dir)?;
        }
        let (first, second) = (safe.mount_with(1, "first", CACHED)?, safe.mount_with(2, "second", STRICT)?);
        let copy = r#"find "$1" -exec touch -d 2020-01-01 {} + && rsync -a "$1/" "$2/copy/""#;
        shell(copy, &[&source, &first.path()])?.ok()?;
        wait_finished(&safe)?;
        let left = shell(r#"rsync -ani "$1/" "$2/copy/""#, &[&source, &second.path()])?.ok()?;
        ensure!(left.is_empty(), "{left}");
        Ok(())
    });
}
