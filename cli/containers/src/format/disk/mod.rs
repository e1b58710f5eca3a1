//! The virtual disk between a layer's ext4 and its file on the volume.
//!
//! ```text
//! ext4 ─▶ loop device ─▶ FUSE mount of one file ─▶ disk process ── locked descriptor ─▶ brickfs ─▶ servers
//! ```
//!
//! A loop device directly on the volume cannot be both fenced and resumed. Without a lock, a host that wakes up writes
//! into a file system that another host has mounted. With a lock, its descriptor fails for good after one expired
//! lease, and ext4 does not recover from a failed write. The disk process holds that lock, and hides failures from ext4:
//! it takes the lock again, checks that nobody has owned the container in between, and repeats every write since the last
//! flush. If somebody has, it exits, which is a power cut for ext4.
//!
//! It is a process of its own that holds no mount. Otherwise, when killed, it would wait for its own answers.

mod backing;
mod ballast;
mod budget;
mod cache;
mod server;
mod status;
mod upkeep;

pub use backing::wait_for_lock;
pub use server::serve;
pub use status::Monitor;
pub use upkeep::Upkeep;

use super::LayerAccess;
use crate::kernel::loop_device::LoopDevice;
use crate::kernel::mount;
use crate::kernel::process::{open_process, own_command, wait_until_readable};
use crate::store::lock;
use crate::tree::path_of;
use anyhow::{Context as _, anyhow, ensure};
use rustix::mount::MountAttrFlags;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::thread::JoinHandle;
use std::time::Duration;

/// How long the last flush may take.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a process that has failed may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A disk process. It exits by itself when nothing uses its loop device any more.
pub struct Disk {
    child: Child,
    process: OwnedFd,
    monitor: Monitor,
    reader: Option<JoinHandle<()>>,
    layer: PathBuf,
    device: PathBuf,
}

impl Disk {
    /// Starts the process. It first extends the layer's file if that is shorter than `min_size`.
    pub fn attach(access: &LayerAccess, min_size: u64) -> anyhow::Result<(Disk, LoopDevice)> {
        let channel = lock::open(Path::new("/dev/fuse")).context("cannot open /dev/fuse")?;
        let fd = format!("fd={}", channel.as_raw_fd());
        let options = ["source=brickfs-layer", &fd, "rootmode=100600", "user_id=0", "group_id=0", "allow_other"];
        let mount = mount::detached("fuse", &options, MountAttrFlags::empty())?;
        let mut command = own_command("disk")?;
        command.arg(&access.path).args([&access.token, &min_size.to_string()]).args(access.waits.then_some("--waits"));
        let (ours, theirs) = UnixStream::pair()?;
        let (monitor, reader) = Monitor::start(ours)?;
        let child =
            command.stdin(channel).stdout(OwnedFd::from(theirs)).spawn().context("cannot start the disk process")?;
        drop(command); // only the child may keep the channel open
        let process = open_process(child.id().cast_signed()).context("cannot watch the disk process")?;
        let mut disk =
            Disk { child, process, monitor, reader: Some(reader), layer: access.path.clone(), device: PathBuf::new() };
        let device = backing::open_direct(&path_of(&mount)).map_err(Into::into).and_then(|file| {
            file.metadata()?; // older loop drivers use the cached size
            LoopDevice::writable(&file)
        });
        drop(mount);
        let device = device.map_err(|error| disk.explain(error))?;
        disk.device.push(&device.path);
        Ok((disk, device))
    }

    /// The connection to the process.
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// Why the process has given up, if it has.
    pub fn failure(&mut self) -> Option<String> {
        self.child.try_wait().ok()?.filter(|status| !status.success())?;
        let _ = self.reader.take().map(JoinHandle::join);
        Some(self.monitor.status().failure.unwrap_or_else(|| "the layer's disk process has died".to_owned()))
    }

    /// Replaces an I/O error of the device with its cause.
    pub fn explain(&mut self, error: anyhow::Error) -> anyhow::Error {
        let _ = wait_until_readable(&self.process, Some(EXIT_TIMEOUT));
        match self.failure() {
            Some(reason) => anyhow!(reason),
            None if self.monitor.status().has_damage => error.context(backing::DAMAGED),
            None => error,
        }
    }

    /// Waits until everything is durable and the layer's lock is free.
    pub fn finish(mut self) -> anyhow::Result<()> {
        ensure!(wait_until_readable(&self.process, Some(FINISH_TIMEOUT))?, "the layer's loop device is still in use");
        self.failure().map_or(Ok(()), |reason| Err(anyhow!(reason)))
    }
}
