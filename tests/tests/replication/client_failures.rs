//! Clients that die or lose their path to a node: what `volume status` shows, and whom a new primary waits for.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::net::Net;
use brickfs_tests::nodes::{Nodes, name_of};
use rustix::process::Signal;
use serde_json::json;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

const CUTS: &[Need] =
    &[Need::Root, Need::Fuse, Need::NetNamespaces, Need::Program("ip"), Need::Program("nft"), Need::Program("nsenter")];
const WITHIN: Duration = Duration::from_secs(60);
/// The place in the network that has a mount and no node.
const CLIENT: usize = 4;
const WHOLE_FILE: (i64, i64) = (0, 0);

fn open(mount: &Mount) -> anyhow::Result<File> {
    let path = mount.path().join("file");
    File::options().read(true).write(true).create(true).truncate(false).open(&path).at(&path)
}

/// The node of the primary of set 0, and another node.
fn primary_and_other(safe: &Copies) -> anyhow::Result<(usize, usize)> {
    safe.wait_whole(1)?;
    let primary = safe.primary(0, 1)?.0;
    Ok((primary, primary % 3 + 1))
}

/// A new mount connects to the backups in the background.
fn wait_until_both_mounts_are_known(safe: &Copies) -> anyhow::Result<()> {
    eventually("every replica knows both mounts", WITHIN, || {
        safe.members(0)
            .iter()
            .all(|(_, brick)| fs::read_dir(brick.join(".brickfs/clients")).is_ok_and(|dir| dir.count() == 2))
    })
}

fn start_in_net(case: &Case, replica: usize) -> anyhow::Result<(Net, Copies)> {
    let dir = case.in_memory()?;
    let net = Net::make(&dir, CLIENT)?;
    let nodes = Nodes::cluster_in(&dir, &net, 3)?;
    Ok((net, Copies::start_on(nodes, dir, 1, replica)?))
}

/// A mount at a place in the network. It reaches one node by its socket, and the others over the network.
fn mount_in_net(net: &Net, safe: &Copies, place: usize, node: usize) -> anyhow::Result<Mount> {
    let source = format!("{}:/{VOLUME}", name_of(node));
    Mount::start_at(&net.place(place), &safe.nodes.socket(node), &source, &safe.dir.join(format!("mount-{place}")))
}

#[test]
fn status_shows_a_mount_that_cannot_reach_the_primary() {
    case(CUTS, |case| {
        let (net, safe) = start_in_net(case, 3)?;
        let (primary, other) = primary_and_other(&safe)?;
        let mount = mount_in_net(&net, &safe, CLIENT, other)?;
        drop(open(&mount)?);
        ensure!(safe.status(other)?.get("broken_paths").is_none());
        net.lose(&[(CLIENT, primary)])?;
        let line = format!("but not {}, the primary of set 0", name_of(primary));
        eventually_ok("the status shows the path", WITHIN, || {
            let status = safe.status(primary)?;
            let path = &status["broken_paths"][0];
            ensure!(path["node"] == name_of(primary).as_str() && path["sets"] == json!([0]), "{status:#}");
            ensure!(status["healthy"] == false, "{status:#}");
            let ran = safe.nodes.brickctl(other, &["volume", "status", VOLUME, "--check"])?;
            ensure!(ran.code == Some(3) && ran.stdout.contains(&line), "{ran:?}");
            Ok(())
        })?;
        net.heal()?;
        eventually("the volume is healthy", WITHIN, || safe.status(other).is_ok_and(|status| status["healthy"] == true))
    });
}

#[test]
fn a_failover_does_not_wait_for_a_dead_client_without_locks() {
    case(MOUNT, |case| {
        let mut safe = Copies::start(case, 1, 3)?;
        let (primary, other) = primary_and_other(&safe)?;
        let (dead, alive) = (safe.mount(primary, "dead")?, safe.mount(other, "alive")?);
        fs::write(dead.path().join("kept"), "text").at(dead.path())?;
        wait_until_both_mounts_are_known(&safe)?;
        dead.kill()?;
        safe.nodes.kill(primary)?;
        let file = open(&alive)?;
        fs::remove_file(alive.path().join("kept")).at(alive.path())?;
        locks::set(&file, Lock::Exclusive, WHOLE_FILE)?;
        // A deleted file is kept for as long as the dead client may come back and say that it has the file open.
        let orphans =
            safe.members(0).iter().find(|(node, _)| *node == other).context("no brick")?.1.join(".brickfs/orphans");
        let has_expired = safe.nodes.log(other).contains("a client's lease has expired");
        let is_kept = fs::read_dir(&orphans).at(&orphans)?.next().is_some();
        ensure!(is_kept && !has_expired, "the lock was granted only after the dead client's lease");
        Ok(())
    });
}

#[test]
fn a_failover_waits_for_a_silent_client_with_a_lock() {
    case(MOUNT, |case| {
        let mut safe = Copies::start(case, 1, 3)?;
        let (primary, other) = primary_and_other(&safe)?;
        let (holder, rival) = (safe.mount(other, "holder")?, safe.mount(other, "rival")?);
        let (held, holder_process) = (open(&holder)?, holder.process()?);
        locks::set(&held, Lock::Exclusive, WHOLE_FILE)?;
        held.sync_all()?;
        holder_process.signal(Signal::STOP)?;
        let failed_over = safe.nodes.kill(primary).and_then(|()| open(&rival));
        let tried = std::thread::scope(|scope| {
            let rival_file = failed_over.as_ref().ok();
            let trying = scope.spawn(move || rival_file.map(|file| locks::set(file, Lock::Exclusive, WHOLE_FILE)));
            // Some round trips, in which a lock that did not wait would be granted.
            (0..20).for_each(|_| drop(fs::metadata(rival.path())));
            holder_process.signal(Signal::CONT).map(|()| trying.join())
        });
        failed_over?;
        let tried = tried?.ok().flatten().context("the rival did not try")?;
        ensure!(locks::is_refused(&tried), "the rival's lock: {tried:?}");
        Ok(held.write_all_at(b"still mine", 0).and_then(|()| held.sync_all())?)
    });
}

#[test]
fn a_lock_that_the_new_primary_never_heard_of_does_not_get_two_owners() {
    lose_lock_in_a_failover(false);
}

#[test]
fn a_lock_that_was_lost_in_a_failover_stays_lost_when_the_new_primary_restarts() {
    lose_lock_in_a_failover(true);
}

fn lose_lock_in_a_failover(restarts: bool) {
    case(CUTS, |case| {
        let (net, mut safe) = start_in_net(case, 2)?;
        let primary = primary_and_other(&safe)?.0;
        let backup =
            safe.members(0).iter().map(|(node, _)| *node).find(|node| *node != primary).context("no backup")?;
        let (holder, rival) = (mount_in_net(&net, &safe, CLIENT, primary)?, mount_in_net(&net, &safe, backup, backup)?);
        let (held, rivals) = (open(&holder)?, open(&rival)?);
        wait_until_both_mounts_are_known(&safe)?;
        net.lose(&[(CLIENT, backup)])?;
        locks::set(&held, Lock::Exclusive, WHOLE_FILE)?;
        safe.nodes.kill(primary)?;
        locks::wait(&rivals, Lock::Exclusive, WHOLE_FILE)?;
        if restarts {
            locks::set(&rivals, Lock::None, WHOLE_FILE)?;
            safe.nodes.kill(backup).and_then(|()| safe.nodes.start(backup))?;
        }
        net.heal()?;
        let written = held.write_all_at(b"holder", 0).and_then(|()| held.sync_all());
        ensure!(written.is_err(), "both mounts hold the lock");
        ensure!(rivals.metadata()?.len() == 0, "the former holder has written");
        eventually_ok("the mount works again", WITHIN, || fs::metadata(holder.path()).at(holder.path()))?;
        Ok(())
    });
}
