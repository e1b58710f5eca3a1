//! The groups of an erasure-coded volume: which of their bricks have all fragments, and how many more failures they can take.
//!
//! A brick is *complete* unless `VolumeState::rebuilding` lists it. It is listed whenever it enters its set or gets another disk,
//! and it takes itself off the list once it has restored its fragments.

use crate::health::ObservedVolume;
use crate::snapshot::healing::is_working;
use crate::spares::brick_name;
use crate::state::VolumeState;
use brickfs_common::cluster::map::{Incoming, MemberMap, SetMap};
use brickfs_common::coding::Geometry;
use brickfs_common::health::{BrickStatus, Cause, Fault};
use brickfs_common::ids::{BrickId, NodeId, SetId};
use brickfs_common::membership::transition::SetChange;
use brickfs_common::scrub::Statuses;
use brickfs_common::scrub::damage::Mark;
use brickfs_common::size_text::size;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The consecutive sets whose bricks keep each other's fragments.
#[derive(Clone, Copy)]
pub struct Group<'a> {
    volume: &'a VolumeState,
    /// The code.
    pub geometry: Geometry,
    /// The sets.
    pub sets: &'a [SetMap],
}

impl<'a> Group<'a> {
    /// The groups of a volume. It has none unless it may have coded data.
    pub fn all(volume: &'a VolumeState) -> impl Iterator<Item = Group<'a>> {
        let groups = volume.coding.into_iter().flat_map(move |coding| {
            let chunks = volume.map.sets.chunks(coding.geometry.sets_per_group().into());
            chunks.map(move |sets| Group { volume, geometry: coding.geometry, sets })
        });
        groups.filter(|group| group.sets.iter().any(|set| !set.is_retired()))
    }

    /// The group of a set.
    pub fn of(volume: &'a VolumeState, set: SetId) -> Option<Group<'a>> {
        Group::all(volume).find(|group| group.sets.iter().any(|it| it.id == set))
    }

    /// Its members, without incoming bricks.
    pub fn members(self) -> impl Iterator<Item = &'a MemberMap> {
        self.sets.iter().flat_map(|set| &set.members)
    }

    /// The members that have all their fragments, as far as the cluster state knows.
    pub fn complete(self) -> impl Iterator<Item = &'a MemberMap> {
        self.members().filter(|member| !self.volume.rebuilding.contains_key(&member.brick))
    }

    /// The complete members that are in sync or catching up. A set may drop a failed brick before its node reports the failure.
    pub fn available(self) -> impl Iterator<Item = &'a MemberMap> {
        self.complete().filter(move |member| self.is_present(member.brick))
    }

    fn is_present(self, brick: BrickId) -> bool {
        self.sets.iter().any(|set| is_working(set, brick) || set.catching_up.contains(&brick))
    }

    /// Whether giving a brick up would leave too few complete ones that are not known to be absent.
    pub fn needs(self, brick: BrickId) -> bool {
        let others = self.available().filter(|it| it.brick != brick);
        self.complete().any(|it| it.brick == brick) && others.count() < self.geometry.data().into()
    }

    /// The bricks that a node has or is getting in the group, apart from one.
    pub fn count_on(self, node: NodeId, but: Option<BrickId>) -> usize {
        let has = |set: &&SetMap| set.bricks().any(|it| it.node == node && Some(it.brick) != but);
        self.sets.iter().filter(has).count()
    }

    /// Whether the group would still survive the loss of a node if `old` were replaced by a brick there.
    pub fn has_room_on(self, node: NodeId, old: BrickId) -> bool {
        self.count_on(node, Some(old)) < self.geometry.parity().into()
    }

    fn name(self) -> String {
        match self.sets {
            [first, .., last] => format!("the group of sets {} to {}", first.id, last.id),
            _ => "its group".to_owned(),
        }
    }

    fn is_incomplete(self, statuses: &Statuses, member: &MemberMap) -> bool {
        self.volume.rebuilding.contains_key(&member.brick)
            || statuses.get(&member.brick).is_some_and(|it| it.coding.is_incomplete || it.coding.lost_count > 0)
    }

    /// Whether all bricks answer, and none can get a fragment from another.
    pub fn is_settled(self, observed: &ObservedVolume) -> bool {
        self.members().all(|member| {
            !self.volume.rebuilding.contains_key(&member.brick)
                && observed.outage(member).is_none()
                && observed.bricks.get(&member.brick).is_some_and(|it| !it.coding.is_incomplete)
        })
    }

    /// The segments that cannot be restored, as far as the bricks list them.
    pub fn lost(self, statuses: &Statuses) -> BTreeSet<(SetId, Mark)> {
        let reports = self.members().filter_map(|member| statuses.get(&member.brick));
        reports.flat_map(|status| status.coding.lost.iter().copied()).collect()
    }

    /// The first member on the file system of this one, unless that is the member itself.
    fn earlier_on_disk(self, statuses: &Statuses, member: &MemberMap) -> Option<&'a MemberMap> {
        let disk = |member: &MemberMap| Some((member.node, statuses.get(&member.brick)?.device?));
        let own = disk(member)?;
        self.members().take_while(|it| it.brick != member.brick).find(|it| disk(it) == Some(own))
    }

    /// How many more disks it can lose, whichever they are. Names and plain data need a replica of each set.
    fn failures_left(self, observed: &ObservedVolume) -> u8 {
        let is_up = |member: &MemberMap| observed.outage(member).is_none();
        let has_fragments = |member: &&MemberMap| is_up(member) && !self.is_incomplete(&observed.bricks, member);
        let complete = Vec::from_iter(self.available().filter(has_fragments));
        let mut on_disk: BTreeMap<BrickId, usize> = BTreeMap::new();
        for member in &complete {
            let first = self.earlier_on_disk(&observed.bricks, member).unwrap_or(member);
            *on_disk.entry(first.brick).or_default() += 1;
        }
        // In the worst case, the disks with the most bricks fail first.
        let mut counts = Vec::from_iter(on_disk.into_values());
        counts.sort_unstable_by(|one, other| other.cmp(one));
        let spare = complete.len().saturating_sub(self.geometry.data().into());
        let coded = (1..=counts.len()).take_while(|lost| counts[..*lost].iter().sum::<usize>() <= spare).count();
        let replicas = |set: &SetMap| set.members.iter().filter(|it| is_up(it) && is_working(set, it.brick)).count();
        self.sets.iter().map(|set| replicas(set).saturating_sub(1)).fold(coded, usize::min) as u8
    }

    /// What is wrong with the group as a whole.
    pub(crate) fn faults(self, observed: &ObservedVolume) -> Vec<Fault> {
        let (mut faults, name, needed) = (Vec::new(), self.name(), usize::from(self.geometry.data()));
        let is_down = |it: &&MemberMap| observed.outage(it).is_some_and(|fault| fault.cause != Cause::NoAnswer);
        let serving = self.complete().filter(|member| !is_down(member)).count();
        let is_unknown = self.members().any(|it| observed.outage(it).is_some() && !is_down(&it));
        let left = self.failures_left(observed);
        if serving < needed {
            let message =
                format!("only {serving} of the {needed} complete bricks that coded data needs work in {name}");
            // After a reset, the bricks may well have their fragments.
            let is_certain = self.members().any(|member| is_down(&member));
            faults.push(Fault::new(if is_certain { Cause::TooFewFragments } else { Cause::LessRedundancy }, message));
        } else if left < self.geometry.parity() && !is_unknown {
            let message = match left {
                0 => format!("{name} may lose data if one more brick fails"),
                _ => format!(
                    "{name} survives the loss of {left} more of its bricks, instead of {}",
                    self.geometry.parity()
                ),
            };
            faults.push(Fault::new(Cause::LessRedundancy, message));
        }
        if !self.lost(&observed.bricks).is_empty() {
            let message = format!("some coded data in {name} has too few good fragments, so reading it gives EIO");
            faults.push(Fault::new(Cause::FragmentsLost, message));
        }
        if let lacking @ 1.. = self.lacking_bytes(observed) {
            let message =
                format!("coding is off, but a brick of {name} lacks {} to hold its data plain", size(lacking));
            faults.push(Fault::new(Cause::CannotThaw, message));
        }
        faults
    }

    /// After `coding off`, the most space that a brick lacks for the data that is still coded. The fragments of snapshots are
    /// never thawed, so with snapshots this is unknown, and only the failing job reports a full brick.
    fn lacking_bytes(self, observed: &ObservedVolume) -> u64 {
        if self.volume.coding.is_some_and(|it| it.is_on) || !self.volume.snapshots.all.is_empty() {
            return 0;
        }
        let lacking = |status: &BrickStatus| {
            let fragments = status.coding.fragment_bytes.unwrap_or(0);
            let plain = fragments.saturating_mul(self.geometry.data().into()) / self.sets.len() as u64;
            plain.saturating_sub(fragments).saturating_sub(status.free_bytes.saturating_sub(status.reserve_bytes))
        };
        self.members().filter_map(|member| observed.bricks.get(&member.brick)).map(lacking).max().unwrap_or(0)
    }
}

/// What is wrong with a brick's fragments.
pub(crate) fn brick_faults(observed: &ObservedVolume, member: &MemberMap) -> Vec<Fault> {
    let Some(status) = observed.bricks.get(&member.brick) else { return Vec::new() };
    let (coding, reported) = (observed.state.coding, &status.coding);
    let group = Group::all(&observed.state).find(|group| group.members().any(|it| it.brick == member.brick));
    let neighbour = group.and_then(|group| group.earlier_on_disk(&observed.bricks, member));
    let faults = [
        neighbour.filter(|_| coding.is_some_and(|it| it.is_on)).map(|other| {
            Fault::new(Cause::SharedDisk, format!("it shares its disk with {} of the same group", brick_name(other)))
        }),
        (observed.state.rebuilding.contains_key(&member.brick) || reported.is_incomplete)
            .then(|| Fault::new(Cause::Rebuilding, "it does not have all its fragments yet")),
        (coding.is_some_and(|it| it.is_on) && reported.has_small_xattrs).then(|| {
            Fault::new(Cause::CannotCode, "its file system cannot store fragments, so its group codes nothing")
        }),
        (coding.is_none() && reported.has_coded)
            .then(|| Fault::new(Cause::CodingUnknown, "it has erasure-coded data, which nothing protects or rebuilds")),
    ];
    faults.into_iter().flatten().collect()
}

/// Whether a change would let a brick go before the one that replaces it has all fragments. Until then the old brick may be
/// needed, even if it is absent. It goes earlier only if waiting could keep the operator from replacing further bricks.
pub fn delays_join(volume: &VolumeState, set: SetId, change: &SetChange) -> bool {
    let (SetChange::JoinInSync { brick, .. }, Some(set)) = (change, volume.map.sets.get(usize::from(set.0))) else {
        return false;
    };
    let is_awaited = |it: &Incoming| it.member.brick == *brick && volume.rebuilding.contains_key(brick);
    let Some(Incoming { replaces: old, since_ms, .. }) = set.incoming.as_ref().filter(|it| is_awaited(it)) else {
        return false;
    };
    let Some(group) = Group::of(volume, set.id).filter(|_| !is_working(set, *old)) else { return true };
    if !group.needs(*old) {
        // A set replaces one brick at a time.
        return set.members.iter().all(|it| it.brick == *old || group.is_present(it.brick));
    }
    // If the group had too few bricks from the start, the operator has given this one up with --force.
    let has_left_since =
        |brick| group.sets.iter().any(|set| set.left.get(&brick).is_some_and(|it| it.at_ms > *since_ms));
    let others =
        group.complete().filter(|it| it.brick != *old && (group.is_present(it.brick) || has_left_since(it.brick)));
    has_left_since(*old) || others.count() >= group.geometry.data().into()
}

/// Puts the bricks of a group into an order in which no set has two on one node. An order that works stays as it is.
pub fn arrange<T: Clone>(bricks: &mut [T], geometry: Geometry, node_of: impl Fn(&T) -> String) {
    let (replicas, sets) = (usize::from(geometry.replicas()), usize::from(geometry.sets_per_group()));
    for group in bricks.chunks_exact_mut(geometry.width().into()) {
        if group.chunks(replicas).any(|set| BTreeSet::from_iter(set.iter().map(&node_of)).len() < replicas) {
            let mut sorted = group.to_vec();
            sorted.sort_by_key(&node_of);
            sorted.into_iter().enumerate().for_each(|(at, brick)| group[at % sets * replicas + at / sets] = brick);
        }
    }
}

/// What `volume status` says about erasure coding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CodingStatus {
    /// The numbers of data and parity bricks, such as `4+2`.
    pub code: String,
    /// If this is false, coded data is being turned back into replicated data.
    pub on: bool,
    /// The file data in fragments, including what only snapshots have. It is unknown until the bricks have counted it.
    pub coded_bytes: Option<u64>,
    /// The data that is known to wait for coding.
    pub waiting_bytes: u64,
    /// How many more bricks the weakest group can lose without losing data.
    pub failures_left: u8,
}

impl CodingStatus {
    /// `None` unless the volume is started, and may have coded data.
    pub fn of(observed: &ObservedVolume) -> Option<CodingStatus> {
        let coding = observed.state.coding.filter(|_| observed.state.started)?;
        let groups = || Group::all(&observed.state);
        let coded = |group: Group<'_>| {
            let counts = group.complete().filter_map(|it| observed.bricks.get(&it.brick)?.coding.fragment_bytes);
            Some(counts.max()?.saturating_mul(coding.geometry.data().into()))
        };
        Some(CodingStatus {
            code: coding.geometry.to_string(),
            on: coding.is_on,
            coded_bytes: groups().map(coded).try_fold(0, |sum: u64, bytes| Some(sum.saturating_add(bytes?))),
            waiting_bytes: observed.bricks.values().map(|it| it.coding.waiting_bytes).fold(0, u64::saturating_add),
            failures_left: groups().map(|group| group.failures_left(observed)).min().unwrap_or(0),
        })
    }
}
