//! An operator's last resort: what one brick of a set has is the set's, the others start again empty (PROTOCOL 23).

use crate::manager::brick_path::{BrickPath, parse_brick};
use crate::manager::node::now_ms;
use crate::manager::{CommandId, Manager, former_bricks};
use anyhow::{Context as _, anyhow, bail};
use brickfs_cluster::command::{ChangeSet, Command, Refusal, SetAt, apply};
use brickfs_cluster::spares::brick_name;
use brickfs_cluster::spares::former::Role;
use brickfs_cluster::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::SetMap;
use brickfs_common::health::misplaced::Misplaced;
use brickfs_common::health::{BrickStatus, Cause};
use brickfs_common::ids::NodeId;
use brickfs_common::membership::replica_count::good_members;
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::SetChange;
use brickfs_common::volume_spec::shorten;
use std::collections::BTreeSet;

/// Each error about a path that does not hold its brick has one of these.
const ABSENT_DISK: [&str; 2] = ["is its disk mounted?", "only if a new disk is mounted there"];

/// What was asked for.
#[derive(Debug)]
pub struct ResetOrder<'a> {
    /// Name of the volume.
    pub volume: &'a str,
    /// Number of the set.
    pub set: u16,
    /// The brick as typed.
    pub from: &'a str,
    /// Whether the operator said so.
    pub accept_loss: bool,
}

/// Resets a set in the epoch that it is in now. A repetition under the same id is answered as the first time.
pub(super) fn run(manager: &Manager, id: CommandId, order: &ResetOrder<'_>) -> anyhow::Result<()> {
    let state = manager.state()?;
    let holds = plan_holds(manager, &state, order)?;
    let planned = holds.last().map_or(&*state, |(_, after)| after);
    let command = plan_reset(planned, order)?;
    let from = parse_brick(order.from)?;
    if !manager.unreachable_among(state.node_by_name(&from.node))?.is_empty() {
        bail!(
            "the node of {from} does not answer, and the other bricks would be emptied: start it, or choose \
             another brick"
        );
    }
    if let Some(former) = state.volumes.get(order.volume).and_then(|volume| former_bricks::find_former(volume, &from)) {
        former_bricks::check_former(manager, former).with_context(|| format!("the set cannot continue from {from}"))?;
    }
    check_source_disk(manager, find_volume(&state, order)?, &from)?;
    // A command that is refused must change nothing.
    if !holds.is_empty() {
        apply(planned, &command).map_err(|refusal| anyhow!(with_names(&state, refusal.to_string())))?;
    }
    let mut commands = holds.into_iter().map(|(hold, _)| (rand::random(), hold)).chain([(id, command)]);
    commands.try_for_each(|(id, command)| manager.command(id, command)).map_err(|error| {
        let line = format!("{error:#}");
        anyhow!(with_names(&state, line))
    })
}

/// Refuses a source whose disk is absent, blank, failed or another brick's. The other bricks would be emptied for nothing.
fn check_source_disk(manager: &Manager, volume: &VolumeState, from: &BrickPath) -> anyhow::Result<()> {
    let Some(member) = volume.members().find(|it| it.node_name == from.node && it.path == from.path) else {
        return Ok(());
    };
    let status = manager.statuses(volume)?.0.into_iter().find(|status| status.brick == member.brick);
    let Some(BrickStatus { error: Some(error), cause, .. }) = status else { return Ok(()) };
    // A brick that is only stale has an error too, and choosing such a brick is the purpose of the command.
    let is_absent = ABSENT_DISK.iter().any(|words| error.contains(words)) || Misplaced::parse(&error).is_some();
    if is_absent || cause == Some(Cause::DiskFailed) {
        bail!(
            "{from} cannot be read, and the other bricks would be emptied: mount its disk, or choose another brick; see \
             'brickctl volume status {}'",
            volume.map.name
        );
    }
    Ok(())
}

/// The commands that declare the remaining in-sync bricks lost if none of their nodes answers, each with the state after it.
///
/// While the primary is lost, the leader leaves the others in sync, because any of them may return first. Only an operator
/// can say that they will not.
fn plan_holds(
    manager: &Manager,
    state: &ClusterState,
    order: &ResetOrder<'_>,
) -> anyhow::Result<Vec<(Command, ClusterState)>> {
    let mut holds: Vec<(Command, ClusterState)> = Vec::new();
    let set = find_set(state, order)?;
    let nodes: BTreeSet<NodeId> = good_members(set).map(|member| member.node).collect();
    if !set.held.contains_key(&set.primary) || manager.unreachable_among(nodes.clone())? != nodes {
        return Ok(holds);
    }
    for member in good_members(set) {
        let before = holds.last().map_or(state, |(_, after)| after);
        let change = SetChange::RemoveMember { brick: member.brick, reason: LeaveReason::Lost, successor: None };
        let hold = change_set(before, order, change)?;
        holds.push((hold.clone(), apply(before, &hold)?));
    }
    Ok(holds)
}

fn change_set(state: &ClusterState, order: &ResetOrder<'_>, change: SetChange) -> anyhow::Result<Command> {
    let set = find_set(state, order)?;
    let at = SetAt { volume: find_volume(state, order)?.map.id, set: set.id, epoch: set.epoch };
    Ok(Command::ChangeSet(ChangeSet { set: at, change, now_ms: now_ms() }))
}

fn plan_reset(state: &ClusterState, order: &ResetOrder<'_>) -> anyhow::Result<Command> {
    let (volume, set) = (find_volume(state, order)?, find_set(state, order)?);
    if set.is_retired() {
        bail!("set {} has been removed from volume '{}'", order.set, order.volume);
    }
    if set.members.len() == 1 {
        bail!("set {} of volume '{}' has one brick: there is nothing to choose from", order.set, order.volume);
    }
    let brick = parse_brick(order.from)?;
    let found = set.members.iter().find(|member| member.node_name == brick.node && member.path == brick.path);
    let former =
        former_bricks::find_former(volume, &brick).filter(|it| it.set == set.id && it.role != Role::UnfilledStandby);
    if let Some(working) = good_members(set).next().filter(|_| former.is_some()) {
        bail!("{brick} has been replaced, and {} is in sync: the set needs no reset", brick_name(working));
    }
    let Some(from) = found.map(|member| member.brick).or(former.map(|former| former.member.brick)) else {
        bail!("brick {brick} is not in set {} of volume '{}', which has {}", order.set, order.volume, names(set));
    };
    change_set(state, order, SetChange::ResetSet { from, accept_loss: order.accept_loss, last_acked_ms: None })
}

fn find_volume<'a>(state: &'a ClusterState, order: &ResetOrder<'_>) -> anyhow::Result<&'a VolumeState> {
    Ok(state.volumes.get(order.volume).ok_or_else(|| Refusal::NoSuchVolume(shorten(order.volume)))?)
}

fn find_set<'a>(state: &'a ClusterState, order: &ResetOrder<'_>) -> anyhow::Result<&'a SetMap> {
    let sets = &find_volume(state, order)?.map.sets;
    let last = sets.len().saturating_sub(1);
    let found = sets.get(usize::from(order.set));
    found.ok_or_else(|| anyhow!("volume '{}' has no set {}: its sets are 0 to {last}", order.volume, order.set))
}

fn names(set: &SetMap) -> String {
    let names: Vec<String> = set.members.iter().map(|member| format!("{}:{}", member.node_name, member.path)).collect();
    names.join(", ")
}

/// A refusal says ids; people know bricks by their places.
pub(super) fn with_names(state: &ClusterState, line: String) -> String {
    state.bricks().fold(line, |line, (_, member)| {
        line.replace(&member.brick.to_string(), &format!("{}:{}", member.node_name, member.path))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_cluster::command::{CreateVolume, NewBrick};
    use brickfs_cluster::state::NodeState;
    use brickfs_common::ids::{BrickId, ClusterId, VolumeId};

    fn state() -> ClusterState {
        let (a, b) = (NodeId([1; 16]), NodeId([2; 16]));
        let mut state = ClusterState::of_one_node(ClusterId([9; 16]), a, "n1");
        state.nodes.insert(b, NodeState::first("n2", Vec::new()));
        let brick = |i: u8| NewBrick {
            brick: BrickId([i; 16]),
            node: if i.is_multiple_of(2) { b } else { a },
            path: format!("/b/{i}"),
            weight: 1,
        };
        let create = |name: &str, id: u8, replica, bricks| {
            let (name, id) = (name.to_owned(), VolumeId([id; 16]));
            Command::CreateVolume(CreateVolume { name, id, replica, stripe: 1, force: false, bricks })
        };
        let state = apply(&state, &create("v", 7, 2, (1..=4).map(brick).collect())).unwrap();
        apply(&state, &create("one", 8, 1, vec![brick(9)])).unwrap()
    }

    fn order<'a>(volume: &'a str, set: u16, from: &'a str) -> ResetOrder<'a> {
        ResetOrder { volume, set, from, accept_loss: true }
    }

    #[test]
    fn a_reset_names_a_brick_of_the_set_or_says_what_there_is() {
        let state = state();
        let refused = |order: ResetOrder<'_>| plan_reset(&state, &order).unwrap_err().to_string();
        assert!(refused(order("w", 0, "n1:/b/1")).contains("there is no volume 'w'"));
        assert_eq!(refused(order("v", 2, "n1:/b/1")), "volume 'v' has no set 2: its sets are 0 to 1");
        let other = refused(order("v", 1, "n1:/b/1"));
        assert_eq!(other, "brick n1:/b/1 is not in set 1 of volume 'v', which has n1:/b/3, n2:/b/4");
        assert!(refused(order("one", 0, "n1:/b/9")).contains("has one brick"));
        let reset = order("v", 1, "n1:/b/3");
        let refusal = apply(&state, &plan_reset(&state, &reset).unwrap()).unwrap_err();
        let line = with_names(&state, refusal.to_string());
        assert_eq!(
            line,
            "set 1 of volume 'v': brick n2:/b/4 is in sync and not known to be lost: the set needs no reset"
        );
    }
}
