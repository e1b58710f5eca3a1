//! pjdfstest and fsx while sets are added, rebalanced and drained under them.

use crate::pool::{Pool, make_files, moved};
use anyhow::ensure;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::fsx::Load;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::pjdfstest::{Part, Suite, TESTS_WITHOUT_REMOUNT_MIN};
use brickfs_tests::tree::{Detail, Tree};
use serde_json::Value;
use std::cell::Cell;
use std::path::Path;
use std::thread;

/// Files beside the workload's own, which keep every run busy.
const BALLAST: usize = 300;

/// Waits for the end of a run, and returns how many files it had moved when `is_working` was last true.
fn follow(pool: &Pool, is_working: &dyn Fn() -> bool) -> anyhow::Result<u64> {
    let meanwhile = Cell::new(0);
    let has_ended = |status: &Value| {
        if is_working() {
            meanwhile.set(moved(status));
        }
        status["state"] != "running"
    };
    pool.wait_until("the run has ended", has_ended)?;
    pool.wait_for_end("completed")?;
    Ok(meanwhile.get())
}

/// Adds a set, rebalances and removes the oldest set, over and over. The first rebalance has been started.
fn resize_while(pool: &mut Pool, is_working: &dyn Fn() -> bool) -> anyhow::Result<u64> {
    let mut count = follow(pool, is_working)?;
    while is_working() {
        let oldest = pool.sets[0];
        pool.remove(oldest, "start")?;
        count += follow(pool, is_working)?;
        pool.commit(oldest)?;
        pool.add_set()?;
        pool.volume("rebalance", &["start"])?.ok()?;
        count += follow(pool, is_working)?;
    }
    Ok(count)
}

fn passes_while_files_move(
    case: &Case,
    replica: usize,
    workload: impl FnOnce(&Path, &Path) -> anyhow::Result<()> + Send,
) -> anyhow::Result<()> {
    let mut pool = Pool::start(case, 3, 2, replica)?;
    let (dir, mount) = (case.in_memory()?, pool.mount("m")?);
    make_files(mount.path(), "ballast", BALLAST, 2000)?;
    let ballast = Tree::of(&mount.path().join("ballast"), Detail::Everything)?;
    pool.add_set()?;
    pool.throttle("normal")?;
    let before = moved(&pool.json("rebalance", &["start"])?);
    let count = thread::scope(|scope| {
        let worker = scope.spawn(|| workload(&dir, mount.path()));
        let count = resize_while(&mut pool, &|| !worker.is_finished());
        // What the workload has met explains the rest.
        worker.join().expect("the workload has panicked")?;
        count
    })?;
    say(&format!("{}: replica {replica}: {count} files moved meanwhile", case.name()));
    ensure!(count > before, "no file moved while the workload ran");
    ballast.must_equal(&Tree::of(&mount.path().join("ballast"), Detail::Everything)?)?;
    let names = Tree::of(mount.path(), Detail::Contents)?.0.values().filter(|line| !line.starts_with('4')).count();
    mount.unmount()?;
    pool.check_bricks(names)
}

#[test]
fn soak_pjdfstest_passes_while_files_move() {
    case(MOUNT, |case| {
        [1, 2, 3].iter().try_for_each(|replica| {
            passes_while_files_move(case, *replica, |dir, mount| {
                let mut suite = Suite::default();
                suite.run(dir, mount, Part::All)?;
                suite.must_have_passed(TESTS_WITHOUT_REMOUNT_MIN).map(drop)
            })
        })
    });
}

#[test]
fn fsx_passes_while_files_move() {
    case(MOUNT, |case| {
        let (replicas, operations): (&[usize], u32) = if is_soak() { (&[1, 2, 3], 200_000) } else { (&[1], 4000) };
        let load = Load { file_mib: 8, seeds: 1, operations };
        replicas
            .iter()
            .try_for_each(|replica| passes_while_files_move(case, *replica, |dir, at| load.run(case, dir, at)))
    });
}
