//! Restrains this node while its event loop is stalled. Nobody reaches the node then, and all its sets wait; but the manager
//! thread lives, and would go on leading the cluster, or ask for votes. A brick's disk cannot cause this (`brick::host`).
//!
//! ```text
//! silent for 0.5 s ─▶ no leader can be heard: asks for no votes, and for nobody's removal (`set_asks`)
//!            1.5 s ─▶ others take over its sets (`set_care`) and the lead of the cluster
//! lives again      ─▶ hears the leader first, then it is a member like any other
//! ```

use crate::manager::node::Node;
use crate::manager::peers::reach::{DEAF_AFTER, STILL_AFTER};
use crate::manager::ticks::every;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Between two looks. openraft asks for votes 0.8 s after the last message that could be heard, at the earliest.
const INTERVAL: Duration = Duration::from_millis(100);
/// A leader that there is has been heard so long after the thread lives again.
const HEARD_WITHIN: Duration = Duration::from_millis(400);

/// When nothing could be heard here last. Pure: times come in.
#[derive(Debug, Default)]
struct Deafness {
    last: Option<Instant>,
}

impl Deafness {
    /// Whether no leader is there where none was heard.
    fn may_elect(&mut self, silence: Duration, now: Instant) -> bool {
        if silence >= DEAF_AFTER {
            self.last = Some(now);
        }
        self.last.is_none_or(|last| now.saturating_duration_since(last) >= HEARD_WITHIN)
    }
}

/// Restrains the Raft member while nothing is served here, until it is dropped.
pub async fn watch(node: Arc<Node>) {
    let (mut ticks, started) = (every(INTERVAL), Instant::now());
    let (mut deafness, mut was_still) = (Deafness::default(), false);
    loop {
        ticks.tick().await;
        let silence = node.peers.own_silence();
        let is_still = silence >= STILL_AFTER;
        match (was_still, is_still) {
            (false, true) => {
                tracing::warn!("file serving is stalled: other nodes take over where they can");
            }
            (true, false) => tracing::info!("file serving has resumed"),
            _ => (),
        }
        was_still = is_still;
        // Who votes alone has nobody to leave the lead to.
        let may_lead = !is_still || node.member.voters() == BTreeSet::from([node.id]);
        node.give_way_while_disk_hangs();
        let may_stand = node.review_candidacy(started.elapsed());
        node.member.restrain(deafness.may_elect(silence, Instant::now()) && may_stand, may_lead);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_deaf_hears_the_leader_before_it_asks_for_votes() {
        let (start, mut deafness) = (Instant::now(), Deafness::default());
        let mut may_elect = |at_ms, silence_ms| {
            deafness.may_elect(Duration::from_millis(silence_ms), start + Duration::from_millis(at_ms))
        };
        assert!(may_elect(0, 0) && may_elect(400, 499));
        assert!(!may_elect(500, 599) && !may_elect(3_000, 3_099));
        assert!(!may_elect(3_100, 10) && !may_elect(3_399, 90) && may_elect(3_400, 90));
    }
}
