//! Stores a brick's change index (PROTOCOL 1) in the append-only file `.brickfs/index/changes`.
//!
//! Like the effect log, it is written under the shard's lock and synced outside of it. So it survives SIGKILL, and a
//! power loss leaves a prefix, which says how far it is complete. Once most of its rows are outdated, another thread
//! copies the index from memory into a new file. What the file lacks costs a full comparison, and is never an error.

mod file;
mod released;
#[cfg(test)]
mod tests;

use super::Replicas as _;
use super::shard::Shard;
use anyhow::Context as _;
use brickfs_common::ids::SetId;
use brickfs_common::replicate::position::Position;
use brickfs_replication::change_index::{Batch, ChangeIndex, Cursor, Limits};
use brickfs_store::fs;
use file::IndexFile;
use std::io;
use std::path::{Path, PathBuf};

/// A rewrite is given up if more batches than this arrive meanwhile.
const MISSED_MAX: usize = 16;

/// The change index of one brick on its disk.
pub struct StoredIndex {
    path: PathBuf,
    file: IndexFile,
    limits: Limits,
    /// The file lacks a batch, so no later one may follow until it is rewritten.
    is_torn: bool,
    is_rewriting: bool,
    /// The batches since the running rewrite began. `None` if it must not finish.
    missed: Option<Vec<Batch>>,
}

impl StoredIndex {
    /// Opens or creates the file. `dot_dir` is the brick's `.brickfs`.
    pub fn open(dot_dir: &Path) -> anyhow::Result<StoredIndex> {
        let dir = dot_dir.join("index");
        let path = dir.join("changes");
        let file = fs::create_dir_all(&dir).and_then(|()| IndexFile::open(&path));
        let file = file.with_context(|| format!("cannot open the change index {}", path.display()))?;
        Ok(StoredIndex { path, file, limits: Limits::default(), is_torn: false, is_rewriting: false, missed: None })
    }

    /// Sets the limits of the index that `load` returns.
    #[cfg(any(test, feature = "simulated"))]
    pub fn with_limits(self, limits: Limits) -> StoredIndex {
        StoredIndex { limits, ..self }
    }

    /// The limits under a value of the option `change-index-mib`.
    pub fn limits(&self, bytes: Option<usize>) -> Limits {
        Limits { bytes: bytes.unwrap_or(self.limits.bytes), ..self.limits }
    }

    /// Reads the index as far as it is intact, and converts that of an earlier release. Call it once, before `store`.
    pub fn load(&mut self, bytes: Option<usize>) -> ChangeIndex {
        let mut index = ChangeIndex::default().with_limits(self.limits(bytes));
        let dir = self.path.with_file_name("");
        let loaded = self.file.read_into(&mut index).and_then(|()| match released::exists(&dir)? {
            true => self.convert(&dir, &mut index),
            false => Ok(()),
        });
        self.note_outcome(loaded);
        index.take_unstored();
        index
    }

    /// The earlier release has run last, so its index replaces this file's.
    fn convert(&mut self, dir: &Path, index: &mut ChangeIndex) -> io::Result<()> {
        *index = ChangeIndex::starting_at(index.floor()).with_limits(index.limits());
        if let Err(error) = released::read_into(dir, index) {
            tracing::warn!(path = %dir.display(), "the change index of an earlier release is ignored: {error:#}");
        }
        let copy = self.begin_rewrite()?;
        self.end_rewrite(fill(copy, |cursor| Some(index.next_batch(index.fed_to(), cursor))))?;
        released::remove(dir)
    }

    fn note_outcome(&mut self, outcome: io::Result<()>) {
        if let Err(error) = outcome
            && !std::mem::replace(&mut self.is_torn, true)
        {
            tracing::warn!(path = %self.path.display(), "the stored change index is incomplete until it is rewritten: {error}");
        }
    }

    /// Appends a batch, without a sync.
    pub fn store(&mut self, batch: Batch) {
        if !self.is_torn {
            let appended = self.file.append(&batch);
            self.note_outcome(appended);
        }
        self.missed.take_if(|missed| missed.len() >= MISSED_MAX);
        if let Some(missed) = &mut self.missed {
            missed.push(batch);
        }
    }

    /// Records that nothing before `floor` is known. It needs no free space, and is durable with the next flush.
    pub fn keep_floor(&mut self, floor: Position) -> anyhow::Result<()> {
        self.missed = None;
        let raised = self.file.raise_floor(floor);
        raised.with_context(|| format!("cannot store the floor of the change index {}", self.path.display()))
    }

    /// Work that makes the stored batches durable.
    pub fn syncer(&self) -> impl FnOnce() + Send + use<> {
        self.file.syncer()
    }

    fn needs_rewrite(&self, index: &ChangeIndex) -> bool {
        !self.is_rewriting && (self.is_torn || self.file.rows() > 2 * (index.len() + self.limits.step_rows))
    }

    fn begin_rewrite(&mut self) -> io::Result<IndexFile> {
        let copy = IndexFile::create(&self.path.with_extension("new"))?;
        (self.is_rewriting, self.missed) = (true, Some(Vec::new()));
        Ok(copy)
    }

    /// Puts the copy in place. It returns the old file, because closing that frees its blocks and may take long.
    fn end_rewrite(&mut self, copy: io::Result<IndexFile>) -> io::Result<IndexFile> {
        let (new, missed) = (self.path.with_extension("new"), self.missed.take());
        self.is_rewriting = false;
        let renamed = copy.and_then(|mut copy| {
            missed.ok_or(io::ErrorKind::Interrupted)?.iter().try_for_each(|batch| copy.append(batch))?;
            fs::rename(&new, &self.path).map(|()| copy)
        });
        let copy = renamed.inspect_err(|_| drop(fs::remove_file(&new)))?;
        self.is_torn = false;
        Ok(std::mem::replace(&mut self.file, copy))
    }
}

/// Copies an index into a new file and syncs that. `next` returns `None` if the brick has been closed.
fn fill(mut copy: IndexFile, mut next: impl FnMut(&mut Cursor) -> Option<Batch>) -> io::Result<IndexFile> {
    let mut cursor = Cursor::default();
    while !cursor.is_done() {
        copy.append(&next(&mut cursor).ok_or(io::ErrorKind::Interrupted)?)?;
    }
    copy.sync().map(|()| copy)
}

/// Stores the new rows after a barrier, and starts a rewrite if one is due. A failed rewrite is repeated at the next one.
pub(super) fn store_at_barrier<S: Shard>(shard: &S, state: &mut S::State, set: SetId) {
    let Some(replica) = state.replica(set) else { return };
    replica.store_index();
    let (process, index) = (replica.process(), &replica.member.journal().index);
    if !replica.stored.needs_rewrite(index) {
        return;
    }
    let (begun_at, Ok(copy)) = (index.fed_to(), replica.stored.begin_rewrite()) else { return };
    shard.run_blocking(move |shard| {
        let copy = fill(copy, |cursor| {
            let mut state = shard.lock();
            let replica = state.replica(set).filter(|it| it.process() == process)?;
            Some(replica.member.journal().index.next_batch(begun_at, cursor))
        });
        let old = shard.lock().replica(set).filter(|it| it.process() == process).map(|it| it.stored.end_rewrite(copy));
        if let Some(Err(error)) = old {
            tracing::debug!(%set, "cannot rewrite the change index: {error}");
        }
    });
}
