//! A disk that fails to write data back. Linux reports that once at most; BrickFS must never call the data durable (R8).

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::run::shell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

const FILE_BYTES: usize = 1 << 20;
const WITHIN: Duration = Duration::from_secs(40);

/// A volume with one file. The brick of node 1 is on a thinly provisioned disk.
struct Thin {
    file: File,
    mount: Mount,
    volume: Copies,
    disk: LoopFs,
    /// The tmpfs that holds the disk's image.
    pool: PathBuf,
}

impl Thin {
    /// `wrapper` is the command line that starts `brickd` on node 1.
    fn start(case: &Case, replica: usize, wrapper: &str) -> anyhow::Result<Thin> {
        let dir = case.in_memory()?;
        let pool = dir.join("pool");
        shell(r#"mkdir "$1" && mount -t tmpfs -o size=310m pool "$1""#, &[&pool])?.ok()?;
        let disk = LoopFs::make_in(pool.join("image"), dir.join("disk-1"), Kind::Xfs, 300)?;
        let mut nodes = Nodes::apart(&dir, 3)?;
        nodes.stop(1)?;
        nodes.place_mut(1).words_before = wrapper.split_whitespace().map(str::to_owned).collect();
        nodes.start(1)?;
        nodes.join_all()?;
        nodes.wait_voters()?;
        let volume = Copies::start_on(nodes, dir, 1, replica)?;
        let mount = volume.mount(2, "mount")?;
        let file = File::create(mount.path().join("file")).at(mount.path())?;
        file.write_all_at(&vec![1; FILE_BYTES], 0).and_then(|()| file.sync_all())?;
        Ok(Thin { file, mount, volume, disk, pool })
    }

    fn on_brick(&self) -> PathBuf {
        self.volume.members(0)[0].1.join("file")
    }

    /// Overwrites the file while the disk cannot store its first blocks. All other blocks work, so XFS stays up.
    fn write_in_vain(&self, byte: u8) -> anyhow::Result<()> {
        let script = r#"fallocate -l 300M "$1/image" &&
            sector=$(PATH="$PATH:/usr/sbin" xfs_io -r -c bmap "$2" | sed -n '2s/.*: \([0-9]*\)\.\..*/\1/p') &&
            fallocate --punch-hole -o $((sector * 512)) -l 64K "$1/image" && ! cat /dev/zero >"$1/filler""#;
        shell(script, &[&self.pool, &self.on_brick()])?.ok()?;
        // Small enough for one request, which the brick cannot fail half-way.
        self.file.write_all_at(&vec![byte; 64 << 10], 0)?;
        Ok(self.file.metadata().map(drop)?)
    }

    fn repair_disk(&self) -> anyhow::Result<()> {
        fs::remove_file(self.pool.join("filler")).at(&self.pool)
    }

    /// Takes the kernel's note of the error from the file, as the eviction of its inode does.
    fn consume_error(&self) {
        File::open(self.on_brick()).and_then(|file| file.sync_all()).ok();
    }

    fn brick_error(&self) -> anyhow::Result<String> {
        let status = self.volume.status(2)?;
        Ok(status["bricks"][0]["error"].as_str().with_context(|| format!("{status:#}"))?.to_owned())
    }

    fn restart_after_failure(&mut self) -> anyhow::Result<()> {
        eventually_ok("the brick fails", WITHIN, || self.brick_error())?;
        self.repair_disk()?;
        self.consume_error();
        self.volume.nodes.stop(1)?;
        self.volume.nodes.start(1)
    }

    fn volume_sync_fails(&self) -> anyhow::Result<()> {
        self.volume.nodes.brickctl(2, &["volume", "sync", VOLUME])?.refused(1).map(drop)
    }
}

#[test]
fn fsync_reports_each_failed_write_back_after_a_restart() {
    case(LOOP_MOUNT, |case| {
        let mut thin = Thin::start(case, 1, "")?;
        for byte in [2, 3] {
            thin.write_in_vain(byte)?;
            thin.volume_sync_fails()?;
            thin.restart_after_failure()?;
            ensure!(thin.file.sync_all().is_err(), "fsync succeeds for the lost write of {byte}");
            thin.volume.wait_whole(2)?;
            ensure!(fs::read(thin.on_brick())?[0] != byte, "the brick serves pages that its disk does not have");
            thin.file.write_all_at(&vec![1; FILE_BYTES], 0).and_then(|()| thin.file.sync_all())?;
        }
        Ok(())
    });
}

#[test]
fn a_brick_without_replicas_returns_by_itself_without_the_pages_that_its_disk_lacks() {
    case(LOOP_MOUNT, |case| {
        let thin = Thin::start(case, 1, "")?;
        thin.write_in_vain(2)?;
        thin.volume_sync_fails()?;
        thin.repair_disk()?;
        thin.volume.wait_whole(2)?;
        ensure!(thin.file.sync_all().is_err(), "fsync succeeds for the lost write");
        ensure!(fs::read(thin.on_brick())?[0] != 2, "the brick serves pages that its disk does not have");
        Ok(thin.file.write_all_at(&vec![1; FILE_BYTES], 0).and_then(|()| thin.file.sync_all())?)
    });
}

#[test]
fn a_replica_is_healed_on_its_disk_after_a_failed_write_back() {
    case(LOOP_MOUNT, |case| {
        let mut thin = Thin::start(case, 3, "")?;
        thin.write_in_vain(2)?;
        thin.file.sync_all()?;
        eventually_ok("the brick fails", WITHIN, || thin.brick_error())?;
        thin.repair_disk()?;
        thin.consume_error();
        thin.volume.wait_whole(2)?;
        let expected = fs::read(thin.mount.path().join("file"))?;
        thin.volume.nodes.stop(1)?;
        thin.disk.mount_again()?;
        ensure!(expected[0] == 2 && fs::read(thin.on_brick())? == expected, "the replica's disk lacks the data");
        Ok(())
    });
}

#[test]
fn fsync_reports_a_write_back_that_failed_while_brickd_was_dead() {
    case(LOOP_MOUNT, |case| {
        let mut thin = Thin::start(case, 1, "")?;
        thin.write_in_vain(2)?;
        thin.volume.nodes.kill(1)?;
        thin.consume_error();
        thin.repair_disk()?;
        thin.volume.nodes.start(1)?;
        ensure!(thin.file.sync_all().is_err(), "fsync succeeds for lost data");
        Ok(())
    });
}

/// `brickd` sees an old kernel version, and a `syncfs` that always succeeds.
#[test]
fn a_flush_finds_errors_that_syncfs_hides_on_old_kernels() {
    case(&[LOOP_MOUNT, &[Need::Program("strace"), Need::Program("setarch")]].concat(), |case| {
        let wrapper = "setarch --uname-2.6 strace -D -f -o /dev/null -e trace=syncfs -e inject=syncfs:retval=0";
        let mut thin = Thin::start(case, 1, wrapper)?;
        thin.write_in_vain(2)?;
        thin.volume_sync_fails().context("a failed write-back")?;
        thin.restart_after_failure()?;
        thin.volume.wait_whole(2)?;
        thin.volume.nodes.brickctl(2, &["volume", "sync", VOLUME])?.ok()?;
        thin.disk.lose_power()?;
        thin.volume_sync_fails().context("a dead journal")
    });
}

#[test]
fn a_dead_disk_shows_as_soon_as_a_call_has_failed_and_can_be_mounted_again() {
    case(LOOP_MOUNT, |case| {
        let thin = Thin::start(case, 1, "")?;
        thin.disk.lose_power()?;
        ensure!(fs::create_dir(thin.mount.path().join("new")).is_err());
        ensure!(thin.brick_error()?.contains("check the disk"));
        eventually_ok("brickd has released the disk", WITHIN, || thin.disk.mount_again())?;
        thin.volume.wait_whole(2)?;
        Ok(fs::create_dir(thin.mount.path().join("later"))?)
    });
}

#[test]
fn a_replicated_volume_with_a_dead_disk_can_be_stopped() {
    case(LOOP_MOUNT, |case| {
        let thin = Thin::start(case, 2, "")?;
        // After the periodic flush, which no status shows, the change index is idle. Only closing it meets the error.
        std::thread::sleep(Duration::from_secs(8));
        thin.disk.lose_power()?;
        fs::create_dir(thin.mount.path().join("new"))?;
        thin.volume.nodes.brickctl(2, &["volume", "stop", VOLUME])?.ok()?;
        Ok(())
    });
}

#[test]
fn a_brick_that_returns_by_itself_still_reports_its_damage() {
    case(LOOP_MOUNT, |case| {
        let mut thin = Thin::start(case, 1, "")?;
        thin.volume.nodes.stop(1)?;
        fs::remove_dir_all(thin.volume.members(0)[0].1.join(".brickfs/orphans"))?;
        thin.volume.nodes.start(1)?;
        let reports_damage = || -> anyhow::Result<()> {
            let status = thin.volume.status(2)?;
            ensure!(status.to_string().contains("orphans was missing"), "{status:#}");
            Ok(())
        };
        eventually_ok("the damage is reported", WITHIN, reports_damage)?;
        rustix::fs::syncfs(File::open(thin.disk.path())?)?;
        thin.disk.lose_power()?;
        eventually_ok("brickd has released the disk", WITHIN, || thin.disk.mount_again())?;
        eventually_ok("the damage is reported again", WITHIN, reports_damage)
    });
}
