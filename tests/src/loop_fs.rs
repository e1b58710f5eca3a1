//! File systems of their own on loop devices, which can lose power: what was not written to the device is gone.

use crate::at::At as _;
use crate::file_handles::evict_inodes;
use crate::run::run;
use crate::write_cache::WriteCache;
use crate::{kernel_features, kernel_mounts, loop_device};
use rustix::fs::{Advice, StatVfsMountFlags};
use rustix::mount::UnmountFlags;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::num::NonZero;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

const FITHAW: libc::Ioctl = 0xC004_5878;

/// Which file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// ext4
    Ext4,
    /// ext4 that keeps lists of blocks, as ext3 did: it refuses to allocate and to zero ranges.
    Ext4Blocks,
    /// ext4 with `fast_commit`
    Ext4FastCommit,
    /// ext4 without a journal
    Ext4NoJournal,
    /// XFS, at least 300 MiB
    Xfs,
    /// btrfs
    Btrfs,
}

/// A mounted loop file system. Its test's directory detaches the device when it goes.
pub struct LoopFs {
    device: String,
    point: PathBuf,
    kind: Kind,
    /// Not every kernel can shut a btrfs down.
    can_shut_down: bool,
}

impl LoopFs {
    /// Makes one of `size_mib` MiB, image and mount point beside each other in `dir`.
    pub fn make(dir: &Path, name: &str, kind: Kind, size_mib: u64) -> anyhow::Result<LoopFs> {
        LoopFs::make_in(dir.join(format!("{name}.img")), dir.join(name), kind, size_mib)
    }

    /// The same with its image on this one: its device hangs while this one is frozen.
    pub fn make_on_it(&self, dir: &Path, name: &str, kind: Kind, size_mib: u64) -> anyhow::Result<LoopFs> {
        LoopFs::make_in(self.point.join(format!("{name}.img")), dir.join(name), kind, size_mib)
    }

    /// The same with its image and its mount point at these paths.
    pub fn make_in(image: PathBuf, point: PathBuf, kind: Kind, size_mib: u64) -> anyhow::Result<LoopFs> {
        LoopFs::format(&image, kind, size_mib)?;
        LoopFs::attach(&image, point, kind)
    }

    /// Like `make`, on a device that also loses what it has not flushed. It needs FUSE.
    pub fn make_with_cache(dir: &Path, name: &str, kind: Kind, size_mib: u64) -> anyhow::Result<(LoopFs, WriteCache)> {
        let image = dir.join(format!("{name}.img"));
        LoopFs::format(&image, kind, size_mib)?;
        let cache = WriteCache::over(&image)?;
        Ok((LoopFs::attach(&image, dir.join(name), kind)?, cache))
    }

    fn format(image: &Path, kind: Kind, size_mib: u64) -> anyhow::Result<()> {
        File::create(image).and_then(|file| file.set_len(size_mib << 20)).at(image)?;
        let mut mkfs = match kind {
            Kind::Ext4 | Kind::Ext4Blocks | Kind::Ext4FastCommit | Kind::Ext4NoJournal => Command::new("mkfs.ext4"),
            Kind::Xfs => Command::new("mkfs.xfs"),
            Kind::Btrfs => Command::new("mkfs.btrfs"),
        };
        match kind {
            Kind::Ext4 => mkfs.args(["-q", "-F"]),
            Kind::Ext4Blocks => mkfs.args(["-q", "-F", "-O", "^extent,^64bit"]),
            Kind::Ext4FastCommit => mkfs.args(["-q", "-F", "-O", "fast_commit"]),
            Kind::Ext4NoJournal => mkfs.args(["-q", "-F", "-O", "^has_journal"]),
            Kind::Xfs | Kind::Btrfs => mkfs.args(["-q", "-f"]),
        };
        run(mkfs.arg(image).env("PATH", sbin_path()))?.ok().map(drop)
    }

    fn attach(image: &Path, point: PathBuf, kind: Kind) -> anyhow::Result<LoopFs> {
        let mut losetup = Command::new("losetup");
        let device = run(losetup.args(["--find", "--show"]).arg(image).env("PATH", sbin_path()))?.ok()?;
        fs::create_dir_all(&point).at(&point)?;
        let mut fs = LoopFs { device: device.trim().to_owned(), point, kind, can_shut_down: true };
        fs.mount()?;
        fs.can_shut_down = kind != Kind::Btrfs || kernel_features::can_shut_down(&fs.point)?;
        Ok(fs)
    }

    /// Where it is mounted.
    pub fn path(&self) -> &Path {
        &self.point
    }

    /// Which file system it is.
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// How often the device's cache has been flushed. A journal commit takes two flushes on a loop device.
    pub fn flushes(&self) -> anyhow::Result<u64> {
        self.statistic("stat", 15)
    }

    /// How many reads and writes the device has not finished.
    pub fn in_flight(&self) -> anyhow::Result<(u64, u64)> {
        Ok((self.statistic("inflight", 0)?, self.statistic("inflight", 1)?))
    }

    /// How many write requests the device has finished.
    pub fn writes(&self) -> anyhow::Result<u64> {
        self.statistic("stat", 4)
    }

    /// How much has been written to the device.
    pub fn written_bytes(&self) -> anyhow::Result<u64> {
        Ok(self.statistic("stat", 6)? * 512)
    }

    fn statistic(&self, file: &str, field: usize) -> anyhow::Result<u64> {
        let path = Path::new("/sys/block").join(self.device.trim_start_matches("/dev/")).join(file);
        Ok(fs::read_to_string(&path).at(&path)?.split_whitespace().nth(field).unwrap_or_default().parse()?)
    }

    /// The power goes: nothing more reaches the device, and everything on it fails from now on.
    /// A btrfs that cannot be shut down still answers reads from its cache.
    pub fn lose_power(&self) -> anyhow::Result<()> {
        if self.can_shut_down { self.shut_down("shutdown") } else { self.disconnect() }
    }

    /// Commits the journal, and then loses power.
    pub fn commit_and_lose_power(&self) -> anyhow::Result<()> {
        if self.can_shut_down { self.shut_down("shutdown -f") } else { self.sync().and_then(|()| self.disconnect()) }
    }

    fn shut_down(&self, command: &str) -> anyhow::Result<()> {
        let mut xfs_io = Command::new("xfs_io");
        xfs_io.args(["-x", "-c", command]).arg(&self.point).env("PATH", sbin_path());
        run(&mut xfs_io)?.ok().map(|_| ())
    }

    /// Disconnects the device of a btrfs and forces a commit. The failed commit makes the btrfs read-only, so it writes
    /// nothing when the device is reconnected.
    fn disconnect(&self) -> anyhow::Result<()> {
        let root = File::open(&self.point).at(&self.point)?;
        loop_device::disconnect(Path::new(&self.device))?;
        // Either call may fail, as intended. Only the read-only state shows that the commit has failed.
        let results = (root.set_modified(SystemTime::now()), rustix::fs::syncfs(&root));
        let is_read_only = rustix::fs::fstatvfs(&root)?.f_flag.contains(StatVfsMountFlags::RDONLY);
        anyhow::ensure!(is_read_only, "{} is still writable without its device: {results:?}", self.point.display());
        Ok(())
    }

    /// The power is back: mounts what the device has.
    pub fn mount_again(&self) -> anyhow::Result<()> {
        self.while_unmounted(|_| Ok(()))
    }

    /// Unmounts it, passes the path of its device to `work`, and mounts it again.
    pub fn while_unmounted<T>(&self, work: impl FnOnce(&str) -> anyhow::Result<T>) -> anyhow::Result<T> {
        rustix::mount::unmount(&self.point, UnmountFlags::NOFOLLOW).at(&self.point)?;
        if !self.can_shut_down {
            loop_device::reconnect(Path::new(&self.device))?;
        }
        let result = work(&self.device)?;
        self.mount().map(|()| result)
    }

    /// Unmounts it, and frees its device and its image. Fails while a process uses it.
    pub fn remove(&self) -> anyhow::Result<()> {
        rustix::mount::unmount(&self.point, UnmountFlags::NOFOLLOW).at(&self.point)?;
        run(Command::new("losetup").args(["-d", &self.device]).env("PATH", sbin_path()))?.ok()?;
        fs::remove_file(self.point.with_extension("img")).at(&self.point)
    }

    /// Makes everything durable. Only then does btrfs show the space that was freed.
    pub fn sync(&self) -> anyhow::Result<()> {
        rustix::fs::syncfs(File::open(&self.point).at(&self.point)?).at(&self.point)
    }

    /// Makes an ext4 drop its unused dentries and the cached blocks of one directory, and nothing else.
    pub fn evict_directory(&self, directory: &Path) -> anyhow::Result<()> {
        // A freeze empties the journal, which would keep the blocks in memory.
        drop(self.freeze()?);
        evict_inodes(&self.point)?;
        let meta = fs::metadata(directory).at(directory)?;
        let mut debugfs = Command::new("debugfs");
        debugfs.args(["-R", &format!("blocks <{}>", meta.ino()), &self.device]).env("PATH", sbin_path());
        let device = File::open(&self.device)?;
        for block in run(&mut debugfs)?.ok()?.split_whitespace() {
            let offset = block.parse::<u64>()? * meta.blksize();
            rustix::fs::fadvise(&device, offset, NonZero::new(meta.blksize()), Advice::DontNeed)?;
        }
        Ok(())
    }

    /// Takes every free block, as another program would. Returns the file that holds them.
    pub fn fill(&self) -> anyhow::Result<PathBuf> {
        let path = self.point.join("filler");
        let mut file = File::options().create(true).append(true).open(&path).at(&path)?;
        let flags = rustix::fs::FallocateFlags::empty();
        while rustix::fs::fallocate(&file, flags, file.metadata()?.len(), 4 << 20).is_ok() {}
        for bytes in [64 << 10, 4 << 10] {
            let block = vec![1; bytes];
            let error = std::iter::repeat_with(|| file.write_all(&block)).find_map(Result::err);
            anyhow::ensure!(error.as_ref().is_some_and(|it| it.kind() == ErrorKind::StorageFull), "{error:?}");
            self.sync()?;
        }
        Ok(path)
    }

    /// An ext4 finds itself damaged: from now on it refuses every change, and is read on.
    pub fn turn_read_only(&self) -> anyhow::Result<()> {
        run(Command::new("mount").args(["-o", "remount,errors=remount-ro"]).arg(&self.point))?.ok()?;
        let trigger = Path::new("/sys/fs/ext4").join(self.device.trim_start_matches("/dev/")).join("trigger_fs_error");
        fs::write(&trigger, "1").at(&trigger)
    }

    /// What the device has behind its first `left_mib` MiB can neither be read nor written any more.
    pub fn lose_end(&self, left_mib: u64) -> anyhow::Result<()> {
        let image = self.point.with_extension("img");
        File::options().write(true).open(&image).and_then(|file| file.set_len(left_mib << 20)).at(&image)?;
        let mut losetup = Command::new("losetup");
        run(losetup.args(["--set-capacity", &self.device]).env("PATH", sbin_path()))?.ok().map(|_| ())
    }

    /// From now until the value goes nothing can be changed here: who tries, waits in the kernel. Reading goes on.
    pub fn freeze(&self) -> anyhow::Result<Frozen> {
        let point = self.point.clone();
        run(Command::new("fsfreeze").arg("--freeze").arg(&point).env("PATH", sbin_path()))?.ok()?;
        Ok(Frozen { point })
    }

    fn mount(&self) -> anyhow::Result<()> {
        let kind = match self.kind {
            Kind::Xfs => "xfs",
            Kind::Btrfs => "btrfs",
            Kind::Ext4 | Kind::Ext4Blocks | Kind::Ext4FastCommit | Kind::Ext4NoJournal => "ext4",
        };
        run(Command::new("mount").args(["-t", kind, &self.device]).arg(&self.point))?.ok().map(|_| ())
    }
}

/// Writes the pages of a file to the device, and nothing else of it: not its inode.
pub fn write_back_pages(path: &Path) -> anyhow::Result<()> {
    let mut xfs_io = Command::new("xfs_io");
    xfs_io.args(["-c", "sync_range -w 0 0", "-c", "sync_range -a 0 0"]).arg(path).env("PATH", sbin_path());
    run(&mut xfs_io)?.ok().map(|_| ())
}

/// A file system that waits with its changes.
pub struct Frozen {
    point: PathBuf,
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let thawed = run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.point).env("PATH", sbin_path()));
        if let Err(error) = thawed.and_then(|ran| ran.ok()) {
            eprintln!("{} stays frozen: {error:#}", self.point.display());
        }
    }
}

/// Thaws every loop file system on or below a directory.
#[allow(unsafe_code)]
pub(crate) fn thaw_below(directory: &Path) {
    let mounts = kernel_mounts::all().into_iter();
    let loops = mounts.filter(|mount| mount.point.starts_with(directory) && mount.source.starts_with("/dev/loop"));
    // A file system that cannot be opened has been shut down, and one that refuses the request is not frozen.
    for root in loops.filter(|mount| !mount.fs_type.starts_with("fuse")).flat_map(|mount| File::open(mount.point)) {
        // SAFETY: this request reads and writes no memory.
        unsafe { libc::ioctl(root.as_raw_fd(), FITHAW, 0) };
    }
}

fn sbin_path() -> std::ffi::OsString {
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/sbin");
    path
}
