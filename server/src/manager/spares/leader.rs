//! Replaces overdue bricks with spares while this node is the Raft leader. Without spares, it sleeps.
//!
//! ```text
//! test the free spares ─▶ observe the bricks ─▶ plan (`spares::plan`) ─▶ take the steps ─▶ store new findings
//! ```
//!
//! Only the downtimes are kept between rounds, so another leader continues from the cluster state.

use crate::manager::health::{Assessment, Purpose, assess};
use crate::manager::{BrickOrder, CommandId, Manager, replace};
use crate::security::audit::Entry;
use anyhow::{Context as _, anyhow};
use brickfs_common::cluster::command::spare::SpareAction;
use brickfs_common::cluster::command::{BrickAt, Command, NewBrick, ReplaceBrick};
use brickfs_common::cluster::state::ClusterState;
use brickfs_common::health::ObservedVolume;
use brickfs_common::ids::{BrickId, VolumeId};
use brickfs_common::spares::downtime::Downtimes;
use brickfs_common::spares::plan::{Situation, SpareDisk, SpareDisks, Step};
use brickfs_common::spares::report::faults;
use brickfs_common::spares::{Findings, Pool, Spare, brick_name};
use brickfs_common::volume_spec::spare_after_ms;
use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, Weak};
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_secs(1);
/// The pause between two rounds, unless a volume's `spare-after` is shorter.
const PAUSE_MAX_MS: u64 = 10_000;
/// Of a longer gap between two observations, only this much counts as downtime: the leader may have been suspended.
const GAP_MAX: Duration = Duration::from_secs(60);

/// Runs until it or the manager is dropped.
pub async fn use_spares(manager: Weak<Manager>) {
    let Some(mut states) = manager.upgrade().map(|manager| manager.node.member.watch()) else { return };
    let mut rounds = Rounds::default();
    loop {
        let state = states.borrow_and_update().clone();
        let Some(pause) = state.as_deref().and_then(pause_of) else {
            rounds = Rounds::default();
            if states.changed().await.is_err() {
                return;
            }
            continue;
        };
        tokio::time::sleep(TICK).await;
        let Some(manager) = manager.upgrade() else { return };
        if !leads(&manager) {
            rounds = Rounds::default();
        } else if rounds.observed_at.is_none_or(|at| at.elapsed() >= pause) {
            let round = move || {
                if let Err(error) = rounds.run(&manager) {
                    tracing::info!("the check of the spares is postponed: {error:#}");
                }
                rounds
            };
            rounds = tokio::task::spawn_blocking(round).await.unwrap_or_default();
        }
    }
}

/// The pause between two rounds, or `None` if there are no spares.
fn pause_of(state: &ClusterState) -> Option<Duration> {
    let limits = state.volumes.values().filter_map(|volume| spare_after_ms(&volume.map.options));
    (!Pool::of(state).spares.is_empty()).then(|| Duration::from_millis(limits.fold(PAUSE_MAX_MS, u64::min)))
}

fn leads(manager: &Manager) -> bool {
    manager.node.member.leader() == Some(manager.node.id) && !manager.node.member.is_retiring()
}

#[derive(Default)]
struct Rounds {
    downtimes: Downtimes,
    observed_at: Option<Instant>,
}

impl Rounds {
    fn run(&mut self, manager: &Manager) -> anyhow::Result<()> {
        let disks = &probe_all(manager)?;
        let Assessment { state, observed, .. } = assess(manager, Purpose::Cluster)?;
        let elapsed = self.observed_at.replace(Instant::now()).map_or(Duration::ZERO, |at| at.elapsed().min(GAP_MAX));
        // To a leader in a minority partition, everything else looks dead.
        let node = manager.node.clone();
        if !manager.block_on(async move { node.read_index().await })? || !leads(manager) {
            return Ok(());
        }
        let (state, volumes, now_ms) = (state.as_ref(), observed.volumes.as_slice(), observed.now_ms);
        let pool = &Pool::of(state);
        self.downtimes.advance(pool, volumes, elapsed.as_millis() as u64, now_ms);
        if pool.free().any(|spare| !disks.contains_key(&spare.id)) {
            // It was added during this round.
            return Ok(());
        }
        let (downtimes, need_reflinks) = (&self.downtimes, &self.need_reflinks(manager, state.applied, volumes)?);
        let (steps, mut findings) = Situation { state, pool, volumes, downtimes, disks, need_reflinks, now_ms }.plan();
        for (old, step) in steps.into_iter().take_while(|_| leads(manager)) {
            if let Err(error) = take_step(manager, state, old, step) {
                findings.obstacles.insert(old.brick, format!("{error:#}"));
            }
        }
        store_findings(manager, findings.limited())
    }

    /// The volumes with an overdue brick that use snapshots, and have no brick without reflinks yet.
    fn need_reflinks(
        &self,
        manager: &Manager,
        applied: u64,
        volumes: &[ObservedVolume],
    ) -> anyhow::Result<BTreeSet<VolumeId>> {
        let mut found = BTreeSet::new();
        for observed in volumes.iter().filter(|observed| !observed.state.snapshots.is_unused()) {
            if !observed.state.bricks().any(|member| self.downtimes.is_overdue(observed, member)) {
                continue;
            }
            // A node with a bad disk could hang in the test.
            let mut nodes = BTreeSet::from_iter(observed.state.members().map(|member| member.node));
            nodes.retain(|node| observed.state.members().all(|it| it.node != *node || observed.outage(it).is_none()));
            let volume = observed.state.map.id;
            let orders = nodes.into_iter().map(|node| (node, BrickOrder::WithoutReflinks { volume, applied }));
            let without: Vec<Vec<BrickId>> =
                manager.give::<Vec<BrickId>>(orders.collect())?.into_iter().flatten().collect();
            if !without.is_empty() && without.iter().all(Vec::is_empty) {
                found.insert(volume);
            }
        }
        Ok(found)
    }
}

fn probe_all(manager: &Manager) -> anyhow::Result<SpareDisks> {
    let (pool, own) = (Pool::of(&*manager.state()?), &manager.node);
    let (asked, away): (Vec<&Spare>, Vec<&Spare>) =
        pool.free().partition(|spare| spare.node == own.id || own.peers.is_reachable(spare.node));
    let orders = asked.iter().map(|spare| {
        let (path, mount_point) = (spare.path.clone(), Some(spare.mount_point.clone()));
        (spare.node, BrickOrder::ProbeSpare { path, force: spare.force, mount_point })
    });
    let mut disks = SpareDisks::new();
    for (spare, answer) in asked.iter().zip(manager.give::<SpareDisk>(orders.collect())?) {
        disks.insert(spare.id, answer.map_err(|error| format!("{error:#}")));
    }
    disks.extend(away.iter().map(|spare| (spare.id, Err("its node cannot be reached".to_owned()))));
    Ok(disks)
}

fn take_step(manager: &Manager, state: &ClusterState, old: BrickAt, step: Step) -> anyhow::Result<()> {
    let map = &state.volume_by_id(old.volume).context("the volume is gone")?.map;
    let place = map.live_sets().find_map(|set| Some((set, set.member(old.brick)?)));
    let (set, member) = place.context("the brick is gone")?;
    let operands = format!("{} {}", map.name, brick_name(member));
    let what = match step {
        Step::Evict(change) => {
            manager.command(rand::random(), Command::ChangeSet(change))?;
            format!("spare: take out of sync {operands}")
        }
        Step::Use(spares) => format!("spare: replace-brick {operands} {}", use_first(manager, old, &spares)?),
        Step::Abandon(reason) => {
            let new = set.incoming.as_ref().context("the replacement has ended")?.member.brick;
            manager.command(rand::random(), Command::Spare(SpareAction::Abandon { old, new, reason }))?;
            format!("spare: replace-brick {operands} --stop")
        }
    };
    record(manager, what, "ok".to_owned());
    Ok(())
}

/// Begins a replacement, and returns the name of its spare. The replicas are not compared first, because no in-sync
/// brick is given up.
fn use_first(manager: &Manager, old: BrickAt, spares: &[Spare]) -> anyhow::Result<String> {
    let _creating = manager.creating.lock().unwrap_or_else(PoisonError::into_inner);
    let (pool, mut failure) = (Pool::of(&*manager.state()?), anyhow!("other sets have taken the spares that fit"));
    for spare in spares.iter().filter(|spare| pool.free().any(|free| free.id == spare.id)) {
        let (id, state): (CommandId, Arc<ClusterState>) = (rand::random(), manager.state()?);
        let new = NewBrick { brick: BrickId(id), node: spare.node, path: spare.path.clone(), weight: 1 };
        let replacement = ReplaceBrick { old, new };
        let command = Command::Spare(SpareAction::Use(replacement.clone()));
        let begun = replace::try_out(&state, &command)
            .and_then(|_| replace::make_and_commit(manager, &state, (id, command), replacement, spare.force));
        match begun {
            Ok(()) => return Ok(spare.name(&state)),
            Err(error) => failure = error.context(format!("cannot use {}", spare.name(&state))),
        }
    }
    Err(failure)
}

/// Stores and logs only changes, so that a lasting fault fills neither Raft's log nor the audit log.
fn store_findings(manager: &Manager, findings: Findings) -> anyhow::Result<()> {
    let state = manager.state()?;
    if Pool::of(&state).findings == findings || !leads(manager) {
        return Ok(());
    }
    manager.command(rand::random(), Command::Spare(SpareAction::Note(findings)))?;
    let known = faults(&state);
    for (_, fault) in faults(&*manager.state()?).into_iter().filter(|fault| !known.contains(fault)) {
        record(manager, format!("spare: {}", fault.cause.name()), fault.message);
    }
    Ok(())
}

fn record(manager: &Manager, what: String, result: String) {
    tracing::warn!("{what}: {result}");
    let (who, from) = ("brickd".to_owned(), "local".to_owned());
    manager.node.audit.record(Entry { who, role: "local", from, what, result });
}
