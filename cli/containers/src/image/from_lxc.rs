//! An ordinary LXC container as the source of an image.

use crate::kernel::overlay;
use crate::lxc::Lxc;
use crate::tree::{Meta, path_of};
use anyhow::{Context as _, ensure};
use std::os::fd::OwnedFd;
use std::path::PathBuf;

const ACL_USER: u16 = 2;
const ACL_GROUP: u16 = 8;
/// Length of a capability in revision 3, which ends with the host UID of the container's root.
const CAPABILITY_V3_BYTES: usize = 24;

/// The root file system of a stopped container.
pub struct LxcRoot {
    /// Where it can be read.
    pub path: PathBuf,
    /// The container's `lxc.idmap`, if its files are stored with the host's IDs.
    ranges: Vec<IdRange>,
    _overlay: Option<OwnedFd>,
}

struct IdRange {
    is_user: bool,
    inside: u32,
    outside: u32,
    count: u32,
}

impl LxcRoot {
    /// Finds the root through the container's config.
    pub fn open(lxc: &Lxc, name: &str) -> anyhow::Result<LxcRoot> {
        ensure!(
            lxc.owner_of_config(name)?.is_none(),
            "container '{name}' is in a BrickFS store; use 'brickctl container commit {name} IMAGE'"
        );
        ensure!(
            !lxc.is_running(name)?,
            "container '{name}' is running; stop it first, so that its files are consistent"
        );
        let rootfs = lxc.config_value(name, "lxc.rootfs.path")?;
        // LXC 5 reports the path without its type. An overlay is a list of directories, the lowest first.
        let untyped = ["dir:", "btrfs:", "overlay:", "overlayfs:"].iter().find_map(|kind| rootfs.strip_prefix(kind));
        let layers: Vec<PathBuf> = untyped.unwrap_or(&rootfs).rsplit(':').map(PathBuf::from).collect();
        ensure!(
            layers.iter().all(|layer| layer.is_absolute() && layer.is_dir()),
            "the root of container '{name}', {rootfs:?}, is not a directory; mount it and import that"
        );
        let overlay = (layers.len() > 1).then(|| overlay::read_only(&layers)).transpose()?;
        let path = overlay.as_ref().map_or_else(|| layers[0].to_owned(), path_of);
        let mut ranges = Vec::new();
        if !lxc.config_value(name, "lxc.rootfs.options")?.contains("idmap=") {
            for line in lxc.config_value(name, "lxc.idmap")?.lines() {
                ranges.push(parse_range(line).with_context(|| format!("cannot read lxc.idmap = {line:?}"))?);
            }
        }
        Ok(LxcRoot { path, ranges, _overlay: overlay })
    }

    /// Translates the host's IDs to those that the container sees: in the owner, in ACLs and in capabilities.
    pub fn unshift(&self, meta: &mut Meta) {
        (meta.uid, meta.gid) = (self.inside(true, meta.uid), self.inside(false, meta.gid));
        for (name, value) in meta.xattrs.iter_mut().filter(|_| !self.ranges.is_empty()) {
            if name == "security.capability" && value.len() == CAPABILITY_V3_BYTES {
                value.truncate(CAPABILITY_V3_BYTES - 4);
                value[3] = 2; // the revision
            } else if name.starts_with("system.posix_acl_") {
                // A 4-byte version, then entries of tag (2 bytes), permissions (2) and ID (4).
                for entry in value.get_mut(4..).unwrap_or_default().as_chunks_mut::<8>().0 {
                    let tag = u16::from_le_bytes([entry[0], entry[1]]);
                    let id = u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]);
                    if tag == ACL_USER || tag == ACL_GROUP {
                        entry[4..].copy_from_slice(&self.inside(tag == ACL_USER, id).to_le_bytes());
                    }
                }
            }
        }
    }

    fn inside(&self, is_user: bool, id: u32) -> u32 {
        let translate = |range: &IdRange| {
            let offset = id.checked_sub(range.outside).filter(|offset| *offset < range.count)?;
            range.inside.checked_add(offset)
        };
        self.ranges.iter().filter(|range| range.is_user == is_user).find_map(translate).unwrap_or(id)
    }
}

/// `u 0 100000 65536`
fn parse_range(line: &str) -> Option<IdRange> {
    let [kind, inside, outside, count] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
    let (inside, outside, count) = (inside.parse().ok()?, outside.parse().ok()?, count.parse().ok()?);
    Some(IdRange { is_user: kind == "u", inside, outside, count })
}
