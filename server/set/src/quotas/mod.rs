//! A set's part in directory quotas (`docs/internals/quotas.md`).
//!
//! | module | job |
//! |---|---|
//! | `limits` | the rule that refuses growth beyond a limit |
//! | `allowance` | how much the set may add to one quota before it has to ask the other sets |
//! | `tags` | the rule that keeps renames within a quota, and the steps that give objects their project |
//! | `freeing` | deleted files that are about to stop counting |
//! | `listings` | the directories that are being tagged |
//! | `lost` | the quotas whose directories are gone |
//! | `outside_names` | files that have hard links outside their quota |
//! | `replaced` | files that no longer count, although the brick still keeps them |

mod allowance;
pub mod freeing;
pub mod limits;
pub mod listings;
pub mod lost;
pub mod outside_names;
pub mod replaced;
pub mod tags;

use crate::SetEngine;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::Gfid;
use brickfs_common::membership::left::LeftReason;
use brickfs_common::quota::{Project, Quotas};
use std::collections::HashMap;
use std::sync::Arc;

/// The quotas as this node knows them, and the state of the two rules.
#[derive(Default)]
pub(super) struct QuotaState {
    table: Arc<Quotas>,
    /// The quotas that are in force, by directory.
    roots: HashMap<Gfid, Project>,
    /// The number of sets that share the quotas.
    sets: usize,
    has_stripes: bool,
    limits: limits::State,
    queue: tags::Queue,
    listings: listings::Listings,
    watch: lost::Watch,
    suspects: outside_names::Suspects,
    replaced: replaced::Replaced,
    freeing: freeing::Freeing,
}

/// Gives a set the quotas of its volume.
pub fn configure(set: &mut SetEngine, table: &Arc<Quotas>, map: &VolumeMap) {
    set.store.count_usage(!table.all.is_empty());
    let left = set.replaceable_brick().and_then(|own| map.sets.get(usize::from(set.id.0))?.left.get(&own.0));
    set.store.measure_heals(left.is_some_and(|left| matches!(left.reason, LeftReason::Lost | LeftReason::Slow)));
    let state = &mut set.quotas;
    (state.sets, state.has_stripes) = (map.sets_in_use().count(), map.stripes.is_some());
    if !Arc::ptr_eq(&state.table, table) {
        let in_force = table.all.iter().filter(|(_, quota)| quota.is_in_force());
        state.roots = in_force.map(|(project, quota)| (quota.root, *project)).collect();
        state.table = table.clone();
        state.limits.retain(table);
        state.listings.clear();
    }
}
