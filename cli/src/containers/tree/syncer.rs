//! Flushing many files on a volume.

use anyhow::{Context as _, anyhow};
use std::fs::File;
use std::path::PathBuf;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;

/// Concurrent fsync calls share the bricks' journal commits.
const SYNC_THREADS: usize = 16;

/// Threads that fsync and close finished files. FUSE ignores syncfs, and fsync is also how write-behind errors show.
pub struct Syncer {
    queues: Vec<SyncSender<(File, PathBuf)>>,
    threads: Vec<JoinHandle<anyhow::Result<()>>>,
    next: usize,
}

impl Syncer {
    /// Starts the threads.
    pub fn start() -> Syncer {
        let spawn = |_| {
            let (queue, files) = sync_channel::<(File, PathBuf)>(1);
            let sync =
                |(file, path): (File, PathBuf)| file.sync_all().with_context(|| format!("cannot write {path:?}"));
            (queue, std::thread::spawn(move || files.into_iter().try_for_each(sync)))
        };
        let (queues, threads) = (0..SYNC_THREADS).map(spawn).unzip();
        Syncer { queues, threads, next: 0 }
    }

    /// Queues a file. `path` is for error messages.
    pub fn submit(&mut self, file: File, path: PathBuf) -> anyhow::Result<()> {
        self.next = (self.next + 1) % SYNC_THREADS;
        match self.queues.get(self.next).map(|queue| queue.send((file, path))) {
            Some(Ok(())) => Ok(()),
            _ => self.finish().and(Err(anyhow!("an earlier file could not be written"))),
        }
    }

    /// Waits for all files.
    pub fn finish(&mut self) -> anyhow::Result<()> {
        self.queues.clear();
        self.threads.drain(..).try_for_each(|thread| thread.join().map_err(|_| anyhow!("a sync thread panicked"))?)
    }
}
