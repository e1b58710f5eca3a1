//! A member of a set: primary or backup as the map says, one driver's counterpart. Events in, actions out.
//!
//! ```text
//!              the map names it primary
//!   backup ────────────────────────────▶ primary, collecting ──▶ (`primary`)
//!     ▲                                       │
//!     └────── the map names another one ──────┘   replies that wait are dropped: their clients ask there
//! ```
//!
//! Who drives it keeps the map on the disk before `on_map`, logs and applies an effect before `commit` or `applied`,
//! performs the actions in order and decides nothing new before they are done, and calls `tick` at least every
//! `RENEW_MS`, unless it is a backup that is calm (`rest`).

mod announcements;
mod chain;
mod heals;
mod reads;
mod rest;

use super::adopt::Adopting;
use super::backup::{Backup, answer};
use super::base::{Admission, Base, Options};
use super::change_index::Batch;
use super::compare::{Mending, Topic};
use super::history::{Bound, History, Unsaved};
use super::journal::Journal;
use super::key::Key;
use super::message::{
    Action, Did, Flusher, MemberOutcome, Message, Ordered, ReplyId, Report, Request, Stream, ToPrimary,
};
use super::outage::Outage;
use super::position::Position;
use super::primary::{Listed, Primary, somebody_may_have_joined};
use super::replies::Waits;
use super::rollback::{Rollback, claimed_end, is_behind, judge_report};
use super::space::{DiskReport, FreeSpace, FsLimits, Growth};
use super::stream::Stage;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{BrickId, Gfid};
use brickfs_common::membership::lease::Lease;
use brickfs_common::membership::set::{LeaveReason, Standing};
use brickfs_common::membership::transition::SetChange;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// What a process knows when it starts.
#[derive(Debug)]
pub struct Start {
    /// The member.
    pub me: BrickId,
    /// The process: higher than any former one's of this brick.
    pub run: u64,
    /// The first number for effects and heals: above all that a former process of this brick can have given. Its log does
    /// not say: it has no heals of others, and a loss of power may have cut it.
    pub first_seq: u64,
    /// The commit that the map is of, and the map.
    pub map: (u64, Arc<SetMap>),
    /// Its lease, which is new.
    pub lease: Lease,
    /// What its log says.
    pub journal: Journal,
    /// Times.
    pub options: Options,
}

/// A member of a set.
#[derive(Debug)]
pub struct Member {
    base: Base,
    backup: Backup,
    primary: Option<Primary>,
    /// The last report of each other member. Backups keep them too, for the time after a failover.
    disks: BTreeMap<BrickId, DiskReport>,
    /// The members that have sent `Message::CopiedOnWrite` since they were last above their reserve.
    copying: BTreeSet<BrickId>,
    /// When it next announces its barrier. `None` if the driver keeps no history.
    announce_at_ms: Option<u64>,
    /// The last mark that a sync of this process has made durable.
    synced_mark: Position,
}

impl Member {
    /// A member whose process starts.
    pub fn start(start: Start, now_ms: u64) -> Member {
        let Start { me, run, first_seq, map: (index, map), lease, journal, options } = start;
        // The first number is a joiner's own (`duties::flush`).
        let (next_seq, flushes_asked) = (first_seq, 1);
        let mut base = Base {
            me,
            run,
            index,
            map,
            lease,
            journal,
            history: History::default(),
            next_seq,
            flushes_asked,
            acked_to: Position::default(),
            lost_to: Position::default(),
            outage: None,
            options,
            has_failed: false,
            heal_limits: None,
            forwarding: None,
            checkpoint: None,
            out: Vec::new(),
        };
        let primary = (base.map.primary == me).then(|| Primary::new(&mut base, now_ms));
        Member {
            base,
            backup: Backup::default(),
            primary,
            disks: BTreeMap::new(),
            copying: BTreeSet::new(),
            announce_at_ms: None,
            synced_mark: Position::default(),
        }
    }

    /// Continues the stored history, before the first event. `after_loss` is the bound if the log is not complete.
    pub fn resume_history(&mut self, mut history: History, after_loss: Bound) {
        match self.base.journal.older_since() {
            Some(_) => history.clear_bounds(),
            None => history.bound_all(claimed_end(&self.base.report()).map_or(after_loss, Bound::LogEnd)),
        }
        if self.base.is_in_sync() {
            history.set_diverged(false);
        }
        (self.base.history, self.announce_at_ms) = (history, Some(0));
    }

    /// What the driver stores before it logs that a power loss is made good.
    pub fn outage(&self) -> Option<&Outage> {
        self.base.outage.as_ref()
    }

    /// Takes that back after a restart. False if it is of no more use.
    pub fn restore_outage(&mut self, outage: Outage) -> bool {
        let journal = &self.base.journal;
        self.base.outage = (!journal.lost_power() && outage.is_needed(journal)).then_some(outage);
        self.base.outage.is_some()
    }

    /// What it remembers of its peers.
    pub fn history(&self) -> &History {
        &self.base.history
    }

    /// Whether the history has changed since the last call. The driver saves it before it performs any action.
    pub fn take_unsaved_history(&mut self) -> Unsaved {
        self.base.history.take_unsaved()
    }

    /// What is to be done since the last call.
    pub fn take_actions(&mut self) -> Vec<Action> {
        std::mem::take(&mut self.base.out)
    }

    /// The map in force here.
    pub fn map(&self) -> &Arc<SetMap> {
        &self.base.map
    }

    /// What is in doubt here.
    pub fn journal(&self) -> &Journal {
        &self.base.journal
    }

    /// Changes the limits of the change index.
    pub fn set_index_limits(&mut self, limits: super::change_index::Limits) {
        self.base.journal.index.set_limits(limits);
    }

    /// What of the change index is to be stored since the last time this was asked.
    pub fn take_unstored(&mut self) -> Batch {
        self.base.journal.index.take_unstored()
    }

    /// The lease.
    pub fn lease(&self) -> &Lease {
        &self.base.lease
    }

    /// The stream that it is in as a backup.
    pub fn stream(&self) -> Stream {
        self.backup.stream()
    }

    /// The primary's side, if it leads.
    pub fn primary(&self) -> Option<&Primary> {
        self.primary.as_ref()
    }

    /// A map of a later commit; it is on the disk.
    pub fn on_map(&mut self, index: u64, map: Arc<SetMap>, now_ms: u64) {
        if index <= self.base.index || map.epoch < self.base.map.epoch {
            return;
        }
        self.base.index = index;
        self.base.lease.on_map(&map);
        let old = std::mem::replace(&mut self.base.map, map);
        let leads = self.base.map.primary == self.base.me;
        if self.base.is_in_sync() {
            self.base.history.set_diverged(false);
        }
        for peer in old.in_sync.iter().filter(|peer| leads && !self.base.map.in_sync.contains(peer)) {
            // A snapshot that includes the memory resumes without a start.
            if let Some(end) = claimed_end(&self.base.journal.report()) {
                self.base.history.bound_one(*peer, Bound::LogEnd(end));
            }
        }
        if self.base.map.epoch > old.epoch + 1
            && let Some(primary) = self.primary.take()
        {
            // Another member may have led between the two.
            primary.step_down(&mut self.base);
        }
        self.primary = match (self.primary.take(), leads) {
            (Some(mut primary), true) => {
                primary.on_map(&mut self.base, &old, now_ms);
                Some(primary)
            }
            (None, true) => Some(Primary::new(&mut self.base, now_ms)),
            (Some(primary), false) => {
                primary.step_down(&mut self.base);
                None
            }
            (None, false) => None,
        };
    }

    /// A message of another member.
    pub fn on_message(&mut self, now_ms: u64, from: BrickId, message: Message) {
        if self.base.history.is_diverged() {
            return;
        }
        if let Some((stream, report)) = self.awaited_report(from, &message) {
            if is_behind(&self.base, from, report) {
                return self.base.send(from, Message::Diverged(stream));
            }
            if super::resume::revoke_if_ahead(&mut self.base, from, stream, report) {
                return;
            }
            self.base.history.meet(from, &self.base.map);
        }
        match message {
            Message::Barrier { incarnation, flushed } => {
                self.base.history.note_barrier(from, incarnation, flushed, &self.base.map);
            }
            Message::SyncedMark { incarnation, mark } => {
                self.base.history.note_synced(from, incarnation, mark, &self.base.map);
            }
            Message::Diverged(stream) => {
                self.base.history.set_diverged(stream == self.stream().begun() && !self.base.is_in_sync());
            }
            Message::Request(request) => match self.base.lease.on_request(now_ms, &request) {
                Ok(grant) => self.base.send(from, Message::Grant(grant)),
                Err(_) if request.epoch > self.base.map.epoch => self.base.out.push(Action::LookForMap),
                Err(_) => (),
            },
            Message::Grant(grant) => {
                self.base.lease.on_grant(now_ms, &grant);
                if let Some(primary) = &mut self.primary {
                    if let Some(stream) = primary.streams.get_mut(&grant.from) {
                        stream.heard_ms = now_ms;
                    }
                    primary.go_on(&mut self.base, now_ms);
                }
            }
            Message::Here => {
                if let Some(primary) = &mut self.primary {
                    primary.here.insert(from, now_ms);
                }
            }
            Message::Disk(report) => {
                if let Some(stream) = self.primary.as_mut().and_then(|primary| primary.streams.get_mut(&from)) {
                    stream.free = report.free;
                }
                if report.free.bytes >= report.free.reserve_bytes {
                    self.copying.remove(&from);
                }
                self.disks.insert(from, report);
                self.disks.retain(|brick, _| self.base.map.member(*brick).is_some());
            }
            Message::CopiedOnWrite => {
                self.copying.insert(from);
                self.copying.retain(|brick| self.base.map.member(*brick).is_some());
            }
            // The driver acts on it, see `find_rollback`.
            Message::RolledBack(_) => (),
            // Repairs and pacing are the driver's too.
            Message::Damaged(_) | Message::Differed | Message::Pace(_) => (),
            Message::ToMember(stream, message) => self.backup.on_message(&mut self.base, from, stream, message),
            Message::Forwarded(forwarded) => self.take_forwarded(forwarded),
            Message::ToPrimary(stream, message) => {
                if let Some(primary) = &mut self.primary {
                    primary.on_message(&mut self.base, now_ms, from, stream, message);
                }
            }
        }
    }

    /// Whether a message shows that a member went back in time. The driver asks before `on_message`, and drops the message
    /// if so.
    pub fn find_rollback(&self, from: BrickId, message: &Message) -> Option<Rollback> {
        if let Message::RolledBack(stream) = message {
            return (*stream == self.stream().begun()).then_some(Rollback::Own);
        }
        let (stream, report) = self.awaited_report(from, message)?;
        judge_report(&self.base, from, report, stream)
    }

    /// The report in a message, if this primary waits for it. A later duplicate says nothing about the sender's present state.
    fn awaited_report<'a>(&self, from: BrickId, message: &'a Message) -> Option<(Stream, &'a Report)> {
        let Message::ToPrimary(id, ToPrimary::Report(report)) = message else { return None };
        let stream = self.primary.as_ref()?.streams.get(&from)?;
        (stream.id == *id && stream.stage == Stage::Asking).then_some((*id, report))
    }

    /// Time has passed.
    pub fn tick(&mut self, now_ms: u64) {
        if let Some(primary) = &mut self.primary {
            primary.tick(&mut self.base, now_ms);
        }
        self.base.journal.tick(self.primary.as_ref().map_or(&BTreeMap::new(), |primary| &primary.waiting));
        self.leave_after_power_loss();
        self.announce(now_ms);
        let may_catch_up = !self.base.has_failed && !self.base.history.is_diverged();
        if self.base.map.standing(self.base.me) == Some(Standing::Out) && may_catch_up {
            self.base.send(self.base.map.primary, Message::Here);
        }
    }

    /// Whose host lost power has lost what was acked and not flushed: it leaves in_sync, as long as the set can do
    /// without it, before it is what the set is left with (R4, PROTOCOL 19). Then it is caught up.
    fn leave_after_power_loss(&mut self) {
        let (me, map) = (self.base.me, &self.base.map);
        // Nor is it to hand over to who is being healed, and may have joined.
        let leads_on = self.primary.as_ref().is_some_and(|primary| {
            primary.better.is_some() || primary.adopting == Adopting::Done || somebody_may_have_joined(&self.base)
        });
        let may_leave = map.in_sync.len() > map.min_in_sync() && !map.held.contains_key(&me);
        if self.base.journal.lost_power() && self.base.is_in_sync() && may_leave && !leads_on {
            let successor = map.successors(me).next().map(|member| member.brick).filter(|_| map.primary == me);
            self.base.ask(SetChange::RemoveMember { brick: me, reason: LeaveReason::Lost, successor });
        }
    }

    /// Whether something may be decided now. For a change, `commit` follows in the same breath.
    pub fn admit(&self, now_ms: u64, keys: &[Key], is_change: bool) -> Admission {
        match &self.primary {
            Some(primary) => primary.admit(&self.base, now_ms, keys, is_change),
            None => Admission::NotPrimary,
        }
    }

    /// A change that has to wait; it is tried again at `Action::Unlocked`, or is over within a second.
    pub fn want(&mut self, now_ms: u64, request: Request, keys: &[Key]) {
        if let Some(primary) = &mut self.primary {
            primary.want(now_ms, request, keys);
        }
    }

    /// Ends a `want` for a change that `order` gets without a request.
    pub fn forget_want(&mut self, request: &Request) {
        self.primary.iter_mut().for_each(|primary| primary.wanted.remove(request));
    }

    /// The free bytes of the fullest other member, as last reported to this primary. `u64::MAX` if there is none.
    pub fn least_free_of_others(&self) -> u64 {
        self.space_of_others().map(|(_, free)| free.bytes).min().unwrap_or(u64::MAX)
    }

    fn space_of_others(&self) -> impl Iterator<Item = (BrickId, FreeSpace)> + '_ {
        self.primary.iter().flat_map(|primary| primary.space(&self.base))
    }

    /// Whether all other members that must apply a change have room for it (PROTOCOL 22).
    pub fn others_have_room(&self, growth: Growth) -> bool {
        self.space_of_others().all(|(_, free)| !free.is_short(growth))
    }

    /// Whether a member that must apply a change is using up its reserve with overwrites.
    pub fn backup_copies_on_write(&self) -> bool {
        self.space_of_others().any(|(brick, _)| self.copying.contains(&brick))
    }

    /// Counts the growth of a committed effect against the space of each member until that member answers it.
    pub fn expect_growth(&mut self, position: Position, growth: Growth) {
        let streams = self.primary.iter_mut().flat_map(|primary| primary.streams.values_mut());
        for stream in streams.filter(|stream| stream.owed.contains_key(&position)) {
            stream.in_flight.add(position, growth);
        }
    }

    /// The disks of the other members that must apply every change, with their current space.
    pub fn disks_of_others(&self) -> impl Iterator<Item = (BrickId, DiskReport)> + '_ {
        self.space_of_others().filter_map(|(brick, free)| {
            let report = *self.disks.get(&brick)?;
            Some((brick, if free == FreeSpace::UNKNOWN { report } else { DiskReport { free, ..report } }))
        })
    }

    /// The limits that the other members have reported. A member that is out counts, because it must be healed later.
    pub fn limits_of_others(&self) -> FsLimits {
        let current = self.disks.iter().filter(|(brick, _)| self.base.map.member(**brick).is_some());
        current.fold(FsLimits::NONE, |limits, (_, disk)| limits.shared_with(disk.limits))
    }

    /// Gives an effect its place. The driver logs and applies it, then calls `commit`; if its own disk says no, nothing:
    /// nobody else has heard of it (PROTOCOL 22), and the number is not used again. `stands_on`: what it does not touch and
    /// would be wrong without, as the end of a file that it appends to.
    pub fn order(&mut self, keys: Vec<Key>, stands_on: &[Key], request: Option<Request>, payload: Bytes) -> Ordered {
        if let (Some(primary), Some(request)) = (&mut self.primary, &request) {
            primary.wanted.remove(request);
        }
        let after = self.primary.as_ref().map(|primary| primary.after(&keys, stands_on)).unwrap_or_default();
        let position = self.base.new_position();
        Ordered { position, keys, after, request, payload: payload.into() }
    }

    /// An effect that was ordered is half done here, and nobody else has any of it: what it touches is like nowhere else.
    /// A member whose disk did that leaves, so `fail` follows; where this one is alone in sync its state counts, and who
    /// is being caught up is asked anew, by an index that knows of it.
    pub fn half_done(&mut self, now_ms: u64, effect: &Ordered) {
        self.base.journal.note(effect.position, &effect.keys, Did::Void);
        if let Some(primary) = &mut self.primary {
            primary.catch_up_anew(&mut self.base, now_ms);
        }
    }

    /// The place that the next effect gets.
    pub fn next_position(&self) -> Position {
        Position::new(self.base.map.epoch, self.base.next_seq)
    }

    /// An effect that was ordered is in the log here and applied. Its reply goes when it is acked, and what else the
    /// decision `waits` for.
    pub fn commit(&mut self, now_ms: u64, effect: Ordered, waits: Waits, reply: ReplyId) {
        self.base.journal.note(effect.position, &effect.keys, Did::Applied);
        match &mut self.primary {
            Some(primary) => primary.commit(&mut self.base, now_ms, &Arc::new(effect), waits, reply),
            None => self.base.out.push(Action::DropReply(reply)),
        }
    }

    /// A reply without an effect: data, attributes, an errno, the kept result of a first try.
    pub fn answer(&mut self, now_ms: u64, waits: Waits, reply: ReplyId) {
        match &mut self.primary {
            Some(primary) => primary.answer(&mut self.base, now_ms, waits, reply),
            None => self.base.out.push(Action::DropReply(reply)),
        }
    }

    /// Flushes the set: the reply goes when all that is acked is on all disks.
    pub fn flush(&mut self, now_ms: u64, reply: ReplyId) {
        match &mut self.primary {
            Some(primary) => primary.sync(&mut self.base, now_ms, None, reply),
            None => self.base.out.push(Action::DropReply(reply)),
        }
    }

    /// The same for one object (`syncs`).
    pub fn sync(&mut self, now_ms: u64, object: Gfid, reply: ReplyId) {
        match &mut self.primary {
            Some(primary) => primary.sync(&mut self.base, now_ms, Some(object), reply),
            None => self.base.out.push(Action::DropReply(reply)),
        }
    }

    /// A sync is done. An error instead: as of `flushed`.
    pub fn synced(&mut self, now_ms: u64, asked: Flusher) {
        match (asked, &mut self.primary) {
            (Flusher::Own(number), Some(primary)) => primary.synced_here(&mut self.base, now_ms, number),
            (Flusher::Primary(stream, from, number), _) => {
                answer(&mut self.base, from, stream, ToPrimary::Synced { number })
            }
            (Flusher::Own(_) | Flusher::Clock, _) => (),
        }
    }

    /// Time for a barrier: at most 5 s or 256 MiB after the last one (PROTOCOL 19).
    pub fn barrier(&mut self) {
        self.base.out.push(Action::Flush { asked: Flusher::Clock, mark: self.base.journal.mark() });
    }

    /// A flush is done that began when the mark was here. An error instead means that this member leaves (R8): say so
    /// with `fail`.
    pub fn flushed(&mut self, now_ms: u64, asked: Flusher, mark: Position) {
        self.base.journal.set_flushed(mark);
        match asked {
            Flusher::Clock => (),
            Flusher::Own(number) => {
                if let Some(primary) = &mut self.primary {
                    primary.flushed_here(&mut self.base, now_ms, number);
                }
            }
            Flusher::Primary(stream, from, number) => {
                answer(&mut self.base, from, stream, ToPrimary::Flushed { number, flushed: mark });
            }
        }
    }

    /// A barrier has passed: the primary trims the change indexes by what all have flushed (PROTOCOL 19), and hears of it by
    /// itself only when it asks for a flush.
    pub fn tell_flushed(&mut self) {
        let (stream, primary, flushed) = (self.stream(), self.base.map.primary, self.base.journal.flushed());
        if primary != self.base.me {
            answer(&mut self.base, primary, stream, ToPrimary::Flushed { number: 0, flushed });
        }
    }

    /// The disk has failed a flush, or an effect that others took: this member leaves, and if it is the last one the
    /// set turns read-only (R8, PROTOCOL 23).
    pub fn fail(&mut self) {
        self.base.has_failed = true;
        if !self.base.is_in_sync() {
            // Who leads hears it when it asks.
            return;
        }
        let (me, map) = (self.base.me, &self.base.map);
        let successor = map.successors(me).next().map(|member| member.brick).filter(|_| map.primary == me);
        self.base.ask(SetChange::RemoveMember { brick: me, reason: LeaveReason::Failed, successor });
    }

    /// Asks the others in sync what they have of these keys at this place of the order; who was asked. What is here of
    /// them is to be read before anything else is decided. The answers are `Action::Compared`. `None`: not now.
    pub fn compare(&mut self, number: u64, keys: &[Key], topic: &Topic) -> Option<Vec<BrickId>> {
        let primary = self.primary.as_mut()?;
        primary.prepare_query(&mut self.base, keys);
        primary.compare(&mut self.base, number, keys, topic)
    }

    /// What these others have of a file is right, and what is here is not: one of them is to lead. False: none can, or this
    /// member does not lead itself. To be asked again until the map shows it.
    pub fn hand_over(&mut self, to: &[BrickId]) -> bool {
        let Some(primary) = &self.primary else { return false };
        // Who is to be healed of something itself is no better.
        let is_fit = |brick: &BrickId| to.contains(brick) && !primary.differing.contains_key(brick);
        let successor = self.base.map.successors(self.base.me).map(|member| member.brick).find(is_fit);
        if let Some(brick) = successor {
            self.base.ask(SetChange::PromotePrimary { brick });
        }
        successor.is_some()
    }

    /// A member was found to have something else of these keys: it is made equal, if the set can do without it meanwhile.
    pub fn mend(&mut self, brick: BrickId, keys: &[Key]) -> Mending {
        match &mut self.primary {
            Some(primary) => primary.mend(&self.base, brick, keys),
            None => Mending::NotPrimary,
        }
    }

    /// `Action::Apply` is done.
    pub fn applied(
        &mut self,
        at: (Stream, BrickId),
        effect: &Ordered,
        is_dropped: bool,
        outcome: MemberOutcome,
        free: FreeSpace,
    ) {
        let did = if is_dropped { Did::Dropped } else { Did::Applied };
        self.backup.applied(&mut self.base, at, effect, did, outcome, free);
    }

    /// `Action::Load` is done, and every `Action::Adopt` before it.
    pub fn loaded(&mut self, now_ms: u64, effects: Vec<Ordered>) {
        if let Some(primary) = &mut self.primary {
            primary.loaded(&mut self.base, now_ms, effects);
        }
    }

    /// `Action::List` to oneself is done.
    pub fn listed(&mut self, now_ms: u64, of: BrickId, stream: Stream, listed: Listed<'_>) {
        if let Some(primary) = &mut self.primary {
            primary.listed_here(&mut self.base, now_ms, of, stream, listed);
        }
    }
}
