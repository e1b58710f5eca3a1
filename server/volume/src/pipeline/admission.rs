//! The first stage of the pipeline, in one section under the volume's lock. The request's set admits, parks or refuses it
//! (`set::admission`). Then the session and the request's number are checked (PROTOCOL 10, 13; R2).

use crate::State;
use crate::coding;
use crate::quotas::surveys;
use crate::rebalance::locate;
use crate::replication::read_check;
use crate::request::{Ran, Request};
use crate::sessions::clients::Clients;
use crate::stripes::fencing;
use brickfs_common::errno::Errno;
use brickfs_common::fop::Fop;
use brickfs_common::ids::{ClientId, Gfid};
use brickfs_common::mirror::FEATURE_MIRROR;
use brickfs_records::effect::Outcome as StoredResult;
use brickfs_set::admission::rules::Call;
use brickfs_set::admission::{Denied, Ticket};
use brickfs_set::replication::flush;
use brickfs_set::replication::read_check::Part;
use brickfs_set::{Retry, Stop};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// How an admitted request runs.
pub enum Admission {
    /// At once.
    Run(Standing),
    /// After this part of a file has been compared on all replicas.
    CompareFirst(Part),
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

/// Admits a request. `turn` is its ticket if it has been woken.
pub fn admit(request: &Request, turn: &mut Option<Ticket>) -> Result<Admission, Denied> {
    let (state, set) = (&mut *request.volume.lock(), request.set());
    if state.is_stopped || matches!(request.fop, Fop::Renew | Fop::StatFs) {
        return Ok(Admission::Run(check_session(state, request)));
    }
    fencing::note_request(state, &request.fop, request.header.fence);
    let call = call_of(&state.clients, request);
    if let Some(client) = state.clients.by_id.get_mut(&request.client).filter(|_| turn.is_none())
        && client.session == request.session
        && !client.is_evicted
    {
        // The request renews the client's lease, however long it waits.
        client.last_seen = Some(Instant::now());
    }
    let may_be_elsewhere = call.needs_lease && state.can_fail_over(set);
    match state.brick(set) {
        Some(engine) if call.needs_lease => engine.admit(&call, turn)?,
        None if may_be_elsewhere => return Err(Denied::Refused(Retry::NotPrimary.into())),
        _ => {}
    }
    // A read without a lease cannot wait for a primary, and a request waits only on the set that it addresses.
    if let Some(object) = request.fop.objects()[0].filter(|_| request.fop.goes_to_home())
        && (!call.needs_lease || object.home != set)
        && let Ok(engine) = state.set(object.home)
    {
        engine.admit_or_refuse(&Call { needs_lease: false, ..call }).map_err(Denied::Refused)?;
    }
    let to_compare = read_check::to_compare(state, request);
    Ok(to_compare.map_or_else(|| Admission::Run(check_session(state, request)), Admission::CompareFirst))
}

fn call_of<'a>(clients: &Clients, request: &'a Request) -> Call<'a> {
    let Request { client, ref header, ref fop, .. } = *request;
    let has_result = clients.set_of_result(client, header.request).is_some();
    Call { client, header, fop, has_result, needs_lease: !request.volume.is_without_lease }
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
        if let Some(result) = known.results.get(&header.request).map(|kept| kept.outcome.clone()) {
            if let Some((gfid, home)) = result.object.filter(|_| fop.opens()) {
                // The handshake before this retry announced only the files that the client knew to be open.
                state.clients.note_open(request.ask().asker, Gfid(gfid), home);
            }
            return Standing::Repeated(result);
        }
        if let Some(result) = state.running.join(client, header.request) {
            return Standing::Running(result);
        }
        if state.clients.is_superseded(client, header.request, fop) {
            tracing::warn!(%client, "a write from before a power loss fails: another client has changed the same bytes");
            return Standing::Refused(Errno::EIO.into());
        }
    }
    check_address(state, request).map_or_else(Standing::Refused, |()| Standing::New)
}

fn is_mirror(state: &State, client: ClientId) -> bool {
    state.clients.by_id.get(&client).is_some_and(|it| it.features & FEATURE_MIRROR != 0)
}

/// Whether a client's changes are refused. Only a mirror may change a target, and a takeover fences it.
pub fn is_read_only_for(state: &State, client: ClientId) -> bool {
    state.options.is_read_only || state.options.is_mirror_target != is_mirror(state, client)
}

/// Refuses a new request that was sent by an old map, or that would change a read-only volume.
fn check_address(state: &mut State, request: &Request) -> Result<(), Stop> {
    let Request { header, fop, .. } = request;
    // A mirror opens and locks the root before it claims its target.
    if !fop.is_mutation()
        && matches!(fop, Fop::Open { writes: true, .. })
        && (state.options.is_read_only || state.options.is_mirror_target && !is_mirror(state, request.client))
    {
        return Err(Errno::EROFS.into());
    }
    // A move changes the version of a file, so a backup need not know where it is.
    if header.version.is_none() {
        locate::admit(state, header, fop)?;
    }
    if !fop.is_mutation() {
        return Ok(());
    }
    let epoch = state.map.sets.get(usize::from(header.set)).ok_or(Errno::EINVAL)?.epoch;
    // The rules have checked the epoch of a replicated set.
    let has_old_epoch = !state.can_fail_over(request.set()) && header.epoch < epoch;
    // Once the volume has been resized, each set checks for itself that it owns a name.
    let has_old_layout = header.generation < state.map.layout.generation && state.map.elastic.is_none();
    if has_old_epoch || has_old_layout {
        return Err(Errno::ESTALE.into());
    }
    if is_read_only_for(state, request.client) { Err(Errno::EROFS.into()) } else { Ok(()) }
}

/// Parks a request that has ended with `Retry`, if a rule has delayed its change.
pub fn park_delayed(request: &Request, turn: &mut Option<Ticket>, since: Instant) -> Option<Ticket> {
    let mut state = request.volume.lock();
    let call = call_of(&state.clients, request);
    let ticket = state.brick(request.set())?.park_delayed(&call, turn, since)?;
    flush::name_overwritten(&request.volume, &mut state, request.set());
    surveys::start(&request.volume, &mut state, request.set());
    coding::start_thaws(&request.volume, &mut state, request.set());
    Some(ticket)
}
