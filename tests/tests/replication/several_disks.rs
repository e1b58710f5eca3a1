//! A volume with bricks on several file systems of one node. Each has its own worker, and to a mount they are one server.

use crate::disk_isolation::{begin_write, end_write, mount, wait_blocked, wait_not_responding};
use anyhow::{Context as _, anyhow, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::HANGING_DISK;
use brickfs_tests::nodes::{Nodes, brick_on};
use brickfs_tests::tree::Tree;
use brickfs_tests::workers::{Workers, all_is_there};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const VOLUME: &str = "wide";
const DISK_MIB: u64 = 64;
const WHOLE_FILE: (i64, i64) = (0, 0);
/// Longer than a client's lease.
const LEASE_AND_MORE: Duration = Duration::from_secs(18);

/// Four sets on nodes 1 and 2 of three. Each brick of node 1 has a disk of its own.
struct TwoDisks {
    nodes: Nodes,
    /// The disks of the two sets that node 1 leads.
    disks: Vec<LoopFs>,
    /// Its other disks.
    of_backups: Vec<LoopFs>,
    dir: PathBuf,
}

fn make_disks(dir: &Path) -> anyhow::Result<[LoopFs; 2]> {
    Ok([LoopFs::make(dir, "disk-a", Kind::Ext4, DISK_MIB)?, LoopFs::make(dir, "disk-b", Kind::Ext4, DISK_MIB)?])
}

fn start_volume(nodes: &Nodes, bricks: &[String]) -> anyhow::Result<()> {
    let create = ["volume", "create", VOLUME, "--force", "--replica", "2"];
    nodes.brickctl(1, &create.into_iter().chain(bricks.iter().map(String::as_str)).collect::<Vec<_>>())?.ok()?;
    nodes.brickctl(1, &["volume", "start", VOLUME])?.ok().map(drop)
}

fn brick_of(disk: &LoopFs) -> PathBuf {
    disk.path().join("brick")
}

/// Makes files until one is stored on this disk, and returns its name.
fn make_file_on(disk: &LoopFs, mount: &Mount, prefix: &str) -> anyhow::Result<String> {
    for name in (0..256).map(|number| format!("{prefix}-{number}")) {
        fs::write(mount.path().join(&name), "").at(mount.path())?;
        if brick_of(disk).join(&name).exists() {
            return Ok(name);
        }
    }
    Err(anyhow!("no file was placed on {}", disk.path().display()))
}

fn open(mount: &Mount, name: &str) -> anyhow::Result<File> {
    let path = mount.path().join(name);
    File::options().read(true).write(true).open(&path).at(&path)
}

fn write_and_read(file: &File) -> anyhow::Result<()> {
    let mut read = [0; 4];
    file.write_all_at(b"data", 0)?;
    file.sync_data()?;
    file.read_exact_at(&mut read, 0)?;
    ensure!(read == *b"data");
    Ok(())
}

impl TwoDisks {
    fn start(case: &Case) -> anyhow::Result<TwoDisks> {
        let dir = case.in_memory()?;
        let all = (0..4).map(|set| LoopFs::make(&dir, &format!("disk-{set}"), Kind::Ext4, DISK_MIB));
        let (all, nodes) = (all.collect::<anyhow::Result<Vec<_>>>()?, Nodes::cluster(&dir, 3)?);
        let pair = |(set, disk)| [brick_on(1, &brick_of(disk)), brick_on(2, &dir.join(format!("brick-{set}")))];
        start_volume(&nodes, &all.iter().enumerate().flat_map(pair).collect::<Vec<_>>())?;
        let status = nodes.json(1, &["volume", "status", VOLUME])?;
        let is_led = |disk: &LoopFs| (0..4).any(|set| status["sets"][set]["primary"] == brick_on(1, &brick_of(disk)));
        let (disks, of_backups): (Vec<_>, Vec<_>) = all.into_iter().partition(is_led);
        ensure!(disks.len() == 2, "{status:#}");
        Ok(TwoDisks { nodes, disks, of_backups, dir })
    }

    fn mount(&self, point: &str) -> anyhow::Result<Mount> {
        mount(&self.nodes, 1, VOLUME, &self.dir.join(point))
    }

    /// The names of a new file on each disk.
    fn make_files(&self, mount: &Mount) -> anyhow::Result<[String; 2]> {
        Ok([make_file_on(&self.disks[0], mount, "a")?, make_file_on(&self.disks[1], mount, "b")?])
    }
}

#[test]
fn files_on_the_other_disk_of_a_volume_go_on_while_one_is_frozen() {
    case(HANGING_DISK, |case| {
        let two = TwoDisks::start(case)?;
        let first = two.mount("m1")?;
        let [on_a, on_b] = two.make_files(&first)?;
        // An fsync also flushes the directories above its file, unless they are known to be flushed.
        let of_first = open(&first, &on_a)?;
        write_and_read(&of_first)?;
        let frozen = two.disks[1].freeze()?;
        let writer = begin_write(&first.path().join(&on_b))?;
        wait_blocked(&two.nodes, 1)?;
        wait_not_responding(&two.nodes, 1, VOLUME, &brick_of(&two.disks[1]))?;
        write_and_read(&of_first)?;
        let second = two.mount("m2").context("a mount that begins during the stall")?;
        let of_second = open(&second, &on_a)?;
        write_and_read(&of_second)?;
        // The set of the frozen disk has failed over.
        end_write(writer, &first.path().join(&on_b))?;
        drop((of_first, of_second, frozen));
        write_and_read(&open(&second, &on_b)?)?;
        first.unmount()?;
        second.unmount()
    });
}

#[test] // R3, R4
fn only_the_set_on_a_frozen_disk_fails_over() {
    case(HANGING_DISK, |case| {
        let dir = case.in_memory()?;
        let (disks, nodes) = (make_disks(&dir)?, Nodes::cluster(&dir, 3)?);
        let (own, others) = (disks.each_ref().map(brick_of), [dir.join("brick-a"), dir.join("brick-b")]);
        let bricks = [brick_on(1, &own[0]), brick_on(2, &others[0]), brick_on(1, &own[1]), brick_on(3, &others[1])];
        start_volume(&nodes, &bricks)?;
        let status = || nodes.json(2, &["volume", "status", VOLUME]);
        let wait_whole = || {
            eventually_ok("all replicas are in sync", Duration::from_secs(60), || {
                let status = status()?;
                ensure!(status["healthy"] == true, "{status:#}");
                Ok(())
            })
        };
        let mounted = mount(&nodes, 1, VOLUME, &dir.join("m"))?;
        let workers = Workers::start(mounted.path(), 3);
        let run = (0..2).try_for_each(|set| {
            workers.go_on(2)?;
            let frozen = disks[set].freeze()?;
            workers.go_on(3)?;
            wait_not_responding(&nodes, 2, VOLUME, &own[set])?;
            ensure!(status()?["sets"][set]["primary"] != bricks[2 * set].as_str());
            drop(frozen);
            wait_whole()
        });
        all_is_there(mounted.path(), &workers.end(run)?)?;
        mounted.unmount()?;
        wait_whole()?;
        own.iter().zip(&others).try_for_each(|(own, other)| Tree::of_brick(own)?.must_equal(&Tree::of_brick(other)?))
    });
}

#[test] // PROTOCOL 16
fn locks_and_open_files_last_on_a_disk_that_gets_no_calls_and_over_a_restart() {
    case(HANGING_DISK, |case| {
        let mut two = TwoDisks::start(case)?;
        let (holder, rival) = (two.mount("m1")?, two.mount("m2")?);
        let [on_a, on_b] = two.make_files(&holder)?;
        let unlinked_name = make_file_on(&two.disks[1], &holder, "unlinked")?;
        let (busy, locked) = (open(&holder, &on_a)?, open(&holder, &on_b)?);
        let unlinked = open(&holder, &unlinked_name)?;
        fs::remove_file(rival.path().join(&unlinked_name))?;
        locks::set(&locked, Lock::Exclusive, WHOLE_FILE)?;
        // A busy mount sends no renewals.
        let began = Instant::now();
        while began.elapsed() < LEASE_AND_MORE {
            busy.write_all_at(b"busy", 0)?;
            busy.metadata()?;
            std::thread::sleep(Duration::from_millis(50));
        }
        let check = || {
            ensure!(locks::is_refused(&locks::set(&open(&rival, &on_b)?, Lock::Exclusive, WHOLE_FILE)));
            write_and_read(&locked).and_then(|()| write_and_read(&unlinked))
        };
        check().context("after a lease")?;
        two.nodes.kill(1)?;
        two.nodes.start(1)?;
        check().context("after a restart")?;
        drop((busy, locked, unlinked));
        holder.unmount()?;
        rival.unmount()
    });
}

#[test]
fn a_deadlock_between_files_on_two_disks_is_refused() {
    case(HANGING_DISK, |case| {
        let two = TwoDisks::start(case)?;
        let mounts = [two.mount("m1")?, two.mount("m2")?];
        let names = two.make_files(&mounts[0])?;
        let mut pairs = Vec::new();
        for (own, mount) in mounts.iter().enumerate() {
            let (held, wanted) = (open(mount, &names[own])?, open(mount, &names[1 - own])?);
            locks::set(&held, Lock::Exclusive, WHOLE_FILE)?;
            pairs.push((held, wanted));
        }
        // The one that closes the cycle is refused and gives up its lock, and then the other gets it.
        let ask = |(held, wanted): (File, File)| {
            std::thread::spawn(move || (locks::wait(&wanted, Lock::Exclusive, WHOLE_FILE), drop(held)).0)
        };
        let asking: Vec<_> = pairs.into_iter().map(ask).collect();
        let results = asking.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked")));
        let mut errors: Vec<_> =
            results.map(|it| Ok(it?.err().and_then(|e| e.raw_os_error()))).collect::<anyhow::Result<_>>()?;
        errors.sort();
        ensure!(errors == [None, Some(libc::EDEADLK)], "{errors:?}");
        mounts.into_iter().try_for_each(Mount::unmount)
    });
}

#[test] // PROTOCOL 40
fn the_space_of_a_volume_is_that_of_all_disks_of_its_node() {
    case(HANGING_DISK, |case| {
        let two = TwoDisks::start(case)?;
        let mounted = two.mount("m")?;
        let size = |path: &Path| rustix::fs::statvfs(path).map(|space| space.f_blocks * space.f_frsize);
        let disks = two.disks.iter().chain(&two.of_backups).map(|disk| size(disk.path()));
        let disks = disks.sum::<Result<u64, _>>()?;
        // A set counts once its primary has a lease.
        eventually_ok("all sets count", Duration::from_secs(30), || {
            let volume = size(mounted.path())?;
            ensure!(volume.abs_diff(disks) < 1 << 20, "{volume} bytes, but the disks have {disks}");
            Ok(())
        })?;
        mounted.unmount()
    });
}

#[test]
fn an_unreplicated_brick_goes_on_while_another_disk_of_its_volume_is_frozen() {
    case(HANGING_DISK, |case| {
        let dir = case.in_memory()?;
        let (disks, nodes) = (make_disks(&dir)?, Nodes::cluster(&dir, 1)?);
        nodes.make_volume_over(1, VOLUME, 1, &disks.each_ref().map(brick_of))?;
        let volume = mount(&nodes, 1, VOLUME, &dir.join("m"))?;
        let well = open(&volume, &make_file_on(&disks[0], &volume, "a")?)?;
        let late = volume.path().join(make_file_on(&disks[1], &volume, "b")?);
        write_and_read(&well)?;
        let frozen = disks[1].freeze()?;
        let writer = begin_write(&late)?;
        wait_blocked(&nodes, 1)?;
        wait_not_responding(&nodes, 1, VOLUME, &brick_of(&disks[1]))?;
        write_and_read(&well)?;
        drop((frozen, well));
        end_write(writer, &late)?;
        volume.unmount()
    });
}

#[test]
fn a_frozen_disk_that_was_added_at_run_time_stops_no_other_brick() {
    case(HANGING_DISK, |case| {
        let dir = case.in_memory()?;
        let (disks, nodes) = (make_disks(&dir)?, Nodes::cluster(&dir, 1)?);
        nodes.make_volume_over(1, VOLUME, 1, &[brick_of(&disks[0])])?;
        let volume = mount(&nodes, 1, VOLUME, &dir.join("m"))?;
        let locked = open(&volume, &make_file_on(&disks[0], &volume, "locked")?)?;
        locks::set(&locked, Lock::Exclusive, WHOLE_FILE)?;
        nodes.brickctl(1, &["volume", "add-brick", VOLUME, &brick_on(1, &brick_of(&disks[1])), "--force"])?.ok()?;
        write_and_read(&locked).context("a file that was locked before the disk was added")?;
        drop(locked);
        let well = open(&volume, &make_file_on(&disks[0], &volume, "a")?)?;
        let late = volume.path().join(make_file_on(&disks[1], &volume, "b")?);
        write_and_read(&well)?;
        let frozen = disks[1].freeze()?;
        let writer = begin_write(&late)?;
        wait_blocked(&nodes, 1)?;
        wait_not_responding(&nodes, 1, VOLUME, &brick_of(&disks[1]))?;
        write_and_read(&well)?;
        drop((frozen, well));
        end_write(writer, &late)?;
        volume.unmount()
    });
}

#[test]
fn a_replicated_volume_opens_without_its_frozen_disk_and_takes_it_in_later() {
    case(HANGING_DISK, |case| {
        let two = TwoDisks::start(case)?;
        two.nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok()?;
        let frozen = two.of_backups[0].freeze()?;
        let line = two.nodes.brickctl(1, &["volume", "start", VOLUME])?.refused(1)?;
        ensure!(line.contains("takes effect when it responds"), "{line}");
        wait_not_responding(&two.nodes, 1, VOLUME, &brick_of(&two.of_backups[0]))?;
        let mounted = two.mount("m")?;
        let well = open(&mounted, &make_file_on(&two.disks[0], &mounted, "a")?)?;
        write_and_read(&well)?;
        drop(frozen);
        eventually_ok("all replicas are in sync", Duration::from_secs(60), || {
            two.nodes.brickctl(1, &["volume", "status", VOLUME, "--check"])?.ok().map(drop)
        })?;
        write_and_read(&well)?;
        drop(well);
        mounted.unmount()
    });
}
