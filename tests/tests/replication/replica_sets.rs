//! Sets of several bricks as the cluster keeps them: how they are made, who leads them, and what the leader of the cluster
//! does when nodes die, stand still and come back (R3, R4, PROTOCOL 15, 23), without anything mounted.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::{CUTS, Need, is_soak};
use brickfs_tests::net::Net;
use brickfs_tests::nodes::{Nodes, name_of};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const NEEDS: &[Need] = &[Need::Root];
const VOLUME: &str = "vol";
/// How long the cluster may take to have another member lead, as long as its own leader lives.
const MOVED_WITHIN: Duration = Duration::from_millis(2_000);
/// The same where an election comes first.
const ELECTED_AND_MOVED_WITHIN: Duration = Duration::from_millis(3_500);
const SEEN_WITHIN: Duration = Duration::from_secs(20);
/// Several looks of the leader.
const STAYS_SO: Duration = Duration::from_secs(2);

/// A cluster with a started volume.
struct Sets {
    nodes: Nodes,
    dir: PathBuf,
}

impl Sets {
    /// So many nodes and no volume.
    fn cluster(case: &Case, count: usize) -> anyhow::Result<Sets> {
        let dir = case.in_memory()?;
        Ok(Sets { nodes: Nodes::cluster(&dir, count)?, dir })
    }

    /// `NODE:/PATH` of the brick with this place in the order.
    fn brick(&self, node: usize, at: usize) -> String {
        format!("{}:{}", name_of(node), self.dir.join(format!("brick-{at}")).display())
    }

    /// Makes and starts a volume whose bricks are on these nodes, in order.
    fn make(&self, replica: usize, on: &[usize]) -> anyhow::Result<()> {
        let bricks: Vec<String> = on.iter().enumerate().map(|(at, node)| self.brick(*node, at)).collect();
        let replica = replica.to_string();
        let mut args = vec!["volume", "create", VOLUME, "--force", "--replica", &replica];
        args.extend(bricks.iter().map(String::as_str));
        self.nodes.brickctl(1, &args)?.ok()?;
        self.nodes.brickctl(1, &["volume", "start", VOLUME])?.ok().map(drop)
    }

    /// The sets in a node's copy of the state.
    fn sets(&self, node: usize) -> anyhow::Result<Vec<Value>> {
        let state = self.nodes.cluster_json(node)?;
        state["volumes"][VOLUME]["map"]["sets"].as_array().cloned().context("no sets")
    }

    /// `sets` of `volume status` as a node shows it.
    fn reports(&self, node: usize) -> anyhow::Result<Vec<Value>> {
        let status = self.nodes.json(node, &["volume", "status", VOLUME])?;
        status["sets"].as_array().cloned().context("no sets")
    }
}

/// The name of the node that leads a set.
fn leads(set: &Value) -> anyhow::Result<String> {
    let members = set["members"].as_array().context("no members")?;
    let primary = members.iter().find(|member| member["brick"] == set["primary"]).context("no primary")?;
    Ok(primary["node_name"].as_str().context("no name")?.to_owned())
}

/// Whether a set has a brick on a node that is in sync.
fn is_in_sync(set: &Value, node: usize) -> bool {
    let members = set["members"].as_array().into_iter().flatten();
    let own: Vec<&Value> =
        members.filter(|member| member["node_name"] == name_of(node)).map(|member| &member["brick"]).collect();
    set["in_sync"].as_array().into_iter().flatten().any(|brick| own.contains(&brick))
}

fn epoch(set: &Value) -> u64 {
    set["epoch"].as_u64().unwrap_or_default()
}

/// Waits until no set is led by a node, nor has it in sync; how long it took.
fn wait_left(sets: &Sets, lost: usize, asked: usize, before: &[Value]) -> anyhow::Result<Duration> {
    let started = Instant::now();
    eventually_ok("the lost node leaves its sets", SEEN_WITHIN, || {
        for (set, old) in sets.sets(asked)?.iter().zip(before) {
            ensure!(leads(set)? != name_of(lost), "set {} is led by it", set["id"]);
            ensure!(!is_in_sync(set, lost), "it is in sync in set {}", set["id"]);
            let was_in_sync = is_in_sync(old, lost);
            ensure!((epoch(set) > epoch(old)) == was_in_sync, "the epoch of set {} is {}", set["id"], epoch(set));
        }
        Ok(())
    })?;
    Ok(started.elapsed())
}

#[test] // R3, R4
fn bricks_in_a_row_are_copies_and_every_node_leads_as_many_sets() {
    case(NEEDS, |case| {
        let sets = Sets::cluster(case, 3)?;
        let (one, other, third) = (sets.brick(1, 0), sets.brick(1, 1), sets.brick(2, 2));
        let create = |args: &[&str]| sets.nodes.brickctl(2, &[&["volume", "create", VOLUME, "--force"], args].concat());
        let refused = create(&["--replica", "2", &one, &other])?.refused(1)?;
        ensure!(refused.contains("every 2 consecutive bricks"), "{refused}");
        let refused = create(&["--replica", "3", &one, &other, &third])?.refused(1)?;
        ensure!(refused.contains("every 3 consecutive bricks"), "{refused}");
        let six: Vec<String> = (0..6).map(|at| sets.brick(at % 3 + 1, at)).collect();
        let six: Vec<&str> = six.iter().map(String::as_str).collect();
        let refused = create(&[&["--replica", "6"], &six[..]].concat())?.refused(1)?;
        ensure!(refused.contains("at most 5 bricks"), "{refused}");
        let refused = create(&[&["--replica", "4"], &six[..]].concat())?.refused(1)?;
        ensure!(refused.contains("not a multiple"), "{refused}");

        sets.make(2, &[1, 2, 3, 1, 2, 3, 1, 2, 3, 1, 2, 3])?;
        let info = sets.nodes.json(3, &["volume", "info", VOLUME])?;
        ensure!(info["type"] == "Distributed-Replicate" && info["replica"] == 2, "{info}");
        ensure!(info["bricks"][2]["set"] == 1 && info["bricks"][3]["set"] == 1, "{info}");
        let text = sets.nodes.brickctl(3, &["volume", "info", VOLUME])?.ok()?;
        ensure!(text.contains("Number of Bricks: 6 x 2 = 12\n"), "{text}");
        let list = sets.nodes.brickctl(1, &["volume", "list"])?.ok()?;
        ensure!(list.contains("Distributed-Replicate"), "{list}");
        let mut led: BTreeMap<String, usize> = BTreeMap::new();
        for set in sets.sets(1)? {
            *led.entry(leads(&set)?).or_default() += 1;
            ensure!(set["epoch"] == 1 && set["in_sync"].as_array().map(Vec::len) == Some(2), "{set}");
        }
        ensure!(led.values().all(|count| *count == 2) && led.len() == 3, "{led:?}");
        for report in sets.reports(2)? {
            ensure!(report["state"] == "whole" && report["out"].as_array().is_some_and(Vec::is_empty), "{report}");
        }
        let text = sets.nodes.brickctl(3, &["volume", "status", VOLUME])?.ok()?;
        ensure!(text.contains("2 of 2"), "{text}");
        Ok(())
    });
}

#[test]
fn two_nodes_without_a_witness_are_a_note() {
    case(NEEDS, |case| {
        let sets = Sets::cluster(case, 2)?;
        let (one, two) = (sets.brick(1, 0), sets.brick(2, 1));
        let args = ["volume", "create", VOLUME, "--force", "--replica", "2", &one, &two];
        let info = sets.nodes.json(1, &args)?;
        ensure!(info["type"] == "Replicate", "{info}");
        ensure!(info["notes"][0].as_str().is_some_and(|note| note.contains("witness")), "{info}");
        Ok(())
    });
}

/// Kills a node that is not the Raft leader, and returns how long it stayed in its sets.
fn kill_a_follower(case: &Case) -> anyhow::Result<Duration> {
    let mut sets = Sets::cluster(case, 3)?;
    sets.make(3, &[1, 2, 3, 1, 2, 3, 1, 2, 3])?;
    let leader = sets.nodes.leader()?;
    let others: Vec<usize> = sets.nodes.numbers().filter(|number| *number != leader).collect();
    let before = sets.sets(leader)?;
    sets.nodes.kill(others[0])?;
    let took = wait_left(&sets, others[0], leader, &before)?;
    say(&format!("{}: a killed node had left after {} ms", case.name(), took.as_millis()));
    // The leader and the primaries race to remove the node, so the number of commands varies. Each set changes once.
    let left = sets.sets(leader)?;
    ensure!(left.iter().zip(&before).all(|(set, old)| epoch(set) == epoch(old) + 1), "{left:?}");
    wait_left(&sets, others[0], others[1], &before)?;
    for report in sets.reports(others[1])? {
        ensure!(report["state"] == "degraded", "{report}");
        let out = &report["out"][0];
        let brick = out["brick"].as_str().context("no brick")?;
        ensure!(brick.starts_with(&name_of(others[0])) && out["reason"] == "lost", "{report}");
        ensure!(out["since_ms"].as_u64().is_some_and(|since_ms| since_ms > 0), "{report}");
    }
    let status = sets.nodes.json(leader, &["volume", "status", VOLUME])?;
    ensure!(status["healthy"] == false, "{status}");
    let cluster = sets.nodes.status(leader)?;
    ensure!(cluster["degraded_count"] == 3 && cluster["healthy"] == false, "{cluster}");
    let text = sets.nodes.brickctl(leader, &["volume", "status", VOLUME])?.ok()?;
    ensure!(text.contains("is out since") && text.contains("lost: its node was unreachable"), "{text}");
    ensure!(sets.nodes.brickctl(leader, &["volume", "status", VOLUME, "--check"])?.code == Some(3), "--check");
    // It changes once and then no more.
    stays(|| {
        ensure!(sets.sets(leader)? == left, "the sets keep changing");
        Ok(())
    })?;
    Ok(took)
}

#[test] // R3, R4
fn a_dead_node_leaves_each_of_its_sets_once() {
    case(NEEDS, |case| kill_a_follower(case).map(drop));
}

/// Kills or pauses the Raft leader in several clusters, and returns how long it stayed in its sets each time.
fn lose_the_leader(case: &Case) -> anyhow::Result<Vec<Duration>> {
    let rounds = if is_soak() { 10 } else { 2 };
    let mut times = Vec::new();
    for round in 0..rounds {
        let mut sets = Sets::cluster(case, 3)?;
        sets.make(2, &[1, 2, 2, 3, 3, 1])?;
        let leader = sets.nodes.leader()?;
        let asked = leader % 3 + 1;
        let before = sets.sets(asked)?;
        // A process that stands still looks dead to all others, and wakes up as a leader that knows nothing of it.
        match round % 2 {
            0 => sets.nodes.kill(leader)?,
            _ => sets.nodes.pause(leader)?,
        }
        times.push(wait_left(&sets, leader, asked, &before)?);
        let left = sets.sets(asked)?;
        ensure!(left.iter().zip(&before).all(|(set, old)| epoch(set) <= epoch(old) + 1), "once: {left:?}");
        if round % 2 == 1 {
            sets.nodes.resume(leader)?;
            let state = sets.nodes.wait_equal()?;
            let sets = state["volumes"][VOLUME]["map"]["sets"].as_array().context("no sets")?;
            for (set, left) in sets.iter().zip(&left) {
                ensure!(epoch(set) >= epoch(left) && leads(set)? != name_of(leader), "{set}");
            }
        }
    }
    say(&format!("{}: the sets had moved after {times:?}", case.name()));
    Ok(times)
}

#[test] // R4, PROTOCOL 15
fn the_leader_of_the_cluster_dies_and_the_next_one_moves_its_sets() {
    case(NEEDS, |case| lose_the_leader(case).map(drop));
}

#[test]
#[ignore = "measures speed: make bench"]
fn speed_of_removing_a_dead_node_from_its_sets() {
    case(NEEDS, |case| {
        let (took, times) = (kill_a_follower(case)?, lose_the_leader(case)?);
        ensure!(took <= MOVED_WITHIN, "it took {took:?}");
        ensure!(times.iter().all(|took| *took <= ELECTED_AND_MOVED_WITHIN), "{times:?}");
        Ok(())
    });
}

#[test] // PROTOCOL 23
fn a_set_at_its_least_size_holds_who_is_lost_and_takes_it_back() {
    case(NEEDS, |case| {
        let mut sets = Sets::cluster(case, 5)?;
        let leader = sets.nodes.leader()?;
        let on: Vec<usize> = sets.nodes.numbers().filter(|number| *number != leader).take(3).collect();
        sets.make(3, &on)?;
        let first = sets.sets(leader)?;
        sets.nodes.kill(on[2])?;
        wait_left(&sets, on[2], leader, &first)?;
        let before = sets.sets(leader)?;
        sets.nodes.pause(on[1])?;
        let report = eventually_ok("the set is read-only", SEEN_WITHIN, || {
            let report = sets.reports(leader)?.remove(0);
            ensure!(report["state"] == "read-only", "{report}");
            Ok(report)
        })?;
        let held = &report["held"][0];
        ensure!(held["reason"] == "lost" && held["since_ms"].as_u64().is_some_and(|at| at > 0), "{report}");
        ensure!(held["brick"].as_str().is_some_and(|brick| brick.starts_with(&name_of(on[1]))), "{report}");
        ensure!(report["epoch"] == epoch(&before[0]), "it is held, and stays in sync: {report}");
        let commands = sets.nodes.commands(leader)?;
        stays(|| {
            ensure!(sets.nodes.commands(leader)? == commands, "something goes on being changed");
            Ok(())
        })?;
        sets.nodes.resume(on[1])?;
        eventually_ok("it is back", SEEN_WITHIN, || {
            let report = sets.reports(leader)?.remove(0);
            ensure!(report["state"] == "degraded" && report["held"].as_array().is_some_and(Vec::is_empty), "{report}");
            Ok(())
        })
    });
}

#[test] // R3, PROTOCOL 15
fn a_member_that_the_primary_hears_stays_though_the_leader_of_the_cluster_does_not() {
    case(CUTS, |case| {
        let dir = case.in_memory()?;
        let net = Net::make(&dir, 3)?;
        let nodes = Nodes::cluster_in(&dir, &net, 3)?;
        // The nodes end before their network does.
        let sets = Sets { nodes, dir };
        let leader = sets.nodes.leader()?;
        let on: Vec<usize> = sets.nodes.numbers().filter(|number| *number != leader).collect();
        let (primary, backup) = (on[0], on[1]);
        sets.make(2, &[primary, backup])?;
        let (from_leader, to_leader) = ((leader, backup), (backup, leader));
        net.lose(&[from_leader, to_leader])?;
        eventually_ok("the cut is seen", SEEN_WITHIN, || {
            let status = sets.nodes.status(leader)?;
            ensure!(status["nodes"][backup - 1]["is_reachable"] == false, "{status:#}");
            Ok(())
        })?;
        stays(|| {
            let set = sets.sets(leader)?.remove(0);
            ensure!(epoch(&set) == 1 && is_in_sync(&set, backup) && is_in_sync(&set, primary), "{set}");
            Ok(())
        })?;
        ensure!(sets.nodes.leader()? == leader, "somebody else leads the cluster: nothing was shown");
        let before = sets.sets(leader)?;
        net.lose(&[from_leader, to_leader, (primary, backup), (backup, primary)])?;
        let took = wait_left(&sets, backup, leader, &before)?;
        say(&format!("{}: nobody hears it: gone after {} ms", case.name(), took.as_millis()));
        drop(sets);
        net.heal()
    });
}

#[test] // R4, PROTOCOL 23
fn a_set_whose_last_member_is_lost_waits_and_an_operator_gives_it_up() {
    case(NEEDS, |case| {
        let mut sets = Sets::cluster(case, 5)?;
        let leader = sets.nodes.leader()?;
        let on: Vec<usize> = sets.nodes.numbers().filter(|number| *number != leader).take(2).collect();
        sets.make(2, &on)?;
        let from = sets.brick(on[1], 1);
        let reset = |sets: &Sets, more: &[&str]| {
            sets.nodes.brickctl(leader, &[&["volume", "reset-set", VOLUME, "0", "--from", &from], more].concat())
        };
        let refused = reset(&sets, &["--accept-loss"])?.refused(1)?;
        ensure!(refused.contains("is in sync and not known to be lost"), "{refused}");
        ensure!(refused.contains(&sets.brick(on[0], 0)), "by its place: {refused}");
        let before = sets.sets(leader)?;
        sets.nodes.kill(on[1])?;
        wait_left(&sets, on[1], leader, &before)?;
        sets.nodes.kill(on[0])?;
        eventually_ok("the set waits", SEEN_WITHIN, || {
            let report = sets.reports(leader)?.remove(0);
            ensure!(report["held"].as_array().map(Vec::len) == Some(1), "{report}");
            Ok(())
        })?;
        let refused = reset(&sets, &["--accept-loss"])?.refused(1)?;
        ensure!(refused.contains("does not answer"), "{refused}");
        let path = std::path::Path::new(from.split_once(':').map_or("", |(_, path)| path));
        std::fs::rename(path, path.with_extension("unmounted")).and_then(|()| std::fs::create_dir(path))?;
        sets.nodes.start(on[1])?;
        eventually_ok("the blank disk is reported", SEEN_WITHIN, || {
            let status = sets.nodes.brickctl(leader, &["volume", "status", VOLUME])?.stdout;
            ensure!(status.contains("is its disk mounted?"), "{status}");
            Ok(())
        })?;
        let refused = reset(&sets, &["--accept-loss"])?.refused(1)?;
        ensure!(refused.contains("cannot be read, and the other bricks would be emptied"), "{refused}");
        sets.nodes.kill(on[1])?;
        std::fs::rename(path.with_extension("unmounted"), path)?;
        sets.nodes.start(on[1])?;
        stays(|| {
            let set = sets.sets(leader)?.remove(0);
            ensure!(leads(&set)? == name_of(on[0]), "who may lack what was acknowledged leads: {set}");
            Ok(())
        })?;
        let refused = reset(&sets, &[])?.refused(1)?;
        ensure!(refused.contains("--accept-loss"), "{refused}");
        let beside = sets.nodes.brickctl(leader, &["volume", "reset-set", VOLUME, "7", "--from", &from])?.refused(1)?;
        ensure!(beside.contains("has no set 7"), "{beside}");
        reset(&sets, &["--accept-loss"])?.ok()?;
        let report = sets.reports(leader)?.remove(0);
        ensure!(report["primary"] == from.as_str() && report["last_reset"]["from"] == from.as_str(), "{report}");
        ensure!(report["out"][0]["reason"] == "reset" && report["epoch"] == epoch(&before[0]) + 2, "{report}");
        let set = sets.sets(leader)?.remove(0);
        ensure!(set["members"][0]["incarnation"] == 2 && set["members"][1]["incarnation"] == 1, "{set}");
        Ok(())
    });
}

#[test] // R4, PROTOCOL 23
fn an_operator_gives_up_two_in_sync_bricks_that_were_lost_at_the_same_moment() {
    case(NEEDS, |case| {
        let mut sets = Sets::cluster(case, 5)?;
        let leader = sets.nodes.leader()?;
        let on: Vec<usize> = sets.nodes.numbers().filter(|number| *number != leader).take(3).collect();
        sets.make(3, &on)?;
        let (from, before) = (sets.brick(on[2], 2), sets.sets(leader)?);
        sets.nodes.kill(on[2])?;
        wait_left(&sets, on[2], leader, &before)?;
        // Without a majority, the cluster notices neither loss before the other.
        sets.nodes.kill(on[0]).and_then(|()| sets.nodes.kill(on[1]))?;
        sets.nodes.start(on[2])?;
        eventually_ok("the status names no dead brick for the reset", SEEN_WITHIN, || {
            let report = sets.reports(leader)?.remove(0);
            ensure!(report["to_do"].as_str().is_some_and(|it| it.contains("--from NODE:/PATH")), "{report}");
            Ok(())
        })?;
        let reset = |more: &[&str]| {
            sets.nodes.brickctl(leader, &[&["volume", "reset-set", VOLUME, "0", "--from", &from], more].concat())
        };
        let before = sets.sets(leader)?;
        reset(&[])?.refused(1)?;
        ensure!(sets.sets(leader)? == before, "a refused reset has changed the set");
        reset(&["--accept-loss"])?.ok()?;
        let report = sets.reports(leader)?.remove(0);
        ensure!(report["primary"] == from.as_str() && report["last_reset"]["from"] == from.as_str(), "{report}");
        Ok(())
    });
}

#[test]
fn who_is_left_without_a_majority_says_what_stands_still_and_what_to_do() {
    case(NEEDS, |case| {
        let mut sets = Sets::cluster(case, 2)?;
        sets.make(2, &[1, 2])?;
        ensure!(sets.nodes.voters(2)? == ["node-1"]);
        sets.nodes.brickctl(2, &["volume", "set", VOLUME, "read-without-lease", "off"])?.ok()?;
        sets.nodes.kill(1)?;
        eventually_ok("it is said that nobody leads", SEEN_WITHIN, || {
            let (cluster, volume) = (sets.nodes.status(2)?, sets.nodes.json(2, &["volume", "status", VOLUME])?);
            ensure!(cluster["leader"].is_null() && volume["healthy"] == false, "{cluster:#}");
            for lost in [&cluster["no_majority"], &volume["no_majority"]] {
                ensure!(lost["missing"][0] == "node-1" && lost["since_ms"].is_u64(), "{lost}");
            }
            let set = &volume["sets"][0];
            ensure!(set["state"] == "stands-still" && set["waits_for"][0] == sets.brick(1, 0).as_str(), "{set}");
            Ok(())
        })?;
        for args in [&["cluster", "status"][..], &["volume", "status", VOLUME]] {
            let text = sets.nodes.brickctl(2, args)?.ok()?;
            ensure!(text.contains("What to do: start brickd on node-1"), "{text}");
        }
        sets.nodes.start(1)?;
        eventually_ok("all is well again", SEEN_WITHIN, || {
            let volume = sets.nodes.json(2, &["volume", "status", VOLUME])?;
            ensure!(volume["healthy"] == true && volume["no_majority"].is_null(), "{volume:#}");
            Ok(())
        })
    });
}

#[test]
fn options_of_sets_are_refused_with_a_reason() {
    case(NEEDS, |case| {
        let sets = Sets::cluster(case, 2)?;
        sets.make(2, &[1, 2])?;
        let set = |volume: &str, key: &str, value: &str| sets.nodes.brickctl(2, &["volume", "set", volume, key, value]);
        let refused = set(VOLUME, "min-in-sync", "3")?.refused(1)?;
        ensure!(refused.contains("a set of this volume has 2 bricks, so give 1 to 2"), "{refused}");
        let refused = set(VOLUME, "min-in-sync", "0")?.refused(1)?;
        ensure!(refused.contains("auto, or a whole number from 1 to 5"), "{refused}");
        let refused = set(VOLUME, "lease", "3000")?.refused(1)?;
        ensure!(refused.contains("stop it first"), "{refused}");
        set(VOLUME, "min-in-sync", "2")?.ok()?;
        ensure!(sets.reports(1)?[0]["min_in_sync"] == 2, "both have to acknowledge");
        sets.nodes.make_volume(1, "one")?;
        let refused = set("one", "min-in-sync", "1")?.refused(1)?;
        ensure!(refused.contains("for volumes with replicas"), "{refused}");
        let refused = set("one", "lease", "50")?.refused(1)?;
        ensure!(refused.contains("1000ms to 10000ms"), "{refused}");
        Ok(())
    });
}

/// Looks again and again for some seconds: it has to hold each time.
fn stays(mut holds: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let until = Instant::now() + STAYS_SO;
    while Instant::now() < until {
        holds()?;
    }
    Ok(())
}
