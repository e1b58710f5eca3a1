//! Mounting with mount(2). The kernel's FUSE type is `fuse.brickfs`: fuser's own direct mount leaves the
//! subtype out. Who is not root mounts through fusermount3.

use crate::adapter::Mount;
use crate::device::Device;
use crate::mount_options::KernelOptions;
use crate::namespace::Namespace;
use anyhow::{Context as _, anyhow, ensure};
use brickfs_client::mount_table::{self, FS_TYPE};
use fuser::{Config, MountOption, Session, SessionACL};
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use rustix::mount::{MountFlags, UnmountFlags};
use serde::{Deserialize, Serialize};
use std::ffi::CString;
use std::fs::{File, TryLockError};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

/// Threads that read requests of the kernel; none of them ever blocks.
pub const FUSE_THREADS: usize = 2;
/// For tests: names an unused block device, on which the mount is made as `fuseblk`. That receives syncfs since Linux 6.18.
const FUSEBLK_VARIABLE: &str = "BRICKFS_TEST_FUSEBLK";
/// The mount table shows no options of a FUSE program's own. By this one, which limits no read, `umount.fuse.brickfs` knows a
/// mount with `-o writeback` without sending it a request.
const WRITEBACK_MARKER: &str = "max_read=1073741824";
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// A directory to mount on.
#[derive(Clone, Serialize, Deserialize)]
pub struct MountPoint {
    /// Without symbolic links. A path that leads through the mount, such as DIR/., could not be walked before it serves.
    pub path: PathBuf,
    namespace: Namespace,
    /// The device number of the mount that this process has made here.
    pub own_device: Option<String>,
}

impl MountPoint {
    /// Checks and resolves a path, in the mount namespace of the file `namespace` if one is given.
    pub fn find(path: &Path, namespace: Option<&Path>) -> anyhow::Result<MountPoint> {
        let namespace = Namespace::of(namespace)?;
        let path = namespace.run(|| {
            let metadata = std::fs::metadata(path).map_err(|error| match error.raw_os_error() {
                Some(libc::ENOTCONN) => {
                    anyhow!("mount point {0} holds a dead mount: run umount {0} first", path.display())
                }
                _ => anyhow::Error::new(error).context(format!("mount point {}", path.display())),
            })?;
            ensure!(metadata.is_dir(), "mount point {} is not a directory", path.display());
            path.canonicalize().with_context(|| format!("mount point {}", path.display()))
        })?;
        Ok(MountPoint { path, namespace, own_device: None })
    }

    /// The source of the BrickFS mount that is on this directory now.
    pub fn mounted_source(&self) -> anyhow::Result<Option<String>> {
        Ok(mount_table::source_on(&self.namespace.mount_table()?, &self.path))
    }

    /// The major and minor device number of the mount. Sends it no request.
    pub fn device(&self) -> anyhow::Result<(u32, u32)> {
        let stat =
            || Ok(rustix::fs::statx(rustix::fs::CWD, &self.path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?);
        self.namespace.run(stat).map(|mount| (mount.stx_dev_major, mount.stx_dev_minor))
    }

    /// Keeps other mount helpers from checking and mounting at the same time. Any user can lock a directory, so this
    /// gives up after a moment.
    pub fn lock(&self) -> Option<File> {
        let (directory, started) = (self.namespace.run(|| Ok(File::open(&self.path)?)).ok()?, Instant::now());
        while matches!(directory.try_lock(), Err(TryLockError::WouldBlock)) && started.elapsed() < LOCK_TIMEOUT {
            std::thread::sleep(Duration::from_millis(10));
        }
        Some(directory)
    }

    fn topmost_device(&self) -> Option<String> {
        mount_table::topmost(&self.namespace.mount_table().ok()?, &self.path).map(|mount| mount.device)
    }

    /// Mounts through fusermount3 and completes the FUSE handshake. The kernel shows `source` in its mount table.
    pub fn mount_as_user(
        &mut self,
        filesystem: Mount,
        source: &str,
        options: &KernelOptions,
    ) -> anyhow::Result<Session<Mount>> {
        let mut config = session_config();
        config.mount_options = fusermount_options(source, options);
        let session = Session::new(filesystem, &self.path, &config)
            .with_context(|| format!("cannot mount on {}", self.path.display()))?;
        self.own_device = self.topmost_device();
        Ok(session)
    }

    /// Mounts a connection as root. The kernel then waits for the FUSE handshake.
    pub fn mount(&mut self, device: &Device, source: &str, options: &KernelOptions) -> anyhow::Result<()> {
        let (failed, device) = (|| format!("cannot mount on {}", self.path.display()), device.as_fd());
        let fixed =
            format!("fd={},rootmode=40000,user_id=0,group_id=0,default_permissions,allow_other", device.as_raw_fd());
        let marker = Vec::from_iter(options.writeback.then(|| WRITEBACK_MARKER.to_owned()));
        let data =
            CString::new([&[fixed], &marker[..], selinux_options(options)].concat().join(",")).with_context(failed)?;
        #[allow(clippy::disallowed_methods, reason = "a documented setting for tests")]
        let block_device = std::env::var(FUSEBLK_VARIABLE).ok();
        let (source, fs_type) = block_device.as_deref().map_or((source, FS_TYPE), |path| (path, "fuseblk.brickfs"));
        let mount = || Ok(rustix::mount::mount(source, &self.path, fs_type, options.flags, Some(data.as_c_str()))?);
        self.namespace.run(mount).with_context(failed)?;
        self.own_device = self.topmost_device();
        Ok(())
    }

    /// Makes umount(8) call its helper for this mount. For root, it takes a shortcut that sees only the type `fuse`, unless
    /// libmount's own table lists the directory. The mount must be serving.
    pub fn list_for_umount(&self, source: &str) -> anyhow::Result<()> {
        let flags = ["--internal-only", "--fake", "--no-canonicalize", "-t", FS_TYPE, "-o", "x-brickfs.writeback"];
        let mut mount = Command::new("/bin/mount");
        mount.args(flags).args(["--source", source, "--target"]).arg(&self.path);
        let output = self.namespace.run(|| mount.output().context("cannot run /bin/mount"))?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    /// Removes a mount whose start has failed.
    pub fn undo_mount(&self) {
        if let Err(error) = self.unmount() {
            tracing::error!("{error:#}");
        }
    }

    /// Ends the connection of this process's mount, which fails all its requests. The dead mount stays.
    pub fn abort(&self) -> anyhow::Result<()> {
        let own = self.own_device.as_deref().and_then(|device| device.split_once(':'));
        let (major, minor) = own.context("the mount's device number is unknown")?;
        let number = major.parse::<u32>()? << 20 | minor.parse::<u32>()?;
        if std::fs::write(format!("/sys/fs/fuse/connections/{number}/abort"), "1").is_ok() {
            return Ok(());
        }
        // Containers lack that directory. A forced unmount aborts the connection first.
        ensure!(self.topmost_device() == self.own_device, "the mount is no longer on {}", self.path.display());
        self.namespace.run(|| {
            // This keeps the mount in place, so that no program writes to the directory under it.
            let _busy = rustix::fs::open(&self.path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
            match rustix::mount::unmount(&self.path, UnmountFlags::FORCE) {
                Ok(()) | Err(rustix::io::Errno::BUSY) => Ok(()),
                Err(error) => Err(error.into()),
            }
        })
    }

    /// Detaches the mount. It ends when the last program has closed its files.
    pub fn unmount(&self) -> anyhow::Result<()> {
        // After `umount -l` this process lives on, while the directory may hold another mount.
        let is_own = self.own_device.as_ref().zip(self.topmost_device()).is_none_or(|(own, topmost)| *own == topmost);
        ensure!(is_own, "cannot unmount {}: another mount is there now", self.path.display());
        let unmounted = match is_root() {
            true => self.namespace.run(|| Ok(rustix::mount::unmount(&self.path, UnmountFlags::DETACH)?)),
            false => unmount_as_user(&self.path),
        };
        unmounted.with_context(|| format!("cannot unmount {}", self.path.display()))
    }
}

/// Gives the mount on `path` other flags (`mount -o remount`). Sends it no request, so it works while the server is down.
pub fn change_flags(path: &Path, namespace: Option<&Path>, options: &KernelOptions) -> anyhow::Result<()> {
    Namespace::of(namespace)?
        .run(|| Ok(rustix::mount::mount_remount(path, options.flags, c"")?))
        .with_context(|| format!("cannot remount {}", path.display()))
}

/// How fuser serves a mount of this user. Its threads share one descriptor, which an upgrade passes on.
pub fn session_config() -> Config {
    let mut config = Config::default();
    config.n_threads = Some(FUSE_THREADS);
    config.acl = if is_root() { SessionACL::All } else { SessionACL::Owner };
    config
}

/// Whether this process can call mount(2) itself.
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn unmount_as_user(path: &Path) -> anyhow::Result<()> {
    let run = |program| Command::new(program).args(["-u", "-z", "--"]).arg(path).output();
    let output = run("fusermount3").or_else(|_| run("fusermount")).context("cannot run fusermount3")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// The kernel refuses SELinux options while SELinux is off. mount(8) drops them then, so that one fstab suits both cases.
fn selinux_options(options: &KernelOptions) -> &[String] {
    let is_enabled = Path::new("/sys/fs/selinux/enforce").exists() && Path::new("/etc/selinux/config").exists();
    if is_enabled { &options.selinux } else { &[] }
}

fn fusermount_options(source: &str, options: &KernelOptions) -> Vec<MountOption> {
    let mut all = vec![
        MountOption::FSName(source.to_owned()),
        MountOption::Subtype("brickfs".into()),
        MountOption::DefaultPermissions,
        if options.flags.contains(MountFlags::RDONLY) { MountOption::RO } else { MountOption::RW },
    ];
    let flags = [
        (MountFlags::NOEXEC, MountOption::NoExec),
        (MountFlags::NOATIME, MountOption::NoAtime),
        (MountFlags::SYNCHRONOUS, MountOption::Sync),
        // An older fusermount3 refuses this one, which is better than dropping a security option.
        (MountFlags::NOSYMFOLLOW, MountOption::CUSTOM("nosymfollow".into())),
    ];
    all.extend(flags.into_iter().filter(|(flag, _)| options.flags.contains(*flag)).map(|(_, option)| option));
    all.extend(options.writeback.then(|| MountOption::CUSTOM(WRITEBACK_MARKER.to_owned())));
    all.extend(selinux_options(options).iter().cloned().map(MountOption::CUSTOM));
    all
}
