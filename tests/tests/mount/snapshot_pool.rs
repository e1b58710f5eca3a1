//! The connections behind `.snapshots`: many snapshots within the default limits, and failures while a user reads.

use crate::snapshot_directory::{set_option, sh, take, wait_for};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually;
use brickfs_tests::memory::Taken;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::process::{Process, sleeping_in};
use brickfs_tests::site::{self, Site, WITHIN, errno};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Instant;

fn thread_count(process: &Process) -> usize {
    fs::read_dir(format!("/proc/{}/task", process.pid())).map_or(0, Iterator::count)
}

fn browsing_threads(mount: &Mount) -> anyhow::Result<usize> {
    let threads = fs::read_dir(format!("/proc/{}/task", mount.process()?.pid()))?.flatten();
    Ok(threads.filter(|it| fs::read_to_string(it.path().join("comm")).is_ok_and(|it| it == "brickfs-browse\n")).count())
}

/// A bundle may have 16 sessions with a node, so even the short form has more snapshots than that.
fn browse_many(case: &Case, count: usize) -> anyhow::Result<()> {
    let dir = case.in_memory()?;
    let site = Site { nodes: Nodes::cluster(&dir, 2)?, dir };
    site.nodes.make_volume_over(1, site::VOLUME, 2, &["brick-1", "brick-2"].map(|name| site.dir.join(name)))?;
    set_option(&site.nodes, site::VOLUME, "on")?;
    let machine = site.add(1, "laptop", &[])?;
    let mount = site.mount_with(&machine, Some(&site.source(&[1], site::VOLUME)), "mount", "rw")?;
    let names: Vec<String> = (1..=count).map(|size| format!("s{size:03}")).collect();
    for (size, name) in (1..).zip(&names) {
        fs::write(mount.path().join("file"), vec![b'x'; size])?;
        take(&site.nodes, site::VOLUME, name)?;
    }
    let (worker, server, commands) = (mount.process()?, site.nodes.process(1)?, site.nodes.commands(1)?);
    let before = (Taken::by(worker.pid())?, Taken::by(server.pid())?, thread_count(server));
    wait_for(&mount, &names.iter().map(String::as_str).collect::<Vec<_>>())?;
    ensure!(browsing_threads(&mount)? == 0 && site.nodes.commands(1)? == commands, "listing has opened a snapshot");

    let (began, sizes) = (Instant::now(), (1..=count).map(|size| format!("{size}\n")).collect::<String>());
    ensure!(sh(&mount, "ls -l .snapshots/*/file | awk '{ print $5 }'")?.ok()? == sizes);
    let after = (Taken::by(worker.pid())?, Taken::by(server.pid())?, thread_count(server));
    say(&format!("{count} snapshots in {:?}; mount, server, its threads: {before:?} to {after:?}", began.elapsed()));
    let readers = "for file in .snapshots/s00?/file; do cat $file & done | wc -c";
    ensure!(sh(&mount, readers)?.ok()?.trim() == "45");
    for node in 1..=2 {
        let is_refusal = |line: &&serde_json::Value| line["result"].as_str().is_some_and(|it| it.contains("sessions"));
        let lines = site.audit(node)?;
        ensure!(!lines.iter().any(|line| is_refusal(&line)), "{:?}", lines.iter().find(is_refusal));
    }
    let is_closed = || Taken::by(worker.pid()).is_ok_and(|now| now.descriptors <= before.0.descriptors);
    eventually("the mount has closed all", WITHIN, || is_closed() && browsing_threads(&mount).is_ok_and(|it| it == 0))?;
    if is_soak() {
        ensure!(after.1.descriptors < 10 * count, "the server has kept the idle snapshots open");
        let is_closed = || Taken::by(server.pid()).is_ok_and(|now| now.descriptors <= before.1.descriptors + 16);
        eventually("the server has closed all", 6 * WITHIN, is_closed)?;
    }
    mount.unmount()
}

#[test]
fn more_snapshots_than_a_client_may_mount_are_browsed_at_once() {
    case(MOUNT, |case| browse_many(case, 17));
}

#[test]
fn soak_256_snapshots_are_browsed_within_the_default_limits() {
    case(MOUNT, |case| browse_many(case, 256));
}

/// Reads a file again and again past the page cache, until a read fails or `work` has ended. `work` gets a function that
/// waits for two more rounds. Returns the error number of the failed read.
fn read_during(
    path: &Path,
    data: &[u8],
    work: impl FnOnce(&dyn Fn() -> anyhow::Result<()>) -> anyhow::Result<()>,
) -> anyhow::Result<Option<i32>> {
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    let (rounds, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            let mut found = vec![0; data.len()];
            loop {
                let is_last = is_over.load(SeqCst);
                let failure = errno(file.read_exact_at(&mut found, 0));
                ensure!(failure.is_some() || found == data, "wrong data");
                if failure.is_some() || is_last {
                    return Ok(failure);
                }
                found.fill(0);
                rounds.fetch_add(1, SeqCst);
            }
        });
        let worked = work(&|| {
            let before = rounds.load(SeqCst);
            eventually("the reader goes on", 3 * WITHIN, || rounds.load(SeqCst) > before + 1)
        });
        is_over.store(true, SeqCst);
        let failure = reader.join().ok().context("the reader has panicked")??;
        worked.map(|()| failure).with_context(|| format!("the reader's error: {failure:?}"))
    })
}

#[test]
fn a_reader_outlasts_a_node_and_gets_an_error_when_its_snapshot_is_deleted() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let flags = ["--stripe", "2", "--block-size", "64K"];
        let volume = Copies::start_with(Nodes::cluster(&dir, 3)?, dir, 2, 3, &flags)?;
        let local = volume.mount(1, "local")?;
        let mut site = Site { nodes: volume.nodes, dir: volume.dir };
        set_option(&site.nodes, VOLUME, "on")?;
        let machine = site.add(1, "laptop", &[])?;
        let remote = site.mount_with(&machine, Some(&site.source(&[1], VOLUME)), "remote", "timeout=0")?;
        let data: Vec<u8> = (0..1 << 16).flat_map(u32::to_le_bytes).collect();
        fs::write(remote.path().join("file"), &data)?;
        ["open", "closed"].iter().try_for_each(|name| take(&site.nodes, VOLUME, name))?;
        wait_for(&remote, &["open", "closed"])?;
        let failure = read_during(&remote.path().join(".snapshots/open/file"), &data, |goes_on| {
            goes_on()?;
            site.nodes.kill(1)?;
            goes_on()?;
            // Both mounts were given only the dead node.
            for mount in [&remote, &local] {
                ensure!(fs::read(mount.path().join(".snapshots/closed/file"))? == data);
            }
            site.nodes.brickctl(2, &["snapshot", "delete", VOLUME, "open"])?.ok()?;
            wait_for(&remote, &["closed"])
        })?;
        ensure!(matches!(failure, Some(libc::ESTALE | libc::EIO)), "{failure:?}");
        remote.unmount().and(local.unmount())
    });
}

#[test]
fn soak_a_reader_does_not_keep_a_snapshot_mounted_and_does_not_notice_its_close() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        set_option(&site.nodes, site::VOLUME, "on")?;
        let machine = site.add(1, "laptop", &[])?;
        let mount = site.mount(&machine, None, "mount")?;
        fs::write(mount.path().join("file"), "old")?;
        take(&site.nodes, site::VOLUME, "monday")?;
        wait_for(&mount, &["monday"])?;
        let is_mounted =
            || site.nodes.json(1, &["snapshot", "list", site::VOLUME]).map(|it| it["snapshots"][0]["mounted"] == true);
        let failure = read_during(&mount.path().join(".snapshots/monday/file"), b"old", |goes_on| {
            site.mount(&machine, Some(&site.source(&[1], "data@monday")), "frozen")?.unmount()?;
            ensure!(is_mounted()?);
            eventually("the snapshot is not mounted", 6 * WITHIN, || is_mounted().is_ok_and(|it| !it))?;
            goes_on()
        })?;
        ensure!(failure.is_none() && !is_mounted()?, "{failure:?}");
        mount.unmount()
    });
}

#[test]
fn a_snapshot_that_cannot_be_opened_delays_nobody_else_and_its_user_can_be_killed() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        nodes.add(&["--max-client-mounts", "1"])?;
        let site = Site { nodes, dir };
        site.make_volume(site::VOLUME, 1)?;
        set_option(&site.nodes, site::VOLUME, "on")?;
        take(&site.nodes, site::VOLUME, "monday")?;
        let machine = site.add(1, "laptop", &[])?;
        let mount = site.mount_with(&machine, Some(&site.source(&[1], site::VOLUME)), "mount", "timeout=0")?;
        let list = |_| Command::new("ls").arg(mount.path().join(".snapshots/monday")).spawn();
        let mut waiting = (0..4).map(list).collect::<Result<Vec<_>, _>>()?;
        let is_waiting = || waiting.iter().any(|child| sleeping_in(child.id()) == "request_wait_answer");
        eventually("ls waits", WITHIN, || is_waiting() && browsing_threads(&mount).is_ok_and(|count| count == 2))?;
        ensure!(sh(&mount, "echo live >file; cat file; ls .snapshots")?.ok()? == "live\nmonday\n");
        for child in &mut waiting {
            ensure!(child.try_wait()?.is_none(), "ls has not waited");
        }
        waiting.iter_mut().try_for_each(std::process::Child::kill)?;
        eventually("ls ends", WITHIN, || waiting.iter_mut().all(|it| it.try_wait().is_ok_and(|it| it.is_some())))?;
        eventually("the log says why", WITHIN, || mount.log().contains("cannot open snapshot 'monday'"))?;
        mount.unmount()
    });
}
