//! The applied state of a member. Each batch of entries is applied in memory. Once the log and its commit index are synced,
//! the batch is published, added to the copy outside the store (`state_copy`), and answered.
//!
//! A *checkpoint* writes the whole state, first to sled and then to `cluster.json`. A small state gets one for each batch, a
//! large one after a number of entries in proportion to its size. Opening replays the committed entries behind it. Release
//! 0.5.0 replays them too, but takes a `cluster.json` that is newer than the checkpoint for a sign of a damaged store.
//!
//! Tree `machine`: `state` (cluster state, last applied entry and membership in one value) and
//! `done/<index>` (a remembered command) are the checkpoint. Tree `snapshot`: `meta` and `data`. An installed snapshot is
//! stored before the state that it makes; opening finishes an installation that a crash cut short.

use crate::manager::cluster_db::ClusterDb;
use crate::manager::raft::applied::Applied;
use crate::manager::raft::log_store::{LogStore, io_error};
use crate::manager::raft::memory::{Clock, Done, Memory};
use crate::manager::raft::types::{Change, Entry, LogId, Outcome, Snapshot, SnapshotMeta, StoredMembership, Types};
use crate::manager::state_copy::StateCopy;
use anyhow::Context as _;
use brickfs_cluster::state::ClusterState;
use futures::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::sync::watch;

const STATE_KEY: &str = "state";
const DONE_PREFIX: &[u8] = b"done/";
const META_KEY: &str = "meta";
const DATA_KEY: &str = "data";
/// sled rewrites a page of up to 16 neighbouring keys when a few of them have changed. This many empty keys between `done/`
/// and `state` keep the state out of the pages of the remembered commands.
const SPACER_KEYS: u8 = 32;
/// Up to this size, `cluster.json` follows every change.
const SMALL_STATE_BYTES: usize = 128 << 10;
/// Each entry pays for this much of the next checkpoint of a large state. Less would make the replay at a start longer.
const BYTES_PER_ENTRY: usize = 4 << 10;

/// What watchers of the state see: none until the cluster was founded or this node has heard of it.
pub type Published = Option<Arc<ClusterState>>;

/// The stored form of `Applied`; `done` is used in snapshots alone.
#[derive(Serialize)]
struct ImageRef<'a> {
    state: Option<&'a ClusterState>,
    last: Option<LogId>,
    membership: &'a StoredMembership,
    clock: Clock,
    done: Vec<&'a Done>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Image {
    /// This makes the key required.
    #[serde(deserialize_with = "Option::deserialize")]
    state: Option<Box<ClusterState>>,
    last: Option<LogId>,
    membership: StoredMembership,
    /// Not in what a release wrote that remembered a number of commands.
    #[serde(default)]
    clock: Clock,
    done: Vec<Done>,
}

/// The applied state and where it is kept.
pub struct StateMachine {
    applied: Applied,
    disk: MachineDisk,
    published: watch::Sender<Published>,
    json_path: PathBuf,
    /// While a lost log is replayed: states of fewer commands than this are history, and are not published.
    floor: u64,
    checkpoint: Checkpoint,
    /// None while the copy lacks a change, so that only a checkpoint can bring it up to date.
    copy: Option<StateCopy>,
}

/// What the tree `machine` holds.
struct Checkpoint {
    bytes: usize,
    /// The index of its newest remembered command.
    last_done: Option<u64>,
    entries_since: usize,
}

impl Checkpoint {
    fn of(applied: &Applied, bytes: usize) -> Checkpoint {
        Checkpoint { bytes, last_done: applied.memory.last_index(), entries_since: 0 }
    }

    fn is_due(&self) -> bool {
        self.bytes <= SMALL_STATE_BYTES || self.entries_since * BYTES_PER_ENTRY >= self.bytes
    }
}

/// Whether those who read only the checkpoint must see a change. A mount finds the other nodes and the revoked certificates
/// in `cluster.json` while `brickd` is down, and an older release must see that the cluster version is too high for it.
fn is_urgent(old: &Published, new: &Published) -> bool {
    let (Some(old), Some(new)) = (old, new) else { return true };
    old.cluster_version != new.cluster_version || old.nodes != new.nodes || old.revoked != new.revoked
}

/// A state as it was when a snapshot was asked for.
pub struct SnapshotBuilder {
    applied: Applied,
    disk: MachineDisk,
}

#[derive(Clone)]
struct MachineDisk {
    db: ClusterDb,
    machine: sled::Tree,
    snapshot: sled::Tree,
    /// Held while the stored snapshot is compared and replaced.
    replacing: Arc<Mutex<()>>,
}

impl StateMachine {
    /// Opens the applied state, and brings the checkpoint and `cluster.json` up to it.
    pub fn open(db: &ClusterDb, json_path: PathBuf) -> anyhow::Result<StateMachine> {
        let disk = MachineDisk::open(db)?;
        let read = disk.read().with_context(|| format!("the cluster state in {}", db.path().display()));
        let (mut applied, mut checkpoint) = read?;
        disk.add_spacers()?;
        if checkpoint.entries_since > 0 {
            checkpoint = disk.write_changes(&mut applied, &checkpoint)?;
            db.sync_blocking()?;
        }
        let copy = applied.state.as_ref().map(|state| StateCopy::write(&json_path, state)).transpose()?;
        let published = watch::Sender::new(applied.state.clone());
        Ok(StateMachine { applied, disk, published, json_path, floor: 0, checkpoint, copy })
    }

    /// Publishes a saved state until the log has been replayed that far.
    pub fn publish_saved(&mut self, saved: Arc<ClusterState>) {
        self.floor = saved.applied;
        self.published.send_replace(Some(saved));
    }

    /// The state in a store, without starting anything.
    pub fn stored_state(db: &ClusterDb) -> anyhow::Result<Published> {
        Ok(MachineDisk::open(db)?.read()?.0.state)
    }

    /// Replaces what is stored. It is durable after the next sync.
    pub fn store(db: &ClusterDb, applied: &Applied) -> anyhow::Result<()> {
        MachineDisk::open(db)?.write_all(applied).map(drop)
    }

    /// Follows the state.
    pub fn watch(&self) -> watch::Receiver<Published> {
        self.published.subscribe()
    }

    /// Whether the state is older than the saved one that is published.
    fn is_history(&self) -> bool {
        self.applied.state.as_ref().map_or(self.floor > 0, |state| state.applied < self.floor)
    }

    /// Applies entries, and returns their outcomes once they are durable and published.
    pub(super) async fn apply_batch(
        &mut self,
        entries: impl IntoIterator<Item = Entry> + Send,
    ) -> io::Result<Vec<Outcome>> {
        let (before, mut lines) = (self.applied.state.clone(), Vec::new());
        // In place, for what is remembered is much to copy. An error below ends the member, so nobody sees what is not
        // on the disk.
        let outcomes: Result<_, _> = entries.into_iter().map(|entry| self.apply_one(entry, &mut lines)).collect();
        let outcomes = outcomes.map_err(io_error)?;
        let is_copy_behind = self.copy.is_none() && !self.is_history();
        let is_checkpoint = self.checkpoint.is_due() || is_copy_behind || is_urgent(&before, &self.applied.state);
        if is_checkpoint {
            self.checkpoint = self.disk.write_changes(&mut self.applied, &self.checkpoint).map_err(io_error)?;
        }
        // Also without a checkpoint: openraft has saved the commit index, up to which the next start replays the log.
        self.disk.db.sync().await?;
        self.publish((!is_checkpoint).then_some(lines)).await;
        Ok(outcomes)
    }

    /// Applies an entry. If it is a command that changes the state, it is added to `lines` for the copy.
    fn apply_one(&mut self, entry: Entry, lines: &mut Vec<u8>) -> serde_json::Result<Outcome> {
        let number = |applied: &Applied| applied.state.as_ref().map(|state| state.applied);
        let (length, before) = (lines.len(), number(&self.applied));
        if let EntryPayload::Normal(Change::Run(proposal)) = &entry.payload {
            serde_json::to_writer(&mut *lines, &proposal.command)?;
            lines.push(b'\n');
        }
        let outcome = self.applied.apply(entry);
        if number(&self.applied) == before {
            lines.truncate(length);
        }
        self.checkpoint.entries_since += 1;
        Ok(outcome)
    }

    /// Shows a state that is on the disk, and copies it: whole after a checkpoint, and else as the commands in `lines`.
    async fn publish(&mut self, lines: Option<Vec<u8>>) {
        let Some(state) = self.applied.state.clone().filter(|_| !self.is_history()) else { return };
        let is_new = self.published.borrow().as_ref() != Some(&state);
        if is_new {
            self.published.send_replace(Some(state.clone()));
        }
        if lines.as_ref().is_some_and(Vec::is_empty) {
            return;
        }
        let (path, copy) = (self.json_path.clone(), self.copy.take());
        let write = move || match copy.zip(lines) {
            Some((copy, lines)) => copy.append(&lines),
            None => StateCopy::write(&path, &state),
        };
        let written = tokio::task::spawn_blocking(write).await;
        // The store has it: a copy that cannot be written is a fault to look at, not a failed command.
        if let Err(error) = written.map_err(anyhow::Error::from).flatten().map(|copy| self.copy = Some(copy)) {
            tracing::error!(
                error = format!("{error:#}"),
                "cannot update cluster.json, the readable copy of the cluster state"
            );
        }
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied.last, self.applied.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;
        let outcomes = self.apply_batch(entries).await?;
        for (responder, outcome) in responders.into_iter().zip(outcomes) {
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { applied: self.applied.clone(), disk: self.disk.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Vec<u8>) -> io::Result<()> {
        let next = read_image(&data).context("the snapshot from the leader").map_err(io_error)?;
        self.disk.put_snapshot(meta, &data).map_err(io_error)?;
        // On the disk before the state, so that a crash between them is seen at the next start.
        self.disk.db.sync().await?;
        self.checkpoint = self.disk.write_all(&next).map_err(io_error)?;
        self.disk.db.sync().await?;
        self.applied = next;
        self.publish(None).await;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let stored = self.disk.stored_snapshot().map_err(io_error)?;
        Ok(stored.map(|(meta, data)| Snapshot { meta, snapshot: data }))
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let applied = &self.applied;
        let data = image_of(applied, applied.memory.iter().collect()).map_err(io_error)?;
        let meta = SnapshotMeta { last_log_id: applied.last, last_membership: applied.membership.clone() };
        self.disk.put_snapshot(&meta, &data).map_err(io_error)?;
        self.disk.db.sync().await?;
        Ok(Snapshot { meta, snapshot: data })
    }
}

impl MachineDisk {
    fn open(db: &ClusterDb) -> anyhow::Result<MachineDisk> {
        let (machine, snapshot) = (db.tree("machine")?, db.tree("snapshot")?);
        Ok(MachineDisk { db: db.clone(), machine, snapshot, replacing: Arc::default() })
    }

    /// What was applied, and the checkpoint that it follows. It writes nothing, so that a full disk is not taken for damage.
    fn read(&self) -> anyhow::Result<(Applied, Checkpoint)> {
        let (mut applied, mut checkpoint) = self.read_checkpoint()?;
        for entry in LogStore::committed_after(&self.db, applied.last)? {
            applied.apply(entry);
            checkpoint.entries_since += 1;
        }
        Ok((applied, checkpoint))
    }

    fn add_spacers(&self) -> sled::Result<()> {
        for key in (0..SPACER_KEYS).map(|number| format!("spacer/{number:02}")) {
            if !self.machine.contains_key(&key)? {
                self.machine.insert(key, "")?;
            }
        }
        Ok(())
    }

    /// The checkpoint, brought up to the snapshot if that is newer.
    fn read_checkpoint(&self) -> anyhow::Result<(Applied, Checkpoint)> {
        let image = self.machine.get(STATE_KEY)?;
        let mut applied = match &image {
            Some(value) => read_image(value).context("the applied state does not decode")?,
            None => Applied::default(),
        };
        let mut remembered = Vec::new();
        for item in self.machine.scan_prefix(DONE_PREFIX) {
            let (key, value) = item?;
            let done: Done = serde_json::from_slice(&value).with_context(|| format!("{key:?} does not decode"))?;
            remembered.push(done);
        }
        applied.memory = Memory::of(applied.memory.clock(), remembered);
        let stored = self.stored_snapshot().context("the snapshot does not decode")?;
        if let Some((_, data)) = stored.filter(|(meta, _)| meta.last_log_id > applied.last) {
            let next = read_image(&data).context("the snapshot does not decode")?;
            // Nothing of the checkpoint stays.
            let forgotten = applied.memory.iter().map(|done| done.index).collect();
            return Ok((Applied { forgotten, ..next }, Checkpoint { bytes: 0, last_done: None, entries_since: 1 }));
        }
        let checkpoint = Checkpoint::of(&applied, image.map_or(0, |image| image.len()));
        Ok((applied, checkpoint))
    }

    /// Stores the checkpoint that follows `stored`.
    fn write_changes(&self, next: &mut Applied, stored: &Checkpoint) -> anyhow::Result<Checkpoint> {
        let mut batch = sled::Batch::default();
        std::mem::take(&mut next.forgotten).into_iter().for_each(|index| batch.remove(done_key(index)));
        self.write(batch, next, stored.last_done)
    }

    /// Replaces all that is stored.
    fn write_all(&self, next: &Applied) -> anyhow::Result<Checkpoint> {
        let mut batch = sled::Batch::default();
        for key in self.machine.scan_prefix(DONE_PREFIX).keys() {
            batch.remove(key?);
        }
        self.write(batch, next, None)
    }

    /// Adds the state and the commands after index `last_done` to a batch, and writes it.
    fn write(&self, mut batch: sled::Batch, next: &Applied, last_done: Option<u64>) -> anyhow::Result<Checkpoint> {
        let image = image_of(next, Vec::new())?;
        let checkpoint = Checkpoint::of(next, image.len());
        batch.insert(STATE_KEY, image);
        for done in next.memory.iter().rev().take_while(|done| Some(done.index) > last_done) {
            batch.insert(done_key(done.index), serde_json::to_vec(done)?);
        }
        self.machine.apply_batch(batch)?;
        Ok(checkpoint)
    }

    fn stored_snapshot(&self) -> anyhow::Result<Option<(SnapshotMeta, Vec<u8>)>> {
        let (Some(meta), Some(data)) = (self.snapshot.get(META_KEY)?, self.snapshot.get(DATA_KEY)?) else {
            return Ok(None);
        };
        Ok(Some((serde_json::from_slice(&meta)?, data.to_vec())))
    }

    /// Stores a snapshot unless a newer one is there: one may be installed while another is built.
    fn put_snapshot(&self, meta: &SnapshotMeta, data: &[u8]) -> anyhow::Result<()> {
        let _replacing = self.replacing.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(stored) = self.snapshot.get(META_KEY)? {
            let stored: SnapshotMeta = serde_json::from_slice(&stored)?;
            if stored.last_log_id > meta.last_log_id {
                return Ok(());
            }
        }
        let mut batch = sled::Batch::default();
        batch.insert(META_KEY, serde_json::to_vec(meta)?);
        batch.insert(DATA_KEY, data);
        self.snapshot.apply_batch(batch)?;
        Ok(())
    }
}

fn done_key(index: u64) -> Vec<u8> {
    [DONE_PREFIX, &index.to_be_bytes()].concat()
}

fn image_of(applied: &Applied, done: Vec<&Done>) -> anyhow::Result<Vec<u8>> {
    let (state, membership, clock) = (applied.state.as_deref(), &applied.membership, applied.memory.clock());
    Ok(serde_json::to_vec(&ImageRef { state, last: applied.last, membership, clock, done })?)
}

fn read_image(data: &[u8]) -> anyhow::Result<Applied> {
    let image: Image = serde_json::from_slice(data)?;
    let state = image.state.map(|state| Arc::new(*state));
    Ok(Applied {
        state,
        last: image.last,
        membership: image.membership,
        memory: Memory::of(image.clock, image.done),
        forgotten: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::raft::memory::{REMEMBERED_MIN, REMEMBERED_MS};
    use crate::manager::raft::types::Proposal;
    use brickfs_cluster::command::Command;
    use brickfs_common::ids::{ClusterId, NodeId};
    use openraft::testing::log_id;

    /// As the release before clients wrote it.
    const STATE_V2: &str = include_str!("../../../../cluster/src/golden_state_v2.json");

    fn entry(index: u64, change: Change) -> Entry {
        let log_id = log_id::<Types>(1, NodeId::from(1), index);
        Entry { log_id, payload: EntryPayload::Normal(change) }
    }

    fn command(index: u64, time_ms: u64) -> Entry {
        let command = Command::DropEnded { now_ms: 0 };
        entry(index, Change::Run(Proposal { id: u128::from(index).to_be_bytes(), command, time_ms }))
    }

    #[tokio::test]
    async fn what_is_forgotten_is_forgotten_on_the_disk_and_the_rest_is_there_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let open = || {
            let db = ClusterDb::open(&dir.path().join("db")).unwrap();
            StateMachine::open(&db, dir.path().join("cluster.json")).unwrap()
        };
        let mut machine = open();
        let state = ClusterState::of_one_node(ClusterId([9; 16]), NodeId::from(1), "node-1");
        let many = REMEMBERED_MIN as u64 + 3;
        let first = (2..2 + many).map(|index| command(index, 5));
        machine.apply_batch([entry(1, Change::Found(Box::new(state)))].into_iter().chain(first)).await.unwrap();
        let second = [command(2 + many, 5), command(3 + many, 5 + REMEMBERED_MS), command(4 + many, 6 + REMEMBERED_MS)];
        machine.apply_batch(second).await.unwrap();
        let applied = machine.applied.clone();
        assert_eq!(applied.memory.iter().next().map(|done| done.index), Some(7), "the first five are forgotten");
        drop(machine);
        assert_eq!(open().applied, applied);
        let mut machine = open();
        let data = machine.get_snapshot_builder().await.build_snapshot().await.unwrap().snapshot;
        assert_eq!(read_image(&data).unwrap(), applied);
    }

    #[test]
    fn states_of_the_release_before_are_read_from_the_store_and_the_log() {
        let membership = serde_json::to_string(&StoredMembership::default()).unwrap();
        let image = format!(r#"{{"state":{STATE_V2},"last":null,"membership":{membership},"done":[]}}"#);
        let state = read_image(image.as_bytes()).unwrap().state.unwrap();
        assert_eq!((state.version, state.clients.len()), (brickfs_cluster::state::STATE_VERSION, 1));
        let Change::Found(found) = serde_json::from_str(&format!(r#"{{"found":{STATE_V2}}}"#)).unwrap() else {
            panic!("another change");
        };
        assert_eq!(*found, *state);
        assert!(read_image(image.replacen(&format!(r#""state":{STATE_V2},"#), "", 1).as_bytes()).is_err());
        let newer = image.replacen("\"version\": 2", "\"version\": 9", 1);
        let error = format!("{:#}", read_image(newer.as_bytes()).err().unwrap());
        assert!(error.contains("state version 9, this brickd reads versions 1 to"), "{error}");
    }
}
