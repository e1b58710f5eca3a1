//! Decides which reads go to a backup, and whether its reply counts (`docs/internals/leases.md`).
//!
//! ```text
//! choose_backup ─▶ renew a lapsed term ─▶ begin_backup_read ─▶ Terms::mark ─▶ the backup ─▶ finish_backup_read
//! ```
//!
//! If any step gives `None`, the read goes to the primary.

use super::own_changes::Subject;
use super::{Cache, LeaseId};
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, NodeId, SetId};
use brickfs_common::leases::BACKUP_PATIENCE;
use brickfs_common::leases::{FileVersion, TERM};
use brickfs_common::replicate::position::Position;
use brickfs_common::volume_spec::has_replica_reads;
use bytes::Bytes;
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// A backup that has taken longer gets no reads for this time.
const SILENT_PAUSE: Duration = Duration::from_secs(30);

/// A read between `Cache::begin_backup_read` and `Cache::finish_backup_read`.
pub struct BackupRead {
    node: NodeId,
    file: ObjectRef,
    offset: u64,
    size: u32,
    file_size: u64,
    mtime: Timestamp,
    lease: LeaseId,
    /// When it began, by the logical clock and by the real one.
    clock: u64,
    sent: Instant,
}

impl BackupRead {
    /// The file's set.
    pub fn set(&self) -> SetId {
        self.file.home
    }

    /// The request. Take the set's mark only after the read has begun, or it could be older than the lease.
    pub fn request(&self, mark: Position) -> (Fop, FileVersion) {
        let read = Fop::Read { object: self.file, offset: self.offset, size: self.size, wants_descriptor: false };
        (read, FileVersion { mark, size: self.file_size, mtime: self.mtime })
    }
}

impl Cache {
    /// The node of the backup that should serve a leased file. A replica on the mount's `own` node comes first. All other
    /// mounts choose the same replica for a file, so that only one server caches it.
    pub fn choose_backup(&self, map: &VolumeMap, own: Option<NodeId>, file: Gfid, now: Instant) -> Option<NodeId> {
        let (object, lease) = self.settled(file, now)?;
        let set = map.sets.get(usize::from(lease.set.0))?;
        let in_sync =
            set.members.iter().filter(|it| set.in_sync.contains(&it.brick) && !set.held.contains_key(&it.brick));
        let chosen =
            in_sync.max_by_key(|it| (Some(it.node) == own, xxh3_64_with_seed(&file.0, xxh3_64(&it.brick.0))))?;
        let is_avoided = object.refused_at.is_some_and(|at| now < at + TERM)
            || self.silent_backups.get(&(set.id, chosen.node)).is_some_and(|until| now < *until);
        (chosen.brick != set.primary && !is_avoided && has_replica_reads(&map.options)).then_some(chosen.node)
    }

    /// Begins a read if the file's attributes are current. The read takes effect at this moment.
    pub fn begin_backup_read(
        &mut self,
        node: NodeId,
        gfid: Gfid,
        (offset, size): (u64, u32),
        now: Instant,
    ) -> Option<BackupRead> {
        let clock = self.changes.tick();
        let (object, held) = self.settled(gfid, now)?;
        let attr = object.leased_attr().filter(|_| object.is_below_mark && self.is_running(held.set, now))?;
        let (file, lease) = (ObjectRef { gfid, home: held.set }, LeaseId(held.received));
        Some(BackupRead { node, file, offset, size, file_size: attr.size, mtime: attr.mtime, lease, clock, sent: now })
    }

    /// The data of a backup's reply, unless the file has changed meanwhile. No error of a backup reaches a program.
    pub fn finish_backup_read(&mut self, read: BackupRead, reply: FopReply, now: Instant) -> Option<Bytes> {
        let (gfid, length) = (read.file.gfid, read.file_size.saturating_sub(read.offset).min(read.size.into()));
        if now >= read.sent + BACKUP_PATIENCE {
            self.silent_backups.retain(|_, until| now < *until);
            self.silent_backups.insert((read.set(), read.node), now + SILENT_PAUSE);
        }
        let is_unchanged = self.lease_of(gfid, now) == Some(read.lease)
            && self.changes.is_quiet_since(Subject::Object(gfid), read.clock);
        match reply.result {
            Ok(Answer::Data(data)) if data.len() as u64 == length => is_unchanged.then_some(data),
            _ => {
                self.objects.update(gfid, |object| object.refused_at = Some(now));
                None
            }
        }
    }
}
