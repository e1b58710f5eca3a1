//! Makes one name on the target mean the right object: an existing one, one from the holding directory, or a new, empty one.

use super::contents::SEEK_DATA;
use super::files::{Files, catch_damage, object_of, unless};
use super::target::{Diverged, Target, held_name};
use super::tasks::lock;
use anyhow::ensure;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef};
use brickfs_common::name::Name;
use std::sync::Mutex;

const LOCKS: usize = 256;

/// What is known of a name of the new snapshot.
pub enum Origin {
    /// The old snapshot has this object under the same name, with these attributes.
    Kept(Attr),
    /// The old snapshot has it under other names.
    Moved(Attr),
    /// The old snapshot lacks it.
    Created,
    /// There is no old snapshot, or the name is stale. This is what the target has under the name.
    Listed(Option<Attr>),
}

impl Origin {
    /// The object in the old snapshot.
    pub fn old(&self) -> Option<&Attr> {
        match self {
            Origin::Kept(old) | Origin::Moved(old) => Some(old),
            Origin::Created | Origin::Listed(_) => None,
        }
    }

    /// The directory that a new directory is compared with.
    pub fn directory(&self) -> Option<ObjectRef> {
        let listed = if let Origin::Listed(found) = self { found.as_ref() } else { None };
        self.old().or(listed).filter(|attr| attr.kind == Kind::Directory).map(object_of)
    }
}

/// An object on the target.
pub struct Placed {
    /// Its attributes before its contents were changed.
    pub attr: Attr,
    /// Whether this process has just created it.
    pub is_new: bool,
}

impl Placed {
    /// An object that was there before.
    pub fn existing(attr: Attr) -> Placed {
        Placed { attr, is_new: false }
    }
}

/// Whether an object has several names. Its copy is in the holding directory during a cycle, and each name is linked from there.
pub fn is_linked(attr: &Attr) -> bool {
    attr.kind != Kind::Directory && attr.nlink > 1
}

/// A directory on the target and a name in it.
type Place<'a> = (ObjectRef, &'a Name);

/// See the module.
pub struct Placer<'a> {
    source: &'a Files,
    target: &'a Target,
    holding: ObjectRef,
    /// Whether the cycle has an old snapshot, so that only stale names are adopted.
    has_old: bool,
    /// The names of one file take turns to choose its copy. No other lock is taken under these.
    turns: [Mutex<()>; LOCKS],
}

impl<'a> Placer<'a> {
    /// `source` is the new snapshot.
    pub fn new(source: &'a Files, target: &'a Target, has_old: bool) -> anyhow::Result<Placer<'a>> {
        Ok(Placer {
            source,
            target,
            holding: target.holding()?,
            has_old,
            turns: std::array::from_fn(|_| Mutex::default()),
        })
    }

    /// The holding directory.
    pub fn holding(&self) -> ObjectRef {
        self.holding
    }

    /// Gives a copy of `new` this place. An earlier attempt may have done any part of that.
    pub fn place(&self, place: Place<'_>, new: &Attr, origin: &Origin) -> anyhow::Result<Placed> {
        let (files, name) = (&self.target.files, held_name(new.gfid)?);
        let held = (self.holding, &name);
        let placed = match origin {
            Origin::Kept(_) => return self.existing(place, new),
            Origin::Listed(found) => return self.adopt(place, new, found.as_ref()),
            Origin::Moved(_) if is_linked(new) => self.existing(held, new)?,
            Origin::Created if is_linked(new) => self.create(held, new)?,
            Origin::Created => return self.create(place, new),
            Origin::Moved(_) => {
                unless(&[Errno::ENOENT, Errno::EEXIST], files.rename(held, place))?;
                return self.existing(place, new);
            }
        };
        self.link(&placed.attr, place)?;
        Ok(placed)
    }

    fn existing(&self, (parent, name): Place<'_>, new: &Attr) -> anyhow::Result<Placed> {
        let found = self.target.files.lookup(parent, name)?.filter(|attr| attr.kind == new.kind);
        Ok(Placed::existing(found.ok_or(Diverged)?))
    }

    fn link(&self, copy: &Attr, place: Place<'_>) -> anyhow::Result<()> {
        if !self.target.files.link(object_of(copy), place.0, place.1)? {
            ensure!(self.existing(place, copy)?.attr.gfid == copy.gfid, Diverged);
        }
        Ok(())
    }

    fn create(&self, place: Place<'_>, new: &Attr) -> anyhow::Result<Placed> {
        let making = match new.kind {
            Kind::File => Making::File { open: false, exclusive: true, truncate: false },
            Kind::Directory => Making::Directory,
            Kind::Symlink => Making::Symlink(self.source.data(Fop::ReadLink { object: object_of(new) })?),
            kind => Making::Record(kind, new.rdev),
        };
        match unless(&[Errno::EEXIST], self.target.files.make(place.0, place.1, making))? {
            Some(attr) => Ok(Placed { attr, is_new: true }),
            None => self.existing(place, new),
        }
    }

    /// Whether changes of data and attributes can turn the target's object into a copy of `new`.
    fn fits(&self, found: &Attr, new: &Attr) -> anyhow::Result<bool> {
        let text = |files: &Files, attr| files.data(Fop::ReadLink { object: object_of(attr) });
        Ok(match new.kind {
            kind if kind != found.kind => false,
            // The name may be stale because the copy cannot be opened.
            Kind::File if self.has_old => {
                let seek = Fop::Seek { object: object_of(found), offset: 0, whence: SEEK_DATA };
                catch_damage(unless(&[Errno::ENXIO], self.target.files.call(seek)))?.is_ok()
            }
            Kind::File | Kind::Directory => true,
            Kind::Symlink => text(self.source, new)? == text(&self.target.files, found)?,
            _ => found.rdev == new.rdev,
        })
    }

    /// Uses what the target has under the name if it can, and replaces it otherwise.
    fn adopt(&self, place: Place<'_>, new: &Attr, found: Option<&Attr>) -> anyhow::Result<Placed> {
        let fitting = match found {
            Some(found) if self.fits(found, new)? => Some(found),
            _ => None,
        };
        let remove = || found.map_or(Ok(()), |found| self.target.remove(place.0, place.1, found));
        if is_linked(new) {
            // A stale name may still be a link to the copy of another file, which this cycle does not visit.
            let placed = self.hold(new, fitting.filter(|_| !self.has_old))?;
            if found.is_none_or(|found| found.gfid != placed.attr.gfid) {
                remove()?;
                self.link(&placed.attr, place)?;
            }
            return Ok(placed);
        }
        match fitting.filter(|found| !is_linked(found)) {
            Some(found) => Ok(Placed::existing(found.clone())),
            None => remove().and_then(|()| self.create(place, new)),
        }
    }

    /// Chooses the copy of a file with several names. The target's `candidate` can serve only one file of the source.
    fn hold(&self, new: &Attr, candidate: Option<&Attr>) -> anyhow::Result<Placed> {
        let (files, name) = (&self.target.files, held_name(new.gfid)?);
        let _turn = lock(&self.turns[(new.gfid.ino() % LOCKS as u64) as usize]);
        if let Some(held) = files.lookup(self.holding, &name)? {
            return Ok(Placed::existing(held));
        }
        if let Some(found) = candidate
            && files.link(object_of(found), self.holding, &Name::new(format!("taken-{}", found.gfid))?)?
        {
            self.link(found, (self.holding, &name))?;
            return Ok(Placed::existing(found.clone()));
        }
        self.create((self.holding, &name), new)
    }
}
