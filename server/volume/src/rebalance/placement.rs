//! Chooses the set to which an object moves.

use super::mover::{Candidate, Refused};
use super::{Site, overflow};
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::layout::generation::Layout;
use brickfs_common::name::Name;
use brickfs_common::volume_spec;
use brickfs_records::effect::Place;
use brickfs_replication::space::Growth;
use brickfs_set::admission::space::{Capacity, OBJECT_BYTES, can_afford};
use brickfs_set::replication::capacity::can_store;
use brickfs_set::{SetEngine, Stop};
use std::collections::{BTreeMap, BTreeSet};

/// What a name or a packed claim takes in a directory, at most.
const NAME_BYTES: u64 = 512;

/// Whether an object has several names.
pub fn is_linked(attr: &Attr) -> bool {
    attr.kind != Kind::Directory && attr.nlink > 1
}

/// The set on which an object with this name belongs: the name's dentry set. A hard-linked file goes by its gfid instead,
/// so that all its names agree, and it stays put while backups that link to it come and go.
pub fn proper_set(layout: &Layout, attr: &Attr, place: &Place) -> Result<SetId, Stop> {
    let (dir, name) =
        if is_linked(attr) { (attr.gfid, b"links".to_vec()) } else { (place.parent(), place.name.clone()) };
    Ok(layout.dentry_set(&dir, &Name::new(name)?))
}

/// Checks that the source has room for the claims of the names that it owns itself. Some of them are written after the
/// commit, when running out of space would leave the file unusable.
pub fn check_source(engine: &mut SetEngine, what: &Candidate) -> Result<(), Refused> {
    let owned = what.places.iter().filter(|place| engine.transit().check_owner(engine.id(), place).is_ok());
    let parents: Vec<Gfid> = owned.map(Place::parent).collect();
    let new_dirs = BTreeSet::from_iter(&parents).into_iter().filter(|dir| engine.store().has_claims(dir) != Ok(true));
    let (names, dirs) = (parents.len() as u64, new_dirs.count() as u64);
    let growth = Growth { bytes: names * NAME_BYTES + dirs * OBJECT_BYTES, inodes: names + dirs };
    if names == 0 || can_afford(engine, growth)? { Ok(()) } else { Err(Refused::SourceFull) }
}

/// The room that the sets have for one batch.
pub struct Destinations {
    own: Capacity,
    others: BTreeMap<SetId, Capacity>,
    /// The directories for whose copies room has been set aside.
    dirs: BTreeSet<(SetId, Gfid)>,
    min_free_percent: u64,
    is_leaving: bool,
}

impl Destinations {
    pub async fn ask(site: Site<'_>, map: &VolumeMap, is_leaving: bool) -> Result<Destinations, Stop> {
        let mut others = overflow::ask_all(site.volume, None).await;
        let own = others.remove(&site.set).ok_or(Stop::UNAVAILABLE)?;
        // A move to a set that lacks a replica would leave the object with fewer copies than it has.
        others.retain(|set, _| {
            map.sets.get(usize::from(set.0)).is_some_and(|set| set.is_whole()) && !map.is_leaving(*set)
        });
        Ok(Destinations {
            own,
            others,
            dirs: BTreeSet::new(),
            min_free_percent: volume_spec::min_free_percent(&map.options).into(),
            is_leaving,
        })
    }

    /// The free inodes of the source, or of a possible destination that has fewer. Each move takes some for its records.
    pub fn least_free_inodes(&self) -> u64 {
        let open = self.others.values().filter(|it| it.spare_inodes > 0);
        open.map(|it| it.free_inodes).fold(self.own.free_inodes, u64::min)
    }

    /// The proper set takes the object if it keeps `min-free-disk`, or stays emptier than the source. Otherwise a leaving
    /// set sends it to the set with the most room that can store it, and a rebalance leaves it.
    pub fn choose(&mut self, site: Site<'_>, what: &Candidate) -> Result<SetId, Refused> {
        check_source(site.volume.lock().set(site.set)?, what)?;
        let (proper, bytes) = (self.others.get(&what.to).ok_or(Refused::Unavailable)?, what.amount.bytes);
        let is_like_source = |it: &Capacity| it.limits.shared_with(self.own.limits) == self.own.limits;
        let image = match self.others.values().all(is_like_source) {
            true => None,
            false => Some(site.with(|engine, _| Ok(engine.store().image(&what.gfid)?))?),
        };
        let supports = |it: &Capacity| {
            is_like_source(it) || image.iter().all(|image| can_store(it.limits, image, what.places.len()))
        };
        let least =
            if self.is_leaving { self.min_free_percent } else { self.min_free_percent.min(self.own.free_percent()) };
        let parents: BTreeSet<Gfid> = what.places.iter().map(Place::parent).filter(|dir| *dir != Gfid::ROOT).collect();
        let growth = |to: SetId| {
            // The copy of a directory has a handle. On tmpfs, every link takes an inode.
            let dirs = parents.iter().filter(|dir| !self.dirs.contains(&(to, **dir))).count() as u64;
            let names = what.places.len().max(1) as u64;
            Growth { bytes: bytes + names * NAME_BYTES + dirs * OBJECT_BYTES, inodes: names + 2 * dirs }
        };
        let fits = |to: SetId, it: &Capacity| {
            let Growth { bytes, inodes } = growth(to);
            it.spare_inodes >= inodes && (it.spare_bytes >= bytes || it.total_bytes == 0)
        };
        let left_percent =
            if bytes == 0 { proper.inode_percent } else { proper.after(Growth { bytes, inodes: 1 }).free_percent() };
        let to = if supports(proper) && fits(what.to, proper) && left_percent >= least {
            what.to
        } else if self.is_leaving && self.others.values().any(supports) {
            let able = self.others.iter().filter(|(set, it)| supports(it) && fits(**set, it));
            let rank = |(set, it): &(&SetId, &Capacity)| (it.inode_percent >= least, it.spare_bytes, **set == what.to);
            *able.max_by_key(rank).ok_or(Refused::NoSpace)?.0
        } else {
            return Err(if supports(proper) { Refused::NoSpace } else { Refused::Unsupported });
        };
        let taken = growth(to);
        self.others.entry(to).and_modify(|it| *it = it.after(taken));
        self.dirs.extend(parents.into_iter().map(|dir| (to, dir)));
        Ok(to)
    }
}
