//! Who is in sync after a restore of the cluster's state (`cluster::restore`). The backup may be older than what has become
//! of a set since: who was in sync then may have left, and others may have gone on alone. So nobody leads before every brick
//! of the set has said what it knows of its past.
//!
//! ```text
//!   begin_recall ─▶ waits ── Recall, of each brick ──▶ those in sync last are in sync, the others are out
//!                     │                           └──▶ one cannot tell: it waits on
//!                     └───── ResetSet ───────────────▶ an operator has chosen
//! ```
//!
//! *Those in sync last have all that was acknowledged.* A member notes each epoch in which it is in sync, and who else is in
//! sync or catching up, before it acts in it. Let E be the last one that anybody has noted. In a later one none of these
//! bricks has acted, so only another brick can have acknowledged anything there. The first such one was in sync in E or
//! was caught up by who led in E (R4), so it stands in a note of E, and the brick with that note says that it cannot tell.

use crate::cluster::map::SetMap;
use crate::ids::BrickId;
use crate::membership::refusal::SetRefusal;
use crate::membership::replace::take_place;
use std::collections::BTreeMap;

/// The first epoch after a restore is so far above all that are known: the old cluster may have committed some that no brick
/// has heard of. Positions have 32 bits for an epoch, which is room for 65,000 restores.
const EPOCHS_APART: u64 = 1 << 16;

/// The set of a backup, of which nobody knows yet who is in sync.
pub fn begin_recall(set: &mut SetMap) {
    set.recalled = Some(BTreeMap::new());
    set.epoch += EPOCHS_APART;
    set.catching_up.clear();
    set.held.clear();
    set.left.clear();
}

/// A brick says what it knows.
pub(super) fn recall(
    set: &mut SetMap,
    brick: BrickId,
    incarnation: u64,
    epoch: u64,
    in_sync: Option<u64>,
) -> Result<(), SetRefusal> {
    if set.recalled.is_none() {
        return Err(SetRefusal::NotRestored);
    }
    let member = set.bricks_mut().find(|member| member.brick == brick).ok_or(SetRefusal::NoSuchMember(brick))?;
    let current = member.incarnation;
    if incarnation < current {
        return Err(SetRefusal::OtherIncarnation { brick, given: incarnation, current });
    }
    // It may have got another disk since the backup was made.
    member.incarnation = incarnation;
    if epoch >= set.epoch {
        set.epoch = epoch + EPOCHS_APART;
    }
    set.recalled.get_or_insert_default().insert(brick, in_sync);
    choose(set);
    Ok(())
}

/// Once all bricks have told it: those that were in sync last are in sync.
fn choose(set: &mut SetMap) {
    let recalled = set.recalled.as_ref();
    let last_of = |brick: BrickId| Some((brick, recalled?.get(&brick).copied()??));
    let told: Option<BTreeMap<BrickId, u64>> = set.bricks().map(|member| last_of(member.brick)).collect();
    let Some(told) = told else { return };
    let last = told.values().copied().max().unwrap_or(0);
    // If no brick has served as a member yet, only those from before a higher replica count have the files.
    let empty = if last == 0 { set.added.clone() } else { Default::default() };
    let was_last = |brick: BrickId| told.get(&brick) == Some(&last) && !empty.contains(&brick);
    // The backup is of before it took the place.
    if let Some(incoming) = set.incoming.take_if(|incoming| last > 0 && was_last(incoming.member.brick)) {
        take_place(set, incoming);
    }
    set.in_sync = set.members.iter().map(|member| member.brick).filter(|brick| was_last(*brick)).collect();
    if !was_last(set.primary) {
        set.primary = set.in_sync[0];
    }
    // All others are compared in full: one may have been given up after the backup, with changes that no index has.
    let is_fresh = |brick: &BrickId| !set.in_sync.contains(brick);
    set.fresh = set.bricks().map(|member| member.brick).filter(is_fresh).collect();
    set.recalled = None;
    set.epoch += 1;
}

impl SetMap {
    /// Why the set is not served since a restore; none if it does not wait.
    pub fn describe_recall(&self) -> Option<String> {
        let recalled = self.recalled.as_ref()?;
        let silent = self.bricks().filter(|member| !recalled.contains_key(&member.brick));
        let silent: Vec<String> = silent.map(|member| format!("{}:{}", member.node_name, member.path)).collect();
        let what = match silent.is_empty() {
            true => "the newest brick of the set cannot be determined: choose one".to_owned(),
            false => {
                format!("the set is waiting for {}; after a permanent loss, choose another brick", silent.join(", "))
            }
        };
        Some(format!("the cluster was restored from a backup, and {what} with 'brickctl volume reset-set'"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::map::MemberMap;
    use crate::ids::NodeId;
    use crate::membership::replace::begin_replace;
    use crate::membership::set::{LeaveReason, Standing};
    use crate::membership::transition::{SetChange, apply_change, apply_node_loss};
    use crate::sim::new_set;
    use std::collections::BTreeSet;

    const A: BrickId = BrickId([0; 16]);
    const B: BrickId = BrickId([1; 16]);
    const C: BrickId = BrickId([2; 16]);

    fn restored(backup: &SetMap) -> SetMap {
        let mut set = backup.clone();
        begin_recall(&mut set);
        set
    }

    fn told(set: &SetMap, brick: BrickId, in_sync: Option<u64>) -> SetMap {
        let change = SetChange::Recall { brick, incarnation: 1, epoch: 9, in_sync };
        apply_change(set, set.epoch, &change).unwrap()
    }

    #[test] // R3, R4
    fn who_was_in_sync_last_goes_on_and_nobody_before_all_have_told() {
        let waits = told(&told(&restored(&new_set(3)), A, Some(4)), B, Some(7));
        assert!(waits.is_read_only() && !waits.is_whole() && waits.describe_recall().is_some());
        assert_eq!(told(&waits, B, Some(7)), waits, "told again");
        let lost = SetChange::RemoveMember { brick: C, reason: LeaveReason::Lost, successor: None };
        assert_eq!(apply_change(&waits, waits.epoch, &lost), Err(SetRefusal::Restored));
        let reachable = BTreeSet::from([waits.members[0].node]);
        assert_eq!(apply_node_loss(&waits, waits.members[2].node, &reachable), waits);
        let set = told(&waits, C, Some(7));
        assert_eq!((set.primary, set.in_sync.as_slice(), set.standing(A)), (B, [B, C].as_slice(), Some(Standing::Out)));
        assert!(set.epoch > EPOCHS_APART && set.recalled.is_none() && set.fresh == BTreeSet::from([A]));
        let again = SetChange::Recall { brick: C, incarnation: 1, epoch: 9, in_sync: Some(7) };
        assert_eq!(apply_change(&set, set.epoch, &again), Err(SetRefusal::NotRestored));
    }

    #[test] // R2
    fn the_epoch_is_above_all_that_a_brick_has_heard_of() {
        let set = restored(&new_set(2));
        let late = SetChange::Recall { brick: A, incarnation: 1, epoch: set.epoch, in_sync: Some(1) };
        let raised = apply_change(&set, set.epoch, &late).unwrap();
        assert_eq!(raised.epoch, set.epoch + EPOCHS_APART);
        assert_eq!(apply_change(&raised, raised.epoch, &late).unwrap(), raised);
    }

    #[test] // R7
    fn disks_and_bricks_that_came_since_the_backup_are_known() {
        let new = MemberMap { brick: C, node: NodeId([9; 16]), ..new_set(1).members[0].clone() };
        let set = restored(&begin_replace(&new_set(2), A, new, 1).unwrap());
        let renewed = SetChange::Recall { brick: B, incarnation: 3, epoch: 9, in_sync: Some(0) };
        let set = apply_change(&set, set.epoch, &renewed).unwrap();
        let set = told(&told(&set, A, Some(5)), C, Some(8));
        assert_eq!((set.primary, set.in_sync.as_slice(), set.incoming.is_none()), (C, [C].as_slice(), true));
        assert_eq!(set.member(B).unwrap().incarnation, 3);
        assert!(set.member(A).is_none() && set.fresh == BTreeSet::from([B]));
    }

    #[test] // PROTOCOL 23
    fn where_a_brick_cannot_tell_an_operator_chooses() {
        let reset = |set: &SetMap, from| {
            let reset = SetChange::ResetSet { from, accept_loss: true, last_acked_ms: None };
            apply_change(set, set.epoch, &reset)
        };
        let waits = told(&restored(&new_set(2)), B, None);
        assert_eq!(reset(&waits, A), Err(SetRefusal::NotRecalled(A)));
        assert!(waits.describe_recall().unwrap().contains("the set is waiting for"));
        let waits = told(&waits, A, Some(7));
        assert!(waits.describe_recall().unwrap().contains("cannot be determined"));
        let set = reset(&waits, B).unwrap();
        assert_eq!((set.primary, set.in_sync.as_slice(), set.epoch), (B, [B].as_slice(), waits.epoch + 1));
        assert_eq!((set.recalled.is_none(), set.member(A).unwrap().incarnation), (true, 2));
    }
}
