//! The server's side of `-o writeback` (`docs/internals/writeback.md`): grants permits, keeps other clients out of private
//! and exclusive directories until their changes have arrived, and refuses a late change of another mount's file.

use super::leases;
use crate::request::Request;
use crate::{Ask, BoxFuture, State, Volume, done};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::quota::Usage;
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use brickfs_common::volume_spec::min_free_percent;
use brickfs_common::writeback::{Offer, Status, Tag};
use brickfs_set::Stop;
use brickfs_set::admission::queued_room;
use brickfs_set::admission::space::{self, Level};
use futures::future::join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// A request that has waited this long for a permit is sent back to its client, which has its own timeout.
const REQUEST_WAITS: Duration = Duration::from_secs(5);
/// How long a sync waits for the mounts. That outlasts a failover, and the lease of a dead mount.
pub const SYNC_WAITS: Duration = Duration::from_secs(30);
/// Each replica's kernel gives a new file its own time, until the first write.
const EMPTY_FILE_SLACK: Duration = Duration::from_secs(2);
/// A write gets its time from the kernel, at most this long after its log record.
const ATTEMPT_SLACK: Duration = Duration::from_secs(2);
/// A mount's estimate of the servers' time lags by a message's delay.
const CLOCK_SLACK: Duration = Duration::from_millis(20);
/// A client cannot hide a change from programs that look at the ctime.
const BACKDATED_MAX: Duration = Duration::from_secs(60);
const EXPECTED_POLL: Duration = Duration::from_millis(50);

/// Takes a mount's status, and answers with an `Offer`.
pub fn answer_status(state: &mut State, ask: &Ask, status: &Status) -> FopReply {
    let (is_valid, is_exclusive) = state.clients.leases.with(|table| table.note_status(ask.asker.client, status));
    let is_suspended = state.clients.leases.with(|table| table.permits.is_suspended());
    if is_suspended {
        // A change may have waited for this permit.
        state.bricks().for_each(|engine| engine.wake_parked());
    }
    let is_allowed = state.world.cluster_version() >= CLUSTER_VERSION_0_4
        && !state.options.is_read_only
        && !state.options.is_mirror_target
        && !is_suspended;
    let tag = status.tag.map_or(Tag(0), |tag| tag.granted_to(ask.asker.client));
    let unlimited = Usage { bytes: u64::MAX, inodes: u64::MAX };
    let mut offer = Offer { is_granted: is_valid && is_allowed, tag, now: state.now(), room: unlimited, is_exclusive };
    for set in led_sets(state) {
        let (is_granted, room) = (leases::may_grant(state, set), room_of(state, set).unwrap_or_default());
        offer = offer.and(Offer { is_granted, room, ..offer });
    }
    FopReply { result: Ok(Answer::Data(offer.encode())), ..done(ask.asker.request) }
}

fn led_sets(state: &mut State) -> Vec<SetId> {
    let map = state.map.clone();
    state.bricks().filter(|engine| engine.is_primary() && map.is_in_use(engine.id())).map(|it| it.id()).collect()
}

/// `None` if a set sends its new objects elsewhere, so that a mount cannot predict their homes.
fn room_of(state: &mut State, set: SetId) -> Option<Usage> {
    let least = min_free_percent(&state.map.options);
    let others = state.clients.leases.with(|table| table.permits.queue_count()).saturating_sub(1);
    let capacity = space::capacity(state.brick(set)?).ok().filter(|it| it.level(least) == Level::Ample)?;
    let capacity = capacity.after(queued_room::for_queues(others));
    Some(Usage { bytes: capacity.spare_bytes, inodes: capacity.spare_inodes })
}

/// Recalls the permit of another mount whose private or exclusive directory a request uses. Returns the wait for its end.
pub fn wait_for_owners(request: &Request) -> Option<BoxFuture<Result<(), Stop>>> {
    // `ls -l` of the directory above uses nothing inside.
    if matches!(request.fop, Fop::GetAttr { .. } | Fop::GetXattr { .. } | Fop::ListXattr { .. }) {
        return None;
    }
    let (leases, objects) = (request.volume.leases(), request.fop.objects().into_iter().flatten());
    if !request.fop.goes_to_home() || matches!(request.fop, Fop::Link { .. }) {
        // This comes first, so that no directory becomes exclusive between the check and the reply.
        objects.clone().for_each(|it| leases.visit(it.gfid, request.client));
    }
    let owners: Vec<ClientId> = objects.filter_map(|it| leases.owner_of(it.gfid, request.client)).collect();
    if owners.is_empty() {
        return None;
    }
    if request.header.is_prefetch {
        return Some(Box::pin(async { Err(Errno::EFBIG.into()) }));
    }
    let recall = |owner| leases.with(|table| table.recall_permit(owner, Instant::now()));
    let ended = join_all(owners.into_iter().map(recall));
    let (volume, ask, objects) = (request.volume.clone(), request.ask(), request.fop.objects());
    Some(Box::pin(async move {
        timeout(REQUEST_WAITS, ended).await.ok();
        objects.into_iter().flatten().try_for_each(|object| check_shared(&volume, &ask, object.gfid))
    }))
}

/// The same for a directory that a request has found by its name, to move or remove it. The client has to retry.
pub fn check_shared(volume: &Volume, ask: &Ask, directory: Gfid) -> Result<(), Stop> {
    let Some(owner) = volume.leases().owner_of(directory, ask.asker.client) else { return Ok(()) };
    drop(volume.leases().with(|table| table.recall_permit(owner, Instant::now())));
    Err(Stop::UNAVAILABLE)
}

/// EBUSY if a queued change would alter or remove what another mount has written since.
pub fn check_unchanged(state: &mut State, ask: &Ask, file: ObjectRef) -> Result<(), Stop> {
    let Some(ctime_max) = ask.queued.and_then(|queued| queued.ctime_max) else { return Ok(()) };
    // An earlier attempt has passed this check, and may have changed the file before its server died.
    let attempt = state.clients.lost_attempt(ask.asker);
    let ctime_max = attempt.map_or(ctime_max, |time| ctime_max.max(time.after(ATTEMPT_SLACK)));
    let attr = state.attr_at_home(file)?;
    let slack = if attr.size == 0 { EMPTY_FILE_SLACK } else { Duration::ZERO };
    // Other objects have no contents to change, and the ctime of a symbolic link differs between the replicas.
    if attr.kind == Kind::File && attr.ctime > ctime_max.after(slack) { Err(Errno::EBUSY.into()) } else { Ok(()) }
}

/// ENOENT if a name no longer leads to the object that a queued removal means.
pub fn check_same(ask: &Ask, found: ObjectRef) -> Result<(), Stop> {
    if ask.queued.is_some_and(|queued| queued.gfid != found.gfid) { Err(Errno::ENOENT.into()) } else { Ok(()) }
}

/// EBUSY if another mount has changed a file, or opened it for writing, since its removal was queued.
pub fn check_unused(state: &mut State, ask: &Ask, file: ObjectRef) -> Result<(), Stop> {
    let Some(queued) = ask.queued else { return Ok(()) };
    let opened = state.clients.leases.with(|table| table.permits.opened_by_other(file.gfid, ask.asker.client));
    if opened.is_some_and(|time| time > queued.time.after(CLOCK_SLACK)) {
        return Err(Errno::EBUSY.into());
    }
    check_unchanged(state, ask, file)
}

/// A client has opened a file that it may write.
pub fn note_open(state: &mut State, ask: &Ask, file: Gfid) {
    let now = state.now();
    state.clients.leases.with(|table| table.permits.note_open(file, ask.asker.client, now));
}

/// The ctime for a change of a file's attributes. A program may have seen the one that its mount has predicted.
pub fn ctime_for(ask: &Ask, now: Timestamp) -> Timestamp {
    let is_near = |time: &Timestamp| now <= time.after(BACKDATED_MAX) && *time <= now.after(Duration::from_secs(1));
    ask.queued.map(|queued| queued.time).filter(is_near).unwrap_or(now)
}

/// Ends the permits of mounts whose client leases have expired.
pub fn tick(state: &mut State) {
    state.clients.leases.with(|table| table.permits.expected.retain(|client| state.clients.has_lease(client)));
    for client in state.clients.leases.with(|table| table.permits.holders()) {
        if !state.clients.has_lease(&client) {
            // A backup alone may merely have been cut off from the mount.
            let leads = !led_sets(state).is_empty();
            state.clients.leases.with(|table| table.permits.abandon(client, leads));
            tracing::warn!(%client, "a mount with -o writeback has fallen silent, so changes that it had queued may be lost");
        }
    }
}

/// Whether this shard knows of a mount's permit.
#[cfg(feature = "simulated")]
pub fn has_permit(volume: &Volume, mount: ClientId) -> bool {
    volume.leases().with(|table| table.permits.is_holder(mount))
}

/// Makes all mounts deliver their queued changes. Returns those that have not. If the caller `reports` them, that includes
/// the ones that have fallen silent since the last report.
pub async fn drain(volume: Volume, reports: bool) -> BTreeSet<ClientId> {
    let leases = volume.leases();
    // After a restart, any mount that has not reconnected may have a permit. Its client lease limits the wait.
    while reports && leases.with(|table| !table.permits.expected.is_empty()) && !volume.lock().is_stopped {
        sleep(EXPECTED_POLL).await;
    }
    let wait = |client| {
        let ended = leases.with(|table| table.recall_permit(client, Instant::now()));
        async move { timeout(SYNC_WAITS, ended).await.err().map(|_| client) }
    };
    let late = join_all(leases.with(|table| table.permits.holders()).into_iter().map(wait)).await;
    let abandoned = reports.then(|| leases.with(|table| table.permits.take_abandoned()));
    late.into_iter().flatten().chain(abandoned.into_iter().flatten()).collect()
}
