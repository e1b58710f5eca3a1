//! The harness ends a failed test promptly, reports its check and cleans up, whatever the test is stuck in.

use crate::restarts::one_brick;
use anyhow::{Context as _, bail, ensure};
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{HANGING_DISK, MOUNT};
use brickfs_tests::process::{Process, find_processes};
use brickfs_tests::{kernel_mounts, scratch, watchdog};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

const SCENARIO_VARIABLE: &str = "BRICKFS_TEST_FAILURE";
const CHECK: &str = "the planted check";
/// The watchdog needs 25 s at most. The rest is for starting and clearing a cluster on a busy machine.
const ENDS_WITHIN: Duration = Duration::from_secs(50);

fn fail(case: &Case, scenario: &str) -> anyhow::Result<()> {
    let dir = case.in_memory()?;
    say(&format!("directory: {}", dir.display()));
    let (cluster, mount) = one_brick(&dir, "timeout=0")?;
    let path = mount.path().join("file");
    match scenario {
        "panic" => {
            let mut file = File::create(&path)?;
            file.write_all(b"first").and_then(|()| file.sync_all())?;
            cluster.brickd()?.signal(Signal::STOP)?;
            file.write_all(b"queued")?;
            panic!("{CHECK}")
        }
        "error" => {
            let _file = File::create(&path)?;
            mount.process()?.signal(Signal::STOP)?;
            bail!(CHECK)
        }
        "wait" => thread::scope(|scope| {
            cluster.brickd()?.signal(Signal::STOP)?;
            let writer = scope.spawn(|| fs::write(&path, "text"));
            let waited = eventually(CHECK, Duration::from_millis(100), || writer.is_finished());
            waited.and(writer.join().map(drop).ok().context("the writer has panicked"))
        }),
        "frozen" => {
            let disk = LoopFs::make(&dir, "disk", Kind::Ext4, 16)?;
            let _frozen = disk.freeze()?;
            watchdog::scope(|scope| {
                scope.spawn(|| fs::write(disk.path().join("file"), "text"));
                bail!(CHECK)
            })
        }
        _ => watchdog::scope(|scope| {
            scope.spawn(|| {
                loop {
                    thread::park();
                }
            });
            bail!(CHECK)
        }),
    }
}

#[test]
#[ignore = "not a test: the child process of another test"]
fn failing_test() {
    case(MOUNT, |case| fail(case, &std::env::var(SCENARIO_VARIABLE)?));
}

/// Runs the scenario as a test in another process.
fn must_end(case: &Case, scenario: &str) -> anyhow::Result<()> {
    let log = case.in_memory()?.join("child.log");
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["--ignored", "--exact", "--nocapture", "failed_checks::failing_test"]);
    command.env(SCENARIO_VARIABLE, scenario).env_remove("SOAK").env_remove("BRICKFS_KEEP");
    let output = File::create(&log)?;
    let mut child = command.stdout(output.try_clone()?).stderr(output).spawn()?;
    let has_ended = Process::open(child.id())?.has_ended_within(ENDS_WITHIN)?;
    let said = fs::read_to_string(&log)?;
    let dir = Path::new(said.lines().find_map(|line| line.split_once("directory: ")).context(said.clone())?.1);
    if !has_ended {
        // A process that waits for a frozen disk could not be killed.
        scratch::release(&[dir.to_owned()]);
        child.kill()?;
        bail!("{scenario}: the failed test has not ended: {said}");
    }
    let status = child.wait()?;
    ensure!(status.code() == Some(101) && said.contains("HANGS"), "{scenario}: {status}: {said}");
    ensure!(said.contains(CHECK) && said.contains("BRICKFS_SEED="), "{scenario}: {said}");
    ensure!(!dir.exists() && !kernel_mounts::all().iter().any(|mount| mount.point.starts_with(dir)), "{said}");
    ensure!(["brickd", "brickfs"].iter().all(|program| find_processes(program, dir).is_empty()), "{said}");
    Ok(())
}

/// The scenarios only wait, so they run side by side.
#[test]
fn a_failed_test_ends_although_its_files_and_threads_are_stuck() {
    case(HANGING_DISK, |case| {
        thread::scope(|scope| {
            let scenarios = ["panic", "error", "wait", "frozen", "endless thread"];
            let runs = scenarios.map(|scenario| scope.spawn(move || must_end(case, scenario)));
            runs.into_iter().try_for_each(|run| run.join().ok().context("a thread has panicked")?)
        })
    });
}
