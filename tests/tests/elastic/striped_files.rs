//! The parts of striped files follow their files when stripe groups are added and removed.

use crate::pool::{Pool, make_files};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::needs::MOUNT;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;

const FILES: usize = 24;

/// The groups that hold files. Each file must have its parts on the two sets of its own group.
fn groups_in_use(pool: &Pool) -> anyhow::Result<BTreeSet<u64>> {
    let group_of = |number: usize| {
        let location = pool.json("locate", &[&format!("large/dir-{}/file-{number}", number % 10)])?;
        let set = |piece: usize| location["pieces"][piece]["set"].as_u64().context("a piece is missing");
        ensure!(set(1)? == set(0)? ^ 1 && set(2)? == set(0)?, "{location:#}");
        Ok(set(0)? / 2)
    };
    (0..FILES).map(group_of).collect()
}

#[test]
fn parts_move_to_the_group_of_their_file_also_while_it_is_open() {
    case(MOUNT, |case| {
        let mut pool = Pool::start_striped(case, 3, 1, (2, 1))?;
        let mount = pool.mount("m")?;
        make_files(mount.path(), "large", FILES, 300_000)?;
        let (before, log) = (pool.tree()?, mount.path().join("large/dir-0/file-0"));
        let (mut expected, mut open) = (std::fs::read(&log)?, File::options().append(true).open(&log)?);
        pool.add_set()?;
        pool.rebalance()?;
        ensure!(groups_in_use(&pool)? == BTreeSet::from([0, 1]));
        pool.drain_and_commit(0)?;
        ensure!(groups_in_use(&pool)? == BTreeSet::from([1]));
        pool.tree()?.must_equal(&before)?;
        open.write_all(&[7; 100_000])?;
        expected.extend([7; 100_000]);
        ensure!(std::fs::read(&log)? == expected);
        drop(open);
        mount.unmount()?;
        pool.check_bricks(FILES)
    });
}
