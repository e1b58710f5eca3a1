//! `F_GETLK` on read-only descriptors and mounts, and while a server restarts.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::locks::{self, Found, Lock};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use rustix::process::Signal;
use std::fs::File;
use std::io::Read as _;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

const HELD: Found = Found { lock: Lock::Exclusive, start: 10, len: 5 };

fn lock_new_file(mount: &Mount) -> anyhow::Result<File> {
    let file = File::create(mount.path().join("file"))?;
    locks::set(&file, HELD.lock, (HELD.start, HELD.len))?;
    Ok(file)
}

#[test]
fn a_read_only_descriptor_can_ask_about_any_lock() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let holder = cluster.second_mount("holder", &[])?;
        let _locked = lock_new_file(&holder)?;
        cluster.brickctl(&["snapshot", "create", VOLUME, "past", "--copy"])?.ok()?;
        let snapshot = format!("localhost:/{VOLUME}@past");
        let mounts = [
            (cluster.second_mount("rw", &[])?, Some(HELD)),
            (cluster.second_mount("ro", &["-o", "ro"])?, Some(HELD)),
            (Mount::start(&cluster.socket(), &snapshot, &cluster.dir().join("past"), &[])?, None),
        ];
        for (mount, expected) in &mounts {
            let file = File::open(mount.path().join("file"))?;
            for lock in [Lock::Exclusive, Lock::Shared] {
                ensure!(locks::test(&file, lock, (0, 0))? == *expected, "{:?}", mount.path());
                ensure!(locks::test(&file, lock, (0, HELD.start))?.is_none());
            }
        }
        Ok(())
    });
}

#[test]
fn a_query_waits_for_the_holder_to_reclaim_its_lock_after_a_restart() {
    case(MOUNT, |case| {
        let mut cluster = Cluster::in_memory(case)?;
        let holder = cluster.second_mount("holder", &[])?;
        // A child of this process would wait for the stopped mount when it closes an inherited descriptor.
        let mut locker = Command::new("flock");
        let locker = locker.arg(holder.path().join("file")).args(["sh", "-c", "echo && cat"]);
        let mut locker = locker.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        locker.stdout.as_mut().context("no output")?.read_exact(&mut [0])?;
        holder.process()?.signal(Signal::STOP)?;
        cluster.kill_brickd()?;
        cluster.start_brickd()?;
        let file = File::options().write(true).open(cluster.mount().join("file"))?;
        let (sender, answer) = mpsc::channel();
        std::thread::spawn(move || sender.send(locks::test(&file, Lock::Shared, (0, 0))));
        let early = answer.recv_timeout(Duration::from_secs(1));
        holder.process()?.signal(Signal::CONT)?;
        let found = early.or_else(|_| answer.recv())??;
        locker.wait()?;
        ensure!(found.is_some(), "the file is reported as unlocked");
        Ok(())
    });
}
