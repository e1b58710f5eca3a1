//! The first stage of the pipeline, in one section under the volume's lock. On a replicated set the request first needs
//! its turn:
//!
//! ```text
//! another replica is the primary, or this one became      Retry: the client gets a newer map
//!   the primary after the request was sent
//! no lease yet, a takeover is running, or the request     parked in the set's queue, behind earlier requests
//!   names an epoch that this node has not seen
//! it follows a request of its client that is blocked      parked with that request; other requests continue
//! `read-check` has not compared what it reads             compared first
//! ```
//!
//! Then the session and the request's number are checked (PROTOCOL 10, 13; R2).

use super::{Ran, Request};
use crate::brick::records::effect::Outcome as StoredResult;
use crate::brick::set::replication::Waiting;
use crate::brick::set::{Retry, Stop};
use crate::brick::volume::State;
use crate::brick::volume::rebalance::locate;
use crate::brick::volume::replication::read_check::Part;
use crate::brick::volume::replication::{overwrites, read_check};
use crate::brick::volume::stripes::gate;
use brickfs_common::errno::Errno;
use brickfs_common::fop::Fop;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::base::Admission as ReplicaAdmission;
use brickfs_common::replicate::message::Request as RequestId;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Where a parked request waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    /// For its turn among all requests to the set.
    Set,
    /// For the keys that it changes, or for an earlier request of its client (`replica::blocked`).
    Keys,
}

/// A request that has to wait before it is admitted.
pub struct Parked {
    /// Where it waits.
    pub queue: Queue,
    /// Ends when it is woken.
    pub waiting: Waiting,
}

/// Whether a request is decided now.
pub enum Admission {
    /// Yes, and its result waits for no replica.
    Unreplicated(Standing),
    /// Yes, by the primary of a replicated set.
    Replicated(Standing),
    /// After this part of a file has been compared on all replicas.
    CompareFirst(Part),
    /// Not on this replica.
    Refused(Stop),
    /// Later.
    Parked(Parked),
}

/// What the volume knows about a request and its session.
pub enum Standing {
    /// It has to run.
    New,
    /// It has run, with this result.
    Repeated(StoredResult),
    /// It is running, and its result comes here too.
    Running(oneshot::Receiver<Ran>),
    /// It must not run.
    Refused(Stop),
    /// The client is unknown, or its lease has ended.
    SessionOver,
}

/// Admits a request. `woken` is the queue in which it has waited.
pub fn admit(request: &Request, woken: Option<Queue>) -> Admission {
    let mut state = request.volume.lock();
    let needs_turn = !matches!(request.fop, Fop::Renew | Fop::StatFs)
        && !request.volume.is_without_lease
        && (woken.is_some() || state.is_replicated(request.set()));
    if needs_turn && let Some(obstacle) = take_turn(&mut state, request, woken) {
        return obstacle;
    }
    let standing = match gate::holds_back(&request.volume, &mut state, &request.fop) {
        true => Standing::Refused(Retry::Unavailable.into()),
        false => check_session(&mut state, request),
    };
    if needs_turn { Admission::Replicated(standing) } else { Admission::Unreplicated(standing) }
}

/// What keeps this replica from deciding the request now, if anything.
fn take_turn(state: &mut State, request: &Request, woken: Option<Queue>) -> Option<Admission> {
    let not_primary = || Some(Admission::Refused(Retry::NotPrimary.into()));
    if state.is_stopped {
        return Some(Admission::Refused(Errno::EIO.into()));
    }
    if let Some(client) = state.clients.by_id.get_mut(&request.client).filter(|_| woken.is_none())
        && client.session == request.session
    {
        // The request renews the client's lease, however long it waits.
        client.last_seen = Some(Instant::now());
    }
    let to_compare = read_check::to_compare(state, request);
    let Some(replica) = state.replica(request.set()) else { return not_primary() };
    let (epoch, asked_in) = (replica.member.map().epoch, request.header.epoch);
    let can_decide = match replica.is_primary() {
        false if asked_in <= epoch => return not_primary(),
        false => false,
        true if asked_in < replica.since_epoch => return not_primary(),
        true if asked_in > epoch => false,
        true => match replica.admission(&[], request.fop.is_mutation()) {
            ReplicaAdmission::Go => replica.leads && (woken.is_some() || replica.turns.nobody_waits()),
            ReplicaAdmission::ReadOnly if replica.is_read_only_for_long() => {
                return Some(Admission::Refused(Errno::EROFS.into()));
            }
            ReplicaAdmission::Wait | ReplicaAdmission::ReadOnly | ReplicaAdmission::NotPrimary => false,
        },
    };
    // A request that has waited for keys keeps its place there, ahead of the requests that follow it.
    let is_blocked = !replica.blocked.is_empty()
        && (woken == Some(Queue::Keys) && !can_decide
            || can_decide && replica.blocked.is_followed_by(id_of(request), &objects_of(request)));
    let (queue, waiting) = match can_decide {
        _ if is_blocked => (Queue::Keys, replica.blocked.wait(id_of(request), objects_of(request), Vec::new())),
        true => return to_compare.map(Admission::CompareFirst),
        false => (Queue::Set, replica.turns.wait(replica.now_ms(), woken == Some(Queue::Set))),
    };
    // Without room in the queue, the client has to retry.
    Some(
        waiting.map_or(Admission::Refused(Retry::Unavailable.into()), |waiting| {
            Admission::Parked(Parked { queue, waiting })
        }),
    )
}

/// Checks the session, and looks for an earlier run of the request. A late duplicate from an old connection must not
/// overwrite newer data, and a retry gets the result of the first attempt.
pub fn check_session(state: &mut State, request: &Request) -> Standing {
    let Request { client, session, ref header, ref fop, .. } = *request;
    if state.is_stopped {
        return Standing::Refused(Errno::EIO.into());
    }
    // Once its lease has ended, other clients may hold what this one had (PROTOCOL 16).
    let is_elastic = state.map.elastic.is_some();
    let known = state.clients.by_id.get_mut(&client).filter(|known| known.session > 0 && known.lost_files.is_empty());
    let known = known.filter(|known| !(known.is_evicted || known.is_too_old && is_elastic));
    let Some(known) = known else { return Standing::SessionOver };
    // A request that waits for a lock does not count as unanswered, so only mutations can be too old.
    if known.session > session || (fop.is_mutation() && header.request < known.lowest_unanswered) {
        return Standing::Refused(Errno::ESTALE.into());
    }
    known.session = session;
    known.seen(header.lowest_unanswered);
    if fop.is_mutation() {
        if let Some((set, result)) = known.results.get(&header.request).map(|kept| (kept.set, kept.outcome.clone())) {
            if !state.world.serves(set) && !state.map.is_retired(set) {
                // See `host::placement::Placement::share_results`.
                return Standing::Refused(Stop::Redirect(set));
            }
            if let Some((gfid, home)) = result.object.filter(|_| fop.opens()) {
                // The handshake before this retry announced only the files that the client knew to be open.
                state.clients.count_open(client, Gfid(gfid), home, 1);
            }
            return Standing::Repeated(result);
        }
        if let Some(result) = state.running.join(client, header.request) {
            return Standing::Running(result);
        }
    }
    check_address(state, request).map_or_else(|errno| Standing::Refused(errno.into()), |()| Standing::New)
}

/// Refuses a new request that was sent by an old map, or that would change a read-only volume.
fn check_address(state: &mut State, request: &Request) -> Result<(), Stop> {
    let Request { header, fop, .. } = request;
    if !fop.is_mutation() && state.options.is_read_only && matches!(fop, Fop::Open { writes: true, .. }) {
        return Err(Errno::EROFS.into());
    }
    locate::admit(state, header, fop)?;
    if !fop.is_mutation() {
        return Ok(());
    }
    let epoch = state.map.sets.get(usize::from(header.set)).ok_or(Errno::EINVAL)?.epoch;
    // `take_turn` has checked the epoch of a replicated set.
    let has_old_epoch = !state.is_replicated(request.set()) && header.epoch < epoch;
    // Once the volume has been resized, each set checks for itself that it owns a name.
    let has_old_layout = header.generation < state.map.layout.generation && state.map.elastic.is_none();
    if has_old_epoch || has_old_layout {
        return Err(Errno::ESTALE.into());
    }
    if state.options.is_read_only { Err(Errno::EROFS.into()) } else { Ok(()) }
}

/// Parks a request that `must_retry` because keys that it changes are not free. Otherwise the request gives up its place
/// among the blocked ones.
pub fn park_if_blocked(request: &Request, must_retry: bool) -> Option<Parked> {
    let mut state = request.volume.lock();
    let replica = state.replica(request.set())?;
    let keys = replica.blocked.take_refusal(id_of(request)).filter(|_| must_retry);
    if let Some(keys) = keys
        && let Some(waiting) = replica.blocked.wait(id_of(request), objects_of(request), keys)
    {
        overwrites::name_overwritten(&request.volume, &mut state, request.set());
        return Some(Parked { queue: Queue::Keys, waiting });
    }
    replica.end_blocked(id_of(request));
    None
}

/// Gives the next request in the set's queue its turn.
pub fn wake_next(request: &Request) {
    if let Some(replica) = request.volume.lock().replica(request.set()) {
        replica.turns.wake_next();
    }
}

fn id_of(request: &Request) -> RequestId {
    RequestId { client: request.client, number: request.number() }
}

fn objects_of(request: &Request) -> Vec<Gfid> {
    request.fop.objects().into_iter().flatten().map(|object| object.gfid).collect()
}
