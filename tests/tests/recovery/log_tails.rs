//! Power losses that drop the disks' caches while synced records are only in the tail of the effect log (PROTOCOL 35).

use anyhow::{bail, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::copies::Copies;
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::write_cache::WriteCache;
use rustix::fs::XattrFlags;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(30);
const ROUNDS_MAX: usize = 10;
const HEADER_BYTES: usize = 32;
/// A segment is full at 3.5 MiB.
const NEARLY_FULL_BYTES: usize = (7 << 19) - (64 << 10);

/// One replica set, on XFS at node 1 and on ext4 at node 2.
struct Site {
    // Dropped first, which ends a hanging flush.
    disks: [(LoopFs, WriteCache); 2],
    volume: Copies,
    logs: [PathBuf; 2],
    mails: usize,
}

/// The records in one segment of a log, without the tail.
fn records(log: &Path, segment: usize) -> anyhow::Result<Vec<u8>> {
    let (bytes, mut end) = (fs::read(log.join(segment.to_string())).at(log)?, HEADER_BYTES);
    while let Some(length @ 1..) = bytes.get(end..).and_then(<[u8]>::first_chunk).map(|it| u32::from_le_bytes(*it)) {
        end += 8 + length as usize;
    }
    Ok(bytes[HEADER_BYTES..end.min(bytes.len())].to_vec())
}

fn has_pieces(log: &Path) -> bool {
    rustix::fs::getxattr(log.join("tail"), "trusted.brickfs.0", &mut [0u8; 4096][..]).is_ok()
}

fn mail(number: usize) -> Vec<u8> {
    format!("mail {number}\n").repeat(600).into_bytes()
}

/// What each replica had in one segment before its last sync.
struct Synced {
    segment: usize,
    records: [Vec<u8>; 2],
}

impl Site {
    fn start(case: &Case) -> anyhow::Result<Site> {
        let dir = case.in_memory()?;
        let disk = |node, kind| LoopFs::make_with_cache(&dir, &format!("disk-{node}"), kind, 512);
        let disks = [disk(1, Kind::Xfs)?, disk(2, Kind::Ext4)?];
        let volume = Copies::start_in(dir, 1, 2)?;
        let logs = [0, 1].map(|member| volume.members(0)[member].1.join(".brickfs/log"));
        Ok(Site { disks, volume, logs, mails: 0 })
    }

    fn mount(&self) -> anyhow::Result<Mount> {
        eventually("the logs have tails", PATIENCE, || self.logs.iter().all(|log| log.join("tail").exists()))?;
        self.volume.mount(3, "m")
    }

    /// Creates some files and syncs them.
    fn deliver(&mut self, mount: &Mount, segment: usize) -> anyhow::Result<Synced> {
        let mut synced = Synced { segment, records: Default::default() };
        for _ in 0..3 {
            let mut file = File::create_new(mount.path().join(self.mails.to_string()))?;
            file.write_all(&mail(self.mails))?;
            synced.records = [records(&self.logs[0], segment)?, records(&self.logs[1], segment)?];
            file.sync_all()?;
            self.mails += 1;
        }
        Ok(synced)
    }

    /// Ends with the disks mounted again and the nodes down.
    fn lose_power(&mut self) -> anyhow::Result<()> {
        (1..=2).try_for_each(|node| self.volume.nodes.process(node)?.signal(Signal::KILL))?;
        self.disks.iter().for_each(|(_, cache)| cache.cut_power());
        (1..=2).try_for_each(|node| self.volume.nodes.wait_ended(node))?;
        self.disks.iter().try_for_each(|(disk, cache)| disk.while_unmounted(|_| cache.restore_power()))
    }

    /// Whether the segment of each replica lacks synced records.
    fn lacks(&self, synced: &Synced) -> anyhow::Result<[bool; 2]> {
        let lacks = |n: usize| records(&self.logs[n], synced.segment).map(|it| !it.starts_with(&synced.records[n]));
        Ok([lacks(0)?, lacks(1)?])
    }

    fn recover(&mut self, synced: &Synced) -> anyhow::Result<Mount> {
        (1..=2).try_for_each(|node| self.volume.nodes.launch(node))?;
        (1..=2).try_for_each(|node| self.volume.nodes.wait_ready(node))?;
        let mount = self.mount()?;
        for number in 0..self.mails {
            ensure!(fs::read(mount.path().join(number.to_string()))? == mail(number), "mail {number} differs");
        }
        self.volume.wait_whole(3)?;
        ensure!(self.lacks(synced)? == [false; 2], "a log has lost synced records");
        self.volume.members_are_equal().map(|()| mount)
    }

    /// Delivers mail and loses power, until both replicas depend on their tails. A barrier at the wrong moment empties them.
    fn lose_power_with_tails(&mut self, mut mount: Mount, segment: usize) -> anyhow::Result<Synced> {
        for _ in 0..ROUNDS_MAX {
            let synced = self.deliver(&mount, segment)?;
            self.lose_power()?;
            mount.kill()?;
            if self.lacks(&synced)? == [true; 2] {
                return Ok(synced);
            }
            mount = self.recover(&synced)?;
        }
        bail!("every sync has written the log's pages")
    }
}

#[test]
fn synced_records_survive_a_power_loss_and_another_at_each_flush_of_its_recovery() {
    case(LOOP_MOUNT, |case| {
        let mut site = Site::start(case)?;
        let synced = site.lose_power_with_tails(site.mount()?, 0)?;
        let mut flushes = 0;
        while site.logs.iter().any(|log| has_pieces(log)) {
            ensure!(flushes < ROUNDS_MAX, "the recovery does not remove the tails");
            site.disks.iter().for_each(|(_, cache)| cache.hang_after(flushes));
            (1..=2).try_for_each(|node| site.volume.nodes.launch(node))?;
            eventually("both disks hang", PATIENCE, || site.disks.iter().all(|(_, cache)| cache.is_hanging()))?;
            site.lose_power()?;
            flushes += 1;
        }
        say(&format!("the recovery was interrupted {flushes} times"));
        site.recover(&synced)?.unmount()
    });
}

#[test]
fn synced_records_survive_power_losses_before_and_after_the_first_sync_of_a_rotated_log() {
    case(LOOP_MOUNT, |case| {
        let mut site = Site::start(case)?;
        let (mount, logs) = (site.mount()?, site.logs.clone());
        let filler = File::create_new(mount.path().join("filler"))?;
        let fill = |count: u8| {
            (0..count).try_for_each(|byte| rustix::fs::fsetxattr(&filler, "user.x", &[byte; 2800], XattrFlags::empty()))
        };
        while let missing @ 1.. = NEARLY_FULL_BYTES.saturating_sub(records(&logs[0], 0)?.len()) {
            fill(missing.div_ceil(3000).min(255) as u8)?;
        }
        let synced = site.deliver(&mount, 0)?;
        for log in &logs {
            let (next, mut generation) = (File::open(log.join("1"))?, [0]);
            while next.read_exact_at(&mut generation, 8).map(|()| generation == [0])? {
                fill(1)?;
            }
            // The server does the same in the background.
            next.sync_data()?;
        }
        drop(filler);
        site.lose_power()?;
        mount.kill()?;
        say(&format!("the older segment lacks synced records on XFS and ext4: {:?}", site.lacks(&synced)?));
        let mount = site.recover(&synced)?;
        let synced = site.lose_power_with_tails(mount, 1)?;
        site.recover(&synced)?.unmount()
    });
}
