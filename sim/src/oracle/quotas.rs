//! Checks that at rest each brick's usage equals a recount of its disk, that every object belongs to the quota of its
//! path, and that the operator's report equals a recount of the tree.

use super::tree::Tree;
use crate::cluster::Cluster;
use crate::disk::Disks;
use crate::disk::content::{Content, PAGE_BYTES};
use crate::process::node_index;
use brickfs_coding::map::{RowMap, page_in};
use brickfs_common::attr::Kind;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::quota::{Project, Totals, Usage, charge};
use brickfs_common::stripes::with_piece;
use brickfs_set::SetEngine;
use brickfs_set::quotas::tags;
use brickfs_volume::quotas::surveys;
use std::collections::BTreeMap;

/// Tagging or counting that has not ended, if there is any.
pub fn unrest(cluster: &Cluster) -> Option<String> {
    let quotas = &cluster.manager.volume().quotas;
    if quotas.needs_round() {
        return Some(format!("the tagging is not finished: {quotas:?}"));
    }
    let mut servers =
        cluster.nodes.iter().filter(|_| !quotas.all.is_empty()).filter_map(|node| node.process()?.server());
    servers.find_map(|server| {
        let mut state = server.volume.lock();
        let is_busy =
            |engine: &mut SetEngine| !engine.store().usage().1 || engine.leads() && tags::queued_count(engine) > 0;
        state
            .bricks()
            .find_map(|engine| is_busy(engine).then(|| format!("set {} is counting or has a queue", engine.id())))
    })
}

/// The pages of a file that only its fragments have.
fn coded_pages(content: &Content, xattrs: &BTreeMap<Vec<u8>, Vec<u8>>) -> u64 {
    let maps = xattrs.iter().filter_map(|(name, value)| Some(RowMap::of_page(page_in(name)?, value).unwrap()));
    let ranges = maps.flat_map(|map| Vec::from_iter(map.ranges(0..content.size)));
    ranges.flat_map(|range| range.step_by(PAGE_BYTES as usize)).filter(|at| !content.is_allocated(*at)).count() as u64
}

/// The objects of a brick, each with the file that it belongs to, its project and its usage.
fn recount(map: &VolumeMap, disks: &Disks, set: SetId) -> Vec<(Gfid, Project, Usage)> {
    let fs = disks.fs(set);
    let is_reachable = |gfid: &Gfid| fs.has_file(gfid) || fs.dir_handles.contains_key(gfid);
    let objects = fs.inodes.iter().filter(|(gfid, inode)| inode.meta.home == set && is_reachable(gfid));
    let count = objects.map(|(gfid, inode)| {
        let (is_part, content) = (map.is_part(*gfid), disks.content(inode.number));
        let allocated = (content.allocated() + coded_pages(content, &inode.xattrs)) * PAGE_BYTES;
        let bytes = if inode.meta.kind == Kind::File { charge(inode.size, allocated) } else { 0 };
        (
            if is_part { with_piece(*gfid, 0) } else { *gfid },
            inode.meta.project,
            Usage { bytes, inodes: (!is_part).into() },
        )
    });
    count.collect()
}

fn without_zeros(totals: Totals) -> Totals {
    totals.into_iter().filter(|(_, usage)| *usage != Usage::NONE).collect()
}

pub async fn check(cluster: &Cluster, tree: &Tree) {
    let volume = cluster.manager.volume();
    let (map, quotas, mut expected) = (&volume.map, &volume.quotas, Totals::new());
    // Restored objects keep the numbers of former quotas, which mean nothing until a new quota replaces them.
    if quotas.is_unused() || quotas.all.is_empty() && volume.snapshots.restored.is_some() {
        return;
    }
    let path_of = |gfid: &Gfid| if *gfid == Gfid::ROOT { Some("") } else { Some(&tree.names.get(gfid)?[0][..]) };
    let server_on = |node: usize| cluster.nodes[node].process().unwrap().server().unwrap();
    for (set, member) in map.live_sets().flat_map(|set| set.members.iter().map(move |member| (set, member))) {
        let (node, mut totals) = (node_index(member.node), Totals::new());
        let objects = recount(map, &cluster.nodes[node].disks.lock(), set.id);
        for (gfid, project, usage) in objects {
            totals.extend((project != 0).then(|| (project, usage + totals.get(&project).copied().unwrap_or_default())));
            let is_below =
                |top: &&str| path_of(&gfid).is_some_and(|path| format!("{path}/").starts_with(&format!("{top}/")));
            let mut above: Vec<(usize, Project)> = quotas
                .all
                .iter()
                .filter_map(|(it, quota)| Some((path_of(&quota.root).filter(is_below)?.len(), *it)))
                .collect();
            above.sort_unstable();
            if path_of(&gfid).is_none() {
                // A power loss has left it without a name, and `check_bricks` judges that.
                above = quotas.chain(project).map(|(outer, _)| (0, outer)).collect();
            } else if project != above.last().map_or(0, |it| it.1) {
                cluster
                    .fail(format!("{:?} has the project {project} on node {node}, below {above:?}", tree.names[&gfid]));
            }
            if member.brick == set.primary {
                above.iter().for_each(|(_, outer)| *expected.entry(*outer).or_default() += usage);
            }
        }
        let counted = server_on(node).volume.lock().brick(set.id).map(|engine| engine.store().usage());
        // An empty stripe part uses nothing, which is the same with an entry of zero and without one.
        let counted = counted.map(|(totals, is_exact)| (without_zeros(totals), is_exact));
        let totals = without_zeros(totals);
        if !quotas.all.is_empty() && counted != Some((totals.clone(), true)) {
            cluster.fail(format!("the usage of set {} on node {node} is {counted:?}, not {totals:?}", set.id));
        }
    }
    let report = surveys::report(&server_on(0).volume, quotas, true).await;
    for ((project, quota), row) in quotas.all.iter().zip(report.quotas) {
        let used = expected.get(project).copied().unwrap_or_default();
        if row.used != used || path_of(&quota.root).is_some_and(|path| row.path.trim_end_matches('/') != path) {
            cluster.fail(format!("quota {project} of {quotas:?} is reported as {row:?}, but uses {used:?}"));
        }
    }
}
