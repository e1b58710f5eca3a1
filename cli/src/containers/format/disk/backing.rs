//! Fenced I/O on a layer's file. All of it goes through a descriptor that holds the file's lock, so the volume refuses it
//! once the lock is lost.
//!
//! A new owner first stores its token in the state file and then locks the layer. This module first locks the layer and
//! then reads the token. So if it finds its own token, nobody else has written to the layer, and nobody can.

use super::cache::Cache;
use crate::args::DiskArgs;
use crate::containers::kernel::process::log;
use crate::containers::store::LOCK_TIMEOUT;
use crate::containers::store::lock::{self, Access};
use crate::containers::store::record::{Record, final_reason};
use crate::containers::store::volume;
use anyhow::{Context as _, bail};
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::ReadWriteFlags;
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// How long I/O waits for space, as on a thin LVM volume. Without a limit, the container could not even be killed.
const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(60);
const PARALLEL_WRITES: usize = 8;

/// Opens a file for I/O that bypasses the page cache.
pub fn open_direct(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(path)
}

/// Locks a layer's file, once a former owner's disk process has noticed the takeover or lost its lease. A file in a
/// snapshot has no writers, so it is only opened for reading.
pub fn wait_for_lock(path: &Path) -> anyhow::Result<File> {
    let file = match open_direct(path) {
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem && volume::is_in_snapshot(path)? => {
            return Ok(File::open(path)?);
        }
        opened => opened?,
    };
    lock::wait(&file, Access::Exclusive, LOCK_TIMEOUT).context("cannot lock the layer")?;
    Ok(file)
}

/// A layer's file. Every error of its methods is final.
pub struct Backing {
    args: DiskArgs,
    directory: File,
    file: File,
}

impl Backing {
    /// Locks the file. Also returns its size.
    pub fn open(args: &DiskArgs) -> anyhow::Result<(Backing, u64)> {
        let directory = File::open(args.layer.parent().context("the layer has no directory")?)?;
        let backing = Backing { args: args.clone(), directory, file: wait_for_lock(&args.layer)? };
        backing.check_token(&Record::read_uncached(&backing.directory)?)?;
        let size = backing.file.metadata()?.len();
        if size < args.min_size {
            backing.file.set_len(args.min_size).and_then(|()| backing.file.sync_all())?;
        }
        Ok((backing, size.max(args.min_size)))
    }

    /// Fills `data`.
    pub fn read(&mut self, offset: u64, data: &mut [u8]) -> anyhow::Result<()> {
        self.persist(|file| file.read_exact_at(data, offset))
    }

    /// Makes the cached changes durable. A failed attempt is repeated as a whole, because the servers may have lost
    /// power after acknowledging some of the writes.
    pub fn store(&mut self, cache: &Cache) -> anyhow::Result<()> {
        let (runs, punch) = (cache.runs(), FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE);
        self.persist(|file| {
            // A journal's commit block is flushed alone. A synchronous write saves it a round trip.
            if let ([(offset, blocks)], []) = (&runs[..], cache.holes()) {
                let data = blocks.concat();
                if rustix::io::pwritev2(file, &[IoSlice::new(&data)], *offset, ReadWriteFlags::DSYNC)? == data.len() {
                    return Ok(());
                }
            }
            for hole in cache.holes() {
                rustix::fs::fallocate(file, punch, hole.start, hole.end - hole.start)?;
            }
            in_parallel(&runs, |(offset, blocks)| file.write_all_at(&blocks.concat(), *offset))?;
            file.sync_data()
        })
    }

    /// Fails if the container is known to have another owner, who is waiting for the lock.
    pub fn check_owner(&self) -> anyhow::Result<()> {
        self.judge(Record::read_uncached(&self.directory)).map(drop)
    }

    /// Whether the file is in a snapshot.
    pub fn is_read_only(&self) -> io::Result<bool> {
        Ok(!rustix::fs::fcntl_getfl(&self.file)?.contains(OFlags::RDWR))
    }

    /// Whether the record could be read and names this owner.
    fn judge(&self, record: anyhow::Result<Record>) -> anyhow::Result<bool> {
        match record {
            Ok(record) => self.check_token(&record).map(|()| true),
            Err(error) => final_reason(&error).map_or(Ok(false), |reason| bail!(reason)),
        }
    }

    fn check_token(&self, record: &Record) -> anyhow::Result<()> {
        anyhow::ensure!(record.owner == self.args.token, "host {} has taken it over", record.host);
        Ok(())
    }

    /// Repeats `attempt` until it succeeds.
    fn persist(&mut self, mut attempt: impl FnMut(&File) -> io::Result<()>) -> anyhow::Result<()> {
        let (mut has_waited, mut full_since) = (false, None);
        while let Err(error) = attempt(&self.file) {
            let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
            full_since = is_full.then(|| full_since.unwrap_or_else(Instant::now));
            if !self.args.waits
                || error.kind() == ErrorKind::UnexpectedEof
                || full_since.is_some_and(|since| since.elapsed() > NO_SPACE_TIMEOUT)
            {
                return Err(error).context(if is_full {
                    "the volume is full; free some space or lower its reserve"
                } else {
                    "I/O on the layer failed"
                });
            }
            if !std::mem::replace(&mut has_waited, true) {
                log(&format!("disk process {}: waiting for the volume: {error}", std::process::id()));
            }
            self.reconnect()?;
        }
        if has_waited {
            log(&format!("disk process {}: resumed", std::process::id()));
        }
        Ok(())
    }

    /// Returns when the descriptor holds the lock and nobody else has had the container.
    fn reconnect(&mut self) -> anyhow::Result<()> {
        let name = self.args.layer.file_name().unwrap_or_default();
        let path = crate::containers::tree::path_of(&self.directory).join(name);
        loop {
            std::thread::sleep(RETRY_INTERVAL);
            let is_locked = lock::renew(&mut self.file, || open_direct(&path)).unwrap_or(false);
            if self.judge(Record::read_uncached(&self.directory))? && is_locked {
                return Ok(());
            }
        }
    }
}

/// Returns only when all of the work has ended, also after an error.
fn in_parallel<T: Sync>(items: &[T], work: impl Fn(&T) -> io::Result<()> + Sync) -> io::Result<()> {
    let share = |first: usize| items.iter().skip(first).step_by(PARALLEL_WRITES).try_for_each(&work);
    std::thread::scope(|scope| {
        let spawn = |first| std::thread::Builder::new().spawn_scoped(scope, move || share(first));
        let others = (1..items.len().min(PARALLEL_WRITES)).map(spawn).collect::<io::Result<Vec<_>>>()?;
        share(0)?;
        others.into_iter().try_for_each(|thread| thread.join().map_err(|_| io::Error::other("a writer panicked"))?)
    })
}
