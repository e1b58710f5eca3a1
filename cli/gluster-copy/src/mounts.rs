//! Checks the two mount points on the command line.

use crate::args::{Action, Args};
use crate::node::{Node, Side};
use anyhow::{Context as _, bail, ensure};
use rustix::fs::{self, Mode, OFlags, StatVfsMountFlags};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

const GLUSTERFS: &[u8] = b"fuse.glusterfs";
const BRICKFS: &[u8] = b"fuse.brickfs";

/// One thing for each of the two volumes.
#[derive(Clone, Copy)]
pub struct Pair<T> {
    pub source: T,
    pub target: T,
}

impl<T> Pair<T> {
    /// Assigns the two volumes to their sides.
    pub fn of(gluster_side: Side, glusterfs: T, brickfs: T) -> Pair<T> {
        match gluster_side {
            Side::Source => Pair { source: glusterfs, target: brickfs },
            Side::Target => Pair { source: brickfs, target: glusterfs },
        }
    }

    /// The part of GlusterFS, and then that of BrickFS.
    pub fn by_system(self, gluster_side: Side) -> (T, T) {
        let Pair { source, target } = Pair::of(gluster_side, self.source, self.target);
        (source, target)
    }

    pub fn as_ref(&self) -> Pair<&T> {
        Pair { source: &self.source, target: &self.target }
    }
}

pub struct Mounts {
    pub points: Pair<PathBuf>,
    pub gluster_side: Side,
}

impl Mounts {
    pub fn find(args: &Args) -> anyhow::Result<Mounts> {
        // A path that cannot be resolved is reported below: it is no mount, or one that does not answer.
        let resolve = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path));
        let points = Pair { source: resolve(&args.from)?, target: resolve(&args.to)? };
        let (from, to) = (points.source.display(), points.target.display());
        let table = std::fs::read("/proc/self/mounts").context("cannot read /proc/self/mounts")?;
        let gluster_side = match (type_of(&table, &points.source), type_of(&table, &points.target)) {
            (Some(GLUSTERFS), Some(BRICKFS)) => Side::Source,
            (Some(BRICKFS), Some(GLUSTERFS)) => Side::Target,
            _ => bail!("{from} and {to} are not mounts of GlusterFS and BrickFS: mount both volumes"),
        };
        if args.action != Action::Compare {
            match (gluster_side, args.back) {
                (Side::Target, false) => {
                    bail!("this would overwrite GlusterFS at {to}: swap the mount points, or add --back to go back")
                }
                (Side::Source, true) => bail!("--back copies to GlusterFS: name the BrickFS volume first"),
                _ => {}
            }
            let flags = fs::statvfs(&points.target).with_context(|| no_answer(&points.target))?.f_flag;
            ensure!(!flags.contains(StatVfsMountFlags::RDONLY), "{to} is read-only: mount it for writing");
        }
        Ok(Mounts { points, gluster_side })
    }

    pub fn gluster_point(&self) -> &Path {
        self.points.as_ref().by_system(self.gluster_side).0
    }

    pub fn open_brickfs(&self) -> anyhow::Result<Node> {
        let point = self.points.as_ref().by_system(self.gluster_side).1;
        let side = if self.gluster_side == Side::Source { Side::Target } else { Side::Source };
        let fd = fs::open(point, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).with_context(|| no_answer(point))?;
        Node::root(fd, side).with_context(|| no_answer(point))
    }
}

pub fn no_answer(point: &Path) -> String {
    format!("{} does not answer: mount it again", point.display())
}

/// The type of the topmost mount on `point` in a table like `/proc/self/mounts`.
fn type_of<'a>(table: &'a [u8], point: &Path) -> Option<&'a [u8]> {
    let escape = |byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![*byte],
    };
    let wanted: Vec<u8> = point.as_os_str().as_bytes().iter().flat_map(escape).collect();
    table.rsplit(|byte| *byte == b'\n').find_map(|line| {
        let mut fields = line.split(|byte| *byte == b' ').skip(1);
        if fields.next()? == wanted { fields.next() } else { None }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_counts_and_its_path_can_have_spaces() {
        let table = b"a:old /mnt/a\\040b fuse.glusterfs rw 0 0\nb /mnt/a\\040b fuse.brickfs rw 0 0\n";
        assert_eq!(type_of(table, Path::new("/mnt/a b")), Some(BRICKFS));
        assert_eq!(type_of(table, Path::new("/mnt/a b/below")), None);
    }
}
