//! The interface of a rule, and the list of rules. To add one, write its file and list it in `all`.

pub mod change_counters;
mod moves;
pub mod part_permits;
mod space;
pub mod stripes;

use crate::coding::{AwaitsCoder, CodedRows};
use crate::commit::Change;
use crate::directories::subdir_count::WatchSubdirs;
use crate::leases::recalls::RecallLeases;
use crate::quotas::limits::QuotaLimits;
use crate::quotas::tags::QuotaBoundaries;
use crate::replication::repair::HoldsWrites;
use crate::replication::rules::{Overwrites, Primary};
use crate::snapshots::SnapshotCut;
use crate::{SetEngine, Stop};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, Fop};
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use brickfs_records::effect::{CopyOf, Item, Place};
use std::sync::Arc;

/// The rules in the order in which they are asked. The first obstacle counts. `Primary` comes first, because the state of
/// the others is out of date on a backup.
pub(super) fn all() -> Vec<Arc<dyn Rule>> {
    vec![
        Arc::new(Primary),
        Arc::new(moves::Moves),
        Arc::new(stripes::Resizes),
        Arc::new(part_permits::PartPermits),
        Arc::new(SnapshotCut),
        Arc::new(QuotaBoundaries),
        Arc::new(AwaitsCoder),
        Arc::new(space::FreeSpace),
        Arc::new(QuotaLimits),
        Arc::new(CodedRows),
        Arc::new(Overwrites),
        Arc::new(HoldsWrites),
        Arc::new(change_counters::ChangeCounters),
        Arc::new(WatchSubdirs),
        Arc::new(RecallLeases),
    ]
}

/// One reason to delay, refuse or watch changes. All methods run under the volume's lock, and must not commit.
///
/// A check is repeated while its request is parked, and a later rule may still object. So it may start the work that
/// removes its obstacle, but only `note_change` may count anything.
pub trait Rule: Send + Sync {
    /// Sees every client request before it runs, including reads and retries.
    fn check_request(&self, _set: &mut SetEngine, _call: &Call<'_>) -> Verdict {
        Ok(())
    }

    /// Sees a call from another set before it is answered.
    fn check_peer_call(&self, _set: &mut SetEngine, _access: PeerAccess<'_>) -> Verdict {
        Ok(())
    }

    /// Sees every change before it is logged.
    fn check_change(&self, _set: &mut SetEngine, _change: &Change) -> Verdict {
        Ok(())
    }

    /// Sees a change that all rules have allowed, just before it is logged. The disk may still refuse all or part of it.
    fn note_change(&self, _set: &mut SetEngine, _change: &Change) {}
}

/// The answer of a rule.
pub type Verdict = Result<(), Obstacle>;

/// What a rule has against a request or a change. Only client requests wait; other callers get `Retry`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Obstacle {
    /// The request is parked, and so are its client's later requests for the same objects.
    Wait,
    /// The request is parked, and so are all later requests to the set.
    WaitForSet,
    /// The caller gets this answer.
    Refuse(Stop),
}

impl From<Stop> for Obstacle {
    fn from(stop: Stop) -> Obstacle {
        Obstacle::Refuse(stop)
    }
}

impl From<Errno> for Obstacle {
    fn from(errno: Errno) -> Obstacle {
        Obstacle::Refuse(errno.into())
    }
}

impl From<Obstacle> for Stop {
    fn from(obstacle: Obstacle) -> Stop {
        match obstacle {
            Obstacle::Wait | Obstacle::WaitForSet => Stop::UNAVAILABLE,
            Obstacle::Refuse(stop) => stop,
        }
    }
}

/// `Obstacle::Wait` if the condition holds.
pub fn wait_if(condition: bool) -> Verdict {
    if condition { Err(Obstacle::Wait) } else { Ok(()) }
}

/// A client's request, as rules see it.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    /// The client.
    pub client: ClientId,
    /// The request's header.
    pub header: &'a CallHeader,
    /// The operation.
    pub fop: &'a Fop,
    /// It is a retry that will be answered from its stored result.
    pub has_result: bool,
    /// Only a primary with a lease in the header's epoch may run it.
    pub needs_lease: bool,
}

/// What a call from another set reads or is about to change.
#[derive(Clone, Copy)]
pub enum PeerAccess<'a> {
    /// It prepares items of a transaction for the given coordinator.
    Prepare(&'a [Item], SetId),
    /// It deletes the record of a transaction.
    Release(&'a TxId),
    /// It makes this many directory copies.
    MakeCopies(usize),
    /// It reads or claims a name.
    Name(&'a Place),
    /// It asks whether an object has a name.
    Confirm(&'a Gfid, &'a Place),
    /// It reads an object's attributes.
    Attributes(&'a Gfid),
    /// It reads a directory's place and inherited attributes.
    Describe(&'a Gfid),
    /// It reports changed entries to a directory's home.
    Touch(&'a Gfid),
    /// It updates a directory copy.
    Inherit(&'a CopyOf),
    /// Anything else. Rules still see the changes that it makes.
    Other,
}
