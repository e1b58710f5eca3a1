//! The sled database of a node's cluster data, and the only way to make a write to it durable.
//!
//! sled 0.34's own `flush()` is not enough: on Linux it ends in `sync_file_range`, which neither empties
//! the disk's cache nor writes the file's size, and values that it stores as files of their own (from a
//! quarter of a segment on) are never synced. So a sync here is: the value files, `flush()`, then `fdatasync` of the log
//! file. One thread does them in the order in which they were asked for, and one sync serves all that were
//! asked for before it began. After a sync that failed nobody knows what is on the disk: every later one
//! fails too.

use crate::manager::reserve;
use anyhow::Context as _;
use brickfs_host::file_system::may_have_external_journal;
use brickfs_store::sled_db;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

type Waiter = Box<dyn FnOnce(io::Result<()>) + Send>;

/// An open database. Clones share it; the last one that is dropped closes it.
#[derive(Clone)]
pub struct ClusterDb(Arc<Inner>);

struct Inner {
    db: sled::Db,
    path: PathBuf,
    waiters: Option<mpsc::Sender<Waiter>>,
    thread: Option<JoinHandle<()>>,
    times: Arc<Mutex<SyncTimes>>,
}

/// How long syncs take.
#[derive(Default)]
struct SyncTimes {
    running_since: Option<Instant>,
    /// The last few, newest first.
    recent: [Duration; 4],
}

fn lock(times: &Mutex<SyncTimes>) -> MutexGuard<'_, SyncTimes> {
    times.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ClusterDb {
    /// Opens the database in this directory, or makes it. On return its files are on the disk.
    pub fn open(path: &Path) -> anyhow::Result<ClusterDb> {
        let shown = path.display();
        let db = sled_db::open(path).with_context(|| format!("cannot open the cluster store {shown}"))?;
        // The process makes files with whatever modes it says; these are nobody else's affair.
        fs::set_permissions(path, Permissions::from_mode(0o700)).with_context(|| format!("cannot close {shown}"))?;
        sync_new_files(path).with_context(|| format!("cannot sync the cluster store {shown}"))?;
        let file = File::open(path.join("db")).with_context(|| format!("cannot open the log file of {shown}"))?;
        let idle_file = may_have_external_journal(&file).then(|| File::open(path.join("conf"))).transpose();
        let idle_file = idle_file.with_context(|| format!("cannot open the settings of {shown}"))?;
        let times = Arc::<Mutex<SyncTimes>>::default();
        let (value_dir, state_dir) = (path.join("blobs"), path.parent().unwrap_or(path).to_owned());
        let mut disk = Disk {
            db: db.clone(),
            file,
            idle_file,
            value_dir,
            state_dir,
            synced: BTreeSet::new(),
            times: times.clone(),
        };
        let (waiters, queue) = mpsc::channel();
        let thread = thread::Builder::new()
            .name("cluster-sync".to_owned())
            .spawn(move || disk.serve(&queue))
            .context("cannot start the thread that syncs the cluster store")?;
        Ok(ClusterDb(Arc::new(Inner {
            db,
            path: path.to_owned(),
            waiters: Some(waiters),
            thread: Some(thread),
            times,
        })))
    }

    /// The longest of the recent syncs and of the running one.
    pub fn sync_time(&self) -> Duration {
        let times = lock(&self.0.times);
        let running = times.running_since.map(|since| since.elapsed());
        times.recent.into_iter().chain(running).max().unwrap_or_default()
    }

    /// Whether the running sync has taken longer than this.
    pub fn has_synced_for(&self, time: Duration) -> bool {
        lock(&self.0.times).running_since.is_some_and(|since| since.elapsed() > time)
    }

    /// Whether a sync is running.
    pub fn is_syncing(&self) -> bool {
        lock(&self.0.times).running_since.is_some()
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// One of its trees.
    pub fn tree(&self, name: &str) -> anyhow::Result<sled::Tree> {
        self.0.db.open_tree(name).with_context(|| format!("cannot open '{name}' in {}", self.0.path.display()))
    }

    /// The size of all keys and values.
    pub fn content_bytes(&self) -> sled::Result<u64> {
        let mut bytes = 0;
        for name in self.0.db.tree_names() {
            for item in &self.0.db.open_tree(name)? {
                bytes += item.map(|(key, value)| key.len() + value.len())? as u64;
            }
        }
        Ok(bytes)
    }

    /// A checksum of all trees, keys and values.
    pub fn checksum(&self) -> sled::Result<u32> {
        self.0.db.checksum()
    }

    /// Copies everything into an empty database, and syncs that.
    pub fn copy_to(&self, other: &ClusterDb) -> anyhow::Result<()> {
        for name in self.0.db.tree_names() {
            let copy = other.0.db.open_tree(&name)?;
            for item in &self.0.db.open_tree(&name)? {
                let (key, value) = item?;
                copy.insert(key, value)?;
            }
        }
        Ok(other.sync_blocking()?)
    }

    /// Calls `done` once everything written before this call is on the disk, on another thread, in the order
    /// of the calls. `done` must not wait for anything.
    pub fn sync_then(&self, done: impl FnOnce(io::Result<()>) + Send + 'static) {
        let waiters = self.0.waiters.as_ref().expect("taken by drop alone");
        if let Err(mpsc::SendError(done)) = waiters.send(Box::new(done)) {
            done(Err(io::Error::other("the thread that syncs the cluster store has stopped")));
        }
    }

    /// Waits until everything written before this call is on the disk.
    pub async fn sync(&self) -> io::Result<()> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        self.sync_then(move |result| drop(sender.send(result)));
        receiver.await.unwrap_or_else(|_| Err(io::Error::other("the thread that syncs the cluster store has stopped")))
    }

    /// The same for threads without a runtime.
    pub fn sync_blocking(&self) -> io::Result<()> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.sync_then(move |result| drop(sender.send(result)));
        receiver.recv().unwrap_or_else(|_| Err(io::Error::other("the thread that syncs the cluster store has stopped")))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.waiters = None;
        if let Some(thread) = self.thread.take() {
            // The thread has no lock and waits for nothing but the disk.
            drop(thread.join());
        }
    }
}

/// The thread's side.
struct Disk {
    db: sled::Db,
    file: File,
    /// With an external ext4 journal, a file that nobody writes. Only the sync of such a file is sure to flush the data disk.
    idle_file: Option<File>,
    value_dir: PathBuf,
    state_dir: PathBuf,
    times: Arc<Mutex<SyncTimes>>,
    /// Names of the value files that are on the disk; sled never writes one twice.
    synced: BTreeSet<OsString>,
}

impl Disk {
    fn serve(&mut self, queue: &mpsc::Receiver<Waiter>) {
        let mut fault: Option<String> = None;
        while let Ok(first) = queue.recv() {
            let waiters: Vec<Waiter> = std::iter::once(first).chain(queue.try_iter()).collect();
            if fault.is_none()
                && let Err(error) = self.sync()
            {
                tracing::error!(%error, "the cluster store cannot be made durable");
                fault = Some(error.to_string());
            }
            for done in waiters {
                done(fault.clone().map_or(Ok(()), |fault| Err(io::Error::other(fault))));
            }
        }
        if fault.is_some() || self.file.sync_all().is_err() {
            self.prepare_to_close_on_failed_disk();
        }
    }

    /// sled panics if the sync in its destructor fails, but skips that sync once one of its own writes has failed.
    fn prepare_to_close_on_failed_disk(&self) {
        const PROBE: &str = "probe";
        let written = self.db.insert(PROBE, "").and_then(|_| self.db.remove(PROBE)).and_then(|_| self.db.flush());
        if written.is_ok() && self.file.sync_all().is_err() {
            // Only syncs fail, so the database has to stay open until the process ends.
            std::mem::forget(self.db.clone());
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        let started = Instant::now();
        lock(&self.times).running_since = Some(started);
        reserve::release_if_needed(&self.state_dir);
        // The values first: the log that the flush writes names them.
        let synced = self.sync_values().and_then(|()| Ok(self.db.flush()?)).and_then(|_| self.file.sync_data());
        let synced = synced.and_then(|()| self.idle_file.as_ref().map_or(Ok(()), File::sync_data));
        let mut times = lock(&self.times);
        times.recent.rotate_right(1);
        (times.recent[0], times.running_since) = (started.elapsed(), None);
        synced
    }

    fn sync_values(&mut self) -> io::Result<()> {
        let mut present = BTreeSet::new();
        for entry in fs::read_dir(&self.value_dir)? {
            present.insert(entry?.file_name());
        }
        self.synced.retain(|name| present.contains(name));
        let new: Vec<OsString> = present.difference(&self.synced).cloned().collect();
        for name in &new {
            match File::open(self.value_dir.join(name)) {
                Ok(file) => file.sync_all()?,
                // sled removed it meanwhile: a newer value has its place.
                Err(error) if error.kind() == io::ErrorKind::NotFound => (),
                Err(error) => return Err(error),
            }
        }
        if !new.is_empty() {
            File::open(&self.value_dir)?.sync_all()?;
        }
        self.synced.extend(new);
        Ok(())
    }
}

/// sled syncs neither the files that it makes at first nor their names.
fn sync_new_files(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        File::open(entry?.path())?.sync_all()?;
    }
    File::open(path)?.sync_all()?;
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn syncs_are_answered_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let db = ClusterDb::open(&dir.path().join("cluster.sled")).unwrap();
        let tree = db.tree("t").unwrap();
        let (sender, receiver) = mpsc::channel();
        for i in 0..100_u32 {
            tree.insert(i.to_be_bytes(), vec![0; 10]).unwrap();
            let sender = sender.clone();
            db.sync_then(move |result| sender.send((i, result.is_ok())).unwrap());
        }
        let answers: Vec<(u32, bool)> = receiver.iter().take(100).collect();
        assert_eq!(answers, (0..100).map(|i| (i, true)).collect::<Vec<_>>());
    }

    #[test]
    fn values_that_sled_keeps_as_files_are_read_back() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.sled");
        let large = vec![7_u8; sled_db::SEGMENT_BYTES / 2];
        {
            let db = ClusterDb::open(&path).unwrap();
            db.tree("t").unwrap().insert("large", large.as_slice()).unwrap();
            let (sender, receiver) = mpsc::channel();
            db.sync_then(move |result| sender.send(result).unwrap());
            receiver.recv().unwrap().unwrap();
            assert!(fs::read_dir(path.join("blobs")).unwrap().next().is_some(), "sled stores it otherwise now");
        }
        let db = ClusterDb::open(&path).unwrap();
        assert_eq!(db.tree("t").unwrap().get("large").unwrap().unwrap(), large);
    }

    #[test]
    fn with_an_external_journal_a_sync_depends_on_that_of_the_idle_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.sled");
        let mut disk = Disk {
            db: sled_db::open(&path).unwrap(),
            file: File::open(path.join("db")).unwrap(),
            idle_file: Some(File::open(path.join("conf")).unwrap()),
            value_dir: path.join("blobs"),
            state_dir: dir.path().to_owned(),
            times: Arc::default(),
            synced: BTreeSet::new(),
        };
        disk.sync().unwrap();
        // This file refuses fdatasync.
        disk.idle_file = Some(File::open("/dev/null").unwrap());
        assert_eq!(disk.sync().unwrap_err().kind(), io::ErrorKind::InvalidInput);
    }
}
