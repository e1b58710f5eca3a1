//! Follows the pages of the files that disks damage, on the simulated disks of all replicas. Two rules rest on that:
//!
//! 1. No read succeeds with damaged bytes while a replica has the right ones. `workload::rot` checks its reads.
//! 2. No server destroys the last good copy of a page. This module checks each step of a server that changes such a file.
//!
//! It also looks after each fault and each new map, so that what those destroy is not blamed on a server's next step.

pub mod page;

use crate::cluster::{Cluster, lock};
use crate::disk::take_watched_change;
use crate::process::node_index;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::ids::Gfid;
use page::{Page, PageCopy, Replica};
use std::collections::BTreeMap;
use std::sync::Mutex;

/// The finding of the first rule.
pub const DAMAGE_IS_READ: &str = "a read returns damaged bytes while a replica has the right ones";
/// The finding of the second rule.
pub const LAST_COPY_IS_DESTROYED: &str = "the last good copy is destroyed";

/// The watched pages, by file and offset.
#[derive(Default)]
pub struct Watched(Mutex<BTreeMap<Gfid, BTreeMap<u64, Page>>>);

impl Watched {
    /// Starts to watch these pages of a file.
    pub fn add(&self, gfid: Gfid, offsets: &[u64]) {
        lock(&self.0).insert(gfid, offsets.iter().map(|offset| (*offset, Page::new())).collect());
    }

    pub fn with<R>(&self, gfid: Gfid, offset: u64, work: impl FnOnce(&mut Page) -> R) -> R {
        work(lock(&self.0).get_mut(&gfid).and_then(|pages| pages.get_mut(&offset)).expect("the page is watched"))
    }

    /// Whether any page fulfils a condition.
    pub fn any(&self, condition: impl Fn(&Page) -> bool) -> bool {
        lock(&self.0).values().flat_map(BTreeMap::values).any(condition)
    }

    pub fn note_crash(&self, node: usize, loses_power: bool) {
        lock(&self.0).values_mut().flat_map(BTreeMap::values_mut).for_each(|page| page.note_crash(node, loses_power));
    }

    /// Stops watching a file, and returns its pages.
    pub fn remove(&self, gfid: Gfid) -> BTreeMap<u64, Page> {
        lock(&self.0).remove(&gfid).unwrap_or_default()
    }
}

/// Call it after anything but a server has changed the disks or the map.
pub fn observe(cluster: &Cluster) {
    read_disks(cluster, None);
}

/// Call it whenever a task of a node's server has run.
pub fn check_step(cluster: &Cluster, node: usize) {
    if take_watched_change() {
        read_disks(cluster, Some(node));
    }
}

fn read_disks(cluster: &Cluster, changed_by: Option<usize>) {
    for (gfid, pages) in lock(&cluster.watched.0).iter_mut() {
        let mut copies = vec![Vec::new(); pages.len()];
        for replica in replicas(cluster, *gfid) {
            let mut disks = cluster.nodes[replica.node].disks.lock();
            let file = disks.watch(replica.set, *gfid);
            copies.iter_mut().zip(pages.keys()).for_each(|(all, at)| all.push(PageCopy::read(replica, file, *at)));
        }
        for ((offset, page), copies) in pages.iter_mut().zip(copies) {
            let Some(before) = page.update(copies, cluster.clock.elapsed()) else { continue };
            tracing::debug!("{gfid} at {offset}: {page}");
            if let Some(node) = changed_by.filter(|_| page.has_lost_last_copy(&before)) {
                cluster.fail(format!(
                    "{LAST_COPY_IS_DESTROYED} by node {node}: {gfid} at {offset} was {before}, is {page}"
                ));
            }
        }
    }
}

/// The bricks of the set in which the file has its name. At the end of a move, two sets or none can have it.
fn replicas(cluster: &Cluster, gfid: Gfid) -> Vec<Replica> {
    let (map, mut found) = (cluster.manager.map().1, Vec::new());
    let node_of = |member: &MemberMap| &cluster.nodes[node_index(member.node)];
    for set in map.live_sets() {
        let is_in_sync = |member: &MemberMap| set.in_sync.contains(&member.brick);
        let has_name = |member: &MemberMap| node_of(member).disks.lock().has_named(set.id, gfid);
        let mut in_sync = set.bricks().filter(|it| is_in_sync(it));
        // A move deletes the file on one replica after the other.
        if !(if map.has_moves() { in_sync.all(has_name) } else { in_sync.any(has_name) }) {
            continue;
        }
        let known = lock(&node_of(set.member(set.primary).unwrap()).map).1.clone();
        for member @ MemberMap { brick, .. } in set.bricks() {
            let counts = |set: &SetMap| set.in_sync.contains(brick) && !set.held.contains_key(brick);
            let is_present = counts(set) && known.sets.get(usize::from(set.id.0)).is_some_and(counts);
            let (node, is_in_sync) = (node_index(member.node), is_in_sync(member));
            found.push(Replica { set: set.id, brick: *brick, node, is_in_sync, is_present });
        }
    }
    found
}
