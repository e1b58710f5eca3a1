//! The mount namespace that holds the mount point: this process's own, or the one given with `mount -N`.
//!
//! The process never moves. It needs its own namespace to reach the socket of `brickd`, bundles and the log, so only the calls
//! that touch the mount point run in the other one, each on a short-lived thread.

use anyhow::{Context as _, anyhow};
use rustix::thread::{LinkNameSpaceType, UnshareFlags};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Identifies a mount namespace without keeping it alive. An open descriptor would keep a container's mounts after its exit.
#[derive(Clone, Serialize, Deserialize)]
pub struct Namespace(Option<Other>);

#[derive(Clone, Serialize, Deserialize)]
struct Other {
    path: PathBuf,
    inode: u64,
}

impl Namespace {
    /// The namespace of a file such as `/proc/PID/ns/mnt`; without one, the namespace of this process.
    pub fn of(path: Option<&Path>) -> anyhow::Result<Namespace> {
        let Some(path) = path else { return Ok(Namespace(None)) };
        let inode = fs::metadata(path).with_context(|| format!("mount namespace {}", path.display()))?.ino();
        Ok(Namespace(Some(Other { path: path.to_owned(), inode })))
    }

    /// Runs `work` inside the namespace.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
        let Some(other) = &self.0 else { return work() };
        let file = other.open().context("the mount namespace has no processes left")?;
        let inside = || {
            enter(&file).with_context(|| format!("cannot enter the mount namespace {}", other.path.display()))?;
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join()).map_err(|_| anyhow!("a thread panicked"))?
    }

    /// The contents of the namespace's `/proc/self/mountinfo`.
    pub fn mount_table(&self) -> anyhow::Result<Vec<u8>> {
        // The other namespace may have no /proc, or one in which this process is not visible.
        let proc = File::open("/proc").context("cannot open /proc")?;
        self.run(|| {
            let flags = rustix::fs::OFlags::RDONLY | rustix::fs::OFlags::CLOEXEC;
            let file = rustix::fs::openat(&proc, "thread-self/mountinfo", flags, rustix::fs::Mode::empty())?;
            let mut table = Vec::new();
            std::io::Read::read_to_end(&mut File::from(file), &mut table)?;
            Ok(table)
        })
        .context("cannot read the mount table")
    }
}

impl Other {
    /// mount(8) passes one of its own descriptors, which is gone once it exits. Any process in the namespace leads there too.
    fn open(&self) -> Option<File> {
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path().join("ns/mnt"));
        let is_same = |metadata: fs::Metadata| metadata.ino() == self.inode;
        std::iter::once(self.path.clone())
            .chain(processes)
            .filter(|path| fs::metadata(path).is_ok_and(is_same))
            .filter_map(|path| File::open(path).ok())
            .find(|file| file.metadata().is_ok_and(is_same))
    }
}

/// Moves the calling thread into a mount namespace.
#[allow(unsafe_code)]
fn enter(namespace: &File) -> rustix::io::Result<()> {
    // SAFETY: only CLONE_FILES can invalidate descriptors. CLONE_FS gives this thread its own root and working directory.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::FS) }?;
    rustix::thread::move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))
}
