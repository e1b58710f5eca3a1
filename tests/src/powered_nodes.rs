//! Three nodes with a disk each, which lose their power, and a volume over them: its bricks are on the same disks as what
//! the nodes keep of the cluster.

use crate::case::Case;
use crate::eventually::eventually_ok;
use crate::loop_fs::{Kind, LoopFs};
use crate::mount::Mount;
use crate::nodes::{Nodes, Place, brick_on, free_port, name_of};
use crate::power::Powered;
use crate::scrub::Scrub;
use anyhow::{Context as _, ensure};
use std::path::PathBuf;
use std::time::Duration;

const NODES: usize = 3;
/// XFS makes no file system below 300 MiB.
const DISK_MIB: u64 = 320;
const VOLUME: &str = "wide";
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);

/// Three nodes whose state directories lie on disks of their own. The nodes end before their disks go.
pub struct PoweredNodes {
    /// The nodes.
    pub nodes: Nodes,
    disks: Vec<LoopFs>,
    point: PathBuf,
    /// Each node has two bricks, of one copy each.
    has_copies: bool,
}

impl PoweredNodes {
    /// A healthy cluster.
    pub fn cluster(case: &Case, kind: Kind) -> anyhow::Result<PoweredNodes> {
        let dir = case.in_memory()?;
        let (mut nodes, mut disks) = (Nodes::none(&dir)?, Vec::new());
        for number in 1..=NODES {
            let disk = LoopFs::make(&dir, &format!("disk{number}"), kind, DISK_MIB)?;
            let args = vec!["--connect-from".to_owned(), format!("127.0.1.{number}")];
            let place = Place { address: format!("127.0.0.1:{}", free_port()?), words_before: Vec::new(), args };
            nodes.add_at(place, Some(disk.path().join("state")))?;
            disks.push(disk);
        }
        nodes.join_all()?;
        nodes.wait_voters()?;
        Ok(PoweredNodes { nodes, disks, point: dir.join("mnt"), has_copies: false })
    }

    /// With a started volume of a set for each node, whose second copies are on the next one.
    pub fn with_copies(case: &Case, kind: Kind) -> anyhow::Result<PoweredNodes> {
        let mut powered = PoweredNodes::cluster(case, kind)?;
        powered.has_copies = true;
        let brick = |set: usize, member: usize| {
            let node = (set + member) % NODES + 1;
            brick_on(node, &powered.disks[node - 1].path().join(format!("brick-{member}")))
        };
        let bricks: Vec<String> = (0..NODES).flat_map(|set| [brick(set, 0), brick(set, 1)]).collect();
        let mut args = vec!["volume", "create", VOLUME, "--force", "--replica", "2"];
        args.extend(bricks.iter().map(String::as_str));
        powered.nodes.brickctl(1, &args)?.ok()?;
        powered.nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        Ok(powered)
    }

    /// The same with a started volume of a brick on each node.
    pub fn with_volume(case: &Case, kind: Kind) -> anyhow::Result<PoweredNodes> {
        let powered = PoweredNodes::cluster(case, kind)?;
        powered.nodes.make_volume_over(1, VOLUME, NODES, &powered.bricks())?;
        Ok(powered)
    }

    /// These nodes stop at one moment, and what was not written is lost.
    pub fn stop(&mut self, numbers: &[usize]) -> anyhow::Result<()> {
        numbers.iter().try_for_each(|number| self.nodes.pause(*number))?;
        numbers.iter().try_for_each(|number| self.disks[number - 1].lose_power())?;
        numbers.iter().try_for_each(|number| self.nodes.kill(*number))
    }

    /// The power is back.
    pub fn start(&mut self, numbers: &[usize]) -> anyhow::Result<()> {
        self.boot(numbers)?;
        self.nodes.wait_healthy()
    }

    /// The same, but other nodes may stay down.
    pub fn boot(&mut self, numbers: &[usize]) -> anyhow::Result<()> {
        numbers.iter().try_for_each(|number| self.disks[number - 1].mount_again())?;
        numbers.iter().try_for_each(|number| self.nodes.launch(*number))?;
        numbers.iter().try_for_each(|number| self.nodes.wait_ready(*number))
    }
}

fn numbers_of(parts: &[usize]) -> Vec<usize> {
    parts.iter().map(|part| part + 1).collect()
}

impl Powered for PoweredNodes {
    fn mount(&self) -> anyhow::Result<Mount> {
        Mount::start(&self.nodes.socket(1), &format!("{}:/{VOLUME}", name_of(1)), &self.point, &[])
    }

    fn lose_power(&mut self, mount: Mount, parts: &[usize]) -> anyhow::Result<()> {
        let numbers = numbers_of(parts);
        // What a program was answered before is done, and nothing after.
        numbers.iter().try_for_each(|number| self.nodes.pause(*number))?;
        mount.kill()?;
        self.stop(&numbers)
    }

    fn come_back(&mut self, parts: &[usize]) -> anyhow::Result<()> {
        self.start(&numbers_of(parts))?;
        eventually_ok("all bricks are served and looked through", OPEN_TIMEOUT, || {
            let status = self.nodes.json(1, &["volume", "status", VOLUME])?;
            ensure!(status["healthy"] == true, "{status:#}");
            let bricks = status["bricks"].as_array().context("no bricks")?;
            ensure!(bricks.iter().all(|brick| brick["mending"] == false), "{status:#}");
            Ok(())
        })
    }

    fn scrub(&self) -> Scrub {
        Scrub::new(self.nodes.socket(1), VOLUME)
    }

    fn bricks(&self) -> Vec<PathBuf> {
        // The first copies.
        let name = if self.has_copies { "brick-0" } else { "brick" };
        self.disks.iter().map(|disk| disk.path().join(name)).collect()
    }
}
