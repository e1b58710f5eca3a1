//! What members have of a key, word by word: what differs, and who is healed of it.

use brickfs_common::ids::BrickId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What stands for an aspect that a member does not have.
pub const NONE: &str = "none";
/// The value of the first aspect where a member has no such name or object.
pub const NOTHING: &str = "nothing";
/// The value of a range that holds more data than a brick reads at once. Ask for smaller ranges.
pub const TOO_MUCH_DATA: &str = "too much data";
/// An aspect that only a damaged state has. Its value is `UNREADABLE` or `STAND_IN`.
pub const METADATA: &str = "metadata";
/// The brick cannot read the inode or the record.
pub const UNREADABLE: &str = "unreadable";
/// The brick has only a stand-in.
pub const STAND_IN: &str = "a stand-in for an unreadable object";

/// What a member has of a key: aspects such as `mode` with their values, for people. The first one says whether there is
/// anything, and what.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyState {
    /// Aspects with their values.
    pub aspects: Vec<(String, String)>,
    /// What is there cannot be read, or is none of ours: it differs from everything, and nothing is healed from it.
    pub is_damaged: bool,
}

impl KeyState {
    /// The value of the aspect `METADATA`.
    pub fn metadata(&self) -> Option<&str> {
        self.aspects.iter().find(|(what, _)| what == METADATA).map(|(_, value)| value.as_str())
    }
}

/// An aspect in which members differ, with the value of each.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Aspect {
    /// Such as `mode`.
    pub what: String,
    /// In the order of the members.
    pub values: Vec<(BrickId, String)>,
}

/// In what members differ. Where they differ in the first aspect, the others say nothing more; what is damaged is told also
/// where it is so on all.
pub fn find_differences(states: &[(BrickId, KeyState)]) -> Vec<Aspect> {
    let value = |state: &KeyState, what: &str| {
        let found = state.aspects.iter().find(|(name, _)| name == what);
        found.map_or(NONE.to_owned(), |(_, value)| value.clone())
    };
    let compare = |what: &str| {
        let values: Vec<(BrickId, String)> = states.iter().map(|(brick, s)| (*brick, value(s, what))).collect();
        let differs = values.iter().any(|(_, value)| *value != values[0].1);
        (differs, Aspect { what: what.to_owned(), values })
    };
    let is_damaged = states.iter().any(|(_, state)| state.is_damaged);
    let first = states.iter().find_map(|(_, state)| state.aspects.first()).map(|(what, _)| compare(what));
    if let Some((_, aspect)) = first.filter(|(differs, _)| *differs || is_damaged) {
        return vec![aspect];
    }
    let aspects = states.iter().flat_map(|(_, state)| &state.aspects);
    let names: BTreeSet<&str> = aspects.map(|(name, _)| name.as_str()).collect();
    names.into_iter().map(compare).filter_map(|(differs, aspect)| differs.then_some(aspect)).collect()
}

/// Who is healed of a difference.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Mend {
    /// These, from the primary.
    These(Vec<BrickId>),
    /// Nobody: something has happened to the primary's brick. What it has cannot be read, more members agree on
    /// something else, or it lacks what as many have.
    PrimaryIsWrong,
}

/// Chooses who is healed. The primary counts, unless others outvote it: copying over them would spread the damage.
/// To take away what others have it needs more votes than they: theirs may be the last copy.
pub fn choose_to_mend(primary: BrickId, states: &[(BrickId, KeyState)]) -> Mend {
    let own = states.iter().find(|(brick, _)| *brick == primary).map(|(_, state)| state);
    let count = |of: Option<&KeyState>| states.iter().filter(|(_, state)| Some(state) == of).count();
    let other = states.iter().filter(|(_, state)| Some(state) != own);
    let is_nothing = |state: &KeyState| state.aspects.first().is_some_and(|(_, value)| value == NOTHING);
    let votes = |state: &KeyState| count(Some(state)) + usize::from(own.is_some_and(is_nothing) && !is_nothing(state));
    let is_outvoted = other.clone().any(|(_, state)| !state.is_damaged && votes(state) > count(own));
    if is_outvoted || own.is_none_or(|own| own.is_damaged) {
        return Mend::PrimaryIsWrong;
    }
    Mend::These(other.map(|(brick, _)| *brick).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: BrickId = BrickId([0; 16]);
    const A: BrickId = BrickId([1; 16]);
    const B: BrickId = BrickId([2; 16]);

    fn state(aspects: &[(&str, &str)]) -> KeyState {
        let aspects = aspects.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        KeyState { aspects, is_damaged: false }
    }

    #[test]
    fn what_differs_is_named_with_all_values() {
        let file = |mode, xattr| state(&[("object", "file"), ("mode", mode), (xattr, "1")]);
        let found = find_differences(&[(P, file("0644", "user.a")), (A, file("0600", "user.b"))]);
        let names: Vec<&str> = found.iter().map(|aspect| aspect.what.as_str()).collect();
        assert_eq!(names, ["mode", "user.a", "user.b"]);
        assert_eq!(found[0].values, [(P, "0644".to_owned()), (A, "0600".to_owned())]);
        assert_eq!(found[1].values[1], (A, NONE.to_owned()));
        let gone = find_differences(&[(P, file("0644", "user.a")), (A, state(&[("object", "nothing")]))]);
        assert_eq!((gone.len(), gone[0].what.as_str()), (1, "object"));
        assert!(find_differences(&[(P, file("0644", "a")), (A, file("0644", "a"))]).is_empty());
    }

    #[test]
    fn the_last_copy_is_not_taken_away() {
        let (there, gone) = (state(&[("name", "file")]), state(&[("name", NOTHING)]));
        let foreign = KeyState { is_damaged: true, ..there.clone() };
        assert_eq!(choose_to_mend(P, &[(P, gone.clone()), (A, there.clone())]), Mend::PrimaryIsWrong);
        assert_eq!(choose_to_mend(P, &[(P, there.clone()), (A, gone.clone())]), Mend::These(vec![A]));
        assert_eq!(choose_to_mend(P, &[(P, gone.clone()), (A, foreign)]), Mend::These(vec![A]));
        assert_eq!(choose_to_mend(P, &[(P, gone.clone()), (A, gone), (B, there)]), Mend::These(vec![B]));
    }

    #[test]
    fn the_primary_counts_unless_it_is_outvoted() {
        let (one, two, three) = (state(&[("x", "1")]), state(&[("x", "2")]), state(&[("x", "3")]));
        let mend = |states: &[(BrickId, &KeyState)]| {
            choose_to_mend(P, &states.iter().map(|(brick, state)| (*brick, (*state).clone())).collect::<Vec<_>>())
        };
        assert_eq!(mend(&[(P, &one), (A, &two)]), Mend::These(vec![A]));
        assert_eq!(mend(&[(P, &one), (A, &one), (B, &two)]), Mend::These(vec![B]));
        assert_eq!(mend(&[(P, &one), (A, &two), (B, &three)]), Mend::These(vec![A, B]));
        assert_eq!(mend(&[(P, &one), (A, &two), (B, &two)]), Mend::PrimaryIsWrong);
        let damaged = KeyState { is_damaged: true, ..one.clone() };
        assert_eq!(mend(&[(P, &damaged), (A, &two)]), Mend::PrimaryIsWrong);
        assert_eq!(mend(&[(P, &one), (A, &damaged), (B, &damaged)]), Mend::These(vec![A, B]));
        assert_eq!(find_differences(&[(P, damaged.clone()), (A, damaged)]).len(), 1);
    }
}
