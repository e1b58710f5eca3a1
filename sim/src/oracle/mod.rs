//! The checks at the end of a history. The programs in `workload` check their own results while it runs.

pub(super) mod answers;
pub mod bricks;
pub(super) mod checksums;
pub(super) mod coding;
pub(super) mod damage;
pub(super) mod quotas;
pub(super) mod snapshots;
pub mod tree;

use super::cluster::{Cluster, lock};
use super::disk::{Disks, Fs};
use super::process::node_index;
use crate::disk::content::PAGE_BYTES;
use brickfs_common::ids::{Gfid, SetId};
use std::collections::BTreeSet;
use tree::Tree;

/// Why some replica is not up to date yet, if that is so.
pub(super) fn unhealed(cluster: &Cluster) -> Option<String> {
    let (version, map) = cluster.manager.map();
    if let Some(node) = cluster.nodes.iter().find(|node| lock(&node.map).0 != version) {
        return Some(format!("node {} has an old map", node.index));
    }
    for set in map.live_sets() {
        if !set.is_whole() || set.incoming.is_some() {
            return Some(format!("set {} is not whole", set.id));
        }
        for node in set.members.iter().map(|member| node_index(member.node)) {
            let disks = cluster.nodes[node].disks.lock();
            let brick = disks.brick(set.id);
            // A backup's own record of a pending scan matters only if it becomes the primary.
            let is_primary = set.member(set.primary).is_some_and(|primary| node_index(primary.node) == node);
            if brick.lost_power || brick.is_unseen && is_primary {
                return Some(format!("set {} has not recovered from a power loss on node {node}", set.id));
            }
        }
    }
    None
}

/// Why the volume is not at rest yet, if it is not.
pub(super) fn unrest(cluster: &Cluster) -> Option<String> {
    if let Some(reason) = unhealed(cluster) {
        return Some(reason);
    }
    let map = cluster.manager.map().1;
    for set in map.live_sets() {
        for node in set.members.iter().map(|member| node_index(member.node)) {
            if let Some(leftovers) = bricks::leftovers(&map, &cluster.nodes[node].disks.lock().fs(set.id)) {
                return Some(format!("set {} has on node {node}: {leftovers}", set.id));
            }
        }
    }
    if let Some(missing) =
        checksums::unrest(cluster).or_else(|| quotas::unrest(cluster)).or_else(|| snapshots::unrest(cluster))
    {
        return Some(missing);
    }
    if let Some(reason) = coding::unrest(cluster) {
        return Some(reason);
    }
    (!map.awaited_sets().is_empty()).then(|| format!("the resizing is not finished: {:?}", map.awaited_sets()))
}

/// Checks that the replicas of each set are equal, undamaged, and hold exactly the objects of the tree.
pub(super) fn check_bricks(cluster: &Cluster, mut tree: Tree, allows_known_gaps: bool) {
    checksums::check(cluster);
    let (map, mut findings) = (cluster.manager.map().1, Vec::new());
    let disks: Vec<_> = cluster.nodes.iter().map(|node| node.disks.lock()).collect();
    for set in map.live_sets() {
        let nodes: Vec<usize> = set.members.iter().map(|member| node_index(member.node)).collect();
        let first = describe(&disks[nodes[0]], set.id, &disks[nodes[0]].fs(set.id), &[]);
        for node in nodes {
            let differences: Vec<_> = describe(&disks[node], set.id, &disks[node].fs(set.id), &[])
                .symmetric_difference(&first)
                .cloned()
                .collect();
            if !differences.is_empty() {
                findings.push(format!("the replicas of set {} differ on node {node}: {differences:#?}", set.id));
            }
            let damage = disks[node].brick(set.id).damage.into_iter().chain(disks[node].fs(set.id).strays);
            findings.extend(damage.map(|line| format!("damage in set {} on node {node}: {line}", set.id)));
        }
    }
    let bricks: Vec<(SetId, Fs)> =
        map.live_sets().map(|set| (set.id, disks[node_index(set.members[0].node)].fs(set.id))).collect();
    let bricks: Vec<(SetId, &Fs)> = bricks.iter().map(|(set, fs)| (*set, fs)).collect();
    let may_lose = |set| allows_known_gaps && cluster.manager.may_lose(set);
    tree.stranded = bricks::stranded(&bricks, &tree, may_lose);
    tree.lost_subdirs = bricks::lost_subdirs(&bricks, may_lose);
    bricks::check(&map, &bricks, &tree, &mut findings);
    findings.into_iter().for_each(|finding| cluster.fail(finding));
}

/// One line for each thing that replicas must agree on. They may differ in mtimes and in the paths of directory copies.
fn describe(disks: &Disks, set: SetId, fs: &Fs, damaged_pages: &[(Gfid, u64)]) -> BTreeSet<String> {
    let is_reachable = |gfid: &Gfid| *gfid == Gfid::ROOT || fs.has_file(gfid) || fs.dir_handles.contains_key(gfid);
    let objects = fs.inodes.iter().filter(|(gfid, _)| is_reachable(gfid)).map(|(gfid, inode)| {
        let mut bytes = disks.content(inode.number).non_zero();
        bytes.retain(|(offset, _)| !damaged_pages.contains(&(*gfid, offset - offset % PAGE_BYTES)));
        let attributes = (inode.perm, inode.uid, inode.gid, inode.size, &inode.xattrs, fs.orphans.contains(gfid));
        format!("{:?} {attributes:?} {bytes:?}", inode.meta)
    });
    let names =
        bricks::native_names(set, fs).map(|((dir, name), gfid)| format!("{dir}/{}: {gfid}", name.escape_ascii()));
    let claims = fs.claims.iter().map(|((dir, name), claim)| format!("{dir}/{}: {claim:?}", name.escape_ascii()));
    objects.chain(names).chain(claims).collect()
}
