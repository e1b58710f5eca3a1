//! What a member is in every role: its map, its lease, its log, and what is to be done.

use super::full_heal::{Checkpoint, Limits};
use super::history::History;
use super::journal::Journal;
use super::message::{Acked, Action, Message, Report};
use super::position::Position;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::BrickId;
use brickfs_common::membership::lease::Lease;
use brickfs_common::membership::transition::SetChange;
use std::sync::Arc;

/// Times that an operator may change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// Who is silent for so long is lost: less than a lease, so that the set goes on within one.
    pub lost_ms: u64,
    /// A member whose oldest effect is unanswered for so long is slow (PROTOCOL 38).
    pub slow_ms: u64,
}

impl Options {
    /// Those that go with a lease.
    pub fn for_lease(lease_ms: u64) -> Options {
        Options { lost_ms: lease_ms * 3 / 4, slow_ms: Options::default().slow_ms.max(lease_ms) }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options { lost_ms: 1_500, slow_ms: 5_000 }
    }
}

/// What a member says to who wants something decided.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admission {
    /// Decide it.
    Go,
    /// Later: no lease yet, members have not reported, a key is being healed, too much is under way. Try again at
    /// `Action::Unlocked` and with each tick, until the client's time is over.
    Wait,
    /// Too few members are in sync for changes (PROTOCOL 23): EROFS when the client's time is over.
    ReadOnly,
    /// Another member leads: the client needs the map.
    NotPrimary,
}

/// What a member is in every role.
#[derive(Debug)]
pub struct Base {
    /// This member.
    pub me: BrickId,
    /// Its process; grows.
    pub run: u64,
    /// The commit that `map` is of.
    pub index: u64,
    /// The newest map. It was durable before anybody acted on it (R2).
    pub map: Arc<SetMap>,
    /// Its lease (R5).
    pub lease: Lease,
    /// What is in doubt here.
    pub journal: Journal,
    /// What it remembers of its peers.
    pub history: History,
    /// The next number that a primary gives: above all that a former process of this brick gave. With the epoch, in which
    /// nobody else leads, it is nobody else's.
    pub next_seq: u64,
    /// Flushes and syncs that this member has asked for as a primary. A number is never given twice, for one may end after
    /// another member has led meanwhile.
    pub flushes_asked: u64,
    /// As a primary: up to here every member that is needed has everything. The own mark stays behind it until a loss of power
    /// is made good here.
    pub acked_to: Position,
    /// As a primary after a loss of power of all: below here nobody who was away knows what was lost. The own index counts from
    /// its old floor until that is made good, for those who were in sync.
    pub lost_to: Position,
    /// The last power loss of all replicas after which this one has led.
    pub outage: Option<super::outage::Outage>,
    /// Times.
    pub options: Options,
    /// Its disk has failed: what it says of itself stays as it was then, until another process has looked.
    pub has_failed: bool,
    /// `None` before cluster version 8, when heals compare nothing and list whole bricks at once.
    pub heal_limits: Option<Limits>,
    /// `None` before cluster version 10, when the primary sends every effect directly.
    pub forwarding: Option<super::forwarding::Limits>,
    /// How far the full heal of this brick has come.
    pub checkpoint: Option<Box<Checkpoint>>,
    /// What is to be done.
    pub out: Vec<Action>,
}

impl Base {
    /// Sends a message.
    pub fn send(&mut self, to: BrickId, message: Message) {
        self.out.push(Action::Send { to, message });
    }

    /// The change index counts from here on only.
    pub fn raise_floor(&mut self, floor: Position) {
        if floor > self.journal.index.floor() {
            self.journal.index.trim(floor);
            self.outage.take_if(|outage| !outage.is_needed(&self.journal));
            self.out.push(Action::KeepFloor { floor });
        }
    }

    /// What a member that is equal is told.
    pub fn acked(&self) -> Acked {
        Acked { mark: self.journal.mark().max(self.acked_to), floor: self.journal.index.floor().max(self.lost_to) }
    }

    /// A position that nobody has.
    pub fn new_position(&mut self) -> Position {
        self.next_seq += 1;
        Position::new(self.map.epoch, self.next_seq - 1)
    }

    /// Asks the manager for a change that was decided in this epoch.
    pub fn ask(&mut self, change: SetChange) {
        self.out.push(Action::Ask { epoch: self.map.epoch, change });
    }

    /// Whether this brick is an older copy that was put back (R7). Not any more once an operator has said that the set goes
    /// on with what it has (PROTOCOL 23).
    pub fn is_older_copy(&self) -> bool {
        let chosen = self.map.last_reset.filter(|reset| reset.from == self.me).map_or(0, |reset| reset.epoch);
        self.journal.older_since().is_some_and(|since| since >= chosen)
    }

    /// Whether an interrupted heal has left this brick inconsistent, and no operator has chosen it since (PROTOCOL 19, 23).
    /// A reset empties all other bricks, so the choice holds until one of them has been in sync.
    pub fn is_partly_healed(&self) -> bool {
        let mut others = self.map.members.iter().filter(|member| member.brick != self.me);
        let is_chosen = self.map.last_reset.is_some_and(|reset| reset.from == self.me)
            && others.all(|member| self.map.fresh.contains(&member.brick));
        self.journal.is_torn() && !is_chosen
    }

    /// Whether the log here has come further than the cluster knows of: an older state of that was restored. Then a number may
    /// be at or below the mark, and its effect was never done here.
    pub fn is_ahead_of_map(&self) -> bool {
        u64::from(self.journal.mark().epoch) > self.map.epoch
    }

    /// What this member says of itself when a stream begins.
    pub fn report(&self) -> Report {
        let report = self.journal.report();
        Report {
            run: self.run,
            // A new disk has nothing of what others may have forgotten by now.
            is_cut: report.is_cut || self.map.fresh.contains(&self.me),
            is_older_copy: self.is_older_copy(),
            primary_barrier: self.history.barrier_of(self.map.primary, &self.map),
            primary_synced: self.history.synced_of(self.map.primary, &self.map),
            ..report
        }
    }

    /// The same with all that a heal has to know, which can be much.
    pub fn report_to_primary(&self) -> Report {
        let mut report = self.report();
        if (!self.is_in_sync() || report.lost_power) && !self.map.fresh.contains(&self.me) {
            self.journal.summarize(&mut report);
            // An older primary would heal all these keys.
            if self.heal_limits.is_some() {
                super::outage::add_history(&self.journal, &mut report);
            }
        }
        report
    }

    /// Whether this member is in sync by the map.
    pub fn is_in_sync(&self) -> bool {
        self.map.in_sync.contains(&self.me)
    }
}
