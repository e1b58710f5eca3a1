//! Mounts at boot: they wait for a server that is starting, and `brickd` tells systemd when it is ready.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::eventually::eventually;
use brickfs_tests::kernel_mounts;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::Nodes;
use brickfs_tests::process::{Process, find_processes};
use brickfs_tests::run::{program, run};
use brickfs_tests::site::{self, Site};
use rustix::process::Signal;
use std::fs;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(20);

/// A mount command that has found no server and is waiting for one.
struct WaitingMount {
    command: Child,
    point: PathBuf,
}

impl WaitingMount {
    fn start(dir: &Path, source: &str, options: &str) -> anyhow::Result<WaitingMount> {
        let (point, log) = (dir.join("point"), dir.join("mount.log"));
        fs::create_dir(&point).at(&point)?;
        let mut brickfs = Command::new(program("brickfs")?);
        brickfs.arg(source).arg(&point).args(["-o", options]).arg("--log-file").arg(&log);
        let mount = WaitingMount { command: brickfs.spawn()?, point };
        let is_waiting = || fs::read_to_string(&log).is_ok_and(|log| log.contains("waiting for a server"));
        eventually("the mount waits", SOON, is_waiting)?;
        Ok(mount)
    }

    fn succeeds(mut self) -> anyhow::Result<()> {
        ensure!(self.command.wait()?.success(), "the mount has failed");
        ensure!(kernel_mounts::find(&self.point).is_some(), "nothing is mounted");
        fs::write(self.point.join("file"), "text").at(&self.point)
    }
}

impl Drop for WaitingMount {
    fn drop(&mut self) {
        self.command.kill().ok();
        self.command.wait().ok();
        kernel_mounts::detach_below(&self.point);
    }
}

#[test]
fn a_local_mount_waits_for_brickd() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let mut cluster = Cluster::empty(&dir)?;
        cluster.add_started_volume(VOLUME, &[dir.join("brick")])?;
        cluster.stop_brickd()?;
        let mount = WaitingMount::start(&dir, "localhost:/vol", &format!("socket={}", cluster.socket().display()))?;
        cluster.start_brickd()?;
        mount.succeeds()
    });
}

#[test]
fn a_remote_mount_waits_until_the_node_serves_its_bricks() {
    case(MOUNT, |case| {
        let mut site = Site::start(case, 3, 1)?;
        let options = format!("config={}", site.add(1, "laptop", &[])?.config.display());
        (1..=3).try_for_each(|node| site.nodes.kill(node))?;
        let mount = WaitingMount::start(&site.dir, &site.source(&[1], site::VOLUME), &options)?;
        // Alone, the node accepts connections while it still waits to hear from the others.
        site.nodes.start(1)?;
        site.nodes.start(2)?;
        mount.succeeds()
    });
}

#[test]
fn a_remote_mount_tries_the_other_nodes_of_its_bundle() {
    case(MOUNT, |case| {
        let mut site = Site::start(case, 3, 1)?;
        let machine = site.add(1, "laptop", &[])?;
        site.nodes.kill(3)?;
        let mount = site.mount(&machine, Some(&site.source(&[3], site::VOLUME)), "point")?;
        fs::write(mount.path().join("file"), "text")?;
        mount.unmount()
    });
}

#[test]
fn an_interrupted_mount_command_leaves_no_process_waiting() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let mount = WaitingMount::start(&dir, "localhost:/vol", &format!("timeout=0,socket={}/none", dir.display()))?;
        Process::open(mount.command.id())?.signal(Signal::TERM)?;
        eventually("the mount process exits", SOON, || find_processes("brickfs", &dir).is_empty())
    });
}

#[test]
fn brickd_notifies_systemd_once_its_socket_accepts_connections() {
    case(&[], |case| {
        let dir = case.in_memory()?;
        let systemd = UnixDatagram::bind(dir.join("notify"))?;
        systemd.set_read_timeout(Some(SOON))?;
        let mut nodes = Nodes::apart(&dir, 1)?;
        nodes.stop(1)?;
        nodes.place_mut(1).words_before = vec!["env".into(), format!("NOTIFY_SOCKET={}/notify", dir.display())];
        nodes.launch(1)?;
        let mut message = [0; 64];
        let length = systemd.recv(&mut message).context("no notification")?;
        ensure!(&message[..length] == b"READY=1\n");
        UnixStream::connect(nodes.socket(1)).map(drop).context("brickd is not ready")
    });
}

#[test]
fn brickd_understands_the_log_levels_of_glusterfs_and_refuses_unknown_ones() {
    case(&[], |case| {
        let dir = case.in_memory()?;
        let mut brickd = Command::new(program("brickd")?);
        brickd.args(["--log", "LOUD", "--listen", "none", "--state"]).arg(dir.join("state"));
        let line = run(brickd.arg("--socket").arg(dir.join("socket")))?.refused(1)?;
        ensure!(line.contains("'LOUD' is not a log level"), "{line}");
        let mut nodes = Nodes::apart(&dir, 1)?;
        nodes.stop(1)?;
        let logged_before = nodes.log(1).len();
        // A notification that cannot be sent is logged as a warning.
        nodes.place_mut(1).words_before = vec!["env".into(), format!("NOTIFY_SOCKET={}/none", dir.display())];
        nodes.place_mut(1).args.extend(["--log".into(), "WARNING".into()]);
        nodes.start(1)?;
        eventually("the warning is logged", SOON, || nodes.log(1).contains("cannot tell systemd"))?;
        ensure!(!nodes.log(1)[logged_before..].contains("INFO"), "{}", nodes.log(1));
        Ok(())
    });
}
