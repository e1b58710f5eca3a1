//! What an fsync costs and what it waits for, on XFS, ext4 and btrfs (PROTOCOL 35).

use anyhow::{Context as _, bail, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{BTRFS, LOOP_MOUNT, Need};
use brickfs_tests::scrub::Scrub;
use std::fs::{self, File};
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

const STRACE: &[Need] = &[Need::Program("strace")];
const MAIL: [u8; 6000] = [b'm'; 6000];
const ROUNDS_MAX: usize = 20;
const PATIENCE: Duration = Duration::from_secs(20);

/// Each of the three nodes has another file system.
fn start(case: &Case, sets: usize, replicas: usize) -> anyhow::Result<(Copies, [LoopFs; 3])> {
    let dir = case.in_memory()?;
    let disk = |node, kind| LoopFs::make(&dir, &format!("disk-{node}"), kind, 512);
    let disks = [disk(1, Kind::Xfs)?, disk(2, Kind::Ext4)?, disk(3, Kind::Btrfs)?];
    Ok((Copies::start_in(dir, sets, replicas)?, disks))
}

fn create(path: &Path, data: &[u8]) -> anyhow::Result<File> {
    File::create(path).and_then(|mut file| file.write_all(data).map(|()| file)).at(path)
}

fn deliver(dir: &Path, number: usize) -> anyhow::Result<()> {
    let temporary = dir.join(format!("tmp-{number}"));
    create(&temporary, &MAIL)?.sync_all()?;
    fs::rename(&temporary, dir.join(format!("mail-{number}")))?;
    File::open(dir)?.sync_all().at(dir)
}

/// Requires a round that adds an `expected` amount to a counter of every disk. Barriers add to the counters too, so rounds
/// continue until one has met no barrier. Returns their number.
fn must_cost(
    disks: &[LoopFs; 3],
    what: &str,
    counter: fn(&LoopFs) -> anyhow::Result<u64>,
    expected: impl Fn(Kind) -> RangeInclusive<u64>,
    mut work: impl FnMut(usize) -> anyhow::Result<()>,
) -> anyhow::Result<usize> {
    let read = || disks.iter().map(counter).collect::<anyhow::Result<Vec<u64>>>();
    let (expected, mut seen) = (disks.each_ref().map(|disk| expected(disk.kind())), Vec::new());
    for round in 0..ROUNDS_MAX {
        let before = read()?;
        work(round)?;
        let after = read()?;
        let costs = [0, 1, 2].map(|disk: usize| after[disk] - before[disk]);
        seen.push(costs);
        if costs.iter().zip(&expected).all(|(cost, expected)| expected.contains(cost)) {
            say(&format!("{what} on XFS, ext4 and btrfs: {seen:?}"));
            return Ok(round + 1);
        }
    }
    bail!("{what} on XFS, ext4 and btrfs: {seen:?}, but expected {expected:?}")
}

/// Delays a node's system calls on some files until it is dropped.
struct Delay {
    strace: Child,
    output: PathBuf,
}

impl Delay {
    fn start(volume: &Copies, node: usize, files: &[PathBuf], calls: &str, time: &str) -> anyhow::Result<Delay> {
        let (pid, output) = (volume.nodes.process(node)?.pid(), volume.dir.join(format!("strace-{node}")));
        let mut strace = Command::new("strace");
        strace.args(format!("-f -p {pid} -e trace={calls} -e inject={calls}:delay_enter={time}").split(' '));
        // The node may have opened the file by another of its names.
        let inode = |path: &Path| fs::metadata(path).ok().map(|it| (it.dev(), it.ino()));
        let wanted = Vec::from_iter(files.iter().filter_map(|file| inode(file)));
        ensure!(!wanted.is_empty(), "the file is not on the brick");
        let is_wanted = |path: &Path| inode(path).is_some_and(|it| wanted.contains(&it));
        for descriptor in fs::read_dir(format!("/proc/{pid}/fd"))?.flatten().filter(|it| is_wanted(&it.path())) {
            if let Ok(name) = fs::read_link(descriptor.path()) {
                strace.arg("-P").arg(name);
            }
        }
        strace.args(files.iter().flat_map(|file| [Path::new("-P"), file]));
        let delay = Delay { strace: strace.stderr(File::create(&output)?).spawn()?, output };
        delay.wait_for(&["attached"]).map(|()| delay)
    }

    fn wait_for(&self, texts: &[&str]) -> anyhow::Result<()> {
        let output = || fs::read_to_string(&self.output).unwrap_or_default();
        let has_any = || texts.iter().any(|text| output().contains(text));
        eventually(&format!("strace prints one of {texts:?}"), PATIENCE, has_any).with_context(output)
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        self.strace.kill().and_then(|()| self.strace.wait()).ok();
    }
}

/// Delays calls on some files of each brick of set 0.
fn delay(volume: &Copies, files: &[&str], calls: &str, time: &str) -> anyhow::Result<Vec<Delay>> {
    let start = |(node, brick): &(usize, PathBuf)| {
        let paths = files.iter().map(|file| brick.join(file)).filter(|path| path.exists());
        Delay::start(volume, *node, &Vec::from_iter(paths), calls, time)
    };
    volume.members(0).iter().map(start).collect()
}

/// Waits until the journals of XFS and ext4 carry the tails of the logs.
fn wait_for_tails(volume: &Copies) -> anyhow::Result<()> {
    let has_tail = |(_, brick): &(usize, PathBuf)| brick.join(".brickfs/log/tail").exists();
    eventually("the logs have tails", PATIENCE, || volume.members(0)[..2].iter().all(has_tail))
}

#[test]
fn a_sync_writes_only_its_data_and_the_journal() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| {
        let (volume, disks) = start(case, 1, 3)?;
        let mount = volume.mount(1, "m")?;
        wait_for_tails(&volume)?;
        Scrub::new(volume.nodes.socket(1), VOLUME).wait_covered()?;
        let (file, dir) = (create(&mount.path().join("file"), &MAIL)?, mount.path().join("dir"));
        file.sync_all().and_then(|()| fs::create_dir(&dir))?;
        // ext4 writes the block that ends a commit separately. btrfs has no journal.
        let journal_and = |data: u64| {
            move |kind: Kind| match kind {
                Kind::Xfs => data + 1..=data + 1,
                Kind::Ext4 => data + 2..=data + 2,
                _ => 1..=u64::MAX,
            }
        };
        must_cost(&disks, "writes for an overwrite", LoopFs::writes, journal_and(1), |round| {
            Ok(file.write_all_at(&[round as u8; 4096], 0).and_then(|()| file.sync_data())?)
        })?;
        let sync_new_file_in = |parent: &Path, round: usize| {
            File::create_new(parent.join(round.to_string()))?;
            File::open(&dir)?.sync_all().at(&dir)
        };
        must_cost(&disks, "writes for a new name", LoopFs::writes, journal_and(0), |it| sync_new_file_in(&dir, it))?;
        let elsewhere = |round| sync_new_file_in(mount.path(), round);
        must_cost(&disks, "writes for an unchanged directory", LoopFs::writes, |_| 0..=0, elsewhere)?;
        drop(file);
        mount.unmount()
    });
}

#[test]
fn a_sync_takes_one_commit_and_eight_concurrent_ones_share_their_flushes() {
    case(&[LOOP_MOUNT, BTRFS, STRACE].concat(), |case| {
        let (volume, disks) = start(case, 1, 3)?;
        let mount = volume.mount(1, "m")?;
        // Commits in memory are too short to overlap.
        wait_for_tails(&volume)?;
        // A commit syncs the holder of the log's tail, or the log itself.
        let slow_commits = delay(&volume, &[".brickfs/log/0", ".brickfs/log/tail"], "fsync", "400ms")?;
        // Separate commits take 16. The first sync and a late one may each have their own.
        must_cost(
            &disks,
            "flushes for eight syncs",
            LoopFs::flushes,
            |_| 2..=6,
            |round| {
                let files = (0..8).map(|number| create(&mount.path().join(format!("{round}-{number}")), &MAIL));
                let files = files.collect::<anyhow::Result<Vec<File>>>()?;
                std::thread::scope(|scope| {
                    let syncs: Vec<_> = files.iter().map(|file| scope.spawn(|| file.sync_all())).collect();
                    syncs.into_iter().try_for_each(|sync| Ok(sync.join().ok().context("a thread has panicked")??))
                })
            },
        )?;
        drop(slow_commits);
        must_cost(&disks, "flushes for a mail", LoopFs::flushes, |_| 4..=4, |round| deliver(mount.path(), round))?;
        mount.unmount()
    });
}

#[test]
fn small_syncs_finish_while_a_large_one_is_held_up() {
    case(&[LOOP_MOUNT, BTRFS, STRACE].concat(), |case| {
        let (volume, _disks) = start(case, 1, 3)?;
        let mount = volume.mount(1, "m")?;
        let path = mount.path().join("large");
        fs::write(&path, vec![1; 4 << 20]).at(&path)?;
        let held = delay(&volume, &["large"], "sync_file_range,fsync", "600s")?;
        let large = std::thread::spawn(move || File::open(path)?.sync_all());
        held.iter().try_for_each(|node| node.wait_for(&[", 0, 0, SYNC_FILE_RANGE_WAIT_BEFORE", "fsync("]))?;
        (0..10).try_for_each(|number| deliver(mount.path(), number))?;
        ensure!(!large.is_finished(), "the large sync was answered before its data was written");
        drop(held);
        large.join().ok().context("the thread has panicked")??;
        ensure!(volume.status(1)?["healthy"] == true, "a replica was dropped");
        mount.unmount()
    });
}

fn lose_power(volume: &mut Copies, disks: &[LoopFs; 3]) -> anyhow::Result<()> {
    (1..=3).try_for_each(|node| volume.nodes.kill(node))?;
    disks.iter().try_for_each(LoopFs::lose_power)?;
    disks.iter().try_for_each(LoopFs::mount_again)
}

/// Delivers mail to new directories on three sets, beside another program's unsynced data. Then all nodes lose power.
fn deliver_on_three_sets(case: &Case, replicas: usize) -> anyhow::Result<()> {
    let (mut volume, disks) = start(case, 3, replicas)?;
    let (mount, foreign) = (volume.mount(1, "m")?, vec![1; 8 << 20]);
    let deliver_to_new = |round: usize| {
        let dir = mount.path().join(round.to_string());
        fs::create_dir(&dir)?;
        deliver(&dir, 0)
    };
    let rounds = must_cost(
        &disks,
        "bytes for a mail",
        LoopFs::written_bytes,
        |_| 0..=(4 << 20),
        |round| {
            disks
                .iter()
                .try_for_each(|disk| File::create_new(disk.path().join(round.to_string()))?.write_all(&foreign))?;
            // A rename between sets would start barriers every second, which flush their file systems.
            let dir = mount.path().join(round.to_string());
            fs::create_dir(&dir)?;
            create(&dir.join("mail-0"), &MAIL)?.sync_all()?;
            File::open(&dir)?.sync_all().at(&dir)
        },
    )?;
    // Enough to be likely to reach each set.
    let mails = rounds + 10;
    (rounds..mails).try_for_each(deliver_to_new)?;
    lose_power(&mut volume, &disks)?;
    for name in (0..mails).map(|round| format!("{round}/mail-0")) {
        let bricks = (0..3).flat_map(|set| volume.members(set));
        let found = bricks.filter(|(_, brick)| fs::read(brick.join(&name)).is_ok_and(|data| data == MAIL)).count();
        ensure!(found == replicas, "{name} is on {found} bricks");
    }
    mount.kill()
}

#[test]
fn syncs_on_several_sets_are_durable_and_flush_no_file_system() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| deliver_on_three_sets(case, 2));
}

#[test]
fn syncs_without_replicas_are_durable_and_flush_no_file_system() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| deliver_on_three_sets(case, 1));
}

#[test]
fn the_fsync_of_an_unchanged_file_covers_its_directory_without_replicas() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "disk-1", Kind::Xfs, 320)?;
        let mut volume = Copies::start_in(dir, 1, 1)?;
        let mount = volume.mount(1, "m")?;
        let [old, new] = ["old", "new"].map(|name| mount.path().join(name));
        fs::create_dir(&old)?;
        let file = create(&old.join("file"), &MAIL)?;
        file.sync_all().and_then(|()| fs::rename(old, new)).and_then(|()| file.sync_all())?;
        drop(file);
        volume.nodes.kill(1)?;
        disk.lose_power()?;
        disk.mount_again()?;
        ensure!(volume.members(0)[0].1.join("new/file").exists(), "the rename is lost");
        mount.kill()
    });
}

/// Requires that the sync of a new file calls fsync for this path on the brick.
fn must_fsync(case: &Case, kind: Kind, path: &str) -> anyhow::Result<()> {
    let dir = case.in_memory()?;
    let _disk = LoopFs::make(&dir, "disk-1", kind, 512)?;
    let volume = Copies::start_in(dir, 1, 1)?;
    let mount = volume.mount(1, "m")?;
    let traced = delay(&volume, &[path], "fsync", "1ms")?;
    create(&mount.path().join("file"), &MAIL)?.sync_all()?;
    traced.into_iter().try_for_each(|node| node.wait_for(&["fsync("]))?;
    mount.unmount()
}

#[test]
fn a_sync_on_ext4_with_fast_commits_forces_a_full_one() {
    case(&[LOOP_MOUNT, STRACE].concat(), |case| must_fsync(case, Kind::Ext4FastCommit, "."));
}

#[test]
fn a_sync_on_ext4_without_a_journal_does_not_rely_on_syncfs_alone() {
    case(&[LOOP_MOUNT, STRACE].concat(), |case| must_fsync(case, Kind::Ext4NoJournal, ".brickfs/log/0"));
}
