//! The cluster manager and the operator. Commands are planned and applied by the product's pure functions. Raft is
//! replaced by one state that is always available, and that commits after a delay.

use super::cluster::{Cluster, Event, lock};
use super::disk::brick_path;
use super::intercept::Body;
use super::network::{self, Host};
use super::oracle::damage;
use super::process::{Process, node_id, node_index};
use super::scenario::{CodingPlan, Resizing, Scenario};
use super::server;
use brickfs_cluster::command::snapshot::SnapshotAction;
use brickfs_cluster::command::{
    ChangeSet, Command, CreateVolume, NewBrick, Refusal, ReplaceBrick, Resize, ResizeAction, SetAt, apply,
};
use brickfs_cluster::set_care::{plan_set_care, refuse_ask};
use brickfs_cluster::state::{ClusterState, NodeState, VolumeState};
use brickfs_common::attr::Attr;
use brickfs_common::cluster::elastic::RunState;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::coding::Geometry;
use brickfs_common::ids::{BrickId, ClusterId, SetId, VolumeId};
use brickfs_common::membership::care::Heard;
use brickfs_common::membership::transition::{SetChange, apply_change};
use brickfs_common::quota::{Limits, QuotaAction};
use brickfs_common::versions::CLUSTER_VERSION_0_5;
use brickfs_set::replication::SetAsk;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub const VOLUME: VolumeId = VolumeId([2; 16]);
pub const VOLUME_NAME: &str = "sim";
pub const BLOCK_BYTES: u64 = 64 << 10;
/// The option `coding-idle` of an erasure-coded volume.
const CODING_IDLE_MS: u64 = 300;
/// A node that has been silent for this long is lost, as with the default lease.
const LOST_AFTER: Duration = Duration::from_millis(1_250);

/// A map, and the number of commands that led to it.
pub type VersionedMap = (u64, Arc<VolumeMap>);

pub fn brick_id(node: usize, set: usize) -> BrickId {
    BrickId([(set * 16 + node) as u8; 16])
}

fn bricks(scenario: &Scenario, sets: Range<usize>) -> Vec<NewBrick> {
    let brick = |(set, node): (usize, usize)| NewBrick {
        brick: brick_id(node, set),
        node: node_id(node),
        path: brick_path(node, set).display().to_string(),
        weight: 1,
    };
    sets.flat_map(|set| scenario.nodes_of(set).map(move |node| (set, node))).map(brick).collect()
}

struct State {
    cluster: ClusterState,
    map: VersionedMap,
    /// The volume at each version of the map, from 1.
    volumes: Vec<Arc<VolumeState>>,
    heard: Heard,
    /// The nodes that have ever lost power.
    lost_power: BTreeSet<usize>,
    /// The sets whose in-sync replicas were all on such nodes at some time.
    may_lose: BTreeSet<SetId>,
}

impl State {
    fn note_exposed_sets(&mut self) {
        for set in self.map.1.live_sets() {
            let mut in_sync = set.members.iter().filter(|member| set.in_sync.contains(&member.brick));
            if in_sync.all(|member| self.lost_power.contains(&node_index(member.node))) {
                self.may_lose.insert(set.id);
            }
        }
    }
}

/// The committed state of the cluster.
pub struct Manager(Mutex<State>);

impl Manager {
    /// A cluster with a started volume.
    pub fn new(scenario: &Scenario) -> Manager {
        let mut cluster = ClusterState::of_one_node(ClusterId([1; 16]), node_id(0), "node0");
        let node = |index| (node_id(index), NodeState::first(&format!("node{index}"), Vec::new()));
        cluster.nodes.extend((1..scenario.nodes).map(node));
        let (replica, stripe) = (scenario.replicas as u16, scenario.stripe as u16);
        let bricks = bricks(scenario, 0..scenario.sets);
        let create = CreateVolume { name: VOLUME_NAME.into(), id: VOLUME, replica, stripe, force: true, bricks };
        let create = match stripe {
            1 => Command::CreateVolume(create),
            _ => Command::CreateWithBlockSize { create, block_bytes: BLOCK_BYTES },
        };
        for command in [create, Command::StartVolume { name: VOLUME_NAME.into() }] {
            cluster = apply(&cluster, &command).unwrap();
        }
        if scenario.checkpoint_ticks.is_none() {
            cluster = apply(&cluster, &checksums("off")).unwrap();
        }
        if let Some(CodingPlan { geometry, .. }) = scenario.coding {
            for command in [coding(Some(geometry)), option("coding-idle", &format!("{CODING_IDLE_MS}ms"))] {
                cluster = apply(&cluster, &command).unwrap();
            }
        }
        if scenario.is_scripted {
            // With leases, a restarted node would make the script wait for the handshake of its idle client.
            cluster = apply(&cluster, &cache_leases("off")).unwrap();
        }
        let map = (1, Arc::new(cluster.volumes[VOLUME_NAME].map.clone()));
        let (heard, lost_power, may_lose) = Default::default();
        let volumes = vec![cluster.volumes[VOLUME_NAME].clone()];
        Manager(Mutex::new(State { cluster, map, volumes, heard, lost_power, may_lose }))
    }

    /// The newest map.
    pub fn map(&self) -> VersionedMap {
        lock(&self.0).map.clone()
    }

    /// The newest state of the volume.
    pub fn volume(&self) -> Arc<VolumeState> {
        lock(&self.0).cluster.volumes[VOLUME_NAME].clone()
    }

    /// Its state when the map had this version.
    pub fn volume_at(&self, version: u64) -> Arc<VolumeState> {
        lock(&self.0).volumes[version as usize - 1].clone()
    }

    /// Does to the erasure code what the restore of an old configuration does. The next command tells the nodes.
    pub fn forget_coding(&self) {
        lock(&self.0).cluster.volumes.values_mut().for_each(|volume| Arc::make_mut(volume).coding = None);
    }

    /// Whether a command would be applied now.
    pub fn accepts(&self, command: &Command) -> bool {
        apply(&lock(&self.0).cluster, command).is_ok()
    }

    pub fn note_power_loss(&self, node: usize) {
        let mut state = lock(&self.0);
        state.lost_power.insert(node);
        state.note_exposed_sets();
    }

    /// Whether a set is allowed to have lost acknowledged changes that were not synced.
    pub fn may_lose(&self, set: SetId) -> bool {
        lock(&self.0).may_lose.contains(&set)
    }

    /// Whether any set is.
    pub fn any_may_lose(&self) -> bool {
        !lock(&self.0).may_lose.is_empty()
    }
}

/// Applies a command after a delay, and sends the new map to the nodes. False if the command is refused.
pub async fn commit(cluster: &Cluster, command: Command) -> bool {
    sleep(cluster.up_to(if network::strikes(cluster, 5) { 1_500 } else { 15 })).await;
    commit_now(cluster, command)
}

/// The simulator has no host, so a node cannot serve two bricks of a set. A replacement within a node therefore follows the
/// rule of cluster version 9, by which the new brick displaces an absent one at once.
fn apply_without_annex(state: &ClusterState, command: &Command) -> Result<ClusterState, Refusal> {
    let is_within_node =
        |it: &ReplaceBrick| state.bricks().any(|(_, old)| (old.brick, old.node) == (it.old.brick, it.new.node));
    if !matches!(command, Command::ReplaceBrick(it) if is_within_node(it)) {
        return apply(state, command);
    }
    let next = apply(&ClusterState { cluster_version: CLUSTER_VERSION_0_5, ..state.clone() }, command)?;
    Ok(ClusterState { cluster_version: state.cluster_version, ..next })
}

/// The same as `commit` without the delay.
pub fn commit_now(cluster: &Cluster, command: Command) -> bool {
    let mut state = lock(&cluster.manager.0);
    let Ok(next) = apply_without_annex(&state.cluster, &command) else { return false };
    let (volume, previous) = (next.volumes[VOLUME_NAME].clone(), state.cluster.volumes[VOLUME_NAME].clone());
    state.cluster = next;
    if !volume.differs_for_bricks(&previous) {
        return true;
    }
    let map = Arc::new(volume.map.clone());
    state.volumes.push(volume);
    tracing::info!("committed: {command:?}");
    cluster.count(Event::Rebuild, matches!(command, Command::Rebuilt { .. }).into());
    for (old, new) in state.map.1.sets.iter().zip(&map.sets).filter(|(_, new)| !new.is_retired()) {
        cluster.count(Event::Failover, u64::from(old.primary != new.primary));
        cluster.count(Event::Heal, new.in_sync.iter().filter(|brick| !old.in_sync.contains(brick)).count() as u64);
    }
    state.map = (state.map.0 + 1, map);
    state.note_exposed_sets();
    for process in cluster.nodes.iter().filter_map(|node| node.process()) {
        let (receiver, map) = (process.clone(), state.map.clone());
        network::tell(Host::Manager, &process, async move { server::take_map(&receiver, map).await });
    }
    drop(state);
    damage::observe(cluster);
    true
}

/// A replica asks for a change of its set's membership.
pub fn ask_for_change(from: &Process, ask: SetAsk) {
    let (cluster, host, SetAsk { volume, set, epoch, change }) = (from.cluster.clone(), from.host(), ask);
    let known = &lock(&from.machine().map).1.sets[usize::from(set.0)];
    if !from.is_alive() || known.is_retired() || !apply_change(known, epoch, &change).is_ok_and(|next| next != *known) {
        return;
    }
    tokio::spawn(async move {
        let change = ChangeSet { set: SetAt { volume, set, epoch }, change, now_ms: 0 };
        let is_refused = |state: &State| refuse_ask(&state.cluster, &state.heard, &change).is_some();
        if network::travel(&cluster, host, Host::Manager).await
            && cluster.rules.pass(host, Host::Manager, Body::Membership(set, &change.change)).await.is_some()
            && !is_refused(&lock(&cluster.manager.0))
        {
            commit(&cluster, Command::ChangeSet(change)).await;
        }
    });
}

/// A node proposes a step of a layout change or a rebalance. True if it hears that the step was applied.
pub async fn ask_for_resize(from: Arc<Process>, volume: VolumeId, action: ResizeAction) -> bool {
    let cluster = &from.cluster;
    if let ResizeAction::Report { report, .. } = &action
        && let Some(skipped) = report.skipped.iter().find(|skipped| skipped.reason.contains("replicas differ"))
    {
        cluster.fail(format!("no disk has rotted, but a move reports {skipped:?}"));
    }
    from.is_alive()
        && network::travel(cluster, from.host(), Host::Manager).await
        && cluster.rules.pass(from.host(), Host::Manager, Body::Resize(&action)).await.is_some()
        && commit(cluster, Command::Resize(Resize { volume, action, now_ms: 0 })).await
        && network::travel(cluster, Host::Manager, from.host()).await
}

/// A node proposes any other command. True if it hears that the command was applied.
pub async fn propose(from: Arc<Process>, command: Command) -> bool {
    let cluster = &from.cluster;
    from.is_alive()
        && network::travel(cluster, from.host(), Host::Manager).await
        && cluster.rules.pass(from.host(), Host::Manager, Body::Command(&command)).await.is_some()
        && commit(cluster, command).await
        && network::travel(cluster, Host::Manager, from.host()).await
}

pub fn quota(action: QuotaAction) -> Command {
    Command::Quota { volume: VOLUME, action }
}

pub fn snapshot(cluster: &Cluster, action: SnapshotAction) -> Command {
    let now_ms = cluster.clock.now().sec.unsigned_abs() * 1_000;
    Command::Snapshot { volume: cluster.manager.map().1.id, action, now_ms }
}

/// Sets a quota on the directory with these attributes.
pub fn set_quota(project: u32, dir: &Attr, limits: Limits) -> QuotaAction {
    QuotaAction::Set { project, root: dir.gfid, home: dir.home, path: String::new(), parent: dir.project, limits }
}

/// Sets the option `cache-leases`.
pub fn cache_leases(value: &str) -> Command {
    Command::SetOption { name: VOLUME_NAME.into(), key: "cache-leases".into(), value: value.into() }
}

/// Sets the option `checksums`.
pub fn checksums(value: &str) -> Command {
    Command::SetOption { name: VOLUME_NAME.into(), key: "checksums".into(), value: value.into() }
}

pub fn option(key: &str, value: &str) -> Command {
    Command::SetOption { name: VOLUME_NAME.into(), key: key.into(), value: value.into() }
}

/// Sets the option `coding` to a geometry, or to `off`.
pub fn coding(geometry: Option<Geometry>) -> Command {
    option("coding", &geometry.map_or("off".into(), |it| format!("{it}/{}/{}", it.cell_bytes(), it.segment_rows())))
}

pub fn resizing(action: ResizeAction) -> Command {
    Command::Resize(Resize { volume: VOLUME, action, now_ms: 0 })
}

/// Makes another replica the primary of a healthy set, as the leader does to spread the primaries.
pub async fn switch_over(cluster: &Cluster) {
    let map = cluster.manager.map().1;
    let set = &map.sets[cluster.below(map.sets.len())];
    if set.members.len() > 1 && set.is_whole() {
        let change = SetChange::PromotePrimary { brick: set.members[cluster.below(set.members.len())].brick };
        let set = SetAt { volume: VOLUME, set: set.id, epoch: set.epoch };
        commit(cluster, Command::ChangeSet(ChangeSet { set, change, now_ms: 0 })).await;
    }
}

/// Detects failed nodes and commits what the leader plans for their sets.
pub async fn watch_nodes(cluster: Arc<Cluster>) {
    let mut last_heard = vec![Instant::now(); cluster.nodes.len()];
    loop {
        let answering = |to: Host| {
            let running = cluster.nodes.iter().filter_map(|node| node.process()).filter(|it| !it.is_paused());
            running.filter(|it| cluster.network.connects(to, it.host())).map(|it| node_id(it.node)).collect()
        };
        let heard: BTreeSet<_> = answering(Host::Manager);
        heard.iter().for_each(|node| last_heard[node_index(*node)] = Instant::now());
        let lost = (0..last_heard.len()).filter(|node| last_heard[*node].elapsed() >= LOST_AFTER).map(node_id);
        let hears = heard.iter().map(|node| (*node, answering(Host::Node(node_index(*node))))).collect();
        let commands = {
            let mut state = lock(&cluster.manager.0);
            state.heard = Heard { heard, lost: lost.collect(), hears, ..Heard::default() };
            plan_set_care(&state.cluster, &state.heard, 0, |_, _, _| true)
        };
        for command in commands {
            commit(&cluster, command).await;
        }
        sleep(Duration::from_millis(200)).await;
    }
}

/// Formats the bricks of another set or stripe group, and returns the action that adds them.
pub fn new_sets(cluster: &Cluster) -> ResizeAction {
    let sets = cluster.manager.map().1.sets.len();
    let added = sets..sets + cluster.scenario.group_sets();
    cluster.format_bricks(added.clone());
    ResizeAction::AddSets { bricks: bricks(&cluster.scenario, added), weights: vec![1; sets] }
}

/// Carries out the scenario's resizing, from a random moment on.
pub async fn resize(cluster: &Cluster) {
    if cluster.scenario.resizing != Resizing::None {
        sleep(cluster.up_to(4_000)).await;
        carry_out(cluster, cluster.scenario.resizing).await;
    }
}

/// Gives the commands of a resizing, and waits for its end.
pub async fn carry_out(cluster: &Cluster, how: Resizing) {
    let (sets, stripe) = (cluster.scenario.sets, cluster.scenario.group_sets());
    let order = async |action: ResizeAction| {
        while !commit(cluster, resizing(action.clone())).await {
            sleep(Duration::from_millis(200)).await;
        }
        while !cluster.manager.map().1.awaited_sets().is_empty() {
            sleep(Duration::from_millis(200)).await;
        }
    };
    order(new_sets(cluster)).await;
    let leaving: BTreeSet<SetId> = (0..stripe as u16).map(SetId).filter(|_| how == Resizing::Replace).collect();
    let start = ResizeAction::Start { leaving: leaving.clone(), weights: vec![1; sets + stripe] };
    if how == Resizing::Grow && cluster.scenario.seed.is_multiple_of(4) {
        // The operator stops the run, and starts it again.
        commit(cluster, resizing(start.clone())).await;
        sleep(cluster.up_to(300)).await;
        commit(cluster, resizing(ResizeAction::Stop)).await;
    }
    let is_completed = || cluster.manager.map().1.run().is_some_and(|run| run.state == RunState::Completed);
    loop {
        let began = cluster.clock.elapsed();
        order(start.clone()).await;
        if is_completed() || !cluster.watched.any(|page| page.may_refuse_read(began)) {
            break;
        }
        // A file stays where it is while a page has no good copy. The operator tries again when it has one.
        while cluster.watched.any(|page| !page.is_available()) {
            sleep(Duration::from_millis(200)).await;
        }
    }
    let volume = cluster.manager.volume();
    if !is_completed() {
        return cluster.fail(format!("the rebalance has ended as {:?}", volume.map.elastic));
    }
    cluster
        .count(Event::Move, volume.progress.iter().flat_map(|it| it.sets.values()).map(|set| set.moved().files).sum());
    if !leaving.is_empty() {
        order(ResizeAction::Commit { leaving }).await;
    }
}
