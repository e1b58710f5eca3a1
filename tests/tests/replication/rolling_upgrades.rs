//! Three nodes change their peer protocol version one at a time while programs write to a replicated volume.
//!
//! `make test` uses only this build, with `--max-protocol`: it sends none of the messages of later versions and reports any
//! that it receives. That checks negotiation and operation in a mixed cluster, but not the code of an earlier release.
//! `make upgrade-test` runs the one test that uses the real programs of the previous release, in `BRICKFS_PREVIOUS_RELEASE`.

use anyhow::{Context as _, bail, ensure};
use brickfs_common::cluster::state::CLUSTER_VERSION;
use brickfs_common::versions::{CLUSTER_VERSION_0_3, PEER_VERSIONS};
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, Place, brick_on, free_port};
use brickfs_tests::pace::Pace;
use brickfs_tests::quota;
use brickfs_tests::run::{Ran, run};
use brickfs_tests::tree::{Detail, Tree};
use brickfs_tests::writer::Writer;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Steps that each writer completes while a node is down, and again after it has caught up.
const STEPS: u64 = 30;
const PATIENCE: Duration = Duration::from_secs(60);
const LOG: &str = "info,openraft=off,brickfs_server::manager::peers::members=debug";
/// The cluster version of the release with peer protocol 1.
const FIRST_CLUSTER_VERSION: u32 = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Build {
    /// This build, limited to peer protocol 1.
    Protocol1,
    /// This build, limited to peer protocol 3.
    Protocol3,
    /// The programs in `BRICKFS_PREVIOUS_RELEASE`.
    PreviousRelease,
    Current,
}

impl Build {
    /// The newest peer protocol and cluster version that it supports.
    fn versions(self) -> anyhow::Result<(u32, u32)> {
        Ok(match self {
            Build::Protocol1 => (1, FIRST_CLUSTER_VERSION),
            Build::Protocol3 => (3, 7),
            Build::PreviousRelease => {
                let version = run(Command::new(previous_program("brickd")?).arg("--version"))?.ok()?;
                match version.split_whitespace().nth(1) {
                    Some("0.2.0") => (2, 6),
                    Some("0.3.0") => (3, 7),
                    Some("0.4.0") => (4, 8),
                    Some("0.5.0") => (5, 9),
                    _ => bail!("add the versions of {} to this test", version.trim()),
                }
            }
            Build::Current => (PEER_VERSIONS.max, CLUSTER_VERSION),
        })
    }
}

fn previous_program(name: &str) -> anyhow::Result<String> {
    let dir = std::env::var("BRICKFS_PREVIOUS_RELEASE").context("run this test with 'make upgrade-test'")?;
    Ok(format!("{dir}/{name}"))
}

/// How to start a build of `program`.
fn place(program: &str, build: Build, address: String) -> anyhow::Result<Place> {
    let mut place = Place { address, words_before: Vec::new(), args: vec!["--log".to_owned(), LOG.to_owned()] };
    match build {
        Build::Current => {}
        Build::PreviousRelease => {
            // Replaces the program that the harness names next.
            let swap = ["sh", "-c", r#"shift; exec "$0" "$@""#, &previous_program(program)?];
            place.words_before = swap.map(str::to_owned).to_vec();
        }
        Build::Protocol3 => place.args.push("--max-protocol=3".to_owned()),
        Build::Protocol1 => place.args.push("--max-protocol=1".to_owned()),
    }
    Ok(place)
}

/// Runs the previous release's `brickctl` against the first node, and returns its output.
fn previous_brickctl(nodes: &Nodes, args: &[&str]) -> anyhow::Result<String> {
    run(Command::new(previous_program("brickctl")?).arg("--socket").arg(nodes.socket(1)).arg("-y").args(args))?.ok()
}

/// The previous `brickctl` refuses replies with fields that it does not know.
fn check_previous_brickctl(nodes: &Nodes) -> anyhow::Result<()> {
    let of_cluster =
        [["cluster", "status"], ["cluster", "raft"], ["peer", "list"], ["client", "list"], ["volume", "list"]];
    for args in of_cluster {
        previous_brickctl(nodes, &args)?;
    }
    for command in ["info", "status", "clients", "locks"] {
        previous_brickctl(nodes, &["volume", command, VOLUME])?;
    }
    previous_brickctl(nodes, &["volume", "heal", VOLUME, "info"]).map(drop)
}

/// Each strict mount sees at once what the other one changes, although it has just read the old state. Returns how many
/// cache leases the second mount has had recalled.
fn check_caches(nodes: &Nodes, mounts: &[Mount; 2], name: &str) -> anyhow::Result<u64> {
    for [writer, reader] in [[0, 1], [1, 0]] {
        let [written, read] = [writer, reader].map(|it| mounts[it].path().join(format!("{name}-{writer}")));
        ensure!(!read.try_exists()?);
        for text in ["old", "new"] {
            fs::write(&written, text)?;
            ensure!(fs::read_to_string(&read)? == text, "mount {reader} is stale");
        }
        let open = File::open(&read)?;
        fs::remove_file(&written)?;
        ensure!(!read.try_exists()? && std::io::read_to_string(open)? == "new");
    }
    let (report, pid) = (nodes.json(1, &["volume", "clients", VOLUME])?, mounts[1].process()?.pid());
    let entry = report["mounts"].as_array().into_iter().flatten().find(|entry| entry["pid"] == pid);
    entry.and_then(|entry| entry["leases"]["recalled"].as_u64()).with_context(|| format!("{report:#}"))
}

/// What the writers share with the test.
#[derive(Default)]
struct Load {
    steps: [AtomicU64; 2],
    is_over: AtomicBool,
    pace: Pace,
}

impl Load {
    fn write(&self, number: usize, writer: &mut Writer) -> anyhow::Result<()> {
        while !self.is_over.load(Ordering::Relaxed) {
            let begun = Instant::now();
            writer.step().inspect_err(|_| self.is_over.store(true, Ordering::Relaxed))?;
            self.steps[number].fetch_add(1, Ordering::Relaxed);
            self.pace.rest(begun.elapsed());
        }
        Ok(())
    }

    fn wait_for_progress(&self) -> anyhow::Result<()> {
        let goals = self.steps.each_ref().map(|steps| steps.load(Ordering::Relaxed) + STEPS);
        for (steps, goal) in self.steps.iter().zip(goals) {
            eventually("the writer makes progress", PATIENCE, || {
                self.pace.hurry();
                steps.load(Ordering::Relaxed) >= goal || self.is_over.load(Ordering::Relaxed)
            })?;
        }
        ensure!(!self.is_over.load(Ordering::Relaxed), "a writer has failed");
        Ok(())
    }

    /// Restarts a node with another build, as the manual says: then waits until all sets are in sync.
    fn restart_as(&self, volume: &mut Copies, node: usize, build: Build) -> anyhow::Result<()> {
        volume.nodes.stop(node)?;
        self.wait_for_progress()?;
        *volume.nodes.place_mut(node) = place("brickd", build, volume.nodes.address(node).to_owned())?;
        volume.nodes.start(node)?;
        volume.wait_whole(node)?;
        volume.nodes.wait_healthy()?;
        self.wait_for_progress()
    }
}

/// Runs `change` on a cluster of the older build, while one writer uses a mount of the older build and another a current one.
/// Then verifies everything that they wrote, and that each mount has kept a lock.
fn under_load(
    case: &Case,
    older: Build,
    create_flags: &[&str],
    change: impl FnOnce(&mut Copies, &Load) -> anyhow::Result<()>,
) -> anyhow::Result<Copies> {
    let (_, cluster_version) = older.versions()?;
    let dir = case.in_memory()?;
    let mut nodes = Nodes::none(&dir)?;
    for _ in 0..3 {
        nodes.add_at(place("brickd", older, format!("127.0.0.1:{}", free_port()?))?, None)?;
    }
    nodes.join_all()?;
    nodes.wait_voters()?;
    let mut volume = Copies::start_with(nodes, dir.clone(), 3, 3, create_flags)?;
    volume.wait_whole(1)?;
    let (older, source) = (place("brickfs", older, String::new())?, format!("node-1:/{VOLUME}"));
    let mounts = [Mount::start_at(&older, &volume.nodes.socket(1), &source, &dir.join("a"))?, volume.mount(2, "b")?];
    let mut first = Writer::new(&mounts[0].path().join("w0"), case.rng(0))?;
    let mut second = Writer::new(&mounts[1].path().join("w1"), case.rng(1))?;
    let holders = [File::create(mounts[0].path().join("lock"))?, File::create(mounts[1].path().join("lock"))?];
    holders.iter().zip(0..).try_for_each(|(file, byte)| locks::set(file, Lock::Exclusive, (byte, 1)))?;

    let recalled = check_caches(&volume.nodes, &mounts, "before")?;
    ensure!(recalled == 0 || cluster_version >= CLUSTER_VERSION_0_3, "older servers have granted leases");
    let load = Load::default();
    std::thread::scope(|scope| {
        let writers = [scope.spawn(|| load.write(0, &mut first)), scope.spawn(|| load.write(1, &mut second))];
        let changed = load.wait_for_progress().and_then(|()| change(&mut volume, &load));
        load.is_over.store(true, Ordering::Relaxed);
        for writer in writers {
            writer.join().ok().context("a writer panicked")?.context("an error reached a writer")?;
        }
        changed
    })?;

    ensure!(check_caches(&volume.nodes, &mounts, "after")? > 0, "the upgraded servers grant no leases");
    let fresh = volume.mount(3, "c")?;
    for (holder, byte) in holders.into_iter().zip(0..) {
        let rival = File::options().write(true).open(fresh.path().join("lock"))?;
        ensure!(locks::is_refused(&locks::set(&rival, Lock::Exclusive, (byte, 1))), "mount {byte} has lost its lock");
        drop(holder);
    }
    // The older mount reads what the current one wrote, and a new mount what the older one wrote.
    for (writer, root) in [(&mut first, fresh.path().join("w0")), (&mut second, mounts[0].path().join("w1"))] {
        writer.check_all(&root)?;
        writer.close();
    }
    mounts.into_iter().chain([fresh]).try_for_each(Mount::unmount)?;
    eventually_ok("the replicas are equal", PATIENCE, || volume.members_are_equal())?;
    volume.nodes.wait_equal()?;
    for node in 1..=3 {
        let log = volume.nodes.log(node);
        let is_complaint = |line: &&str| line.contains("cannot decode") || line.contains("of one release");
        ensure!(!log.lines().any(|line| is_complaint(&line)), "node-{node}: {:?}", log.lines().find(is_complaint));
    }
    Ok(volume)
}

/// Waits until `cluster status` on a current node shows these newest protocol versions, and this cluster version.
fn wait_for_versions(nodes: &Nodes, newest: [u32; 3], cluster_version: u32) -> anyhow::Result<()> {
    eventually_ok("the status shows the versions", PATIENCE, || {
        let status = nodes.status(1)?;
        let shown: Vec<&Value> = (0..3).map(|index| &status["nodes"][index]["protocol"]).collect();
        let expected = newest.map(|max| json!({"min": 1, "max": max}));
        ensure!(shown.into_iter().eq(&expected) && status["version"] == cluster_version, "{status:#}");
        Ok(())
    })
}

fn create_striped_volume(volume: &Copies) -> anyhow::Result<Ran> {
    let [a, b] = [1, 2].map(|node| brick_on(node, &volume.dir.join(format!("stripe-{node}"))));
    volume.nodes.brickctl(1, &["volume", "create", "wide", "--force", "--stripe", "2", &a, &b])
}

/// A command that the older nodes do not know must be refused before it reaches their logs.
fn try_dispersed_volume(volume: &Copies) -> anyhow::Result<()> {
    let bricks = [1, 2, 3].map(|node| brick_on(node, &volume.dir.join(format!("dispersed-{node}"))));
    let [a, b, c] = bricks.each_ref().map(String::as_str);
    let refusal =
        volume.nodes.brickctl(1, &["volume", "create", "big", "disperse", "3", a, b, c, "force"])?.refused(1)?;
    ensure!(refusal.contains("needs cluster version 10"), "{refusal}");
    Ok(())
}

fn has_negotiated(nodes: &Nodes, node: usize, version: u32) -> bool {
    let suffix = format!("version={version}");
    nodes.log(node).lines().any(|line| line.contains("a replication connection opened") && line.ends_with(&suffix))
}

#[test]
fn soak_three_nodes_lift_a_limit_to_protocol_1_one_at_a_time_under_load() {
    case(MOUNT, |case| {
        let volume = under_load(case, Build::Protocol1, &[], |volume, load| {
            load.restart_as(volume, 1, Build::Current)?;
            wait_for_versions(&volume.nodes, [6, 1, 1], FIRST_CLUSTER_VERSION)?;
            ensure!(has_negotiated(&volume.nodes, 1, 1) && !has_negotiated(&volume.nodes, 1, 6));
            eventually_ok("the status names the older nodes", PATIENCE, || {
                let text = volume.nodes.brickctl(1, &["cluster", "status"])?.ok()?;
                ensure!(text.contains(" 1-6") && text.contains("6 is not yet available on node-2, node-3\n"), "{text}");
                Ok(())
            })?;

            load.restart_as(volume, 2, Build::Current)?;
            wait_for_versions(&volume.nodes, [6, 6, 1], FIRST_CLUSTER_VERSION)?;
            ensure!(has_negotiated(&volume.nodes, 1, 6));
            let refusal = create_striped_volume(volume)?.refused(1)?;
            ensure!(refusal.contains("cluster version"), "{refusal}");

            load.restart_as(volume, 3, Build::Current)?;
            wait_for_versions(&volume.nodes, [6, 6, 6], CLUSTER_VERSION)
        })?;
        create_striped_volume(&volume)?.ok().map(drop)
    });
}

#[test]
fn three_nodes_lift_a_limit_to_protocol_3_with_a_rollback_under_load() {
    case(MOUNT, |case| {
        let volume = upgrade_with_a_rollback(case, Build::Protocol3, 1, |_| Ok(()))?;
        volume.nodes.brickctl(1, &["volume", "heal", VOLUME, "check"])?.ok().map(drop)
    });
}

#[test]
fn the_previous_release_is_upgraded_with_a_rollback_under_load() {
    brickfs_tests::polling::keep_default();
    case(MOUNT, |case| {
        let volume = upgrade_with_a_rollback(case, Build::PreviousRelease, 3, check_previous_brickctl)?;
        previous_brickctl(&volume.nodes, &["volume", "heal", VOLUME, "check"]).map(drop)
    });
}

/// Upgrades the first node, rolls it back, upgrades all, and then restarts `restarts` of them. Runs `check` after the first
/// node's upgrade and after the last one's.
fn upgrade_with_a_rollback(
    case: &Case,
    older: Build,
    restarts: usize,
    check: fn(&Nodes) -> anyhow::Result<()>,
) -> anyhow::Result<Copies> {
    let (protocol, cluster_version) = older.versions()?;
    let volume = under_load(case, older, &["--stripe", "3", "--block-size", "64K"], |volume, load| {
        load.restart_as(volume, 1, Build::Current)?;
        wait_for_versions(&volume.nodes, [6, protocol, protocol], cluster_version)?;
        check(&volume.nodes)?;
        try_dispersed_volume(volume)?;

        load.restart_as(volume, 1, older)?;
        eventually_ok("the cluster records the rollback", PATIENCE, || {
            let state = volume.nodes.cluster_json(2)?;
            let nodes = state["nodes"].as_object().context("no nodes")?;
            ensure!(nodes.values().all(|node| node["supports"] == cluster_version), "{state:#}");
            Ok(())
        })?;

        (1..=3).try_for_each(|node| load.restart_as(volume, node, Build::Current))?;
        wait_for_versions(&volume.nodes, [6, 6, 6], CLUSTER_VERSION)?;
        check(&volume.nodes)?;
        // The older mount and the locks from before the upgrade must also survive restarts at the new cluster version.
        (1..=restarts).try_for_each(|node| load.restart_as(volume, node, Build::Current))
    })?;
    check_quota_and_snapshot(&volume, older)?;
    Ok(volume)
}

/// Both work on files that the `older` build has written, and for its mounts.
fn check_quota_and_snapshot(volume: &Copies, older: Build) -> anyhow::Result<()> {
    let (nodes, old) = (&volume.nodes, place("brickfs", older, String::new())?);
    let mount = |name: &str| {
        Mount::start_at(&old, &nodes.socket(1), &format!("localhost:/{name}"), &volume.dir.join(format!("old-{name}")))
    };
    let live = mount(VOLUME)?;
    // The root directory does not count.
    let (bytes, inodes) = quota::recount(live.path(), &[]).map(|(bytes, inodes)| (bytes, inodes - 1))?;
    nodes.brickctl(1, &["volume", "quota", VOLUME, "set", "/", "--inodes", &inodes.to_string()])?.ok()?;
    quota::must_report(nodes, VOLUME, "/", (bytes, inodes))?;
    let refusal = fs::create_dir(live.path().join("too many")).err().and_then(|error| error.raw_os_error());
    ensure!(refusal == Some(libc::EDQUOT), "{refusal:?}");

    nodes.brickctl(1, &["snapshot", "create", VOLUME, "upgraded", "--copy"])?.ok()?;
    let frozen = mount(&format!("{VOLUME}@upgraded"))?;
    Tree::of(live.path(), Detail::Everything)?.must_equal(&Tree::of(frozen.path(), Detail::Everything)?)?;
    frozen.unmount().and(live.unmount())
}
