//! Bricks on btrfs: POSIX semantics, full disks and power losses. Also fsync on a file system that BrickFS does not know.

use crate::pool::{Pool, make_files};
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::Cluster;
use brickfs_tests::copies::Copies;
use brickfs_tests::data::{Checker, HandOver, Traits};
use brickfs_tests::fsx::Load;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::machine::{Machine, all_disks, the_disk};
use brickfs_tests::needs::{BTRFS, LOOP_MOUNT, Need, is_soak};
use brickfs_tests::nodes::{Nodes, VOLUME};
use brickfs_tests::pjdfstest::{Part, Suite};
use brickfs_tests::power::{MachineKind, lose_power_on_each};
use brickfs_tests::powered_nodes::PoweredNodes;
use brickfs_tests::run::shell;
use brickfs_tests::scrub::{Scrub, ledger_id};
use brickfs_tests::site::errno;
use brickfs_tests::{movers, tellers};
use std::fs::{self, File};
use std::io::Write as _;

/// One set, whose replicas share a btrfs.
fn start(case: &Case, replica: usize, mib: u64) -> anyhow::Result<(Pool, LoopFs)> {
    let dir = case.in_memory()?;
    let disk = LoopFs::make(&dir, "disk-0", Kind::Btrfs, mib)?;
    Ok((Pool::start_in(dir, replica, 1, (1, replica))?, disk))
}

fn check_semantics(case: &Case, replica: usize) -> anyhow::Result<()> {
    let (pool, _disk) = start(case, replica, 2_048)?;
    let (mount, mut suite) = (pool.mount_with("mount", &[])?, Suite::default());
    let ((part, count_min), operations) = (Part::sample("rename", 59), if is_soak() { 20_000_u32 } else { 500 });
    Checker::new(&[mount.path().to_owned()], HandOver::CloseAndOpen, Traits::default(), case.rng(0))?
        .run(u64::from(operations), || Ok(()))?;
    suite.run(&case.in_memory()?, mount.path(), part)?;
    suite.must_have_passed(count_min)?;
    Load { file_mib: 8, seeds: 1, operations }.run(case, &case.in_memory()?, mount.path())?;
    Scrub::new(pool.nodes.socket(1), VOLUME).must_find_nothing().and(mount.unmount())
}

#[test]
fn pjdfstest_fsx_and_the_data_checker_pass() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| check_semantics(case, 1));
}

#[test]
fn pjdfstest_fsx_and_the_data_checker_pass_with_replicas() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| check_semantics(case, 3));
}

fn use_full_disk(case: &Case, replica: usize) -> anyhow::Result<()> {
    let (mut pool, disk) = start(case, replica, 2_048)?;
    let mount = pool.mount("mount")?;
    ["a", "b"].iter().try_for_each(|name| make_files(mount.path(), name, 20, 20_000))?;
    let expected = pool.tree()?;
    pool.snapshot("create", &["s"])?.ok()?;
    Scrub::new(pool.nodes.socket(1), VOLUME).wait_covered()?;
    let ledger = ledger_id(&pool.path(0, 0))?;
    disk.fill()?;
    File::options().write(true).open(mount.path().join("a/dir-0/file-0"))?.set_len(5_000)?;
    // The snapshot holds the data, so deleting frees nothing.
    disk.fill()?;
    fs::remove_dir_all(mount.path().join("a")).at("a")?;
    disk.fill()?;
    expected.must_equal(&pool.tree_of_snapshot("s")?)?;
    pool.nodes.kill(1)?;
    let filler = disk.fill()?;
    pool.nodes.start(1)?;
    fs::remove_dir_all(mount.path().join("b")).at("b")?;
    ensure!(ledger_id(&pool.path(0, 0))? == ledger, "the checksums were given up");
    fs::remove_file(filler)?;
    disk.sync()?;
    pool.wait_healthy().and(mount.unmount())
}

#[test]
fn a_full_disk_allows_deletions_snapshot_mounts_and_restarts() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| use_full_disk(case, 1));
}

#[test]
fn a_full_disk_allows_the_same_with_replicas() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| use_full_disk(case, 3));
}

#[test]
fn the_ballast_frees_space_while_a_new_image_shares_it() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| {
        let (pool, disk) = start(case, 1, 2_048)?;
        let mount = pool.mount("mount")?;
        make_files(mount.path(), "a", 20, 20_000)?;
        pool.snapshot("create", &["s"])?.ok()?;
        // This is the state between the capture of an image and its sealing.
        let share = r#"cd "$1/.brickfs" && cp --reflink=always ballast snapshots/[0-9]*/.brickfs/"#;
        shell(share, &[&pool.path(0, 0)])?.ok()?;
        let filler = disk.fill()?;
        fs::remove_dir_all(mount.path().join("a")).at("a")?;
        fs::remove_file(filler)?;
        disk.sync()?;
        pool.wait_healthy().and(mount.unmount())
    });
}

#[test]
fn a_fast_writer_leaves_the_reserve_free() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| {
        let (pool, disk) = start(case, 1, 200)?;
        pool.volume("set", &["reserve", "30%"])?.ok()?;
        let (mount, block) = (pool.mount("mount")?, vec![1; 1 << 20]);
        let mut file = File::create(mount.path().join("large"))?;
        ensure!(errno((0..200).try_for_each(|_| file.write_all(&block))) == Some(libc::ENOSPC));
        drop(file);
        disk.sync()?;
        let space = rustix::fs::statvfs(disk.path())?;
        let free_mib = (space.f_bavail * space.f_frsize) >> 20;
        ensure!((55..80).contains(&free_mib), "{free_mib} MiB are free, and the reserve is 60 MiB");
        mount.unmount()
    });
}

#[test]
fn df_counts_separately_mounted_subvolumes_once_and_doctor_names_a_plain_directory() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| {
        let dir = case.in_memory()?;
        LoopFs::make(&dir, "disk", Kind::Btrfs, 400)?;
        let script = r#"set -e; cd "$1"
            for name in a b; do btrfs subvolume create disk/$name; mkdir $name; mount --bind disk/$name $name; done
            mkdir b/plain"#;
        shell(script, &[&dir])?.ok()?;
        let cluster = Cluster::over(&dir, &[dir.join("a/brick"), dir.join("b/plain")])?;
        let mount = cluster.second_mount("mount", &[])?;
        let space = rustix::fs::statvfs(mount.path())?;
        ensure!(space.f_blocks * space.f_frsize <= 400 << 20, "df shows {} blocks", space.f_blocks);
        mount.unmount()?;
        let state = cluster.dir().join("node-1/state").display().to_string();
        let report = cluster.brickctl(&["doctor", "--state", &state])?.stdout;
        let phrases =
            ["btrfs: snapshots are instant", "plain: it is not a btrfs subvolume", "brick: it is not", "not tested"];
        ensure!(phrases.map(|phrase| report.matches(phrase).count()) == [1, 1, 0, 0], "{report}");
        Ok(())
    });
}

const MACHINES: [MachineKind<Machine>; 3] = [
    ("four disks", |case| Machine::with_disks(case, Kind::Btrfs), all_disks),
    ("one disk with all bricks and the state", |case| Machine::with_one_disk(case, Kind::Btrfs), the_disk),
    ("one of four disks", |case| Machine::with_disks(case, Kind::Btrfs), |round| vec![round as usize % 4]),
];

const CLUSTERS: [MachineKind<PoweredNodes>; 2] = [
    ("three nodes with replicas", |case| PoweredNodes::with_copies(case, Kind::Btrfs), |_| vec![0, 1, 2]),
    ("one of three nodes", |case| PoweredNodes::with_volume(case, Kind::Btrfs), |round| vec![round as usize % 3]),
];

/// The power losses of each machine.
fn count() -> u64 {
    if is_soak() { 10 } else { 2 }
}

/// The tests of power losses would prove nothing if unsynced data reached the disk.
#[test]
fn a_power_loss_takes_unsynced_changes_and_refuses_new_ones() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| {
        let disk = LoopFs::make(&case.in_memory()?, "disk", Kind::Btrfs, 400)?;
        let [synced, unsynced] = ["synced", "unsynced"].map(|name| disk.path().join(name));
        fs::write(&synced, "old").and_then(|()| File::open(&synced)?.sync_all())?;
        fs::write(&synced, "new").and_then(|()| fs::write(&unsynced, "new"))?;
        disk.lose_power()?;
        ensure!(fs::create_dir(disk.path().join("late")).is_err());
        disk.mount_again()?;
        ensure!(fs::read(&synced)? == b"old" && !unsynced.exists());

        fs::create_dir(&unsynced)?;
        disk.commit_and_lose_power()?;
        disk.mount_again()?;
        ensure!(unsynced.exists(), "a committed change is lost");
        Ok(())
    });
}

#[test]
fn synced_data_survives_power_losses() {
    let kinds = if is_soak() { MACHINES.len() } else { 1 };
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| lose_power_on_each(case, &MACHINES[..kinds], count(), tellers::rounds));
}

#[test]
fn synced_data_survives_a_power_loss_of_one_disk() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| lose_power_on_each(case, &MACHINES[1..], 1, tellers::rounds));
}

#[test]
fn renamed_files_survive_a_power_loss() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| lose_power_on_each(case, &MACHINES, 1, movers::rounds));
}

#[test]
fn soak_renamed_files_survive_power_losses() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| lose_power_on_each(case, &MACHINES, count(), movers::rounds));
}

#[test]
fn synced_data_survives_a_power_loss_of_nodes() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| lose_power_on_each(case, &CLUSTERS, 1, tellers::rounds));
}

#[test]
fn soak_synced_data_survives_power_losses_of_nodes() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| lose_power_on_each(case, &CLUSTERS, count(), tellers::rounds));
}

#[test]
fn files_renamed_between_nodes_survive_a_power_loss() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| lose_power_on_each(case, &CLUSTERS, 1, movers::rounds));
}

#[test]
fn soak_files_renamed_between_nodes_survive_power_losses() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| lose_power_on_each(case, &CLUSTERS, count(), movers::rounds));
}

#[test]
fn fsync_covers_the_directories_above_a_file() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| {
        let (mut pool, disk) = start(case, 1, 400)?;
        let mount = pool.mount("mount")?;
        make_files(mount.path(), "old", 1, 100)?;
        disk.sync()?;
        fs::rename(mount.path().join("old"), mount.path().join("new"))?;
        File::open(mount.path().join("new/dir-0/file-0"))?.sync_all()?;
        pool.nodes.kill(1)?;
        disk.lose_power()?;
        disk.mount_again()?;
        ensure!(pool.path(0, 0).join("new/dir-0/file-0").exists(), "the rename is lost");
        mount.kill()
    });
}

/// An overlay stands in for ZFS, and strace makes `syncfs` succeed without doing anything.
#[test]
fn fsync_does_not_rest_on_syncfs_on_an_unknown_file_system() {
    case(&[LOOP_MOUNT, &[Need::Overlay, Need::Program("strace")]].concat(), |case| {
        let dir = case.in_memory()?;
        LoopFs::make(&dir, "below", Kind::Xfs, 320)?;
        let script = r#"cd "$1" && mkdir disk-1 below/l below/u below/w &&
            mount -t overlay -o lowerdir=below/l,upperdir=below/u,workdir=below/w overlay disk-1"#;
        shell(script, &[&dir])?.ok()?;
        let mut nodes = Nodes::apart(&dir, 2)?;
        nodes.stop(1)?;
        let wrapper = "strace -D -f -o /dev/null -e trace=syncfs -e inject=syncfs:retval=0";
        nodes.place_mut(1).words_before = wrapper.split(' ').map(str::to_owned).collect();
        nodes.start(1)?;
        nodes.join_all()?;
        let volume = Copies::start_on(nodes, dir.clone(), 1, 2)?;
        let (mount, text) = (volume.mount(2, "mount")?, "this has to reach the disk");
        let path = mount.path().join("file");
        fs::write(&path, text).and_then(|()| File::open(&path)?.sync_all()).at(&path)?;
        shell(r#"grep -qaF "$2" "$1/below.img""#, &[&dir, &text])?.ok()?;
        mount.unmount()
    });
}
