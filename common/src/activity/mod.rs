//! Reports on what mounts are doing, for `brickctl volume clients`, `locks`, `profile` and `top`. Each node reports on the
//! requests that it serves, and the node that was asked merges the reports. Unknown fields are ignored, so that later
//! releases can add some.

pub mod operations;

use crate::ids::{BrickId, ClientId, Gfid, SetId};
use crate::writeback::Failures;
use operations::OperationStats;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Most mounts that a report lists.
pub const MOUNTS_MAX: usize = 4_096;
/// Most locks that a report lists.
pub const LOCKS_MAX: usize = 1_000;
/// Most busy files that a report lists.
pub const FILES_MAX: usize = 100;
/// In a ranking, an operation weighs as much as this many bytes.
const OPERATION_BYTES: u64 = 4_096;

/// What a mount says about itself in its handshake. Nothing is decided by it. Older releases say nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The host name of its machine.
    pub host: Option<String>,
    /// The process that serves the mount there.
    pub pid: Option<u32>,
    /// The release of that program.
    pub version: Option<String>,
}

/// The part of a report that is asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum View {
    /// The mounts.
    Clients,
    /// The mounts and the locks.
    Locks,
    /// The operations of each brick.
    Profile,
    /// The mounts and the busiest files.
    Top,
}

/// Operations and bytes: totals, or rates per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Traffic {
    /// Requests of all kinds.
    pub operations: u64,
    /// File data that was read.
    pub read_bytes: u64,
    /// File data that was written.
    pub written_bytes: u64,
}

impl Traffic {
    /// The measure by which mounts and files are ranked.
    pub fn weight(&self) -> u64 {
        self.operations.saturating_mul(OPERATION_BYTES).saturating_add(self.read_bytes + self.written_bytes)
    }
}

impl std::ops::AddAssign for Traffic {
    fn add_assign(&mut self, other: Traffic) {
        self.operations += other.operations;
        self.read_bytes += other.read_bytes;
        self.written_bytes += other.written_bytes;
    }
}

/// The cache leases of one mount or of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LeaseCounts {
    /// Leases that are held now.
    pub held: u64,
    /// Leases that were granted.
    pub granted: u64,
    /// Leases that were recalled.
    pub recalled: u64,
    /// Recalls that the holder did not acknowledge before its term ended.
    pub timed_out: u64,
}

impl std::iter::Sum for LeaseCounts {
    fn sum<I: Iterator<Item = LeaseCounts>>(parts: I) -> LeaseCounts {
        parts.fold(LeaseCounts::default(), |sum, part| LeaseCounts {
            held: sum.held + part.held,
            granted: sum.granted + part.granted,
            recalled: sum.recalled + part.recalled,
            timed_out: sum.timed_out + part.timed_out,
        })
    }
}

/// One mount of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MountReport {
    /// The mount's ID, which changes each time the volume is mounted.
    pub id: ClientId,
    /// What it says about itself.
    #[serde(flatten)]
    pub origin: Origin,
    /// The newest version of the session protocol that it speaks.
    pub protocol: u32,
    /// The IP address that it connects from; none if it only uses a node's Unix socket.
    pub address: Option<String>,
    /// The name of the client or node whose certificate it uses.
    pub certificate: Option<String>,
    /// The nodes that it is connected to. A mount without any has ended or is cut off, and is listed until its lease expires.
    pub nodes: Vec<String>,
    /// How many files it has open.
    pub open_files: u64,
    /// Its cache leases, counted since it last connected to each node.
    #[serde(default)]
    pub leases: LeaseCounts,
    /// Its queued changes that have failed. Only a mount with `-o writeback` has this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writeback_failures: Option<Failures>,
    /// Its traffic since the nodes first saw it.
    pub total: Traffic,
    /// Its recent traffic.
    pub per_second: Traffic,
}

/// A lock that is held or waited for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LockReport {
    /// The file.
    pub gfid: Gfid,
    /// Its path from the volume's root, if one was found.
    pub path: Option<String>,
    /// The mount.
    pub mount: ClientId,
    /// The process on the mount's host.
    pub pid: u32,
    /// Whether it is a write lock.
    pub exclusive: bool,
    /// Whether the process is still waiting for it.
    pub waiting: bool,
    /// The first byte.
    pub start: u64,
    /// The last byte; none for the end of the file.
    pub end: Option<u64>,
}

/// The requests that a brick has served as the primary of its set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BrickProfile {
    /// The brick.
    pub brick: BrickId,
    /// Its set.
    pub set: SetId,
    /// The name of its node.
    pub node: String,
    /// Its directory.
    pub path: String,
    /// For how long its node has counted.
    pub counted_ms: u64,
    /// The operations by name.
    pub operations: BTreeMap<String, OperationStats>,
}

/// A file with recent traffic.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BusyFile {
    /// The file.
    pub gfid: Gfid,
    /// Its path from the volume's root, if one was found.
    pub path: Option<String>,
    /// Its recent traffic.
    pub per_second: Traffic,
}

/// A node whose part of a report is missing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Unanswered {
    /// Its name.
    pub node: String,
    /// Why.
    pub reason: String,
}

/// The activity on a volume. Only the parts of the `View` are filled in.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ActivityReport {
    /// The mounts, the busiest first.
    pub mounts: Vec<MountReport>,
    /// The locks by file: first the holders, then the waiters in their order.
    pub locks: Vec<LockReport>,
    /// The bricks by set.
    pub bricks: Vec<BrickProfile>,
    /// The busiest files, in that order.
    pub files: Vec<BusyFile>,
    /// Whether mounts or locks were left out because there are too many.
    pub truncated: bool,
    /// The nodes that are not included.
    pub unanswered: Vec<Unanswered>,
}

impl ActivityReport {
    /// Adds up the reports of several nodes, sorts the lists and limits their lengths.
    pub fn merge(parts: impl IntoIterator<Item = ActivityReport>) -> ActivityReport {
        let mut all = ActivityReport::default();
        let mut mounts: BTreeMap<ClientId, MountReport> = BTreeMap::new();
        let mut files: BTreeMap<Gfid, Traffic> = BTreeMap::new();
        for part in parts {
            for mount in part.mounts {
                match mounts.get_mut(&mount.id) {
                    Some(known) => known.add(mount),
                    None => drop(mounts.insert(mount.id, mount)),
                }
            }
            part.files.into_iter().for_each(|file| *files.entry(file.gfid).or_default() += file.per_second);
            all.locks.extend(part.locks);
            all.bricks.extend(part.bricks);
            all.truncated |= part.truncated;
        }
        all.mounts = mounts.into_values().collect();
        all.mounts.sort_by_key(|mount| Reverse(mount.per_second.weight()));
        all.files = files.into_iter().map(|(gfid, per_second)| BusyFile { gfid, path: None, per_second }).collect();
        all.files.sort_by_key(|file| Reverse(file.per_second.weight()));
        all.bricks.sort_by_key(|brick| brick.set);
        all.truncated |= all.mounts.len() > MOUNTS_MAX || all.locks.len() > LOCKS_MAX;
        all.mounts.truncate(MOUNTS_MAX);
        all.files.truncate(FILES_MAX);
        // Files that somebody waits for come first, so that a long list does not hide them.
        let contended: std::collections::BTreeSet<Gfid> =
            all.locks.iter().filter(|lock| lock.waiting).map(|lock| lock.gfid).collect();
        all.locks.sort_by_key(|lock| (!contended.contains(&lock.gfid), lock.gfid, lock.waiting));
        all.locks.truncate(LOCKS_MAX);
        all
    }
}

impl MountReport {
    fn add(&mut self, other: MountReport) {
        self.address = self.address.take().or(other.address);
        self.certificate = self.certificate.take().or(other.certificate);
        self.nodes.extend(other.nodes);
        self.nodes.sort_unstable();
        self.open_files += other.open_files;
        self.leases = [self.leases, other.leases].into_iter().sum();
        let failures = self.writeback_failures.take().into_iter().chain(other.writeback_failures);
        self.writeback_failures = failures.max_by_key(|failures| failures.count);
        self.total += other.total;
        self.per_second += other.per_second;
    }
}

/// How many connected mounts of all volumes run one release.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MountVersion {
    /// The release; none for mounts that are too old to tell it.
    pub version: Option<String>,
    /// The newest version of the session protocol that they speak.
    pub protocol: u32,
    /// Their number.
    pub mounts: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(file: u8, waiting: bool) -> LockReport {
        let (gfid, mount) = (Gfid([file; 16]), ClientId([1; 16]));
        LockReport { gfid, path: None, mount, pid: 1, exclusive: true, waiting, start: 0, end: None }
    }

    #[test]
    fn a_long_list_of_locks_keeps_the_files_that_somebody_waits_for() {
        let many = ActivityReport { locks: vec![lock(1, false); LOCKS_MAX], ..ActivityReport::default() };
        let contended = ActivityReport { locks: vec![lock(2, true), lock(2, false)], ..ActivityReport::default() };
        let merged = ActivityReport::merge([many, contended]);
        assert!(merged.truncated && merged.locks.len() == LOCKS_MAX);
        assert_eq!(merged.locks[..2], [lock(2, false), lock(2, true)]);
    }

    #[test]
    fn the_traffic_of_a_file_on_several_nodes_is_added_before_ranking() {
        let file = |number: u8, written_bytes: u64| BusyFile {
            gfid: Gfid([number; 16]),
            path: None,
            per_second: Traffic { written_bytes, ..Traffic::default() },
        };
        let part = |files: Vec<BusyFile>| ActivityReport { files, ..ActivityReport::default() };
        let merged = ActivityReport::merge([part(vec![file(1, 30), file(2, 20)]), part(vec![file(2, 20)])]);
        assert_eq!(merged.files, [file(2, 40), file(1, 30)]);
    }
}
