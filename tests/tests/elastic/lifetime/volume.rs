//! Three nodes and a volume. Every brick has a disk of its own, and a new set has both XFS and btrfs.

use super::PATIENCE;
use super::coding::GEOMETRY;
use super::events::detail;
use super::shape::Shape;
use anyhow::{Context as _, ensure};
use brickfs_cluster::state::VolumeState;
use brickfs_common::ids::SetId;
use brickfs_tests::case::Case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::nodes::{Nodes, Place, brick_on, free_port};
use brickfs_tests::run::shell;
use brickfs_tests::scrub::Scrub;
use brickfs_tests::site::{Machine, Site, VOLUME};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

pub const KINDS: [Kind; 2] = [Kind::Xfs, Kind::Btrfs];
/// How many snapshots the schedule keeps.
pub const SCHEDULED: usize = 1;
/// Each look starts `brickctl`, which would otherwise take much of the CPU.
const POLL_PAUSE: Duration = Duration::from_millis(150);
const ASIDE_DIR: &str = ".brickfs/aside";
const DISK_MIB: u64 = 700;

fn poll<T>(what: &str, attempt: impl Fn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    eventually_ok(what, PATIENCE, || attempt().inspect_err(|_| std::thread::sleep(POLL_PAUSE)))
}

pub fn words(texts: &[String]) -> Vec<&str> {
    texts.iter().map(String::as_str).collect()
}

/// A disk and its brick.
pub struct Disk {
    pub fs: LoopFs,
    pub node: usize,
}

impl Disk {
    pub fn path(&self) -> PathBuf {
        self.fs.path().join("brick")
    }

    /// The brick as `brickctl` takes it.
    pub fn brick(&self) -> String {
        brick_on(self.node, &self.path())
    }
}

/// Commands go to node 1.
pub struct Volume {
    pub site: Site,
    pub shape: Shape,
    /// Whether the current event is a reason for a heal to set files aside.
    pub may_set_aside: bool,
    clients: Vec<Machine>,
    /// The disks with the nodes' state.
    system_disks: Vec<LoopFs>,
    disks: Vec<Rc<Disk>>,
    disks_made: usize,
    sets_made: usize,
}

impl Volume {
    pub fn start(case: &Case, shape: Shape) -> anyhow::Result<Volume> {
        let dir = case.in_memory()?;
        let (mut nodes, mut system_disks) = (Nodes::none(&dir)?, Vec::new());
        for node in 1..=3 {
            let disk = LoopFs::make(&dir, &format!("system-{node}"), Kind::Xfs, DISK_MIB)?;
            let args = vec!["--poll=off".to_owned(), format!("--connect-from=127.0.1.{node}")];
            let place = Place { address: format!("127.0.0.1:{}", free_port()?), words_before: Vec::new(), args };
            nodes.add_at(place, Some(disk.path().join("state")))?;
            system_disks.push(disk);
        }
        nodes.join_all()?;
        nodes.wait_voters()?;
        let site = Site { nodes, dir };
        let clients = vec![site.add(1, "client-0", &[])?, site.add(1, "client-1", &[])?];
        let mut volume = Volume {
            site,
            shape,
            may_set_aside: false,
            clients,
            system_disks,
            disks: Vec::new(),
            disks_made: 0,
            sets_made: 0,
        };
        let mut args = vec![format!("--replica={}", shape.replicas())];
        while volume.sets_made < 2 {
            args.extend(volume.new_group()?);
        }
        volume.run("volume create", &words(&args))?;
        volume.run("volume start", &[])?;
        volume.run("volume set", &["rebalance-throttle", "aggressive"])?;
        if shape.is_coded() {
            volume.run("volume set", &["coding", GEOMETRY])?;
        }
        volume.scrub().wait_covered()?;
        Ok(volume)
    }

    /// Runs `brickctl COMMAND VOLUME ARGS...`, which must succeed.
    pub fn run(&self, command: &str, args: &[&str]) -> anyhow::Result<String> {
        let words: Vec<&str> = command.split(' ').chain([VOLUME]).chain(args.iter().copied()).collect();
        self.site.nodes.brickctl(1, &words)?.ok()
    }

    pub fn json(&self, command: &str, args: &[&str]) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.run(command, &[args, &["-o", "json"]].concat())?)?)
    }

    /// Waits until the JSON of a command meets a condition.
    pub fn wait(&self, what: &str, command: &str, args: &[&str], holds: fn(&Value) -> bool) -> anyhow::Result<Value> {
        poll(what, || {
            let answer = self.json(command, args)?;
            ensure!(holds(&answer), "{answer}");
            Ok(answer)
        })
    }

    pub fn wait_unhealthy(&self) -> anyhow::Result<()> {
        self.wait("the volume is not healthy", "volume status", &[], |it| it["healthy"] == false).map(drop)
    }

    pub fn wait_healthy(&self) -> anyhow::Result<()> {
        poll("the volume is healthy", || {
            let verdict = self.run("volume status", &["--check"]);
            if self.may_set_aside && verdict.as_ref().is_err_and(|error| error.to_string().contains(ASIDE_DIR)) {
                self.delete_files_set_aside()?;
            }
            verdict.map(drop)
        })
    }

    /// Does what the status asks for. The checks of the contents then show whether any of the files was needed.
    fn delete_files_set_aside(&self) -> anyhow::Result<()> {
        for dir in self.disks.iter().map(|disk| disk.path().join(ASIDE_DIR)).filter(|dir| dir.exists()) {
            let deleted = shell(r#"find "$1" -mindepth 1 -delete -print"#, &[&dir])?.ok()?;
            deleted.lines().for_each(|path| detail(&format!("the operator deletes {path}")));
        }
        Ok(())
    }

    pub fn scrub(&self) -> Scrub {
        Scrub::new(self.site.nodes.socket(1), VOLUME)
    }

    pub fn resume_schedule(&self) -> anyhow::Result<()> {
        self.run("snapshot schedule", &["--hourly", &SCHEDULED.to_string()]).map(drop)
    }

    fn pause_schedule(&self) -> anyhow::Result<()> {
        self.run("snapshot schedule", &["--hourly", "0"])?;
        self.wait("no snapshot is being taken", "snapshot list", &[], |it| it["creating"].is_null()).map(drop)
    }

    /// Waits until the volume is healthy with its schedule, and pauses that so that nothing changes under the checks.
    pub fn settle(&self) -> anyhow::Result<()> {
        self.wait("the schedule has taken a snapshot", "snapshot list", &[], |list| {
            list["snapshots"].as_array().into_iter().flatten().any(|row| row["series"] == "hourly")
        })?;
        self.wait("the names are checked", "volume jobs", &[], |report| {
            let mut subjects =
                report["jobs"].as_array().into_iter().flatten().filter_map(|job| job["subject"].as_str());
            report["unknown"][0].is_null() && !subjects.any(|subject| subject.starts_with("names"))
        })?;
        self.wait_healthy()?;
        self.pause_schedule()?;
        self.wait_healthy()
    }

    pub fn mount(&self, client: usize) -> anyhow::Result<Mount> {
        let source = self.site.source(&[1, 2, 3], VOLUME);
        self.site.mount_with(&self.clients[client], Some(&source), &format!("mount-{client}"), "poll=off,timeout=120")
    }

    /// Does something on a further mount, while the programs use theirs.
    pub fn on_extra_mount(&self, work: impl FnOnce(&Path) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let source = self.site.source(&[1, 2, 3], VOLUME);
        let mount = self.site.mount_with(&self.clients[0], Some(&source), "extra", "poll=off,timeout=120")?;
        work(mount.path())?;
        mount.unmount()
    }

    pub fn mount_snapshot(&self, name: &str) -> anyhow::Result<Mount> {
        let source = self.site.source(&[1, 2, 3], &format!("{VOLUME}@{name}"));
        self.site.mount_with(&self.clients[0], Some(&source), "frozen", "poll=off,timeout=60,loose")
    }

    /// The volume in the cluster state, once all nodes have the same.
    pub fn state(&self) -> anyhow::Result<VolumeState> {
        Ok(serde_json::from_value(self.site.nodes.wait_equal()?["volumes"][VOLUME].take())?)
    }

    pub fn disk_of(&self, brick: &str) -> anyhow::Result<Rc<Disk>> {
        let disk = self.disks.iter().find(|disk| disk.path().as_os_str() == brick);
        disk.cloned().with_context(|| format!("the disk of {brick} has been removed"))
    }

    /// The disks of each set that has not been removed.
    pub fn sets(&self) -> anyhow::Result<BTreeMap<SetId, Vec<Rc<Disk>>>> {
        let (info, mut sets) = (self.json("volume info", &[])?, BTreeMap::<SetId, Vec<_>>::new());
        for brick in info["bricks"].as_array().context("no bricks")? {
            let disk = self.disk_of(brick["path"].as_str().context("no path")?)?;
            sets.entry(serde_json::from_value(brick["set"].clone())?).or_default().push(disk);
        }
        Ok(sets)
    }

    /// The disks of each group of sets that has not been removed.
    pub fn groups(&self) -> anyhow::Result<Vec<Vec<Rc<Disk>>>> {
        let sets = Vec::from_iter(self.sets()?.into_values());
        Ok(sets.chunks(self.shape.sets_per_group()).map(<[_]>::concat).collect())
    }

    /// The other disks of a set.
    fn partners_of(&self, disk: &Rc<Disk>) -> anyhow::Result<Vec<Rc<Disk>>> {
        let set = self.sets()?.into_values().find(|set| set.iter().any(|other| Rc::ptr_eq(other, disk)));
        Ok(set.into_iter().flatten().filter(|other| !Rc::ptr_eq(other, disk)).collect())
    }

    pub fn partner_of(&self, disk: &Rc<Disk>) -> anyhow::Result<Rc<Disk>> {
        self.partners_of(disk)?.into_iter().next().context("the disk has no partner")
    }

    /// The nodes that could hold a replacement of a disk, which include its own.
    pub fn nodes_for(&self, disk: &Rc<Disk>) -> anyhow::Result<Vec<usize>> {
        let partners = self.partners_of(disk)?;
        Ok((1..=3).filter(|node| partners.iter().all(|partner| partner.node != *node)).collect())
    }

    pub fn mount_disks_again(&self, node: usize) -> anyhow::Result<()> {
        self.file_systems(node).try_for_each(LoopFs::mount_again)
    }

    /// Mounts a new disk, at a new path or in place of a removed one.
    pub fn new_disk(&mut self, node: usize, kind: Kind, instead_of: Option<&Disk>) -> anyhow::Result<String> {
        self.disks_made += 1;
        let unused = self.site.dir.join(format!("disk-{}", self.disks_made));
        let point = instead_of.map_or(unused, |old| old.fs.path().to_owned());
        let disk = Rc::new(Disk { fs: LoopFs::make_in(point.with_extension("img"), point, kind, DISK_MIB)?, node });
        self.disks.push(disk.clone());
        Ok(disk.brick())
    }

    /// The bricks for another group of sets. The first of each set, which leads it, is on XFS and on btrfs in turn.
    pub fn new_group(&mut self) -> anyhow::Result<Vec<String>> {
        let (sets, replicas) = (self.sets_made..self.sets_made + self.shape.sets_per_group(), self.shape.replicas());
        self.sets_made = sets.end;
        let numbers = sets.flat_map(|set| set..set + replicas);
        numbers.map(|number| self.new_disk(number % 3 + 1, KINDS[number % 2], None)).collect()
    }

    /// Takes out a disk, on which `brickd` must not keep anything open.
    pub fn remove_disk(&mut self, disk: &Rc<Disk>) -> anyhow::Result<()> {
        self.disks.retain(|other| !Rc::ptr_eq(other, disk));
        eventually_ok("brickd has released the disk", PATIENCE, || disk.fs.remove())
    }

    /// Takes out the disks that neither the volume nor a snapshot needs.
    pub fn remove_unused_disks(&mut self) -> anyhow::Result<()> {
        let (state, mut unused) = (self.state()?, self.disks.clone());
        let state = state.with_drained();
        unused.retain(|disk| state.members().all(|member| disk.path().as_os_str() != member.path.as_str()));
        unused.iter().try_for_each(|disk| self.remove_disk(disk))
    }

    /// All file systems of a node.
    pub fn file_systems(&self, node: usize) -> impl Iterator<Item = &LoopFs> {
        let bricks = self.disks.iter().filter(move |disk| disk.node == node).map(|disk| &disk.fs);
        bricks.chain([&self.system_disks[node - 1]])
    }
}
