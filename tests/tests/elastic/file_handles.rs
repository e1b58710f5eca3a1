//! File handles follow plain files, striped files and directories to other sets.

use crate::pool::{Pool, make_files, moved};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::file_handles::{Handle, TreeHandles};
use brickfs_tests::needs::MOUNT;
use brickfs_tests::site::errno;
use std::fs;

#[test]
fn handles_work_during_and_after_a_rebalance_and_the_removal_of_their_set() {
    case(MOUNT, |case| {
        let mut pool = Pool::start_striped(case, 2, 1, (2, 1))?;
        let warm = pool.mount_with("warm", &[])?;
        make_files(warm.path(), "plain", 30, 100)?;
        make_files(warm.path(), "striped", 10, 200_000)?;
        let path = warm.path().join("striped/dir-0/file-0");
        let deleted = Handle::of(&path)?;
        fs::remove_file(path)?;
        let handles = TreeHandles::of(warm.path())?;
        // The warm mount remembers old homes, and a new one has to search.
        let check_until_idle = |pool: &Pool| loop {
            let (status, cold) = (pool.status()?, pool.mount_with("cold", &[])?);
            for root in [cold.path(), warm.path()] {
                handles.check(root)?;
                ensure!(errno(deleted.open(root, libc::O_PATH)) == Some(libc::ESTALE));
            }
            cold.unmount()?;
            if status["state"] != "running" {
                return Ok(());
            }
        };
        check_until_idle(&pool)?;
        pool.add_set()?;
        pool.volume("rebalance", &["start"])?.ok()?;
        check_until_idle(&pool)?;
        ensure!(moved(&pool.wait_for_end("completed")?) > 0);
        pool.remove(0, "start")?;
        check_until_idle(&pool)?;
        pool.wait_for_end("completed")?;
        pool.commit(0)?;
        check_until_idle(&pool)
    });
}
