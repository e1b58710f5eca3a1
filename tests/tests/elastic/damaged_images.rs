//! Reads, scrubs and repairs of snapshots whose images are damaged.

use crate::pool::{PATIENCE, Pool};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::VOLUME;
use brickfs_tests::run::shell;
use brickfs_tests::scrub::{Scrub, flip, total};
use brickfs_tests::site::errno;
use std::fs;
use std::path::PathBuf;

const DISKS: [Need; 5] = [Need::Root, Need::Fuse, Need::Loop, Need::Program("mkfs.xfs"), Need::Program("mkfs.btrfs")];
const FILE: &str = "dir/file";
/// Large enough for a page of checksums, and not a whole number of pieces.
const BYTES: u64 = 1_000_001;

fn content() -> Vec<u8> {
    (0..BYTES).map(|at| (at % 251) as u8).collect()
}

/// A volume of two replicas with snapshots of `FILE`, which are named `s0`, `s1` and so on.
struct History {
    pool: Pool,
    scrub: Scrub,
}

impl History {
    fn make(case: &Case, kind: Kind, stripe: usize, snapshots: usize) -> anyhow::Result<History> {
        let dir = case.in_memory()?;
        LoopFs::make(&dir, "disk-0", kind, 2_048)?;
        let pool = Pool::start_in(dir, 3, 1, (stripe, 2))?;
        let (mount, scrub) = (pool.mount("mount")?, Scrub::new(pool.nodes.socket(1), VOLUME));
        scrub.wait_covered()?;
        fs::create_dir(mount.path().join("dir"))?;
        fs::write(mount.path().join(FILE), content())?;
        (0..snapshots).try_for_each(|nth| pool.snapshot("create", &[&format!("s{nth}")])?.ok().map(drop))?;
        fs::remove_file(mount.path().join(FILE))?;
        mount.unmount().map(|()| History { pool, scrub })
    }

    fn image(&self, member: usize, snapshot: usize) -> anyhow::Result<PathBuf> {
        let all = shell(r#"ls -d "$1"/.brickfs/snapshots/[0-9]*"#, &[&self.pool.path(0, member)])?.ok()?;
        all.lines().nth(snapshot).map(PathBuf::from).context("no such image")
    }

    fn rot(&self, member: usize, snapshot: usize, offset: u64) -> anyhow::Result<()> {
        let path = self.image(member, snapshot)?.join(FILE);
        flip(&path, offset)?;
        Ok(fs::File::open(path)?.sync_all()?)
    }

    fn is_intact(&self, member: usize, snapshot: usize) -> bool {
        self.image(member, snapshot).is_ok_and(|image| fs::read(image.join(FILE)).is_ok_and(|it| it == content()))
    }

    /// Whether the snapshot has the right data, or the error of reading it.
    fn read(&self, snapshot: usize) -> anyhow::Result<std::io::Result<bool>> {
        let mount = self.pool.mount_snapshot(&format!("s{snapshot}"))?;
        let read = fs::read(mount.path().join(FILE)).map(|data| data == content());
        mount.unmount().map(|()| read)
    }

    /// Runs a scrub that must leave no damage, and returns the bytes that it has read in images.
    fn scrub(&self) -> anyhow::Result<u64> {
        let status = self.scrub.pass()?;
        ensure!(status["snapshot_damage_count"] == 0, "{status:#}");
        Ok(total(&status, "/snapshot_bytes"))
    }
}

#[test]
fn images_that_are_damaged_in_different_places_are_read_and_repaired() {
    for kind in [Kind::Xfs, Kind::Btrfs] {
        case(&DISKS, |case| {
            let history = History::make(case, kind, 1, 3)?;
            let modified = || anyhow::Ok(fs::metadata(history.image(0, 1)?.join(FILE))?.modified()?);
            let before = modified()?;
            for snapshot in 0..2 {
                history.rot(0, snapshot, BYTES - 1).and(history.rot(1, snapshot, BYTES - 5_000))?;
            }
            ensure!(history.read(0)??);
            let is_repaired = |member| history.is_intact(member, 0) && history.is_intact(member, 1);
            eventually("the read leads to a repair of both snapshots", PATIENCE, || (0..2).any(is_repaired))?;

            let read = history.scrub()?;
            ensure!((2 * BYTES..2 * BYTES + 100_000).contains(&read), "the two bricks have read {read} bytes");
            ensure!((0..2).all(is_repaired));
            ensure!(modified()? == before);

            history.pool.volume("stop", &[])?.ok()?;
            history.rot(0, 2, 0).and(history.rot(1, 2, 5_000))?;
            ensure!(history.read(2)??);
            Ok(())
        });
    }
}

#[test]
fn lost_checksums_of_an_image_come_from_another_and_never_from_its_data() {
    case(&DISKS, |case| {
        let losses = ["truncate -s 20 ledger/*.rows", "truncate -s 20 ledger/??/*", "rm -r ledger"];
        let history = History::make(case, Kind::Xfs, 1, losses.len() + 1)?;
        let lose = |member, snapshot, how: &str| {
            shell(&format!(r#"cd "$1/.brickfs" && {how}"#), &[&history.image(member, snapshot)?])?.ok()?;
            history.rot(member, snapshot, 777_777)
        };
        // The second round has only the checksums that the first has restored.
        for member in 0..2 {
            for (snapshot, how) in losses.iter().enumerate() {
                lose(member, snapshot, how)?;
                ensure!(history.read(snapshot)??, "after {how}");
            }
            history.scrub()?;
            ensure!((0..losses.len()).all(|snapshot| history.is_intact(member, snapshot)));
        }
        (0..2).try_for_each(|member| lose(member, losses.len(), "rm ledger/header-* ledger/*.rows"))?;
        ensure!(errno(history.read(losses.len())?) == Some(libc::EIO));
        Ok(())
    });
}

#[test]
fn the_repair_of_a_live_file_reaches_its_images_and_a_missing_file_is_healed() {
    case(&DISKS, |case| {
        let history = History::make(case, Kind::Xfs, 1, 0)?;
        let (pool, mount) = (&history.pool, history.pool.mount("mount")?);
        fs::write(mount.path().join(FILE), content())?;
        (0..2).try_for_each(|member| flip(&pool.path(0, member).join(FILE), 5_000 * member as u64))?;
        let unnamed =
            fs::write(mount.path().join("open"), "data").and_then(|()| fs::File::open(mount.path().join("open")))?;
        fs::remove_file(mount.path().join("open"))?;
        ["s0", "s1"].iter().try_for_each(|name| pool.snapshot("create", &[name])?.ok().map(drop))?;
        drop(unnamed);
        mount.unmount().and(pool.tree())?;
        eventually("all images are repaired", PATIENCE, || (0..4).all(|nth| history.is_intact(nth / 2, nth % 2)))?;
        ensure!(history.read(1)??);

        shell(r#"find "$1" -samefile "$1/$2" -delete"#, &[&history.image(1, 0)?, &FILE])?.ok()?;
        history.scrub()?;
        eventually("the image is healed", PATIENCE, || history.is_intact(1, 0) && history.is_intact(1, 1))?;
        pool.wait_healthy()
    });
}

#[test]
fn damage_without_a_good_image_is_reported_by_snapshot_and_path() {
    case(&DISKS, |case| {
        let mut history = History::make(case, Kind::Btrfs, 2, 2)?;
        for member in 0..4 {
            let parts = shell(r#"find "$1" -name '*.p' -type f"#, &[&history.image(member, 1)?])?.ok()?;
            parts.lines().try_for_each(|part| flip(part.as_ref(), 0))?;
        }
        let scrubbed = history.pool.volume("scrub", &["start", "--watch"])?;
        let line = "snapshot 's1': /dir/file: bytes 65536-69631 (no good image)";
        ensure!(scrubbed.stdout.contains(line) && !scrubbed.stdout.contains("'s0'"), "{}", scrubbed.stdout);
        ensure!(errno(history.read(1)?) == Some(libc::EIO) && history.read(0)??);

        let nodes = &mut history.pool.nodes;
        (1..=3).try_for_each(|node| nodes.kill(node).and_then(|()| nodes.start(node)))?;
        history
            .scrub
            .wait("the damage is still known", |status| status["problems"][0]["cause"] == "corrupt-snapshot")?;
        history.pool.snapshot("delete", &["s1"])?.ok()?;
        history.pool.wait_healthy()
    });
}

/// Damages `FILE` on both bricks. It has its name in `s0`, and is deleted but still open in `s1`.
fn damage_a_deleted_file(case: &Case) -> anyhow::Result<History> {
    let history = History::make(case, Kind::Xfs, 1, 0)?;
    let (pool, mount) = (&history.pool, history.pool.mount("mount")?);
    let path = mount.path().join(FILE);
    fs::write(&path, content())?;
    let open = fs::File::open(&path)?;
    open.sync_all()?;
    (0..2).try_for_each(|member| flip(&pool.path(0, member).join(FILE), 0))?;
    pool.snapshot("create", &["s0"])?.ok()?;
    fs::remove_file(&path)?;
    pool.snapshot("create", &["s1"])?.ok()?;
    drop(open);
    mount.unmount().map(|()| history)
}

#[test]
fn damage_in_a_file_that_was_deleted_while_open_is_reported_only_where_it_has_a_name() {
    case(&DISKS, |case| {
        let pool = damage_a_deleted_file(case)?.pool;
        let report = pool.volume("scrub", &["start", "--watch"])?.stdout;
        ensure!(report.contains("snapshot 's0': /dir/file"), "{report}");
        pool.snapshot("delete", &["s0"])?.ok()?;
        pool.wait_healthy()
    });
}

/// After a read, unlike in a scrub, the bricks try their repairs one after the other.
#[test]
fn bricks_do_not_keep_reporting_the_damage_of_a_deleted_file_to_each_other() {
    case(&DISKS, |case| {
        let history = damage_a_deleted_file(case)?;
        ensure!(errno(history.read(0)?) == Some(libc::EIO));
        history.scrub.wait("both bricks have tried to repair the named file", |status| {
            let damage = status["snapshot_damage"].as_array().into_iter().flatten();
            damage.filter(|damage| damage["path"] == "/dir/file").count() == 2
        })?;
        history.pool.snapshot("delete", &["s0"])?.ok()?;
        history.pool.wait_healthy()
    });
}
