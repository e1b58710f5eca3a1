//! Checks the rules of erasure coding on the simulated disks, after each step of a server and when the volume is at rest.
//!
//! | rule | checked |
//! |---|---|
//! | A sealed fragment never changes. | after each step |
//! | All fragments are durable as long as an in-sync replica refers to them, or could after a power loss. Only a brick that is listed as rebuilding may lack some. | after each step |
//! | On an in-sync replica, a row is punched only when its map is durable, and unmapped only when its data is. | after each step |
//! | Every fragment is referred to, every mapped row is a hole, and nothing is mapped after `coding off`. | at rest |
//! | Every harmed fragment that is still needed has its original content again. | after a scrub |
//!
//! The checks after each step do not wait for a power loss to strike at the right moment. They also do not rely on the order
//! of the journal. `workload::coded` checks what programs see.

mod view;

use crate::cluster::{Cluster, Event, lock};
use crate::disk::content::{Content, Corruption};
use crate::process::{node_id, node_index};
use brickfs_cluster::state::VolumeState;
use brickfs_coding::FragmentKey;
use brickfs_common::cluster::map::{SetMap, VolumeMap};
use brickfs_common::coding::Geometry;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{BrickId, SetId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
pub use view::Attempt;
use view::BrickView;

pub const FRAGMENT_CHANGES: &str = "a sealed fragment has changed";
pub const FRAGMENT_IS_NOT_DURABLE: &str = "a map refers to a fragment that is not durable";
pub const FRAGMENT_IS_MISSING: &str = "a fragment is missing although a map can refer to it";
pub const PUNCHED_EARLY: &str = "a row is punched before its map is durable";
pub const UNMAPPED_EARLY: &str = "a row is unmapped before its data is durable";
pub const GARBAGE_REMAINS: &str = "no map refers to the fragment";

/// Where a heal keeps the files whose deletion it cannot confirm.
pub const UNCONFIRMED: &str = ".brickfs/aside/unconfirmed";

/// A node and a set.
pub type Brick = (usize, SetId);

/// What can happen to a fragment for good.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Harm {
    Deleted,
    /// At this offset, modulo the size of the file.
    FlippedByte(i64),
}

#[derive(Default)]
struct State {
    views: BTreeMap<Brick, BrickView>,
    /// For each node, the positions of its journals and the number of its power losses when its views were read.
    read_at: BTreeMap<usize, ((u64, u64), u64)>,
    /// The version of the map at the last check.
    version: u64,
    /// The content of each fragment when it was first seen to be durable.
    sealed: BTreeMap<(Brick, Attempt), Content>,
    harmed: BTreeSet<(Brick, Attempt)>,
    /// The brick and the incarnation of each view.
    identities: BTreeMap<Brick, (BrickId, u64)>,
    /// The bricks whose disks have died, until they are replaced.
    dead: BTreeSet<Brick>,
    is_swapping: bool,
    /// A violation lasts for many steps, so only the first is reported.
    has_failed: bool,
}

/// What the oracle knows about the coded data of a volume.
#[derive(Default)]
pub struct CodedData(Mutex<State>);

fn bricks_of(set: &SetMap) -> impl Iterator<Item = Brick> {
    set.bricks().map(|member| (node_index(member.node), set.id))
}

fn in_sync(set: &SetMap) -> impl Iterator<Item = Brick> {
    set.members.iter().filter(|it| set.in_sync.contains(&it.brick)).map(|it| (node_index(it.node), set.id))
}

fn primary(set: &SetMap) -> Brick {
    (node_index(set.member(set.primary).expect("the primary is a member").node), set.id)
}

/// The bricks that keep the fragments of a set's files, by their positions.
pub fn group(map: &VolumeMap, geometry: Geometry, set: SetId) -> Vec<Brick> {
    let members = geometry.group(map, set).expect("the volume consists of whole groups");
    members.into_iter().map(|(set, member)| (node_index(member.node), set.id)).collect()
}

impl State {
    /// Forgets the bricks that have left the map, or have got another disk.
    fn follow(&mut self, map: &VolumeMap) {
        let bricks = map.sets.iter().flat_map(|set| bricks_of(set).zip(set.bricks()));
        let now = BTreeMap::from_iter(bricks.map(|(brick, member)| (brick, (member.brick, member.incarnation))));
        let before = std::mem::replace(&mut self.identities, now.clone());
        let is_same = |brick: &Brick| now.get(brick).is_some_and(|it| before.get(brick) == Some(it));
        self.views.retain(|brick, _| is_same(brick));
        self.sealed.retain(|(brick, _), _| is_same(brick));
        self.dead.retain(is_same);
        self.read_at.retain(|node, _| now.keys().all(|brick| brick.0 != *node || is_same(brick)));
    }

    /// Reads the bricks that have changed, and checks how they have. Returns whether there were any.
    fn refresh(&mut self, cluster: &Cluster, map: &VolumeMap, is_forced: bool, findings: &mut Vec<String>) -> bool {
        let (geometry, mut has_changed) = (cluster.scenario.geometry(), false);
        for node in &cluster.nodes {
            let disks = node.disks.lock();
            let now = (disks.journal_positions(), disks.power_losses());
            let before = self.read_at.insert(node.index, now);
            if before == Some(now) && !is_forced {
                continue;
            }
            has_changed = true;
            let has_kept_power = before.is_some_and(|before| before.1 == now.1);
            for set in map.sets.iter().filter(|set| bricks_of(set).any(|brick| brick.0 == node.index)) {
                let brick = (node.index, set.id);
                let old = self.views.remove(&brick).unwrap_or_default();
                let new = BrickView::read(&disks, set.id, geometry, &old);
                for (attempt, fragment) in new.fragments.iter().filter(|(_, it)| it.is_durable) {
                    let (key, content) = ((brick, *attempt), disks.content(fragment.inode));
                    let sealed = self.sealed.entry(key).or_insert_with(|| content.clone());
                    if sealed != content && !self.harmed.contains(&key) {
                        findings.push(format!("{FRAGMENT_CHANGES}: {attempt} on {brick:?}"));
                    }
                }
                if has_kept_power {
                    let is_kept =
                        |it: &&Attempt| new.fragments.contains_key(it) || self.harmed.contains(&(brick, **it));
                    cluster
                        .count(Event::FragmentCollected, old.fragments.keys().filter(|it| !is_kept(it)).count() as u64);
                }
                if has_kept_power && in_sync(set).any(|it| it == brick) {
                    check_row_changes(cluster, brick, (&old, &new), findings);
                }
                self.views.insert(brick, new);
            }
        }
        has_changed
    }

    fn check_references(&self, volume: &VolumeState, geometry: Geometry) -> Option<String> {
        let map = &volume.map;
        let is_complete =
            |it: &Brick| !self.dead.contains(it) && !volume.rebuilding.contains_key(&self.identities[it].0);
        for set in map.live_sets() {
            let needed = BTreeSet::from_iter(in_sync(set).flat_map(|brick| &self.views[&brick].needed));
            for brick in group(map, geometry, set.id).into_iter().filter(is_complete) {
                for attempt in needed.iter().filter(|it| !self.harmed.contains(&(brick, ***it))) {
                    let symptom = match self.views[&brick].fragments.get(attempt) {
                        Some(fragment) if fragment.is_durable => continue,
                        Some(_) => FRAGMENT_IS_NOT_DURABLE,
                        None => FRAGMENT_IS_MISSING,
                    };
                    let referring = Vec::from_iter(in_sync(set).filter(|it| self.views[it].needed.contains(attempt)));
                    return Some(format!("{symptom}: {attempt} on {brick:?}, for {referring:?}"));
                }
            }
        }
        None
    }
}

/// Checks one step of an in-sync replica.
fn check_row_changes(
    cluster: &Cluster,
    brick: Brick,
    (old, new): (&BrickView, &BrickView),
    findings: &mut Vec<String>,
) {
    for (gfid, (before, file)) in new.files.iter().filter_map(|(gfid, it)| Some((gfid, (old.files.get(gfid)?, it)))) {
        for (offset, row) in file.mapped.iter().filter(|(offset, row)| row.is_hole && **offset < file.size) {
            if before.written.contains_key(offset) {
                cluster.count(Event::RowCoded, 1);
                if !row.is_durable {
                    findings.push(format!("{PUNCHED_EARLY}: {gfid} at {offset} on {brick:?}"));
                }
            }
        }
        // A row beyond the end of the file was void, so what is written there now is new data.
        let unmapped =
            before.mapped.keys().filter(|offset| !file.mapped.contains_key(offset) && **offset < before.size);
        for (offset, is_durable) in unmapped.filter_map(|offset| file.written.get_key_value(offset)) {
            cluster.count(Event::RowThawed, 1);
            if !is_durable {
                findings.push(format!("{UNMAPPED_EARLY}: {gfid} at {offset} on {brick:?}"));
            }
        }
    }
}

/// Brings the oracle's knowledge up to date, and reports what violates a rule.
fn observe(cluster: &Cluster) -> MutexGuard<'_, State> {
    let (mut state, (version, map), mut findings) = (lock(&cluster.coded.0), cluster.manager.map(), Vec::new());
    let (geometry, is_new_map) =
        (cluster.scenario.geometry(), std::mem::replace(&mut state.version, version) != version);
    if is_new_map {
        state.follow(&map);
    }
    let volume = cluster.manager.volume();
    let has_changed = state.refresh(cluster, &map, false, &mut findings) || is_new_map;
    if has_changed && !state.has_failed && state.check_references(&volume, geometry).is_some() {
        // A sync of data alone does not move the journal, so a view can be out of date in that respect.
        state.refresh(cluster, &map, true, &mut findings);
        findings.extend(state.check_references(&volume, geometry));
    }
    // While a brick swaps its contents for restored ones, its fragments are among those. The next start is checked again.
    if state.is_swapping {
        findings.clear();
    }
    if !findings.is_empty() && !std::mem::replace(&mut state.has_failed, true) {
        cluster.fail(findings.join("\n"));
    }
    state
}

/// Call it whenever a task of a server has run.
pub fn check_step(cluster: &Cluster) {
    if cluster.scenario.coding.is_some() {
        drop(observe(cluster));
    }
}

/// Why coding is not at rest yet, if it is not.
pub fn unrest(cluster: &Cluster) -> Option<String> {
    let volume = cluster.manager.volume();
    let (is_on, snapshots) = (volume.coding?.is_on, &volume.snapshots);
    if let Some(brick) = volume.rebuilding.keys().next() {
        return Some(format!("brick {brick} is not rebuilt"));
    }
    // Scripts check when the fragments of snapshots go.
    let has_trees = !snapshots.all.is_empty() || snapshots.restored > Some(snapshots.dropped_up_to);
    let (state, map, geometry) = (observe(cluster), cluster.manager.map().1, cluster.scenario.geometry());
    for (brick, view) in &state.views {
        for (offset, row) in view.mapped_rows() {
            let problem = match () {
                () if !is_on => "is mapped although coding is off",
                () if offset + geometry.row_bytes() > view.files[&row.attempt.gfid].size => "is mapped beyond the end",
                () if !row.is_hole => "is mapped but not punched",
                () => continue,
            };
            return Some(format!("the row at {offset} of {} on {brick:?} {problem}", row.attempt.gfid));
        }
        let replicas = group(&map, geometry, brick.1);
        let rows = replicas.iter().flat_map(|replica| state.views[replica].mapped_rows());
        let referred = BTreeSet::from_iter(rows.map(|(_, row)| row.attempt));
        let surplus = view.fragments.keys().find(|attempt| !referred.contains(attempt)).map(Attempt::to_string);
        if let Some(name) = surplus.as_ref().filter(|_| !has_trees).or(view.unsealed.first()) {
            return Some(format!("{GARBAGE_REMAINS} {name} on {brick:?}"));
        }
    }
    drop(state);
    let is_busy = |server: crate::server::Server| !brickfs_volume::coding::is_idle(&server.volume);
    let busy = cluster.nodes.iter().find(|node| node.process().and_then(|it| it.server()).is_some_and(is_busy));
    busy.map(|node| format!("node {} has coding work left", node.index))
}

/// A sweep keeps all fragments while files are set aside. The operator removes those files, as the manual allows at any time.
pub fn discard_unconfirmed_files(cluster: &Cluster) {
    let map = cluster.manager.map().1;
    let sets = map.sets.iter().filter(|_| cluster.scenario.coding.is_some());
    for ((node, set), member) in sets.flat_map(|set| bricks_of(set).zip(set.bricks())) {
        let (disks, path) = (&cluster.nodes[node].disks, Path::new(&member.path).join(UNCONFIRMED));
        if disks.lock().has_path(set, UNCONFIRMED) {
            disks.as_operator(|| brickfs_store::fs::remove_tree(path)).expect("the disk works");
        }
    }
}

/// The offsets of the rows of a file that its primary has mapped and punched, each with its attempt.
pub fn coded_rows(cluster: &Cluster, file: ObjectRef) -> BTreeMap<u64, Attempt> {
    let (state, map) = (observe(cluster), cluster.manager.map().1);
    let view = state.views[&primary(&map.sets[usize::from(file.home.0)])].files.get(&file.gfid);
    let rows = view.into_iter().flat_map(|view| view.mapped.range(..view.size));
    rows.filter(|(_, row)| row.is_hole).map(|(offset, row)| (*offset, row.attempt)).collect()
}

/// The attempts of which a brick has a durable fragment.
pub fn fragments_on(cluster: &Cluster, brick: Brick) -> Vec<Attempt> {
    observe(cluster).views[&brick].fragments.iter().filter(|(_, it)| it.is_durable).map(|(it, _)| *it).collect()
}

/// Whether a data cell of a file's coded rows is deleted or on a node that is down, so that reading all of them takes parity.
pub fn needs_decoding(cluster: &Cluster, file: ObjectRef) -> bool {
    let (attempts, geometry) = (coded_rows(cluster, file), cluster.scenario.geometry());
    let (state, bricks) = (observe(cluster), group(&cluster.manager.map().1, geometry, file.home));
    let lacks = |attempt: &Attempt, brick: Brick| {
        cluster.nodes[brick.0].process().is_none() || !state.views[&brick].fragments.contains_key(attempt)
    };
    attempts.values().any(|it| (0..geometry.data()).any(|index| lacks(it, bricks[it.id.position_of(geometry, index)])))
}

/// Destroys a durable fragment behind its server's back.
pub fn harm(cluster: &Cluster, brick: Brick, attempt: Attempt, harm: Harm) {
    tracing::info!("fault: the fragment {attempt} on {brick:?} is harmed: {harm:?}");
    let (mut state, disks) = (observe(cluster), &cluster.nodes[brick.0].disks);
    state.harmed.insert((brick, attempt));
    cluster.count(Event::FragmentDestroyed, 1);
    if let Harm::FlippedByte(offset) = harm {
        let (mut disks, inode) = (disks.lock(), state.views[&brick].fragments[&attempt].inode);
        let size = disks.content(inode).size;
        return disks.corrupt_exposed(inode, offset.rem_euclid(size as i64) as u64, Corruption::FlippedByte);
    }
    let map = cluster.manager.map().1;
    let path = Path::new(&map.sets[usize::from(brick.1.0)].member_on(node_id(brick.0)).expect("the brick exists").path);
    // The attempt does not say which set of the group has the file.
    for set in cluster.manager.map().1.sets.iter().map(|set| set.id) {
        let key = FragmentKey { set, gfid: attempt.gfid, segment: attempt.segment, id: attempt.id };
        disks.as_operator(|| brickfs_store::fragments::delete(path, &key)).expect("the disk works");
    }
}

/// Excuses a brick whose disk is about to die.
pub fn note_dead_disk(cluster: &Cluster, brick: Brick) {
    observe(cluster).dead.insert(brick);
}

/// Whether a brick's disk has been lost for good.
pub fn has_dead_disk(cluster: &Cluster, brick: Brick) -> bool {
    cluster.scenario.coding.is_some() && observe(cluster).dead.contains(&brick)
}

/// The bricks of a set's group that have a dead disk, or are being rebuilt.
pub fn incomplete(cluster: &Cluster, set: SetId) -> Vec<Brick> {
    let (state, volume) = (observe(cluster), cluster.manager.volume());
    let mut bricks = group(&volume.map, cluster.scenario.geometry(), set);
    bricks.retain(|it| state.dead.contains(it) || volume.rebuilding.contains_key(&state.identities[it].0));
    bricks
}

/// From now on, the harmed fragments that maps refer to must be durable again, and have their original content.
pub fn require_restored(cluster: &Cluster) {
    let mut state = observe(cluster);
    let needed = BTreeSet::from_iter(state.views.values().flat_map(|view| view.needed.iter().copied()));
    state.harmed.retain(|(_, attempt)| !needed.contains(attempt));
    state.read_at.clear();
    drop(state);
    check_step(cluster);
}

/// Suspends the checks while the bricks of a restored volume swap their contents, or resumes them with new views.
pub fn note_swapping(cluster: &Cluster, is_swapping: bool) {
    let mut state = lock(&cluster.coded.0);
    state.is_swapping = is_swapping;
    state.views.clear();
    state.read_at.clear();
}
