//! All nodes lose power in the middle of a widening, a truncation and an unlink. The disk of node 3 is frozen first, so the
//! operation has reached the other nodes and not that one.

use crate::striped::{BLOCK, PATIENCE, Striped, file_of, is_eio, must_contain, pattern};
use anyhow::ensure;
use brickfs_tests::bricks::Bricks;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::{Frozen, Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use brickfs_tests::nodes::Nodes;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const B: u64 = BLOCK as u64;

/// The nodes end before their disks go.
struct Powered {
    volume: Striped,
    disks: Vec<LoopFs>,
}

impl Powered {
    fn start(case: &Case, kind: Kind, shape: (usize, usize)) -> anyhow::Result<Powered> {
        let dir = case.in_memory()?;
        let disks: anyhow::Result<Vec<LoopFs>> =
            (1..=3).map(|node| LoopFs::make(&dir, &format!("disk-{node}"), kind, 320)).collect();
        let (disks, nodes) = (disks?, Nodes::cluster(&dir, 3)?);
        Ok(Powered { volume: Striped::start_on(nodes, dir, shape, &["--block-size=64K"])?, disks })
    }

    /// These nodes lose what they have not flushed, and start again.
    fn cycle(&mut self, numbers: &[usize], frozen: Option<Frozen>) -> anyhow::Result<()> {
        let nodes = &mut self.volume.nodes;
        numbers.iter().try_for_each(|node| nodes.process(*node)?.signal(rustix::process::Signal::STOP))?;
        drop(frozen);
        numbers.iter().try_for_each(|node| self.disks[node - 1].lose_power())?;
        numbers.iter().try_for_each(|node| nodes.kill(*node))?;
        numbers.iter().try_for_each(|node| self.disks[node - 1].mount_again())?;
        numbers.iter().try_for_each(|node| nodes.launch(*node))?;
        numbers.iter().try_for_each(|node| nodes.wait_ready(*node))
    }

    /// Starts `operation` with the disk of node 3 frozen, and cuts all power, the client's too, once `is_halfway`.
    fn interrupt(
        &mut self,
        mount: Mount,
        operation: impl FnOnce() -> std::io::Result<()> + Send,
        is_halfway: impl FnMut() -> bool,
    ) -> anyhow::Result<()> {
        // A node writes to its brick when a client comes or goes, and would block on that instead of the operation.
        fs::read_dir(mount.path())?.try_for_each(|entry| entry.map(drop))?;
        let clients = self.volume.sets[2][0].join(".brickfs/clients");
        let is_alone = || fs::read_dir(&clients).is_ok_and(|records| records.count() == 1);
        eventually("node 3 has forgotten the earlier mounts", PATIENCE, is_alone)?;
        let frozen = self.disks[2].freeze()?;
        std::thread::scope(|scope| {
            scope.spawn(|| operation().ok());
            let reached = eventually("the operation is halfway", PATIENCE, is_halfway);
            mount.main_process()?.kill().and(reached)
        })?;
        mount.kill()?;
        self.cycle(&[1, 2, 3], Some(frozen))
    }
}

fn needs() -> Vec<Need> {
    [LOOP_MOUNT, &[Need::Program("fsfreeze")]].concat()
}

fn sync(path: &Path) -> std::io::Result<()> {
    File::open(path)?.sync_all()
}

#[test]
fn an_interrupted_widening_truncation_and_unlink_are_each_completed() {
    brickfs_tests::lease::shorten();
    case(&needs(), |case| {
        let mut powered = Powered::start(case, Kind::Ext4, (3, 1))?;
        let (mount, data) = (powered.volume.mount("m")?, pattern(1, 12 * BLOCK));
        let name = powered.volume.create_on(mount.path(), 0, &data[..1000])?;
        let (path, second) = (mount.path().join(&name), powered.volume.sets[1].clone());
        let parts_on_second = || Bricks::look(&second).map(|seen| seen.parts.len()).ok();
        let open = || File::options().write(true).open(&path);
        sync(&path)?;
        let widen = || open().and_then(|file| file.write_all_at(b"x", 5 * B).and_then(|()| file.sync_all()));
        powered.interrupt(mount, widen, || parts_on_second() == Some(1))?;
        let mount = powered.volume.mount("m")?;
        must_contain(&path, &data[..1000])?;
        powered.volume.must_hold(1)?;

        open().and_then(|file| file.write_all_at(&data, 0).and_then(|()| file.sync_all()))?;
        let part = file_of(&powered.volume.pieces(&name)?[1])?;
        let is_cut = || fs::metadata(&part).is_ok_and(|meta| meta.len() == B);
        powered.interrupt(mount, || open()?.set_len(2 * B + 7), is_cut)?;
        let mount = powered.volume.mount("m")?;
        must_contain(&path, &data[..2 * BLOCK + 7])?;
        open()?.set_len(12 * B)?;
        must_contain(&path, &[&data[..2 * BLOCK + 7], &vec![0; 10 * BLOCK - 7]].concat())?;
        powered.volume.must_hold(1)?;

        powered.interrupt(mount, || fs::remove_file(&path), || parts_on_second() == Some(0))?;
        let mount = powered.volume.mount("m")?;
        ensure!(!path.try_exists()?, "the name has come back without its parts");
        mount.unmount()?;
        powered.volume.must_hold(0)
    });
}

#[test]
fn replicated_stripes_keep_what_was_synced_when_all_nodes_lose_power() {
    case(&needs(), |case| {
        let mut powered = Powered::start(case, Kind::Xfs, (2, 2))?;
        let (mount, data) = (powered.volume.mount("m")?, pattern(1, 12 * BLOCK));
        let root = mount.path().to_owned();
        let path = |name: &str| root.join(name);
        for name in ["synced", "truncated", "deleted"] {
            fs::write(path(name), &data).and_then(|()| sync(&path(name)))?;
        }
        File::options().write(true).open(path("truncated"))?.set_len(3 * B + 1)?;
        fs::write(path("unsynced"), &data)?;
        fs::remove_file(path("deleted"))?;
        mount.kill()?;
        powered.cycle(&[1, 2, 3], None)?;
        let mount = powered.volume.mount("m")?;
        must_contain(&path("synced"), &data)?;
        let whole_or_cut = fs::read(path("truncated"))?;
        ensure!(whole_or_cut == data[..3 * BLOCK + 1], "the truncation is half done: {} bytes", whole_or_cut.len());
        // Its data may be lost, but not its parts.
        let left = fs::read(path("unsynced"))?;
        ensure!(left.iter().zip(&data).all(|(read, written)| [0, *written].contains(read)));
        let is_back = path("deleted").try_exists()?;
        if is_back {
            must_contain(&path("deleted"), &data)?;
        }
        mount.unmount()?;
        powered.volume.must_hold(3 + usize::from(is_back))
    });
}

#[test]
fn fsync_reports_that_the_node_of_a_part_has_lost_unsynced_data() {
    case(&needs(), |case| {
        let mut powered = Powered::start(case, Kind::Ext4, (3, 1))?;
        let (mount, data) = (powered.volume.mount("m")?, pattern(1, 4 * BLOCK));
        let path = mount.path().join(powered.volume.create_on(mount.path(), 0, &data)?);
        let file = File::options().write(true).open(&path)?;
        file.sync_all().and_then(|()| file.write_all_at(b"lost", 5 * B))?;
        ensure!(file.metadata()?.len() == 5 * B + 4);
        powered.cycle(&[3], None)?;
        ensure!(is_eio(&file.sync_all()), "fsync has not reported the loss");
        drop(file);
        ensure!(fs::read(&path)?.starts_with(&data));
        mount.unmount()
    });
}
