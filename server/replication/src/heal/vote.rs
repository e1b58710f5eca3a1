//! Decides which replicas are certainly right. Reads, repairs, the scrub and `heal full` share this rule, in which the
//! primary has no special weight.
//!
//! A version wins if more than half of the replicas with the newest effect have it, and they are at least half of the
//! readable ones. So a high effect number alone outvotes nobody: a copy from before a `reset-set` may have one. An absence
//! never wins, because restoring a file loses nothing, while deleting it may destroy the last copy.

use super::agreement::{exists_anywhere, is_nothing};
use super::verdict::KeyState;
use crate::position::Position;
use brickfs_common::ids::BrickId;

/// What one replica has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Ballot<V> {
    /// Something that is known to be damaged.
    Unreadable,
    /// Nothing.
    Absent,
    /// A version, and the last effect that changed its object.
    Has(Position, V),
}

/// The replicas that have the winning version. Empty if none wins.
pub fn winners<V: PartialEq>(ballots: impl IntoIterator<Item = (BrickId, Ballot<V>)>) -> Vec<BrickId> {
    let (mut readable, mut versions) = (0, Vec::new());
    for (brick, ballot) in ballots {
        readable += usize::from(ballot != Ballot::Unreadable);
        if let Ballot::Has(effect, version) = ballot {
            versions.push((brick, effect, version));
        }
    }
    let newest = versions.iter().map(|(_, effect, _)| *effect).max();
    versions.retain(|(_, effect, _)| Some(*effect) == newest);
    let holders = |wanted: &V| versions.iter().filter(|(.., it)| it == wanted).map(|(brick, ..)| *brick).collect();
    let wins = |bricks: &Vec<BrickId>| 2 * bricks.len() > versions.len() && 2 * bricks.len() >= readable;
    versions.iter().map(|(.., version)| holders(version)).find(wins).unwrap_or_default()
}

/// The effect that last changed an object. Names and data have none.
pub fn effect_of(state: &KeyState) -> Option<Position> {
    let (epoch, seq) = state.aspects.iter().find(|(what, _)| what == "changed by effect")?.1.split_once('.')?;
    Some(Position { epoch: epoch.parse().ok()?, seq: seq.parse().ok()? })
}

fn is_name_of(state: &KeyState, kind: &str) -> bool {
    state.aspects.first().is_some_and(|(what, value)| what == "name" && value.starts_with(kind))
}

/// The same vote on the states of a key.
pub fn correct_replicas(states: &[(BrickId, KeyState)]) -> Vec<BrickId> {
    // A directory has only one name, so restoring that name would undo another. It needs a majority.
    let is_restorable = exists_anywhere(states) && !states.iter().any(|(_, state)| is_name_of(state, "directory"));
    let right = winners(states.iter().map(|(brick, state)| match state {
        _ if state.is_damaged || is_name_of(state, "a copy of") => (*brick, Ballot::Unreadable),
        _ if is_restorable && is_nothing(state) => (*brick, Ballot::Absent),
        _ => (*brick, Ballot::Has(effect_of(state).unwrap_or_default(), state)),
    }));
    // What cannot be read now may be the last copy.
    let may_exist = states.iter().any(|(_, state)| !is_nothing(state));
    let deletes = may_exist && states.iter().any(|(brick, it)| right.contains(brick) && is_nothing(it));
    if deletes { Vec::new() } else { right }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::heal::verdict::NOTHING;

    fn right(names: &[&str]) -> Vec<u8> {
        let state = |name: &&str| KeyState { aspects: vec![("name".into(), (*name).into())], is_damaged: *name == "!" };
        let states: Vec<_> = (0..).map(|index| BrickId([index; 16])).zip(names.iter().map(state)).collect();
        correct_replicas(&states).iter().map(|brick| brick.0[0]).collect()
    }

    #[test]
    fn a_missing_or_replaced_name_is_restored_from_one_other_replica() {
        for wrong in [NOTHING, "!", "a copy of file 1"] {
            assert_eq!(right(&[wrong, "file 1"]), [1], "{wrong}");
        }
        assert_eq!(right(&[NOTHING, "directory 1", "directory 1"]), [1, 2]);
    }

    #[test]
    fn a_vote_neither_breaks_a_tie_nor_deletes() {
        assert!(right(&["file 1", "file 2"]).is_empty() && right(&[NOTHING, "directory 1"]).is_empty());
        for only in ["file 1", "directory 1", "!"] {
            assert!(right(&[NOTHING, NOTHING, only]).is_empty(), "{only}");
        }
    }
}
