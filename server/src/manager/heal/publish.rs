//! Sends the results of comparisons to the nodes of each set, which include them in the verdict on health.

use super::{Asker, SetNow, place_of};
use crate::brick::volume::stripes::inquiry::missing_from;
use crate::manager::brick_orders::{self, BrickOrder};
use crate::manager::health::findings::{self, Finding};
use anyhow::Context as _;
use brickfs_common::cluster::heal_report::{MemberValue, SetCompare};
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::health::Cause;
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use std::collections::BTreeSet;
use std::time::Duration;

const STORE_TIMEOUT: Duration = Duration::from_secs(5);

/// Publishes the differences that remain. Only a comparison that `is_exhaustive` and saw all replicas clears earlier ones.
pub(super) fn differences(asker: &Asker, now: &SetNow, report: &SetCompare, is_exhaustive: bool) {
    let differ = report.differences_count > report.healed_count;
    let are_equal = is_exhaustive && report.notes.is_empty();
    if !differ && !are_equal {
        return;
    }
    let disk = |value: &MemberValue| {
        now.set.bricks().find(|member| place_of(member) == value.brick).map(|member| (member.brick, member.incarnation))
    };
    let mut between = BTreeSet::new();
    for members in report.differences.iter().filter(|it| !it.is_healed).map(|it| &it.members) {
        let pairs = members.iter().flat_map(|a| members.iter().map(move |b| (a, b)));
        between.extend(pairs.filter(|(a, b)| a.has < b.has).filter_map(|(a, b)| Some([disk(a)?, disk(b)?])));
    }
    let message = differ.then(|| "the last comparison found that its replicas differ".to_owned());
    publish(asker, now.volume, &now.set, &Finding { cause: Cause::ReplicasDiffer, message, between });
}

/// Publishes which sets lack parts of striped files. `faults` are the lines of the check.
pub(super) fn missing_parts(asker: &Asker, map: &VolumeMap, faults: &[String]) {
    for set in map.live_sets() {
        let words = missing_from(set.id);
        let is_missing = faults.iter().any(|line| line.contains(&words));
        // Other lines may say that the check was incomplete.
        if is_missing || faults.is_empty() {
            let message = is_missing.then(|| "a check found that it lacks parts of striped files".to_owned());
            publish(asker, map.id, set, &Finding { cause: Cause::MissingParts, message, between: BTreeSet::new() });
        }
    }
}

fn publish(asker: &Asker, volume: VolumeId, set: &SetMap, finding: &Finding) {
    // An older node would not clear the finding after a repair.
    if !asker.state().is_ok_and(|state| state.cluster_version >= CLUSTER_VERSION_0_3) {
        return;
    }
    for member in &set.members {
        if let Err(error) = send(asker, member, (volume, set.id), finding.clone()) {
            tracing::warn!(node = member.node_name, set = %set.id, "cannot store the result of a comparison: {error:#}");
        }
    }
}

fn send(asker: &Asker, to: &MemberMap, (volume, set): (VolumeId, SetId), finding: Finding) -> anyhow::Result<()> {
    let (node, bricks) = asker.node.upgrade().zip(asker.bricks.upgrade()).context("brickd is stopping")?;
    if to.node == node.id {
        return Ok(findings::store(bricks.host().notes_dir(), volume, set, &finding)?);
    }
    anyhow::ensure!(!node.peers.is_known_away(to.node), "it cannot be reached");
    let json = serde_json::to_vec(&BrickOrder::StoreFinding { volume, set, finding })?;
    let sent = brick_orders::ask(node.peers.client(to.node), to.node_name.clone(), json, STORE_TIMEOUT);
    futures::executor::block_on(asker.runtime.spawn(sent))?.map(drop)
}
