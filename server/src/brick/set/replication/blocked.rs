//! Calls that wait because something of what they change is being healed. Others go on: only what the same client asks of
//! the same objects stays behind them, for it may rest on them (PROTOCOL 32).
//!
//! ```text
//!   what it changes is healed ─▶ blocked ── free, and nothing of its client before it ──▶ has its turn ─▶ decided
//!   follows a blocked one ─────────▲ ▲                                                         │
//!                                    └──────────────── locked again ───────────────────────────┘
//! ```

use super::Waiting;
use brickfs_common::ids::Gfid;
use brickfs_common::replicate::key::Key;
use brickfs_common::replicate::message::Request;
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// Calls that wait; more are asked again by their clients.
const BLOCKED_MAX: usize = 16_384;
/// Refusals that are remembered until their calls come to wait for it; those of calls that do not are pushed out.
const REFUSED_MAX: usize = 64;
/// What a call has of its turn.
enum Turn {
    /// It is told here.
    Waits(oneshot::Sender<Arc<()>>),
    /// It has it for as long as somebody holds this.
    Has(Weak<()>),
}

struct Call {
    request: Request,
    /// What it names.
    objects: Vec<Gfid>,
    /// What it changes; of one that only follows nothing is known.
    keys: Vec<Key>,
    turn: Turn,
}

/// See the file's head.
#[derive(Default)]
pub struct Blocked {
    /// In the order in which they came.
    calls: Vec<Call>,
    refused: Vec<(Request, Vec<Key>)>,
}

impl Blocked {
    /// Whether nothing waits.
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    /// An effect could not be given its place.
    pub fn refuse(&mut self, request: Request, keys: Vec<Key>) {
        self.refused.retain(|(known, _)| *known != request);
        if self.refused.len() >= REFUSED_MAX {
            self.refused.remove(0);
        }
        self.refused.push((request, keys));
    }

    /// What a call was refused for, since it was last asked.
    pub fn take_refusal(&mut self, request: Request) -> Option<Vec<Key>> {
        let index = self.refused.iter().position(|(known, _)| *known == request)?;
        Some(self.refused.remove(index).1)
    }

    /// Whether a call has to stay behind one of its client.
    pub fn is_followed_by(&self, request: Request, objects: &[Gfid]) -> bool {
        let before = self.calls.iter().take_while(|call| call.request != request);
        before.filter(|call| call.request.client == request.client).any(|call| share(&call.objects, objects))
    }

    /// Lets a call wait, in the place that it has if it waited before. `None`: there is no room.
    pub fn wait(&mut self, request: Request, objects: Vec<Gfid>, keys: Vec<Key>) -> Option<Waiting> {
        let (sender, receiver) = oneshot::channel();
        let call = Call { request, objects, keys, turn: Turn::Waits(sender) };
        match self.calls.iter().position(|call| call.request == request) {
            Some(index) => self.calls[index] = call,
            None if self.calls.len() >= BLOCKED_MAX => return None,
            None => self.calls.push(call),
        }
        Some(receiver)
    }

    /// A call is decided, or was refused for another reason.
    pub fn end(&mut self, request: Request) {
        self.calls.retain(|call| call.request != request);
    }

    /// Gives their turn to those that can be decided now.
    pub fn wake(&mut self, mut is_free: impl FnMut(&Request, &[Key]) -> bool) {
        // Its session has ended.
        let is_gone = |call: &Call| match &call.turn {
            Turn::Waits(turn) => turn.is_closed(),
            Turn::Has(turn) => turn.strong_count() == 0,
        };
        self.calls.retain(|call| !is_gone(call));
        for index in 0..self.calls.len() {
            let call = &self.calls[index];
            let is_next = matches!(call.turn, Turn::Waits(_))
                && !self.is_followed_by(call.request, &call.objects)
                && is_free(&call.request, &call.keys);
            let turn = Arc::new(());
            if is_next
                && let Turn::Waits(told) =
                    std::mem::replace(&mut self.calls[index].turn, Turn::Has(Arc::downgrade(&turn)))
            {
                told.send(turn).ok();
            }
        }
    }

    /// All look again.
    pub fn wake_all(&mut self) {
        for call in self.calls.drain(..) {
            if let Turn::Waits(told) = call.turn {
                told.send(Arc::default()).ok();
            }
        }
    }
}

fn share(some: &[Gfid], others: &[Gfid]) -> bool {
    some.iter().any(|gfid| others.contains(gfid))
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::ClientId;

    fn request(client: u8, number: u64) -> Request {
        Request { client: ClientId([client; 16]), number }
    }

    fn object(byte: u8) -> Gfid {
        Gfid([byte; 16])
    }

    /// Its turn, as long as it is held.
    fn turn(waiting: &mut Waiting) -> Option<Arc<()>> {
        waiting.try_recv().ok()
    }

    #[test] // PROTOCOL 17, 32
    fn only_what_a_client_asks_of_the_same_object_waits_behind_its_blocked_call() {
        let mut blocked = Blocked::default();
        let key = |byte| vec![Key::Object { gfid: object(byte) }];
        let mut first = blocked.wait(request(1, 10), vec![object(1)], key(1)).unwrap();
        assert!(blocked.is_followed_by(request(1, 11), &[object(2), object(1)]));
        assert!(!blocked.is_followed_by(request(1, 11), &[object(2)]));
        assert!(!blocked.is_followed_by(request(2, 1), &[object(1)]));
        let mut behind = blocked.wait(request(1, 11), vec![object(1)], Vec::new()).unwrap();
        let mut other = blocked.wait(request(2, 1), vec![object(2)], key(2)).unwrap();
        blocked.wake(|_, keys| *keys != key(1));
        assert!(turn(&mut other).is_some() && turn(&mut behind).is_none() && turn(&mut first).is_none());
        blocked.wake(|_, _| true);
        let held = turn(&mut first);
        blocked.wake(|_, _| true);
        assert!(held.is_some() && turn(&mut behind).is_none(), "it is not decided yet, however long that takes");
        // Locked again before it was decided: it keeps its place.
        let mut first = blocked.wait(request(1, 10), vec![object(1)], key(1)).unwrap();
        blocked.wake(|_, keys| *keys != key(1));
        assert!(turn(&mut first).is_none() && turn(&mut behind).is_none());
        blocked.end(request(1, 10));
        blocked.wake(|_, _| true);
        assert!(turn(&mut behind).is_some());
    }

    #[test]
    fn who_does_not_take_its_turn_keeps_nobody_back() {
        let mut blocked = Blocked::default();
        drop(blocked.wait(request(1, 1), vec![object(1)], Vec::new()));
        let taken = blocked.wait(request(1, 2), vec![object(1)], Vec::new());
        let mut behind = blocked.wait(request(1, 3), vec![object(1)], Vec::new()).unwrap();
        blocked.wake(|_, _| true);
        assert!(turn(&mut behind).is_none());
        drop(taken);
        blocked.wake(|_, _| true);
        assert!(turn(&mut behind).is_some());
    }

    #[test]
    fn a_refusal_is_taken_once_and_by_its_own_call() {
        let mut blocked = Blocked::default();
        (0..=REFUSED_MAX as u64).for_each(|number| blocked.refuse(request(1, number), Vec::new()));
        assert_eq!(blocked.take_refusal(request(1, 0)), None, "pushed out");
        assert_eq!(blocked.take_refusal(request(1, 1)), Some(Vec::new()));
        assert_eq!(blocked.take_refusal(request(1, 1)), None);
    }
}
