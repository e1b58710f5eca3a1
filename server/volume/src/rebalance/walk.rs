//! Joins the brick's walker to a set that is led here. Objects and names are listed and read ahead without the shard's lock,
//! and then looked up under it one at a time. Their order is the same on all replicas.

use super::Site;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::cluster::elastic::{Amount, LISTED_TEXT_MAX_BYTES};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::Place;
use brickfs_records::meta::Meta;
use brickfs_set::Stop;
use brickfs_store::BrickStore;
use brickfs_store::limit::Limit;
use brickfs_store::walker::{self, Area, Names, SortedNames, Walker};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The objects or names that one turn reads.
pub const AT_ONCE: Limit<usize> = Limit { real: 32, small: 4 };
/// Most directories that a path is shown with.
const SHOWN_DEPTH_MAX: usize = 64;

/// Where a walk goes on.
#[derive(Clone, Serialize, Deserialize)]
pub struct Position {
    /// This object, or the next one if it is gone. `None` at the end.
    gfid: Option<Gfid>,
    /// The last name in it that has been dealt with.
    pub after: Vec<u8>,
}

impl Position {
    pub fn at(gfid: Gfid) -> Position {
        Position { gfid: Some(gfid), after: Vec::new() }
    }
}

impl Default for Position {
    fn default() -> Position {
        Position::at(Walker::START)
    }
}

/// A name, with its object's attributes or the reason why they cannot be read.
pub struct Found {
    pub place: Place,
    pub attr: Result<Attr, Stop>,
}

/// A directory and some of its names.
type Listed = (Gfid, Vec<Vec<u8>>);
/// A name with the record of its object.
type Native = (Place, Result<Meta, Stop>);

/// A walk over some areas of a set's brick. A name that exists throughout is seen once.
pub struct Walk {
    areas: &'static [Area],
    start: Position,
    walker: Option<Walker>,
    objects: VecDeque<walker::Found>,
    /// The listing of the first object.
    names: Option<SortedNames>,
}

impl Walk {
    pub fn new(areas: &'static [Area], start: Position) -> Walk {
        Walk { areas, start, walker: None, objects: VecDeque::new(), names: None }
    }

    fn gfid(&self) -> Option<Gfid> {
        let next = self.walker.as_ref().map_or(self.start.gfid, Walker::position);
        self.objects.front().map(|object| object.gfid).or(next)
    }

    pub fn position(&self) -> Position {
        let resumed = if self.gfid() == self.start.gfid { &self.start.after[..] } else { &[] };
        Position { gfid: self.gfid(), after: self.names.as_ref().map_or(resumed, SortedNames::position).to_vec() }
    }

    pub fn is_over(&self) -> bool {
        self.gfid().is_none()
    }

    /// The share of all gfids that the walk has passed.
    pub fn progress(&self) -> f64 {
        self.gfid().map_or(1.0, |gfid| u128::from_be_bytes(gfid.0) as f64 / u128::MAX as f64)
    }

    /// The object at which the walk stands until `advance`. `None` at the end, and if this turn has not found it yet.
    pub fn object(&mut self, site: Site<'_>) -> Result<Option<(Gfid, Area)>, Stop> {
        if let Some(from) = self.gfid().filter(|_| self.objects.is_empty()) {
            let walker = match &mut self.walker {
                Some(walker) => walker,
                none => none.insert(site.with(|engine, _| Ok(Walker::new(engine.disk().path(), self.areas, from)))?),
            };
            let objects = reported(site, walker.step(AT_ONCE.get()))?;
            walker.warm(&objects);
            self.objects = objects.into();
        }
        Ok(self.objects.front().map(|object| (object.gfid, object.area)))
    }

    pub fn advance(&mut self) {
        self.objects.pop_front();
        self.names = None;
    }

    /// The next physical names or, in `Area::Claims`, claimed names, if this turn finds any. It advances by itself.
    pub fn names(&mut self, site: Site<'_>) -> Result<Option<Listed>, Stop> {
        let Some((dir, area)) = self.object(site)? else { return Ok(None) };
        let after = self.position().after;
        let listing = match &mut self.names {
            Some(listing) => listing,
            none if area == Area::Claims => none.insert(
                site.with(|engine, _| Ok(Names::new(dir, None).with_claims(engine.disk().path())))?.sorted(after),
            ),
            none => none.insert(list(site, dir, after)?),
        };
        let names = reported(site, listing.step(AT_ONCE.get()))?;
        if names.is_none() {
            self.advance();
        }
        Ok(names.map(|names| (dir, names)))
    }

    /// Reads ahead what the last names lead to.
    pub fn warm(&self, names: &[Vec<u8>]) {
        self.names.iter().for_each(|listing| listing.warm(names));
    }

    /// Those of the last names that are homed on the set. It fails only if the set is no longer led here.
    pub fn natives(&self, site: Site<'_>, dir: Gfid, names: Vec<Vec<u8>>) -> Result<Vec<Native>, Stop> {
        self.warm(&names);
        let mut natives = Vec::new();
        for name in names {
            let meta = site.with(|engine, _| Ok(engine.native(&dir, &name).transpose()))?;
            natives.extend(meta.map(|meta| (Place { parent: dir.0, name }, meta)));
        }
        Ok(natives)
    }

    /// The same with their attributes.
    pub fn look(&self, site: Site<'_>, dir: Gfid, names: Vec<Vec<u8>>) -> Result<Vec<Found>, Stop> {
        let natives = self.natives(site, dir, names)?;
        let files = natives.iter().flat_map(|(_, meta)| meta).filter(|meta| meta.kind != Kind::Directory);
        let handles = Vec::from_iter(files.map(|meta| walker::Found { gfid: meta.gfid, area: Area::Files }));
        self.walker.iter().for_each(|walker| walker.warm(&handles));
        let mut found = Vec::new();
        for (place, meta) in natives {
            let attr = site.with(|engine, _| {
                Ok(match meta.and_then(|meta| Ok(engine.store().attr(&meta.gfid)?)) {
                    Ok(attr) => Some(Ok(attr)),
                    // It may have been removed or replaced since its lookup.
                    Err(_) => {
                        engine.native(&dir, &place.name).transpose().map(|meta| Ok(engine.store().attr(&meta?.gfid)?))
                    }
                })
            })?;
            found.extend(attr.map(|attr| Found { place, attr }));
        }
        Ok(found)
    }

    /// The next names that are homed on the set, perhaps none.
    pub fn homed(&mut self, site: Site<'_>) -> Result<Vec<Found>, Stop> {
        self.names(site)?.map_or(Ok(Vec::new()), |(dir, names)| self.look(site, dir, names))
    }
}

/// Lets the brick report the error of a listing, which has run without its store.
fn reported<T>(site: Site<'_>, listed: Result<T, Errno>) -> Result<T, Stop> {
    listed.or_else(|error| {
        site.with(|engine, _| {
            engine.store().note_listing_error(error);
            Err(error.into())
        })
    })
}

/// The physical names of a directory that follow `after`; none if the directory is not here.
pub fn list(site: Site<'_>, dir: Gfid, after: Vec<u8>) -> Result<SortedNames, Stop> {
    site.with(|engine, _| {
        let open = if engine.store().has_dir(&dir)? { engine.store().dir_to_list(&dir)? } else { None };
        Ok(Names::new(dir, open).sorted(after))
    })
}

/// One object with the bytes that it takes. Sparse files count by their data.
pub fn amount_of(attr: &Attr) -> Amount {
    Amount { files: 1, bytes: if attr.kind == Kind::File { attr.blocks.saturating_mul(512) } else { 0 } }
}

/// The path of a name in the volume, for people. A directory that this brick cannot name is shown by its gfid.
pub fn path_of(store: &dyn BrickStore, place: &Place) -> String {
    let (mut parts, mut at) = (vec![printable(&place.name)], place.parent());
    while at != Gfid::ROOT {
        let Some((parent, name)) = store.dir_place(&at).ok().flatten().filter(|_| parts.len() < SHOWN_DEPTH_MAX) else {
            parts.push(format!("<{at}>"));
            break;
        };
        parts.push(printable(&name));
        at = parent;
    }
    let path: String = parts.iter().rev().flat_map(|part| ["/", part]).collect();
    match (path.len().saturating_sub(LISTED_TEXT_MAX_BYTES)..path.len()).find(|at| path.is_char_boundary(*at)) {
        Some(start) if start > 0 => format!("...{}", &path[start..]),
        _ => path,
    }
}

/// A name with its control characters escaped, so that it cannot add a line or steer a terminal.
fn printable(name: &[u8]) -> String {
    let escape = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    String::from_utf8_lossy(name).chars().map(escape).collect()
}
