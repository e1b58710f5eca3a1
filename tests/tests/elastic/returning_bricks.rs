//! A brick is replaced by another one on its own node. The old disk stays usable during the refill, and cannot hold up the new one.

use crate::pool::{PATIENCE, make_files};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{HANGING_DISK, LOOP_MOUNT, MOUNT};
use brickfs_tests::nodes::{Nodes, brick_on};
use brickfs_tests::process::waits_for_frozen;
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// One set on nodes 1 and 2, led by node 1. Node 3 runs the commands and the mounts.
struct Site {
    volume: Copies,
    /// On node 1, and on a file system of its own.
    new: String,
}

impl Site {
    /// Uses the file systems `disk-1` and `new` in `dir`, if the test has made them.
    fn start(dir: &Path) -> anyhow::Result<Site> {
        // On a shared file system, other tests would decide whether a spare fits.
        for disk in ["disk-2", "new"].map(|name| dir.join(name)).iter().filter(|disk| !disk.exists()) {
            shell(r#"mkdir "$1" && mount -t tmpfs -o size=200m tmpfs "$1""#, &[disk])?.ok()?;
        }
        let volume = Copies::start_in(dir.to_owned(), 1, 2)?;
        volume.wait_whole(3)?;
        Ok(Site { volume, new: brick_on(1, &dir.join("new/brick")) })
    }

    fn run(&self, args: &[&str]) -> anyhow::Result<String> {
        self.volume.nodes.brickctl(3, args)?.ok()
    }

    fn old(&self) -> String {
        brick_on(1, &self.volume.members(0)[0].1)
    }

    fn begin_replacement(&self) -> anyhow::Result<()> {
        self.run(&["volume", "replace-brick", VOLUME, &self.old(), &self.new, "--force", "--no-wait"]).map(drop)
    }

    fn wait_in_sync(&self, brick: &str, is_wanted: bool) -> anyhow::Result<()> {
        eventually_ok(&format!("{brick} is in sync: {is_wanted}"), PATIENCE, || {
            let status = self.volume.status(3)?;
            let in_sync = status["sets"][0]["in_sync"].as_array().with_context(|| format!("{status:#}"))?;
            ensure!(in_sync.iter().any(|it| it == brick) == is_wanted, "{status:#}");
            Ok(())
        })
    }

    fn wait_blocked(&self) -> anyhow::Result<()> {
        let pid = self.volume.nodes.process(1)?.pid();
        eventually("brickd waits for the frozen disk", PATIENCE, || waits_for_frozen(pid))
    }
}

/// The old disk drops out and returns during the refill, and then the source dies.
fn return_during_refill(case: &Case, begin_refill: fn(&Site) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let dir = case.in_memory()?;
    let disk = LoopFs::make(&dir, "disk-1", Kind::Xfs, 300)?;
    let (_new, cache) = LoopFs::make_with_cache(&dir, "new", Kind::Xfs, 300)?;
    // The cache is dropped before the nodes, which cannot end while their disk hangs.
    let (mut site, cache) = (Site::start(&dir)?, cache);
    let mount = site.volume.mount_with(3, "before", &[])?;
    make_files(mount.path(), "files", 200, 100_000)?;
    let files = Tree::of(&mount.path().join("files"), Detail::Everything)?;
    mount.unmount()?;
    site.run(&["volume", "sync", VOLUME])?;
    // The new disk takes half of the files, so the refill cannot end, however long the old brick takes to return.
    cache.hang_after_bytes(10_000_000);
    disk.lose_power()?;
    site.wait_in_sync(&site.old(), false)?;
    begin_refill(&site)?;
    eventually("the refill has reached the limit", PATIENCE, || cache.is_hanging())?;
    eventually_ok("brickd has released the disk", PATIENCE, || disk.mount_again())?;
    site.wait_in_sync(&site.old(), true)?;
    site.volume.nodes.kill(2)?;
    let mount = site.volume.mount_with(3, "after", &[])?;
    files.must_equal(&Tree::of(&mount.path().join("files"), Detail::Everything)?)?;
    mount.unmount()
}

#[test]
fn soak_the_old_brick_returns_while_a_spare_on_its_node_is_filled() {
    case(LOOP_MOUNT, |case| {
        return_during_refill(case, |site| {
            site.run(&["spare", "add", &site.new, "--force"])?;
            site.run(&["volume", "set", VOLUME, "spare-after", "1s"])?;
            eventually_ok("the spare is taken", PATIENCE, || {
                let spares = site.run(&["spare", "list"])?;
                ensure!(spares.contains(&site.old()), "{spares}");
                Ok(())
            })?;
            site.run(&["volume", "reset", VOLUME, "spare-after"]).map(drop)
        })
    });
}

#[test]
fn the_old_brick_returns_while_replace_brick_fills_another_on_its_node() {
    case(LOOP_MOUNT, |case| return_during_refill(case, Site::begin_replacement));
}

/// A child that has locked one file, and has deleted another one that it keeps open.
struct LockHolder(Child);

impl LockHolder {
    fn start(mount: &Mount) -> anyhow::Result<LockHolder> {
        let script = r#"cd "$0" && echo kept >deleted && exec 3>locked 4<deleted && rm deleted && flock 3 && echo ready &&
            read go && echo written >&3 && sync locked && cat <&4 && read end"#;
        let mut child = Command::new("sh");
        child.args(["-c", script]).arg(mount.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = LockHolder(child.spawn()?);
        holder.expect("ready\n").map(|()| holder)
    }

    fn expect(&mut self, wanted: &str) -> anyhow::Result<()> {
        let mut line = String::new();
        BufReader::new(self.0.stdout.as_mut().context("no output")?).read_line(&mut line)?;
        ensure!(line == wanted, "the holder says {line:?} instead of {wanted:?}");
        Ok(())
    }

    /// Both files still work, and another mount gets the lock only when the holder has ended.
    fn check(mut self, other: &Mount) -> anyhow::Result<()> {
        let file = other.path().join("locked");
        // The answer must come before the 15 s for which a new primary waits for a silent mount.
        let rival = shell(r#"timeout 12 flock -n -E 9 "$1" true"#, &[&file])?;
        ensure!(rival.code == Some(9), "the lock is gone, or the answer is late: {rival:?}");
        self.0.stdin.as_mut().context("no input")?.write_all(b"go\n")?;
        self.expect("kept\n")?;
        self.0.wait()?;
        ensure!(shell(r#"flock "$1" cat "$1""#, &[&file])?.ok()?.trim() == "written");
        Ok(())
    }
}

#[test]
fn locks_and_open_files_follow_a_primary_to_another_disk_of_its_node() {
    case(MOUNT, |case| {
        let site = Site::start(&case.in_memory()?)?;
        let (mount, other) = (site.volume.mount(3, "holder")?, site.volume.mount(3, "other")?);
        let holder = LockHolder::start(&mount)?;
        site.begin_replacement()?;
        site.wait_in_sync(&site.new, true)?;
        ensure!(site.volume.status(3)?["sets"][0]["primary"] == site.new.as_str(), "the new brick does not lead");
        holder.check(&other)?;
        other.unmount()?;
        mount.unmount()
    });
}

/// The old disk hangs from before the refill until the new brick serves alone. With `restarts`, it hangs while it is opened.
fn hang_throughout(case: &Case, restarts: bool) -> anyhow::Result<()> {
    let dir = case.in_memory()?;
    let disk = LoopFs::make(&dir, "disk-1", Kind::Ext4, 64)?;
    let mut site = Site::start(&dir)?;
    let (mount, other) = (site.volume.mount(3, "holder")?, site.volume.mount(3, "other")?);
    let (holder, file) = (LockHolder::start(&mount)?, other.path().join("file"));
    if restarts {
        site.volume.nodes.stop(1)?;
    }
    let frozen = disk.freeze()?;
    if restarts {
        site.volume.nodes.launch(1)?;
    }
    fs::write(&file, "without the old brick").at(&file)?;
    site.wait_blocked()?;
    site.wait_in_sync(&site.old(), false)?;
    // A node that has just started may not be reachable yet.
    eventually_ok("the replacement begins", PATIENCE, || site.begin_replacement())?;
    site.wait_in_sync(&site.new, true)?;
    site.volume.wait_whole(3)?;
    site.run(&["volume", "set", VOLUME, "reserve", "2%"])?;
    site.volume.nodes.kill(2)?;
    ensure!(fs::read(&file).at(&file)? == b"without the old brick");
    holder.check(&other)?;

    // The old shard wakes with a map in which it leads.
    drop(frozen);
    eventually_ok("brickd has released the old disk", PATIENCE, || disk.remove())?;
    fs::write(&file, "on the new brick").at(&file)?;
    ensure!(fs::read(mount.path().join("file"))? == b"on the new brick");
    other.unmount()?;
    mount.unmount()
}

#[test]
fn a_new_brick_serves_while_the_old_disk_of_its_node_hangs() {
    case(HANGING_DISK, |case| hang_throughout(case, false));
}

#[test]
fn a_new_brick_serves_while_its_node_still_waits_to_open_the_old_disk() {
    case(HANGING_DISK, |case| hang_throughout(case, true));
}

/// Such a cluster keeps a node's bricks in one shard, for `read-without-lease`.
#[test]
fn a_new_brick_serves_while_the_old_disk_hangs_in_a_cluster_of_two_nodes() {
    case(HANGING_DISK, |case| {
        let dir = case.in_memory()?;
        let (disk, nodes) = (LoopFs::make(&dir, "disk", Kind::Ext4, 64)?, Nodes::cluster(&dir, 2)?);
        let run = |args: &[&str]| nodes.brickctl(1, &[&["volume", args[0], VOLUME], &args[1..]].concat())?.ok();
        let (old, new) = (brick_on(2, &disk.path().join("old")), dir.join("new"));
        run(&["create", "--replica=2", "--force", "--start", &brick_on(1, &dir.join("kept")), &old])?;
        let mount = Mount::start(&nodes.socket(1), &format!("localhost:/{VOLUME}"), &dir.join("mount"), &[])?;
        fs::write(mount.path().join("file"), "before")?;
        let _frozen = disk.freeze()?;
        fs::write(mount.path().join("file"), "without the old brick")?;
        run(&["replace-brick", &old, &brick_on(2, &new), "--force", "--no-wait", "--no-compare"])?;
        eventually_ok("the volume is healthy", PATIENCE, || run(&["status", "--check"]))?;
        fs::write(mount.path().join("file"), "on the new brick")?;
        ensure!(fs::read(new.join("file"))? == b"on the new brick");
        mount.unmount()
    });
}
