//! Disks that are full or nearly full: `min-free-disk`, moves whose destination has no room, and truncations.

use crate::pool::{PATIENCE, Pool, make_files, with};
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT};
use brickfs_tests::nodes::VOLUME;
use brickfs_tests::scrub::Scrub;
use brickfs_tests::site::errno;
use brickfs_tests::tree::{Detail, Tree};
use std::fs;
use std::os::unix::fs::FileExt as _;

#[test]
fn a_nearly_full_set_takes_no_new_files_while_another_has_room() {
    case(MOUNT, |case| {
        let pool = Pool::on_small_disks(case, 2, &[128, 128])?;
        let mount = pool.mount("m")?;
        let mut batches = 0;
        // Returns how many of 50 new files have gone to set 0.
        let mut create_batch = || -> anyhow::Result<usize> {
            let before = pool.files_on(0)?.len();
            make_files(mount.path(), &format!("batch-{batches}"), 50, 10)?;
            batches += 1;
            Ok(pool.files_on(0)?.len() - before)
        };
        ensure!(create_batch()? > 0);
        pool.fill_disk(0, 10 << 10)?;
        // A brick measures its free space only now and then.
        eventually_ok("the nearly full set is avoided", PATIENCE, || {
            ensure!(create_batch()? == 0);
            Ok(())
        })?;
        ensure!(create_batch()? == 0);
        pool.volume("set", &["min-free-disk", "2%"])?.ok()?;
        ensure!(create_batch()? > 0, "the set is avoided although it has more than min-free-disk");
        pool.volume("set", &["min-free-disk", "100%"])?.ok()?;
        create_batch()?;
        let tree = Tree::of(pool.mount("second")?.path(), Detail::Contents)?;
        ensure!(tree.0.len() == batches * 61, "{} names after {batches} batches", tree.0.len());
        pool.check_bricks(batches * 50)
    });
}

#[test]
fn a_full_new_disk_is_refused_and_nothing_is_left_of_the_other_bricks() {
    case(MOUNT, |case| {
        let mut pool = Pool::on_small_disks(case, 1, &[64, 64, 64])?;
        let filler = pool.fill_disk(2, 100)?;
        pool.must_refuse("add-brick", &with(&[pool.bricks(1), pool.bricks(2)].concat(), &[]), "is full")?;
        ensure!(!pool.path(1, 0).exists() && !pool.path(2, 0).exists());
        fs::remove_file(&filler).at(&filler)?;
        pool.add_set().map(drop)
    });
}

#[test]
fn a_rebalance_skips_what_does_not_fit_and_says_why() {
    case(MOUNT, |case| {
        let mut pool = Pool::on_small_disks(case, 1, &[128, 128])?;
        let mount = pool.mount("m")?;
        make_files(mount.path(), "files", 60, 500_000)?;
        let tree = Tree::of(mount.path(), Detail::Everything)?;
        pool.add_set()?;
        let filler = pool.fill_disk(1, 3 << 10)?;
        ensure!(pool.json("rebalance", &["plan"])?["fits"] == false);
        ensure!(pool.volume("rebalance", &["plan"])?.ok()?.contains("would not fit"));
        let status = pool.rebalance()?;
        let (path, reason) = (status["skipped"][0]["path"].as_str(), status["skipped"][0]["reason"].as_str());
        let (path, reason) = (path.unwrap_or_default(), reason.unwrap_or_default());
        ensure!(path.contains("/file-") && (reason.contains("full") || reason.contains("space")), "{status:#}");
        ensure!(pool.volume("rebalance", &["status"])?.ok()?.contains(&format!("{path}: {reason}")));
        tree.must_equal(&Tree::of(mount.path(), Detail::Everything)?)?;

        fs::remove_file(&filler).at(&filler)?;
        pool.check_bricks(60)?;
        let status = pool.rebalance()?;
        ensure!(
            status["skipped_count"] == 0 && pool.json("rebalance", &["plan"])?["to_move"]["files"] == 0,
            "{status:#}"
        );
        tree.must_equal(&Tree::of(mount.path(), Detail::Everything)?)
    });
}

#[test]
fn a_removal_is_refused_if_the_data_would_not_fit_and_fails_if_the_room_goes_away() {
    case(MOUNT, |case| {
        let mut pool = Pool::on_small_disks(case, 2, &[128, 128])?;
        let (mount, leaving) = (pool.mount_with("m", &[])?, pool.bricks(0));
        make_files(mount.path(), "files", 1000, 60_000)?;
        let tree = pool.tree()?;
        let filler = pool.fill_disk(1, 15 << 10)?;
        ensure!(pool.remove(0, "plan")?["fits"] == false);
        pool.must_refuse("remove-brick", &with(&leaving, &["start"]), "would not fit")?;
        fs::remove_file(&filler).at(&filler)?;
        ensure!(pool.remove(0, "plan")?["fits"] == true);
        let filler = pool.fill_disk(1, 70 << 10)?;
        pool.volume("set", &["reserve", "50%"])?.ok()?;
        pool.must_refuse("remove-brick", &with(&leaving, &["start"]), "would not fit")?;

        pool.volume("reset", &["reserve"])?.ok()?;
        pool.throttle("lazy")?;
        pool.remove(0, "start")?;
        pool.volume("set", &["reserve", "50%"])?.ok()?;
        pool.throttle("aggressive")?;
        let status = pool.wait_for_end("failed")?;
        ensure!(status["skipped_count"].as_u64() > Some(0), "{status:#}");
        ensure!(pool.volume("remove-brick", &with(&leaving, &["status", "--watch"]))?.code == Some(1));
        pool.must_refuse("remove-brick", &with(&leaving, &["commit"]), "have not been drained")?;
        tree.must_equal(&pool.tree()?)?;

        pool.volume("reset", &["reserve"])?.ok()?;
        fs::remove_file(&filler).at(&filler)?;
        pool.drain_and_commit(0)?;
        tree.must_equal(&pool.tree()?)?;
        pool.check_bricks(1000)
    });
}

#[test]
fn a_write_that_only_close_can_report_is_logged() {
    case(MOUNT, |case| {
        let pool = Pool::start(case, 1, 1, 1)?;
        let mount = pool.mount("m")?;
        let path = mount.path().join("file");
        let file = fs::File::create(&path).at(&path)?;
        // The write is buffered and fails with EFBIG. Dropping the file ignores the result of close, as a shell does.
        file.write_all_at(b"x", 1 << 50).at(&path)?;
        drop(file);
        ensure!(mount.log().contains("written data is lost"), "{}", mount.log());
        mount.unmount()
    });
}

/// XFS has to copy a shared block before it can clear the part behind the new end of the file.
#[test]
fn a_truncation_inside_a_block_of_a_snapshot_needs_the_ballast_of_a_full_xfs() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "disk-0", Kind::Xfs, 320)?;
        let pool = Pool::start_in(dir, 1, 1, (1, 1))?;
        let (mount, scrub) = (pool.mount("m")?, Scrub::new(pool.nodes.socket(1), VOLUME));
        let (path, content) = (mount.path().join("file"), vec![1; 16 << 12]);
        let truncate = |size: usize| fs::File::options().write(true).open(&path)?.set_len(size as u64);
        fs::write(&path, &content).at(&path)?;
        scrub.wait_covered()?;
        pool.snapshot("create", &["s"])?.ok()?;
        let mut size = content.len();
        let mut shorten_on_full_disk = || -> anyhow::Result<_> {
            disk.fill()?;
            let error = errno(truncate(size - 5_000));
            size -= if error.is_none() { 5_000 } else { 0 };
            ensure!(fs::read(&path).at(&path)? == content[..size], "the file is wrong after {error:?}");
            Ok(error)
        };
        ensure!(shorten_on_full_disk()?.is_none(), "the ballast has not paid for the copy");
        // The other program takes the ballast, and any blocks that XFS has given back meanwhile.
        let error = (0..8).find_map(|_| shorten_on_full_disk().transpose()).transpose()?;
        ensure!(error == Some(libc::ENOSPC), "{error:?}");
        truncate(2 << 12).at(&path)?;
        fs::remove_file(disk.fill()?)?;
        disk.sync()?;
        truncate(5_000).at(&path)?;
        ensure!(fs::read(&path).at(&path)? == content[..5_000]);
        pool.wait_healthy()?;
        scrub.must_find_nothing().and(mount.unmount())
    });
}
