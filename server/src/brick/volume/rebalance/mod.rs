//! The brick's part in add-brick, rebalance and remove-brick. `docs/internals/rebalance.md` describes the protocol and
//! why it is safe; `common::cluster::elastic` has the state that Raft keeps.
//!
//! | module | job |
//! |---|---|
//! | `steps`, `sweep` | what a set does for each step of a layout change |
//! | `owner` | finds the dentry set of a name, with the fallback to the previous layout |
//! | `walk`, `worker` | find the objects that have to move, pass after pass |
//! | `mover`, `copy`, `departure` | the source's side of a handover |
//! | `agreement` | compares the source's replicas before a move deletes them |
//! | `arrival` | the side of the destination and the other participants |
//! | `locate`, `holders` | tell clients where an object has gone |
//! | `gate` | refuses calls from other sets that are premature or out of date |
//! | `inquiry` | answers `plan` and the checks of the commands |
//! | `retired` | answers in place of a set that was removed |
//! | `overflow` | makes new files elsewhere when their set is nearly full |
//! | `parts` | where the parts of striped files belong |
//! | `calls` | what sets ask each other for all this |
//! | `driver` | the threads that run the steps on real bricks |
//!
//! Everything except `driver` is generic over the store, so the simulator runs it.

mod agreement;
pub(super) mod arrival;
pub(super) mod calls;
mod copy;
pub(super) mod departure;
pub mod driver;
pub(super) mod gate;
pub mod holders;
pub mod inquiry;
pub mod locate;
mod mover;
pub(super) mod overflow;
pub(super) mod owner;
pub(super) mod parts;
pub(super) mod retired;
pub(super) mod steps;
mod sweep;
mod walk;
pub(super) mod worker;

use super::{PeerCall, PeerReply, Volume};
use crate::brick::set::SetEngine;
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use calls::{Call, Reply};
use std::sync::Arc;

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
    fn map(self) -> Arc<VolumeMap> {
        self.volume.lock().map.clone()
    }

    /// Runs `work` on the set under the volume's lock. EHOSTDOWN if the set is not led here any more.
    fn with<T>(self, work: impl FnOnce(&mut SetEngine, Timestamp) -> Result<T, Errno>) -> Result<T, Errno> {
        let mut state = self.volume.lock();
        let now = state.now();
        work(state.set(self.set)?, now)
    }
}

async fn ask(volume: &Volume, to: SetId, call: Call) -> Result<Reply, Errno> {
    match volume.peer(to, PeerCall::Elastic(Box::new(call))).await? {
        PeerReply::Elastic(reply) => Ok(*reply),
        _ => Err(Errno::EPROTO),
    }
}

/// Flushes a set on all its replicas. Returns the set's life, which changes when it may have lost unflushed changes.
async fn flush(volume: &Volume, set: SetId) -> Result<u64, Errno> {
    match volume.peer(set, PeerCall::Barrier).await? {
        PeerReply::DoneIn { life } => Ok(life),
        _ => Err(Errno::EPROTO),
    }
}

fn live_sets(volume: &Volume) -> Vec<SetId> {
    volume.lock().set_ids().collect()
}
