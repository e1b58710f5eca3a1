//! New bricks get the images of existing snapshots.

use crate::pool::{PATIENCE, Pool, make_files};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;

const DISKS: [Need; 5] = [Need::Root, Need::Fuse, Need::Loop, Need::Program("mkfs.xfs"), Need::Program("mkfs.btrfs")];
const LARGE_BYTES: u64 = 24 << 20;

fn copies(pool: &Pool) -> anyhow::Result<Vec<u64>> {
    let list: Value = serde_json::from_str(&pool.snapshot("list", &["-o", "json"])?.ok()?)?;
    Ok(list["snapshots"].as_array().context("no snapshots")?.iter().filter_map(|it| it["copies"].as_u64()).collect())
}

fn contents(pool: &Pool, snapshot: &str) -> anyhow::Result<Tree> {
    let frozen = pool.mount_snapshot(snapshot)?;
    let tree = Tree::of(frozen.path(), Detail::Contents)?;
    frozen.unmount().map(|()| tree)
}

/// The space that all versions of the file `large` take on a brick.
fn space_of_large(brick: &Path) -> anyhow::Result<u64> {
    let script = r#"PATH=$PATH:/usr/sbin; filefrag -sv -b4096 "$1"/large "$1"/.brickfs/snapshots/[0-9]*/large |
        awk -F'[ :.]+' '/^ +[0-9]+:/ { for (b = $5; b <= $6; b++) if (!seen[b]++) n++ } END { print n }'"#;
    Ok(shell(script, &[&brick])?.ok()?.trim().parse::<u64>()? * 4096)
}

fn bytes_read(pool: &Pool, node: usize) -> anyhow::Result<u64> {
    let io = fs::read_to_string(format!("/proc/{}/io", pool.nodes.process(node)?.pid()))?;
    Ok(io.split_whitespace().nth(1).context("no rchar")?.parse()?)
}

fn reset_both_bricks(kind: Kind) {
    case(&DISKS, |case| {
        let dir = case.in_memory()?;
        LoopFs::make(&dir, "disk-0", kind, 2_048)?;
        let mut pool = Pool::start_in(dir, 3, 1, (1, 2))?;
        let mount = pool.mount_with("mount", &[])?;
        make_files(mount.path(), "small", 12, 5_000)?;
        let script = r#"cd "$1" && head -c "$2" /dev/urandom > large && fallocate -l 8M reserved"#;
        shell(script, &[&mount.path(), &LARGE_BYTES.to_string()])?.ok()?;
        let expected = Tree::of(mount.path(), Detail::Contents)?;
        for nth in 0..3 {
            pool.snapshot("create", &[&format!("s{nth}")])?.ok()?;
            fs::File::options().write(true).open(mount.path().join("large"))?.write_all_at(b"new", nth * 5_000_000)?;
        }
        fs::remove_dir_all(mount.path().join("small/dir-0"))?;
        mount.unmount()?;
        for member in 0..2 {
            pool.volume("reset-brick", &[&pool.bricks(0)[member], "--no-compare"])?.ok()?;
            ensure!(copies(&pool)? == [2; 3], "the command has not waited for the images");
            pool.wait_healthy()?;
            let space = space_of_large(&pool.path(0, member))?;
            ensure!((LARGE_BYTES..LARGE_BYTES + (1 << 20)).contains(&space), "four versions take {space} bytes");
        }

        let script =
            r#"for image in "$1"/.brickfs/snapshots/*; do mv "$image" "$1/../lost" && echo "$image"; break; done"#;
        let (before, image) = (bytes_read(&pool, 2)?, shell(script, &[&pool.path(0, 0)])?.ok()?);
        eventually("the lost image is back", PATIENCE, || Path::new(image.trim()).exists())?;
        let read = bytes_read(&pool, 2)? - before;
        ensure!(read < LARGE_BYTES, "the source has read {read} bytes, most of which are unchanged");
        pool.wait_healthy()?;
        expected.must_equal(&contents(&pool, "s0")?)?;

        pool.volume("stop", &[])?.ok()?;
        pool.snapshot("restore", &["s0"])?.ok()?;
        pool.volume("start", &[])?.ok()?;
        let mount = pool.mount_with("mount", &[])?;
        expected.must_equal(&Tree::of(mount.path(), Detail::Contents)?).and(mount.unmount())?;
        ensure!(fs::metadata(pool.path(0, 0).join("reserved"))?.blocks() * 512 >= 8 << 20, "the reservation is lost");
        pool.nodes.stop(2)?;
        ensure!(copies(&pool)? == [1; 3], "the images on a stopped node count");
        Ok(())
    });
}

#[test]
fn snapshots_outlast_the_reset_of_both_bricks_and_share_their_data_on_xfs() {
    reset_both_bricks(Kind::Xfs);
}

#[test]
fn soak_snapshots_outlast_the_reset_of_both_bricks_and_share_their_data_on_btrfs() {
    reset_both_bricks(Kind::Btrfs);
}

#[test]
fn a_working_brick_is_replaced_only_once_the_new_one_has_room_for_its_images() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 3, 1, 2)?;
        let (mount, disk) = (pool.mount("mount")?, pool.dir.join("small"));
        fs::write(mount.path().join("deleted"), vec![7; LARGE_BYTES as usize])?;
        let expected = Tree::of(mount.path(), Detail::Contents)?;
        pool.snapshot("create", &["s", "--copy"])?.ok()?;
        fs::remove_file(mount.path().join("deleted"))?;
        shell(r#"mkdir "$1" && mount -t tmpfs -o size=40m tmpfs "$1""#, &[&disk])?.ok()?;
        let (old, new) = (&pool.bricks(0)[0], brick_on(3, &disk.join("new")));
        pool.volume("replace-brick", &[old, &new, "--force", "--no-wait"])?.ok()?;
        eventually_ok("the job says what it lacks", PATIENCE, || {
            let jobs = pool.volume("jobs", &[])?.ok()?;
            (jobs.contains("image-heal") && jobs.contains("free space, or delete snapshots"))
                .then_some(())
                .context(jobs)
        })?;
        let status = pool.volume("status", &[])?.stdout;
        ensure!(
            status.contains("no image of snapshot 's'") && pool.volume("info", &[])?.ok()?.contains(old),
            "{status}"
        );
        // The unfinished image has given its space back.
        fs::write(mount.path().join("live"), vec![1; 16 << 20])?;

        shell(r#"mount -o remount,size=200m "$1""#, &[&disk])?.ok()?;
        pool.wait_healthy()?;
        ensure!(copies(&pool)? == [2] && !pool.volume("info", &[])?.ok()?.contains(old));
        expected.must_equal(&contents(&pool, "s")?).and(mount.unmount())
    });
}
