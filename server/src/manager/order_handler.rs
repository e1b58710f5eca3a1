//! Carries out the orders that this node gets from other nodes or from itself.

use crate::manager::brick_orders::{ActivityOrder, BrickOrder};
use crate::manager::resize::add::make_added;
use crate::manager::resize::checks::disks_here;
use crate::manager::scrub::commands::{accept_here, accept_unverified_here, list_here};
use crate::manager::snapshots::space;
use crate::manager::{
    Manager, adoption, client_paths, create, figures, health, inspection, name_check, replace, replicas, spares,
};
use brickfs_cluster::state::ClusterState;
use brickfs_common::activity::MOUNTS_MAX;
use brickfs_records::findings;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

impl Manager {
    /// Carries out an order, on a thread that may block. Answers the JSON of its result.
    #[allow(clippy::too_many_lines)] // one short arm for each order
    pub fn carry_out(&self, order: BrickOrder) -> anyhow::Result<Vec<u8>> {
        Ok(match order {
            BrickOrder::Check { volume, force, bricks, applied } => {
                let state = self.state_of(applied)?;
                serde_json::to_vec(&create::check_here(&state, self.node.id, &volume, force, bricks)?)?
            }
            BrickOrder::Make { id, create, made_ms } => {
                create::make_here(&self.records, &*self.state()?, self.node.id, (&id, &create, made_ms))?;
                serde_json::to_vec(&())?
            }
            BrickOrder::MakeOne { id, replace, force, made_ms, applied } => {
                let state = self.state_of(applied)?;
                replace::make_one(&self.records, &state, self.node.id, (id, &replace, made_ms), force)?;
                serde_json::to_vec(&())?
            }
            BrickOrder::MakeReady { at, force, made_ms, applied } => {
                replace::make_ready(&self.records, &*self.state_of(applied)?, &at, made_ms, force)?;
                serde_json::to_vec(&())?
            }
            BrickOrder::MakeAdded(make) => {
                make_added(&self.records, &*self.state_of(make.applied)?, self.node.id, &make)?;
                serde_json::to_vec(&())?
            }
            BrickOrder::Disks { volume, applied } => {
                serde_json::to_vec(&disks_here(&*self.state_of(applied)?, self.node.id, volume))?
            }
            BrickOrder::CheckComplete { volume, bricks, applied } => {
                replicas::check_complete_here(self, &*self.state_of(applied)?, volume, &bricks)?;
                serde_json::to_vec(&())?
            }
            BrickOrder::Announce(announcement) => {
                let node = self.node.clone();
                self.block_on(async move { node.take_announcement(announcement) })??;
                serde_json::to_vec(&self.node.announcement())?
            }
            BrickOrder::Inspect {} => serde_json::to_vec(&inspection::inspect_here(self)?)?,
            BrickOrder::ClusterState {} => serde_json::to_vec(&*self.state()?)?,
            BrickOrder::End { volume, is_done } => {
                let is_there = self.state()?.volume_by_id(volume).is_some();
                create::end_create(&self.records, volume, is_done || is_there)?;
                serde_json::to_vec(&())?
            }
            BrickOrder::Campaign { term } => {
                let member = self.node.member.clone();
                serde_json::to_vec(&self.block_on(async move { member.take_over(term).await })?)?
            }
            BrickOrder::StoreFinding { volume, set, finding } => {
                findings::store(self.bricks.host().notes_dir(), volume, set, &finding)?;
                serde_json::to_vec(&())?
            }
            BrickOrder::ClearReports { volume, set, age_ms } => {
                self.bricks.host().clear_reports(volume, set, Duration::from_millis(age_ms))?;
                serde_json::to_vec(&())?
            }
            BrickOrder::EndReplacements { path } => serde_json::to_vec(&replace::end_interrupted_here(self, &path)?)?,
            BrickOrder::NameCheck(order) => {
                serde_json::to_vec(&name_check::replicas::answer(&self.bricks.host(), &order)?)?
            }
            BrickOrder::ListDamage(file) => serde_json::to_vec(&list_here(self, &file)?)?,
            BrickOrder::AcceptDamage(file) => serde_json::to_vec(&accept_here(self, &file)?)?,
            BrickOrder::AcceptUnverified(file) => serde_json::to_vec(&accept_unverified_here(self, &file)?)?,
            BrickOrder::HeldSpace { volume, applied } => {
                serde_json::to_vec(&space::held_here(self, self.state_of(applied)?.volume_by_id(volume)))?
            }
            BrickOrder::WithoutReflinks { volume, applied } => serde_json::to_vec(&space::without_reflinks_here(
                self.node.id,
                self.state_of(applied)?.volume_by_id(volume),
            ))?,
            BrickOrder::IncompleteImages {} => serde_json::to_vec(&self.bricks.host().images().damage.incomplete())?,
            BrickOrder::Adopt { order, applied } => {
                serde_json::to_vec(&adoption::begin_here(self, &*self.state_of(applied)?, order)?)?
            }
            BrickOrder::AdoptJob { job } => serde_json::to_vec(&adoption::poll_here(self, job)?)?,
            BrickOrder::ProbeSpare { path, force, mount_point } => {
                serde_json::to_vec(&spares::probe::run(self, path, force, mount_point)?)?
            }
            BrickOrder::ProbeFormer(member) => serde_json::to_vec(&spares::probe::run_for_former(self, member)?)?,
            BrickOrder::Activity(order) => answer_activity(self, order)?,
            BrickOrder::Contacts { volume } => serde_json::to_vec(&client_paths::contacts_here(&self.bricks, volume))?,
            BrickOrder::Settle { volume, applied } => {
                let state = self.state_of(applied)?;
                anyhow::ensure!(state.applied >= applied, "it lags behind the cluster; see 'brickctl cluster status'");
                serde_json::to_vec(&self.bricks.follow_for(&state, volume))?
            }
            BrickOrder::StoreChecksums { volume, applied } => {
                self.bricks.follow_for(&*self.state_of(applied)?, volume);
                serde_json::to_vec(&self.bricks.host().store_checksums(volume))?
            }
            BrickOrder::TestDisks { volume } => {
                serde_json::to_vec(&self.bricks.host().test_disks(volume, super::stopping::DISK_TEST_TIMEOUT)?)?
            }
            BrickOrder::Status { volume, applied } => {
                self.bricks.follow_for(&*self.state_of(applied)?, volume);
                serde_json::to_vec(&health::bricks_here(self, &*self.state()?, volume))?
            }
        })
    }

    /// The state, once so many commands have made it; after a while the one there is.
    fn state_of(&self, applied: u64) -> anyhow::Result<Arc<ClusterState>> {
        let mut watched = self.node.member.watch();
        self.block_on(async move {
            let has_it = watched.wait_for(|state| state.as_ref().is_some_and(|state| state.applied >= applied));
            drop(timeout(FOLLOW_TIMEOUT, has_it).await);
        })?;
        Ok(self.state()?)
    }
}

/// Carries out an order, on a thread that may block. Answers the JSON of its result.
fn answer_activity(manager: &Manager, order: ActivityOrder) -> anyhow::Result<Vec<u8>> {
    let (host, state) = (manager.bricks.host(), manager.state()?);
    Ok(match order {
        ActivityOrder::Report { volume, view } => serde_json::to_vec(&host.report(volume, &state, view)?)?,
        ActivityOrder::Paths { volume, files } => serde_json::to_vec(&host.paths(volume, files)?)?,
        ActivityOrder::Evict { volume, mount } => {
            host.begin_eviction(volume, mount)?;
            host.await_eviction(volume, mount)?;
            serde_json::to_vec(&())?
        }
        ActivityOrder::Releases {} => {
            let activities = state.volumes.values().filter_map(|volume| host.activity(volume.map.id));
            let releases = activities.flat_map(|activity| activity.releases());
            serde_json::to_vec(&releases.take(4 * MOUNTS_MAX).collect::<Vec<_>>())?
        }
        ActivityOrder::Drain { volume, reports } => serde_json::to_vec(&host.drain_mounts(volume, reports)?)?,
        ActivityOrder::Figures { for_page } => serde_json::to_vec(&figures::volume_figures(manager, for_page))?,
    })
}

/// How long a status waits for a node's state to be as new as the asking one's.
pub(super) const FOLLOW_TIMEOUT: Duration = Duration::from_secs(5);
