//! Decides which cache leases go with a reply, and takes the mounts' acknowledgements. Operations know nothing of this:
//! a request applies before it runs, and gets leases on what its reply shows if nobody has changed that meanwhile.

use super::orphans;
use crate::{State, Volume};
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, CallHeader, Fop, FopReply, Making, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::leases::{Grant, Lease, LeaseKey, LeaseRequest, Report, TERM, Xattrs};
use brickfs_common::stripes::is_partial;
use brickfs_common::versions::{CLUSTER_VERSION_0_3, CLUSTER_VERSION_0_4};
use brickfs_set::leases::{Application, Recalls, Table, recalls};
use brickfs_set::replication::status::mark_for_reads;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use tokio::time::Instant;

/// The extended attributes of so many objects are read before other requests have their turn.
const OBJECTS_AT_ONCE: usize = 64;

/// A running request whose reply may get leases.
pub struct Applicant {
    volume: Volume,
    application: Application,
    /// The map under which it began.
    applied: u64,
    set: SetId,
    fop: Fop,
    wants_xattrs: bool,
}

/// Lets a session use leases. Call it once. `None` if the session is over.
pub fn subscribe(volume: &Volume, client: ClientId, session: u64) -> Option<Recalls> {
    let state = volume.lock();
    state.clients.by_id.get(&client).filter(|known| known.session == session)?;
    Some(state.clients.leases.subscribe(client, session))
}

/// Takes what a request says about leases, before it runs.
pub fn apply(
    volume: &Volume,
    (client, session): (ClientId, u64),
    header: &CallHeader,
    fop: &Fop,
    request: LeaseRequest,
) -> Option<Applicant> {
    let (state, set) = (&mut *volume.lock(), SetId(header.set));
    let application =
        state.clients.leases.with(|table| table.apply(client, session, request.last_abandoned, Instant::now()))?;
    let may_get_leases = match fop {
        Fop::Renew => {
            let report = request.report.filter(|report| report.session == session)?;
            take_report(state, client, set, &report);
            report.wants_term
        }
        Fop::Read { .. } | Fop::Write { .. } | Fop::Release { .. } => false,
        // A retry is answered from the first run, whose name may be another file's by now.
        _ => {
            state.clients.set_of_result(client, header.request).is_none()
                && !state.running.contains(client, header.request)
        }
    };
    may_get_leases.then(|| Applicant {
        volume: volume.clone(),
        application,
        applied: state.applied,
        set,
        fop: fop.clone(),
        wants_xattrs: request.wants_xattrs && !fop.is_mutation(),
    })
}

fn take_report(state: &mut State, client: ClientId, set: SetId, report: &Report) {
    for (gfid, count) in &report.opened {
        state.clients.count_open(client, *gfid, set, i32::try_from(*count).unwrap_or(i32::MAX));
    }
    match report.acknowledged {
        u64::MAX => state.clients.leases.unsubscribe(client),
        number => state.clients.leases.with(|table| table.acknowledge((client, set, number))),
    }
    delete_spared(state);
}

fn delete_spared(state: &mut State) {
    for file in state.clients.leases.with(Table::take_spared) {
        orphans::delete_if_orphan(state, file);
    }
}

fn is_answer(reply: &FopReply) -> bool {
    matches!(reply.result, Ok(_) | Err(Errno::ENOENT | Errno::ENODATA)) && reply.go_to.is_none()
}

impl Applicant {
    /// The grants for the request's reply.
    pub async fn grants(self, reply: &FopReply) -> Vec<Grant> {
        // Boxed, so that it does not enlarge the future of every request.
        let xattrs = if self.wants_xattrs { Box::pin(self.read_xattrs(reply)).await } else { HashMap::new() };
        let state = &mut *self.volume.lock();
        if !is_answer(reply) || state.applied != self.applied || !state.options.has_cache_leases {
            return Vec::new();
        }
        let mut by_set = BTreeMap::from_iter((self.fop == Fop::Renew).then_some((self.set, Vec::new())));
        for (set, key) in self.objects(state, reply).into_iter().chain(self.names(state, reply)) {
            by_set.entry(set).or_default().push(key);
        }
        let grant = |(set, mut keys): (SetId, Vec<LeaseKey>)| {
            let engine = may_grant(state, set).then(|| state.brick(set))??;
            // A new primary waits for this one's lease, and so needs to know nothing of the mounts' terms.
            let (term, prepared) = (engine.lease_left()?.min(TERM), recalls::prepared_keys(engine));
            keys.retain(|key| !prepared.contains(key) && !engine.transit().refuses_lease(*key));
            let mark = mark_for_reads(engine).filter(|_| state.world.cluster_version() >= CLUSTER_VERSION_0_4);
            let grant =
                state.clients.leases.with(|table| table.grant(self.application, set, keys, term, Instant::now()))?;
            let keys = if xattrs.is_empty() { &[][..] } else { &grant.keys };
            let xattrs = keys.iter().map(|key| xattrs.get(&(set, *key)).cloned()).collect();
            Some(Grant { mark, xattrs, ..grant })
        };
        by_set.into_iter().filter_map(grant).collect()
    }

    /// The extended attributes of the objects that a reply is about. They are read between the application and the grant,
    /// so the lease covers them. An object that cannot be read is left out, and the mount's own request gets the error.
    async fn read_xattrs(&self, reply: &FopReply) -> HashMap<Lease, Xattrs> {
        let mut objects = if is_answer(reply) { self.objects(&mut self.volume.lock(), reply) } else { Vec::new() };
        objects.retain(|(_, key)| reply.parent.as_ref().is_none_or(|parent| parent.gfid != key.gfid()));
        let read = |state: &mut State, (set, key): Lease| {
            let store = may_grant(state, set).then(|| state.brick(set))??.store();
            let names = store.xattr_names(&key.gfid()).ok()?;
            Some(((set, key), Xattrs::collect(&names, |name| store.xattr(&key.gfid(), name))?))
        };
        let mut found = HashMap::new();
        for (turn, some) in objects.chunks(OBJECTS_AT_ONCE).enumerate() {
            if turn > 0 {
                tokio::task::yield_now().await;
            }
            let state = &mut *self.volume.lock();
            found.extend(some.iter().filter_map(|lease| read(state, *lease)));
        }
        found
    }

    fn objects(&self, state: &mut State, reply: &FopReply) -> Vec<Lease> {
        let asked = match self.fop {
            Fop::GetXattr { object, .. } | Fop::ListXattr { object } | Fop::ReadLink { object } => {
                state.attr_at_home(object).ok()
            }
            _ => None,
        };
        let entries = if let Ok(Answer::Entries { entries, .. }) = &reply.result { &entries[..] } else { &[] };
        let attrs = [&asked, &reply.attr, &reply.parent, &reply.new_parent].into_iter();
        let root = ObjectRef { gfid: Gfid::ROOT, home: state.map.root_home };
        let lease = |attr: &Attr| match attr.gfid {
            // Any set answers for the root from its copy.
            Gfid::ROOT => self.fop.objects().contains(&Some(root)).then_some((root.home, LeaseKey::Object(root.gfid))),
            // A lease would keep a file without a name from ever being deleted.
            _ if attr.nlink == 0 || is_partial(attr) || attr.kind == Kind::File && state.map.is_part(attr.gfid) => None,
            gfid => Some((attr.home, LeaseKey::Object(gfid))),
        };
        attrs.chain(entries.iter().map(|entry| &entry.attr)).flatten().filter_map(lease).collect()
    }

    fn names(&self, state: &State, reply: &FopReply) -> Option<Lease> {
        let (set, directory) = match (&self.fop, &reply.result) {
            (Fop::Lookup { parent, name } | Fop::LookupOpen { parent, name, .. }, Err(Errno::ENOENT)) => {
                (state.dentry_set(&parent.gfid, name), parent.gfid)
            }
            // Later pages may come from a snapshot that is older than this request.
            (Fop::ReadDir { directory, after: 0, .. }, Ok(_)) => (self.set, directory.gfid),
            (Fop::Make { making: Making::Directory, .. }, Ok(_)) => reply.attr.as_ref().map(|it| (it.home, it.gfid))?,
            _ => return None,
        };
        Some((set, LeaseKey::Names(directory)))
    }
}

/// Whether names or the root are about to get other owners. During the sweep they have them already, and the answer of
/// a name's new owner is final (`rebalance::owner`).
fn changes_owners(map: &VolumeMap) -> bool {
    map.layout_change().is_some() && map.previous_layout().is_none() || map.is_after_loss()
}

/// Whether a set decides everything that its leases would cover, and changes it only by effects.
pub(super) fn may_grant(state: &mut State, set: SetId) -> bool {
    let is_on = state.options.has_cache_leases && state.world.cluster_version() >= CLUSTER_VERSION_0_3;
    is_on
        && !changes_owners(&state.map)
        && state.brick(set).is_some_and(|engine| {
            engine.is_primary()
                && engine.leads()
                && engine.is_settled()
                && !engine.is_in_doubt()
                && !engine.has_failed()
        })
}

/// Recalls everything from the sets that may no longer grant. Call it after each new map.
pub fn review(state: &mut State) {
    let leases = state.clients.leases.clone();
    for set in leases.with(|table| BTreeSet::from_iter(table.in_use().map(|(_, set)| set))) {
        if !may_grant(state, set) {
            leases.with(|table| table.void(set, Instant::now()));
        }
    }
}

/// Ends waits whose terms are over, and notices failed bricks.
pub fn tick(state: &mut State) {
    review(state);
    if state.is_stopped {
        return state.clients.leases.stop();
    }
    state.clients.leases.tick();
    super::writeback::tick(state);
    delete_spared(state);
}

/// After a restart, waits for the terms that the last process may have granted to the clients that its bricks have
/// `noted`. A replicated set needs no such wait, because it serves only after a whole primary lease.
pub fn inherit(state: &mut State, noted: &[ClientId]) {
    state.clients.leases.with(|table| table.permits.expected.extend(noted));
    if state.options.has_cache_leases && state.bricks().any(|engine| !engine.can_fail_over()) {
        // A power loss may have erased notes. No client has this ID, so the wait lasts a whole term.
        let unknown = state.bricks().any(|engine| engine.is_in_doubt()).then_some(ClientId([0; 16]));
        state.clients.leases.with(|table| table.inherit(noted.iter().copied().chain(unknown), Instant::now()));
    }
}

/// Whether a set may do its part of a resize. Names get another owner only when no mount can use a lease. A handover
/// recalls the leases of its own object.
pub fn allow_resizing(state: &State, set: SetId) -> bool {
    !changes_owners(&state.map) || state.clients.leases.with(|table| table.awaited_by(set).is_empty())
}
