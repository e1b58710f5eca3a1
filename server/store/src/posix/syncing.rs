//! Makes objects, the log or a whole brick durable, without missing an error of the disk.
//!
//! ```text
//! sync of A ── write back A ──────┬─▶ one commit: the log, all names and attributes, the device's cache
//! sync of B ──── write back B ────┘
//! sync of C ── write back C, which is large ──────────────────────────▶ a later commit
//! ```
//!
//! | File system | A commit is | Then each file gets an fsync |
//! |---|---|---|
//! | XFS, journaled ext4 | an fsync of the log after a change of its times, which commits the journal up to now | see `journal_covers_files` |
//! | ext4 with `fast_commit` | the same, and an fsync of the root, because a fast commit omits the inodes of directories | the same |
//! | ext4 with an external journal | the same, and a flush of the data disk (`idle_file`) | the same |
//! | btrfs | a transaction commit, and an fsync of the log | yes, because its extents may be recorded later |
//! | others | a flush of the file system | if the file system is unknown |
//!
//! Where the journal covers the files, it also carries the new bytes of the logs (`crate::tail`). Most commits then sync the
//! tail's holder instead of the log, and write no page of their own.
//!
//! | How Linux can hide a failed write-back | Remedy |
//! |---|---|
//! | It reports the error once for each descriptor. | Syncs of one descriptor take turns, and `DiskError` keeps the error. |
//! | It forgets the error when it evicts a closed file's inode. | The sync of a file that was closed since the last flush is a flush. |
//! | Before 5.8, `syncfs` reports no write-back errors. | Each open file is checked after a flush, and before it is closed. |
//! | Before 5.17, `syncfs` reports no journal errors. | A flush ends with a journal commit through fsync. |
//! | Except on btrfs, `syncfs` can leave data in the device's cache (`fs::durable`). | The same. |
//! | On an unknown file system, `syncfs` may do nothing, as on a suspended ZFS pool. | The same, and a sync also calls fsync for its objects. |

use super::disk_error::{DiskError, lock};
use super::turns::{FileTurns, SharedRuns};
use super::{PosixStore, errno, open_dir};
use crate::BrickStore as _;
use crate::checksums::Checksums;
use crate::commit_stamp::CommitStamp;
use crate::files::{Flush, SYNC_OBJECTS_MAX};
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::images::btrfs;
use crate::log::LogFiles;
#[cfg(feature = "simulated")]
use crate::sim::mistakes::Mistake;
use crate::tail::Tail;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_host::file_system::{ext4_file, has_journal};
use brickfs_host::host_facts::is_older;
use brickfs_host::mount_table;
use lru::LruCache;
use rustix::fs::{OFlags, Timespec, Timestamps};
use std::num::NonZeroUsize;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};

/// Closed files that are remembered one by one.
const CLOSED_MAX: NonZeroUsize = NonZeroUsize::new(8192).expect("not zero");

/// What a brick's syncs need to know of its file system.
pub(super) struct Syncing {
    keeps_order: bool,
    /// A commit leaves nothing of a written-back file to its own fsync.
    commit_covers_files: bool,
    is_sealed: bool,
    trusts_syncfs: bool,
    syncfs_misses_data_errors: bool,
    flush_needs_commit: bool,
    /// Recently closed files, each with the number of the first flush that covers its writes.
    closed: LruCache<Gfid, u64>,
    /// That number for all other files.
    others_covered_by: u64,
    calls: Arc<SyncCalls>,
}

/// The system calls. They run outside the volume's lock, and each holds one turn until its result is recorded.
struct SyncCalls {
    root: File,
    error: DiskError,
    is_btrfs: bool,
    /// Where a journaled ext4 counts its fast commits. No mount option shows that it makes any.
    fast_commit_counts: Option<PathBuf>,
    /// With an external ext4 journal, a file that nobody writes. Only the sync of such a file is sure to flush the data disk.
    idle_file: Option<File>,
    flushes: SharedRuns,
    commits: SharedRuns,
    log_turn: Mutex<()>,
    file_turns: FileTurns,
    checksums: OnceLock<Checksums>,
    /// Locked after `log_turn`.
    stamp: OnceLock<Mutex<CommitStamp>>,
}

impl SyncCalls {
    fn checksum_log(&self) -> Vec<(Arc<File>, Arc<Tail>)> {
        self.checksums.get().map(Checksums::log_files).unwrap_or_default()
    }

    fn next_flush(&self) -> u64 {
        self.flushes.upcoming()
    }

    fn flush(&self) -> Result<(), Errno> {
        self.flushes.join(self.next_flush(), || _ = self.error.record(fs::syncfs(&self.root).map_err(errno)));
        self.error.record(Ok(()))
    }

    fn on_file(&self, file: &File, call: impl FnOnce(&File) -> rustix::io::Result<()>) -> Result<(), Errno> {
        let descriptor = file.as_linux().map_or(0, |fd| fd.as_raw_fd());
        self.file_turns.with(descriptor, || self.error.record(call(file).map_err(errno)))
    }

    fn on_log(&self, call: impl FnOnce() -> Result<(), Errno>) -> Result<(), Errno> {
        let _turn = lock(&self.log_turn);
        self.error.record(call().and_then(|()| self.flush_data_disk()))
    }

    fn flush_data_disk(&self) -> Result<(), Errno> {
        Ok(self.idle_file.as_ref().map_or(Ok(()), File::sync_data)?)
    }

    /// Hands the files' data to the device, without flushing its cache.
    fn write_back(&self, files: &[Arc<File>], log: &LogFiles) -> Result<(), Errno> {
        if !files.is_empty() && self.commits.is_idle() {
            // This saves a lone sync one wait for the device. Concurrent ones would write the log's last page again and again.
            let logs = std::iter::once((log.segments[1].clone(), log.tail.clone())).chain(self.checksum_log());
            logs.filter(|(_, tail)| tail.needs_pages()).for_each(|(file, _)| fs::start_writeback(&file));
        }
        files.iter().skip(1).for_each(|file| fs::start_writeback(file));
        files.iter().try_for_each(|file| self.on_file(file, fs::finish_writeback))
    }

    /// Waits for the commit with this number. It covers both segments of the log, because the callers that share it may have
    /// asked before and after a rotation.
    fn commit(&self, number: u64, log: &LogFiles) -> Result<(), Errno> {
        self.commits.join(number, || {
            let checksum_log = self.checksum_log();
            let committed = self.on_log(|| self.commit_logs(log, &checksum_log));
            if let (Ok(()), Some(holder)) = (committed, &log.holder) {
                log.tail.end_commit(holder);
                checksum_log.iter().for_each(|(file, tail)| tail.end_commit(file));
            }
        });
        self.error.record(Ok(()))
    }

    /// A commit covers the checksums of the synced data too.
    fn commit_logs(&self, log: &LogFiles, checksum_log: &[(Arc<File>, Arc<Tail>)]) -> Result<(), Errno> {
        for (file, tail) in checksum_log {
            if log.holder.is_none() || !tail.begin_commit(file) {
                fs::finish_writeback(file).map_err(errno)?;
            }
        }
        let segments = &log.segments;
        let commit = || if self.is_btrfs { commit_btrfs(segments) } else { self.commit_journal(log).map_err(errno) };
        self.stamp.get().map_or_else(commit, |stamp| lock(stamp).around(&segments[1], commit))?;
        checksum_log.iter().filter(|_| self.is_btrfs).try_for_each(|(file, _)| fs::fsync(file)).map_err(errno)
    }

    fn commit_journal(&self, log: &LogFiles) -> rustix::io::Result<()> {
        let [older, current] = &log.segments;
        let synced = match &log.holder {
            Some(holder) if log.tail.begin_commit(holder) => holder,
            Some(_) | None => fs::finish_writeback(older).map(|()| current)?,
        };
        let now = Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW };
        synced.unless_full_zfs(fs::futimens(synced, &Timestamps { last_access: now, last_modification: now }))?;
        fs::fsync(synced)?;
        if self.fast_commit_counts.as_deref().is_some_and(may_commit_fast) { fs::fsync(&self.root) } else { Ok(()) }
    }
}

/// False if an ext4 is known never to have tried a fast commit.
fn may_commit_fast(counts: &Path) -> bool {
    !std::fs::read_to_string(counts).is_ok_and(|text| text.contains("\n0 commits\n0 ineligible\n"))
}

fn commit_btrfs(log: &[Arc<File>; 2]) -> Result<(), Errno> {
    log.iter().try_for_each(|segment| fs::finish_writeback(segment)).map_err(errno)?;
    btrfs::commit_transaction(&log[1])?;
    // On btrfs, an fsync of what the transaction has taken along costs no I/O.
    log.iter().try_for_each(|segment| fs::fsync(segment)).map_err(errno)
}

impl Syncing {
    pub(super) fn of(root: &File, device: u64, error: DiskError, is_sealed: bool) -> Result<Syncing, Errno> {
        let fs_type = fs::fstatfs(root).map_err(errno)?.f_type;
        let (keeps_order, trusts_syncfs) = match fs_type {
            libc::XFS_SUPER_MAGIC | libc::TMPFS_MAGIC => (true, true),
            libc::EXT4_SUPER_MAGIC => (has_journal(device).unwrap_or(false), true),
            libc::BTRFS_SUPER_MAGIC => (false, true),
            _ => (false, false),
        };
        let is_ext4 = fs_type == libc::EXT4_SUPER_MAGIC;
        let open_format = || fs::open_beneath(root, format!("{DOT_DIR}/format"), OFlags::RDONLY).map_err(errno);
        let calls = SyncCalls {
            root: open_dir(root, b".")?,
            error,
            is_btrfs: fs_type == libc::BTRFS_SUPER_MAGIC,
            fast_commit_counts: (is_ext4 && keeps_order)
                .then(|| ext4_file("/proc", device, "fc_info").unwrap_or_default()),
            idle_file: root.may_have_external_journal().then(open_format).transpose()?,
            flushes: SharedRuns::default(),
            commits: SharedRuns::default(),
            log_turn: Mutex::new(()),
            file_turns: FileTurns::default(),
            checksums: OnceLock::new(),
            stamp: OnceLock::new(),
        };
        let covers_files =
            || std::fs::read("/proc/self/mountinfo").is_ok_and(|table| journal_covers_files(&table, device));
        Ok(Syncing {
            keeps_order,
            commit_covers_files: keeps_order && (root.as_linux().is_err() || covers_files()),
            is_sealed,
            trusts_syncfs,
            syncfs_misses_data_errors: is_older(&fs::kernel_release(root), (5, 8)),
            flush_needs_commit: !calls.is_btrfs || is_older(&fs::kernel_release(root), (5, 17)),
            closed: LruCache::sparse(CLOSED_MAX),
            others_covered_by: 0,
            calls: Arc::new(calls),
        })
    }

    /// Whether an fsync of one file also makes all earlier changes of names on this file system durable. That holds
    /// with a journal, but not on btrfs, whose log tree takes the one file alone.
    pub fn fsync_commits_all_names(&self) -> bool {
        self.keeps_order
    }

    /// Whether the journal may carry the tails of the logs. A sealed image must not change.
    pub(super) fn may_use_tails(&self) -> bool {
        self.commit_covers_files && !self.is_sealed
    }

    /// Includes the ledger's log of recent checksums in all commits.
    pub(super) fn include_log_of(&self, checksums: Checksums) {
        self.calls.checksums.get_or_init(|| checksums);
    }

    /// Records that the last process closed its files without a flush.
    pub(super) fn note_crash(&mut self) {
        self.others_covered_by = self.calls.next_flush();
    }

    /// Takes the files that the descriptor cache has evicted. They may have unflushed writes.
    pub(super) fn close(&mut self, evicted: Vec<(Gfid, Arc<File>)>) {
        for (gfid, file) in evicted {
            if self.syncfs_misses_data_errors {
                // The next sync returns the error.
                self.calls.on_file(&file, fs::finish_writeback).ok();
            } else if let Some((_, flush)) = self.closed.push(gfid, self.calls.next_flush()).filter(|old| old.0 != gfid)
            {
                self.others_covered_by = self.others_covered_by.max(flush);
            }
        }
    }

    /// Whether an fsync of the object could miss an error that no flush has reported yet.
    fn needs_flush(&self, gfid: &Gfid) -> bool {
        let covered_by = self.closed.peek(gfid).copied().unwrap_or(self.others_covered_by);
        !self.calls.flushes.has_ended(covered_by)
    }

    /// Wraps work that syncs the log.
    pub(super) fn on_log<F>(&self, work: F) -> impl FnOnce() -> Result<(), Errno> + use<F>
    where
        F: FnOnce() -> Result<(), Errno>,
    {
        let calls = self.calls.clone();
        move || calls.on_log(work)
    }

    /// Makes all later syncs fail with an error that another thread has met.
    pub(super) fn error_recorder(&self) -> impl Fn(Errno) + Send + Sync + use<> {
        let calls = self.calls.clone();
        move |error| _ = calls.error.record(Err(error))
    }

    /// See `DiskError::record`.
    pub(super) fn record(&self, result: Result<(), Errno>) -> Result<(), Errno> {
        self.calls.error.record(result)
    }
}

impl PosixStore {
    /// Stamps the journal commits from now on. Returns whether earlier ones were discarded.
    pub fn watch_journal(&self) -> bool {
        let dot = open_dir(&self.root, DOT_DIR.as_bytes()).ok();
        let Some((stamp, is_behind)) = dot.and_then(|dot| CommitStamp::open(dot, &self.log.segments())) else {
            return false;
        };
        self.syncing.calls.stamp.get_or_init(|| Mutex::new(stamp));
        is_behind && self.mount.lost_power()
    }
}

/// Whether the mount options let a journal commit cover a file that has been written back. `lazytime` keeps the file's times
/// out of the journal, and a real-time device of XFS has a cache of its own.
fn journal_covers_files(table: &[u8], device: u64) -> bool {
    let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
    let needs_fsync = |option: &str| option == "lazytime" || option.starts_with("rtdev=");
    mount_table::entries(table).any(|mount| mount.device == device && !mount.options.split(',').any(needs_fsync))
}

/// Work that flushes the brick's file system.
pub fn flusher(store: &PosixStore) -> Flush {
    let Syncing { calls, syncfs_misses_data_errors, flush_needs_commit, .. } = &store.syncing;
    let files = if *syncfs_misses_data_errors { store.files.all() } else { Vec::new() };
    let (calls, log) = (calls.clone(), flush_needs_commit.then(|| store.log.files()));
    let writeback = store.writeback.clone();
    Box::new(move || {
        writeback.drain();
        calls.flush()?;
        files.iter().try_for_each(|file| calls.on_file(file, fs::finish_writeback))?;
        let Some(log) = log else { return Ok(()) };
        // The pages have just been written, so this empties the tails at no cost. A closed brick then has no pieces.
        log.tail.require_pages();
        calls.checksum_log().iter().for_each(|(_, tail)| tail.require_pages());
        calls.commit(calls.commits.upcoming(), &log)
    })
}

/// The flush that has to precede a sync of these objects, if any.
fn flusher_for(store: &PosixStore, objects: &[Gfid]) -> Flush {
    match objects.iter().any(|gfid| store.syncing.needs_flush(gfid)) {
        true => flusher(store),
        false => Box::new(|| Ok(())),
    }
}

/// Work that calls fsync(2) or fdatasync(2) for one object.
pub fn fsyncer(store: &mut PosixStore, gfid: &Gfid, data_only: bool) -> Result<Flush, Errno> {
    // Any other object consists of its name, so the file system's journal is flushed.
    let file = open(store, gfid)?.unwrap_or_else(|| store.root.clone());
    let (calls, flush) = (store.syncing.calls.clone(), flusher_for(store, &[*gfid]));
    Ok(Box::new(move || {
        flush()?;
        calls.on_file(&file, |file| if data_only { fs::fdatasync(file) } else { fs::fsync(file) })?;
        calls.error.record(calls.flush_data_disk())
    }))
}

/// Work that puts objects on the disk as they are now, with their names and the log; may sleep.
pub fn syncer(store: &mut PosixStore, objects: &[Gfid]) -> Flush {
    if !store.syncing.trusts_syncfs {
        return flush_and_fsync(store, objects);
    }
    let Some((gfids, files)) = open_to_sync(store, objects) else { return flusher(store) };
    let (calls, flush, log) = (store.syncing.calls.clone(), flusher_for(store, &gfids), store.log.files());
    let needs_fsync = !store.syncing.commit_covers_files;
    // A directory has no data, so any commit from now on will do. Work without objects commits up to the time when it runs.
    let is_ready = files.is_empty() && !objects.is_empty();
    #[cfg(feature = "simulated")]
    let is_ready = is_ready || (!files.is_empty() && Mistake::SharesEarlierCommit.is_planted());
    let commit = is_ready.then(|| calls.commits.upcoming());
    Box::new(move || {
        flush()?;
        calls.write_back(&files, &log)?;
        calls.commit(commit.unwrap_or_else(|| calls.commits.upcoming()), &log)?;
        files.iter().filter(|_| needs_fsync).try_for_each(|file| calls.on_file(file, fs::fsync))
    })
}

/// A sync on an unknown file system. Objects beyond the limit and those that cannot be opened, such as deleted ones, rely on
/// the flush, which ends with an fsync of the log. An error here would fail the whole brick.
fn flush_and_fsync(store: &mut PosixStore, objects: &[Gfid]) -> Flush {
    let files: Vec<_> = objects.iter().filter_map(|gfid| open(store, gfid).ok()?).take(SYNC_OBJECTS_MAX).collect();
    let (calls, flush) = (store.syncing.calls.clone(), flusher(store));
    Box::new(move || flush().and_then(|()| files.iter().try_for_each(|file| calls.on_file(file, fs::fsync))))
}

/// The regular files among the objects. `None` if the sync has to be a flush, for example because one cannot be opened.
fn open_to_sync(store: &mut PosixStore, objects: &[Gfid]) -> Option<(Vec<Gfid>, Vec<Arc<File>>)> {
    if objects.len() > SYNC_OBJECTS_MAX || !(store.syncing.keeps_order || store.syncing.calls.is_btrfs) {
        return None;
    }
    let mut files = Vec::new();
    for gfid in objects {
        if store.meta(gfid).ok()?.kind == Kind::File {
            files.push((*gfid, store.file(gfid).ok()?));
        }
    }
    Some(files.into_iter().unzip())
}

/// Opens a file or a directory.
fn open(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<Arc<File>>, Errno> {
    match store.meta(gfid)?.kind {
        Kind::File => store.file(gfid).map(Some),
        Kind::Directory => store.dir(gfid).map(Some),
        Kind::Symlink | Kind::Fifo | Kind::Socket | Kind::CharDevice | Kind::BlockDevice => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_get_their_own_fsync_unless_the_mount_is_known_not_to_need_it() {
        let table = b"3 2 8:1 / /a rw - xfs /dev/sda1 rw,inode64\n\
                      4 2 8:2 / /b rw - ext4 /dev/sda2 rw,lazytime\n\
                      5 2 8:3 / /c rw - xfs /dev/sda3 rw,rtdev=/dev/sdb\n";
        let covered = [1, 2, 3, 4].map(|minor| journal_covers_files(table, rustix::fs::makedev(8, minor)));
        assert_eq!(covered, [true, false, false, false]);
    }
}
