//! The node that coordinates a `volume create` over three nodes is killed in the middle of it. What it left on the
//! others is put away, with or without it, unless the command was applied; a brick that is in a volume stays, also an
//! empty one; and the same create typed again works, or says in one line why not.
//!
//! The middle is held still by a frozen file system: the third node has looked at its brick and cannot make it.

use anyhow::{Context as _, ensure};
use brickfs_tests::admin::{CommandId, Said};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{HANGING_DISK, is_soak};
use brickfs_tests::nodes::{HEALTHY_TIMEOUT, Nodes, brick_on, name_of};
use brickfs_tests::process::waits_for_frozen;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const DISK_MIB: u64 = 64;
const MADE_WITHIN: Duration = Duration::from_secs(20);
/// A node looks twice at a record, 45 s apart, before it believes that nobody ends it.
const PUT_AWAY_WITHIN: Duration = Duration::from_secs(110);
/// As long as a client may wait for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
const FILES: usize = 60;

/// Three nodes. The bricks of the third are on a disk that can be frozen. A coordinator makes its own bricks when the
/// others have made theirs. The nodes end before the disk goes.
struct Held {
    nodes: Nodes,
    disk: LoopFs,
    dir: PathBuf,
}

/// A create that was sent and is not answered yet.
struct Sent {
    id: CommandId,
    call: Value,
    answer: JoinHandle<Said>,
}

impl Held {
    fn start(case: &Case) -> anyhow::Result<Held> {
        let dir = case.in_memory()?;
        let nodes = Nodes::cluster(&dir, 3)?;
        let disk = LoopFs::make(&dir, "disk", Kind::Ext4, DISK_MIB)?;
        Ok(Held { nodes, disk, dir })
    }

    /// The directory of a volume's brick on a node.
    fn brick(&self, volume: &str, node: usize) -> PathBuf {
        let dir = if node == 3 { self.disk.path() } else { &self.dir };
        dir.join(format!("{volume}-{node}"))
    }

    fn bricks(&self, volume: &str, on: &[usize]) -> Vec<String> {
        on.iter().map(|node| brick_on(*node, &self.brick(volume, *node))).collect()
    }

    /// Sends a create from a thread of its own, under an id that can be sent again.
    fn send(&self, coordinator: usize, volume: &str, on: &[usize]) -> anyhow::Result<Sent> {
        let bricks = self.bricks(volume, on);
        let call =
            json!({"volume_create": {"name": volume, "replica": 1, "stripe": 1, "force": true, "bricks": bricks}});
        let (id, mut admin, sent) = (rand::random(), self.nodes.admin(coordinator)?, call.clone());
        let answer = std::thread::spawn(move || admin.change(id, &sent, ANSWER_TIMEOUT));
        Ok(Sent { id, call, answer })
    }

    /// The create as an operator types it: whether it was done, or its line.
    fn type_create(&self, node: usize, volume: &str, on: &[usize]) -> anyhow::Result<Result<(), String>> {
        let ran = self.nodes.create(node, volume, &self.bricks(volume, on))?;
        if ran.code == Some(0) { Ok(Ok(())) } else { ran.refused(1).map(Err) }
    }

    fn wait_made(&self, volume: &str, node: usize) -> anyhow::Result<()> {
        let format = self.brick(volume, node).join(".brickfs/format");
        eventually_ok("the brick is made", MADE_WITHIN, || fs::metadata(&format).at(&format).map(drop))
    }

    fn wait_gone(&self, volume: &str, node: usize) -> anyhow::Result<()> {
        eventually_ok("what an interrupted create left is put away", PUT_AWAY_WITHIN, || {
            gone(&self.brick(volume, node))
        })
    }

    /// The third node has the order to make its brick, and cannot.
    fn wait_held(&self) -> anyhow::Result<()> {
        let pid = self.nodes.process(3)?.pid();
        eventually("the third node waits for its disk", MADE_WITHIN, || waits_for_frozen(pid))
    }

    fn is_served(&self, node: usize, volume: &str) -> anyhow::Result<()> {
        let status = self.nodes.json(node, &["volume", "status", volume])?;
        ensure!(status["healthy"] == true, "{status:#}");
        Ok(())
    }

    /// All nodes serve a started volume, and what is written to it is there.
    fn use_volume(&self, volume: &str, name: &str) -> anyhow::Result<()> {
        for number in self.nodes.numbers() {
            eventually_ok("its bricks are served", HEALTHY_TIMEOUT, || self.is_served(number, volume))?;
        }
        let source = format!("{}:/{volume}", name_of(1));
        let mount = Mount::start(&self.nodes.socket(1), &source, &self.dir.join(name), &[])?;
        for file in 0..FILES {
            let path = mount.path().join(format!("{name}-{file}"));
            fs::write(&path, file.to_string()).at(&path)?;
        }
        mount.unmount()
    }

    /// A node looks at the records that it has: by itself, after a while, in a long run; else because it starts.
    fn look_at_records(&mut self, number: usize) -> anyhow::Result<()> {
        if is_soak() { Ok(()) } else { self.restart(number) }
    }

    fn restart(&mut self, number: usize) -> anyhow::Result<()> {
        self.nodes.stop(number)?;
        self.nodes.start(number)
    }
}

fn gone(path: &Path) -> anyhow::Result<()> {
    ensure!(!path.exists(), "{} is still there", path.display());
    Ok(())
}

/// What a killed node answers is nothing.
fn was_cut(answer: JoinHandle<Said>) -> anyhow::Result<()> {
    let said = answer.join().map_err(|_| anyhow::anyhow!("asking panicked"))?;
    ensure!(matches!(said, Said::Unknown(_)), "a coordinator that was killed has answered {said:?}");
    Ok(())
}

#[test]
fn a_create_whose_coordinator_dies_before_the_command_is_put_away_and_can_be_typed_again() {
    case(HANGING_DISK, |case| {
        let mut held = Held::start(case)?;
        // One coordinator dies while another node makes its brick, and stays away.
        let frozen = held.disk.freeze()?;
        let sent = held.send(1, "away", &[1, 2, 3])?;
        held.wait_made("away", 2)?;
        held.wait_held()?;
        held.nodes.kill(1)?;
        drop(frozen);
        held.wait_made("away", 3)?;
        was_cut(sent.answer)?;
        let line = held.type_create(2, "away", &[1, 2, 3])?.err().context("done without one of its nodes")?;
        // All are asked at once, and one reason is said.
        ensure!(line.contains("node-1") || line.contains("away-2") || line.contains("away-3"), "{line}");
        // Another one dies while it makes its own, which it ends half made, and is back at once.
        let frozen = held.disk.freeze()?;
        let other = held.send(3, "back", &[2, 3])?;
        held.wait_made("back", 2)?;
        held.wait_held()?;
        held.nodes.process(3)?.signal(Signal::KILL)?;
        drop(frozen);
        held.nodes.wait_ended(3)?;
        was_cut(other.answer)?;
        ensure!(held.brick("back", 3).exists(), "the coordinator has not begun with its own brick");
        held.nodes.start(3)?;
        // It gives up its own create, and the one that it has heard nothing more of.
        for volume in ["back", "away"] {
            held.wait_gone(volume, 3)?;
        }
        // The second node does not know yet that nobody comes: until then a try says that there is a brick.
        let line = held.type_create(3, "back", &[2, 3])?.err().context("made over the brick of another create")?;
        ensure!(line.contains("back-2") && line.contains("cleaned up within 2 minutes"), "{line}");
        let since = Instant::now();
        held.look_at_records(2)?;
        eventually_ok("the same create typed again", PUT_AWAY_WITHIN, || {
            held.type_create(3, "back", &[2, 3])?.map_err(anyhow::Error::msg)
        })?;
        say(&format!("{}: '{line}' for {} ms more", case.name(), since.elapsed().as_millis()));
        // The one that is away is not needed for this.
        held.wait_gone("away", 2)?;
        held.nodes.start(1)?;
        gone(&held.brick("away", 1))?;
        // What was given up stays given up, whoever is asked; a new one is a new one.
        for number in [1, 3] {
            let said = held.nodes.admin(number)?.change(sent.id, &sent.call, ANSWER_TIMEOUT);
            let Said::Refused(line) = said else { anyhow::bail!("the old create again: {said:?}") };
            ensure!(!line.contains('\n'), "{line}");
            for node in 1..=3 {
                gone(&held.brick("away", node)).with_context(|| format!("after '{line}' of node-{number}"))?;
            }
        }
        held.type_create(2, "away", &[1, 2, 3])?.map_err(anyhow::Error::msg)?;
        for volume in ["away", "back"] {
            held.nodes.brickctl(1, &["volume", "start", volume])?.ok()?;
        }
        // At a start all records count as old: none may be left that takes one of these.
        held.nodes.numbers().try_for_each(|number| held.restart(number))?;
        held.nodes.wait_healthy()?;
        held.use_volume("away", "m1")?;
        held.use_volume("back", "m2")
    });
}

#[test]
fn a_create_whose_coordinator_dies_after_the_command_keeps_every_brick() {
    case(HANGING_DISK, |case| {
        let mut held = Held::start(case)?;
        let (silent, coordinator, last) = (1, 3, 2);
        let frozen = held.disk.freeze()?;
        let sent = held.send(coordinator, "done", &[1, 2, 3])?;
        // The coordinator makes its own brick last, so the others have answered when it waits for its disk.
        held.wait_held()?;
        // It has made its brick and will not hear how it ended; nor does the coordinator get to its own.
        held.nodes.pause(silent)?;
        drop(frozen);
        eventually_ok("the command is applied", MADE_WITHIN, || {
            let state = held.nodes.cluster_json(last)?;
            ensure!(state["volumes"]["done"].is_object(), "no such volume");
            Ok(())
        })?;
        held.nodes.kill(coordinator)?;
        was_cut(sent.answer)?;
        held.nodes.resume(silent)?;
        // Without the coordinator: the volume is there, and the bricks are empty.
        eventually_ok("the others go on", HEALTHY_TIMEOUT, || {
            let said = held.nodes.admin(silent)?.change(sent.id, &sent.call, ANSWER_TIMEOUT);
            ensure!(matches!(said, Said::Done(_)), "the same create under its id: {said:?}");
            held.nodes.brickctl(last, &["volume", "start", "done"])?.ok()
        })?;
        let line = held.type_create(last, "done", &[1, 2, 3])?.err().context("made twice")?;
        ensure!(line.contains("done"), "{line}");
        for round in 0..2 {
            // At a start all records count as old; in the second round the coordinator is back and the bricks are used.
            for number in [silent, last] {
                held.restart(number)?;
                let path = held.brick("done", number);
                eventually_ok("the brick is served", HEALTHY_TIMEOUT, || {
                    let status = held.nodes.json(number, &["volume", "status", "done"])?;
                    let bricks = status["bricks"].as_array().context("no bricks")?;
                    let own = bricks.iter().find(|brick| brick["path"] == path.display().to_string().as_str());
                    ensure!(own.is_some_and(|brick| brick["online"] == true), "{status:#}");
                    Ok(())
                })?;
            }
            if round == 0 {
                held.nodes.start(coordinator)?;
                held.use_volume("done", "m1")?;
            }
        }
        held.restart(coordinator)?;
        held.nodes.wait_healthy()?;
        held.use_volume("done", "m2")?;
        let source = format!("{}:/done", name_of(2));
        let mount = Mount::start(&held.nodes.socket(2), &source, &held.dir.join("m3"), &[])?;
        let count = fs::read_dir(mount.path()).at(mount.path())?.count();
        ensure!(count == 2 * FILES, "{count} names");
        for (name, file) in ["m1", "m2"].iter().flat_map(|name| (0..FILES).map(move |file| (name, file))) {
            let path = mount.path().join(format!("{name}-{file}"));
            ensure!(fs::read_to_string(&path).at(&path)? == file.to_string(), "{}", path.display());
        }
        mount.unmount()
    });
}
