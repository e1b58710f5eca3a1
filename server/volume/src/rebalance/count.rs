//! Counts what a set has to move, so that the progress of a run starts with its total.

use super::inquiry::{Fate, Shares, fate_of};
use super::walk::{Position, Walk, amount_of};
use super::{Site, moves_parts, parts};
use brickfs_common::cluster::elastic::Amount;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_set::Stop;
use brickfs_store::walker::Area;
use serde::{Deserialize, Serialize};

/// What has been counted so far.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Sums {
    has_all_names: bool,
    stored: Shares,
    moving: Shares,
    /// The misplaced parts of striped files once these move, and before that all of them.
    parts: Amount,
}

/// A count that is under way.
pub struct Count {
    sums: Sums,
    walk: Walk,
}

impl Count {
    pub fn new(sums: Sums, from: Position) -> Count {
        Count { walk: Walk::new(if sums.has_all_names { &[Area::Orphans] } else { &[Area::Dirs] }, from), sums }
    }

    pub fn position(&self) -> (Sums, Position) {
        (self.sums.clone(), self.walk.position())
    }

    /// Looks at a few names or at one part, and returns how many.
    pub async fn step(&mut self, site: Site<'_>, map: &VolumeMap) -> Result<usize, Stop> {
        if self.sums.has_all_names {
            return self.count_part(site, map).await;
        }
        let found = self.walk.homed(site)?;
        for (place, attr) in found.iter().filter_map(|found| Some((&found.place, found.attr.as_ref().ok()?))) {
            self.sums.stored.add(attr);
            if let Fate::MovesTo(_) = fate_of(site, &map.layout, map.is_leaving(site.set), (place, attr))? {
                self.sums.moving.add(attr);
            }
        }
        if self.walk.is_over() && map.stripes.is_some() {
            *self = Count::new(Sums { has_all_names: true, ..self.sums.clone() }, Position::default());
        }
        Ok(found.len())
    }

    async fn count_part(&mut self, site: Site<'_>, map: &VolumeMap) -> Result<usize, Stop> {
        let Some((gfid, _)) = self.walk.object(site)? else { return Ok(0) };
        // A part whose file cannot be found now counts too.
        let stays =
            async || parts::destination(site, map, gfid).await.is_ok_and(|to| to.is_none_or(|to| to == site.set));
        if map.is_part(gfid) && !(moves_parts(map) && stays().await) {
            let attr = site.with(|engine, _| Ok(engine.store().attr(&gfid)))?;
            self.sums.parts += Amount { files: 1, bytes: attr.map_or(0, |attr| amount_of(&attr).bytes) };
        }
        self.walk.advance();
        Ok(1)
    }

    /// At the end: everything that is to move, and the estimated share of it that are parts for the next step.
    pub fn result(&self, site: Site<'_>, map: &VolumeMap) -> Option<(Amount, Amount)> {
        let Sums { stored, moving, parts, .. } = self.walk.is_over().then_some(&self.sums)?;
        let mut all = moving.amount();
        let parts = match moves_parts(map) || map.is_leaving(site.set) {
            true => *parts,
            false => parts::share_of(*parts, all.files, stored.amount().files),
        };
        all += parts;
        Some((all, if moves_parts(map) { Amount::default() } else { parts }))
    }
}
