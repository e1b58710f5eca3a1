//! A mount on a node uses its backup servers while the local `brickd` is down, and needs no bundle for that.

use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::run::{program, run, shell};
use brickfs_tests::site::{self, Site, WITHIN};
use std::fs;
use std::path::Path;
use std::process::Command;

const DEFAULT_SOCKET: &str = "/run/brickfs/brickd.sock";
const SERVER_CONFIG: &str = "/etc/brickfs/brickd.toml";

/// Removes a file outside the test's directory, in case the test has no mount namespace of its own.
struct Temporary(&'static str);

impl Drop for Temporary {
    fn drop(&mut self) {
        fs::remove_file(self.0).ok();
    }
}

/// Makes the first node the `brickd` of this machine. Its state directory is not the default one.
fn make_local(nodes: &Nodes) -> anyhow::Result<Temporary> {
    fs::create_dir_all("/run/brickfs")?;
    std::os::unix::fs::symlink(nodes.socket(1), DEFAULT_SOCKET)?;
    Ok(Temporary(DEFAULT_SOCKET))
}

fn mount(dir: &Path, source: &str, options: &str) -> anyhow::Result<Mount> {
    Mount::of_client(&dir.join("client.toml"), Some(source), &dir.join("point"), &["-o", options])
}

fn check_works(mount: &Mount, name: &str) -> anyhow::Result<()> {
    let line = "cd \"$1\" && flock lock sh -c \"echo text >$2 && sync $2\" && cat $2 && ls && df .";
    ensure!(shell(line, &[&mount.path(), &name])?.ok()?.starts_with("text\n"));
    Ok(())
}

#[test]
fn a_mount_uses_its_backup_server_while_the_local_brickd_is_stopped_killed_or_hung() {
    case(MOUNT, |case| {
        let mut copies = Copies::start(case, 1, 3)?;
        let (_local, source) = (make_local(&copies.nodes)?, format!("localhost:/{VOLUME}"));
        let by_address = format!("backupvolfile-server={}", copies.nodes.address(2));
        for (fault, option) in
            [("stopped", &*by_address), ("killed", "backup-volfile-servers=node-1:node-3"), ("hung", &by_address)]
        {
            copies.wait_whole(2)?;
            match fault {
                "stopped" => copies.nodes.stop(1)?,
                "killed" => copies.nodes.kill(1)?,
                _ => copies.nodes.pause(1)?,
            }
            ensure!(fault == "stopped" || copies.nodes.socket(1).exists(), "no stale socket is left");
            let mount = mount(&copies.dir, &source, option)?;
            check_works(&mount, fault)?;
            ensure!(mount.log().contains("the local brickd is unavailable"), "{}", mount.log());
            mount.unmount()?;
            fs::remove_file(copies.dir.join("point.brickfs.log"))?;
            if fault == "hung" { copies.nodes.resume(1)? } else { copies.nodes.start(1)? }
        }
        Ok(())
    });
}

#[test]
fn a_node_that_was_removed_is_no_backup_server() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::cluster(&dir, 3)?;
        nodes.make_volume(1, VOLUME)?;
        nodes.stop(3)?;
        eventually_ok("the node is removed", WITHIN, || nodes.brickctl(1, &["peer", "remove", "node-3"])?.ok())?;
        // Nobody is left to tell it.
        [2, 1].into_iter().try_for_each(|node| nodes.stop(node))?;
        nodes.start(3)?;
        let (_local, options) = (make_local(&nodes)?, format!("timeout=1,backupvolfile-server={}", nodes.address(3)));
        fs::create_dir(dir.join("point"))?;
        let mut command = Command::new(program("brickfs")?);
        let message =
            run(command.arg(format!("localhost:/{VOLUME}")).arg(dir.join("point")).args(["-o", &options]))?.stderr;
        ensure!(message.to_lowercase().contains("revoked"), "{message}");
        Ok(())
    });
}

#[test]
fn such_a_mount_survives_a_restart_and_uses_the_socket_once_brickd_is_back() {
    case(&[Need::Root, Need::Fuse, Need::Program("ss")], |case| {
        let mut copies = Copies::start(case, 1, 3)?;
        copies.wait_whole(2)?;
        copies.nodes.stop(1)?;
        let options = format!("socket={},backupvolfile-server=node-2", copies.nodes.socket(1).display());
        let mount = mount(&copies.dir, &format!("localhost:/{VOLUME}"), &options)?;
        check_works(&mount, "first")?;
        mount.process()?.kill()?;
        eventually_ok("the mount has restarted", WITHIN, || check_works(&mount, "restarted"))?;
        copies.nodes.start(1)?;
        copies.wait_whole(1)?;
        let socket = copies.nodes.socket(1).display().to_string();
        let wait_for_connection = |exists: bool| {
            eventually_ok("the connections to the socket are as expected", WITHIN, || {
                let connections = shell("ss -xH state established", &[])?.ok()?;
                ensure!(connections.contains(&socket) == exists, "{connections}");
                Ok(())
            })
        };
        wait_for_connection(true)?;
        copies.nodes.kill(2)?;
        check_works(&mount, "without-the-backup")?;
        mount.unmount()?;
        // So the connection was the mount's.
        wait_for_connection(false)
    });
}

#[test]
fn after_a_reboot_the_state_directory_is_taken_from_the_configuration() {
    case(MOUNT, |case| {
        let mut site = Site::start(case, 3, 1)?;
        // The third node has no brick, and nothing is left of it in /run.
        site.nodes.stop(3)?;
        ensure!(!Path::new(SERVER_CONFIG).exists(), "{SERVER_CONFIG} exists already");
        let _config = Temporary(SERVER_CONFIG);
        fs::write(SERVER_CONFIG, format!("state = \"{}\"\n", site.nodes.state_dir(3).display()))?;
        // The backup server has no brick either.
        let mount = mount(&site.dir, &format!("localhost:/{}", site::VOLUME), "backupvolfile-server=node-2")?;
        check_works(&mount, "file")?;
        mount.unmount()
    });
}

#[test]
fn a_server_of_another_cluster_is_no_backup() {
    case(MOUNT, |case| {
        let (mut own, other) = (Site::start(case, 1, 1)?, Site::start(case, 1, 1)?);
        let _local = make_local(&own.nodes)?;
        own.nodes.stop(1)?;
        let point = own.dir.join("point");
        fs::create_dir(&point)?;
        let mut brickfs = Command::new(program("brickfs")?);
        brickfs.arg(other.source(&[1], site::VOLUME)).arg(&point).arg("--config").arg(own.dir.join("client.toml"));
        let line = run(brickfs.arg("--timeout=5"))?.refused(32)?;
        ensure!(line.contains("needs a client bundle") && !line.contains("gave up"), "{line}");
        Ok(())
    });
}
