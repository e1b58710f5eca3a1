//! A disk that hangs: who changes something on it waits in the kernel, and the rest of its node lives. Programs see a
//! pause, whoever leads the cluster (R3, R8).

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::copies::Copies;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::HANGING_DISK;
use brickfs_tests::nodes::Nodes;
use brickfs_tests::workers::{Workers, all_is_there, stage_files};
use std::fs::{self, File};
use std::io::Write as _;
use std::time::Instant;

const DISK_MIB: u64 = 64;
const XFS_MIB: u64 = 320;

/// One set of two copies on so many nodes. The disk of who leads it hangs under load, and then that of who leads it next.
fn hang_in_turn(case: &Case, nodes: usize) -> anyhow::Result<()> {
    let dir = case.in_memory()?;
    let disk = |node| LoopFs::make(&dir, &format!("disk-{node}"), Kind::Ext4, DISK_MIB);
    let disks = [disk(1)?, disk(2)?];
    let safe = Copies::start_on(Nodes::cluster(&dir, nodes)?, dir, 1, 2)?;
    let mount = safe.mount(nodes, "m")?;
    let workers = Workers::start(mount.path(), 3);
    let run = (0..2).try_for_each(|_| {
        workers.go_on(stage_files())?;
        let (node, leader) = (safe.primary(0, nodes)?.0, safe.nodes.leader()?);
        let (frozen, since) = (disks[node - 1].freeze()?, Instant::now());
        let went_on = workers.go_on(1).map(|()| since.elapsed());
        let went_on = went_on.and_then(|pause| workers.go_on(stage_files()).map(|()| pause));
        drop(frozen);
        let pause = went_on?;
        say(&format!("{}: node {node} hangs, node {leader} led the cluster: {pause:.1?}", case.name()));
        safe.wait_whole(nodes)
    });
    let counts = workers.end(run)?;
    all_is_there(mount.path(), &counts)?;
    mount.unmount()?;
    safe.wait_whole(1)?;
    safe.members_are_equal()
}

#[test] // R3, R8
fn a_disk_that_hangs_is_a_pause() {
    case(HANGING_DISK, |case| hang_in_turn(case, 3));
}

#[test]
fn two_nodes_alone_go_on_when_a_disk_of_either_hangs() {
    case(HANGING_DISK, |case| hang_in_turn(case, 2));
}

/// The disk of one member takes no writes any more, while its file system goes on in memory: only flushes hang.
fn hang_in_flushes(case: &Case, leads: bool) -> anyhow::Result<()> {
    let dir = case.in_memory()?;
    let below = LoopFs::make(&dir, "below", Kind::Ext4, 2 * XFS_MIB)?;
    let node = if leads { 1 } else { 2 };
    let _disk = below.make_on_it(&dir, &format!("disk-{node}"), Kind::Xfs, XFS_MIB)?;
    let safe = Copies::start_in(dir, 1, 2)?;
    ensure!(safe.primary(0, 3)?.0 == 1);
    let mount = safe.mount(3, "m")?;
    let path = mount.path().join("file");
    fs::write(&path, "synced").at(&path)?;
    let (frozen, since) = (below.freeze()?, Instant::now());
    let mut file = File::options().append(true).open(&path).at(&path)?;
    (0..20).try_for_each(|_| file.write_all(b".").and_then(|()| file.sync_all())).at(&path)?;
    drop(file);
    say(&format!("{}: a pause of {:.1?}", case.name(), since.elapsed()));
    ensure!(safe.primary(0, 3)?.0 != node && safe.status(3)?["healthy"] == false, "who cannot flush is in sync");
    drop(frozen);
    mount.unmount()?;
    safe.wait_whole(3)?;
    safe.members_are_equal()
}

#[test] // PROTOCOL 38
fn a_primary_whose_flushes_hang_is_a_pause() {
    case(HANGING_DISK, |case| hang_in_flushes(case, true));
}

#[test] // PROTOCOL 38
fn a_backup_whose_flushes_hang_is_a_pause() {
    case(HANGING_DISK, |case| hang_in_flushes(case, false));
}
