//! The progress that a run reports.

use crate::pool::{Pool, make_files, moved};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::needs::MOUNT;

#[test]
fn the_total_includes_every_set_from_the_first_moved_file_on() {
    case(MOUNT, |case| {
        let mut pool = Pool::start(case, 3, 3, 1)?;
        let mount = pool.mount_with("m", &[])?;
        make_files(mount.path(), "files", 600, 10)?;
        pool.add_set()?;
        let planned = pool.json("rebalance", &["plan"])?["to_move"]["files"].as_u64();
        let mut status = pool.json("rebalance", &["start"])?;
        while status["state"] == "running" {
            let total = status["left"]["files"].as_u64().map(|left| left + moved(&status));
            let is_counting = moved(&status) == 0 && status["note"].as_str().is_some_and(|it| it.contains("counted"));
            ensure!(is_counting || total == planned, "{planned:?} files were planned: {status:#}");
            status = pool.wait_until("the run advances", |next| *next != status)?;
        }
        ensure!(Some(moved(&status)) == planned, "{status:#}");
        Ok(())
    });
}
