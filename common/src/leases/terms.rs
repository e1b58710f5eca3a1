//! Puts the grants and recalls of one session in order. A reply and a recall can overtake each other on the server, so
//! each grant names the last recall that preceded it.

use super::{Grant, Lease, LeaseEvent, LeaseKey, Recall, TERM};
use crate::ids::SetId;
use crate::replicate::position::Position;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Instant;

/// A grant that more recalls have overtaken is discarded.
const RECENT_MAX: usize = 32;

/// The state of one session.
#[derive(Default)]
pub struct Terms(BTreeMap<SetId, OfSet>);

#[derive(Default)]
struct OfSet {
    until: Option<Instant>,
    processed: u64,
    acknowledged: u64,
    /// The highest mark of any grant, and the last recall before that grant.
    mark: Option<(Position, u64)>,
    /// The keys of the latest recalls, newest first. A recall of everything empties it.
    recent: VecDeque<Vec<LeaseKey>>,
}

impl Terms {
    /// Takes a grant from the reply to a request that was first sent at `sent`. Returns the leases that are still valid,
    /// and an event if the term has grown.
    pub fn on_grant(&mut self, grant: Grant, sent: Instant) -> (Vec<Lease>, Option<LeaseEvent>) {
        let (set, known) = (grant.set, self.0.entry(grant.set).or_default());
        known.mark = known.mark.max(grant.mark.map(|mark| (mark, grant.last_recall)));
        let overtaken_by = known.processed.saturating_sub(grant.last_recall) as usize;
        if overtaken_by > known.recent.len() {
            return (Vec::new(), None);
        }
        let recalled: HashSet<&LeaseKey> = known.recent.iter().take(overtaken_by).flatten().collect();
        let leases = grant.keys.into_iter().filter(|key| !recalled.contains(key)).map(|key| (set, key)).collect();
        // The server waits for a recall only until the end of the term that preceded it.
        let until = (grant.last_recall <= known.processed).then(|| sent + grant.term.min(TERM));
        let event = until.filter(|_| until > known.until).map(|until| LeaseEvent::Term(set, until));
        known.until = known.until.max(until);
        (leases, event)
    }

    /// Takes a recall that the cache has processed.
    pub fn on_recall(&mut self, Recall { set, number, keys, .. }: Recall) {
        let known = self.0.entry(set).or_default();
        known.processed = number;
        known.recent.truncate(RECENT_MAX - 1);
        match keys {
            Some(keys) => known.recent.push_front(keys),
            None => (known.until, known.recent) = (None, VecDeque::new()),
        }
    }

    /// A position at which all leases that the mount still has from a set were valid.
    pub fn mark(&self, set: SetId) -> Option<Position> {
        let known = self.0.get(&set)?;
        known.mark.filter(|(_, last_recall)| *last_recall <= known.processed).map(|(mark, _)| mark)
    }

    /// The number that a report to a set acknowledges.
    pub fn acknowledge(&mut self, set: SetId) -> u64 {
        let known = self.0.entry(set).or_default();
        known.acknowledged = known.processed;
        known.processed
    }

    /// The sets that are owed an acknowledgement.
    pub fn unacknowledged(&self) -> Vec<SetId> {
        self.0.iter().filter(|(_, known)| known.acknowledged < known.processed).map(|(set, _)| *set).collect()
    }

    /// The sets that have granted or recalled anything.
    pub fn sets(&self) -> impl Iterator<Item = SetId> {
        self.0.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Gfid;
    use crate::leases::Cause;

    const SET: SetId = SetId(1);
    const KEYS: [LeaseKey; 2] = [LeaseKey::Object(Gfid::ROOT), LeaseKey::Names(Gfid::ROOT)];

    fn grant(last_recall: u64) -> Grant {
        Grant { set: SET, last_recall, term: TERM, keys: KEYS.to_vec(), mark: None, xattrs: Vec::new() }
    }

    #[test]
    fn a_mark_never_goes_back_and_waits_for_the_recalls_before_it() {
        let (mut terms, now, at) = (Terms::default(), Instant::now(), |seq| Some(Position::new(1, seq)));
        terms.on_grant(Grant { mark: at(9), ..grant(1) }, now);
        terms.on_grant(Grant { mark: at(5), ..grant(0) }, now);
        assert_eq!(terms.mark(SET), None);
        terms.on_recall(Recall { set: SET, number: 1, keys: Some(vec![KEYS[0]]), cause: Cause::Change });
        assert_eq!(terms.mark(SET), at(9));
    }

    #[test]
    fn a_grant_loses_what_later_recalls_have_named() {
        let (mut terms, now) = (Terms::default(), Instant::now());
        terms.on_recall(Recall { set: SET, number: 1, keys: Some(vec![KEYS[0]]), cause: Cause::Change });
        assert_eq!(terms.on_grant(grant(0), now).0, [(SET, KEYS[1])]);
        assert_eq!(terms.on_grant(grant(1), now).0.len(), 2);
        terms.on_recall(Recall { set: SET, number: 2, keys: None, cause: Cause::Change });
        assert_eq!(terms.on_grant(grant(1), now), (Vec::new(), None));
    }

    #[test]
    fn a_term_does_not_count_before_earlier_recalls_have_arrived() {
        let (mut terms, now) = (Terms::default(), Instant::now());
        assert_eq!(terms.on_grant(grant(1), now).1, None);
        assert_eq!(terms.on_grant(grant(0), now).1, Some(LeaseEvent::Term(SET, now + TERM)));
    }
}
