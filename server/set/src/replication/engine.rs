//! The replication state of a set's engine, and the engine's methods whose answer depends on the number of replicas.

use super::Replica;
use super::actions::note_at_mark;
use super::capacity::check_xattr;
use super::directory_changes::DirectoryChanges;
use super::disks::DiskWatch;
use super::failure::Failures;
use super::overwrites::overwritten;
use super::pacing::Pacing;
use super::single::PeriodicFlush;
use super::trail::Trail;
use crate::effects::Write;
use crate::{Asker, SetEngine, Stop};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_records::effect::{Effect, Note, Outcome, Place, Stamp, Step};
use brickfs_records::keys::keys_of;
use brickfs_records::meta::Position;
use brickfs_replication::key::{Key, TO_END};
use brickfs_store::Overwriting;
use brickfs_store::files::{DataFile, Flush};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// Most files that one log record names.
const NAMED_AT_ONCE: usize = 8_192;

/// A write that was in progress when the last process died: the file, the offset and the length.
pub type InterruptedWrite = (Gfid, u64, u32);

/// How the changes of a set reach its other replicas and its disks.
#[derive(Default)]
pub struct Replication {
    /// `None` if the set has a single brick.
    pub(super) replica: Option<Box<Replica>>,
    /// The number of effects that this process has applied. A primary's writes do not count, so it tracks names.
    pub(super) applied: u64,
    /// How many of those are on the disk.
    pub(super) flushed: u64,
    /// For how many of them a sync has made the names and attributes durable on all in-sync bricks. `None` before the first,
    /// because an earlier process may have left unsynced changes.
    pub(super) names_synced: Option<u64>,
    directory_changes: DirectoryChanges,
    /// Identifies the last power loss that has affected the brick's state. 0 if there was none.
    loss: u64,
    /// For each other set, the copies of its directories that were made here since it was last flushed.
    pub(super) unflushed_homes: BTreeMap<SetId, u64>,
    pub(super) periodic_flush: PeriodicFlush,
    pub(super) failures: Failures,
    pub(super) disk_watch: DiskWatch,
    pub(super) pacing: Pacing,
    pub(super) unreadable: super::unreadable::State,
}

impl Replication {
    pub(super) fn has_unsynced_names(&self) -> bool {
        self.names_synced != Some(self.applied)
    }

    /// Whether a sync has covered the entries, the attributes and the ancestors of a directory.
    pub(super) fn has_synced_directory(&self, directory: &Gfid) -> bool {
        self.names_synced >= Some(self.directory_changes.last_of(directory))
    }

    /// Notes the success of a sync that began after so many effects.
    pub(super) fn note_names_synced(&mut self, applied: u64) {
        self.names_synced = self.names_synced.max(Some(applied));
    }
}

/// The role of this brick.
impl SetEngine {
    /// Makes a brick that has just been opened one replica of several.
    pub fn start_replica(&mut self, replica: Replica, interrupted_write: Option<InterruptedWrite>) {
        self.replication.replica = Some(Box::new(Replica { interrupted_write, ..replica }));
    }

    pub(super) fn replica(&self) -> Option<&Replica> {
        self.replication.replica.as_deref()
    }

    pub(super) fn replica_mut(&mut self) -> Option<&mut Replica> {
        self.replication.replica.as_deref_mut()
    }

    /// Whether the map names this brick as the primary.
    pub fn is_primary(&self) -> bool {
        self.replica().is_none_or(Replica::is_primary)
    }

    /// Whether its term has begun too, so that operations are decided here.
    pub fn leads(&self) -> bool {
        self.replica().is_none_or(|replica| replica.leads)
    }

    /// Whether another brick can take over. If so, only the lease holder may answer, and state that the next primary
    /// needs has to be in an effect.
    pub fn can_fail_over(&self) -> bool {
        self.replica().is_some()
    }

    /// The epoch since which this replica has been the primary. `None` on a backup, and without replicas.
    pub fn primary_since(&self) -> Option<u64> {
        self.replica().filter(|replica| replica.is_primary()).map(|replica| replica.since_epoch)
    }

    /// For how long no other brick can take over. `None` if this one may not serve now.
    pub fn lease_left(&self) -> Option<Duration> {
        let Some(replica) = self.replica() else { return Some(Duration::MAX) };
        let (lease, now_ms) = (replica.member.lease(), replica.now_ms());
        lease.may_serve(now_ms).then(|| Duration::from_millis(lease.remaining_ms(now_ms)))
    }

    /// The epoch of the set's membership. A single brick stays at 0.
    pub fn epoch(&self) -> u64 {
        self.replica().map_or(0, |replica| replica.member.map().epoch)
    }

    /// The ID and the incarnation of a brick that can be replaced while the volume runs.
    pub fn replaceable_brick(&self) -> Option<(BrickId, u64)> {
        self.replica().map(Replica::disk)
    }

    /// The device on which all of the set's state is, if there is one.
    pub fn only_device(&self) -> Option<u64> {
        self.replica().is_none().then(|| self.store.device())
    }

    /// Whether changes fail with EROFS because too few replicas are in sync.
    pub fn is_read_only_for_long(&self) -> bool {
        self.replica().is_some_and(Replica::is_read_only_for_long)
    }

    /// Whether the set takes changes now.
    pub fn check_available(&self) -> Result<(), Stop> {
        self.check_disk_or(Errno::EROFS)?;
        self.replica().map_or(Ok(()), |replica| replica.admit(&[], true))
    }

    /// Keeps the brick from catching up once it is out of sync, because its node is about to exit.
    pub fn prepare_to_stop(&mut self) {
        self.replica_mut().into_iter().for_each(|replica| replica.is_stopping = true);
    }

    /// Reads the ID of the last power loss from the brick.
    pub fn read_loss(&mut self) -> Result<(), Errno> {
        self.store.loss().map(|loss| self.replication.loss = loss)
    }

    /// The number that replies carry. When it changes, unflushed changes may be lost. `volume reset-set` changes it too.
    pub fn told_loss(&self) -> u64 {
        let reset = self.replica().and_then(|replica| replica.member.map().last_reset);
        self.replication.loss.wrapping_add(reset.map_or(0, |reset| reset.epoch))
    }
}

/// What operations ask while they build a change.
impl SetEngine {
    /// The stamp that the next effect will get.
    pub fn next_stamp(&self, time: Timestamp) -> Stamp {
        let own = || Position { seq: self.position.seq + 1, ..self.position };
        Stamp { position: self.replica().map_or_else(own, |replica| replica.member.next_position()), time }
    }

    /// Whether a change may have `Content::CopyOf`. Backups need the bytes instead.
    pub fn copies_in_place(&self) -> bool {
        self.replica().is_none()
    }

    /// A step that only names an entry, so that a replica which misses the effect has that entry healed (PROTOCOL 17).
    pub fn name_for_heal(&self, place: Place, gfid: Gfid) -> Option<Step> {
        self.replica().map(|_| Step::DropClaim { place, gfid: gfid.0 })
    }

    /// Refuses an extended attribute that the file system of another replica cannot store.
    pub fn check_xattr_fits(&mut self, gfid: &Gfid, xattr: (&[u8], &[u8])) -> Result<(), Errno> {
        let Some(replica) = &self.replication.replica else { return Ok(()) };
        check_xattr(&mut *self.store, replica.member.limits_of_others(), gfid, xattr)
    }

    /// Whether the log on the disk names all files whose old data these keys overwrite, and the checksum ledger has its
    /// intents for them. If not, the next `flush::name_overwritten` adds them.
    pub fn may_write_over(&mut self, keys: &[Key]) -> bool {
        let (Some(replica), mut may) = (&mut self.replication.replica, true) else { return true };
        for key in keys {
            let Key::Data { gfid, start, end } = *key else { continue };
            // A deletion has the data key of a truncation, but needs no intent.
            let has_entry = || keys.iter().any(|key| matches!(key, Key::Entry { .. }));
            let may_delete = (start, end) == (0, TO_END) && (has_entry() || self.store.is_orphan(&gfid));
            if !may_delete && !self.store.checksums().ask_to_change(&gfid, start..end) {
                replica.overwrites.ask(gfid);
                may = false;
            }
        }
        for (gfid, range) in overwritten(keys) {
            may &= self.may_overwrite_range(gfid, &range);
        }
        may
    }

    /// Counts a change that the fsync of any object may depend on.
    pub fn count_unflushed(&mut self) {
        self.count_applied(&[]);
    }

    /// Counts an effect with these steps.
    pub(crate) fn count_applied(&mut self, steps: &[Step]) {
        self.replication.applied += 1;
        self.replication.directory_changes.note(self.replication.applied, steps);
    }
}

/// The way of an effect through the log and to the backups.
impl SetEngine {
    /// Gives an effect its position and writes its record.
    pub(crate) fn append_in_order(&mut self, mut effect: Effect) -> Result<Effect, Stop> {
        match self.replica_mut() {
            Some(replica) => replica.order(&mut effect)?,
            None => effect.position = self.next_stamp(effect.time).position,
        }
        self.position = effect.position;
        let appended = self.write_ahead(&effect);
        self.replication.failures.log = appended.err().filter(|error| error.is_of_disk());
        appended.map_err(|error| self.disk_failed("its effect log", error))?;
        Ok(effect)
    }

    /// Notes that a record of the primary is in the log.
    pub(crate) fn note_position(&mut self, position: Position) {
        self.replication.failures.log = None;
        self.position = self.position.max(position);
    }

    /// Sends an applied effect to the backups. A write comes with the file's new modification time and the data.
    pub(crate) fn replicate(&mut self, effect: &Effect, write: Option<(Timestamp, &Bytes)>) -> Result<(), Stop> {
        let (mtime, data) = write.unzip();
        if let Some(ordered) = self.replica().and_then(|replica| replica.ordered.as_ref()) {
            super::patches::date(self, ordered);
        }
        let sent = self.replica_mut().map_or(Ok(()), |replica| replica.commit(effect, mtime, data));
        sent.map_err(|error| self.leave_half_done(error))
    }

    /// Sends an applied write to the backups.
    pub(crate) fn replicate_write(&mut self, effect: &Effect, file: &dyn DataFile, data: &Bytes) -> Result<(), Stop> {
        let Some(replica) = self.replica_mut() else { return Ok(()) };
        replica.has_written = true;
        let mtime = file.mtime().map_err(|error| self.leave_half_done(error))?;
        self.replicate(effect, Some((mtime, data)))
    }

    /// Sends the backups data that is on this brick already, as an effect that no client has asked for.
    pub(super) fn replicate_written(&mut self, time: Timestamp, write: Write<'_>) -> Result<(), Stop> {
        let mtime = self.store.open_file(&write.gfid)?.mtime()?;
        let rows = crate::coding::keeping_capability(self.store(), &write.gfid, mtime)?;
        let effect = self.log(None, time, [write.step()].into_iter().chain(rows).collect(), Outcome::default())?;
        for step in &effect.steps[1..] {
            self.store.apply(step, &effect.stamp()).map_err(|error| self.leave_half_done(error))?;
        }
        self.count_unflushed();
        self.replicate(&effect, Some((mtime, write.data)))
    }

    /// Keeps the replicas equal after a failed write has left `part` here, and returns the answer. If the disk is only
    /// full, the backups get as much as this brick took.
    pub(crate) fn end_short_write(&mut self, time: Timestamp, part: Write<'_>, error: Errno) -> Stop {
        let are_equal = self.replica().is_none() || (!error.is_of_disk() && self.replicate_written(time, part).is_ok());
        if are_equal { error.into() } else { self.leave_half_done(error) }
    }

    /// The modification time that a backup gives a file after a write, which may have overtaken others.
    pub(crate) fn mtime_after(&mut self, gfid: Gfid, position: Position, mtime: Timestamp) -> Timestamp {
        self.replica_mut().map_or(mtime, |replica| replica.written.mtime_after(gfid, position, mtime))
    }

    /// Logs that the last effect of this request did not happen.
    pub fn log_aborted(&mut self, asker: Option<Asker>, time: Timestamp) {
        let outcome = Outcome { aborted: true, ..Outcome::default() };
        let logged = match self.replica() {
            None => self.log(asker, time, Vec::new(), outcome).map(drop),
            // No backup has heard of it, and its position is not used again.
            Some(_) => {
                let (client, request) = asker.map_or(([0; 16], 0), |asker| (asker.client.0, asker.request));
                let (position, steps) = (self.position, vec![Step::Note(Note::Void(Some(vec![self.position])))]);
                self.store.append(&Effect { position, time, client, request, steps, outcome }).map_err(Stop::from)
            }
        };
        if let Err(error) = logged {
            tracing::error!(set = %self.id, "the effect log cannot be written: {error}");
        }
    }

    /// The records with which a rotated log has to begin.
    pub(crate) fn kept_records(&mut self) -> Vec<Effect> {
        let last = self.position;
        self.replica_mut().map(|replica| replica.records_to_keep(last)).unwrap_or_default()
    }

    /// The work that makes those records durable.
    pub fn kept_records_flusher(&mut self) -> Option<Box<dyn FnOnce() + Send>> {
        let (sync_index, flush_head) = (self.replica()?.stored.syncer(), self.store.log_head_flusher()?);
        Some(Box::new(move || {
            flush_head();
            sync_index();
        }))
    }
}

/// The keys that a log record is about to change. A new file counts with all its data, see `Trail::cover_young`.
fn changed_by(record: &Effect) -> Vec<Key> {
    let mut keys = keys_of(record);
    for step in &record.steps {
        match step {
            Step::Note(Note::Healed(healed)) => {
                for key in healed {
                    keys.push(key.clone());
                    // An interrupted heal of data can leave the file with other attributes.
                    if let Key::Data { gfid, .. } = *key {
                        keys.push(Key::Object { gfid });
                    }
                }
            }
            Step::Make { object, .. } if object.kind == Kind::File => {
                keys.push(Key::Data { gfid: Gfid(object.gfid), start: 0, end: TO_END });
            }
            _ => {}
        }
    }
    keys
}

/// What a replica stores before a change, so that it knows after a power loss what is in doubt (PROTOCOL 19): the keys in
/// its `trail`, and for the ctime scan the overwritten files in its log (`overwrites`).
impl SetEngine {
    fn trail(&mut self) -> Option<&mut Trail> {
        self.replica_mut()?.trail.as_mut()
    }

    /// Adds a record's keys to the trail, and then the record to the log, from which a restart may redo it.
    pub(crate) fn write_ahead(&mut self, record: &Effect) -> Result<(), Errno> {
        if let Some(trail) = self.trail() {
            trail.record(record.position, changed_by(record))?;
        }
        self.store.append(record)
    }

    /// Whether a power loss would leave a range in doubt, or it has no old data. If not, the next naming sees to that.
    fn may_overwrite_range(&mut self, gfid: Gfid, range: &Range<u64>) -> bool {
        let Some(replica) = &mut self.replication.replica else { return true };
        let (is_named, barrier) = (replica.overwrites.write_over(&gfid), replica.last_barrier().1);
        let is_covered = replica.trail.as_mut().is_none_or(|trail| trail.covers(gfid, range));
        if is_named && is_covered {
            return true;
        }
        let mut lacking = replica.trail.as_mut().filter(|_| !is_covered);
        match self.store.overwriting(&gfid, range.start, barrier) {
            Overwriting::Nothing => true,
            Overwriting::Young if lacking.as_mut().is_none_or(|trail| trail.cover_young(gfid, range)) => {
                is_named || replica.overwrites.write_over_young(gfid)
            }
            Overwriting::Young | Overwriting::Old => {
                lacking.into_iter().for_each(|trail| trail.ask(gfid, range));
                replica.overwrites.ask(gfid);
                false
            }
        }
    }

    /// Work that makes the log durable, and the regions that the trail was asked for. `end_naming_flush` follows it.
    pub(super) fn naming_flusher(&mut self) -> Flush {
        let now_ms = self.replica().map_or(0, |replica| replica.now_ms());
        match self.trail().is_some_and(|trail| trail.begin_commit(now_ms)) {
            true => self.store.syncer(&[]),
            false => self.store.log_flusher(),
        }
    }

    pub(super) fn end_naming_flush(&mut self) {
        let now_ms = self.replica().map_or(0, |replica| replica.now_ms());
        self.trail().into_iter().for_each(|trail| trail.end_commit(now_ms));
    }

    /// Names what an effect of a former primary overwrites. It cannot wait, so one flush covers the following ones too.
    pub(super) fn name_adopted(&mut self, keys: &[Key]) -> Result<(), Errno> {
        let following = self.replica().map(|replica| replica.adopted_next()).unwrap_or_default();
        let mut files = BTreeSet::new();
        for (gfid, range) in overwritten(keys).chain(following) {
            self.trail().into_iter().for_each(|trail| trail.ask(gfid, &range));
            files.insert(gfid);
        }
        for some in files.iter().map(|gfid| gfid.0).collect::<Vec<_>>().chunks(NAMED_AT_ONCE) {
            note_at_mark(self, Note::Overwritten { files: some.to_vec(), is_all: false })?;
        }
        self.naming_flusher()()?;
        self.end_naming_flush();
        self.replica_mut().into_iter().for_each(|replica| replica.overwrites.named_at_once(&files));
        Ok(())
    }

    /// Work that flushes the brick for a barrier, and then shortens the trail.
    pub(super) fn barrier_flusher(&mut self) -> Flush {
        let (flush, has_failed) = (self.store.flusher(), self.has_failed());
        let Some(replica) = self.replication.replica.as_mut().filter(|_| !has_failed) else { return flush };
        let (sure, is_healed) = (replica.flushed_for_sure(), !replica.is_to_be_made_good());
        let Some(trail) = &mut replica.trail else { return flush };
        let shorten = trail.begin_barrier(sure, is_healed, self.store.syncer(&[]));
        Box::new(move || flush().and_then(|()| shorten()))
    }
}
