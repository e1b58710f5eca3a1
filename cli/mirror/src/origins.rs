//! Decides what the copy of a name is built from, in a cycle that has an old snapshot. That snapshot tells what the target has,
//! except around stale names, which the first pass has left alone. There the target itself is asked.

use super::files::{Files, catch_damage, object_of};
use super::gaps::{Aspect, Gap, Gaps, NONE};
use super::listing::Entry;
use super::place::{Origin, is_linked};
use super::target::held_name;
use brickfs_common::attr::Attr;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;

/// See the module.
pub struct Origins<'a> {
    /// The old snapshot.
    pub old: &'a Files,
    /// The target.
    pub target: &'a Files,
    /// Its holding directory.
    pub holding: ObjectRef,
    /// What is stale.
    pub gaps: &'a Gaps<'a>,
}

impl Origins<'_> {
    /// The origin of `new`, the object of an entry in a directory of the source. `copy` finds that directory on the target.
    pub fn find(
        &self,
        directory: Gfid,
        entry: &Entry,
        new: &Attr,
        copy: impl FnOnce() -> anyhow::Result<ObjectRef>,
    ) -> anyhow::Result<Origin> {
        let mut moved = None;
        if !entry.is_before_damaged && !self.gaps.is_stale(&Gap::entry(directory, entry.cookie)) {
            if let Some(old) = entry.before.as_ref().filter(|old| old.gfid == new.gfid) {
                return Ok(Origin::Kept(old.clone()));
            }
            match catch_damage(self.old.find(object_of(new)))? {
                Ok(None) if !self.gaps.is_stale(&Gap(Aspect::Names, directory, NONE)) => return Ok(Origin::Created),
                Ok(Some(old)) if !self.gaps.has_stale_names() => return Ok(Origin::Moved(old)),
                found => moved = found.ok().flatten(),
            }
        }
        let parent = copy()?;
        let found = match catch_damage(self.target.lookup(parent, &entry.name))? {
            Ok(found) => found,
            Err(_) => self.target.unlink(parent, &entry.name).map(|()| None)?,
        };
        // The held copy of a file with several names may be an empty one that another name has created.
        match moved.filter(|_| found.is_none() && !is_linked(new)) {
            Some(old) if self.target.lookup(self.holding, &held_name(new.gfid)?)?.is_some() => Ok(Origin::Moved(old)),
            _ => Ok(Origin::Listed(found)),
        }
    }
}
