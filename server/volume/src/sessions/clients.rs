//! The clients of a volume on this node: their sessions, leases and open files, and the results of the requests that they
//! have not acknowledged (R6; PROTOCOL 13, 16).

use super::lock_terms::LockTerms;
use super::lost_writes::LostWrites;
use brickfs_common::attr::Timestamp;
use brickfs_common::fop::Fop;
use brickfs_common::ids::{ClientId, Gfid, NodeId, SetId};
use brickfs_common::lock_proofs::FEATURE_LOCK_PROOFS;
use brickfs_common::membership::set::FIRST_EPOCH;
use brickfs_host::client_lease::client_lease;
use brickfs_records::effect::{Effect, Outcome};
use brickfs_records::meta::Position;
use brickfs_set::Asker;
use brickfs_set::leases::Leases;
use brickfs_set::transactions::OpenObjects;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The remote client that a mount belongs to.
#[derive(Clone, Copy)]
pub struct Owner {
    /// The holder of its certificate.
    pub id: NodeId,
    /// Its mounts that a node knows at once, including those that have been silent for less than a lease.
    pub mounts_max: usize,
}

/// Stored results for one remote mount, which has no more calls in flight.
const REMOTE_RESULTS_MAX: usize = 16_384;

/// How long results are kept of a client that is not heard here. Its calls wait for longer than its lease lasts; or it is
/// heard where another member leads, and asks again here once that one is lost.
const RESULTS_KEPT: Duration = Duration::from_secs(3_600);
/// Of sets that are led here these are its newest so many, or the second number where all clients have `RESULTS_MAX` together.
const RESULTS_LEFT: (usize, usize) = (1_024, 8);

/// Most results kept for one client. It asks again for what was on its way when a connection broke, which is never
/// more than it lets wait; what is older has been answered.
const RESULTS_MAX: usize = 65_536;

/// The epoch of a set by which a client has announced what it has. One that did not know of the set yet had nothing of it
/// from elsewhere, as long as nobody else has led it.
pub fn epoch_of(epochs: &[u64], set: SetId) -> u64 {
    epochs.get(usize::from(set.0)).copied().unwrap_or(FIRST_EPOCH)
}

/// One client.
#[derive(Default)]
pub struct Client {
    /// Number of the newest session.
    pub session: u64,
    /// The client from elsewhere, by its certificate, whose mount this is; none for one of a node.
    pub owner: Option<NodeId>,
    /// The holder of the certificate of its last session. For a mount on another node, that is the node.
    pub holder: Option<NodeId>,
    /// When its last message came.
    pub last_seen: Option<Instant>,
    /// Requests below this one have been answered and are never run again.
    pub lowest_unanswered: u64,
    /// Open counts by object.
    pub opens: HashMap<Gfid, (SetId, u32)>,
    /// The unacknowledged requests that `opens` has counted since the last handshake, each with its object.
    counted_opens: BTreeSet<(u64, Gfid)>,
    /// The epochs of the sets by which it announced what it has open and locked.
    pub epochs: Vec<u64>,
    /// Results of mutations that the client has not acknowledged.
    pub results: BTreeMap<u64, Kept>,
    /// It is of a release that cannot follow a layout change.
    pub is_too_old: bool,
    /// The feature bits of its last handshake.
    pub features: u64,
    /// It is being evicted: its requests and handshakes are refused until its lease has expired.
    pub is_evicted: bool,
    /// Its first handshake since it last had no lease.
    pub leased_since: Option<Instant>,
    /// It has said that it holds no lock and waits for none (`lock_grace`).
    pub has_no_locks: bool,
    /// The sets whose locks were granted to others without waiting for it, each with the epoch of that failover.
    pub unawaited: HashMap<SetId, u64>,
    /// Files whose locks it has lost (`reclaims`). Its requests are refused until a handshake comes without them.
    pub lost_files: HashSet<Gfid>,
    /// It may retry a write that a power loss has voided (`lost_writes`).
    has_lost_writes: bool,
    /// It is known by results alone that were kept or copied: it may be long gone, and is not waited for.
    is_hearsay: bool,
}

/// A result, and the effect whose it is.
#[derive(Clone, Debug)]
pub struct Kept {
    /// The set whose log has it.
    pub set: SetId,
    /// The effect's position there.
    pub position: Position,
    /// The result.
    pub outcome: Outcome,
}

/// All clients.
pub struct Clients {
    /// By id.
    pub by_id: BTreeMap<ClientId, Client>,
    /// Clients whose lease has ended since somebody looked: their records on the bricks go.
    pub ended: Vec<ClientId>,
    /// Which losses of locks are on the disks.
    pub lock_terms: LockTerms,
    /// Their cache leases.
    pub leases: Leases,
    lost_writes: LostWrites,
    open_counts: Arc<HashMap<Gfid, u64>>,
    /// Those of them that were the same on all members when they were compared (`read-check`).
    compared: HashSet<Gfid>,
    /// Clients of an earlier process that have not announced what they have open (PROTOCOL 16).
    expected: HashSet<ClientId>,
    /// Those of them that may hold locks.
    pub awaited: HashSet<ClientId>,
    /// When this process began to serve the volume.
    pub served_since: Instant,
    /// Until then they may.
    grace_until: Instant,
    /// When somebody last looked who has been silent.
    looked_at: Instant,
}

impl Clients {
    /// No clients.
    pub(crate) fn new() -> Clients {
        Clients {
            lost_writes: LostWrites::default(),
            leases: Leases::default(),
            by_id: BTreeMap::new(),
            ended: Vec::new(),
            lock_terms: LockTerms::default(),
            expected: HashSet::new(),
            awaited: HashSet::new(),
            served_since: Instant::now(),
            open_counts: Arc::new(HashMap::new()),
            compared: HashSet::new(),
            grace_until: Instant::now() + client_lease(),
            looked_at: Instant::now(),
        }
    }

    /// Clients of an earlier process may come back within a lease.
    pub fn expect(&mut self, ids: impl IntoIterator<Item = ClientId>) {
        for id in ids {
            self.expected.insert(id);
            self.awaited.insert(id);
        }
        self.grace_until = Instant::now() + client_lease();
    }

    /// A set is led here since an epoch. Its clients may announce their open files within a lease, but locks wait only for
    /// those that may hold some.
    pub fn expect_at_failover(&mut self, set: SetId, since_epoch: u64) {
        let behind = self.behind(set, since_epoch).into_iter();
        let (lockless, others): (Vec<_>, Vec<_>) = behind.partition(|id| self.by_id[id].needs_no_grace());
        for id in lockless {
            self.client(id).unawaited.insert(set, since_epoch);
            self.expected.insert(id);
        }
        self.expect(others);
    }

    /// A client that has greeted will do so once more, as long as there is time for it.
    pub fn expect_again(&mut self, id: ClientId) {
        if Instant::now() < self.grace_until {
            self.expected.insert(id);
            if !self.client(id).needs_no_grace() {
                self.awaited.insert(id);
            }
        }
    }

    /// The set whose effect a request became.
    pub fn set_of_result(&self, client: ClientId, request: u64) -> Option<SetId> {
        Some(self.by_id.get(&client)?.results.get(&request)?.set)
    }

    /// Whether what a client had is still its own: it has greeted, or had before a restart, and not been silent since.
    pub fn has_lease(&self, id: &ClientId) -> bool {
        // Results of its requests may be kept for longer.
        self.expected.contains(id) || self.by_id.get(id).is_some_and(|client| client.session > 0)
    }

    /// All of whom that is so.
    pub fn with_lease(&self) -> Vec<ClientId> {
        self.by_id.keys().chain(&self.expected).copied().filter(|id| self.has_lease(id)).collect()
    }

    /// How many have greeted.
    pub fn sessions_count(&self) -> usize {
        self.by_id.values().filter(|client| client.session > 0).count()
    }

    /// Refuses a greeting under an id that is another one's, or one more of a client from elsewhere than it may have.
    pub fn check_owner(&self, id: &ClientId, owner: Option<Owner>) -> Result<(), String> {
        let (owner, mounts_max) = owner.map_or((None, usize::MAX), |it| (Some(it.id), it.mounts_max));
        match self.by_id.get(id).filter(|known| known.session > 0) {
            Some(known) if known.owner != owner => return Err("this mount ID belongs to another client".to_owned()),
            Some(_) => return Ok(()),
            None => {}
        }
        let count = self.by_id.values().filter(|known| known.owner.is_some() && known.owner == owner).count();
        if count >= mounts_max {
            return Err(format!(
                "this client has {mounts_max} mounts on this node already, including recently closed ones: wait, or raise \
                 max_client_mounts in brickd.toml"
            ));
        }
        Ok(())
    }

    /// Drops results of a set: of these effects, or all.
    pub fn forget_results(&mut self, set: SetId, positions: Option<&[Position]>) {
        let gone: Option<HashSet<&Position>> = positions.map(|positions| positions.iter().collect());
        let is_gone = |position: &Position| gone.as_ref().is_none_or(|gone| gone.contains(position));
        let goes = |kept: &Kept| kept.set == set && is_gone(&kept.position);
        self.by_id.values_mut().for_each(|client| client.results.retain(|_, kept| !goes(kept)));
    }

    /// Whether the result of an effect is known.
    pub fn has_result(&self, effect: &Effect) -> bool {
        let client = effect.client().and_then(|id| self.by_id.get(&id));
        client.is_some_and(|client| client.results.contains_key(&effect.request))
    }

    /// Whether a request has a result on a set from before an epoch.
    pub fn ran_before(&self, set: SetId, client: ClientId, request: u64, epoch: u32) -> bool {
        let kept = self.by_id.get(&client).and_then(|client| client.results.get(&request));
        kept.is_some_and(|kept| kept.set == set && kept.position.epoch < epoch)
    }

    /// Whether a client has got the answer to a request.
    pub fn has_seen(&self, client: &ClientId, request: u64) -> bool {
        self.by_id.get(client).is_some_and(|client| request < client.lowest_unanswered)
    }

    /// The clients that have not said yet what they have of a set that is led here since an epoch.
    pub fn behind(&self, set: SetId, since_epoch: u64) -> Vec<ClientId> {
        let knows = |client: &Client| client.session > 0 && epoch_of(&client.epochs, set) >= since_epoch;
        // Also those that are known by their effects alone; of the long silent ones only results are left.
        let behind = self.by_id.iter().filter(|(_, client)| !knows(client) && !client.is_silent(Instant::now()));
        behind.filter(|(_, client)| client.session > 0 || !client.is_hearsay).map(|(id, _)| *id).collect()
    }

    /// The client holds a lease at a set's primary. If this node takes over soon, it waits for the client to reclaim its locks.
    pub fn note_leased_elsewhere(&mut self, id: ClientId) {
        let client = self.client(id);
        if client.session == 0 {
            (client.is_hearsay, client.last_seen) = (false, Some(Instant::now()));
        }
    }

    /// A client, known from now on.
    pub fn client(&mut self, id: ClientId) -> &mut Client {
        self.by_id.entry(id).or_default()
    }

    /// Which objects are open now.
    pub fn opens(&self) -> OpenObjects {
        OpenObjects {
            counts: self.open_counts.clone(),
            is_grace: self.is_grace(),
            leases: self.leases.clone(),
            author: None,
        }
    }

    /// The clients that have an object open.
    pub fn holders_of(&self, gfid: &Gfid) -> Vec<ClientId> {
        let holders = self.by_id.iter().filter(|(_, client)| client.opens.contains_key(gfid));
        let mut holders: Vec<ClientId> = holders.map(|(id, _)| *id).collect();
        holders.sort_unstable();
        holders
    }

    /// Whether clients may still announce themselves.
    pub fn is_grace(&self) -> bool {
        // Until `end_silent` has seen that the time is over, and has forgiven what this process stood still.
        !self.expected.is_empty()
    }

    /// Whether an open file is known to be the same on all members.
    pub fn is_compared(&self, gfid: &Gfid) -> bool {
        self.compared.contains(gfid)
    }

    /// A file is the same on all members: that counts for as long as it is open.
    pub fn note_compared(&mut self, gfid: Gfid) {
        if self.open_counts.contains_key(&gfid) {
            self.compared.insert(gfid);
        }
    }

    /// Open files are to be compared again.
    pub fn forget_compared(&mut self) {
        self.compared.clear();
    }

    /// Counts the open that a request makes. A retry within one session is not counted again: the client releases the
    /// file only once, and its space would stay in use after its deletion.
    pub fn note_open(&mut self, asker: Asker, gfid: Gfid, home: SetId) {
        let counted = &mut self.client(asker.client).counted_opens;
        if counted.len() >= REMOTE_RESULTS_MAX {
            counted.pop_first();
        }
        if counted.insert((asker.request, gfid)) {
            self.count_open(asker.client, gfid, home, 1);
        }
    }

    /// Changes how often a client has an object open; true if nobody has it open any more.
    pub fn count_open(&mut self, id: ClientId, gfid: Gfid, home: SetId, delta: i32) -> bool {
        let opens = &mut self.by_id.entry(id).or_default().opens;
        let entry = opens.entry(gfid).or_insert((home, 0));
        let before = entry.1;
        entry.1 = before.saturating_add_signed(delta);
        let after = entry.1;
        if after == 0 {
            opens.remove(&gfid);
        }
        self.add_open(gfid, i64::from(after) - i64::from(before))
    }

    /// Replaces all that a client has open by what it announces; answers what nobody has open any more.
    pub fn announce(&mut self, id: ClientId, opens: HashMap<Gfid, (SetId, u32)>) -> Vec<(Gfid, SetId)> {
        let mut before = std::mem::take(&mut self.client(id).opens);
        Arc::make_mut(&mut self.open_counts).reserve(opens.len().saturating_sub(before.len()));
        for (gfid, (_, count)) in &opens {
            let known = before.remove(gfid).map_or(0, |(_, count)| count);
            if *count != known {
                self.add_open(*gfid, i64::from(*count) - i64::from(known));
            }
        }
        self.client(id).opens = opens;
        self.client(id).counted_opens.clear();
        self.leases.unsubscribe(id);
        self.client(id).leased_since.get_or_insert_with(Instant::now);
        self.expected.remove(&id);
        self.awaited.remove(&id);
        self.close_all(before)
    }

    /// Ends clients that have been silent for a lease; answers what nobody has open any more. `led_elsewhere` are sets of
    /// which a backup is here.
    pub fn end_silent(&mut self, now: Instant, led_elsewhere: &[SetId]) -> Vec<(Gfid, SetId)> {
        self.forgive_stall(now);
        self.trim_lost_writes(now);
        let ended = self.by_id.iter().filter(|(_, c)| c.is_silent(now) && !c.has_only_results(now, led_elsewhere));
        let ended: Vec<ClientId> = ended.map(|(id, _)| *id).collect();
        let mut closed = Vec::new();
        if now >= self.grace_until {
            // Who is there still has what it has; it was told of another epoch than this node, and did not greet again.
            let is_there = |id: &ClientId| self.by_id.get(id).is_some_and(|c| c.session > 0 && !c.is_silent(now));
            self.awaited.clear();
            self.ended.extend(self.expected.drain().filter(|id| !is_there(id)));
        }
        for id in ended {
            self.ended.push(id);
            self.leases.unsubscribe(id);
            tracing::info!(client = %id, "a client's lease has expired");
            let Some(mut client) = self.by_id.remove(&id) else { continue };
            if !client.unawaited.is_empty() {
                // Others may have its locks. It must not come back as a client whose reclaims are believed.
                self.expected.remove(&id);
                self.awaited.remove(&id);
            }
            closed.extend(self.close_all(std::mem::take(&mut client.opens)));
            let has_room = self.by_id.values().map(|other| other.results.len()).sum::<usize>() < RESULTS_MAX;
            let left = if has_room { RESULTS_LEFT.0 } else { RESULTS_LEFT.1 };
            let too_old = client.results_here(led_elsewhere).nth(left);
            client.results.retain(|request, kept| Some(*request) > too_old || led_elsewhere.contains(&kept.set));
            if client.may_ask_later(now) {
                let left = Client { last_seen: client.last_seen, results: client.results, ..Client::default() };
                self.by_id.insert(id, left);
            }
        }
        closed
    }

    /// Lost writes are kept as long as results would be.
    fn trim_lost_writes(&mut self, now: Instant) {
        self.lost_writes.retain(|id, request, newer| {
            let client = self.by_id.get(&id).filter(|client| request >= client.lowest_unanswered);
            client.is_some_and(|client| newer < RESULTS_LEFT.0 || !client.is_silent(now))
        });
        self.by_id.iter_mut().for_each(|(id, client)| client.has_lost_writes = self.lost_writes.has_any(*id));
    }

    /// Whether the retry of a request without a result would overwrite another client's later change.
    pub fn is_superseded(&self, client: ClientId, request: u64, fop: &Fop) -> bool {
        self.lost_writes.is_superseded(client, request) && !matches!(fop, Fop::Write { flags, .. } if flags.append)
    }

    /// When a write began that a crash or a power loss has left without a result.
    pub fn lost_attempt(&self, asker: Asker) -> Option<Timestamp> {
        self.lost_writes.last_attempt(asker.client, asker.request)
    }

    /// Whether another client may still retry a change of this object.
    pub fn others_may_retry(&self, client: ClientId, gfid: &Gfid) -> bool {
        let changes_it = |kept: &Kept| kept.outcome.object.is_some_and(|(object, _)| object == gfid.0);
        let mut others = self.by_id.iter().filter(|(id, _)| **id != client);
        self.lost_writes.concerns(gfid.0) || others.any(|(_, other)| other.results.values().any(changes_it))
    }

    /// Called every second; where that took longer it is this process that stood still, stopped or waiting for a disk,
    /// and what clients sent meanwhile may not have been read.
    fn forgive_stall(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(self.looked_at);
        self.looked_at = now;
        // `host::leases` relies on this being less than a third of the lease.
        if gap <= client_lease() * 4 / 15 {
            return;
        }
        tracing::warn!(
            seconds = gap.as_secs(),
            "brickd was stalled: its clients' leases are extended by the same time"
        );
        self.grace_until += gap;
        for client in self.by_id.values_mut() {
            client.last_seen = client.last_seen.map(|at| at + gap);
        }
    }

    fn close_all(&mut self, opens: HashMap<Gfid, (SetId, u32)>) -> Vec<(Gfid, SetId)> {
        let close = |(gfid, (home, count)): (Gfid, (SetId, u32))| {
            self.add_open(gfid, -i64::from(count)).then_some((gfid, home))
        };
        opens.into_iter().filter_map(close).collect()
    }

    fn add_open(&mut self, gfid: Gfid, delta: i64) -> bool {
        if delta == 0 {
            return !self.open_counts.contains_key(&gfid);
        }
        // Shared only while a set decides, so this is a plain change of the map.
        let counts = Arc::make_mut(&mut self.open_counts);
        let count = counts.entry(gfid).or_insert(0);
        *count = count.saturating_add_signed(delta);
        if *count == 0 {
            counts.remove(&gfid);
            if !self.compared.is_empty() {
                self.compared.remove(&gfid);
            }
            return true;
        }
        false
    }

    /// Keeps the result of an effect for retries of its request.
    pub fn remember(&mut self, set: SetId, effect: &Effect) {
        let is_lost_write = self.lost_writes.note(set, effect);
        let Some(id) = effect.client() else { return };
        let client = self.by_id.entry(id).or_default();
        client.is_hearsay = effect.steps.is_empty() && (client.is_hearsay || client.is_silent(Instant::now()));
        if client.session == 0 || client.last_seen.is_none() {
            // It speaks to another node, whose effects come here.
            client.last_seen = Some(Instant::now());
        }
        if is_lost_write {
            return;
        }
        if effect.outcome.aborted {
            client.results.remove(&effect.request);
        } else {
            let kept = Kept { set, position: effect.position, outcome: effect.outcome.clone() };
            client.results.insert(effect.request, kept);
            let results_max = if client.owner.is_some() { REMOTE_RESULTS_MAX } else { RESULTS_MAX };
            if client.results.len() > results_max {
                client.results.pop_first();
            }
        }
    }

    /// Records without steps that carry the results still needed from a segment of a set's log: of each client the
    /// newest first, for it is those that it may ask for again, should there not be room for all.
    pub fn kept_results(&self, set: SetId) -> Vec<Effect> {
        let record = |id: &ClientId, request: u64, kept: &Kept| Effect {
            position: kept.position,
            time: Default::default(),
            client: id.0,
            request,
            steps: Vec::new(),
            outcome: kept.outcome.clone(),
        };
        let mut kept = Vec::new();
        for (id, client) in &self.by_id {
            let results = client.results.iter().rev().filter(|(_, kept)| kept.set == set);
            let records = results.map(|(request, kept)| record(id, *request, kept));
            kept.extend(records.enumerate());
        }
        let lost: Vec<Effect> = self.lost_writes.records(set).filter(|lost| !self.has_result(lost)).collect();
        kept.extend(lost.chunk_by(|a, b| a.client == b.client).flat_map(|lost| lost.iter().cloned().enumerate()));
        kept.sort_by_key(|(age, _)| *age);
        kept.into_iter().map(|(_, record)| record).collect()
    }
}

impl Client {
    /// Release 0.2 always gets its grace period, because it cannot report that it has missed a primary (`lock_terms`).
    fn needs_no_grace(&self) -> bool {
        self.has_no_locks && self.features & FEATURE_LOCK_PROOFS != 0
    }

    fn is_silent(&self, now: Instant) -> bool {
        self.last_seen.is_none_or(|at| now.saturating_duration_since(at) > client_lease())
    }

    /// Whether it has results, and was heard not too long ago to ask for them.
    fn may_ask_later(&self, now: Instant) -> bool {
        let is_recent = self.last_seen.is_some_and(|at| now.saturating_duration_since(at) <= RESULTS_KEPT);
        is_recent && (self.has_lost_writes || !self.results.is_empty())
    }

    /// Whether all that is left of it are results that may be asked for here later.
    fn has_only_results(&self, now: Instant, led_elsewhere: &[SetId]) -> bool {
        self.may_ask_later(now)
            && self.session == 0
            && self.opens.is_empty()
            && self.results_here(led_elsewhere).nth(RESULTS_LEFT.0).is_none()
    }

    /// The requests that have results in sets which are led here, the newest first.
    fn results_here(&self, led_elsewhere: &[SetId]) -> impl Iterator<Item = u64> {
        self.results.iter().rev().filter(|(_, kept)| !led_elsewhere.contains(&kept.set)).map(|(request, _)| *request)
    }

    /// A message came: the lease goes on, results that the client has seen are dropped.
    pub fn seen(&mut self, lowest_unanswered: u64) {
        self.last_seen = Some(Instant::now());
        self.lowest_unanswered = self.lowest_unanswered.max(lowest_unanswered);
        if self.results.first_key_value().is_some_and(|(request, _)| *request < lowest_unanswered) {
            self.results = self.results.split_off(&lowest_unanswered);
        }
        while self.counted_opens.first().is_some_and(|(request, _)| *request < lowest_unanswered) {
            self.counted_opens.pop_first();
        }
    }
}

#[cfg(test)]
mod tests;
