//! The order and the report of `volume adopt`, which turns an existing directory into the brick of a new volume.

use serde::{Deserialize, Serialize};

/// The arguments of an adoption.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdoptOrder {
    /// The new volume.
    pub name: String,
    /// The directory, as `NODE:/PATH`.
    pub brick: String,
    /// Only look for obstacles.
    pub check: bool,
    /// Accept the obstacles that are `forceable`.
    pub force: bool,
}

/// How far an adoption is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdoptionPhase {
    /// Reading the tree.
    #[default]
    Checking,
    /// Giving each object its record.
    Converting,
    /// Removing GlusterFS's files, flushing, and creating the volume.
    Finishing,
    /// Ended: a check has found no obstacle.
    Checked,
    /// Ended: there are obstacles, and nothing was changed.
    Refused,
    /// Ended: the volume exists.
    Adopted,
}

/// One reason against an adoption.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Obstacle {
    /// What is wrong, and what to do.
    pub problem: String,
    /// How many objects have the problem; 0 if it concerns the whole directory.
    pub count: u64,
    /// The first of these objects.
    pub examples: Vec<String>,
    /// Whether `--force` accepts it.
    pub forceable: bool,
}

/// The progress or the result of an adoption.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AdoptionReport {
    /// The number under which the node reports on it.
    pub job: u64,
    /// The phase.
    pub phase: AdoptionPhase,
    /// The names that the check has found so far.
    pub names_count: u64,
    /// The space that their files use.
    pub used_bytes: u64,
    /// The names that have been converted.
    pub converted_count: u64,
    /// Whether the directory is a brick of GlusterFS.
    pub glusterfs: bool,
    /// Whether an earlier adoption was interrupted.
    pub resumed: bool,
    /// Why it is refused.
    pub obstacles: Vec<Obstacle>,
    /// What the operator should know, although it is no obstacle.
    pub notes: Vec<String>,
}

impl AdoptionReport {
    /// Whether this is the result.
    pub fn has_ended(&self) -> bool {
        matches!(self.phase, AdoptionPhase::Checked | AdoptionPhase::Refused | AdoptionPhase::Adopted)
    }
}
