//! Figures of the last hour, one for each minute, for the charts of the status page. They live in memory.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::{SystemTime, UNIX_EPOCH};

/// How many minutes are kept.
pub const MINUTES: usize = 60;

/// The current minute since 1970. The wall clock lets the page line up the histories of several nodes.
pub fn this_minute() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_secs() / 60)
}

/// Two sums for each minute in which something was counted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct History(VecDeque<(u64, [u64; 2])>);

impl History {
    /// Adds to the sums of a minute.
    pub fn add(&mut self, minute: u64, amounts: [u64; 2]) {
        match self.0.back_mut().filter(|(last, _)| *last == minute) {
            Some((_, sums)) => *sums = add(*sums, amounts),
            None => self.0.push_back((minute, amounts)),
        }
        if self.0.len() > MINUTES {
            self.0.pop_front();
        }
    }

    /// The sums of several histories in each minute of the hour that ends with `now`, the oldest first.
    pub fn hour<'a>(histories: impl IntoIterator<Item = &'a History>, now: u64) -> [[u64; 2]; MINUTES] {
        let mut hour = [[0; 2]; MINUTES];
        for (minute, amounts) in histories.into_iter().flat_map(|history| &history.0) {
            // The clock of another node may be a little ahead.
            let age = if *minute == now + 1 { Some(0) } else { now.checked_sub(*minute) };
            if let Some(sums) = age.and_then(|age| hour.iter_mut().rev().nth(age as usize)) {
                *sums = add(*sums, *amounts);
            }
        }
        hour
    }
}

fn add(a: [u64; 2], b: [u64; 2]) -> [u64; 2] {
    [a[0].saturating_add(b[0]), a[1].saturating_add(b[1])]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_hour_adds_up_nodes_and_leaves_out_older_minutes() {
        let (mut busy, mut quiet) = (History::default(), History::default());
        (0..2_000).for_each(|half| busy.add(half / 2, [1, 2]));
        [900, 950, 5_000].into_iter().for_each(|minute| quiet.add(minute, [10, 0]));
        assert_eq!(busy.0.len(), MINUTES);
        let hour = History::hour([&busy, &quiet], 1_000);
        assert_eq!((hour[0], hour[9], hour[58], hour[59]), ([2, 4], [12, 4], [2, 4], [0, 0]));
    }
}
