//! The brick's part in add-brick, rebalance and remove-brick. `docs/internals/rebalance.md` describes the protocol and
//! why it is safe; `common::cluster::elastic` has the state that Raft keeps.
//!
//! | module | job |
//! |---|---|
//! | `steps`, `sweep` | what a set does for each step of a layout change |
//! | `owner` | finds the dentry set of a name, with the fallback to the previous layout |
//! | `late_claims` | deletes claims that arrive after their directory has been removed |
//! | `walk`, `count`, `links`, `worker` | find the objects that have to move, pass after pass |
//! | `mover`, `copy`, `departure` | the source's side of a handover |
//! | `agreement` | compares the source's replicas before a move deletes them |
//! | `placement` | chooses a destination that has room |
//! | `relink`, `xattrs` | move the names and extended attributes that do not fit into one record |
//! | `arrival` | the side of the destination and the other participants |
//! | `locate`, `holders` | tell clients where an object has gone |
//! | `inquiry`, `pages` | answer `plan` and the checks of the commands |
//! | `results` | copies the results that clients may still ask a leaving set for |
//! | `stranded` | rescues what a leaving set has in a directory that a power loss has taken |
//! | `retired` | answers in place of a set that was removed |
//! | `overflow` | makes new files elsewhere when their set is nearly full |
//! | `parts` | where the parts of striped files belong |
//! | `calls` | what sets ask each other for all this |
//! | `driver`, `moving` | the jobs that run the steps |

mod agreement;
pub(super) mod arrival;
pub mod calls;
mod copy;
mod count;
pub(super) mod departure;
pub mod driver;
pub mod holders;
pub mod inquiry;
pub(super) mod late_claims;
mod links;
pub mod locate;
mod mover;
mod moving;
pub(super) mod overflow;
pub(super) mod owner;
mod pages;
pub(super) mod parts;
mod placement;
mod relink;
mod results;
pub(super) mod retired;
pub(super) mod source;
mod steps;
mod stranded;
mod sweep;
pub(super) mod walk;
mod worker;
mod xattrs;

use super::{PeerCall, PeerReply, Volume};
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::elastic::SetProgress;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_set::{SetEngine, Stop};
use calls::{Call, Reply};
use std::sync::Arc;

/// Most bytes of names or extended attributes in one log record.
const RECORD_BYTES_MAX: usize = 400 << 10;
/// How often `deliver` sends a call.
const DELIVERIES_MAX: usize = 8;

/// A set that is led on this node, as the work for it sees it.
pub struct Site<'a> {
    /// The volume.
    pub volume: &'a Volume,
    /// The set.
    pub set: SetId,
}

impl Clone for Site<'_> {
    fn clone(&self) -> Self {
        *self
    }
}

impl Copy for Site<'_> {}

impl Site<'_> {
    pub(super) fn map(self) -> Arc<VolumeMap> {
        self.volume.lock().map.clone()
    }

    /// Runs `work` on the set under the volume's lock. `Retry` if the set is not led here any more.
    pub(super) fn with<T>(self, work: impl FnOnce(&mut SetEngine, Timestamp) -> Result<T, Stop>) -> Result<T, Stop> {
        let mut state = self.volume.lock();
        let now = state.now();
        work(state.set(self.set)?, now)
    }

    fn life(self) -> Result<u64, Stop> {
        self.with(|engine, _| Ok(engine.life()))
    }

    /// What the set's workers have reported to the cluster in this run.
    fn reported(self) -> Option<SetProgress> {
        self.volume.world().volume_state()?.progress.as_ref()?.sets.get(&self.set).cloned()
    }
}

async fn ask(volume: &Volume, to: SetId, call: Call) -> Result<Reply, Stop> {
    let subjects = call.subjects();
    let reply = volume.peer(to, PeerCall::Elastic(Box::new(call))).await?;
    // Another shard has waited for its recalls before it answered.
    if !subjects.is_empty() && volume.is_here(to) {
        volume.await_recalls(subjects).await?;
    }
    match reply {
        PeerReply::Elastic(reply) => Ok(*reply),
        _ => Err(Errno::EPROTO.into()),
    }
}

/// Sends a call that may be repeated. A set whose replication window is full refuses it, and has room again after a flush.
async fn deliver(volume: &Volume, to: SetId, call: Call) -> Result<(), Stop> {
    for _ in 1..DELIVERIES_MAX {
        match ask(volume, to, call.clone()).await {
            Err(Stop::Retry(_)) => flush(volume, to).await?,
            other => return other.map(drop),
        };
    }
    ask(volume, to, call).await.map(drop)
}

/// Splits items into groups of at most `max_bytes`. A larger item is a group of its own.
fn groups<T>(mut items: &[T], max_bytes: usize, bytes: impl Fn(&T) -> usize) -> Vec<&[T]> {
    let mut groups = Vec::new();
    while !items.is_empty() {
        let fitting = items.iter().scan(max_bytes, |left, item| left.checked_sub(bytes(item)).map(|rest| *left = rest));
        let (group, rest) = items.split_at(fitting.count().max(1));
        groups.push(group);
        items = rest;
    }
    groups
}

/// Whether all nodes understand the calls and steps of release 0.3.0.
fn is_upgraded(volume: &Volume) -> bool {
    volume.world().cluster_version() >= CLUSTER_VERSION_0_3
}

/// Flushes a set on all its replicas. Returns the set's life, which changes when it may have lost unflushed changes.
pub(super) async fn flush(volume: &Volume, set: SetId) -> Result<u64, Stop> {
    match volume.peer(set, PeerCall::Barrier).await? {
        PeerReply::DoneIn { life } => Ok(life),
        _ => Err(Errno::EPROTO.into()),
    }
}

pub(super) fn live_sets(volume: &Volume) -> Vec<SetId> {
    volume.lock().set_ids().collect()
}

fn moves_parts(map: &VolumeMap) -> bool {
    map.run().is_some_and(|run| run.moves_parts)
}

/// An error as the status of a job shows it.
pub(super) fn cause_of(error: Stop) -> String {
    if error.is_retry() { "a replica set that it needs is down or recovering".to_owned() } else { error.to_string() }
}
