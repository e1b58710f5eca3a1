//! Finds the paths that the report of a comparison shows beside its differences.

use super::Comparing;
use crate::manager::heal::precheck::PATH_PATIENCE;
use brickfs_cluster::heal_report::Difference;
use brickfs_common::stripes::with_piece;
use brickfs_replication::key::Key;
use std::time::Instant;

impl Comparing {
    /// Finds the paths of the differences. A part of a striped file gets the path of its file, which any set may hold.
    pub(super) fn find_paths(&mut self) {
        let Ok(state) = self.asker.state() else { return };
        let Some(map) = state.volume_by_id(self.volume).map(|volume| &volume.map) else { return };
        let (begun, job, is_precheck) = (Instant::now(), self.job.clone(), self.change.is_some());
        let goes_on = || {
            let is_wanted = job.note(|now| now.doing = Some("searching for paths".to_owned())).is_ok();
            is_wanted && (!is_precheck || begun.elapsed() < PATH_PATIENCE)
        };
        let others = map.live_sets().map(|set| set.id).filter(|set| *set != self.set);
        for set in std::iter::once(self.set).chain(others) {
            let Ok(now) = self.asker.set_now(self.volume, set) else { continue };
            let backups = now.set.in_sync.iter().copied().filter(|brick| *brick != now.set.primary);
            for brick in std::iter::once(now.set.primary).chain(backups) {
                let missing = self.report.differences.iter_mut().zip(&self.keys).filter(|(it, _)| it.path.is_none());
                let wanted = missing.filter_map(|(it, key)| match map.is_part(it.gfid) {
                    true => Some((Key::Object { gfid: with_piece(it.gfid, 0) }, it)),
                    false => (set == self.set).then(|| (key.clone(), it)),
                });
                let (keys, differences): (Vec<Key>, Vec<&mut Difference>) = wanted.unzip();
                if keys.is_empty() {
                    return;
                }
                differences
                    .into_iter()
                    .zip(self.asker.paths(&now, brick, keys, &goes_on))
                    .for_each(|(it, path)| it.path = path);
            }
        }
    }
}
