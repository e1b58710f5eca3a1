//! Fenced I/O on a layer's file. All of it goes through a descriptor that holds the file's lock, so the volume refuses it
//! once the lock is lost.
//!
//! A new owner first stores its token in the state file and then locks the layer. This module first locks the layer and
//! then reads the token. So if it finds its own token, nobody else has written to the layer, and nobody can.

use super::ballast::Ballast;
use super::cache::Cache;
use super::status::{FULL, Reporter};
use crate::kernel::process::log;
use crate::options::DiskOptions;
use crate::store::LOCK_TIMEOUT;
use crate::store::lock::{self, Access};
use crate::store::record::{Record, final_reason};
use crate::store::volume;
use anyhow::{Context as _, bail};
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::{Errno, ReadWriteFlags};
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::Duration;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const PARALLEL_WRITES: usize = 8;
/// What to do about a block that cannot be read.
pub const DAMAGED: &str = "a block of the layer has no good replica; see 'brickctl volume status'";

/// Whether the volume or a quota has refused to give space.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// Deallocates a range.
pub fn punch(file: &File, hole: &Range<u64>) -> io::Result<()> {
    let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(rustix::fs::fallocate(file, mode, hole.start, hole.end - hole.start)?)
}

fn is_read_only(file: &File) -> io::Result<bool> {
    Ok(!rustix::fs::fcntl_getfl(file)?.contains(OFlags::RDWR))
}

/// Returns false if the range is damaged. An outage and a lost lock give EIO too, so a read has to fail twice, each time
/// followed by proof that the descriptor has its lock and that all parts of the file answer.
fn read_unless_damaged(file: &File, offset: u64, data: &mut [u8]) -> io::Result<bool> {
    for _ in 0..2 {
        let Err(error) = file.read_exact_at(data, offset) else { return Ok(true) };
        if Errno::from_io_error(&error) != Some(Errno::IO)
            || !(is_read_only(file)? || lock::try_lock(file, Access::Exclusive)?)
        {
            return Err(error);
        }
        file.sync_data()?;
    }
    Ok(false)
}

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
    args: DiskOptions,
    directory: File,
    file: File,
    /// Only the run of a container has one.
    ballast: Option<Ballast>,
    reporter: Reporter,
}

impl Backing {
    /// Locks the file. Also returns its size.
    pub fn open(args: &DiskOptions, reporter: Reporter) -> anyhow::Result<(Backing, u64)> {
        let directory = File::open(args.layer.parent().context("the layer has no directory")?)?;
        let mut backing =
            Backing { args: args.clone(), directory, file: wait_for_lock(&args.layer)?, ballast: None, reporter };
        backing.check_token(&Record::read_uncached(&backing.directory)?)?;
        let size = backing.file.metadata()?.len();
        if size < args.min_size {
            backing.file.set_len(args.min_size).and_then(|()| backing.file.sync_all())?;
        }
        backing.ballast = args.waits.then(|| Ballast::take_or_spend(&backing.file, size));
        backing.report_ballast();
        Ok((backing, size.max(args.min_size)))
    }

    /// Takes the ballast back once the volume has room for it.
    pub fn refill_ballast(&mut self) {
        self.ballast.iter_mut().for_each(|ballast| ballast.refill(&self.file));
        self.report_ballast();
    }

    fn report_ballast(&self) {
        self.reporter.update(|status| status.is_ballast_spent = self.ballast.as_ref().is_some_and(Ballast::is_spent));
    }

    /// Fills `data`. Returns false if the volume works but cannot read this range.
    pub fn read(&mut self, offset: u64, data: &mut [u8]) -> anyhow::Result<bool> {
        let is_intact = self.persist(|file| read_unless_damaged(file, offset, data))?;
        if !is_intact {
            self.reporter.update(|status| {
                if !std::mem::replace(&mut status.has_damage, true) && self.args.waits {
                    log(&format!("disk process {}: {DAMAGED}", std::process::id()));
                }
            });
        }
        Ok(is_intact)
    }

    /// Makes the cached changes durable. A failed attempt is repeated as a whole, because the servers may have lost
    /// power after acknowledging some of the writes.
    pub fn store(&mut self, cache: &Cache) -> anyhow::Result<()> {
        let (runs, mut holes) = (cache.runs(), cache.holes().to_vec());
        self.ballast.iter().for_each(|ballast| ballast.spare(&self.file, &mut holes));
        self.persist(|file| {
            // A journal's commit block is flushed alone. A synchronous write saves it a round trip.
            if let ([(offset, blocks)], []) = (&runs[..], &holes[..]) {
                let data = blocks.concat();
                if rustix::io::pwritev2(file, &[IoSlice::new(&data)], *offset, ReadWriteFlags::DSYNC)? == data.len() {
                    return Ok(());
                }
            }
            in_parallel(&holes, |hole| punch(file, hole))?;
            in_parallel(&runs, |(offset, blocks)| file.write_all_at(&blocks.concat(), *offset))?;
            file.sync_data()
        })?;
        self.ballast.iter_mut().for_each(|ballast| ballast.repair(&self.file, &holes));
        Ok(())
    }

    /// Fails if the container is known to have another owner, who is waiting for the lock.
    pub fn check_owner(&self) -> anyhow::Result<()> {
        self.judge(Record::read_uncached(&self.directory)).map(drop)
    }

    /// Whether the file is in a snapshot.
    pub fn is_read_only(&self) -> io::Result<bool> {
        is_read_only(&self.file)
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

    /// Repeats `attempt` until it succeeds, or until the reporter ends the wait.
    fn persist<T>(&mut self, mut attempt: impl FnMut(&File) -> io::Result<T>) -> anyhow::Result<T> {
        let mut has_waited = false;
        let result = loop {
            let error = match attempt(&self.file) {
                Ok(result) => break result,
                Err(error) => error,
            };
            let is_full = is_full(&error);
            if !self.args.waits || error.kind() == ErrorKind::UnexpectedEof {
                return Err(error).context(if is_full { FULL } else { "I/O on the layer failed" });
            }
            self.reporter.set_full(is_full);
            if !std::mem::replace(&mut has_waited, true) {
                log(&format!("disk process {}: waiting for the volume: {error}", std::process::id()));
            }
            self.reconnect()?;
        };
        if has_waited {
            log(&format!("disk process {}: resumed", std::process::id()));
        }
        Ok(result)
    }

    /// Returns when the descriptor holds the lock and nobody else has had the container.
    fn reconnect(&mut self) -> anyhow::Result<()> {
        let name = self.args.layer.file_name().unwrap_or_default();
        let path = crate::tree::path_of(&self.directory).join(name);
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
