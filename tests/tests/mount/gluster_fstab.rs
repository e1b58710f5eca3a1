//! Sources and options from a GlusterFS line in /etc/fstab.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::kernel_mounts;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::free_port;
use brickfs_tests::run::{program, run, shell};
use brickfs_tests::site::{self, Site};
use std::fs;
use std::process::Command;

#[test]
fn a_source_needs_no_slash_before_the_volume() {
    case(MOUNT, |case| {
        let (cluster, dir) = (Cluster::in_memory(case)?, case.in_memory()?);
        fs::create_dir(cluster.mount().join("sub"))?;
        fs::write(cluster.mount().join("sub/file"), "text")?;
        for (source, file) in [(format!("localhost:{VOLUME}"), "sub/file"), (format!("[::1]:{VOLUME}/sub"), "file")] {
            let mount = Mount::start(&cluster.socket(), &source, &dir.join("point"), &[])?;
            ensure!(fs::read_to_string(mount.path().join(file))? == "text");
            // `mount -a` recognises a mounted line of fstab by its source.
            ensure!(kernel_mounts::find(mount.path()).context("not mounted")?.source == source);
            let mut again = Command::new(program("brickfs")?);
            again.args(["--mount-helper", &source, "--socket"]).arg(cluster.socket()).arg(mount.path());
            ensure!(run(&mut again)?.refused(32)?.contains("already mounted"));
            mount.unmount()?;
        }
        Ok(())
    });
}

#[test]
fn backup_volfile_servers_are_tried_when_the_first_host_is_down() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let (machine, dead) = (site.add(1, "laptop", &[])?, format!("127.0.0.1:{}", free_port()?));
        let source = format!("{dead}:{}", site::VOLUME);
        ensure!(site.mount_refused(&machine, Some(&source))?.contains("no node answers"));
        let alive = site.nodes.address(1);
        for option in [format!("backup-volfile-servers={dead}:{alive}"), format!("backupvolfile-server={alive}")] {
            let mount = site.mount_with(&machine, Some(&source), "point", &option)?;
            fs::write(mount.path().join("file"), "text")?;
            mount.unmount()?;
        }
        Ok(())
    });
}

#[test]
fn acl_log_level_and_other_spellings_of_values_are_accepted() {
    case(&[Need::Root, Need::Fuse, Need::Program("setfacl"), Need::Program("getfacl")], |case| {
        let (cluster, dir) = (Cluster::in_memory(case)?, case.in_memory()?);
        for (level, logs_info) in [("WARNING", false), ("INFO", true)] {
            let options = format!("defaults,_netdev,acl,log-level={level},poll=OFF,timeout=2min");
            let mount = Mount::start(&cluster.socket(), "localhost:vol", &dir.join(level), &["-o", &options])?;
            let set_acl = "touch \"$1\" && setfacl -m u:1234:r \"$1\" && getfacl -n \"$1\"";
            ensure!(shell(set_acl, &[&mount.path().join("file")])?.ok()?.contains("user:1234:r--"));
            mount.unmount()?;
            let log = fs::read_to_string(dir.join(level).with_extension("brickfs.log"))?;
            ensure!(log.contains("mounted") == logs_info, "{level}: {log}");
        }
        Ok(())
    });
}

#[test]
fn tuning_options_are_accepted_but_not_a_demand_for_direct_io() {
    case(MOUNT, |case| {
        let (cluster, dir) = (Cluster::in_memory(case)?, case.in_memory()?);
        let options =
            "attribute-timeout=0,entry-timeout=600,negative-timeout=1,fetch-attempts=10,direct-io-mode=disable";
        Mount::start(&cluster.socket(), "localhost:vol", &dir.join("point"), &["-o", options])?.unmount()?;
        let mut brickfs = Command::new(program("brickfs")?);
        let line = run(brickfs.arg("localhost:vol").arg(dir.join("point")).args(["-o", "direct-io-mode=enable"]))?;
        ensure!(line.refused(1)?.contains("the option gateway"));
        Ok(())
    });
}
