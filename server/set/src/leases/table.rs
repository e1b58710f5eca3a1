//! The cache leases of one shard, as a state machine without I/O or a clock.
//!
//! ```text
//!          grant           change, limit, void              acknowledgement, end of the session
//! (none) ────────▶ Held ───────────────────────▶ Recalled ─────────────────────────────────────▶ (none)
//!                   ▲───────────── grant ───────────┘
//! ```
//!
//! The recall of a change is *awaited* until its acknowledgement or the end of the holder's term, and replies about the
//! change's subjects wait for it. The entry stays until the acknowledgement, because the holder may have the file open.

use super::permits::Permits;
use super::recent::Recent;
use super::visits::Visits;
use brickfs_common::activity::LeaseCounts;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::leases::{Cause, Grant, Lease, LeaseKey, Recall, TERM};
use brickfs_common::writeback::Status;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Added to a term, for clocks that run at different rates.
const MARGIN: Duration = Duration::from_millis(100);
/// A key that another client has changed gets no grant for this long, so a stream of writes rarely waits for a recall.
const CONTENDED_FOR: Duration = Duration::from_secs(2);
/// A recall counts as acknowledged after this time. A silent mount has lost its session long before.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(60);
/// Most keys that one recall takes back to make room.
const EVICTED_MAX: usize = 1024;

/// Identifies a recall: its holder, its set and its number.
pub type RecallId = (ClientId, SetId, u64);

/// Above these numbers of leases, the oldest are recalled. A lease takes about 150 bytes.
#[derive(Clone, Copy)]
pub struct Limits {
    /// Of one mount, on all sets together. A mount does not report what its cache evicts, so more would only waste memory.
    pub mount: usize,
    /// Of the table. With unacknowledged recalls it can have a quarter more entries.
    pub shard: usize,
}

/// What a change does to leases.
#[derive(Default)]
pub struct Changed {
    /// The mount whose request causes it, and which will get the reply.
    pub author: Option<ClientId>,
    /// Keys that the author keeps, because its request names them.
    pub named: Vec<LeaseKey>,
    /// Keys that all holders lose.
    pub others: Vec<LeaseKey>,
    /// The transaction that it belongs to, as a subject.
    pub transaction: Option<Gfid>,
}

/// A request that may get leases.
#[derive(Clone, Copy)]
pub struct Application {
    client: ClientId,
    session: u64,
    /// The mount counts its term from an earlier moment.
    arrived: Instant,
    mark: u64,
}

#[derive(Clone, Copy)]
enum Entry {
    /// With its place in `Holder::held`.
    Held(u64),
    Recalled(u64, Cause),
}

#[derive(Default)]
struct Mount {
    session: u64,
    last_abandoned: u64,
    /// The unanswered reads for `take_access`.
    accesses: BTreeSet<u64>,
    counts: LeaseCounts,
    sets: BTreeMap<SetId, Holder>,
    visits: Visits,
}

/// One mount on one set.
#[derive(Default)]
struct Holder {
    /// Oldest first.
    held: BTreeMap<u64, LeaseKey>,
    /// The end of the term, with the margin. `None` if everything has been recalled since the last grant.
    until: Option<Instant>,
    last_recall: u64,
    /// Each with its number and the time of its sending.
    unacknowledged: VecDeque<(u64, Instant, Vec<LeaseKey>)>,
}

struct Awaited {
    until: Instant,
    /// `None` stands for everything.
    subjects: Option<BTreeSet<Gfid>>,
}

/// See the module.
pub struct Table {
    /// The mounts that may have queued changes.
    pub permits: Permits,
    limits: Limits,
    mounts: BTreeMap<ClientId, Mount>,
    entries: BTreeMap<(LeaseKey, SetId, ClientId), Entry>,
    awaited: BTreeMap<RecallId, Awaited>,
    recent: Recent,
    contended: BTreeMap<Lease, Instant>,
    /// Files that were not deleted because a holder may have them open.
    spared: BTreeSet<(Gfid, SetId)>,
    /// Those that have lost a holder since.
    freed: Vec<ObjectRef>,
    counts: LeaseCounts,
    outbox: Vec<(ClientId, Recall)>,
}

impl Table {
    pub fn new(limits: Limits) -> Table {
        let (mounts, entries, awaited, recent, contended, spared, freed, counts, outbox) = Default::default();
        Table {
            permits: Permits::default(),
            limits,
            mounts,
            entries,
            awaited,
            recent,
            contended,
            spared,
            freed,
            counts,
            outbox,
        }
    }

    /// These clients may have a term from an earlier process. All replies wait until they reconnect or it has ended.
    pub fn inherit(&mut self, clients: impl IntoIterator<Item = ClientId>, now: Instant) {
        let all = |client| ((client, SetId(0), 0), Awaited { until: now + TERM + MARGIN, subjects: None });
        self.awaited.extend(clients.into_iter().map(all));
    }

    /// A session begins to use leases.
    pub fn begin_session(&mut self, client: ClientId, session: u64) {
        self.end_session(client);
        self.mounts.insert(client, Mount { session, ..Mount::default() });
    }

    /// The mount has dropped all its leases and reported its open files, or it is gone.
    pub fn end_session(&mut self, client: ClientId) {
        self.awaited.retain(|(holder, ..), _| *holder != client);
        for (set, holder) in self.mounts.remove(&client).map(|mount| mount.sets).unwrap_or_default() {
            self.counts.held -= holder.held.len() as u64;
            for key in holder.held.into_values().chain(holder.unacknowledged.into_iter().flat_map(|(.., keys)| keys)) {
                self.remove((key, set, client));
            }
        }
    }

    fn remove(&mut self, entry @ (key, home, _): (LeaseKey, SetId, ClientId)) {
        self.entries.remove(&entry);
        if self.spared.remove(&(key.gfid(), home)) {
            self.freed.push(ObjectRef { gfid: key.gfid(), home });
        }
    }

    /// Call this before a request runs. `None` if its session has ended.
    pub fn apply(&mut self, client: ClientId, session: u64, last_abandoned: u64, now: Instant) -> Option<Application> {
        let mount = self.mounts.get_mut(&client).filter(|mount| mount.session == session)?;
        mount.last_abandoned = mount.last_abandoned.max(last_abandoned);
        Some(Application { client, session, arrived: now, mark: self.recent.mark() })
    }

    /// Grants a term, and leases on those keys that no other client has changed since the application.
    pub fn grant(
        &mut self,
        to: Application,
        set: SetId,
        mut keys: Vec<LeaseKey>,
        term: Duration,
        now: Instant,
    ) -> Option<Grant> {
        let mount = self.mounts.get_mut(&to.client).filter(|mount| mount.session == to.session)?;
        let holder = mount.sets.entry(set).or_default();
        // A mount that ignores recalls could otherwise delay one change after another.
        if holder.unacknowledged.front().is_some_and(|(_, sent, _)| *sent + TERM < now) {
            return None;
        }
        keys.retain(|key| {
            self.recent.is_unchanged((set, *key), to.client, to.mark) && !self.contended.contains_key(&(set, *key))
        });
        keys.truncate((self.limits.shard + self.limits.shard / 4).saturating_sub(self.entries.len()));
        for key in &keys {
            let place = holder.held.last_key_value().map_or(0, |(last, _)| last + 1);
            holder.held.insert(place, *key);
            if let Some(Entry::Held(before)) = self.entries.insert((*key, set, to.client), Entry::Held(place)) {
                holder.held.remove(&before);
                continue;
            }
            for counts in [&mut mount.counts, &mut self.counts] {
                counts.held += 1;
                counts.granted += 1;
            }
        }
        holder.until = holder.until.max(Some(to.arrived + term + MARGIN));
        let grant = Grant { set, last_recall: holder.last_recall, term, keys, mark: None, xattrs: Vec::new() };
        self.make_room(to.client, now);
        Some(grant)
    }

    fn all_holders(&self) -> impl Iterator<Item = (ClientId, SetId, &Holder)> {
        self.mounts.iter().flat_map(|(client, mount)| mount.sets.iter().map(|(set, holder)| (*client, *set, holder)))
    }

    fn make_room(&mut self, client: ClientId, now: Instant) {
        loop {
            let is_full = self.counts.held as usize > self.limits.shard;
            if !is_full && self.counts_of(client).held as usize <= self.limits.mount {
                return;
            }
            let candidates = self.all_holders().filter(|(of, ..)| is_full || *of == client);
            let giver = candidates.max_by_key(|(.., holder)| holder.held.len());
            let Some((client, set, holder)) = giver else { return };
            let oldest = holder.held.values().take(holder.held.len().div_ceil(8).min(EVICTED_MAX)).copied().collect();
            self.recall(client, set, Some(oldest), Cause::Limit, now);
        }
    }

    fn holders(&self, key: LeaseKey) -> impl Iterator<Item = (SetId, ClientId, Entry)> {
        let all = (key, SetId(0), ClientId([0; 16]))..=(key, SetId(u16::MAX), ClientId([u8::MAX; 16]));
        self.entries.range(all).map(|(&(_, set, client), entry)| (set, client, *entry))
    }

    /// Queues a recall of these keys, or of all.
    fn recall(
        &mut self,
        client: ClientId,
        set: SetId,
        keys: Option<Vec<LeaseKey>>,
        cause: Cause,
        now: Instant,
    ) -> Option<RecallId> {
        let mount = self.mounts.get_mut(&client)?;
        let holder = mount.sets.get_mut(&set)?;
        holder.last_recall += 1;
        let unacknowledged = holder.unacknowledged.iter().flat_map(|(.., keys)| keys);
        let all = || holder.held.values().chain(unacknowledged).copied().collect();
        let (number, recalled) = (holder.last_recall, keys.clone().unwrap_or_else(all));
        for key in &recalled {
            if let Some(Entry::Held(place)) = self.entries.insert((*key, set, client), Entry::Recalled(number, cause)) {
                holder.held.remove(&place);
                for counts in [&mut mount.counts, &mut self.counts] {
                    counts.held -= 1;
                    counts.recalled += 1;
                }
            }
        }
        holder.unacknowledged.push_back((number, now, recalled));
        if let Some(until) = holder.until.filter(|until| cause == Cause::Change && now < *until) {
            self.awaited.insert((client, set, number), Awaited { until, subjects: Some(BTreeSet::new()) });
        }
        holder.until = holder.until.filter(|_| keys.is_some());
        self.outbox.push((client, Recall { set, number, keys, cause }));
        Some((client, set, number))
    }

    /// A client is about to use the names in a directory.
    pub fn visit(&mut self, directory: Gfid, user: ClientId) {
        if let Some(mount) = self.mounts.get_mut(&user) {
            mount.visits.add(directory);
        }
    }

    /// Takes a mount's status. Returns whether its permit is still valid, and whether it has all its exclusive directories.
    pub fn note_status(&mut self, client: ClientId, status: &Status) -> (bool, bool) {
        let Table { permits, mounts, .. } = self;
        let is_cached = |directory: Gfid| mounts.iter().any(|(id, it)| *id != client && it.visits.may_have(directory));
        (permits.note_status(client, status.tag), permits.set_exclusive(client, &status.exclusive, is_cached))
    }

    /// Recalls all permits, and grants none for a while.
    pub fn suspend_permits(&mut self, now: Instant) {
        self.permits.suspend(now).into_iter().for_each(|client| drop(self.recall_permit(client, now)));
    }

    /// Recalls a mount's permit, and returns a channel that closes when it has ended. A mount that has never had a lease
    /// here learns of that from the answer to its next status.
    pub fn recall_permit(&mut self, client: ClientId, now: Instant) -> oneshot::Receiver<()> {
        let (tag, ended) = self.permits.recall(client);
        let set = self.mounts.get(&client).and_then(|mount| mount.sets.keys().next().copied());
        if let Some((tag, set)) = tag.zip(set) {
            self.recall(client, set, Some(vec![tag.recall_key()]), Cause::Limit, now);
        }
        ended
    }

    /// Recalls the leases on what is about to change.
    pub fn change(&mut self, set: SetId, changed: &Changed, now: Instant) {
        let (mut to_recall, mut recalls) = (BTreeMap::<ClientId, BTreeSet<LeaseKey>>::new(), BTreeSet::new());
        let keys = changed.named.iter().map(|key| (*key, changed.author));
        let keys = keys.chain(changed.others.iter().map(|key| (*key, None)));
        for (key, keeper) in keys.clone() {
            self.recent.note((set, key), keeper);
            let mut is_contended = false;
            for (_, client, entry) in self.holders(key).filter(|(of, client, _)| *of == set && Some(*client) != keeper)
            {
                let is_author = Some(client) == changed.author;
                is_contended |= !is_author && matches!(entry, Entry::Held(_));
                match entry {
                    Entry::Recalled(..) if is_author => {}
                    Entry::Recalled(number, Cause::Change) => recalls.extend([(client, set, number)]),
                    // The other causes have no deadline, so their recalls are repeated.
                    Entry::Recalled(..) | Entry::Held(_) => to_recall.entry(client).or_default().extend([key]),
                }
            }
            self.contended.extend(is_contended.then_some(((set, key), now + CONTENDED_FOR)));
        }
        for (client, keys) in to_recall {
            let cause = if Some(client) == changed.author { Cause::OwnChange } else { Cause::Change };
            recalls.extend(self.recall(client, set, Some(Vec::from_iter(keys)), cause, now));
        }
        for recall in recalls {
            if let Some(Awaited { subjects: Some(subjects), .. }) = self.awaited.get_mut(&recall) {
                subjects.extend(keys.clone().map(|(key, _)| key.gfid()).chain(changed.transaction));
            }
        }
    }

    /// A client has moved an object's access time. Recalls the other mounts' leases, and makes nobody wait.
    pub fn access(&mut self, file: ObjectRef, reader: ClientId, now: Instant) {
        let key = LeaseKey::Object(file.gfid);
        self.recent.note((file.home, key), Some(reader));
        for (set, client, entry) in Vec::from_iter(self.holders(key)) {
            if client != reader && matches!(entry, Entry::Held(_)) {
                self.recall(client, set, Some(vec![key]), Cause::Limit, now);
            }
        }
    }

    /// The same for a read, whose reply has no attributes unless `take_access` asks for them.
    pub fn access_by_read(&mut self, file: ObjectRef, (reader, request): (ClientId, u64), now: Instant) {
        self.access(file, reader, now);
        let is_held =
            matches!(self.entries.get(&(LeaseKey::Object(file.gfid), file.home, reader)), Some(Entry::Held(_)));
        if let Some(mount) = self.mounts.get_mut(&reader).filter(|_| is_held) {
            mount.accesses.insert(request);
        }
    }

    /// Whether a read has moved the access time of a file on which its mount has a lease.
    pub fn take_access(&mut self, reader: ClientId, request: u64) -> bool {
        self.mounts.get_mut(&reader).is_some_and(|mount| mount.accesses.remove(&request))
    }

    /// The requests that are running get no lease on this key.
    pub fn withhold(&mut self, lease: Lease) {
        self.recent.note(lease, None);
    }

    /// Recalls all leases and terms of a set.
    pub fn void(&mut self, set: SetId, now: Instant) {
        self.recent.note_void(set);
        let holders = self.all_holders().filter(|(_, of, holder)| *of == set && holder.until.is_some());
        for client in Vec::from_iter(holders.map(|(client, ..)| client)) {
            self.recall(client, set, None, Cause::Change, now);
        }
    }

    /// A mount has processed a set's recalls up to `number`.
    pub fn acknowledge(&mut self, (client, set, number): RecallId) {
        let Some(holder) = self.mounts.get_mut(&client).and_then(|mount| mount.sets.get_mut(&set)) else { return };
        let count = holder.unacknowledged.partition_point(|(sent, ..)| *sent <= number);
        for (number, _, keys) in Vec::from_iter(holder.unacknowledged.drain(..count)) {
            self.awaited.remove(&(client, set, number));
            for place in keys.into_iter().map(|key| (key, set, client)) {
                if matches!(self.entries.get(&place), Some(Entry::Recalled(last, _)) if *last == number) {
                    self.remove(place);
                }
            }
        }
    }

    /// Ends the waits for mounts whose terms are over.
    pub fn tick(&mut self, now: Instant) {
        self.permits.tick(now);
        self.contended.retain(|_, until| now < *until);
        self.awaited.retain(|(client, ..), awaited| {
            if let Some(mount) = self.mounts.get_mut(client).filter(|_| awaited.until <= now) {
                mount.counts.timed_out += 1;
                self.counts.timed_out += 1;
            }
            now < awaited.until
        });
        let ignored = self.all_holders().filter_map(|(client, set, holder)| {
            let old = holder.unacknowledged.iter().take_while(|(_, sent, _)| *sent + UNACKNOWLEDGED_MAX < now);
            Some((client, set, old.last()?.0))
        });
        Vec::from_iter(ignored).into_iter().for_each(|recall| self.acknowledge(recall));
    }

    /// The recalls that have to be sent, in order.
    pub fn take_outbox(&mut self) -> Vec<(ClientId, Recall)> {
        std::mem::take(&mut self.outbox)
    }

    /// The recalls that a message about these objects or transactions has to wait for.
    pub fn awaited_about(&self, subjects: impl FnOnce() -> Vec<Gfid>) -> Vec<RecallId> {
        let subjects = if self.awaited.is_empty() { Vec::new() } else { subjects() };
        let is_shared = |own: &BTreeSet<Gfid>| subjects.iter().any(|subject| own.contains(subject));
        self.awaited.iter().filter(|(_, it)| it.subjects.as_ref().is_none_or(is_shared)).map(|(id, _)| *id).collect()
    }

    /// The recalls that a set waits for.
    pub fn awaited_by(&self, set: SetId) -> Vec<RecallId> {
        self.awaited.iter().filter(|(id, it)| id.1 == set || it.subjects.is_none()).map(|(id, _)| *id).collect()
    }

    pub fn is_awaited(&self, recall: &RecallId) -> bool {
        self.awaited.contains_key(recall)
    }

    /// Whether a mount has a lease, or has not acknowledged its recall.
    pub fn has_holder(&self, (set, key): Lease) -> bool {
        self.holders(key).any(|(of, ..)| of == set)
    }

    /// Whether a mount other than `except` may have opened a file under a lease. If so, `take_spared` returns it later.
    pub fn spares(&mut self, file: Gfid, except: Option<ClientId>) -> bool {
        let holder = self.holders(LeaseKey::Object(file)).find(|(_, client, _)| Some(*client) != except);
        self.spared.extend(holder.map(|(set, ..)| (file, set)));
        holder.is_some()
    }

    /// The spared files that have lost a holder. The attempt to delete one spares it again if it has another.
    pub fn take_spared(&mut self) -> Vec<ObjectRef> {
        std::mem::take(&mut self.freed)
    }

    /// The mounts and sets that have leases or unacknowledged recalls between them.
    pub fn in_use(&self) -> impl Iterator<Item = (ClientId, SetId)> {
        let used = self.all_holders().filter(|(.., it)| !it.held.is_empty() || !it.unacknowledged.is_empty());
        used.map(|(client, set, _)| (client, set))
    }

    /// Whether any session uses leases.
    pub fn has_sessions(&self) -> bool {
        !self.mounts.is_empty()
    }

    /// Whether a client uses leases, and will apply the reply to this request to its cache.
    pub fn will_apply(&self, client: ClientId, request: u64) -> bool {
        self.mounts.get(&client).is_some_and(|mount| request > mount.last_abandoned)
    }

    pub fn counts(&self) -> LeaseCounts {
        self.counts
    }

    /// The counts of a mount's present session.
    pub fn counts_of(&self, client: ClientId) -> LeaseCounts {
        self.mounts.get(&client).map(|mount| mount.counts).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SET: SetId = SetId(0);
    const ONE: ClientId = ClientId([1; 16]);
    const TWO: ClientId = ClientId([2; 16]);

    fn key(number: u8) -> LeaseKey {
        LeaseKey::Object(Gfid([number; 16]))
    }

    fn table() -> (Table, Instant) {
        let mut table = Table::new(Limits { mount: 16, shard: 24 });
        [ONE, TWO].into_iter().for_each(|client| table.begin_session(client, 1));
        (table, Instant::now())
    }

    fn is_granted(table: &mut Table, client: ClientId, number: u8, now: Instant) -> bool {
        let application = table.apply(client, 1, 0, now).unwrap();
        table.grant(application, SET, vec![key(number)], TERM, now).is_some_and(|grant| !grant.keys.is_empty())
    }

    fn change_by(author: ClientId) -> Changed {
        Changed { author: Some(author), named: vec![key(1)], ..Changed::default() }
    }

    #[test]
    fn a_change_during_a_request_withholds_the_lease_from_all_but_its_author() {
        let (mut table, now) = table();
        let applications = [ONE, TWO].map(|client| table.apply(client, 1, 0, now).unwrap());
        table.change(SET, &change_by(ONE), now);
        assert_eq!(applications.map(|it| table.grant(it, SET, vec![key(1)], TERM, now).unwrap().keys.len()), [1, 0]);
    }

    #[test]
    fn a_change_waits_for_a_holder_whose_own_recall_is_unacknowledged() {
        let (mut table, now) = table();
        assert!(is_granted(&mut table, ONE, 1, now));
        table.change(SET, &Changed { author: Some(ONE), others: vec![key(1)], ..Changed::default() }, now);
        assert_eq!(table.awaited_by(SET), []);
        table.change(SET, &change_by(TWO), now);
        assert_eq!(table.awaited_about(|| vec![key(1).gfid()]), [(ONE, SET, 2)]);
        assert_eq!(table.awaited_about(|| vec![key(2).gfid()]), []);
    }

    #[test]
    fn a_mount_that_ignores_a_recall_gets_no_further_term() {
        let (mut table, now) = table();
        assert!(is_granted(&mut table, ONE, 1, now));
        table.change(SET, &change_by(TWO), now);
        table.tick(now + 2 * TERM);
        assert!(table.counts().timed_out == 1 && !is_granted(&mut table, ONE, 2, now + 2 * TERM));
        table.acknowledge((ONE, SET, 1));
        assert!(is_granted(&mut table, ONE, 2, now + 2 * TERM));
    }

    #[test]
    fn the_limit_of_a_mount_covers_all_its_sets_and_spares_other_mounts() {
        let (mut table, now) = table();
        assert!((0..7).all(|number| is_granted(&mut table, TWO, number, now)));
        for number in 0..100 {
            let application = table.apply(ONE, 1, 0, now).unwrap();
            let grant = table.grant(application, SetId(u16::from(number % 4)), vec![key(number)], TERM, now);
            assert_eq!(grant.unwrap().keys, [key(number)]);
            for (client, recall) in table.take_outbox() {
                table.acknowledge((client, recall.set, recall.number));
            }
        }
        assert_eq!([ONE, TWO].map(|client| table.counts_of(client).held), [16, 7]);
    }

    #[test]
    fn the_table_stays_within_its_limits_with_and_without_acknowledgements() {
        for acknowledges in [true, false] {
            let (mut table, now) = table();
            for number in 0..200 {
                let client = if number < 100 { ONE } else { TWO };
                assert!(is_granted(&mut table, client, number, now) || !acknowledges);
                for (client, recall) in table.take_outbox().into_iter().filter(|_| acknowledges) {
                    table.acknowledge((client, SET, recall.number));
                }
                assert!(table.counts_of(client).held <= 16 && table.counts().held <= 24 && table.entries.len() <= 30);
            }
            [ONE, TWO].into_iter().for_each(|client| table.end_session(client));
            assert!(table.entries.is_empty() && table.counts().held == 0);
        }
    }
}
