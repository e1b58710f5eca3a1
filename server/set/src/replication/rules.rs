//! What replication has against requests and changes. A set without replicas passes both rules.

use super::capacity::check_limits;
use crate::admission::rules::{Call, Obstacle, Rule, Verdict, wait_if};
use crate::commit::Change;
use crate::{Retry, SetEngine};
use brickfs_common::errno::Errno;
use brickfs_common::ids::ClientId;
use brickfs_records::effect::Step;
use brickfs_replication::base::Admission;
use brickfs_replication::message::Request;

/// Only a primary with a lease decides (R5), and only what all replicas can apply now.
pub struct Primary;

impl Rule for Primary {
    fn check_request(&self, set: &mut SetEngine, call: &Call<'_>) -> Verdict {
        let Some(replica) = set.replica().filter(|_| call.needs_lease) else { return Ok(()) };
        if call.header.epoch > replica.member.map().epoch {
            return Err(Obstacle::WaitForSet);
        }
        if !replica.is_primary() || call.header.epoch < replica.since_epoch {
            return Err(Obstacle::Refuse(Retry::NotPrimary.into()));
        }
        match replica.admission(&[], call.fop.is_mutation()) {
            Admission::Go if replica.leads => Ok(()),
            Admission::ReadOnly if replica.is_read_only_for_long() => Err(Errno::EROFS.into()),
            _ => Err(Obstacle::WaitForSet),
        }
    }

    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        let Some(replica) = &mut set.replication.replica else { return Ok(()) };
        if change.author().is_some() {
            check_limits(&mut *set.store, replica.member.limits_of_others(), &change.effect)?;
        }
        match (replica.admit(change.keys(), true), waiter(change)) {
            (Err(stop), Some(request)) if stop.is_retry() => {
                // The next heal of these keys comes after this request.
                replica.member.want(replica.now_ms(), request, change.keys());
                Err(Obstacle::Wait)
            }
            (admitted, _) => Ok(admitted?),
        }
    }

    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        if change.author().is_none()
            && let (Some(request), Some(replica)) = (waiter(change), set.replica_mut())
        {
            replica.member.forget_want(&request);
        }
    }
}

/// The request to which a heal gives way. A thaw has no author, but requests wait for it, so its file stands in for one.
fn waiter(change: &Change) -> Option<Request> {
    match (change.author(), change.steps()) {
        (Some(author), _) => Some(Request { client: author.client, number: author.request }),
        (None, [.., Step::Rows { gfid, .. }]) => Some(Request { client: ClientId(*gfid), number: 0 }),
        (None, _) => None,
    }
}

/// A request that overwrites old data waits until the log on the disk names the file (PROTOCOL 19).
pub struct Overwrites;

impl Rule for Overwrites {
    fn check_change(&self, set: &mut SetEngine, change: &Change) -> Verdict {
        let Some(replica) = set.replica().filter(|_| change.author().is_some()) else { return Ok(()) };
        let writes = |step: &Step| {
            matches!(step, Step::Write { .. } | Step::Fallocate { .. } | Step::SetAttr { size: Some(_), .. })
        };
        wait_if(
            change.steps().iter().any(writes)
                && (replica.overwrites.keeps_waiting(change.keys()) || !set.may_write_over(change.keys())),
        )
    }
}
