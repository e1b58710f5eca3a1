//! Flushing many files on a volume. A few are synced one by one. For more, one flush of the whole mount is faster.

use anyhow::{Context as _, anyhow, ensure};
use nix::errno::Errno;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::path::PathBuf;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

/// Concurrent fsync calls share the bricks' journal commits.
const SYNC_THREADS: usize = 16;
/// This many files are synced one by one, which does not wait for other programs' data on the bricks.
const FEW_FILES: usize = 64;

/// Flushes the mount of `file`, and returns a number that changes when servers lose power.
#[allow(unsafe_code)]
fn flush_mount(file: &File) -> Result<i32, Errno> {
    // SAFETY: the request has no argument.
    Errno::result(unsafe { nix::libc::ioctl(file.as_raw_fd(), brickfs_client::FLUSH_IOCTL as nix::libc::Ioctl, 0) })
}

/// Threads that sync or close finished files. Either call reports the errors of write-behind.
pub struct Syncer {
    queues: Vec<SyncSender<(File, PathBuf, bool)>>,
    threads: Vec<JoinHandle<anyhow::Result<()>>>,
    count: usize,
    /// A file on the mount and the result of the first flush, unless the mount or a server is too old for that.
    first_flush: Option<(File, i32)>,
}

impl Syncer {
    /// Starts the threads.
    pub fn start() -> Syncer {
        let spawn = |_| {
            let (queue, files) = sync_channel::<(File, PathBuf, bool)>(1);
            let sync = |(file, path, must_sync): (File, PathBuf, bool)| {
                let written = if must_sync { file.sync_all() } else { nix::unistd::close(file).map_err(Into::into) };
                written.with_context(|| format!("cannot write {path:?}"))
            };
            (queue, std::thread::spawn(move || files.into_iter().try_for_each(sync)))
        };
        let (queues, threads) = (0..SYNC_THREADS).map(spawn).unzip();
        Syncer { queues, threads, count: 0, first_flush: None }
    }

    /// Queues a file. `path` is for error messages.
    pub fn submit(&mut self, file: File, path: PathBuf) -> anyhow::Result<()> {
        let must_sync = self.first_flush.is_none();
        self.count += 1;
        if self.count == FEW_FILES {
            self.first_flush = file.try_clone().ok().zip(flush_mount(&file).ok());
        }
        match self.queues.get(self.count % SYNC_THREADS).map(|queue| queue.send((file, path, must_sync))) {
            Some(Ok(())) => Ok(()),
            _ => self.finish().and(Err(anyhow!("an earlier file could not be written"))),
        }
    }

    /// Waits for all files.
    pub fn finish(&mut self) -> anyhow::Result<()> {
        self.queues.clear();
        self.threads
            .drain(..)
            .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a sync thread panicked"))?)?;
        if let Some((file, losses)) = self.first_flush.take() {
            let is_intact = flush_mount(&file).context("cannot flush the volume")? == losses;
            ensure!(is_intact, "a server lost power while the files were written; run the command again");
        }
        Ok(())
    }
}
