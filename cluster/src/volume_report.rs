//! The answers to `volume info`, `volume status` and `volume get`.

use crate::client_paths::BrokenPath;
use crate::health::Problem;
use crate::mirror::report::MirrorRow;
use crate::report::NoMajority;
use crate::set_report::SetReport;
use crate::snapshot::report::DrainedSet;
use crate::state::VolumeState;
use brickfs_common::coding::Coding;
use brickfs_common::ids::{BrickId, SetId, VolumeId};
use brickfs_common::snapshot::space::HeldSpace;
use brickfs_common::volume_spec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A volume as `volume info` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeInfo {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: VolumeId,
    /// Its type, such as `Distribute`.
    #[serde(rename = "type")]
    pub kind: String,
    /// `started` or `stopped`.
    pub status: String,
    /// Bricks of a replica set.
    pub replica: u16,
    /// Sets of a stripe group.
    pub stripe: u16,
    /// The block size of a striped volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub block_bytes: Option<u64>,
    /// The numbers of data and parity bricks while erasure coding is on, such as `4+2`. Since admin version 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coding: Option<String>,
    /// Generation of its layout.
    pub generation: u64,
    /// Its bricks in order.
    pub bricks: Vec<BrickInfo>,
    /// The options that were set.
    pub options: BTreeMap<String, String>,
    /// Its mirrors. Since admin version 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<MirrorRow>,
    /// What its maker should know, in the answer to a create.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// A brick as `volume info` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BrickInfo {
    /// Name of its node.
    pub node: String,
    /// Its directory there.
    pub path: String,
    /// Its set.
    pub set: SetId,
    /// Its id.
    pub brick: BrickId,
}

/// A volume as `volume status` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeStatus {
    /// Its name.
    pub name: String,
    /// Whether it is started.
    pub started: bool,
    /// Whether everything that should work does.
    pub healthy: bool,
    /// Why it is not healthy, worst first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<Problem>,
    /// All looks well to this node, but the leader has not confirmed that it knows the newest state: not healthy.
    #[serde(default)]
    pub may_be_old: bool,
    /// Its bricks in order.
    pub bricks: Vec<BrickReport>,
    /// Its sets in order, if they have several bricks each.
    #[serde(default)]
    pub sets: Vec<SetReport>,
    /// Too few voters are there for anybody to lead the cluster: nobody decides how its sets go on.
    #[serde(default)]
    pub no_majority: Option<NoMajority>,
    /// Mounts that cannot reach the primaries of some sets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken_paths: Vec<BrokenPath>,
    /// What snapshots and previous contents take on the bricks. Since admin version 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held_space: Vec<HeldSpace>,
    /// The removed sets that still serve snapshots. Since admin version 4.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub drained: Vec<DrainedSet>,
    /// Its erasure coding. Since admin version 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coding: Option<crate::coding::CodingStatus>,
}

/// How one brick is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BrickReport {
    /// Name of its node.
    pub node: String,
    /// Its directory there.
    pub path: String,
    /// Its set.
    pub set: SetId,
    /// Its id.
    pub brick: BrickId,
    /// Whether it is served.
    pub online: bool,
    /// Why not.
    pub error: Option<String>,
    /// Size of its file system.
    pub total_bytes: u64,
    /// What is free there.
    pub free_bytes: u64,
    /// Its file system has reached the reserve, so its set refuses new data.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub full: bool,
    /// What was found damaged, by gfid and path.
    pub damage: Vec<String>,
    /// What an operator may want to know, although it needs no action. Since admin version 5.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notices: Vec<String>,
    /// It is being looked through for what a loss of power left; it is served meanwhile.
    pub mending: bool,
    /// Checksums are being computed for its existing data. Since admin version 3.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub building_checksums: bool,
    /// What it has sent to other members of its set to heal them, since it was opened.
    #[serde(default)]
    pub heal_sent_bytes: u64,
    /// While it is being brought in sync: how much is left, in objects, names and pieces of data. It may grow.
    #[serde(default)]
    pub left: Option<u64>,
}

/// One option as `volume get` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OptionValue {
    /// Its name.
    pub key: String,
    /// The value in force.
    pub value: String,
    /// Whether that is the default.
    pub is_default: bool,
    /// What it does.
    pub help: String,
}

impl From<&VolumeState> for VolumeInfo {
    fn from(volume: &VolumeState) -> VolumeInfo {
        let brick_of = |set: SetId, member: &brickfs_common::cluster::map::MemberMap| BrickInfo {
            node: member.node_name.clone(),
            path: member.path.clone(),
            set,
            brick: member.brick,
        };
        let sets = volume.map.sets.iter();
        VolumeInfo {
            name: volume.map.name.clone(),
            id: volume.map.id,
            kind: volume.type_name().to_owned(),
            status: if volume.started { "started" } else { "stopped" }.to_owned(),
            replica: volume.replica,
            stripe: volume.stripe,
            block_bytes: volume.map.stripes.map(|stripes| stripes.block_bytes),
            coding: volume.coding.filter(|it| it.is_on).map(|it| it.geometry.to_string()),
            generation: volume.map.layout.generation,
            bricks: sets.flat_map(|set| set.members.iter().map(|member| brick_of(set.id, member))).collect(),
            options: stated_options(volume),
            mirrors: MirrorRow::list(&volume.mirrors),
            notes: Vec::new(),
        }
    }
}

/// The options that have been set, including the two that `VolumeState::coding` stores.
pub fn stated_options(volume: &VolumeState) -> BTreeMap<String, String> {
    let mut options = volume.map.options.clone();
    if let Some(Coding { geometry, is_on, idle_ms }) = volume.coding {
        if is_on {
            options.insert(volume_spec::CODING.to_owned(), geometry.to_string());
        }
        if idle_ms != Coding::IDLE_MS {
            let idle = volume_spec::format_interval(idle_ms).unwrap_or_else(|| format!("{idle_ms}ms"));
            options.insert(volume_spec::CODING_IDLE.to_owned(), idle);
        }
    }
    options
}

/// The values in force of one option or of all.
pub fn option_values(
    options: &BTreeMap<String, String>,
    key: Option<&str>,
) -> Result<Vec<OptionValue>, volume_spec::BadOption> {
    if let Some(key) = key {
        volume_spec::find_option(key)?;
    }
    let wanted = volume_spec::OPTIONS.iter().filter(|option| key.is_none_or(|key| key == option.key));
    Ok(wanted
        .map(|option| OptionValue {
            key: option.key.to_owned(),
            value: options.get(option.key).map_or(option.default, String::as_str).to_owned(),
            is_default: !options.contains_key(option.key),
            help: format!("{} ({})", option.help, option.kind.describe()),
        })
        .collect())
}
