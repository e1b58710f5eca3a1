//! Background work on the layer of a running container: keeping it within its `budget`, and returning its free blocks to
//! the volume. The threads use the file system only for one step at a time, so they do not keep it mounted.

use super::Disk;
use super::ballast::BALLAST_BYTES;
use super::budget::{Budget, Sample};
use super::status::{Monitor, Wait};
use crate::kernel::ext4::Ext4;
use crate::kernel::process::log;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// With less than this left of its budget, a container is reported as out of space.
const LOW_BYTES: u64 = 1 << 20;
/// One block group.
const TRIM_STEP: u64 = 128 << 20;

struct Shared {
    file_system: Ext4,
    disk: Monitor,
    is_out_of_space: AtomicBool,
}

/// The work ends when this is dropped.
pub struct Upkeep(Arc<Shared>);

impl Upkeep {
    /// Starts the work on the file system at `root`. Returns when it has its first limit, unless the volume is slow.
    pub fn start(disk: &Disk, root: &Path) -> io::Result<Upkeep> {
        let file_system = Ext4::open(root, &disk.device)?;
        let shared = Arc::new(Shared { file_system, disk: disk.monitor(), is_out_of_space: false.into() });
        let limiter = Limiter { shared: Arc::downgrade(&shared), layer: disk.layer.clone(), budget: Budget::default() };
        let (trimmed, (sender, first_step)) = (Arc::downgrade(&shared), sync_channel(1));
        std::thread::Builder::new().spawn(move || {
            limiter.run(|| {
                let _ = sender.try_send(());
            });
        })?;
        let _ = first_step.recv_timeout(SAMPLE_INTERVAL);
        std::thread::Builder::new().spawn(move || {
            trim(&trimmed).unwrap_or_else(|error| log(&format!("cannot return the layer's free blocks: {error}")));
        })?;
        Ok(Upkeep(shared))
    }

    /// The layer's worst problem, as `container list` names it.
    pub fn problem(&self) -> Option<&'static str> {
        let status = self.0.disk.status();
        match status.wait {
            Some(Wait::Space) => Some("waiting-for-space"),
            Some(Wait::Volume) => Some("waiting-for-volume"),
            None if self.0.file_system.has_failed() => Some("read-only"),
            None if status.has_damage => Some("damaged"),
            None if status.is_ballast_spent || self.0.is_out_of_space.load(Ordering::Relaxed) => Some("no-space"),
            None => None,
        }
    }
}

struct Limiter {
    shared: Weak<Shared>,
    layer: PathBuf,
    budget: Budget,
}

impl Limiter {
    fn run(mut self, after_step: impl Fn()) {
        let mut has_failed = false;
        while self.shared.strong_count() > 0 {
            let result = self.step();
            if let (Err(error), false) = (&result, has_failed) {
                log(&format!("cannot limit the layer to the volume's free space: {error}"));
            }
            has_failed = result.is_err();
            after_step();
            std::thread::sleep(SAMPLE_INTERVAL);
        }
    }

    fn step(&mut self) -> io::Result<()> {
        // In this order, data that is flushed meanwhile counts twice instead of not at all.
        let stored = self.layer.metadata()?.blocks() * 512;
        let volume = rustix::fs::statvfs(self.layer.parent().unwrap_or(&self.layer))?;
        // Bricks on a file system without a size report no blocks.
        let Some(shared) = self.shared.upgrade().filter(|_| volume.f_blocks > 0) else { return Ok(()) };
        let usage = shared.file_system.usage()?;
        // Bricks that compress store less than the layer holds. No more than the host's memory can be on its way.
        let host = rustix::system::sysinfo();
        let memory = (host.totalram as usize).saturating_mul(host.mem_unit as usize) as u64;
        let free_blocks = if shared.disk.status().is_ballast_spent { 0 } else { volume.f_bavail };
        let limit = self.budget.limit(Sample {
            total: volume.f_blocks.saturating_mul(volume.f_frsize),
            room: free_blocks.saturating_mul(volume.f_frsize),
            used: usage.data,
            unstored: (usage.data + usage.overhead + BALLAST_BYTES).saturating_sub(stored).min(memory),
        });
        shared.is_out_of_space.store(limit < usage.data + LOW_BYTES, Ordering::Relaxed);
        shared.file_system.set_limit(limit)
    }
}

/// ext4 discards blocks some time after it has freed them, and forgets to if it crashes or is unmounted first. So every
/// run discards all free blocks once, using a quarter of the disk's time.
fn trim(shared: &Weak<Shared>) -> io::Result<()> {
    let mut offset = 0;
    loop {
        let started = Instant::now();
        if !shared.upgrade().map_or(Ok(false), |shared| shared.file_system.trim(offset, TRIM_STEP))? {
            return Ok(());
        }
        offset += TRIM_STEP;
        std::thread::sleep((started.elapsed() * 3).min(Duration::from_secs(10)));
    }
}
