//! What `brickctl` shows of the node, the cluster and the volumes, put together from the state and from what the nodes
//! say of themselves and of each other.

use crate::manager::Manager;
use crate::manager::health::{Assessment, Purpose, assess};
use crate::manager::node::{CommandError, Node, name_of};
use crate::manager::scrub::paths;
use crate::manager::snapshots::space;
use brickfs_cluster::admin::{BrickReport, NodeInfo, VolumeInfo, VolumeStatus};
use brickfs_cluster::report::{ClusterReport, DEGRADED_SHOWN};
use brickfs_cluster::scrub::report::{Damage, list_damage};
use brickfs_cluster::snapshot::report::DrainedSet;
use brickfs_cluster::spares::Usage;
use brickfs_common::health::Cause;
use brickfs_common::jobs::JobReport;
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use std::time::Duration;

/// How long `volume status` waits for the paths of damaged files.
const PATH_PATIENCE: Duration = Duration::from_secs(2);

/// How the cluster is, as this node and those that it reaches see it.
pub(super) fn cluster_report(manager: &Manager, Assessment { state, observed, verdict }: &Assessment) -> ClusterReport {
    let sets = state.volumes.keys().flat_map(|name| verdict.sets(name).iter().map(move |set| (name, set)));
    let degraded: Vec<String> =
        sets.filter(|(_, set)| set.state != "whole").map(|(name, set)| format!("{name} set {}", set.set)).collect();
    let health = verdict.cluster();
    ClusterReport {
        cluster: state.cluster,
        version: state.cluster_version,
        answered_by: name_of(state, manager.node.id),
        leader: observed.raft.leader.clone(),
        no_majority: observed.raft.no_majority.clone(),
        healthy: health.is_healthy(),
        problems: health.shown(),
        may_be_old: health.is_only(Cause::Unconfirmed),
        degraded_count: degraded.len(),
        degraded_sets: degraded.into_iter().take(DEGRADED_SHOWN).collect(),
        nodes: observed.nodes.clone(),
    }
}

pub(super) fn node_info(manager: &Manager) -> NodeInfo {
    NodeInfo {
        cluster: manager.node.credentials.identity().who().cluster,
        node: manager.node.id,
        name: manager.node.name(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        pid: std::process::id(),
    }
}

pub(super) fn cluster_status(manager: &Manager) -> anyhow::Result<ClusterReport> {
    Ok(cluster_report(manager, &assess(manager, Purpose::Cluster)?))
}

pub(super) fn volume_list(node: &Node) -> Result<Vec<VolumeInfo>, CommandError> {
    Ok(node.state()?.volumes.values().map(|volume| VolumeInfo::from(&**volume)).collect())
}

pub(super) fn volume_status(manager: &Manager, name: &str) -> anyhow::Result<VolumeStatus> {
    let Assessment { state, observed, verdict } = assess(manager, Purpose::Volume(name))?;
    let (volume, health) = (&observed.volumes[0], verdict.volume(name));
    let mut damage = list_damage(&volume.state, &volume.bricks);
    paths::fill(manager, &volume.state.map, &mut damage, PATH_PATIENCE);
    let (pool, mut bricks) = (state.spare_pool.clone(), Vec::new());
    for set in &volume.state.map.sets {
        for member in set.bricks() {
            let status = volume.bricks.get(&member.brick);
            let brick = format!("{}:{}", member.node_name, member.path);
            let ranges = damage.iter().filter(|damage| damage.brick == brick).map(Damage::describe);
            let as_spare = pool.usage_of(member.brick).map(Usage::describe);
            bricks.push(BrickReport {
                node: member.node_name.clone(),
                path: member.path.clone(),
                set: set.id,
                brick: member.brick,
                online: status.is_some_and(|status| status.online),
                error: volume.outage(member).map(|fault| fault.message),
                total_bytes: status.map_or(0, |status| status.total_bytes),
                free_bytes: status.map_or(0, |status| status.free_bytes),
                full: status.is_some_and(|status| status.is_full),
                damage: status.into_iter().flat_map(|status| status.damage.clone()).chain(ranges).collect(),
                building_checksums: status.and_then(|status| status.ledger.as_ref()).is_some_and(|it| it.building),
                notices: status.into_iter().flat_map(|status| status.notices.clone()).chain(as_spare).collect(),
                mending: status.is_some_and(|status| status.is_mending),
                heal_sent_bytes: status.map_or(0, |status| status.heal_sent_bytes),
                left: volume.backlog(set.primary, member.brick),
            });
        }
    }
    Ok(VolumeStatus {
        name: name.to_owned(),
        started: volume.state.started,
        healthy: health.is_healthy(),
        problems: health.shown(),
        may_be_old: health.is_only(Cause::Unconfirmed),
        sets: verdict.sets(name).to_vec(),
        bricks,
        broken_paths: volume.broken_paths.clone(),
        held_space: space::held(manager, &volume.state)?,
        coding: brickfs_cluster::coding::CodingStatus::of(volume),
        drained: DrainedSet::list(&volume.state),
        no_majority: observed.raft.no_majority,
    })
}

/// The background jobs of a volume's bricks.
pub fn jobs(manager: &Manager, name: &str) -> anyhow::Result<JobReport> {
    let Assessment { observed, state, .. } = assess(manager, Purpose::Volume(name))?;
    let volume = &observed.volumes[0];
    anyhow::ensure!(volume.state.started, "volume '{name}' is stopped: start it first");
    let mut statuses = volume.bricks.clone();
    // An older release does not report its jobs.
    let is_older = |node| state.nodes.get(node).is_some_and(|it| it.supports < CLUSTER_VERSION_0_4);
    volume.state.members().filter(|it| is_older(&it.node)).for_each(|it| drop(statuses.remove(&it.brick)));
    Ok(JobReport::of(&volume.state.map, &statuses))
}
