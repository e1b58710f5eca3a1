//! Judges the kernel, the state disk and the brick file systems of a node.

use super::findings::{About, Check, Findings};
use crate::output::size;
use brickfs_client::host_facts::{NO_BIGTIME, NO_JOURNAL, NO_SUBVOLUME, is_older};
use brickfs_common::cluster::host_facts::{BrickFacts, DirectoryFacts, HostFacts, STATE_FULL_BYTES};
use brickfs_common::health::misplaced::Misplaced;

/// Below this, `brickd` is about to use up its reserve.
const STATE_LOW_BYTES: u64 = 256 << 20;
const SLOW_SYNC_MS: u64 = 1_000;
/// The default of the volume option `min-free-disk`.
const BRICK_LOW_PERCENT: u64 = 10;
const INODES_LOW_PERCENT: u64 = 5;

/// Checks everything that a node has observed.
pub fn check(findings: &mut Findings, node: &str, facts: &HostFacts) {
    check_kernel(&mut findings.about(Check::Kernel, node), &facts.kernel);
    check_state(&mut findings.about(Check::StateDisk, node), facts);
    for brick in &facts.bricks {
        let mut about = findings.about(Check::Bricks, format!("{node}:{}", brick.directory.path));
        check_brick(&mut about, brick, &facts.state);
        if let Some(advice) = advice_on(&brick.directory.fs_type) {
            findings.about(Check::FileSystems, &brick.directory.fs_type).ok(advice);
        }
    }
    if facts.is_renewal_overdue {
        findings.about(Check::Certificates, node).warning(
            "its certificate is overdue for renewal",
            "make sure that it reaches a majority of the voters; its log says why the renewal fails",
        );
    }
}

fn check_kernel(about: &mut About<'_>, release: &str) {
    if is_older(release, (5, 6)) {
        about.problem(format!("Linux {release} lacks openat2, which brickd needs"), "boot Linux 5.6 or later");
    }
    about.ok(format!("Linux {release}"));
}

fn check_state(about: &mut About<'_>, facts: &HostFacts) {
    let state = &facts.state;
    if let Some(error) = &state.error {
        return about.problem(format!("{}: {error}", state.path), "mount its disk, and check dmesg for disk errors");
    }
    let space = format!("{} has {} free", state.path, size(state.free_bytes));
    let fix = format!("free space on {}; brickd cannot write its Raft log on a full disk", state.mount_point);
    match state.free_bytes {
        ..STATE_FULL_BYTES => about.problem(format!("the disk is full: {space}"), fix),
        STATE_FULL_BYTES..STATE_LOW_BYTES => about.warning(format!("only little space is left: {space}"), fix),
        _ => about.ok(space),
    }
    if facts.store_sync_ms >= SLOW_SYNC_MS {
        about.warning(
            format!("a recent sync of the cluster store took {} ms, which delays failovers", facts.store_sync_ms),
            "move the state directory to a faster or less busy disk",
        );
    }
    check_file_system(about, state);
}

fn check_brick(about: &mut About<'_>, brick: &BrickFacts, state: &DirectoryFacts) {
    let disk = &brick.directory;
    let missing =
        "mount its disk and check dmesg; if the disk is lost, see 'Replace a failed disk' in docs/operations.md";
    if let Some(misplaced) = disk.error.as_deref().and_then(Misplaced::parse) {
        return about.problem(misplaced.observation(), misplaced.fix());
    }
    if let Some(error) = &disk.error {
        return about.problem(format!("the brick directory is unavailable: {error}"), missing);
    }
    if !disk.is_brick {
        return about.problem("the directory holds no brick: is its disk mounted?", missing);
    }
    let space = format!("{} of {} free", size(disk.free_bytes), size(disk.total_bytes));
    let fix = format!(
        "grow {}, add bricks to the volume, or free space through a mount (never on the brick)",
        disk.mount_point
    );
    if disk.free_bytes <= disk.total_bytes / 100 * u64::from(brick.reserve_percent) {
        about.problem(format!("the disk is full, so writes to its replica set fail: {space}"), fix);
    } else if disk.free_bytes < disk.total_bytes / 100 * BRICK_LOW_PERCENT {
        about.warning(format!("only little space is left: {space}"), fix);
    }
    let own_disk = "give the brick a file system of its own";
    if disk.mount_point == "/" {
        about.warning("it is on the root file system, which a full volume would fill", own_disk);
    } else if disk.mount_point == state.mount_point && !disk.mount_point.is_empty() {
        about.warning("it shares its file system with the state directory, which must never fill up", own_disk);
    }
    match disk.fs_type.as_str() {
        "xfs" if disk.options.iter().any(|option| option == NO_BIGTIME) => about.warning(
            "its XFS cannot store dates after 2038, so such dates can differ between replicas",
            "stop brickd, unmount the disk, and run 'xfs_admin -O bigtime=1' on it",
        ),
        "ext4" if disk.options.iter().any(|option| option == NO_JOURNAL) => about.warning(
            "its ext4 has no journal, so a power loss can leave other data in a synced file",
            "stop brickd, unmount the disk, and run 'tune2fs -j' on it",
        ),
        "xfs" | "ext4" | "zfs" | "tmpfs" | "ramfs" | "" => {}
        "btrfs" => check_btrfs(about, disk),
        other => about.warning(
            format!("BrickFS is not tested on {other}"),
            "use XFS, btrfs, ext4 or ZFS for bricks; see 'Disks' in docs/install.md",
        ),
    }
    check_file_system(about, disk);
    about.ok(format!("{}, {space}", disk.fs_type));
}

/// What a supported file system is good for.
fn advice_on(fs_type: &str) -> Option<&'static str> {
    match fs_type {
        "xfs" => Some("fsync is fast, but a snapshot clones every file; on btrfs it is instant"),
        "btrfs" => Some("snapshots are instant, but fsync and recovery from a power loss are slower than on XFS"),
        "ext4" => Some("fsync is fast, but a snapshot is a full copy; on XFS and btrfs it shares the data"),
        _ => None,
    }
}

fn check_btrfs(about: &mut About<'_>, disk: &DirectoryFacts) {
    let has = |name: &str| disk.options.iter().any(|option| option == name);
    if has(NO_SUBVOLUME) {
        about.warning(
            "it is not a btrfs subvolume, so a snapshot clones every file",
            "for instant snapshots, use replace-brick with a path that does not exist yet",
        );
    }
    if has("autodefrag") {
        let message =
            format!("{} is mounted with autodefrag, which copies data that snapshots share", disk.mount_point);
        about.warning(message, "mount it without that option");
    }
}

/// What applies to bricks and to the state directory alike.
fn check_file_system(about: &mut About<'_>, disk: &DirectoryFacts) {
    let has_any = |names: &[&str]| disk.options.iter().any(|option| names.contains(&option.as_str()));
    let point = &disk.mount_point;
    // After an error, recent ext4 keeps the option rw and adds one of the other two.
    if has_any(&["ro", "emergency_ro", "shutdown"]) {
        let fix = "check dmesg for disk errors, repair the file system, and mount it read-write";
        about.problem(format!("{point} is read-only"), fix);
    }
    if has_any(&["nobarrier", "barrier=0"]) {
        let message = format!("{point} is mounted without write barriers, so a power loss can lose synced data");
        about.warning(message, "mount it without the option nobarrier");
    }
    if matches!(disk.fs_type.as_str(), "tmpfs" | "ramfs") {
        about.warning(format!("{point} is in memory, so a reboot loses its contents"), "use a disk, except for tests");
    }
    let fix = format!("free inodes on {point}, or grow that file system");
    if disk.total_inodes > 0 && disk.free_inodes == 0 {
        about.problem(format!("{point} has no free inodes"), fix);
    } else if disk.free_inodes < disk.total_inodes / 100 * INODES_LOW_PERCENT {
        about.warning(format!("{point} has only {} free inodes", disk.free_inodes), fix);
    }
}
