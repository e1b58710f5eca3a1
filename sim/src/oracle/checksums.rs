//! Checks that at rest all data has checksums, that they match, and that each ledger equals a recount of its brick.

use crate::cluster::Cluster;
use crate::disk::content::PAGE_BYTES;
use crate::disk::take_marks;
use crate::process::Node;
use brickfs_common::ids::SetId;
use brickfs_store::checksums::Checksums;

fn ledgers(cluster: &Cluster) -> Vec<(&Node, SetId, Checksums)> {
    let mut all = Vec::new();
    for node in cluster.nodes.iter().filter(|_| cluster.scenario.checkpoint_ticks.is_some()) {
        let Some(server) = node.process().and_then(|process| process.server()) else { continue };
        all.extend(server.volume.lock().bricks().map(|engine| (node, engine.id(), engine.disk().checksums().clone())));
    }
    all
}

/// Whether all open bricks that are to keep checksums have begun to.
pub fn are_started(cluster: &Cluster) -> bool {
    ledgers(cluster).iter().all(|(_, _, checksums)| checksums.status().is_on)
}

/// A brick that still lacks checksums, if there is one.
pub fn unrest(cluster: &Cluster) -> Option<String> {
    ledgers(cluster).into_iter().find_map(|(node, set, checksums)| {
        let status = checksums.status();
        let is_complete = status.is_on && !status.is_rebuilding && status.covered_bytes == status.data_bytes;
        (!is_complete).then(|| format!("set {set} lacks checksums on node {}: {status:?}", node.index))
    })
}

pub fn check(cluster: &Cluster) {
    // A heal passes marks on, so damage on one node excuses them on all.
    let is_corrupted = |page| cluster.nodes.iter().any(|node| node.disks.lock().corrupted.contains(&page));
    for (node, gfid, range) in take_marks() {
        if range.clone().step_by(PAGE_BYTES as usize).all(|offset| is_corrupted((gfid, offset))) {
            continue;
        }
        cluster.fail(format!("node {node} has marked the undamaged bytes {range:?} of {gfid}"));
    }
    for (node, set, checksums) in ledgers(cluster) {
        let (fs, place) = (node.disks.lock().fs(set), format!("set {set} on node {}", node.index));
        let files = fs.inodes.iter().filter(|(gfid, inode)| inode.size > 0 && fs.has_file(gfid));
        let (bytes, status) = (files.clone().map(|(_, inode)| inode.size).sum::<u64>(), checksums.status());
        if status.covered_bytes != bytes {
            cluster.fail(format!("{place} has {bytes} bytes, but its ledger says {status:?}"));
        }
        for (gfid, _) in files {
            let damaged = checksums.verify(gfid, 0..u64::MAX);
            if damaged != Ok(Vec::new()) {
                cluster.fail(format!("{gfid} of {place} does not match its checksums: {damaged:?}"));
            }
        }
    }
}
