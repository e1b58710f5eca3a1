//! Replacing the cluster's CA while volumes are in use and nodes fail.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::copies::{self, Copies};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::impostor::{Shown, Signer, call_all, connect};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::{Nodes, name_of};
use brickfs_tests::run::{program, run};
use brickfs_tests::site::{Site, VOLUME};
use brickfs_tests::wire::block_on;
use brickfs_tests::writer::Writer;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(60);
const FORCE: &[&str] = &["cluster", "rotate-ca", "finish", "--force"];

fn rotate(nodes: &Nodes, by: usize, step: &str) -> anyhow::Result<Value> {
    nodes.json(by, &["cluster", "rotate-ca", step])
}

/// Waits until the rotation depends on exactly these nodes and clients.
fn wait_pending(nodes: &Nodes, by: usize, numbers: &[usize], clients: &[(&str, &str)]) -> anyhow::Result<()> {
    let names: Value = numbers.iter().map(|number| name_of(*number)).collect();
    let clients: Value = clients.iter().map(|(name, needs)| json!({ "name": name, "needs": needs })).collect();
    eventually_ok("all others are ready", WITHIN, || {
        let status = rotate(nodes, by, "status")?;
        ensure!(status["pending_nodes"] == names && status["pending_clients"] == clients, "{status}");
        Ok(())
    })
}

fn is_admitted(nodes: &Nodes, number: usize, shown: &Shown) -> bool {
    block_on(call_all(nodes.address(number), Some(shown), &["/brickfs.v1.Cluster/Look".to_owned()])).is_ok()
}

/// One node misses the start, and the leader misses the finish. `progress` waits for further writes.
fn rotate_with_failures(volume: &mut Copies, progress: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    volume.nodes.kill(3)?;
    let before = rotate(&volume.nodes, 1, "start")?;
    wait_pending(&volume.nodes, 1, &[3], &[("web", "renew")])?;
    let refusal = volume.nodes.brickctl(2, FORCE)?.refused(1)?;
    ensure!(refusal.contains("node-3"), "{refusal}");
    progress()?;
    volume.nodes.start(3)?;
    rotate(&volume.nodes, 2, "start")?;
    wait_pending(&volume.nodes, 1, &[], &[])?;
    volume.wait_whole(1)?;
    let leader = volume.nodes.leader()?;
    volume.nodes.kill(leader)?;
    let after = rotate(&volume.nodes, leader % 3 + 1, "finish")?;
    ensure!(after["rotating"] == false && after["fingerprint"] != before["fingerprint"], "{after}");
    progress()?;
    volume.nodes.start(leader)?;
    ensure!(rotate(&volume.nodes, leader, "finish")? == after, "a repeated finish changed something");
    progress()
}

#[test]
fn writers_continue_through_a_rotation_and_the_old_ca_is_refused_afterwards() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let site = Site { nodes: Nodes::cluster(&dir, 3)?, dir };
        let machine = site.add(1, "web", &[])?;
        let source = site.source(&[1, 2, 3], copies::VOLUME);
        let mut volume = Copies::start_on(site.nodes, site.dir, 2, 3)?;
        volume.wait_whole(1)?;
        let options = ["-o", "strict,timeout=60"];
        let remote = Mount::of_client(&machine.config, Some(&source), &volume.dir.join("remote"), &options)?;
        let local = volume.mount_with(1, "local", &options)?;
        let old = [Shown::of_node(volume.nodes.state_dir(2))?, Shown::of_bundle(&volume.dir.join("web.bundle"))?];
        ensure!(old.iter().all(|shown| is_admitted(&volume.nodes, 1, shown)));
        let mut writers =
            [Writer::new(&remote.path().join("a"), case.rng(1))?, Writer::new(&local.path().join("b"), case.rng(2))?];
        let (is_done, steps) = (AtomicBool::new(false), AtomicU64::new(0));
        std::thread::scope(|scope| {
            let writing = scope.spawn(|| {
                while !is_done.load(Relaxed) {
                    writers.iter_mut().try_for_each(Writer::step)?;
                    steps.fetch_add(1, Relaxed);
                }
                anyhow::Ok(())
            });
            let rotated = rotate_with_failures(&mut volume, || {
                let goal = steps.load(Relaxed) + 20;
                eventually("the writers continue", WITHIN, || steps.load(Relaxed) >= goal || writing.is_finished())
            });
            is_done.store(true, Relaxed);
            writing.join().ok().context("the writers panicked")?.and(rotated)
        })?;
        volume.wait_whole(1)?;
        writers[0].check_all(&local.path().join("a"))?;
        writers[1].check_all(&remote.path().join("b"))?;
        drop(writers);
        let new = Shown::of_bundle(&machine.bundles()?[0])?;
        for number in volume.nodes.numbers() {
            ensure!(is_admitted(&volume.nodes, number, &new), "node {number} refuses the new CA");
            ensure!(!old.iter().any(|shown| is_admitted(&volume.nodes, number, shown)), "node {number} has the old CA");
        }
        remote.unmount()?;
        local.unmount()
    });
}

#[test]
fn the_key_of_a_removed_voter_is_useless_from_the_start_and_nodes_still_join() {
    case(&[Need::Root], |case| {
        let mut nodes = Nodes::cluster(&case.in_memory()?, 3)?;
        let id = nodes.json(1, &["peer", "list"])?[0]["id"].as_str().context("no ID")?.to_owned();
        let unrecorded = Signer::of_node(nodes.state_dir(3))?.sign("peer", &id, 3_600)?;
        nodes.kill(3)?;
        ensure!(nodes.brickctl(1, &["peer", "remove", "node-3"])?.ok()?.contains("cluster rotate-ca start"));
        ensure!(is_admitted(&nodes, 1, &unrecorded));
        let earlier = nodes.token(1)?;
        rotate(&nodes, 1, "start")?;
        ensure!(!is_admitted(&nodes, 1, &unrecorded));
        let during = nodes.add(&[])?;
        nodes.brickctl(during, &["peer", "join", "--token", &earlier])?.refused(1)?;
        nodes.join(during, 2)?;
        wait_pending(&nodes, 1, &[], &[])?;
        let first = rotate(&nodes, 1, "finish")?;
        // This node replays the first rotation from the log, and takes part in the second.
        let after = nodes.add(&[])?;
        nodes.join(after, 1)?;
        rotate(&nodes, after, "start")?;
        wait_pending(&nodes, after, &[], &[])?;
        ensure!(rotate(&nodes, after, "finish")?["fingerprint"] != first["fingerprint"]);
        ensure!(!is_admitted(&nodes, 1, &unrecorded));
        nodes.wait_healthy()
    });
}

#[test]
fn clients_that_depend_on_the_old_ca_are_named_and_can_be_brought_back() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let (nodes, machine) = (&site.nodes, site.add(1, "paused", &[])?);
        let (admin, copied) = (site.bundle(1, "ops", &["--admin"])?, site.bundle(1, "copied", &[])?);
        let mount = site.mount(&machine, Some(&site.source(&[1], VOLUME)), "mount")?;
        let finish = |flags: &[&str]| {
            let mut command = Command::new(program("brickctl")?);
            run(command.args(["--host", nodes.address(1), "--bundle"]).arg(&admin).args(&FORCE[..3]).args(flags))
        };
        ensure!(finish(&[])?.refused(1)?.contains("no CA rotation"));
        mount.process()?.signal(Signal::STOP)?;
        rotate(nodes, 1, "start")?;
        wait_pending(nodes, 1, &[], &[("copied", "renew"), ("ops", "renew"), ("paused", "renew")])?;
        let old = Shown::of_bundle(&copied)?;
        nodes.brickctl(1, &["client", "renew", &copied.display().to_string()])?.ok()?;
        block_on(async {
            let _connection = connect(nodes.address(1), Some(&old)).await?;
            wait_pending(nodes, 1, &[], &[("copied", "remount"), ("ops", "renew"), ("paused", "renew")])?;
            let refusal = finish(&[])?.refused(1)?;
            ensure!(refusal.contains("lose access: copied, paused;"), "{refusal}");
            Ok(())
        })?;
        ensure!(finish(&["--force"])?.ok()?.contains("client reissue paused"));
        mount.process()?.signal(Signal::CONT)?;
        let reissued = site.dir.join("reissued.bundle");
        nodes.brickctl(1, &["client", "reissue", "paused", "--out", &reissued.display().to_string()])?.ok()?;
        machine.install(&reissued)?.ok()?;
        fs::write(mount.path().join("file"), "text")?;
        mount.unmount()
    });
}

#[test]
fn an_interrupted_switch_is_completed_and_a_backup_has_the_new_ca() {
    case(&[Need::Root], |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::cluster(&dir, 1)?;
        let before = rotate(&nodes, 1, "start")?;
        wait_pending(&nodes, 1, &[], &[])?;
        // The node can replace its CA files, but not its identity.
        let obstacle = nodes.state_dir(1).join("tls/node.pem.tmp");
        fs::create_dir(&obstacle)?;
        ensure!(nodes.brickctl(1, FORCE)?.refused(1)?.contains("node.pem"));
        nodes.kill(1)?;
        fs::remove_dir(&obstacle)?;
        nodes.start(1)?;
        let after = rotate(&nodes, 1, "finish")?;
        ensure!(after["fingerprint"] != before["fingerprint"]);
        ensure!(is_admitted(&nodes, 1, &Shown::of_node(nodes.state_dir(1))?));
        let [backup, passphrase] = ["backup", "passphrase"].map(|name| dir.join(name).display().to_string());
        fs::write(&passphrase, "long enough")?;
        nodes.brickctl(1, &["cluster", "backup", &backup, "--passphrase-file", &passphrase])?.ok()?;
        nodes.wipe(1)?;
        nodes.start(1)?;
        nodes.brickctl(1, &["cluster", "restore", &backup, "--passphrase-file", &passphrase])?.ok()?;
        ensure!(rotate(&nodes, 1, "status")? == after);
        Ok(())
    });
}

#[test]
fn a_node_that_cannot_store_a_certificate_does_not_revoke_its_own_by_retrying() {
    case(&[Need::Root], |case| {
        let mut nodes = Nodes::none(&case.in_memory()?)?;
        nodes.add(&["--certificate-life-s", "5"])?;
        fs::create_dir(nodes.state_dir(1).join("tls/node.pem.tmp"))?;
        let before = nodes.commands(1)?;
        eventually("renewals fail", WITHIN, || nodes.log(1).matches("could not be renewed").count() >= 3)?;
        // One renewal may have been under way.
        ensure!(nodes.commands(1)? <= before + 1, "certificates were recorded that the node could not store");
        Ok(())
    });
}
