//! Since when and why a member is not in sync: noted with each change of a set, for people alone. What is decided is
//! decided by `transition`, which knows no time.

use crate::cluster::map::SetMap;
use crate::ids::BrickId;
use crate::membership::set::{LeaveReason, Standing};
use crate::membership::transition::SetChange;
use serde::{Deserialize, Serialize};

/// Why a member is not in sync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeftReason {
    /// Nobody reached it.
    Lost,
    /// Its disk failed.
    Failed,
    /// It was too slow.
    Slow,
    /// It alone had no space left.
    Full,
    /// What it had was not what the primary had.
    Differs,
    /// Its disk is another one.
    Renewed,
    /// An operator gave up what it had.
    Reset,
    /// The cluster was restored, and others were in sync later, or nobody knows yet.
    Restored,
    /// A higher replica count has added it. Appears in reports only.
    Added,
}

impl LeftReason {
    /// A few words for people.
    pub fn describe(self) -> &'static str {
        match self {
            LeftReason::Lost => "lost: its node was unreachable",
            LeftReason::Failed => "its disk failed",
            LeftReason::Slow => "it was too slow",
            LeftReason::Full => "it ran out of space",
            LeftReason::Differs => "it differed from the other replicas",
            LeftReason::Renewed => "its disk was replaced",
            LeftReason::Reset => "reset by an operator",
            LeftReason::Restored => "the cluster was restored from a backup",
            LeftReason::Added => "it is a new replica",
        }
    }
}

impl From<LeaveReason> for LeftReason {
    fn from(reason: LeaveReason) -> LeftReason {
        match reason {
            LeaveReason::Lost => LeftReason::Lost,
            LeaveReason::Failed => LeftReason::Failed,
            LeaveReason::Slow => LeftReason::Slow,
            LeaveReason::Full => LeftReason::Full,
            LeaveReason::Differs => LeftReason::Differs,
        }
    }
}

/// A member is not in sync any more, or is held.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Left {
    /// Why, by the last change that says so.
    pub reason: LeftReason,
    /// Since when, in milliseconds since 1970; 0 where nobody knows.
    pub at_ms: u64,
    /// The epoch that followed.
    pub epoch: u64,
}

/// Notes in `after` what a change has done to who was in sync. `change` is none where members were lost with a node, or
/// where they left because they are needed no more. At most one record for each member.
pub fn note_left(before: &SetMap, after: &mut SetMap, change: Option<&SetChange>, now_ms: u64) {
    // Another brick may have taken its place.
    let SetMap { members, left, .. } = after;
    left.retain(|brick, _| members.iter().any(|member| member.brick == *brick));
    for brick in after.members.iter().map(|member| member.brick).collect::<Vec<_>>() {
        let is_well = after.standing(brick) == Some(Standing::InSync) && !after.held.contains_key(&brick);
        if is_well {
            after.left.remove(&brick);
            continue;
        }
        let given = reason_of(after, brick, change);
        match after.left.get_mut(&brick) {
            Some(left) => left.reason = given.unwrap_or(left.reason),
            None => {
                let reason = given.unwrap_or(LeftReason::Lost);
                let has_left = before.standing(brick) == Some(Standing::InSync);
                // Of one that left under a release that noted nothing the time is not known.
                let at_ms = if has_left { now_ms } else { 0 };
                after.left.insert(brick, Left { reason, at_ms, epoch: after.epoch });
            }
        }
    }
}

/// Why the change has taken a member out; none if it says nothing of it.
fn reason_of(after: &SetMap, brick: BrickId, change: Option<&SetChange>) -> Option<LeftReason> {
    if let Some(reason) = after.held.get(&brick) {
        return Some((*reason).into());
    }
    match change? {
        SetChange::RemoveMember { brick: removed, reason, .. } if *removed == brick => Some((*reason).into()),
        SetChange::RenewBrick { brick: renewed, .. } if *renewed == brick => Some(LeftReason::Renewed),
        SetChange::ResetSet { .. } => Some(LeftReason::Reset),
        SetChange::Recall { .. } => Some(LeftReason::Restored),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::transition::{apply_change, apply_least};
    use crate::sim::new_set;

    const A: BrickId = BrickId([0; 16]);
    const B: BrickId = BrickId([1; 16]);
    const C: BrickId = BrickId([2; 16]);

    fn run(set: &SetMap, change: SetChange, now_ms: u64) -> SetMap {
        let mut next = apply_change(set, set.epoch, &change).unwrap();
        note_left(set, &mut next, Some(&change), now_ms);
        next
    }

    fn remove(brick: BrickId, reason: LeaveReason) -> SetChange {
        SetChange::RemoveMember { brick, reason, successor: None }
    }

    #[test]
    fn who_leaves_is_noted_until_it_is_in_sync_again() {
        let out = run(&new_set(3), remove(C, LeaveReason::Slow), 10);
        assert_eq!(out.left[&C], Left { reason: LeftReason::Slow, at_ms: 10, epoch: 2 });
        let catching = run(&out, SetChange::StartCatchUp { brick: C, incarnation: 1 }, 20);
        assert_eq!(catching.left, out.left, "it is not in sync since then");
        let lost = run(&catching, remove(C, LeaveReason::Lost), 30);
        assert_eq!(lost.left[&C], Left { reason: LeftReason::Lost, at_ms: 10, epoch: 2 });
        let again = run(&lost, SetChange::StartCatchUp { brick: C, incarnation: 1 }, 40);
        assert!(run(&again, SetChange::JoinInSync { brick: C, incarnation: 1 }, 50).left.is_empty());
    }

    #[test]
    fn who_is_held_is_noted_and_keeps_its_time_when_it_leaves() {
        let out = run(&new_set(3), remove(C, LeaveReason::Slow), 10);
        let held = run(&out, remove(B, LeaveReason::Lost), 20);
        assert_eq!(held.left[&B], Left { reason: LeftReason::Lost, at_ms: 20, epoch: 2 });
        assert!(!run(&held, SetChange::MemberBack { brick: B }, 30).left.contains_key(&B));
        let mut alone = apply_least(&held, Some(1));
        note_left(&held, &mut alone, None, 40);
        assert_eq!((alone.standing(B), alone.left[&B].at_ms, alone.epoch), (Some(Standing::Out), 20, 3));
        let reset = run(&held, SetChange::ResetSet { from: A, accept_loss: true, last_acked_ms: None }, 50);
        assert_eq!((reset.left[&B].reason, reset.left[&B].at_ms), (LeftReason::Reset, 20));
        assert!(!reset.left.contains_key(&A));
        assert_eq!(serde_json::from_str::<SetMap>(&serde_json::to_string(&reset).unwrap()).unwrap(), reset);
    }
}
