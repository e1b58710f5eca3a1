//! Keeps the reports of damage on bricks without replicas across an automatic reopening.
//!
//! An open brick has them in memory, and an operator acknowledges them by stopping the volume. Nothing heals such a brick, so
//! a reopening that dropped them would turn a damaged volume healthy before anybody has looked.

use brickfs_common::errno::Errno;
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_set::SetEngine;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// At most one report for each closed brick of a started volume.
#[derive(Default)]
pub struct Reports(Mutex<BTreeMap<(VolumeId, SetId), Report>>);

struct Report {
    damage: Vec<String>,
    read_error: Option<Errno>,
}

impl Reports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(VolumeId, SetId), Report>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Call it before a brick is closed.
    pub(crate) fn keep(&self, volume: VolumeId, engine: &SetEngine) {
        if engine.replaceable_brick().is_none() {
            // A file system that has shut down fails all reads, which says nothing about its files.
            let read_error = engine.read_error().first().filter(|_| !engine.has_failed());
            self.lock().insert((volume, engine.id()), Report { damage: engine.disk().damage().to_vec(), read_error });
        }
    }

    /// Call it when a brick has been opened.
    pub(crate) fn restore(&self, volume: VolumeId, engine: &mut SetEngine) {
        let Some(report) = self.lock().remove(&(volume, engine.id())) else { return };
        report.damage.into_iter().for_each(|line| engine.store().report_damage(line));
        report.read_error.into_iter().for_each(|error| engine.read_error().note(error));
    }

    pub(crate) fn forget(&self, volume: VolumeId) {
        self.lock().retain(|(of, _), _| *of != volume);
    }
}
