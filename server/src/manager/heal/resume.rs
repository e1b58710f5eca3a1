//! Continues the comparisons that a restart has interrupted.
//!
//! An operator's comparison has a record on its node (`plan`). The comparison after a conflict is due for as long as the
//! finding of that conflict says so, and any node with that finding runs it if nobody else does.

use super::jobs::{Jobs, resume_once};
use super::{Asker, restore};
use crate::manager::ticks::every;
use brickfs_common::cluster::map::SetMap;
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_lifecycle::ways::AskRestore;
use brickfs_records::findings;
use brickfs_set::replication::status::{has_all_data, needs_scan};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

const TICK: Duration = Duration::from_secs(1);
/// The first replica of a set waits this long for another node to begin, the second twice as long, and so on.
const TURN: Duration = Duration::from_secs(3);
/// A comparison that has failed is repeated after this time.
const RETRY_AFTER: Duration = Duration::from_secs(600);

struct Resumer {
    asker: Asker,
    jobs: Arc<Jobs>,
    request: AskRestore,
    /// The cluster state for which the findings were last read.
    applied: Option<u64>,
    /// The sets that await a comparison, each with the earliest time for it.
    due: BTreeMap<(VolumeId, SetId), Instant>,
}

/// Runs until it is dropped.
pub(in crate::manager) async fn run(asker: Asker, jobs: Arc<Jobs>) {
    let (mut ticks, request) = (every(TICK), restore::on_request(asker.clone()));
    let mut resumer = Resumer { asker, jobs, request, applied: None, due: BTreeMap::new() };
    loop {
        ticks.tick().await;
        // An idle node reads no records. The loss of a coordinator changes the state.
        let Ok(state) = resumer.asker.state() else { continue };
        if resumer.applied.replace(state.applied) == Some(state.applied) && resumer.due.is_empty() {
            continue;
        }
        let Ok(next) = tokio::task::spawn_blocking(move || resumer.step().ok().map(|()| resumer)).await else { return };
        let Some(next) = next else { return };
        resumer = next;
    }
}

impl Resumer {
    /// Fails only if the node is stopping.
    fn step(&mut self) -> anyhow::Result<()> {
        resume_once(&self.jobs, &self.asker);
        let (host, earlier, now) = (self.asker.host()?, std::mem::take(&mut self.due), Instant::now());
        let Ok(state) = self.asker.state() else {
            self.applied = None;
            return Ok(());
        };
        let volumes = state.volumes.values().filter(|it| it.started && state.cluster_version >= CLUSTER_VERSION_0_3);
        for (volume, set) in volumes.flat_map(|it| it.map.live_sets().map(move |set| (it.map.id, set))) {
            let place = set.members.iter().position(|it| it.node == host.node()).filter(|_| set.members.len() > 1);
            let Some(place) = place.filter(|_| findings::awaits_comparison(host.notes_dir(), volume, set)) else {
                continue;
            };
            let turn = now + TURN * (place as u32 + 1);
            let mut at = earlier.get(&(volume, set.id)).copied().unwrap_or(turn);
            if !self.is_ready(volume, set) {
                at = at.max(turn);
            } else if at <= now {
                tracing::info!(%volume, set = %set.id, "the comparison after a conflict has not finished, and continues");
                (self.request)(volume, set.id, None, oneshot::channel().0);
                at = now + RETRY_AFTER;
            }
            self.due.insert((volume, set.id), at);
        }
        Ok(())
    }

    /// Whether all replicas are in sync, and this node's one takes part in no comparison.
    fn is_ready(&self, volume: VolumeId, set: &SetMap) -> bool {
        let shard = self.asker.host().ok().and_then(|host| host.shard_with(volume, set.id));
        let Some(shard) = shard.filter(|_| set.is_whole()) else { return false };
        let mut state = shard.lock();
        state.brick(set.id).is_some_and(|it| has_all_data(it) && !needs_scan(it) && !it.comparisons().may_heal())
    }
}
