//! SIGTERM hands a node's work to the others, and `peer can-stop` says beforehand whether they can take it.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::locks::{self, Lock, is_refused};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT, Need};
use brickfs_tests::nodes::{HEALTHY_TIMEOUT, Nodes, name_of};
use brickfs_tests::site::Site;
use brickfs_tests::workers::{Workers, all_is_there};
use rustix::process::Signal;
use serde_json::Value;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// With the longest lease, a failover takes 11 s, and the removal of a silent backup more than 6 s.
const LESS_THAN_A_FAILOVER: Duration = Duration::from_secs(5);

fn use_longest_lease(nodes: &Nodes) -> anyhow::Result<()> {
    let steps: [&[&str]; 3] = [&["stop", VOLUME], &["set", VOLUME, "lease", "10000ms"], &["start", VOLUME]];
    steps.iter().try_for_each(|args| nodes.brickctl(1, &[&["volume"], *args].concat())?.ok().map(drop))
}

/// The kinds of reasons that node `by` gives against stopping `node`.
fn objections(nodes: &Nodes, by: usize, node: usize) -> anyhow::Result<Vec<String>> {
    let ran = nodes.brickctl(by, &["peer", "can-stop", &name_of(node), "-o", "json"])?;
    let report: Value = serde_json::from_str(&ran.stdout).with_context(|| format!("{ran:?}"))?;
    let reasons = report["reasons"].as_array().context("no reasons")?;
    let code = if reasons.is_empty() { 0 } else { 3 };
    ensure!(ran.code == Some(code) && report["safe"] == reasons.is_empty(), "{ran:?}");
    Ok(reasons.iter().map(|reason| reason["kind"].as_str().unwrap_or_default().to_owned()).collect())
}

fn wait_for_objections(nodes: &Nodes, node: usize, expected: &[&str]) -> anyhow::Result<()> {
    eventually_ok("the verdict", HEALTHY_TIMEOUT, || {
        let found = objections(nodes, node, node)?;
        ensure!(found == expected, "node-{node}: {found:?}");
        Ok(())
    })
}

fn must_object(nodes: &Nodes, by: usize, node: usize, expected: &[&str]) -> anyhow::Result<()> {
    let found = objections(nodes, by, node)?;
    ensure!(expected.iter().all(|kind| found.iter().any(|it| it == kind)), "node-{node}: {found:?}");
    Ok(())
}

/// Runs `step` repeatedly during `action` and once after it, and returns its longest duration.
fn longest_step(
    step: impl Fn(usize) -> std::io::Result<()> + Sync,
    action: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Duration> {
    let is_over = AtomicBool::new(false);
    let repeat = || {
        let mut longest = Duration::ZERO;
        for round in 0.. {
            let (is_last, started) = (is_over.load(Ordering::Relaxed), Instant::now());
            step(round)?;
            longest = longest.max(started.elapsed());
            if is_last {
                break;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        anyhow::Ok(longest)
    };
    std::thread::scope(|scope| {
        let (writer, result) = (scope.spawn(repeat), action());
        is_over.store(true, Ordering::Relaxed);
        result.and(writer.join().ok().context("the writer panicked")?)
    })
}

/// Replaces one of some files that are spread over the sets.
fn replace_file(root: &Path, round: usize) -> std::io::Result<()> {
    let path = root.join(format!("new-{}", round % 13));
    let file = File::create(&path)?;
    file.write_all_at(&[1; 4096], 0).and_then(|()| file.sync_all())?;
    fs::rename(path, root.join(format!("file-{}", round % 17)))
}

/// The second node to stop has only a freshly started successor, which must wait out a lease before it may serve.
#[test]
fn a_rolling_restart_waits_out_no_lease_and_keeps_locks_and_open_files() {
    case(MOUNT, |case| {
        let mut volume = Copies::start(case, 1, 2)?;
        use_longest_lease(&volume.nodes)?;
        let (mount, other) = (volume.mount(1, "m")?, volume.mount(2, "other")?);
        let [locked, unlinked] = ["locked", "unlinked"].map(|name| File::create_new(mount.path().join(name)));
        let (locked, unlinked) = (locked?, unlinked?);
        locks::set(&locked, Lock::Exclusive, (0, 0))?;
        unlinked.write_all_at(b"kept", 0)?;
        fs::remove_file(mount.path().join("unlinked"))?;
        let restart = |node| {
            wait_for_objections(&volume.nodes, node, &[])?;
            volume.nodes.stop(node)?;
            ensure!(volume.primary(0, 3 - node)?.0 != node, "node-{node} is still the primary");
            volume.nodes.start(node)?;
            volume.wait_whole(node)
        };
        let pause = longest_step(|n| replace_file(mount.path(), n), || [1, 2].into_iter().try_for_each(restart))?;
        ensure!(pause < LESS_THAN_A_FAILOVER, "the writer paused for {pause:?}");
        let rival = File::open(other.path().join("locked"))?;
        ensure!(is_refused(&locks::set(&rival, Lock::Shared, (0, 0))), "the lock is lost");
        locked.write_all_at(b"x", 0).and_then(|()| locked.sync_all())?;
        ensure!(std::io::read_to_string(unlinked)? == "kept");
        Ok(())
    });
}

#[test]
fn the_raft_leader_exits_after_another_is_elected() {
    case(MOUNT, |case| {
        for count in [3, 5] {
            let mut nodes = Nodes::cluster(&case.in_memory()?.join(count.to_string()), count)?;
            let leader = nodes.leader()?;
            wait_for_objections(&nodes, leader, &[])?;
            nodes.stop(leader)?;
            ensure!(nodes.log(leader).contains("has taken over the Raft leadership"), "{}", nodes.last_lines(leader));
            nodes.make_volume(nodes.leader()?, "later")?;
        }
        Ok(())
    });
}

#[test]
fn two_nodes_stay_writable_while_either_is_stopped() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let mut volume = Copies::start_on(Nodes::cluster(&dir, 2)?, dir, 2, 2)?;
        let mount = volume.mount(1, "m")?;
        let workers = Workers::start(mount.path(), 1);
        let run =
            [(2, &[][..]), (1, &["majority"]), (1, &["majority"])].into_iter().try_for_each(|(node, expected)| {
                wait_for_objections(&volume.nodes, node, expected)?;
                volume.nodes.stop(node)?;
                if node == 1 {
                    // The second stop comes while the primary still remembers that the brick wanted to catch up.
                    let sets = &volume.status(2)?["sets"];
                    ensure!((0..2).all(|set| sets[set]["out"][0].is_object()), "{sets:#}");
                }
                workers.go_on(10)?;
                volume.nodes.start(node)?;
                volume.wait_whole(node)
            });
        all_is_there(mount.path(), &workers.end(run)?)?;
        mount.unmount()?;
        volume.members_are_equal()
    });
}

#[test]
fn a_cluster_that_was_stopped_under_load_starts_in_any_order() {
    case(MOUNT, |case| {
        let mut volume = Copies::start(case, 3, 2)?;
        let mount = volume.mount_with(1, "m", &["-o", "strict,timeout=120"])?;
        let workers = Workers::start(mount.path(), 1);
        let rounds = [(true, [2, 3, 1]), (false, [1, 2, 3])];
        let run = rounds.into_iter().try_for_each(|(is_at_once, start_order)| {
            let nodes = &mut volume.nodes;
            workers.go_on(5)?;
            if is_at_once {
                (1..=3).try_for_each(|node| nodes.process(node)?.signal(Signal::TERM))?;
            }
            (1..=3).try_for_each(|node| if is_at_once { nodes.wait_ended(node) } else { nodes.stop(node) })?;
            start_order.into_iter().try_for_each(|node| nodes.start(node))?;
            workers.go_on(5)?;
            volume.wait_whole(1)
        });
        all_is_there(mount.path(), &workers.end(run)?)?;
        mount.unmount()?;
        volume.members_are_equal()
    });
}

#[test]
fn a_kill_during_the_handover_loses_nothing() {
    case(MOUNT, |case| {
        let mut volume = Copies::start(case, 3, 3)?;
        let mount = volume.mount(3, "m")?;
        let workers = Workers::start(mount.path(), 1);
        let run = ["handing over", "no longer the primary"].into_iter().try_for_each(|moment| {
            workers.go_on(5)?;
            let node = volume.primary(0, 3)?.0;
            let (before, started) = (volume.nodes.log(node).len(), Instant::now());
            volume.nodes.process(node)?.signal(Signal::TERM)?;
            while !volume.nodes.log(node)[before..].contains(moment) {
                ensure!(started.elapsed() < HEALTHY_TIMEOUT, "{}", volume.nodes.last_lines(node));
                std::thread::sleep(Duration::from_millis(1));
            }
            volume.nodes.process(node)?.signal(Signal::KILL)?;
            volume.nodes.wait_ended(node)?;
            workers.go_on(5)?;
            volume.nodes.start(node)?;
            volume.wait_whole(node)
        });
        all_is_there(mount.path(), &workers.end(run)?)?;
        mount.unmount()?;
        volume.members_are_equal()
    });
}

/// The handover has to wait, because the volume has just started and its primary has no lease yet.
#[test]
fn a_stopping_node_counts_as_gone_and_a_second_signal_ends_its_handover() {
    case(MOUNT, |case| {
        let Copies { mut nodes, .. } = Copies::start(case, 1, 2)?;
        use_longest_lease(&nodes)?;
        nodes.process(1)?.signal(Signal::TERM)?;
        eventually("the handover begins", HEALTHY_TIMEOUT, || nodes.log(1).contains("handing over"))?;
        must_object(&nodes, 3, 3, &["majority"])?;
        nodes.stop(1)?;
        ensure!(nodes.log(1).contains("skipping the handover"), "{}", nodes.last_lines(1));
        Ok(())
    });
}

#[test]
fn can_stop_names_what_would_be_lost_and_trusts_no_old_state() {
    case(MOUNT, |case| {
        let Copies { mut nodes, .. } = Copies::start(case, 1, 2)?;
        ensure!(nodes.brickctl(1, &["peer", "can-stop", "nobody"])?.refused(1)?.contains("node-2"));
        nodes.make_volume(3, "single")?;
        (1..=3).try_for_each(|node| wait_for_objections(&nodes, node, &[]))?;
        nodes.brickctl(1, &["volume", "start", "single"])?.ok()?;
        let ran = nodes.brickctl(3, &["peer", "can-stop"])?;
        ensure!(ran.code == Some(3) && ran.stdout.contains("volume single, set 0: it has no other replica"), "{ran:?}");
        // The cluster state still has node-2 in sync.
        nodes.kill(2)?;
        must_object(&nodes, 1, 1, &["majority", "replicas"])?;
        nodes.pause(3)?;
        must_object(&nodes, 1, 2, &["unconfirmed", "majority"])
    });
}

#[test]
fn can_stop_does_not_count_an_idle_disk_that_has_just_failed() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "disk-2", Kind::Xfs, 300)?;
        let _other = LoopFs::make(&dir, "disk-1", Kind::Xfs, 300)?;
        let volume = Copies::start_in(dir, 1, 2)?;
        volume.wait_whole(1)?;
        wait_for_objections(&volume.nodes, 1, &[])?;
        disk.lose_power()?;
        must_object(&volume.nodes, 3, 1, &["replicas"])
    });
}

#[test]
fn can_stop_does_not_count_a_voter_whose_disk_hangs() {
    case(&[Need::Root, Need::Program("strace")], |case| {
        let nodes = Nodes::cluster(&case.in_memory()?, 3)?;
        let leader = nodes.leader()?;
        wait_for_objections(&nodes, leader, &[])?;
        let pid = nodes.process(leader % 3 + 1)?.pid();
        let args = format!("-f -o /dev/null -e trace=fdatasync -e inject=fdatasync:delay_exit=100s -p {pid}");
        let mut strace = Command::new("strace").args(args.split(' ')).stderr(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(strace.stderr.take().context("no pipe")?).lines();
        let first = lines.next().context("strace has ended")??;
        let result = nodes.token(leader).and_then(|_| must_object(&nodes, leader, leader, &["majority"]));
        strace.kill().and_then(|()| strace.wait())?;
        result.context(first)
    });
}

#[test]
#[ignore = "measures speed: make bench"]
fn speed_of_a_remote_writer_during_a_rolling_restart() {
    case(MOUNT, |case| {
        let Copies { nodes, dir, .. } = Copies::start(case, 3, 3)?;
        let mut site = Site { nodes, dir };
        let mount = site.mount(&site.add(1, "writer", &[])?, Some(&site.source(&[1, 2, 3], VOLUME)), "m")?;
        (0..50).try_for_each(|round| replace_file(mount.path(), round))?;
        let mut longest = Duration::ZERO;
        for node in [1, 2, 3, 1, 2, 3] {
            let restart = || {
                site.nodes.stop(node)?;
                site.nodes.start(node)?;
                site.nodes.wait_healthy()?;
                wait_for_objections(&site.nodes, node % 3 + 1, &[])
            };
            let pause = longest_step(|round| replace_file(mount.path(), round), restart)?;
            say(&format!("restart of node-{node}: the slowest create, write, fsync and rename took {pause:.0?}"));
            longest = longest.max(pause);
        }
        say(&format!("longest pause: {longest:.0?}"));
        ensure!(longest < Duration::from_millis(300), "the writer paused for {longest:?}");
        mount.unmount()
    });
}
