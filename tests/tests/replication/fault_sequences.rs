//! Four programs write through two mounts while nodes of a volume with copies are killed, stand still, are cut off and run
//! full, one after the other. Nothing that was acknowledged is lost, and after each fault the copies are equal (R1 to R9;
//! PROTOCOL 15, 17, 18, 22, 23).

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{Need, is_soak};
use brickfs_tests::net::Net;
use brickfs_tests::nodes::{Nodes, name_of};
use brickfs_tests::recorders::{Recorders, SHARED};
use brickfs_tests::watchdog;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::sync::mpsc;
use std::time::{Duration, Instant};

const NEEDS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Loop,
    Need::NetNamespaces,
    Need::Program("mkfs.xfs"),
    Need::Program("ip"),
    Need::Program("nft"),
    Need::Program("nsenter"),
];
const NODES: usize = 3;
const PROGRAMS: usize = 4;
const SETS: usize = 3;
const SEEN_WITHIN: Duration = Duration::from_secs(30);
/// XFS makes no file system below 300 MiB; a hundred rounds write more than that has room for.
const DISK_MIB: u64 = 320;
const SOAK_DISK_MIB: u64 = 1_536;

/// How many records each program writes before, during and after a fault.
fn stage_records() -> u64 {
    if is_soak() { 10 } else { 5 }
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    StandsStill,
    CutOff,
    Full,
}

/// Everything of one volume.
struct Site {
    safe: Copies,
    mounts: Vec<Mount>,
    recorders: Recorders,
    disks: Vec<LoopFs>,
    net: Net,
}

fn start(case: &Case, replica: usize) -> anyhow::Result<Site> {
    let dir = case.in_memory()?;
    let disk = |node: usize| {
        LoopFs::make(&dir, &format!("disk-{node}"), Kind::Xfs, if is_soak() { SOAK_DISK_MIB } else { DISK_MIB })
    };
    let disks: Vec<LoopFs> = (1..=NODES).map(disk).collect::<anyhow::Result<_>>()?;
    // The programs are on a machine of their own.
    let net = Net::make(&dir, NODES + 1)?;
    let safe = Copies::start_on(Nodes::cluster_in(&dir, &net, NODES)?, dir, SETS, replica)?;
    let mount = |node: usize| {
        let (source, point) = (format!("{}:/{VOLUME}", name_of(node)), safe.dir.join(format!("mount-{node}")));
        Mount::start_at(&net.place(NODES + 1), &safe.nodes.socket(node), &source, &point)
    };
    let mounts = vec![mount(1)?, mount(2)?];
    let roots: Vec<_> = mounts.iter().map(Mount::path).collect();
    let recorders = Recorders::start(&roots, PROGRAMS)?;
    Ok(Site { safe, mounts, recorders, disks, net })
}

impl Site {
    /// Waits until another node says that this one's bricks are out, or not any more.
    fn wait_away(&self, node: usize) -> anyhow::Result<()> {
        eventually_ok("its members are out", SEEN_WITHIN, || {
            let status = self.safe.status(node % NODES + 1)?;
            ensure!(status["healthy"] == false, "{status:#}");
            Ok(())
        })
    }

    fn strike(&mut self, fault: Fault, node: usize) -> anyhow::Result<Duration> {
        let struck = Instant::now();
        match fault {
            Fault::Killed => self.safe.nodes.kill(node)?,
            Fault::StandsStill => self.safe.nodes.pause(node)?,
            Fault::CutOff => self.net.cut_off(node)?,
            Fault::Full => return self.fill(node),
        }
        self.recorders.go_on(1).inspect_err(|_| {
            let status = self.safe.status(node % NODES + 1).unwrap_or_default();
            say(&format!("{fault:?}, and the programs do not go on: {:#}", status["sets"]));
        })?;
        let pause = struck.elapsed();
        self.wait_away(node)?;
        self.recorders.go_on(stage_records())?;
        match fault {
            Fault::Killed => self.safe.nodes.start(node)?,
            Fault::StandsStill => self.safe.nodes.resume(node)?,
            Fault::CutOff => self.net.take_back(node)?,
            Fault::Full => {}
        }
        Ok(pause)
    }

    /// A disk fills up, and programs get ENOSPC (PROTOCOL 22). With room again they continue.
    fn fill(&self, node: usize) -> anyhow::Result<Duration> {
        let (filled, before) = (Instant::now(), self.recorders.refused());
        let path = self.disks[node - 1].path().join("filler");
        // The programs take room between the two calls.
        eventually_ok("the disk is filled", SEEN_WITHIN, || {
            let file = File::create(&path).at(&path)?;
            let free = statvfs(self.disks[node - 1].path()).map(|space| space.f_bavail * space.f_frsize).at(&path)?;
            fallocate(&file, FallocateFlags::empty(), 0, free - free / 200).at(&path)
        })?;
        // New files go to a set that has room, so only the appends are certain to be refused.
        let mut bricks = (0..SETS).flat_map(|set| self.safe.members(set));
        if !bricks.any(|(on, brick)| *on == node && fs::metadata(brick.join(SHARED)).is_ok_and(|it| it.len() > 0)) {
            self.fill(node % NODES + 1)?;
        }
        eventually_ok("programs get ENOSPC", SEEN_WITHIN, || {
            self.recorders.hurry();
            ensure!(self.recorders.refused() > before, "{:#}", self.safe.status(node % NODES + 1)?);
            Ok(())
        })?;
        fs::remove_file(&path).at(&path)?;
        Ok(filled.elapsed())
    }
}

/// The records that are empty on a brick: none may be, but those that are being written.
fn empty_records(safe: &Copies) -> anyhow::Result<Vec<String>> {
    let mut empty = Vec::new();
    for (node, brick) in (0..SETS).flat_map(|set| safe.members(set)) {
        for who in 0..PROGRAMS {
            let dir = brick.join(format!("recorder-{who}"));
            for entry in fs::read_dir(&dir).into_iter().flatten() {
                let entry = entry.at(&dir)?;
                let metadata = entry.metadata().at(entry.path())?;
                if metadata.is_file() && metadata.len() == 0 && entry.file_name() != "new" {
                    empty.push(format!("node {node}: {}, since {:?}", entry.path().display(), metadata.modified()?));
                }
            }
        }
    }
    Ok(empty)
}

fn play(case: &Case, replica: usize, rounds: usize) -> anyhow::Result<()> {
    let mut site = start(case, replica)?;
    let run = (0..rounds).try_for_each(|round| {
        let fault = [Fault::Killed, Fault::CutOff, Fault::StandsStill, Fault::Full][round % 4];
        // Each node meets each fault.
        let node = (round + round / 4) % NODES + 1;
        site.recorders.go_on(stage_records())?;
        let took = site.strike(fault, node)?;
        site.recorders.go_on(stage_records())?;
        site.safe.wait_whole(node % NODES + 1)?;
        // Under load too.
        site.recorders.hurry();
        site.safe.heal(node, "check", 0)?;
        say(&format!("{}: round {round}: node {node} {fault:?}: {took:.1?}", case.name()));
        anyhow::Ok(())
    });
    // What comes later here ends before what it needs.
    let Site { net: _net, disks: _disks, safe, mounts, recorders } = site;
    recorders.end(run, mounts[0].path()).inspect_err(|_| {
        say(&format!("records that are empty on the bricks: {:#?}", empty_records(&safe)));
    })?;
    mounts.into_iter().try_for_each(Mount::unmount)?;
    safe.wait_whole(1)?;
    safe.members_are_equal()
}

#[test]
fn nothing_acknowledged_is_lost_whatever_happens_to_one_node_of_three() {
    case(NEEDS, |case| play(case, 2, if is_soak() { 100 } else { 4 }));
}

#[test] // PROTOCOL 16
fn a_mount_that_is_cut_off_with_its_primary_does_not_read_what_the_next_holder_of_its_lock_has_overwritten() {
    lose_lock_behind_a_cut(false);
}

#[test] // PROTOCOL 16
fn nor_does_it_where_it_reaches_the_next_primary_before_it_has_heard_of_it() {
    lose_lock_behind_a_cut(true);
}

/// A mount's first lock reaches the backup in the background, and a failover before that does not wait for it
/// (`docs/limits.md`). A restart makes it part of a handshake, whose end can be seen.
fn tell_backup_of_locks(copies: &mut Copies, primary: usize, mount: &Mount) -> anyhow::Result<()> {
    let (backup, pid) = (3 - primary, mount.process()?.pid());
    copies.nodes.stop(backup)?;
    copies.nodes.start(backup)?;
    eventually_ok("the mount has a session with the backup", SEEN_WITHIN, || {
        let report = copies.nodes.json(NODES, &["volume", "clients", VOLUME])?;
        let entry = report["mounts"].as_array().into_iter().flatten().find(|entry| entry["pid"] == pid);
        let mut nodes = entry.and_then(|entry| entry["nodes"].as_array()).into_iter().flatten();
        ensure!(nodes.any(|node| *node == name_of(backup)), "{report:#}");
        Ok(())
    })?;
    copies.wait_whole(NODES)
}

/// `stands_still`: the former primary does when the cut ends, and so tells its mount no news.
fn lose_lock_behind_a_cut(stands_still: bool) {
    /// A read from the kernel's pages takes microseconds.
    const CACHED_WITHIN: Duration = Duration::from_secs(1);
    case(NEEDS, |case| {
        let dir = case.in_memory()?;
        let net = Net::make(&dir, NODES)?;
        let mut safe = Copies::start_on(Nodes::cluster_in(&dir, &net, NODES)?, dir, 1, 2)?;
        let mount = |node: usize| {
            let (source, point) = (format!("{}:/{VOLUME}", name_of(node)), safe.dir.join(format!("mount-{node}")));
            Mount::start_at(&net.place(node), &safe.nodes.socket(node), &source, &point)
        };
        let primary = safe.primary(0, NODES)?.0;
        let mounts = [mount(primary)?, mount(NODES)?];
        let paths = mounts.each_ref().map(|mount| mount.path().join("file"));
        fs::write(&paths[0], [b'o'; 8192]).at(&paths[0])?;
        let (first, next) = (File::open(&paths[0])?, File::options().write(true).open(&paths[1])?);
        first.lock()?;
        tell_backup_of_locks(&mut safe, primary, &mounts[0])?;
        let read = || {
            let mut byte = [0];
            first.read_exact_at(&mut byte, 0).map(|()| char::from(byte[0])).map_err(|error| error.raw_os_error())
        };
        ensure!(read() == Ok('o'));
        net.cut_off(primary)?;
        eventually_ok("the lock is given away", 2 * SEEN_WITHIN, || Ok(next.try_lock()?))?;
        next.write_all_at(b"n", 0).and_then(|()| next.sync_all())?;
        let (sender, reads) = mpsc::channel();
        let seen = watchdog::scope(|scope| {
            scope.spawn(|| sender.send(read()));
            let at_once = reads.recv_timeout(CACHED_WITHIN);
            if stands_still {
                safe.nodes.pause(primary)?;
            }
            net.take_back(primary)?;
            anyhow::Ok(at_once.or_else(|_| reads.recv())?)
        })?;
        if stands_still {
            safe.nodes.resume(primary)?;
        }
        ensure!(seen == Err(Some(libc::EIO)), "{seen:?}");
        drop((first, next));
        mounts.into_iter().try_for_each(Mount::unmount)
    });
}
