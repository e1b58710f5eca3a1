//! Calls of clients to a set of several members: who may decide them now, and when. What cannot be decided yet waits
//! here, in order, for a call that passed another one of its client could undo what came after it.
//!
//! ```text
//!   another member leads by the map here           EHOSTDOWN: the client asks there
//!   sent before this member began to lead          EHOSTDOWN: it is sent again, by a map that says so
//!   no lease, nothing collected, or of an          waits for its turn, behind those that wait already
//!   epoch that is not heard of yet
//!   what it changes is being healed, or it         waits for that alone (`replica::blocked`); others go on
//!   follows such a one of its client
//!   what it reads may differ on another member     waits until that is known (`read_check`)
//!   else                                           is decided; its reply goes when all needed members have it
//! ```

use super::Volume;
use super::dispatch::Outcome;
use super::read_check::Part;
use crate::brick::replica::Waiting;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{CallHeader, Fop, FopReply};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::replicate::base::Admission;
use brickfs_common::replicate::message::Request;
use tokio::time::Instant;

/// A call as it came.
#[derive(Clone)]
pub(super) struct Called {
    pub client: ClientId,
    pub session: u64,
    pub header: CallHeader,
    pub fop: Fop,
    /// What it reads was compared with the other members' (`read_check`).
    pub is_compared: bool,
}

impl Called {
    pub(super) fn new(client: ClientId, session: u64, header: &CallHeader, fop: Fop) -> Called {
        Called { client, session, header: header.clone(), fop, is_compared: false }
    }

    pub(super) fn set(&self) -> SetId {
        SetId(self.header.set)
    }

    fn request(&self) -> Request {
        Request { client: self.client, number: self.header.request }
    }

    fn objects(&self) -> Vec<Gfid> {
        let mut fop = self.fop.clone();
        fop.objects_mut().into_iter().flatten().map(|object| object.gfid).collect()
    }
}

/// What a call has waited for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Woken {
    /// Its turn among all.
    InTurn,
    /// What it changes, or a call of its client.
    Free,
}

/// Whether a call is decided now.
enum Turn {
    Now,
    /// When this is the same on all members.
    Compared(Part),
    Refused(Errno),
    Later(Woken, Waiting),
}

/// The reply that an outcome comes to.
pub(super) async fn reply_of(volume: &Volume, request: u64, outcome: Outcome) -> FopReply {
    match outcome {
        Outcome::Reply(reply) => reply,
        Outcome::Waiting(reply) => reply.await,
        Outcome::Later(work) => volume.blocking(work).await.unwrap_or_else(|| FopReply::failed(request, Errno::EIO)),
        // It is told so when it asks again.
        Outcome::SessionOver => FopReply::failed(request, Errno::EHOSTDOWN),
    }
}

impl Volume {
    /// Whether a call of this epoch would wait here until it is heard of, and all others of its set behind it.
    pub fn is_unheard_of(&self, set: SetId, epoch: u64) -> bool {
        self.lock().replica(set).is_some_and(|replica| epoch > replica.member.map().epoch)
    }

    /// Decides a call, in its turn.
    pub(super) fn call_in_turn(&self, called: Called) -> Outcome {
        match self.try_call(&called, None) {
            Ok(outcome) => outcome,
            Err(later) => Outcome::Waiting(Box::pin(self.clone().wait_for_turn(called, later))),
        }
    }

    async fn wait_for_turn(self, called: Called, mut later: (Woken, Waiting)) -> FopReply {
        let request = called.header.request;
        let outcome = loop {
            let (woken, waiting) = later;
            let Ok(turn) = waiting.await else { return FopReply::failed(request, Errno::EHOSTDOWN) };
            let tried = self.try_call(&called, Some(woken));
            if woken == Woken::InTurn && !matches!(tried, Err((Woken::InTurn, _))) {
                // The next one's turn, after this one was decided or waits for something of its own.
                self.wake_next(called.set());
            }
            drop(turn);
            match tried {
                Ok(outcome) => break outcome,
                Err(again) => later = again,
            }
        };
        reply_of(&self, request, outcome).await
    }

    fn turn(&self, called: &Called, woken: Option<Woken>) -> Turn {
        let (header, is_change) = (&called.header, called.fop.is_mutation());
        let mut state = self.lock();
        if state.is_stopped {
            return Turn::Refused(Errno::EIO);
        }
        if let Some(client) = state.clients.by_id.get_mut(&called.client).filter(|_| woken.is_none())
            && client.session == called.session
        {
            // A sign of life, however long it waits.
            client.last_seen = Some(Instant::now());
        }
        let to_compare = state.to_compare(called);
        let Some(replica) = state.replica(called.set()) else { return Turn::Refused(Errno::EHOSTDOWN) };
        let epoch = replica.member.map().epoch;
        let can_decide = match replica.is_primary() {
            false if header.epoch <= epoch => return Turn::Refused(Errno::EHOSTDOWN),
            false => false,
            true if header.epoch < replica.since_epoch => return Turn::Refused(Errno::EHOSTDOWN),
            true if header.epoch > epoch => false,
            true => match replica.admission(&[], is_change) {
                Admission::Go => replica.leads && (woken.is_some() || replica.turns.nobody_waits()),
                Admission::ReadOnly if replica.is_read_only_for_long() => return Turn::Refused(Errno::EROFS),
                Admission::Wait | Admission::ReadOnly | Admission::NotPrimary => false,
            },
        };
        // Who waited for something of its own keeps its place there, before those that follow it.
        let is_blocked = !replica.blocked.is_empty()
            && (woken == Some(Woken::Free) && !can_decide
                || can_decide && replica.blocked.is_followed_by(called.request(), &called.objects()));
        let (wait, waiting) = match can_decide {
            _ if is_blocked => (Woken::Free, replica.blocked.wait(called.request(), called.objects(), Vec::new())),
            true => return to_compare.map_or(Turn::Now, Turn::Compared),
            false => (Woken::InTurn, replica.turns.wait(replica.now_ms(), woken == Some(Woken::InTurn))),
        };
        waiting.map_or(Turn::Refused(Errno::EHOSTDOWN), |waiting| Turn::Later(wait, waiting))
    }

    /// Decides a call. `Err`: it has to wait first.
    fn try_call(&self, called: &Called, woken: Option<Woken>) -> Result<Outcome, (Woken, Waiting)> {
        let outcome = match self.turn(called, woken) {
            Turn::Later(wait, waiting) => return Err((wait, waiting)),
            Turn::Refused(errno) => Outcome::Reply(FopReply::failed(called.header.request, errno)),
            Turn::Compared(part) => Outcome::Waiting(Box::pin(self.clone().call_compared(called.clone(), part))),
            Turn::Now => self.call_replicated(called),
        };
        let may_be_blocked = matches!(&outcome, Outcome::Reply(reply) if reply.result == Err(Errno::EHOSTDOWN));
        if (may_be_blocked || woken == Some(Woken::Free))
            && let Some(waiting) = self.block(called, may_be_blocked)
        {
            return Err((Woken::Free, waiting));
        }
        Ok(outcome)
    }

    /// Lets a call wait if what it changes is being healed; else it is done with.
    fn block(&self, called: &Called, may_be_blocked: bool) -> Option<Waiting> {
        let mut state = self.lock();
        let replica = state.replicated(called.set())?.replica.as_mut()?;
        let keys = replica.blocked.take_refusal(called.request()).filter(|_| may_be_blocked);
        if let Some(keys) = keys
            && let Some(waiting) = replica.blocked.wait(called.request(), called.objects(), keys)
        {
            self.name_overwritten(&mut state, called.set());
            return Some(waiting);
        }
        replica.end_blocked(called.request());
        None
    }

    fn wake_next(&self, set: SetId) {
        let mut state = self.lock();
        if let Some(replica) = state.replica(set) {
            replica.turns.wake_next();
        }
    }

    /// Decides a call now; its reply goes when all that it stands on is on all members that are needed.
    fn call_replicated(&self, called: &Called) -> Outcome {
        let Called { client, session, header, fop, .. } = called;
        let (set, mut fop) = (SetId(header.set), fop.clone());
        let flushes = match &mut fop {
            Fop::Write { flags, .. } => std::mem::take(&mut flags.sync),
            Fop::Fsync { object, .. } => {
                // Whether it may, and whether there is such an object.
                fop = Fop::GetAttr { object: *object };
                true
            }
            _ => false,
        };
        let outcome = self.decide(*client, *session, header, fop);
        let me = self.clone();
        match outcome {
            // It was not decided: what its client asks next must not pass it while others answer.
            Outcome::Reply(reply) if reply.result == Err(Errno::EHOSTDOWN) => Outcome::Reply(reply),
            Outcome::Reply(reply) if !flushes => match self.gate(called, reply) {
                Ok(reply) => Outcome::Reply(reply),
                Err(waiting) => Outcome::Waiting(waiting),
            },
            Outcome::Reply(reply) => Outcome::Waiting(Box::pin(me.let_reply_go(called.clone(), flushes, reply))),
            Outcome::Later(work) => {
                let (request, called) = (header.request, called.clone());
                // Not in the threads of all volumes: it may wait for other members.
                Outcome::Waiting(Box::pin(async move {
                    let done = me.blocking(work).await;
                    let reply = done.unwrap_or_else(|| FopReply::failed(request, Errno::EIO));
                    // What sleeps here reads the disk, and nothing else.
                    let reply = match reply.result {
                        Err(error) => FopReply::failed(request, me.read_failed(set, error)),
                        Ok(_) => reply,
                    };
                    me.let_reply_go(called, flushes, reply).await
                }))
            }
            Outcome::Waiting(reply) => {
                let called = called.clone();
                Outcome::Waiting(Box::pin(async move { me.let_reply_go(called, flushes, reply.await).await }))
            }
            Outcome::SessionOver => Outcome::SessionOver,
        }
    }

    /// The disk of a member could not be read; what is to be answered.
    pub(super) fn read_failed(&self, set: SetId, error: Errno) -> Errno {
        self.lock().replicated(set).map_or(error, |engine| engine.disk_failed("a read", error))
    }

    async fn let_reply_go(self, called: Called, flushes: bool, reply: FopReply) -> FopReply {
        let set = SetId(called.header.set);
        // Members flush behind what is on its way to them: one round trip for both.
        let flushing = match &called.fop {
            Fop::Fsync { object, .. } | Fop::Write { object, .. } if flushes && reply.result.is_ok() => {
                self.flush_sets(set, object.gfid, &reply)
            }
            _ => Vec::new(),
        };
        let reply = match self.gate(&called, reply) {
            Ok(reply) => reply,
            Err(waiting) => waiting.await,
        };
        if flushes && reply.result.is_ok() { self.flushed(set, flushing, reply).await } else { reply }
    }
}
