//! Calls that cannot be decided yet, whoever they are from: no lease, nothing collected. Each gets its turn in its order, one
//! after the other, for a call that passed another one of its client could undo what came after it.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use tokio::sync::oneshot;

/// Calls that wait for their turn; more are asked again by their clients.
const TURNS_MAX: usize = 16_384;
/// So long does one wait; then its client asks again.
const TURN_WAIT_MS: u64 = 20_000;

/// Ends when it is a call's turn, which it has for as long as it holds what it gets; an error: it is to be asked again.
pub type Waiting = oneshot::Receiver<Arc<()>>;

/// See the file's head.
#[derive(Default)]
pub struct Turns {
    /// With since when they wait.
    waiting: VecDeque<(u64, oneshot::Sender<Arc<()>>)>,
    /// Held by who has its turn.
    given: Weak<()>,
}

impl Turns {
    /// Time has passed.
    pub fn tick(&mut self, now_ms: u64) {
        self.waiting.retain(|(since_ms, turn)| !turn.is_closed() && now_ms.saturating_sub(*since_ms) < TURN_WAIT_MS);
    }

    /// A place in the queue; at its head again for one whose turn it was. `None`: there is no room.
    pub fn wait(&mut self, now_ms: u64, is_first: bool) -> Option<Waiting> {
        if self.waiting.len() >= TURNS_MAX {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        if is_first {
            // It did not take the turn that it had.
            self.given = Weak::new();
            self.waiting.push_front((now_ms, sender));
        } else {
            self.waiting.push_back((now_ms, sender));
        }
        Some(receiver)
    }

    /// Whether no call waits for its turn, or has it.
    pub fn nobody_waits(&self) -> bool {
        self.waiting.is_empty() && self.given.strong_count() == 0
    }

    /// It is the next one's turn, unless somebody has it.
    pub fn give(&mut self) {
        if self.given.strong_count() == 0 {
            self.wake_next();
        }
    }

    /// Whoever had the turn is done: it is the next one's.
    pub fn wake_next(&mut self) {
        self.given = Weak::new();
        while let Some((_, turn)) = self.waiting.pop_front() {
            let given = Arc::new(());
            self.given = Arc::downgrade(&given);
            if turn.send(given).is_ok() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_after_the_other_has_its_turn_for_as_long_as_it_holds_it() {
        let mut turns = Turns::default();
        let mut waiting: Vec<Waiting> = (0..3).map(|_| turns.wait(0, false).unwrap()).collect();
        turns.give();
        let first = waiting[0].try_recv().unwrap();
        turns.give();
        assert!(waiting[1].try_recv().is_err() && !turns.nobody_waits(), "the first one has it");
        // It could not be decided yet.
        let mut again = turns.wait(0, true).unwrap();
        drop(first);
        turns.give();
        assert!(again.try_recv().is_ok() && waiting[1].try_recv().is_err());
        // Its session has ended.
        turns.give();
        assert!(waiting[1].try_recv().is_ok());
        turns.tick(TURN_WAIT_MS);
        assert!(waiting[2].try_recv().is_err() && turns.nobody_waits(), "it is asked again");
    }
}
