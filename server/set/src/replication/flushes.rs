//! Which flushes of a member's brick run: one at a time. Who asks while one runs shares the next one, for what is asked for
//! later may stand on what the running one has passed already.
//!
//! ```text
//!   ask ──▶ none runs ── begins now
//!           one runs ─── waits ── end ──▶ one begins for all that wait
//! ```

use brickfs_replication::message::Flusher;

/// See the file's head.
#[derive(Debug, Default)]
pub struct Flushes {
    is_running: bool,
    /// At most one of each kind: the answer to a later question is one to the earlier ones.
    waiting: Vec<Flusher>,
}

impl Flushes {
    /// Takes a question. `Some`: a flush is to begin now, for these.
    pub fn ask(&mut self, asked: Flusher) -> Option<Vec<Flusher>> {
        match self.waiting.iter_mut().find(|other| std::mem::discriminant(*other) == std::mem::discriminant(&asked)) {
            Some(other) => *other = later(*other, asked),
            None => self.waiting.push(asked),
        }
        self.begin()
    }

    /// The one that ran is over, done or not. As `ask`.
    pub fn end(&mut self) -> Option<Vec<Flusher>> {
        self.is_running = false;
        self.begin()
    }

    fn begin(&mut self) -> Option<Vec<Flusher>> {
        let begins = !self.is_running && !self.waiting.is_empty();
        self.is_running |= begins;
        begins.then(|| std::mem::take(&mut self.waiting))
    }
}

/// The later one of two questions of one kind. Those of a stream that is over need no answer.
fn later(one: Flusher, other: Flusher) -> Flusher {
    let place = |asked: &Flusher| match asked {
        Flusher::Clock => None,
        Flusher::Own(number) => Some((Default::default(), *number)),
        Flusher::Primary(stream, _, number) => Some((*stream, *number)),
    };
    if place(&one) > place(&other) { one } else { other }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::BrickId;
    use brickfs_replication::message::Stream;

    #[test]
    fn who_asks_while_one_runs_shares_the_next_one() {
        let asked_by = |epoch, number| {
            let stream = Stream { epoch, ..Stream::default() };
            Flusher::Primary(stream, BrickId([1; 16]), number)
        };
        let mut flushes = Flushes::default();
        assert_eq!(flushes.ask(Flusher::Own(1)), Some(vec![Flusher::Own(1)]));
        for asked in [Flusher::Own(2), asked_by(1, 9), Flusher::Clock, Flusher::Own(3), asked_by(2, 1), asked_by(1, 10)]
        {
            assert_eq!(flushes.ask(asked), None);
        }
        assert_eq!(flushes.end(), Some(vec![Flusher::Own(3), asked_by(2, 1), Flusher::Clock]));
        assert_eq!((flushes.ask(Flusher::Clock), flushes.end()), (None, Some(vec![Flusher::Clock])));
        assert_eq!(flushes.end(), None);
        assert_eq!(flushes.ask(Flusher::Own(4)), Some(vec![Flusher::Own(4)]));
    }
}
