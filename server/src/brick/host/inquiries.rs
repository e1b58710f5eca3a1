//! The questions that the operator's commands put to all sets of a started volume. They can be asked on
//! any node, block until the answers are in, and change nothing. An error names the set that did not answer.

use crate::brick::host::Host;
use brickfs_common::cluster::elastic::{SetFacts, Skipped, Survey};
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_common::layout::generation::Layout;
use brickfs_common::name::Name;
use brickfs_common::quota::report::QuotaReport;
use brickfs_common::quota::{Project, Quotas};
use brickfs_common::stripes::Location;
use brickfs_set::Stop;
use brickfs_volume::Volume;
use brickfs_volume::quotas::surveys;
use brickfs_volume::rebalance::inquiry;
use brickfs_volume::rebalance::inquiry::Answered;
use brickfs_volume::stripes;
use futures::executor::block_on;
use std::collections::{BTreeMap, BTreeSet};

impl Host {
    fn started(&self, id: VolumeId) -> Answered<Volume> {
        self.responding_volume(id).map_err(|errno| (SetId(0), errno))
    }

    /// The space and the mounts of every set.
    pub fn set_facts(&self, id: VolumeId) -> Answered<BTreeMap<SetId, SetFacts>> {
        block_on(inquiry::facts(&self.started(id)?))
    }

    /// What every set would move under a layout: all that it has if it is `leaving`, and nothing if others are.
    pub fn survey(
        &self,
        id: VolumeId,
        layout: &Layout,
        leaving: &BTreeSet<SetId>,
    ) -> Answered<BTreeMap<SetId, Survey>> {
        block_on(inquiry::survey(&self.started(id)?, layout, leaving))
    }

    /// One line for each missing part and each part without a file.
    pub fn stripe_faults(&self, id: VolumeId) -> Result<Vec<String>, Stop> {
        Ok(block_on(stripes::inquiry::check(&self.responding_volume(id)?)))
    }

    /// Where the object at a path is stored.
    pub fn locate(&self, id: VolumeId, names: &[Name]) -> Result<Location, Stop> {
        block_on(stripes::inquiry::locate(&self.responding_volume(id)?, names))
    }

    /// The directory at a path, with its project.
    pub fn find_quota_directory(&self, id: VolumeId, names: Vec<Name>) -> Result<(ObjectRef, Project), Stop> {
        block_on(surveys::find_directory(&self.responding_volume(id)?, &names))
    }

    /// See `surveys::report`.
    pub fn quota_report(&self, id: VolumeId, quotas: Quotas, finds_paths: bool) -> Result<QuotaReport, Stop> {
        let shard = self.served(id).map(|served| served.any_shard().clone()).ok_or(Stop::UNAVAILABLE)?;
        // It needs the worker's timers.
        let report = shard.run(|volume| async move { surveys::report(&volume, &quotas, finds_paths).await });
        block_on(shard.health.unless_stalled(report)).flatten().ok_or(Stop::UNAVAILABLE)
    }

    /// How many names the other sets know to lead to the `lost` ones, and the first of them.
    pub fn names_on(&self, id: VolumeId, lost: &BTreeSet<SetId>) -> Answered<(u64, Vec<Skipped>)> {
        block_on(inquiry::names_on(&self.started(id)?, lost))
    }
}
