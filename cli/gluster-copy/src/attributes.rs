//! Compares and copies an object's owner, mode, extended attributes and modification time.

use crate::node::{Fault, Node, Stat};
use crate::shards;
use crate::xattrs::{self, Xattrs};
use rustix::fs::{self, AtFlags, CWD, FileType, Mode, Timespec, Timestamps, UTIME_OMIT, XattrFlags};

pub struct Attributes {
    stat: Stat,
    xattrs: Xattrs,
}

impl Attributes {
    pub fn of(node: &Node) -> Result<Attributes, Fault> {
        let names = xattrs::names(node)?;
        shards::check_whole(node, &names)?;
        Ok(Attributes { stat: *node.stat(), xattrs: xattrs::values(node, names)? })
    }

    /// The names of the attributes in which `target` differs.
    pub fn differences(&self, target: &Node) -> Result<Vec<&'static str>, Fault> {
        let found = Attributes::of(target)?;
        let all = [
            ("owners", self.stat.owner != found.stat.owner),
            ("modes", self.has_mode() && self.stat.permissions != found.stat.permissions),
            ("times", self.stat.modified != found.stat.modified),
            ("extended attributes or ACLs", self.xattrs != found.xattrs),
        ];
        Ok(all.into_iter().filter_map(|(name, differs)| differs.then_some(name)).collect())
    }

    /// Gives these attributes to `target`. `is_written` says that its entries or contents have changed since it was opened,
    /// which changes its time and can clear its setuid bit. Returns whether anything was set.
    ///
    /// The order matters: a new owner clears capabilities and the setuid bit, and an ACL changes the mode.
    pub fn apply(&self, target: &Node, is_written: bool) -> Result<bool, Fault> {
        let (path, found) = (target.path(), target.stat());
        let mut is_changed = false;
        if self.stat.owner != found.owner {
            let (user, group) = self.stat.owner;
            target.check("set the owner of", std::os::unix::fs::chown(&path, Some(user), Some(group)))?;
            is_changed = true;
        }
        let present = xattrs::values(target, xattrs::names(target)?)?;
        for name in present.keys().filter(|name| !self.xattrs.contains_key(*name)) {
            target.check(&format!("remove {} from", name.escape_ascii()), fs::removexattr(&path, &name[..]))?;
            is_changed = true;
        }
        for (name, value) in self.xattrs.iter().filter(|(name, value)| present.get(*name) != Some(value)) {
            let result = fs::setxattr(&path, &name[..], value, XattrFlags::empty());
            target.check(&format!("set {} on", name.escape_ascii()), result)?;
            is_changed = true;
        }
        if self.has_mode() && (is_changed || is_written || self.stat.permissions != found.permissions) {
            target.check("set the mode of", fs::chmod(&path, Mode::from_raw_mode(self.stat.permissions)))?;
            is_changed = true;
        }
        if is_written || self.stat.modified != found.modified {
            let (seconds, nanoseconds) = self.stat.modified;
            let times = Timestamps {
                last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
                last_modification: Timespec { tv_sec: seconds, tv_nsec: nanoseconds.into() },
            };
            target.check("set the time of", fs::utimensat(CWD, &path, &times, AtFlags::empty()))?;
            is_changed = true;
        }
        Ok(is_changed)
    }

    fn has_mode(&self) -> bool {
        self.stat.kind != FileType::Symlink
    }
}
