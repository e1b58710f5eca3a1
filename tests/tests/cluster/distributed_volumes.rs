//! Volumes whose bricks are on several nodes: programs see one file system, whichever node they mount through, and a
//! node that is killed is a pause (N1 to N5, PROTOCOL 5-9, 13, 28 over real connections).

use anyhow::{Context as _, bail, ensure};
use brickfs_tests::admin::Said;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{Need, is_soak};
use brickfs_tests::nodes::{Nodes, brick_on, free_port, name_of};
use brickfs_tests::polling;
use brickfs_tests::tree::{Detail, Tree, change_tree, make_tree};
use brickfs_tests::workers::{Workers, all_is_there};
use serde_json::json;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Barrier, mpsc};
use std::thread;
use std::time::{Duration, Instant};

const NEEDS: &[Need] = &[Need::Root, Need::Fuse];
const VOLUME: &str = "wide";
const SEEN_WITHIN: Duration = Duration::from_secs(20);
/// Longer than a connection is believed in and than an election; shorter than a client waits (30 s).
fn stands_still() -> Duration {
    Duration::from_secs(if is_soak() { 10 } else { 7 })
}

/// For each worker. A file takes about 40 requests on a strict mount.
fn files_between_faults() -> u64 {
    if is_soak() { 20 } else { 5 }
}

/// A cluster with a started volume of two bricks on each node.
struct Wide {
    nodes: Nodes,
    dir: PathBuf,
}

impl Wide {
    fn start(case: &Case, count: usize) -> anyhow::Result<Wide> {
        let dir = case.in_memory()?;
        let nodes = Nodes::cluster(&dir, count)?;
        let wide = Wide { nodes, dir };
        let bricks: Vec<PathBuf> = (1..=2 * count).map(|brick| wide.brick(brick)).collect();
        // Given to the last node: any of them can.
        wide.nodes.make_volume_over(count, VOLUME, count, &bricks)?;
        Ok(wide)
    }

    fn brick(&self, number: usize) -> PathBuf {
        self.dir.join(format!("brick-{number}"))
    }

    /// Mounts through a node.
    fn mount(&self, node: usize, name: &str) -> anyhow::Result<Mount> {
        let source = format!("{}:/{VOLUME}", name_of(node));
        Mount::start(&self.nodes.socket(node), &source, &self.dir.join(name), &["-o", "strict"])
    }

    fn is_healthy(&self, node: usize) -> anyhow::Result<()> {
        let status = self.nodes.json(node, &["volume", "status", VOLUME])?;
        ensure!(status["healthy"] == true, "{status}");
        Ok(())
    }
}

#[test]
fn a_tree_over_two_nodes_is_what_a_local_one_is_through_either_node() {
    polling::keep_default();
    case(NEEDS, |case| {
        let wide = Wide::start(case, 2)?;
        wide.is_healthy(2)?;
        let local = wide.dir.join("local");
        fs::create_dir(&local).at(&local)?;
        let (first, second) = (wide.mount(1, "m1")?, wide.mount(2, "m2")?);
        for root in [first.path(), &local] {
            make_tree(root)?;
        }
        Tree::of(&local, Detail::Contents)?.must_equal(&Tree::of(second.path(), Detail::Contents)?)?;
        for root in [second.path(), &local] {
            change_tree(root)?;
        }
        let expected = Tree::of(&local, Detail::Contents)?;
        for root in [first.path(), second.path()] {
            expected.must_equal(&Tree::of(root, Detail::Contents)?)?;
        }
        let linked = fs::metadata(first.path().join("renamed-5/file-1")).context("the linked file")?;
        ensure!(linked.nlink() == 2, "{} links", linked.nlink());
        for brick in 1..=4 {
            let count = fs::read_dir(wide.brick(brick)).at(wide.brick(brick))?.count();
            ensure!(count > 3, "brick {brick} has {count} entries: its node got no part of the volume");
        }
        first.unmount()?;
        second.unmount()
    });
}

#[test]
fn names_and_appends_from_mounts_of_two_nodes_are_exact() {
    case(NEEDS, |case| {
        let wide = Wide::start(case, 2)?;
        let mounts = [wide.mount(1, "m1")?, wide.mount(2, "m2")?];
        let (won, start) = (AtomicU64::new(0), Barrier::new(2));
        let appended = "appended";
        thread::scope(|scope| -> anyhow::Result<()> {
            let race = |root: PathBuf, who: u64| {
                let (won, start) = (&won, &start);
                scope.spawn(move || -> anyhow::Result<()> {
                    start.wait();
                    for name in 0..100 {
                        let path = root.join(format!("once-{name}"));
                        match File::create_new(&path) {
                            Ok(_) => drop(won.fetch_add(1, Ordering::Relaxed)),
                            Err(error) => ensure!(error.kind() == ErrorKind::AlreadyExists, "{error}"),
                        }
                    }
                    let path = root.join(appended);
                    let mut file = OpenOptions::new().create(true).append(true).open(&path).at(&path)?;
                    (0..200).try_for_each(|line| file.write_all(format!("{who} {line:03}\n").as_bytes()).at(&path))
                })
            };
            let racers = [race(mounts[0].path().into(), 1), race(mounts[1].path().into(), 2)];
            racers.into_iter().try_for_each(|racer| racer.join().expect("a racer panicked"))
        })?;
        let won = won.into_inner();
        ensure!(won == 100, "{won} of 100 names were made");
        let text = fs::read_to_string(mounts[0].path().join(appended)).context("what was appended")?;
        let lines: Vec<&str> = text.lines().collect();
        ensure!(lines.len() == 400, "{} lines of 400", lines.len());
        for who in ["1 ", "2 "] {
            let own: Vec<&&str> = lines.iter().filter(|line| line.starts_with(who)).collect();
            ensure!(own.len() == 200 && own.is_sorted(), "the lines of {who}are not all there and in order");
        }
        mounts.into_iter().try_for_each(Mount::unmount)
    });
}

#[test]
fn a_node_that_is_killed_is_a_pause_for_programs_and_nothing_is_lost() {
    case(NEEDS, |case| {
        let mut wide = Wide::start(case, 3)?;
        let mount = wide.mount(1, "m")?;
        let workers = Workers::start(mount.path(), 3);
        let kills = if is_soak() { 4 } else { 3 };
        let run = (0..kills).try_for_each(|round| {
            workers.go_on(files_between_faults())?;
            // The third one is mounted through.
            let node = [2, 3, 1, 2][round % 4];
            wide.nodes.kill(node)?;
            wide.nodes.start(node)?;
            workers.go_on(files_between_faults())
        });
        let counts = workers.end(run)?;
        mount.unmount()?;
        let again = wide.mount(2, "again")?;
        all_is_there(again.path(), &counts)?;
        again.unmount()
    });
}

#[test]
fn a_node_that_stands_still_is_a_pause_for_programs_and_nothing_is_lost() {
    case(NEEDS, |case| {
        let wide = Wide::start(case, 3)?;
        let mount = wide.mount(1, "m")?;
        let mut admin = wide.nodes.admin(3)?;
        let workers = Workers::start(mount.path(), 4);
        let run = workers.go_on(files_between_faults()).and_then(|()| {
            let (node, since) = (2, Instant::now());
            wide.nodes.pause(node)?;
            eventually_ok("the others see that it is away", SEEN_WITHIN, || {
                // Not `brickctl`: see `Nodes::brickctl`.
                let said = admin.ask(&json!({"cluster_status": {}}), SEEN_WITHIN);
                let Said::Done(status) = said else { bail!("{said:?}") };
                ensure!(status["cluster"]["nodes"][node - 1]["is_reachable"] == false, "{status:#}");
                Ok(())
            })?;
            // So long is the fault; what is waited for is the programs' going on after it.
            thread::sleep(stands_still().saturating_sub(since.elapsed()));
            wide.nodes.resume(node)?;
            workers.go_on(files_between_faults())
        });
        let counts = workers.end(run)?;
        mount.unmount()?;
        wide.nodes.wait_healthy()?;
        let again = wide.mount(2, "again")?;
        all_is_there(again.path(), &counts)?;
        again.unmount()
    });
}

#[test]
fn a_node_that_moves_to_another_address_is_a_pause_for_programs_and_nothing_is_lost() {
    case(NEEDS, |case| {
        let mut wide = Wide::start(case, 3)?;
        let mounts = [wide.mount(1, "m1")?, wide.mount(2, "m2")?];
        // Programs on a mount of a node that stays, and on one of a node that moves.
        let workers: Vec<Workers> = mounts
            .iter()
            .enumerate()
            .map(|(number, mount)| {
                let root = mount.path().join(format!("of-{number}"));
                fs::create_dir(&root).at(&root)?;
                anyhow::Ok(Workers::start(&root, 2))
            })
            .collect::<anyhow::Result<_>>()?;
        let run = [2, 3].into_iter().try_for_each(|node| {
            workers.iter().try_for_each(|workers| workers.go_on(files_between_faults()))?;
            let (old, new) = (wide.nodes.address(node).to_owned(), format!("127.0.0.1:{}", free_port()?));
            wide.nodes.stop(node)?;
            wide.nodes.place_mut(node).address = new.clone();
            wide.nodes.start(node)?;
            // Nobody answers for it at the old one, so nothing but the new one helps.
            for number in wide.nodes.numbers() {
                eventually_ok("every node knows the new address", SEEN_WITHIN, || {
                    let state = wide.nodes.cluster_json(number)?;
                    let nodes = state["nodes"].as_object().context("no nodes")?;
                    let moved = nodes.values().find(|one| one["name"] == name_of(node).as_str());
                    let addresses = &moved.context("it is gone")?["addresses"];
                    ensure!(*addresses == json!([new]), "node-{number} knows {addresses}, not {new}, once {old}");
                    Ok(())
                })?;
            }
            workers.iter().try_for_each(|workers| workers.go_on(files_between_faults()))
        });
        let mut run = Some(run);
        let mut counts = Vec::new();
        for workers in workers {
            counts.push(workers.end(run.take().unwrap_or(Ok(())))?);
        }
        wide.nodes.wait_healthy()?;
        for (number, counts) in counts.iter().enumerate() {
            // Each sees what was made through the other one.
            all_is_there(&mounts[1 - number].path().join(format!("of-{number}")), counts)?;
        }
        mounts.into_iter().try_for_each(Mount::unmount)
    });
}

#[test] // PROTOCOL 27
fn what_children_inherit_is_not_acknowledged_before_an_away_node_knows_it() {
    case(NEEDS, |case| {
        let mut wide = Wide::start(case, 2)?;
        let mount = wide.mount(1, "m")?;
        let mut homed_here = None;
        for number in 0..64 {
            let name = format!("dir-{number}");
            fs::create_dir(mount.path().join(&name)).at(mount.path())?;
            if wide.brick(1).join(&name).is_dir() {
                homed_here = Some(name);
                break;
            }
        }
        let name = homed_here.context("no directory was made on brick 1")?;
        let (dir, at_home) = (mount.path().join(&name), wide.brick(1).join(&name));
        let make = |from: usize| -> anyhow::Result<Vec<u32>> {
            let make = |number: usize| {
                let path = dir.join(format!("file-{number}"));
                File::create_new(&path).at(&path)?.metadata().at(&path).map(|file| file.gid())
            };
            (from..from + 16).map(make).collect()
        };
        ensure!(make(0)?.iter().all(|gid| *gid == 0), "files of another group");
        std::os::unix::fs::chown(&dir, None, Some(4242)).at(&dir)?;
        wide.nodes.kill(2)?;
        let (sender, done) = mpsc::channel();
        let changed = dir.clone();
        let change = thread::spawn(move || {
            let mode = Permissions::from_mode(0o2770);
            sender.send(fs::set_permissions(&changed, mode).at(&changed)).ok();
        });
        eventually_ok("the home has the new mode", SEEN_WITHIN, || {
            let mode = fs::metadata(&at_home).at(&at_home)?.mode() & 0o7777;
            ensure!(mode == 0o2770, "{mode:o}");
            Ok(())
        })?;
        // The client sends what met an away node again four times a second: each answer would be too early.
        let early = done.recv_timeout(Duration::from_millis(1_500));
        ensure!(early.is_err(), "acknowledged while a copy does not know it: {early:?}");
        wide.nodes.start(2)?;
        done.recv_timeout(SEEN_WITHIN).context("the change is not acknowledged")??;
        change.join().expect("the change panicked");
        let groups = make(16)?;
        ensure!(groups.iter().all(|gid| *gid == 4242), "{groups:?}");
        mount.unmount()
    });
}

#[test]
fn a_create_that_one_node_refuses_leaves_nothing_on_any() {
    case(NEEDS, |case| {
        let mut wide = Wide::start(case, 2)?;
        let brick = |node: usize, name: &str| brick_on(node, &wide.dir.join(name));
        let create = |bricks: &[String]| wide.nodes.create(1, "v2", bricks)?.refused(1);
        let blocked = wide.dir.join("blocked");
        fs::write(&blocked, "a file").at(&blocked)?;
        let line = create(&[brick(1, "new-1"), brick(2, "blocked")])?;
        ensure!(line.contains("blocked") && line.contains("not a directory"), "{line}");
        ensure!(!wide.dir.join("new-1").exists(), "a brick of a refused volume is left");
        let line = create(&[brick(1, "new-1"), format!("node-9:{}", wide.dir.join("x").display())])?;
        ensure!(line.contains("there is no node 'node-9'"), "{line}");
        let line = create(&[brick(1, "new-1"), brick_on(2, &wide.brick(2))])?;
        ensure!(line.contains(VOLUME), "{line}");
        wide.nodes.kill(2)?;
        let away = [brick(1, "new-1"), brick(2, "new-2")];
        let line = wide.nodes.create(1, "v2", &away)?.refused(1)?;
        ensure!(line.contains("node-2"), "{line}");
        ensure!(!wide.dir.join("new-1").exists(), "a brick of a refused volume is left");
        wide.nodes.start(2)?;
        eventually_ok("all bricks are served again", SEEN_WITHIN, || wide.is_healthy(1))?;
        wide.nodes.create(1, "v2", &away)?.ok()?;
        let volumes = wide.nodes.json(2, &["volume", "list"])?;
        ensure!(volumes.as_array().is_some_and(|volumes| volumes.len() == 2), "{volumes}");
        Ok(())
    });
}

#[test]
fn what_one_node_has_acknowledged_any_other_one_shows_and_mounts_at_once() {
    case(NEEDS, |case| {
        let wide = Wide::start(case, 3)?;
        for round in 0..30 {
            let (one, other) = (round % 3 + 1, (round + 1) % 3 + 1);
            let reserve = format!("{}%", round + 2);
            wide.nodes.brickctl(one, &["volume", "set", VOLUME, "reserve", &reserve])?.ok()?;
            let options = wide.nodes.json(other, &["volume", "get", VOLUME, "reserve"])?;
            ensure!(options.to_string().contains(&format!("\"{reserve}\"")), "round {round}: {options}");
        }
        for round in 0..6 {
            let (one, other) = (round % 3 + 1, (round + 1) % 3 + 1);
            let volume = format!("v{round}");
            let brick =
                |node: usize| format!("{}:{}", name_of(node), wide.dir.join(format!("{volume}-{node}")).display());
            wide.nodes
                .brickctl(one, &["volume", "create", &volume, "--force", &brick(1), &brick(2), &brick(3)])?
                .ok()?;
            wide.nodes.brickctl(one, &["volume", "start", &volume])?.ok()?;
            let source = format!("{}:/{volume}", name_of(other));
            let mount = Mount::start(&wide.nodes.socket(other), &source, &wide.dir.join(format!("m-{round}")), &[])?;
            fs::write(mount.path().join("file"), "data").at(mount.path())?;
            mount.unmount()?;
        }
        Ok(())
    });
}
