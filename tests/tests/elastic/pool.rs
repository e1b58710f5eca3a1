//! A started volume on real nodes that a test grows and shrinks with `brickctl`.

use anyhow::{Context as _, bail, ensure};
use brickfs_tests::admin::Said;
use brickfs_tests::at::At as _;
use brickfs_tests::bricks::{self, Bricks};
use brickfs_tests::case::Case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::is_soak;
use brickfs_tests::nodes::{Nodes, VOLUME, brick_on, name_of};
use brickfs_tests::run::{Ran, shell};
use brickfs_tests::tree::{Detail, Tree, make_tree};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long anything but a whole run may take.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// The nodes and the volume. Member `m` of set `s` is on node `(s + m) % nodes + 1`. In a striped volume, a set here is a
/// whole stripe group, and its members are all bricks of the group.
pub struct Pool {
    pub nodes: Nodes,
    /// Holds the bricks, the mounts and the nodes' state.
    pub dir: PathBuf,
    /// The ids of the volume's sets, oldest first.
    pub sets: Vec<usize>,
    replica: usize,
    stripe: usize,
    next_set: usize,
}

impl Pool {
    pub fn start(case: &Case, nodes: usize, sets: usize, replica: usize) -> anyhow::Result<Pool> {
        Pool::start_striped(case, nodes, sets, (1, replica))
    }

    /// With `stripe` sets in each of `groups` groups, and blocks of 64 KiB.
    pub fn start_striped(case: &Case, nodes: usize, groups: usize, shape: (usize, usize)) -> anyhow::Result<Pool> {
        Pool::start_in(case.in_memory()?, nodes, groups, shape)
    }

    /// One node with `sets` bricks. `disks` gives the sets, added ones too, a tmpfs of so many MiB each.
    pub fn on_small_disks(case: &Case, sets: usize, disks: &[u64]) -> anyhow::Result<Pool> {
        let dir = case.in_memory()?;
        for (set, mib) in disks.iter().enumerate() {
            let disk = dir.join(format!("disk-{set}"));
            shell(r#"mkdir "$1" && mount -t tmpfs -o size="$2"m,nr_inodes=1m tmpfs "$1""#, &[&disk, &mib.to_string()])?
                .ok()?;
        }
        Pool::start_in(dir, 1, sets, (1, 1))
    }

    /// A set has its bricks on `disk-SET` in `dir`, if that exists.
    pub fn start_in(dir: PathBuf, nodes: usize, sets: usize, shape: (usize, usize)) -> anyhow::Result<Pool> {
        Pool::start_on(Nodes::cluster(&dir, nodes)?, dir, sets, shape)
    }

    /// On nodes that the test has started.
    pub fn start_on(
        nodes: Nodes,
        dir: PathBuf,
        sets: usize,
        (stripe, replica): (usize, usize),
    ) -> anyhow::Result<Pool> {
        fs::create_dir(dir.join("bricks")).at(&dir)?;
        let pool = Pool { nodes, dir, sets: (0..sets).collect(), replica, stripe, next_set: sets };
        let bricks: Vec<String> = (0..sets).flat_map(|set| pool.bricks(set)).collect();
        let (replica, stripes) = (format!("--replica={replica}"), format!("--stripe={stripe}"));
        let mut create = with(&bricks, &["--force", &replica, &stripes]);
        create.extend((stripe > 1).then_some("--block-size=64K"));
        pool.volume("create", &create)?.ok()?;
        pool.volume("start", &[])?.ok()?;
        pool.throttle("aggressive")?;
        Ok(pool)
    }

    /// The directory of one member of a set, which need not exist yet.
    pub fn path(&self, set: usize, member: usize) -> PathBuf {
        let disk = Some(self.disk(set)).filter(|disk| disk.exists());
        disk.unwrap_or_else(|| self.dir.join("bricks")).join(format!("b{set}-{member}"))
    }

    fn disk(&self, set: usize) -> PathBuf {
        self.dir.join(format!("disk-{set}"))
    }

    pub fn node_of(&self, set: usize, member: usize) -> usize {
        (set + member) % self.nodes.count() + 1
    }

    /// The bricks of a set as `brickctl` takes them.
    pub fn bricks(&self, set: usize) -> Vec<String> {
        (0..self.stripe * self.replica)
            .map(|member| brick_on(self.node_of(set, member), &self.path(set, member)))
            .collect()
    }

    /// `brickctl -y volume COMMAND vol ARGS...` on the first node that runs.
    pub fn volume(&self, command: &str, args: &[&str]) -> anyhow::Result<Ran> {
        let node = *self.nodes.running().first().context("no node runs")?;
        self.nodes.brickctl(node, &[&["volume", command, VOLUME], args].concat())
    }

    /// The same with `-o json`; it must succeed.
    pub fn json(&self, command: &str, args: &[&str]) -> anyhow::Result<Value> {
        let text = self.volume(command, &[args, &["-o", "json"]].concat())?.ok()?;
        serde_json::from_str(&text).with_context(|| text.clone())
    }

    /// The command must fail with one line that contains `words`, and leave the cluster state as it was. Only for a
    /// volume on which no set reports progress.
    pub fn must_refuse(&self, command: &str, args: &[&str], words: &str) -> anyhow::Result<()> {
        let shape = || -> anyhow::Result<_> {
            Ok((self.json("info", &[])?, self.json("rebalance", &["status"])?["state"].clone()))
        };
        let before = shape()?;
        let line = self.volume(command, args)?.refused(1)?;
        ensure!(line.contains(words), "{command} {args:?} does not say {words:?}: {line}");
        ensure!(shape()? == before, "{command} {args:?} has changed the volume");
        Ok(())
    }

    pub fn throttle(&self, value: &str) -> anyhow::Result<()> {
        self.volume("set", &["rebalance-throttle", value])?.ok().map(drop)
    }

    /// Adds the next set and waits for the end of the layout change. Returns its id.
    pub fn add_set(&mut self) -> anyhow::Result<usize> {
        let set = self.next_set;
        self.volume("add-brick", &with(&self.bricks(set), &["--force"]))?.ok()?;
        self.note_added();
        self.wait_until("the layout change has ended", |status| status["layout_change"].is_null())?;
        Ok(set)
    }

    /// The test has added the next set itself.
    pub fn note_added(&mut self) {
        self.sets.push(self.next_set);
        self.next_set += 1;
    }

    /// `remove-brick` with the bricks of a set; its JSON.
    pub fn remove(&mut self, set: usize, action: &str) -> anyhow::Result<Value> {
        let answer = self.json("remove-brick", &with(&self.bricks(set), &[action]))?;
        self.sets.retain(|id| *id != set || !matches!(action, "commit" | "force"));
        Ok(answer)
    }

    /// A whole rebalance; its last status.
    pub fn rebalance(&self) -> anyhow::Result<Value> {
        self.volume("rebalance", &["start"])?.ok()?;
        self.wait_for_end("completed")
    }

    /// A whole removal; the last status before the commit.
    pub fn drain_and_commit(&mut self, set: usize) -> anyhow::Result<Value> {
        self.remove(set, "start")?;
        let status = self.wait_for_end("completed")?;
        self.commit(set)?;
        Ok(status)
    }

    /// Commits a removal, after a look at the bricks: no file may be left on them.
    pub fn commit(&mut self, set: usize) -> anyhow::Result<()> {
        for member in 0..self.stripe * self.replica {
            let path = self.path(set, member);
            eventually_ok("the drained brick is empty", PATIENCE, || {
                let Bricks { files: left, parts, .. } = Bricks::look(std::slice::from_ref(&path))?;
                ensure!(parts.is_empty(), "parts are left: {parts:?}");
                ensure!(
                    left.is_empty(),
                    "{} files are left on {}: {:?}",
                    left.len(),
                    path.display(),
                    left.keys().next()
                );
                Ok(())
            })?;
        }
        self.remove(set, "commit").map(drop)
    }

    /// The status of the current or last run. It starts no process, so it works while a mount waits for a dead node.
    pub fn status(&self) -> anyhow::Result<Value> {
        let node = *self.nodes.running().first().context("no node runs")?;
        let call = json!({"volume_resize_status": {"name": VOLUME, "bricks": []}});
        match self.nodes.admin(node)?.ask(&call, PATIENCE) {
            Said::Done(answer) => Ok(answer["resize"].clone()),
            other => bail!("no status: {other:?}"),
        }
    }

    pub fn wait_until(&self, what: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        eventually_ok(what, if is_soak() { 30 * PATIENCE } else { 3 * PATIENCE }, || {
            let status = self.status()?;
            ensure!(status["may_be_old"] == false && holds(&status), "{status:#}");
            Ok(status)
        })
    }

    /// Waits for the end of the run, which must leave it in this state.
    pub fn wait_for_end(&self, state: &str) -> anyhow::Result<Value> {
        let status = self.wait_until("the run has ended", |status| status["state"] != "running")?;
        ensure!(status["state"] == state, "wanted {state}: {status:#}");
        Ok(status)
    }

    /// Waits until the run has moved something. It must not have ended by then.
    pub fn wait_for_first_moves(&self) -> anyhow::Result<Value> {
        let status = self.wait_until("files move", |status| moved(status) > 0 || status["state"] != "running")?;
        ensure!(status["state"] == "running", "the run has ended before the test could interfere: {status:#}");
        Ok(status)
    }

    /// A mount through node 1 that caches nothing, so that every look goes to the bricks.
    pub fn mount(&self, name: &str) -> anyhow::Result<Mount> {
        self.mount_with(name, &["-o", "strict"])
    }

    pub fn mount_with(&self, name: &str, args: &[&str]) -> anyhow::Result<Mount> {
        Mount::start(&self.nodes.socket(1), &format!("{}:/{VOLUME}", name_of(1)), &self.dir.join(name), args)
    }

    /// The tree as a new mount sees it. With cold caches that is as exact as a strict mount, and much faster.
    pub fn tree(&self) -> anyhow::Result<Tree> {
        let mount = self.mount_with("cold", &[])?;
        let tree = Tree::of(mount.path(), Detail::Everything)?;
        mount.unmount().map(|()| tree)
    }

    /// `brickctl -y snapshot COMMAND vol ARGS...` on the first node that runs.
    pub fn snapshot(&self, command: &str, args: &[&str]) -> anyhow::Result<Ran> {
        let node = *self.nodes.running().first().context("no node runs")?;
        self.nodes.brickctl(node, &[&["snapshot", command, VOLUME], args].concat())
    }

    /// `name` may be followed by a directory.
    pub fn mount_snapshot(&self, name: &str) -> anyhow::Result<Mount> {
        Mount::start(&self.nodes.socket(1), &format!("{}:/{VOLUME}@{name}", name_of(1)), &self.dir.join("frozen"), &[])
    }

    pub fn tree_of_snapshot(&self, name: &str) -> anyhow::Result<Tree> {
        let mount = self.mount_snapshot(name)?;
        let tree = Tree::of(mount.path(), Detail::Everything)?;
        mount.unmount().map(|()| tree)
    }

    /// The paths, other than directories, on the first brick of a set.
    pub fn files_on(&self, set: usize) -> anyhow::Result<Vec<PathBuf>> {
        let brick = [self.path(set, 0)];
        // A look fails if a file goes away under it.
        Ok(eventually_ok("a look at the brick", PATIENCE, || Bricks::look(&brick))?.files.into_keys().collect())
    }

    /// Fills the disk of a set from outside the volume until `free_kib` are left. Returns the filler.
    pub fn fill_disk(&self, set: usize, free_kib: u64) -> anyhow::Result<PathBuf> {
        let (disk, filler) = (self.disk(set), self.disk(set).join("filler"));
        let space = rustix::fs::statvfs(&disk).at(&disk)?;
        let bytes = (space.f_bavail * space.f_frsize).saturating_sub(free_kib << 10);
        match fs::write(&filler, vec![1; usize::try_from(bytes)?]) {
            // The brick has taken some of the space meanwhile.
            Err(error) if free_kib == 0 && error.kind() == std::io::ErrorKind::StorageFull => {}
            written => written.at(&filler)?,
        }
        Ok(filler)
    }

    pub fn wait_healthy(&self) -> anyhow::Result<()> {
        eventually_ok("the volume is healthy", PATIENCE, || self.volume("status", &["--check"])?.ok().map(drop))
    }

    /// The bricks hold `files` names, each on one set; nothing is pending on them; the replicas are equal.
    pub fn check_bricks(&self, files: usize) -> anyhow::Result<()> {
        self.wait_healthy()?;
        for member in 0..self.replica {
            let paths: Vec<PathBuf> = self
                .sets
                .iter()
                .flat_map(|set| (0..self.stripe).map(|at| self.path(*set, at * self.replica + member)))
                .collect();
            let count = bricks::settled(&paths)?.file_count();
            ensure!(count == files, "replica {member} has {count} files, not {files}");
        }
        if self.stripe * self.replica > 1 {
            let report = self.json("heal", &["check"])?;
            ensure!(report["equal"] == true, "{report:#}");
        }
        Ok(())
    }
}

/// Bricks followed by further arguments.
pub fn with<'a>(bricks: &'a [String], more: &[&'a str]) -> Vec<&'a str> {
    bricks.iter().map(String::as_str).chain(more.iter().copied()).collect()
}

/// How many files a status reports as moved.
pub fn moved(status: &Value) -> u64 {
    status["moved"]["files"].as_u64().unwrap_or(0)
}

/// Creates `dir-0` and `dir-1` with 20 files each, or all of `make_tree` in a soak run. It does not suit `change_tree`.
pub fn make_small_tree(root: &Path) -> anyhow::Result<()> {
    if is_soak() {
        return make_tree(root);
    }
    for directory in 0..2 {
        let dir = root.join(format!("dir-{directory}"));
        fs::create_dir(&dir).at(&dir)?;
        for file in 0..20 {
            let path = dir.join(format!("file-{file}"));
            fs::write(&path, format!("{directory} {file}\n").repeat(file * 400)).at(&path)?;
        }
    }
    Ok(())
}

/// Creates `count` files of about `bytes` bytes each in ten directories below a new directory `name`.
pub fn make_files(root: &Path, name: &str, count: usize, bytes: usize) -> anyhow::Result<()> {
    for number in 0..count {
        let dir = root.join(format!("{name}/dir-{}", number % 10));
        if number < 10 {
            fs::create_dir_all(&dir).at(&dir)?;
        }
        let (path, line) = (dir.join(format!("file-{number}")), format!("{name} {number:7}\n"));
        fs::write(&path, line.repeat(bytes / line.len() + 1)).at(&path)?;
    }
    Ok(())
}
