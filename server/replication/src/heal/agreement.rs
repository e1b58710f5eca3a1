//! Decides whether replicas agree well enough for some of them to be given up.
//!
//! A replica that cannot be read has no vote. A tie decides nothing, whichever brick is the primary.

use super::verdict::{KeyState, Mend, NOTHING, STAND_IN, choose_to_mend};
use brickfs_common::ids::BrickId;

/// Aspects that hold nothing of a user's. Background work changes them, so the bricks of a stopped volume may differ in them.
const BOOKKEEPING: [&str; 5] = ["changed at", "changed by effect", "subdirectories", "parked", "parts"];

/// The state without bookkeeping. The record of a transaction counts as no object.
fn contents(state: &KeyState) -> impl Iterator<Item = (&str, &str)> {
    let aspects = state.aspects.iter().map(|(what, value)| (what.as_str(), value.as_str()));
    let aspects = aspects.filter(|(what, _)| !BOOKKEEPING.contains(what));
    aspects.map(|aspect| if aspect == ("object", "transaction") { ("object", NOTHING) } else { aspect })
}

/// Whether a replica has nothing of a key.
pub fn is_nothing(state: &KeyState) -> bool {
    contents(state).next().is_some_and(|(_, value)| value == NOTHING)
}

/// Whether a replica has a readable name, object or range of data under the key.
pub fn exists_anywhere(states: &[(BrickId, KeyState)]) -> bool {
    states.iter().any(|(_, state)| !state.is_damaged && !is_nothing(state))
}

/// Whether a stand-in is the best that any replica has. Its brick reports it, and no heal can improve on it.
pub fn is_lost(states: &[(BrickId, KeyState)]) -> bool {
    !exists_anywhere(states) && states.iter().any(|(_, state)| state.metadata() == Some(STAND_IN))
}

/// The bricks that share a version and are more than half of the readable ones; empty if there are none. An absence
/// outvotes nothing, because the one replica that has an object may hold its last copy.
pub fn majority(states: &[(BrickId, KeyState)]) -> Vec<BrickId> {
    let readable = || states.iter().filter(|(_, state)| !state.is_damaged);
    let holders = |version: &KeyState| -> Vec<BrickId> {
        readable().filter(|(_, state)| contents(state).eq(contents(version))).map(|(brick, _)| *brick).collect()
    };
    let versions = readable().filter(|(_, state)| !is_nothing(state) || !exists_anywhere(states));
    versions.map(|(_, state)| holders(state)).find(|bricks| 2 * bricks.len() > readable().count()).unwrap_or_default()
}

/// Whether every brick whose version will be kept has the majority's version.
pub fn loses_nothing(states: &[(BrickId, KeyState)], is_kept: impl Fn(BrickId) -> bool) -> bool {
    let right = majority(states);
    // A foreign file on a brick, such as `lost+found`, is unreadable there and absent elsewhere.
    let is_foreign = |state: &KeyState| state.is_damaged && !exists_anywhere(states);
    states.iter().all(|(brick, state)| !is_kept(*brick) || right.contains(brick) || is_foreign(state))
}

/// The brick to heal a key from, and the bricks to heal. `preferred` is the source unless a majority outvotes it.
pub fn choose_source(preferred: BrickId, states: &[(BrickId, KeyState)]) -> Option<(BrickId, Vec<BrickId>)> {
    let right = Some(majority(states)).filter(|right| right.len() > 1);
    let mut sources = std::iter::once(preferred).chain(right.and_then(|right| right.into_iter().min()));
    sources.find_map(|source| match choose_to_mend(source, states) {
        Mend::These(wrong) => Some((source, wrong)),
        Mend::PrimaryIsWrong => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRICKS: [BrickId; 4] = [BrickId([0; 16]), BrickId([1; 16]), BrickId([2; 16]), BrickId([3; 16])];

    /// One letter for each brick's version: `-` is an absence, and `!` cannot be read.
    fn states(versions: &str) -> Vec<(BrickId, KeyState)> {
        let state = |version: char| {
            let value = if version == '-' { NOTHING.to_owned() } else { version.to_string() };
            KeyState { aspects: vec![("object".to_owned(), value)], is_damaged: version == '!' }
        };
        BRICKS.into_iter().zip(versions.chars().map(state)).collect()
    }

    #[test]
    fn only_the_version_of_a_majority_may_be_the_one_that_is_kept() {
        let keeps_first = |versions| loses_nothing(&states(versions), |brick| brick == BRICKS[0]);
        for versions in ["a", "aa", "aab", "aa-", "a!", "--", "!-", "!!"] {
            assert!(keeps_first(versions), "{versions}");
        }
        for versions in ["ab", "abb", "abc", "aabb", "ab!", "!a", "-a", "a-", "--a"] {
            assert!(!keeps_first(versions), "{versions}");
        }
    }

    #[test]
    fn a_majority_outvotes_the_preferred_source_but_does_not_delete_its_object() {
        let [first, second, ..] = BRICKS;
        assert_eq!(choose_source(first, &states("ab")), Some((first, vec![second])));
        assert_eq!(choose_source(second, &states("ab")), Some((second, vec![first])));
        assert_eq!(choose_source(first, &states("abb")), Some((second, vec![first])));
        assert_eq!(choose_source(first, &states("-bb")), Some((second, vec![first])));
        assert_eq!(choose_source(first, &states("-b")), None);
        assert_eq!(choose_source(first, &states("a--")), None);
    }
}
