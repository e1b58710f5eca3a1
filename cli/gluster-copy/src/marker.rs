//! The marker in the root of the BrickFS volume, which says whether a copy may overwrite its target.
//!
//! It names the GlusterFS volume, and has a state for each of the two volumes. A copy changes them in this way:
//!
//! | When | Source | Target |
//! |---|---|---|
//! | before its first change | `Ahead` | `Unfinished` |
//! | after a run with errors | `Ahead` | `Replaceable`, as it was left |
//! | after a whole run | `Replaceable`, as it was read | `Replaceable`, as it was left |

use crate::mounts::Pair;
use crate::node::{Fault, Node, Side};
use crate::xattrs;
use anyhow::Context as _;
use rustix::fs::{XattrFlags, setxattr};
use serde::{Deserialize, Serialize};

pub const MARKER: &[u8] = b"trusted.brickfs-gluster-copy";
/// ext4 has about 4 KiB for all extended attributes of a directory.
const SAMPLE_SIZE: usize = 16;

/// A GlusterFS client cannot read its volume's ID, and volumes of different clusters can have one name. But inode numbers
/// are random, so two volumes have none in common.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    pub name: String,
    /// Some inode numbers from the root directory.
    inodes: Vec<u64>,
}

impl Identity {
    pub fn of(name: String, root: &Node) -> Result<Identity, Fault> {
        let mut entries = root.list()?;
        // Directories tend to live longer than files.
        entries.sort_by_key(|entry| !entry.is_dir);
        Ok(Identity { name, inodes: entries.iter().take(SAMPLE_SIZE).map(|entry| entry.inode).collect() })
    }

    pub fn matches(&self, name: &str, root: &Node) -> Result<bool, Fault> {
        Ok(self.name == name
            && (self.inodes.is_empty() || root.list()?.iter().any(|it| self.inodes.contains(&it.inode))))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The volume may have data that the other one lacks.
    Ahead,
    /// A copy to the volume has begun and not ended. Its changes cannot be told from those of others.
    Unfinished,
    /// While its survey gives this sum, the volume has nothing that only it ever had.
    Replaceable(u64),
}

#[derive(Serialize, Deserialize)]
pub struct Marker {
    pub volume: Identity,
    glusterfs: State,
    brickfs: State,
}

impl Marker {
    pub fn new(volume: Identity, gluster_side: Side, states: Pair<State>) -> Marker {
        let (glusterfs, brickfs) = states.by_system(gluster_side);
        Marker { volume, glusterfs, brickfs }
    }

    pub fn states(&self, gluster_side: Side) -> Pair<State> {
        Pair::of(gluster_side, self.glusterfs, self.brickfs)
    }

    pub fn read(brickfs: &Node) -> anyhow::Result<Option<Marker>> {
        let value = xattrs::get(brickfs, MARKER).context("the root of the BrickFS volume")?;
        let marker = value.map(|value| serde_json::from_slice(&value)).transpose();
        marker.context("the BrickFS volume has the marker of another release: use that release, or add --force")
    }

    pub fn write(&self, brickfs: &Node) -> anyhow::Result<()> {
        let result = setxattr(brickfs.path(), MARKER, &serde_json::to_vec(self)?, XattrFlags::empty());
        let written = brickfs.check("set the marker on", result).and_then(|()| brickfs.sync());
        written.context("the root of the BrickFS volume")
    }
}
