//! Which nodes this one reaches, since when not, and why; whom each of them reaches, as it says; and whether this node
//! serves itself. Pure: times come in.

use brickfs_common::ids::NodeId;
use brickfs_common::membership::care::Heard;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// An answer that is older than this does not say that a node is there; all are asked twice in this time.
const FRESH: Duration = Duration::from_millis(1_000);
/// No node is lost sooner than this, which is longer than two probes take.
const LOST_AFTER_MIN: Duration = Duration::from_millis(1_250);
/// The questions are asked each 0.5 s. Where they were late by more, this process stood still, or had no turn: it is not
/// the others that were silent.
const TICK_LATE: Duration = Duration::from_millis(1_000);
/// Where the thread that serves files was silent for so long, others may have said what is not heard here yet.
pub const DEAF_AFTER: Duration = Duration::from_millis(500);
/// For so long it may be at work in one go. Who leads its sets next has to wait for a grant to end for longer (2.2 s).
pub const STILL_AFTER: Duration = Duration::from_millis(1_500);

/// What one node says of its way to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Sight {
    /// The other node.
    pub node: NodeId,
    /// Whether it answered the last time it was asked.
    pub is_reachable: bool,
    /// How long ago its last answer is, in milliseconds; none if there was none.
    pub age_ms: Option<u64>,
    /// Why there is none now.
    pub reason: String,
}

#[derive(Default)]
struct Seen {
    last_answer: Option<Instant>,
    fault: Option<String>,
    /// Whom it hears, as it said last.
    hears: BTreeSet<NodeId>,
}

/// The table of a node. A node that was not asked yet is not in it.
#[derive(Default)]
pub struct Reach {
    nodes: BTreeMap<NodeId, Seen>,
    asking: Option<Asking>,
    /// When the thread that serves files said last that it lives; none before it serves.
    beat: Option<Instant>,
}

/// The others are asked without a break.
#[derive(Clone, Copy)]
struct Asking {
    since: Instant,
    last: Instant,
}

impl Reach {
    /// All others are asked now, as they are each 0.5 s.
    pub fn note_tick(&mut self, now: Instant) {
        let goes_on = self.asking.filter(|asking| now.saturating_duration_since(asking.last) <= TICK_LATE);
        self.asking = Some(Asking { since: goes_on.map_or(now, |asking| asking.since), last: now });
    }

    /// A node has answered, and said how it sees the others.
    pub fn note_answer(&mut self, node: NodeId, now: Instant, sights: &[Sight]) {
        let is_fresh = |sight: &&Sight| sight.age_ms.is_some_and(|age_ms| age_ms <= milliseconds(FRESH));
        let heard = sights.iter().filter(|sight| sight.is_reachable).filter(is_fresh);
        let hears = heard.map(|sight| sight.node).collect();
        self.nodes.insert(node, Seen { last_answer: Some(now), fault: None, hears });
    }

    /// The thread that serves files lives.
    pub fn note_beat(&mut self, now: Instant) {
        self.beat = Some(now);
    }

    /// For how long that thread has been silent. Where the whole process stood still, this counts from then on.
    pub fn own_silence(&self, now: Instant) -> Duration {
        let since = self.beat.zip(self.asking_now(now)).map(|(beat, asking)| beat.max(asking.since));
        since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since))
    }

    fn asking_now(&self, now: Instant) -> Option<Asking> {
        self.asking.filter(|asking| now.saturating_duration_since(asking.last) <= TICK_LATE)
    }

    /// Who is heard here, who is lost, and whom those hear that are; none while nobody can say, because this process has
    /// not asked for long enough, or stood still. A node that was not asked yet is silent since the asking began. The own
    /// one is heard while it serves. The answer holds for volumes with this lease.
    pub fn heard(
        &self,
        own: NodeId,
        members: impl IntoIterator<Item = NodeId>,
        lease_ms: u64,
        now: Instant,
    ) -> Option<Heard> {
        let asking = self.asking_now(now)?;
        // Both are less than the lease, so that detection does not lengthen a failover.
        let lease = Duration::from_millis(lease_ms);
        let (lost_after, still_after) = (LOST_AFTER_MIN.max(lease * 5 / 8), STILL_AFTER.max(lease * 3 / 4));
        let serving = (self.own_silence(now) < still_after).then_some(own);
        let mut heard = Heard { heard: serving.into_iter().collect(), ..Heard::default() };
        for node in members.into_iter().filter(|node| *node != own) {
            let seen = self.nodes.get(&node);
            let last = seen.and_then(|seen| seen.last_answer).map_or(asking.since, |at| at.max(asking.since));
            let is_fresh = |seen: &&Seen| {
                let at = seen.last_answer.filter(|_| seen.fault.is_none());
                at.is_some_and(|at| now.saturating_duration_since(at) <= FRESH)
            };
            if now.saturating_duration_since(last) >= lost_after {
                heard.lost.insert(node);
            } else if let Some(seen) = seen.filter(is_fresh) {
                heard.heard.insert(node);
                heard.hears.insert(node, seen.hears.clone());
            }
        }
        heard.hears.insert(own, heard.heard.clone());
        Some(heard)
    }

    /// A node has not. Answers whether it was thought to be reachable until now.
    pub fn note_fault(&mut self, node: NodeId, reason: String) -> bool {
        let seen = self.nodes.entry(node).or_default();
        seen.fault.replace(reason).is_none()
    }

    /// Only these nodes are of interest from now on.
    pub fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.nodes.retain(|node, _| is_member(*node));
    }

    /// Whether a node answered the last time it was asked.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|seen| seen.fault.is_none())
    }

    /// Whether a node was asked and did not answer. One that nobody asked yet is neither here nor there.
    pub fn is_known_away(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|seen| seen.fault.is_some())
    }

    /// All that is known.
    pub fn sights(&self, now: Instant) -> Vec<Sight> {
        let sight = |(node, seen): (&NodeId, &Seen)| Sight {
            node: *node,
            is_reachable: seen.fault.is_none(),
            age_ms: seen.last_answer.map(|at| milliseconds(now.saturating_duration_since(at))),
            reason: seen.fault.clone().unwrap_or_default(),
        };
        self.nodes.iter().map(sight).collect()
    }
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_reachable_while_it_answers_and_its_silence_has_a_beginning() {
        let (a, b, start) = (NodeId([1; 16]), NodeId([2; 16]), Instant::now());
        let at = |ms| start + Duration::from_millis(ms);
        let mut reach = Reach::default();
        assert!(!reach.is_reachable(a) && reach.sights(start).is_empty());
        reach.note_answer(a, start, &[]);
        assert!(reach.note_fault(b, "refused".to_owned()));
        assert!(reach.is_reachable(a) && !reach.is_reachable(b));
        let strangers = NodeId([3; 16]);
        assert!(reach.is_known_away(b) && !reach.is_known_away(a) && !reach.is_known_away(strangers));
        assert!(reach.note_fault(a, "silent".to_owned()), "it was reachable until now");
        assert!(!reach.note_fault(a, "refused".to_owned()));
        let sights = reach.sights(at(1500));
        assert_eq!(
            (sights[0].is_reachable, sights[0].age_ms, sights[0].reason.as_str()),
            (false, Some(1500), "refused")
        );
        assert_eq!((sights[1].is_reachable, sights[1].age_ms), (false, None));
        reach.note_answer(b, at(1600), &[]);
        reach.retain(|node| node == b);
        assert_eq!(
            reach.sights(at(1700)),
            [Sight { node: b, is_reachable: true, age_ms: Some(100), reason: String::new() }]
        );
    }

    const OWN: NodeId = NodeId([9; 16]);
    const A: NodeId = NodeId([1; 16]);
    const B: NodeId = NodeId([2; 16]);

    /// Asks twice a second from `from_ms` to `to_ms`; `a` answers all of it, `b` until `b_until_ms`.
    fn ask(reach: &mut Reach, start: Instant, from_ms: u64, to_ms: u64, b_until_ms: u64) {
        for at_ms in (from_ms..=to_ms).step_by(500) {
            let at = start + Duration::from_millis(at_ms);
            let sees_b = Sight { node: B, is_reachable: true, age_ms: Some(400), reason: String::new() };
            reach.note_tick(at);
            reach.note_answer(A, at, &[sees_b]);
            match at_ms <= b_until_ms {
                true => reach.note_answer(B, at, &[]),
                false => drop(reach.note_fault(B, "silent".to_owned())),
            }
        }
    }

    #[test]
    fn who_is_silent_for_long_enough_is_lost_and_what_others_hear_is_known() {
        let (start, mut reach) = (Instant::now(), Reach::default());
        let at = |ms| start + Duration::from_millis(ms);
        assert_eq!(reach.heard(OWN, [A, B], 2_000, start), None, "nobody was asked yet");
        ask(&mut reach, start, 0, 2000, 1000);
        let early = reach.heard(OWN, [OWN, A, B], 2_000, at(2100)).unwrap();
        assert_eq!((early.heard.clone(), early.lost.len()), (BTreeSet::from([OWN, A]), 0), "neither here nor lost");
        assert_eq!((early.hears[&A].clone(), &early.hears[&OWN]), (BTreeSet::from([B]), &early.heard));
        assert_eq!(reach.heard(OWN, [A, B], 2_000, at(2250)).unwrap().lost, BTreeSet::from([B]));
        let strangers = NodeId([3; 16]);
        assert!(
            reach.heard(OWN, [strangers], 2_000, at(2250)).unwrap().lost.contains(&strangers),
            "no address is known for it"
        );
    }

    #[test]
    fn what_a_node_says_of_one_that_has_not_answered_it_for_long_does_not_count() {
        let (start, mut reach) = (Instant::now(), Reach::default());
        reach.note_tick(start);
        let sight = |age_ms| Sight { node: B, is_reachable: true, age_ms, reason: String::new() };
        for (age_ms, hears) in [(Some(1000), true), (Some(1001), false), (None, false)] {
            reach.note_answer(A, start, &[sight(age_ms)]);
            assert_eq!(reach.heard(OWN, [A, B], 2_000, start).unwrap().hears[&A].contains(&B), hears);
        }
    }

    #[test]
    fn a_node_that_does_not_serve_is_not_heard_by_itself() {
        let (start, mut reach) = (Instant::now(), Reach::default());
        let at = |ms| start + Duration::from_millis(ms);
        ask(&mut reach, start, 0, 2000, 2000);
        assert_eq!(reach.own_silence(at(2000)), Duration::ZERO, "it has not begun to");
        reach.note_beat(at(1000));
        let busy = reach.heard(OWN, [OWN, A, B], 2_000, at(2499)).unwrap();
        assert_eq!(busy.heard, BTreeSet::from([OWN, A, B]));
        let hangs = reach.heard(OWN, [OWN, A, B], 2_000, at(2500)).unwrap();
        assert_eq!((hangs.heard, hangs.lost.len()), (BTreeSet::from([A, B]), 0));
        // Both threads stood still, and this one has its turn first.
        assert_eq!(reach.own_silence(at(9000)), Duration::ZERO);
        reach.note_tick(at(9000));
        assert_eq!(reach.own_silence(at(9100)), Duration::from_millis(100));
    }

    #[test]
    fn who_stood_still_himself_begins_to_listen_anew() {
        let (start, mut reach) = (Instant::now(), Reach::default());
        let at = |ms| start + Duration::from_millis(ms);
        ask(&mut reach, start, 0, 2000, 2000);
        assert_eq!(reach.heard(OWN, [A, B], 2_000, at(9000)), None, "before the next question");
        reach.note_tick(at(9000));
        let woken = reach.heard(OWN, [A, B], 2_000, at(9100)).unwrap();
        assert_eq!((woken.heard, woken.lost.len()), (BTreeSet::from([OWN]), 0));
        ask(&mut reach, start, 9500, 10_500, 0);
        let later = reach.heard(OWN, [A, B], 2_000, at(10_500)).unwrap();
        assert_eq!((later.heard, later.lost), (BTreeSet::from([OWN, A]), BTreeSet::from([B])));
    }
}
