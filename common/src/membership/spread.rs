//! Which member of each set of a volume leads, so that each node leads about as many sets as every other one.
//! For a new volume it follows from the bricks alone, so it is the same on every node that applies the create.

use crate::ids::NodeId;
use std::collections::{BTreeMap, VecDeque};

/// The index of the member that leads, for each set. `sets[i]` are the nodes of the members of set `i`, in order; none
/// is empty. No other choice has a lower number of sets on the node that leads most, nor a higher one on the node that
/// leads fewest.
pub fn choose_primaries(sets: &[Vec<NodeId>]) -> Vec<usize> {
    let mut led: BTreeMap<NodeId, usize> = sets.iter().flatten().map(|node| (*node, 0)).collect();
    let mut leaders = Vec::with_capacity(sets.len());
    for set in sets {
        // Of those that lead as few, the one that comes first.
        let leader = (0..set.len()).min_by_key(|member| led[&set[*member]]).unwrap_or_default();
        led.entry(set[leader]).and_modify(|count| *count += 1);
        leaders.push(leader);
    }
    // One after the other may be wrong at the end: a set may come last that only busy nodes have.
    choose_even(sets, leaders)
}

/// As even as `choose_primaries`, from those that lead now: where nothing is to be gained nothing changes.
pub fn choose_even(sets: &[Vec<NodeId>], mut leaders: Vec<usize>) -> Vec<usize> {
    let mut led: BTreeMap<NodeId, usize> = sets.iter().flatten().map(|node| (*node, 0)).collect();
    sets.iter().zip(&leaders).for_each(|(set, leader)| *led.entry(set[*leader]).or_default() += 1);
    // Each shift lowers the sum of the squares, so there is an end.
    while shift_one(sets, &mut leaders, &mut led) {}
    leaders
}

/// Gives the lead of one set, by way of others, from a node to one that leads fewer by two or more.
fn shift_one(sets: &[Vec<NodeId>], leaders: &mut [usize], led: &mut BTreeMap<NodeId, usize>) -> bool {
    for from in led.keys().copied().collect::<Vec<_>>() {
        if let Some((to, steps)) = find_way(sets, leaders, led, from) {
            steps.into_iter().for_each(|(set, member)| leaders[set] = member);
            led.entry(from).and_modify(|count| *count -= 1);
            led.entry(to).and_modify(|count| *count += 1);
            return true;
        }
    }
    false
}

/// A shortest way from a node to one that leads fewer by two or more: the sets whose lead changes, and who gets it.
#[allow(clippy::type_complexity)] // two parts of one answer, taken apart at once
fn find_way(
    sets: &[Vec<NodeId>],
    leaders: &[usize],
    led: &BTreeMap<NodeId, usize>,
    from: NodeId,
) -> Option<(NodeId, Vec<(usize, usize)>)> {
    let mut came_by: BTreeMap<NodeId, (NodeId, usize, usize)> = BTreeMap::new();
    let mut next = VecDeque::from([from]);
    while let Some(node) = next.pop_front() {
        if led[&node] + 2 <= led[&from] {
            let mut steps = Vec::new();
            let mut at = node;
            while let Some((before, set, member)) = came_by.get(&at) {
                steps.push((*set, *member));
                at = *before;
            }
            return Some((node, steps));
        }
        for (at, set) in sets.iter().enumerate().filter(|(at, set)| set[leaders[*at]] == node) {
            for (member, other) in set.iter().enumerate() {
                if *other != from && !came_by.contains_key(other) {
                    came_by.insert(*other, (node, at, member));
                    next.push_back(*other);
                }
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::prop;
    use proptest::{prop_assert_eq, proptest};

    fn sets_of(sets: &[&[u8]]) -> Vec<Vec<NodeId>> {
        sets.iter().map(|set| set.iter().map(|node| NodeId([*node; 16])).collect()).collect()
    }

    /// How many sets each node leads, the fewest first.
    fn loads(sets: &[Vec<NodeId>], leaders: &[usize]) -> Vec<usize> {
        let mut led: BTreeMap<NodeId, usize> = sets.iter().flatten().map(|node| (*node, 0)).collect();
        for (set, leader) in sets.iter().zip(leaders) {
            led.entry(set[*leader]).and_modify(|count| *count += 1);
        }
        let mut loads: Vec<usize> = led.into_values().collect();
        loads.sort_unstable();
        loads
    }

    #[test]
    fn each_node_leads_about_as_many_sets() {
        assert_eq!(choose_primaries(&sets_of(&[&[1, 2], &[1, 2]])), [0, 1]);
        assert_eq!(choose_primaries(&sets_of(&[&[1, 2], &[3, 1], &[2, 3]])), [0, 0, 0]);
        assert_eq!(choose_primaries(&sets_of(&[&[1, 2, 3][..]; 5])), [0, 1, 2, 0, 1]);
        assert_eq!(choose_primaries(&sets_of(&[&[1], &[1], &[1, 2]])), [0, 0, 1]);
        assert_eq!(choose_primaries(&[]), [0; 0]);
        // One after the other would give both of the first two to 1 and 2, and the last two to them as well.
        let late = sets_of(&[&[1, 3], &[2, 4], &[1, 2], &[1, 2]]);
        assert_eq!(loads(&late, &choose_primaries(&late)), [1, 1, 1, 1]);
    }

    proptest! {
        #[test]
        fn no_other_choice_is_more_even(
            sets in prop::collection::vec(prop::collection::btree_set(0u8..5, 1..4), 1..7),
        ) {
            let sets: Vec<Vec<NodeId>> =
                sets.iter().map(|set| set.iter().map(|node| NodeId([*node; 16])).collect()).collect();
            let mut all: Vec<Vec<usize>> = vec![Vec::new()];
            for set in &sets {
                all = all.iter().flat_map(|lead| (0..set.len()).map(|member| [&lead[..], &[member]].concat())).collect();
            }
            let squares = |leaders: &Vec<usize>| loads(&sets, leaders).iter().map(|load| load * load).sum::<usize>();
            let chosen = choose_primaries(&sets);
            prop_assert_eq!(Some(squares(&chosen)), all.iter().map(squares).min());
        }
    }
}
