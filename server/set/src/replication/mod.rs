//! Keeps the replicas of a set equal and its changes durable (`docs/internals/replication.md`). Callers use the same
//! operations for a single brick and for several; only this module sees the `Replica` that the second case has.
//!
//! ```text
//! commit, message, map, tick ─▶ state machine ─▶ actions ─▶ messages, replies            `Replica::pump`, at once
//!                              (`brickfs_replication`)  └───▶ apply, heal, flush, adopt    `driver::drive`, in order
//!                                                           └─▶ `shard::Event`
//! ```
//!
//! | module | job |
//! |---|---|
//! | `shard`, `surroundings` | the traits through which replication reaches its owner and its peers |
//! | `engine`, `rules`, `replies` | the brick's role, the way of an effect, and when a reply may leave |
//! | `driver`, `actions` | the inputs and the outputs of the state machine |
//! | `durability`, `single`, `flush`, `syncs`, `directory_changes` | flushes and syncs |
//! | `failure`, `disks`, `status` | failed and full disks, and what is reported about them |
//! | `forwarding` | the chain of backups that carries bulk data |
//! | `uncached` | the metadata that a message will need |
//! | `pacing` | slows writers down to the slowest disk |
//! | `heal`, `catch_up`, `key_listing` | catching up |
//! | `set_aside` | keeps the files that a heal removes without proof of their deletion |
//! | `inspect`, `ordered_query`, `read_check` | comparing replicas for `volume heal`, for moves and before reads |
//! | `repair` | replaces data that fails its checksum |
//! | `conflicts` | effects that meet an edit which was made directly on a brick |
//! | `journal`, `kept`, `index`, `overwrites` | what a replica knows after a restart |
//! | `trail` | what is in doubt after a power loss |

mod actions;
pub mod capacity;
pub mod catch_up;
pub mod compare;
pub mod comparison;
pub mod conflicts;
mod differing;
mod directory_changes;
mod disk_check;
pub mod disks;
pub mod driver;
pub mod durability;
mod early;
mod engine;
pub(crate) mod failure;
pub mod flush;
mod flushes;
pub mod forwarding;
pub mod granted;
mod heal;
pub mod history_file;
pub mod index;
pub mod inspect;
pub mod journal;
mod kept;
mod key_listing;
pub mod older;
pub mod ordered_query;
pub mod outage_file;
pub mod overwrites;
pub mod pacing;
pub mod past;
pub mod patches;
pub mod payload;
pub mod read_check;
pub mod repair;
pub mod replies;
pub(super) mod resend;
pub mod rules;
pub mod set_aside;
pub mod shard;
mod single;
pub mod status;
mod surroundings;
mod syncs;
#[cfg(test)]
mod tests;
pub mod torn;
pub mod trail;
pub mod uncached;
pub mod unreadable;
mod written;

use crate::Stop;
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_common::replicate::position::Position;
use brickfs_common::versions::{CLUSTER_VERSION_0_4, CLUSTER_VERSION_0_6};
use brickfs_records::effect::Effect;
use brickfs_records::keys;
use brickfs_replication::base::Admission;
use brickfs_replication::key::Key;
use brickfs_replication::lost_removals::ObjectRequests;
use brickfs_replication::member::Member;
use brickfs_replication::message::{Action, Message, Ordered, ReplyId, Request, Stream};
use brickfs_replication::replies::Waits;
use brickfs_store::notes::BrickNote;
use bytes::Bytes;
use compare::Compares;
use disk_check::DiskCheck;
pub(super) use engine::Replication;
use flushes::Flushes;
use granted::Granted;
use history_file::HistoryFile;
use index::StoredIndex;
use older::OlderCopy;
use overwrites::{Overwrites, overwritten};
use payload::{encode_payload, without_data};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
pub use surroundings::{MemberMessage, SetAsk, Surroundings};
use syncs::Syncs;
use tokio::sync::oneshot::{self, error::TryRecvError};
use torn::Torn;
use written::Written;

/// The reply of what nobody waits for by itself: every reply waits for all that is in doubt when it leaves.
const NO_REPLY: ReplyId = 0;

/// A set that takes no changes says so to programs after this; a client waits for 30 s.
const READ_ONLY_WAIT_MS: u64 = 20_000;

/// Who waits for a reply of a set that cannot go on is told so after this, and asks again: others must not wait with it.
const REPLIES_WAIT_MS: u64 = 10_000;

/// A flush that has not ended after this may never do so.
const FLUSH_LONG_MS: u64 = 1_000;

/// One replica of several: its state machine, and the work that is under way for it.
pub struct Replica {
    /// The machine.
    member: Member,
    /// The member's brick.
    me: BrickId,
    /// The epoch since which the map has named it primary without a break.
    since_epoch: u64,
    /// It leads, and what its set holds in memory is that of a primary.
    leads: bool,
    /// Its node is about to exit, so it must not catch up once it is out of sync.
    is_stopping: bool,
    around: Arc<dyn Surroundings>,
    /// Since when the set takes no changes.
    read_only_since_ms: Option<u64>,
    /// Since when nothing can be decided here.
    stuck_since_ms: Option<u64>,
    /// The change index on the disk.
    stored: StoredIndex,
    /// Given a place, in the log and not applied yet.
    ordered: Option<Ordered>,
    /// Messages that wait for a newer map.
    early: early::Early,
    /// The objects that this replica has asked for during a heal.
    object_requests: ObjectRequests,
    /// Effects above the mark, for who lacks them.
    recent: BTreeMap<Position, Arc<Ordered>>,
    queue: VecDeque<Action>,
    /// What concerns keys that nothing changes meanwhile: others may pass it.
    aside: VecDeque<Action>,
    replies: BTreeMap<ReplyId, oneshot::Sender<bool>>,
    replies_made: ReplyId,
    /// The older half of the log has no record above this.
    turned_at: Position,
    /// Flushes of the brick.
    flushes: Flushes,
    /// Syncs of objects on it.
    syncs: Syncs,
    /// Since when the brick is being flushed.
    flushing_since_ms: Option<u64>,
    /// Since when the log is, for files that are to be written over, until the other members were asked to flush too.
    naming_since_ms: Option<u64>,
    /// The last barrier.
    flushed_at: Timestamp,
    /// Up to where the log says that everything is on the disk; that record is there itself with the next flush.
    noted_flushed: Position,
    /// The last mark that a sync has put into the log.
    noted_mark: Position,
    /// The barrier before power was lost, until what was lost is made good.
    lost_at: Option<(Position, Timestamp)>,
    /// Listings that are under way: by stream, compared member and first object.
    listings: BTreeSet<(Stream, BrickId, Gfid)>,
    catch_up: catch_up::CatchUp,
    /// Questions of `volume heal`.
    compares: Compares,
    /// When files were written last.
    written: Written,
    /// Files that are written over.
    overwrites: Overwrites,
    /// The keys of recent changes, if the file system has an ordered journal.
    trail: Option<trail::Trail>,
    /// Effects of other members that wait for that.
    delayed: Vec<Action>,
    /// It is an older copy that was put back, until that is made good.
    older: Option<OlderCopy>,
    /// It is being healed after a loss of power.
    torn: Torn,
    /// The last check of its disk.
    disk_check: DiskCheck,
    /// What former processes may have granted.
    granted: Granted,
    /// What the node notes of the brick.
    note: BrickNote,
    history_file: HistoryFile,
    /// See `Found::process`.
    process: (u64, u64),
    /// It has written data as the primary since the last barrier was requested.
    has_written: bool,
    /// The backups have not heard of it.
    interrupted_write: Option<engine::InterruptedWrite>,
}

/// What a member has found in its log.
pub struct Found {
    /// The stored change index.
    pub stored: StoredIndex,
    /// Effects that may be in doubt.
    pub recent: Vec<Ordered>,
    /// The highest position.
    pub last: Position,
    /// See `journal::LogReading`.
    pub flushed_at: Timestamp,
    /// See `journal::LogReading`.
    pub lost_at: Option<(Position, Timestamp)>,
    /// Files that the log names.
    pub overwrites: Overwrites,
    /// The keys of recent changes.
    pub trail: Option<trail::Trail>,
    /// An older copy was put back.
    pub older: Option<OlderCopy>,
    /// It was being healed after a loss of power.
    pub torn: Torn,
    /// What former processes may have granted.
    pub granted: Granted,
    /// What the node notes of the brick.
    pub note: BrickNote,
    /// The incarnation of the brick, and the number of the process.
    pub process: (u64, u64),
}

/// `SetEngine::can_fail_over` for a set whose brick may not be open here.
pub fn can_fail_over(map: &VolumeMap, set: SetId) -> bool {
    map.sets.get(usize::from(set.0)).is_some_and(|set| set.members.len() > 1)
}

/// This module's access to the replicas of a shard.
trait Replicas: shard::ShardState {
    fn replica(&mut self, set: SetId) -> Option<&mut Replica> {
        self.brick(set)?.replica_mut()
    }

    fn tell(&mut self, set: SetId, to: BrickId, message: Message) {
        if let Some(replica) = self.replica(set) {
            replica.tell(to, message);
        }
    }
}

impl<T: shard::ShardState> Replicas for T {}

fn request_of(effect: &Effect) -> Option<Request> {
    effect.client().map(|client| Request { client, number: effect.request })
}

impl Replica {
    /// A member that starts.
    pub fn new(
        me: BrickId,
        member: Member,
        history_file: HistoryFile,
        around: Arc<dyn Surroundings>,
        found: Found,
    ) -> Replica {
        let recent = found.recent.into_iter().map(|effect| (effect.position, Arc::new(effect))).collect();
        let since_epoch = member.map().epoch;
        Replica {
            member,
            me,
            since_epoch,
            leads: false,
            is_stopping: false,
            around,
            read_only_since_ms: None,
            stuck_since_ms: None,
            stored: found.stored,
            ordered: None,
            early: Default::default(),
            object_requests: ObjectRequests::default(),
            recent,
            queue: VecDeque::new(),
            aside: VecDeque::new(),
            replies: BTreeMap::new(),
            replies_made: NO_REPLY,
            turned_at: found.last,
            flushes: Flushes::default(),
            syncs: Syncs::default(),
            flushing_since_ms: None,
            naming_since_ms: None,
            flushed_at: found.flushed_at,
            noted_flushed: Position::default(),
            noted_mark: Position::default(),
            lost_at: found.lost_at,
            listings: BTreeSet::new(),
            catch_up: Default::default(),
            compares: Compares::default(),
            overwrites: found.overwrites,
            trail: found.trail,
            written: Written::default(),
            delayed: Vec::new(),
            older: found.older,
            torn: found.torn,
            disk_check: DiskCheck::default(),
            granted: found.granted,
            note: found.note,
            history_file,
            process: found.process,
            has_written: false,
            interrupted_write: None,
        }
    }

    /// The brick, and which of its disks.
    fn disk(&self) -> (BrickId, u64) {
        (self.me, self.process.0)
    }

    /// The brick, its disk, and the process: what was begun for another one is nothing for this.
    fn process(&self) -> (BrickId, u64, u64) {
        (self.me, self.process.0, self.process.1)
    }

    /// The member's clock.
    fn now_ms(&self) -> u64 {
        self.around.now_ms()
    }

    /// Whether the disk is good, by this check or one that is not old.
    fn is_disk_good(&mut self, check: impl FnOnce() -> bool) -> bool {
        let around = &self.around;
        self.disk_check.is_good(|| around.now_ms(), check)
    }

    /// Whether the map says that this member leads.
    fn is_primary(&self) -> bool {
        self.member.map().primary == self.me
    }

    fn is_in_sync(&self) -> bool {
        self.member.map().in_sync.contains(&self.me)
    }

    /// Whether something may be decided now.
    fn admission(&self, keys: &[Key], is_change: bool) -> Admission {
        self.member.admit(self.now_ms(), keys, is_change)
    }

    /// The same, as a result.
    fn admit(&self, keys: &[Key], is_change: bool) -> Result<(), Stop> {
        match self.admission(keys, is_change) {
            Admission::Go => Ok(()),
            // A member that is held for the moment comes back (PROTOCOL 23); programs see a pause.
            Admission::ReadOnly if self.is_read_only_for_long() => Err(Errno::EROFS.into()),
            Admission::ReadOnly => Err(Stop::UNAVAILABLE),
            // The client asks again, here or where the map says by then.
            Admission::Wait | Admission::NotPrimary => Err(Stop::UNAVAILABLE),
        }
    }

    /// Whether the set has taken no changes for longer than a pause.
    fn is_read_only_for_long(&self) -> bool {
        self.read_only_since_ms.is_some_and(|since_ms| self.now_ms().saturating_sub(since_ms) >= READ_ONLY_WAIT_MS)
    }

    /// Time has passed.
    fn tick(&mut self) {
        let now_ms = self.now_ms();
        self.read_only_since_ms = match self.member.map().is_read_only() {
            true => self.read_only_since_ms.or(Some(now_ms)),
            false => None,
        };
        self.member.tick(now_ms);
        if self.leads && self.is_long(self.naming_since_ms) {
            // Writes wait for this disk alone. Whether it is slower than the others shows in a flush of all.
            self.naming_since_ms = None;
            self.replies_made += 1;
            self.member.flush(now_ms, self.replies_made);
        }
        self.stuck_since_ms = match self.admission(&[], false) {
            Admission::Go => None,
            _ => self.stuck_since_ms.or(Some(now_ms)),
        };
        if self.stuck_since_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) >= REPLIES_WAIT_MS) {
            self.drop_replies();
        }
        self.replies.retain(|_, waiting| !waiting.is_closed());
    }

    fn is_long(&self, since_ms: Option<u64>) -> bool {
        since_ms.is_some_and(|since_ms| self.now_ms().saturating_sub(since_ms) >= FLUSH_LONG_MS)
    }

    /// Gives an effect its place.
    fn order(&mut self, effect: &mut Effect) -> Result<(), Stop> {
        let keys = keys::keys_of(effect);
        self.admit(&keys, true)?;
        let request = request_of(effect);
        let ordered = self.member.order(keys, &keys::stands_on(effect), request, Bytes::new());
        effect.position = ordered.position;
        self.ordered = Some(ordered);
        Ok(())
    }

    /// An effect that has its place is in the log and applied. What cannot be encoded is nobody's but ours. EIO: it has no
    /// place, so no other member would ever have it.
    fn commit(&mut self, effect: &Effect, mtime: Option<Timestamp>, data: Option<&Bytes>) -> Result<(), Errno> {
        let Some(mut ordered) = self.ordered.take_if(|ordered| ordered.position == effect.position) else {
            tracing::error!(position = %effect.position, ordered = ?self.ordered.as_ref().map(|other| other.position),
                "an effect was applied without a position in the set's order");
            return Err(Errno::EIO);
        };
        ordered.payload = encode_payload(effect, mtime, data)?;
        self.note_recent(&ordered);
        self.member.commit(self.now_ms(), ordered, Waits::default(), NO_REPLY);
        self.member.expect_growth(effect.position, capacity::growth_of(effect));
        self.pump();
        Ok(())
    }

    /// The last effect that got its place is half done here, and nobody else has heard of it.
    fn half_done(&mut self) {
        if let Some(ordered) = self.ordered.take() {
            self.member.half_done(self.around.now_ms(), &ordered);
        }
    }

    /// Whether another member can lead.
    fn has_successor(&self) -> bool {
        self.member.map().successors(self.me).next().is_some()
    }

    /// An effect is in the log here. The data of a write are in the file, as after a restart.
    fn note_recent(&mut self, effect: &Ordered) {
        let payload = without_data(effect.payload.front()).map_or_else(|_| effect.payload.clone(), Into::into);
        self.recent.insert(effect.position, Arc::new(Ordered { payload, ..effect.clone() }));
    }

    /// An effect or a heal waits for files to be named. Its sender asks again, and it is here once.
    fn delay(&mut self, action: Action) {
        let place_of = |action: &Action| match action {
            Action::Apply { stream, effect, .. } => Some((*stream, effect.position)),
            Action::TakeOver { stream, position, .. } => Some((*stream, *position)),
            _ => None,
        };
        if !self.delayed.iter().any(|other| place_of(other) == place_of(&action)) {
            self.delayed.push(action);
        }
    }

    /// Files are named: what waited for it.
    fn take_delayed(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.delayed)
    }

    /// Nothing that waits for a flush gets an answer.
    fn drop_replies(&mut self) {
        self.replies.clear();
    }

    /// Effects above the mark.
    fn recent(&self, position: Position) -> Option<&Arc<Ordered>> {
        self.recent.get(&position)
    }

    /// Nothing up to here is in doubt any more.
    fn forget_recent(&mut self, mark: Position) {
        self.recent = self.recent.split_off(&mark);
        self.recent.remove(&mark);
    }

    /// Where those effects write over data that are to be adopted next.
    fn adopted_next(&self) -> Vec<(Gfid, std::ops::Range<u64>)> {
        let adopted = self.queue.iter().map_while(|action| match action {
            Action::Adopt { effect, .. } => Some(effect),
            _ => None,
        });
        adopted.flat_map(|effect| overwritten(&effect.keys)).collect()
    }

    /// Lets a reply wait that was decided now; `None`: it may go.
    fn settle(&mut self) -> Option<oneshot::Receiver<bool>> {
        // All that it may have looked at.
        let waits = Waits { on_all: true, until_equal: true, ..Waits::default() };
        self.wait(|member, now_ms, reply| member.answer(now_ms, waits, reply))
    }

    /// Flushes the set; what to wait for.
    fn flush(&mut self) -> Option<oneshot::Receiver<bool>> {
        self.wait(Member::flush)
    }

    /// Syncs an object on all members; what to wait for.
    fn sync(&mut self, object: Gfid) -> Option<oneshot::Receiver<bool>> {
        self.wait(|member, now_ms, reply| member.sync(now_ms, object, reply))
    }

    fn wait(&mut self, begin: impl FnOnce(&mut Member, u64, ReplyId)) -> Option<oneshot::Receiver<bool>> {
        let (sender, mut receiver) = oneshot::channel();
        self.replies_made += 1;
        self.replies.insert(self.replies_made, sender);
        begin(&mut self.member, self.around.now_ms(), self.replies_made);
        self.pump();
        match receiver.try_recv() {
            Ok(true) => None,
            // It must not go: as one that never will.
            Ok(false) | Err(TryRecvError::Closed) => Some(oneshot::channel().1),
            Err(TryRecvError::Empty) => Some(receiver),
        }
    }

    /// Sends a message to another member.
    fn tell(&self, to: BrickId, message: Message) {
        if let Some(member) = self.member.map().member(to) {
            self.around.send(member.node, to, message);
        }
    }

    /// Lets a primary ask for the grants that it lacks, without waiting for the next tick.
    fn request_lease(&self) {
        let (lease, now_ms) = (self.member.lease(), self.now_ms());
        if let Some(request) = lease.request(now_ms) {
            lease.missing(now_ms).for_each(|brick| self.tell(brick, Message::Request(request)));
        }
    }

    /// What sends a message to another member later, past the volume's lock.
    fn teller(&self, to: BrickId) -> Option<Box<dyn FnOnce(Message) + Send>> {
        let (around, node) = (self.around.clone(), self.member.map().member(to)?.node);
        Some(Box::new(move |message| around.send(node, to, message)))
    }

    /// Does what can be done without the volume; the rest stays, in its order.
    fn pump(&mut self) {
        if self.history_file.cluster_version() >= CLUSTER_VERSION_0_4 {
            self.member.enable_offers(catch_up::LIMITS.get());
        }
        if self.history_file.cluster_version() >= CLUSTER_VERSION_0_6 {
            self.member.enable_forwarding(forwarding::LIMITS.get());
        }
        self.history_file.save(&mut self.member);
        self.queue.extend(self.member.take_actions());
        while let Some(action) = self.queue.pop_front() {
            match action {
                Action::Send { message: Message::Here, .. } if self.is_stopping => {}
                // Caught up from its page cache, it would hold up the next fsync again.
                Action::Send { message: Message::Here, .. } if self.is_long(self.flushing_since_ms) => {}
                Action::Send { to, message } => self.tell(to, message),
                Action::Ask { epoch, change } => self.around.ask(epoch, change),
                Action::Reply(reply) => self.reply(reply, true),
                Action::DropReply(reply) => self.reply(reply, false),
                // Maps come by themselves; what waits tries again by itself.
                Action::LookForMap | Action::Unlocked => {}
                action @ (Action::Heal { .. }
                | Action::OfferNames { .. }
                | Action::ListPage { .. }
                | Action::CopyResults { .. }) => self.aside.push_back(action),
                // Whoever is alone in sync raises the mark with each effect: what waits for that effect goes at once, and not
                // when the volume looks here the next time.
                Action::KeepMark { mark } if !self.is_to_be_made_good() => self.forget_recent(mark),
                other => {
                    self.queue.push_front(other);
                    return;
                }
            }
        }
    }

    fn reply(&mut self, reply: ReplyId, is_good: bool) {
        if let Some(waiting) = self.replies.remove(&reply) {
            waiting.send(is_good).ok();
        }
    }

    /// The next thing to be done that needs the volume.
    fn next_action(&mut self) -> Option<Action> {
        self.pump();
        self.aside.pop_front().or_else(|| self.queue.pop_front())
    }
}
