//! Adoptions that are cut short. strace kills `brickd` before a chosen system call, and then the disk loses power.

use super::bench::{Bench, NEEDS, PATIENCE, VOLUME, census};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case, long_case, say};
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::BTRFS;
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::{program, shell};
use rand::RngExt as _;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Every call with which an adoption changes a tree.
const CALLS: [&str; 15] = [
    "lsetxattr",
    "lremovexattr",
    "fsetxattr",
    "mkdirat",
    "linkat",
    "symlinkat",
    "renameat",
    "renameat2",
    "unlinkat",
    "utimensat",
    "fchown",
    "fchmod",
    "fchmodat",
    "fallocate",
    "syncfs",
];

/// Where to stop: before a call with this number, counting only those on a path if one is given.
type Point<'a> = (&'a str, usize, Option<&'a Path>);

/// Makes strace send a signal to the first node at a point. Its trace follows on its standard error.
fn attach(bench: &Bench, (call, number, only): Point<'_>, signal: &str) -> anyhow::Result<Child> {
    let mut strace = Command::new("strace");
    strace.args(["-f", "-e", "status=none", "-p", &bench.nodes.process(1)?.pid().to_string()]);
    strace.args([format!("--trace={call}"), format!("--inject={call}:signal={signal}:when={number}")]);
    strace.args(only.map(|path| format!("--trace-path={}", path.display())));
    let (mut strace, mut said) = (strace.stderr(Stdio::piped()).spawn()?, String::new());
    BufReader::with_capacity(1, strace.stderr.as_mut().context("no pipe")?).read_line(&mut said)?;
    ensure!(said.contains("attached"), "{said}");
    Ok(strace)
}

fn spawn_adopt(bench: &Bench, tree: &Path) -> anyhow::Result<Child> {
    let mut adopt = Command::new(program("brickctl")?);
    adopt.arg("--socket").arg(bench.nodes.socket(1)).args(["-y", "volume", "adopt", VOLUME]);
    Ok(adopt.arg(brick_on(1, tree)).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?)
}

/// Runs an adoption up to a point. Returns false if it has finished without reaching that.
fn run_until(bench: &mut Bench, tree: &Path, point: Point<'_>) -> anyhow::Result<bool> {
    let (mut strace, mut adopt) = (attach(bench, point, "KILL")?, spawn_adopt(bench, tree)?);
    while adopt.try_wait()?.is_none() && !bench.nodes.process(1)?.has_ended_within(Duration::from_millis(20))? {}
    let has_finished = adopt.try_wait()?.is_some_and(|status| status.success());
    let is_killed = bench.nodes.process(1)?.has_ended_within(Duration::ZERO)?;
    for child in [&mut adopt, &mut strace] {
        child.kill()?;
        child.wait()?;
    }
    ensure!(has_finished || is_killed, "the adoption has failed: {}", bench.nodes.last_lines(1));
    if is_killed { bench.nodes.wait_ended(1) } else { bench.nodes.kill(1) }?;
    Ok(!has_finished)
}

/// With `keeps_journal`, the disk has every change up to this moment. Otherwise it has lost those since its last commit.
fn lose_power(bench: &mut Bench, keeps_journal: bool) -> anyhow::Result<()> {
    match keeps_journal {
        true => bench.disk.commit_and_lose_power()?,
        false => bench.disk.lose_power()?,
    }
    bench.disk.mount_again()?;
    bench.nodes.start(1)?;
    bench.nodes.wait_healthy()
}

/// Interrupts successive attempts to adopt one tree, once in each phase. The last leaves only the volume to be created.
pub fn in_each_phase(bench: &mut Bench, tree: &Path) -> anyhow::Result<()> {
    let own_dir = tree.join(".glusterfs");
    let mut points: Vec<Point<'_>> = vec![
        ("lsetxattr", 2, None), // after the mark
        ("mkdirat", 5, None),   // while .brickfs is created
        ("syncfs", 1, None),    // before the conversion
        ("renameat", 2, None),  // between two special files
        ("linkat", 30, None),   // between a file's record and its handle
    ];
    points.extend(own_dir.exists().then_some(("unlinkat", 3, Some(own_dir.as_path()))));
    points.extend([("syncfs", 2, None), ("syncfs", 3, None)]); // before and after `format`
    bench.disk.sync()?;
    for point in points {
        ensure!(run_until(bench, tree, point)?, "the adoption has not reached {point:?}");
        lose_power(bench, point.0 != "syncfs")?;
    }
    ensure!(tree.join(".brickfs/format").exists() && !own_dir.exists());
    Ok(())
}

/// Adopts a new copy of a tree for each point. `next` gives the number of the next call to try, after the last one.
pub fn before_calls(
    bench: &mut Bench,
    (calls, mut next): (&[&str], impl FnMut(usize) -> Option<usize>),
    new_tree: impl Fn(&Bench) -> anyhow::Result<(std::path::PathBuf, String)>,
) -> anyhow::Result<usize> {
    let mut losses = 0;
    for call in calls {
        let mut last = 0;
        while let Some(number) = next(last) {
            let (tree, before) = new_tree(bench)?;
            bench.disk.sync()?;
            let is_reached = run_until(bench, &tree, (call, number, None))?;
            lose_power(bench, true)?;
            let finish = || {
                bench.adopt(&tree, &[])?.ok()?;
                bench.volume(&["start"])?.ok()?;
                bench.must_serve(&before)?;
                bench.volume(&["stop"])?.ok()?;
                bench.volume(&["delete"])?.ok()?;
                shell(r#"rm -r "$1""#, &[&tree])?.ok()
            };
            finish().with_context(|| format!("after a power loss before {call} number {number}"))?;
            if !is_reached {
                break;
            }
            (last, losses) = (number, losses + 1);
        }
    }
    Ok(losses)
}

/// Every call of every kind.
pub fn all_calls() -> (&'static [&'static str], impl FnMut(usize) -> Option<usize>) {
    (&CALLS, |last: usize| Some(last + 1))
}

fn small_tree(bench: &Bench) -> anyhow::Result<(std::path::PathBuf, String)> {
    let tree = bench.filled("tree")?;
    let before = census(&tree)?;
    Ok((tree, before))
}

#[test]
fn a_power_loss_while_special_files_are_replaced_keeps_their_links_and_the_directories_times() {
    case(NEEDS, |case| {
        let (mut bench, mut rng) = (Bench::new(case, Kind::Xfs, 1)?, case.rng(0));
        let renames = before_calls(&mut bench, (&["renameat"], |last| (last < 3).then_some(last + 1)), small_tree)?;
        let sample = |last| (last == 0).then(|| rng.random_range(1..=4));
        let others = before_calls(&mut bench, (&["utimensat", "lremovexattr"], sample), small_tree)?;
        ensure!((renames, others) == (3, 2), "{renames} and {others} points were reached");
        Ok(())
    });
}

#[test]
fn an_adoption_resumes_after_power_losses_on_btrfs_and_ext4() {
    case(&[NEEDS, BTRFS].concat(), |case| {
        for kind in [Kind::Btrfs, Kind::Ext4] {
            let (calls, only_the_second) = (["linkat", "renameat", "syncfs"], |last| (last == 0).then_some(2));
            let losses = before_calls(&mut Bench::new(case, kind, 1)?, (&calls, only_the_second), small_tree)?;
            ensure!(losses == calls.len(), "{kind:?}: only {losses} points were reached");
        }
        Ok(())
    });
}

fn before_every_call(case: &Case, kind: Kind) -> anyhow::Result<()> {
    let losses = before_calls(&mut Bench::new(case, kind, 1)?, all_calls(), small_tree)?;
    say(&format!("{kind:?}: {losses} power losses"));
    ensure!(losses > 60, "only {losses} calls were found");
    Ok(())
}

#[test]
fn soak_an_adoption_resumes_after_a_power_loss_before_any_call() {
    long_case(&[NEEDS, BTRFS].concat(), None, Duration::from_secs(1800), |case| {
        [Kind::Xfs, Kind::Btrfs, Kind::Ext4].into_iter().try_for_each(|kind| before_every_call(case, kind))
    });
}

#[test]
fn changes_between_two_attempts_are_adopted_too() {
    case(NEEDS, |case| {
        let mut bench = Bench::new(case, Kind::Xfs, 1)?;
        let tree = bench.filled("tree")?;
        ensure!(run_until(&mut bench, &tree, ("syncfs", 2, None))?);
        lose_power(&mut bench, true)?;
        // The copy has the record of its original.
        let change =
            r#"cd "$1"; cp -a odd/data copy; echo more >>copy; mv odd/empty moved; rm odd/sparse; echo new >new"#;
        shell(change, &[&tree])?.ok()?;
        bench.adopt(&tree, &[])?.ok()?;
        bench.volume(&["start"])?.ok()?;
        let mount = bench.mount()?;
        let look = r#"cd "$1"; tail -qn1 odd/data copy new; stat -c %h copy odd/data moved odd; ls odd/sparse 2>/dev/null || echo gone"#;
        let found = shell(look, &[&mount.path()])?.ok()?;
        ensure!(found == "30000\nmore\nnew\n1\n2\n2\n3\ngone\n", "{found}");
        let stale = shell(r#"find "$1/.brickfs/handles" -type f -links 1"#, &[&tree])?.ok()?;
        ensure!(stale.is_empty(), "deleted files are kept: {stale}");
        Ok(())
    });
}

/// Starts an adoption, and returns when it has reached a call, where `brickd` is stopped.
fn pause_at(bench: &Bench, tree: &Path, call: &str) -> anyhow::Result<Child> {
    let mut strace = attach(bench, (call, 1, None), "STOP")?;
    let adopt = spawn_adopt(bench, tree)?;
    let said = BufReader::new(strace.stderr.take().context("no pipe")?).lines();
    ensure!(said.map_while(Result::ok).any(|line| line.contains("stopped by SIGSTOP")), "{call} was not reached");
    strace.kill()?;
    strace.wait()?;
    Ok(adopt)
}

#[test]
fn a_file_that_appears_behind_the_conversion_fails_it() {
    case(NEEDS, |case| {
        let bench = Bench::new(case, Kind::Xfs, 1)?;
        let tree = bench.filled("tree")?;
        // The root has been listed by then.
        let adopt = pause_at(&bench, &tree, "renameat")?;
        shell(r#"echo late >"$1/late""#, &[&tree])?.ok()?;
        bench.nodes.resume(1)?;
        let said = String::from_utf8(adopt.wait_with_output()?.stderr)?;
        ensure!(said.contains("during the conversion"), "{said}");
        bench.adopt(&tree, &[])?.ok()?;
        bench.volume(&["start"])?.ok()?;
        ensure!(std::fs::read(bench.mount()?.path().join("late"))? == b"late\n");
        Ok(())
    });
}

#[test]
fn an_interrupted_command_stops_the_check_but_not_the_conversion() {
    case(NEEDS, |case| {
        let bench = Bench::new(case, Kind::Xfs, 1)?;
        let tree = bench.filled("tree")?;
        for (call, end) in [("llistxattr", "an interrupted check has ended"), ("renameat", "phase=Adopted")] {
            ensure!(!tree.join(".brickfs").exists());
            let mut adopt = pause_at(&bench, &tree, call)?;
            adopt.kill()?;
            adopt.wait()?;
            bench.nodes.resume(1)?;
            eventually(end, PATIENCE, || bench.nodes.log(1).contains(end))?;
        }
        bench.volume(&["start"])?.ok().map(drop)
    });
}
