//! Computes the next layout of a volume whose sets or weights have changed, moving as few slots as possible.

use crate::ids::SetId;
use crate::layout::generation::Layout;
use crate::layout::slots::{SLOT_COUNT, Slot};

impl Layout {
    /// How many slots each of `sets` sets owns.
    pub fn slot_counts(&self, sets: usize) -> Vec<usize> {
        let mut counts = vec![0; sets];
        for owner in self.owners() {
            counts.get_mut(usize::from(owner.0)).into_iter().for_each(|count| *count += 1);
        }
        counts
    }

    /// The layout that gives each set a share of the slots in proportion to its weight, and none to a set of weight 0.
    /// Only sets above their share give up slots, and only sets below it receive any, so no smaller change exists.
    /// The generation stays as it is. If all weights are 0, so does everything else.
    pub fn spread(&self, weights: &[u64]) -> Layout {
        let Some(shares) = shares_of(weights) else { return self.clone() };
        let mut owners: Vec<SetId> = self.owners().collect();
        let mut counts = vec![0; weights.len()];
        let mut free = Vec::new();
        for (slot, owner) in owners.iter().enumerate() {
            let at = usize::from(owner.0);
            match counts.get_mut(at).filter(|count| **count < shares[at]) {
                Some(count) => *count += 1,
                None => free.push(slot),
            }
        }
        let takers = (0..).zip(shares.iter().zip(&counts));
        let takers = takers.flat_map(|(set, (share, count))| std::iter::repeat_n(SetId(set), share - count));
        for (slot, taker) in free.into_iter().zip(takers) {
            owners[slot] = taker;
        }
        let mut runs: Vec<(u16, SetId)> = (0..).zip(owners).collect();
        runs.dedup_by_key(|(_, owner)| *owner);
        Layout { generation: self.generation, runs }
    }

    fn owners(&self) -> impl Iterator<Item = SetId> {
        (0..SLOT_COUNT as u16).map(|slot| self.set_of_slot(Slot(slot)))
    }
}

/// The number of slots that each weight is due, by the rule of the first layout.
fn shares_of(weights: &[u64]) -> Option<Vec<usize>> {
    let positive: Vec<u64> = weights.iter().copied().filter(|weight| *weight > 0).collect();
    if positive.is_empty() {
        return None;
    }
    let mut counts = Layout::first(&positive).slot_counts(positive.len()).into_iter();
    weights.iter().map(|weight| if *weight > 0 { counts.next() } else { Some(0) }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Gfid;
    use crate::name::Name;

    fn moved_share(before: &Layout, after: &Layout) -> f64 {
        before.owners().zip(after.owners()).filter(|(old, new)| old != new).count() as f64 / SLOT_COUNT as f64
    }

    #[test]
    fn names_spread_evenly_while_a_volume_grows_from_two_to_eight_sets() {
        let names: Vec<Name> = (0..100_000).map(|n| Name::new(format!("file-{n}").into_bytes()).unwrap()).collect();
        let mut layout = Layout::first(&[1]);
        for sets in 2..=8 {
            let next = layout.spread(&vec![1; sets]);
            let least = 1.0 / sets as f64;
            assert!((moved_share(&layout, &next) / least - 1.0).abs() < 0.01, "{sets} sets");
            let mut counts = vec![0.0; sets];
            names.iter().for_each(|name| counts[usize::from(next.dentry_set(&Gfid::ROOT, name).0)] += 1.0);
            let mean = names.len() as f64 / sets as f64;
            assert!(counts.iter().all(|count| (count / mean - 1.0).abs() < 0.03), "{counts:?}");
            layout = next;
        }
    }

    #[test]
    fn only_the_slots_of_a_removed_set_move() {
        let before = Layout::first(&[1, 1, 1, 1]);
        let after = before.spread(&[1, 0, 1, 1]);
        assert_eq!(after.slot_counts(4)[1], 0);
        assert!(before.owners().zip(after.owners()).all(|(old, new)| old == new || old == SetId(1)));
    }

    #[test]
    fn slots_follow_the_weights() {
        let counts = Layout::first(&[1, 1]).spread(&[1, 1, 2]).slot_counts(3);
        assert!(counts[0].abs_diff(4096) <= 1 && counts[1].abs_diff(4096) <= 1 && counts[2].abs_diff(8192) <= 1);
        assert_eq!(Layout::first(&[3, 1]).spread(&[3, 1]), Layout::first(&[3, 1]));
    }
}
