//! A started volume whose sets have several members, over three nodes: each set's members lie on neighbours, and each
//! node leads a set where there are three. What its members must be when everybody is in sync.

use crate::case::Case;
use crate::eventually::eventually_ok;
use crate::mount::Mount;
use crate::nodes::{Nodes, brick_on, name_of};
use crate::scrub::wait_without_ledger;
use crate::tree::Tree;
use anyhow::{Context as _, ensure};
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

/// The volume.
pub const VOLUME: &str = "safe";
const NODES: usize = 3;
const IN_SYNC_WITHIN: Duration = Duration::from_secs(30);

/// The nodes and where the members lie.
pub struct Copies {
    /// Three of them.
    pub nodes: Nodes,
    /// A directory for mounts; the bricks are in it.
    pub dir: PathBuf,
    /// Each set's members in their order, with their nodes.
    sets: Vec<Vec<(usize, PathBuf)>>,
}

impl Copies {
    /// So many sets of so many members, in memory.
    pub fn start(case: &Case, sets: usize, replica: usize) -> anyhow::Result<Copies> {
        Copies::start_in(case.in_memory()?, sets, replica)
    }

    /// The same in a directory: on `disk-1` there for the first node, and so on, where that is.
    pub fn start_in(dir: PathBuf, sets: usize, replica: usize) -> anyhow::Result<Copies> {
        let nodes = Nodes::cluster(&dir, NODES)?;
        Copies::start_on(nodes, dir, sets, replica)
    }

    /// The same on nodes that there are: on three at most, unless there are more copies.
    pub fn start_on(nodes: Nodes, dir: PathBuf, sets: usize, replica: usize) -> anyhow::Result<Copies> {
        Copies::start_with(nodes, dir, sets, replica, &[])
    }

    /// The same with further flags for `volume create`.
    pub fn start_with(
        nodes: Nodes,
        dir: PathBuf,
        sets: usize,
        replica: usize,
        flags: &[&str],
    ) -> anyhow::Result<Copies> {
        let member = |set, member| {
            let node = (set + member) % nodes.count().min(NODES.max(replica)) + 1;
            let disk = Some(dir.join(format!("disk-{node}"))).filter(|disk| disk.exists());
            (node, disk.unwrap_or_else(|| dir.clone()).join(format!("brick-{set}-{member}")))
        };
        let sets = (0..sets).map(|set| (0..replica).map(|number| member(set, number)).collect()).collect();
        Copies::start_placed(nodes, dir, sets, flags)
    }

    /// The same with the node and the path of each set's members given.
    pub fn start_placed(
        nodes: Nodes,
        dir: PathBuf,
        sets: Vec<Vec<(usize, PathBuf)>>,
        flags: &[&str],
    ) -> anyhow::Result<Copies> {
        let bricks: Vec<String> = sets.iter().flatten().map(|(node, path)| brick_on(*node, path)).collect();
        let count = sets.first().context("no set")?.len().to_string();
        let mut args = vec!["volume", "create", VOLUME, "--force", "--replica", &count];
        args.extend(flags);
        args.extend(bricks.iter().map(String::as_str));
        nodes.brickctl(2, &args)?.ok()?;
        nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        Ok(Copies { nodes, dir, sets })
    }

    /// Turns checksums off, as on a volume of an earlier release.
    pub fn without_checksums(self) -> anyhow::Result<Copies> {
        self.nodes.brickctl(1, &["volume", "set", VOLUME, "checksums", "off"])?.ok()?;
        self.sets.iter().flatten().try_for_each(|(_, brick)| wait_without_ledger(brick))?;
        Ok(self)
    }

    /// Mounts the volume by a node, on `name` in the directory.
    pub fn mount(&self, node: usize, name: &str) -> anyhow::Result<Mount> {
        self.mount_with(node, name, &["-o", "strict"])
    }

    /// The same with these arguments instead of `-o strict`.
    pub fn mount_with(&self, node: usize, name: &str, args: &[&str]) -> anyhow::Result<Mount> {
        let source = format!("{}:/{VOLUME}", name_of(node));
        Mount::start(&self.nodes.socket(node), &source, &self.dir.join(name), args)
    }

    /// `volume status` by a node.
    pub fn status(&self, node: usize) -> anyhow::Result<Value> {
        self.nodes.json(node, &["volume", "status", VOLUME])
    }

    /// Waits until a node says that every member of every set is in sync.
    pub fn wait_whole(&self, node: usize) -> anyhow::Result<()> {
        eventually_ok("every member is in sync", IN_SYNC_WITHIN, || {
            let status = self.status(node)?;
            // The problems come first, because CI may show only the first lines of a failure.
            ensure!(status["healthy"] == true, "{}\n{status:#}", status["problems"]);
            // After a loss of power members are in sync and not equal yet.
            let bricks = status["bricks"].as_array().context("no bricks")?;
            ensure!(bricks.iter().all(|brick| brick["mending"] == false), "a recovery scan is pending\n{status:#}");
            Ok(())
        })
    }

    /// The node and brick that lead a set, as a node says.
    pub fn primary(&self, set: usize, node: usize) -> anyhow::Result<&(usize, PathBuf)> {
        let status = self.status(node)?;
        let primary = status["sets"][set]["primary"].as_str().context("no primary")?;
        let mut members = self.sets[set].iter();
        members.find(|(node, path)| brick_on(*node, path) == primary).with_context(|| format!("{primary} is none"))
    }

    /// The members of a set in their order, with their nodes.
    pub fn members(&self, set: usize) -> &[(usize, PathBuf)] {
        &self.sets[set]
    }

    /// What `volume heal` by a node says as JSON, which has to end with this code.
    pub fn heal(&self, node: usize, what: &str, code: i32) -> anyhow::Result<Value> {
        let ran = self.nodes.brickctl(node, &["volume", "heal", VOLUME, what, "-o", "json"])?;
        ensure!(ran.code == Some(code), "{what} ended with {:?}, not {code}: {}{}", ran.code, ran.stdout, ran.stderr);
        serde_json::from_str(&ran.stdout).with_context(|| ran.stdout.clone())
    }

    /// The members of each set hold the same. Nothing changes meanwhile.
    pub fn members_are_equal(&self) -> anyhow::Result<()> {
        for set in &self.sets {
            let first = Tree::of_brick(&set[0].1)?;
            for (_, other) in &set[1..] {
                first
                    .must_equal(&Tree::of_brick(other)?)
                    .with_context(|| format!("{} and {}", set[0].1.display(), other.display()))?;
            }
        }
        Ok(())
    }
}
