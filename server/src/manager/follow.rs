//! How the bricks of a node follow the cluster state: two states in, what to do between them out. The state may have
//! moved by any number of commands since it was last looked at.

use brickfs_cluster::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::VolumeId;
use brickfs_common::snapshot::split_name;
use brickfs_common::volume_spec::lease_ms;
use std::sync::Arc;

/// Something that a node does with its bricks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Serve the volume's bricks no more.
    Stop(VolumeId),
    /// Serve them.
    Start(VolumeMap),
    /// Go on serving them, by another map.
    Update(VolumeMap),
}

/// What leads from one state to the next. Stops come first: a brick may have gone from one volume to another. Starts come
/// last: they wait for disks, and a set that has lost a member waits for its map.
pub fn plan_steps(old: &ClusterState, new: &ClusterState) -> Vec<Step> {
    let stops = started(old).filter(|volume| find(new, volume).is_none()).map(|volume| Step::Stop(volume.map.id));
    let known = started(new).filter_map(|volume| Some((find(old, volume)?, volume)));
    let updates = known
        .filter(|(old, new)| !std::ptr::eq(*old, *new) && new.differs_for_bricks(old))
        .map(|(_, volume)| Step::Update(volume.map.clone()));
    let starts = started(new).filter(|volume| find(old, volume).is_none());
    stops.chain(updates).chain(starts.map(|volume| Step::Start(volume.map.clone()))).collect()
}

fn started(state: &ClusterState) -> impl Iterator<Item = &VolumeState> {
    state.volumes.values().map(Arc::as_ref).filter(|volume| volume.is_open())
}

/// The same volume in another state, started: one that was deleted and made again under its name is another one, and one with
/// another lease was stopped in between, whether anybody looked then or not (PROTOCOL 15). One whose replica count
/// went from or to 1 has to be reopened too, and so has a snapshot that other bricks serve now. One that is open
/// only for a snapshot must not keep the sessions from before its stop.
fn find<'a>(state: &'a ClusterState, like: &VolumeState) -> Option<&'a VolumeState> {
    let lease = |volume: &VolumeState| lease_ms(&volume.map.options);
    let images = |volume: &VolumeState| {
        split_name(&volume.map.name).1.map(|_| volume.map.sets.iter().map(|set| set.primary).collect::<Vec<_>>())
    };
    let fixed =
        |volume: &VolumeState| (volume.map.id, volume.started, lease(volume), volume.replica == 1, images(volume));
    let named = state.volumes.get(&like.map.name).map(Arc::as_ref).filter(|volume| volume.is_open());
    named.filter(|volume| std::ptr::eq(*volume, like) || fixed(volume) == fixed(like))
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_cluster::command::{Command, CreateVolume, NewBrick, apply};
    use brickfs_common::coding::{Coding, Geometry};
    use brickfs_common::ids::{BrickId, ClusterId, NodeId};

    const NODE: NodeId = NodeId([1; 16]);

    fn run(state: &ClusterState, commands: &[Command]) -> ClusterState {
        commands.iter().fold(state.clone(), |state, command| apply(&state, command).unwrap())
    }

    fn create(name: &str, id: u8) -> Command {
        let brick = NewBrick { brick: BrickId([id; 16]), node: NODE, path: format!("/b/{name}/{id}"), weight: 1 };
        let (id, bricks) = (VolumeId([id; 16]), vec![brick]);
        Command::CreateVolume(CreateVolume { name: name.into(), id, replica: 1, stripe: 1, force: false, bricks })
    }

    fn start(name: &str) -> Command {
        Command::StartVolume { name: name.into() }
    }

    fn stop(name: &str) -> Command {
        Command::StopVolume { name: name.into() }
    }

    fn map(state: &ClusterState, name: &str) -> VolumeMap {
        state.volumes[name].map.clone()
    }

    #[test]
    fn bricks_hear_of_an_erasure_code_although_the_map_stays() {
        let plain = run(&ClusterState::of_one_node(ClusterId([9; 16]), NODE, "node-1"), &[create("a", 1), start("a")]);
        let mut coded = plain.clone();
        let coding = Coding { geometry: Geometry::new(2, 1).unwrap(), is_on: true, idle_ms: Coding::IDLE_MS };
        Arc::make_mut(coded.volumes.get_mut("a").unwrap()).coding = Some(coding);
        assert_eq!(plan_steps(&plain, &coded), [Step::Update(map(&plain, "a"))]);
    }

    #[test]
    fn bricks_follow_whatever_happened_in_between() {
        let empty = ClusterState::of_one_node(ClusterId([9; 16]), NODE, "node-1");
        let made = run(&empty, &[create("a", 1), create("b", 2)]);
        assert_eq!(plan_steps(&empty, &made), [], "nothing is served before it is started");
        let both = run(&made, &[start("a"), start("b")]);
        assert_eq!(plan_steps(&made, &both), [Step::Start(map(&both, "a")), Step::Start(map(&both, "b"))]);
        assert_eq!(plan_steps(&empty, &both).len(), 2, "as at the start of a node");
        let option = Command::SetOption { name: "a".into(), key: "reserve".into(), value: "5%".into() };
        let changed = run(&both, &[option, stop("b")]);
        let b = VolumeId([2; 16]);
        assert_eq!(plan_steps(&both, &changed), [Step::Stop(b), Step::Update(map(&changed, "a"))]);
        let option = Command::SetOption { name: "b".into(), key: "reserve".into(), value: "5%".into() };
        let later =
            run(&both, &[stop("a"), Command::DeleteVolume { name: "a".into() }, create("a", 4), start("a"), option]);
        let steps = plan_steps(&both, &later);
        let a = VolumeId([1; 16]);
        assert_eq!(steps, [Step::Stop(a), Step::Update(map(&later, "b")), Step::Start(map(&later, "a"))]);
        let again = run(&both, &[stop("b"), start("b")]);
        assert_eq!(plan_steps(&both, &again), [], "stopped and started while nobody looked");
        let mut longer = both.clone();
        let volume = Arc::make_mut(longer.volumes.get_mut("b").unwrap());
        volume.map.options.insert("lease".into(), "3000ms".into());
        assert_eq!(plan_steps(&both, &longer), [Step::Stop(b), Step::Start(map(&longer, "b"))], "with another lease");
        let other = run(&both, &[stop("b"), Command::DeleteVolume { name: "b".into() }, create("b", 3), start("b")]);
        assert_eq!(plan_steps(&both, &other), [Step::Stop(b), Step::Start(map(&other, "b"))], "another volume");
    }
}
