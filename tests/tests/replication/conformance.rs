//! pjdfstest and fsx on volumes with two and three copies: while all members are there, while one is away, and while one
//! after the other is killed. Afterwards the members hold the same, as `heal check` says and as they lie on the disks.

use anyhow::ensure;
use brickfs_tests::bricks;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::fsx::Load;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::pjdfstest::{Part, Suite};
use brickfs_tests::scrub::Scrub;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

/// A node is killed this often, and started again after half of it.
const KILLED_EVERY: Duration = Duration::from_secs(10);
/// The node that is away; nobody mounts by it.
const AWAY: usize = 2;

/// How many sets: as many as nodes, so that names, files and renames cross them.
const SETS: usize = 3;

/// Everybody is in sync again and all hold the same.
fn all_are_equal(copies: &Copies) -> anyhow::Result<()> {
    copies.wait_whole(1)?;
    let report = copies.heal(1, "check", 0)?;
    ensure!(report["equal"] == true, "{report:#}");
    copies.members_are_equal()
}

/// With `with_one_away`, one node is killed after the first tests and started again after the last.
fn pjdfstest_passes(case: &Case, replica: usize, with_one_away: bool) -> anyhow::Result<()> {
    let mut copies = Copies::start(case, SETS, replica)?;
    let mount = copies.mount(1, "m")?;
    let (dir, mut suite) = (case.in_memory()?, Suite::default());
    if with_one_away {
        suite.run(&dir, mount.path(), Part::With(if is_soak() { "link" } else { "rmdir" }))?;
        copies.nodes.kill(AWAY)?;
    }
    let (part, count_min) = Part::sample("rename", 59);
    suite.run(&dir, mount.path(), part)?;
    if with_one_away {
        copies.nodes.start(AWAY)?;
    }
    let count = suite.must_have_passed(count_min)?;
    say(&format!("{}: {replica} copies, one away: {with_one_away}: {count} tests", case.name()));
    all_are_equal(&copies)?;
    mount.unmount()?;
    for member in 0..replica {
        let of_each_set: Vec<PathBuf> = (0..SETS).map(|set| copies.members(set)[member].1.clone()).collect();
        bricks::emptied(&of_each_set)?;
    }
    Ok(())
}

/// What happens to the members while fsx runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Members {
    AreThere,
    OneIsAway,
    AreKilledInTurn,
}

fn fsx_passes(case: &Case, replica: usize, members: Members, load: Load) -> anyhow::Result<()> {
    let mut copies = Copies::start(case, SETS, replica)?;
    let (dir, mount) = (case.in_memory()?, copies.mount(1, "m")?);
    if members == Members::OneIsAway {
        copies.nodes.kill(AWAY)?;
    }
    let (ends, ended) = mpsc::channel::<()>();
    thread::scope(|scope| {
        let fsx = scope.spawn(|| {
            let _ends = ends;
            load.run(case, &dir, mount.path())
        });
        let killed = if members == Members::AreKilledInTurn { kill_in_turn(&mut copies, &ended) } else { Ok(()) };
        // What a program met explains the rest.
        fsx.join().expect("fsx's thread panicked")?;
        killed
    })?;
    if members == Members::OneIsAway {
        copies.nodes.start(AWAY)?;
    }
    say(&format!("{}: {replica} copies, members: {members:?}", case.name()));
    all_are_equal(&copies)?;
    Scrub::new(copies.nodes.socket(1), VOLUME).must_find_nothing()?;
    mount.unmount()
}

/// Kills one node after the other until `ended`; the one that is mounted by is one of them. All are there again then.
fn kill_in_turn(copies: &mut Copies, ended: &Receiver<()>) -> anyhow::Result<()> {
    let goes_on = || ended.recv_timeout(KILLED_EVERY / 2) == Err(RecvTimeoutError::Timeout);
    let mut count = 0;
    for node in [2, 3, 1].into_iter().cycle() {
        copies.nodes.kill(node)?;
        let went_on = goes_on();
        count += usize::from(went_on);
        copies.nodes.start(node)?;
        copies.wait_whole(node)?;
        if !went_on || !goes_on() {
            break;
        }
    }
    say(&format!("{count} times a node was away for {:?}", KILLED_EVERY / 2));
    ensure!(count > 0, "fsx had ended before it met a node that was away");
    Ok(())
}

#[test]
fn pjdfstest_passes_on_copies_of_which_one_is_away() {
    case(MOUNT, |case| {
        let runs: &[_] = if is_soak() { &[(2, false), (3, false), (2, true), (3, true)] } else { &[(2, true)] };
        runs.iter().try_for_each(|(replica, with_one_away)| pjdfstest_passes(case, *replica, *with_one_away))
    });
}

#[test]
fn fsx_passes_while_members_are_killed() {
    let load = Load { file_mib: 8, seeds: 1, operations: 8_000 };
    case(MOUNT, |case| fsx_passes(case, 3, Members::AreKilledInTurn, load));
}

fn fsx_passes_with_any_members(case: &Case, replica: usize, file_mib: u64) -> anyhow::Result<()> {
    let load = Load::long(file_mib, 200_000);
    [Members::AreThere, Members::OneIsAway, Members::AreKilledInTurn]
        .into_iter()
        .try_for_each(|members| fsx_passes(case, replica, members, load))
}

#[test]
fn soak_fsx_passes_on_two_copies_of_8_mib_while_members_are_killed() {
    case(MOUNT, |case| fsx_passes_with_any_members(case, 2, 8));
}

#[test]
fn soak_fsx_passes_on_two_copies_of_64_mib_while_members_are_killed() {
    case(MOUNT, |case| fsx_passes_with_any_members(case, 2, 64));
}

#[test]
fn soak_fsx_passes_on_three_copies_of_8_mib_while_members_are_killed() {
    case(MOUNT, |case| fsx_passes_with_any_members(case, 3, 8));
}

#[test]
fn soak_fsx_passes_on_three_copies_of_64_mib_while_members_are_killed() {
    case(MOUNT, |case| fsx_passes_with_any_members(case, 3, 64));
}
