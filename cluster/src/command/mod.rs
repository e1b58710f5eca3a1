//! The commands that change the cluster state, and the one pure function that applies them: old state
//! and command in, new state or a refusal out. Ids, weights, times and checked paths are decided by the
//! sender, so that every node that applies a command gets the same state.
//!
//! One file for each topic has the operands of its commands and what they do.

pub mod client;
pub mod coding;
pub mod elastic;
pub mod mirror;
pub mod node;
pub mod path;
pub mod refusal;
pub mod replace;
pub mod replicas;
pub mod set;
pub mod snapshot;
pub mod snapshot_restore;
pub mod spare;
pub mod token;
pub mod volume;

use brickfs_common::cluster::fleet_rights::FleetRights;
pub use client::{AddClient, RenewClient};
pub use elastic::{Resize, ResizeAction, ResizeRefusal};
pub use node::{AddNode, RenewCertificate};
pub use path::{PathRelation, check_apart, compare_paths, is_normal_path};
pub use refusal::Refusal;
pub use replace::{BrickAt, ReplaceBrick};
pub use set::{ChangeSet, NodeLost, SetAt, cared_for};
pub use token::AddToken;
pub use volume::{CreateVolume, NewBrick, check_block_size, check_new_volume, check_nodes_of_sets};

use crate::ca_rotation::{self, CaStep};
use crate::spares::former;
use crate::state::{ClusterState, REVOKED_MAX};
use brickfs_common::ids::{CertSerial, GrantKey, NodeId, VolumeId};
use brickfs_common::membership::transition::SetChange;
use brickfs_common::volume_spec::{CODING, CODING_IDLE};
use brickfs_common::volume_spec::{
    MIN_FREE_DISK, OPTIONS_0_3, READ_CHECK, READ_WITHOUT_LEASE, REBALANCE_THROTTLE, SET_OPTIONS, VOLUME_BRICKS_MAX_V5,
};
use serde::{Deserialize, Serialize};

/// A change of the cluster state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// A new volume, stopped.
    CreateVolume(CreateVolume),
    /// Serve a volume's bricks.
    StartVolume {
        /// The volume.
        name: String,
    },
    /// Serve them no more.
    StopVolume {
        /// The volume.
        name: String,
    },
    /// Forget a stopped volume; what its bricks hold stays there.
    DeleteVolume {
        /// The volume.
        name: String,
    },
    /// Set a volume option.
    SetOption {
        /// The volume.
        name: String,
        /// The option.
        key: String,
        /// Its value, in any accepted form.
        value: String,
    },
    /// Give one option, or all, its default again.
    ResetOption {
        /// The volume.
        name: String,
        /// The option; `None` for all.
        key: Option<String>,
    },
    /// Give a node another name.
    RenameNode {
        /// The node.
        node: NodeId,
        /// Its new name.
        name: String,
    },
    /// A token that lets one node join.
    AddToken(AddToken),
    /// A node joins with a token.
    AddNode(AddNode),
    /// Where the others reach a node.
    SetAddresses {
        /// The node.
        node: NodeId,
        /// All its addresses.
        addresses: Vec<String>,
    },
    /// Forget a node and revoke its certificates.
    RemoveNode {
        /// The node.
        node: NodeId,
        /// The time of the sender, in milliseconds since 1970.
        now_ms: u64,
    },
    /// A node has a new certificate.
    RenewCertificate(RenewCertificate),
    /// What a node's `brickd` supports, after it was upgraded.
    SetSupports {
        /// The node.
        node: NodeId,
        /// The highest cluster version.
        supports: u32,
    },
    /// Use the commands of a higher cluster version from now on.
    RaiseVersion {
        /// The version.
        version: u32,
    },
    /// Let a client in.
    AddClient(AddClient),
    /// Add a client that may only read metrics.
    AddScraper(AddClient),
    /// A step in replacing the cluster's CA.
    RotateCa(CaStep),
    /// A client has a new certificate.
    RenewClient(RenewClient),
    /// A client's certificate was signed again, with a later end.
    ExtendClient(RenewClient),
    /// Forget a client and revoke its certificates.
    RemoveClient {
        /// The client.
        name: String,
        /// The time of the sender, in milliseconds since 1970.
        now_ms: u64,
    },
    /// A change of one set's membership.
    ChangeSet(ChangeSet),
    /// The loss of a node.
    NodeLost(NodeLost),
    /// Another brick is to take the place of one.
    ReplaceBrick(ReplaceBrick),
    /// It is not to, after all.
    EndReplace(BrickAt),
    /// A brick starts again empty, on the disk that is there now (R7).
    RenewBrick(BrickAt),
    /// A change of the spares, or a replacement with one.
    Spare(spare::SpareAction),
    /// Give up a create whose maker was interrupted. Proposed under the id of the create's own command: whichever of
    /// the two is applied first decides what both are answered. Always refused.
    GiveUpCreate {
        /// The volume that was to be made.
        volume: VolumeId,
    },
    /// Drop the tokens and revocations that are over. Other commands do the same where they need room; this
    /// one is for a cluster in which nothing else happens.
    DropEnded {
        /// The time of the sender, in milliseconds since 1970.
        now_ms: u64,
    },
    /// A step of add-brick, rebalance or remove-brick.
    Resize(Resize),
    /// Start, pause, resume or stop a scrub.
    Scrub {
        /// The volume.
        name: String,
        /// What to do.
        action: brickfs_common::scrub::ScrubAction,
        /// The newest pass that the sender knows. The command does nothing if there is a newer one.
        seen: Option<u64>,
        /// The time of the sender, in milliseconds since 1970.
        now_ms: u64,
    },
    /// A change of a volume's quotas.
    Quota {
        /// The volume.
        volume: VolumeId,
        /// The change.
        action: brickfs_common::quota::QuotaAction,
    },
    /// Passes the limits of a quota whose directory is gone to the directory that has its path now.
    ReattachQuota {
        /// The volume.
        volume: VolumeId,
        /// The quota.
        lost: brickfs_common::quota::Project,
        /// The new directory.
        root: brickfs_common::ids::Gfid,
        /// Its home.
        home: brickfs_common::ids::SetId,
        /// The quota that encloses it.
        parent: brickfs_common::quota::Project,
    },
    /// A change of a volume's snapshots.
    Snapshot {
        /// The volume.
        volume: VolumeId,
        /// The change.
        action: snapshot::SnapshotAction,
        /// The time of the sender, in milliseconds since 1970.
        now_ms: u64,
    },
    /// A change of a volume's mirrors.
    Mirror {
        /// The volume.
        volume: VolumeId,
        /// The change.
        action: mirror::MirrorAction,
        /// The time of the sender, in milliseconds since 1970.
        now_ms: u64,
    },
    /// Set the key for proofs of locks, unless the cluster has one.
    SetLockKey(GrantKey),
    /// Raise the replica count of a volume.
    AddReplicas(replicas::AddReplicas),
    /// Lower the replica count of a volume.
    RemoveReplicas(replicas::RemoveReplicas),
    /// A new striped volume with a block size of its own, stopped.
    CreateWithBlockSize {
        /// The volume.
        create: CreateVolume,
        /// The block size.
        block_bytes: u64,
    },
    /// A new erasure-coded volume, stopped.
    CreateDispersed {
        /// The volume.
        create: CreateVolume,
        /// Its code.
        geometry: brickfs_common::coding::Geometry,
    },
    /// A brick has all its fragments.
    Rebuilt {
        /// The volume.
        volume: VolumeId,
        /// The brick.
        brick: brickfs_common::ids::BrickId,
        /// Its entry in `VolumeState::rebuilding` when it began.
        since: u64,
    },
}

impl Command {
    /// The cluster version that this command came with: it is refused below it, because a node that
    /// supports less would not know it.
    pub fn needs_version(&self) -> u32 {
        match self {
            Command::AddScraper(_) | Command::RotateCa(_) => brickfs_common::versions::CLUSTER_VERSION_0_3,
            Command::ReattachQuota { .. } | Command::ExtendClient(_) => brickfs_common::versions::CLUSTER_VERSION_0_4,
            Command::AddClient(add) if FleetRights::of(add.id) != FleetRights::default() => {
                brickfs_common::versions::CLUSTER_VERSION_0_4
            }
            Command::Resize(_) | Command::CreateWithBlockSize { .. } => 6,
            Command::CreateVolume(create) if create.stripe > 1 => 6,
            Command::AddReplicas(_) | Command::RemoveReplicas(_) => 6,
            Command::CreateDispersed { .. } | Command::Rebuilt { .. } => brickfs_common::versions::CLUSTER_VERSION_0_6,
            Command::SetLockKey(_) | Command::Scrub { .. } | Command::Quota { .. } => 7,
            Command::Snapshot { action, .. } => action.needs_version(),
            Command::Mirror { .. } => brickfs_common::versions::CLUSTER_VERSION_0_5,
            Command::SetOption { key, .. } | Command::ResetOption { key: Some(key), .. }
                if key == CODING || key == CODING_IDLE =>
            {
                brickfs_common::versions::CLUSTER_VERSION_0_6
            }
            Command::SetOption { key, .. } | Command::ResetOption { key: Some(key), .. }
                if key == brickfs_common::volume_spec::JOB_BUDGET
                    || key == brickfs_common::volume_spec::CHANGE_INDEX_MIB
                    || key == brickfs_common::volume_spec::REPLICA_READS =>
            {
                8
            }
            Command::SetOption { key, .. } | Command::ResetOption { key: Some(key), .. }
                if OPTIONS_0_3.contains(&key.as_str()) =>
            {
                7
            }
            Command::SetOption { key, .. } | Command::ResetOption { key: Some(key), .. }
                if key == MIN_FREE_DISK || key == REBALANCE_THROTTLE =>
            {
                6
            }
            Command::Spare(action) => action.needs_version(),
            Command::SetOption { key, .. } | Command::ResetOption { key: Some(key), .. }
                if key == brickfs_common::volume_spec::SPARE_AFTER
                    || key == brickfs_common::volume_spec::SNAPSHOT_DIRECTORY =>
            {
                brickfs_common::versions::CLUSTER_VERSION_0_5
            }
            Command::AddClient(_) | Command::RenewClient(_) | Command::RemoveClient { .. } => 2,
            Command::CreateVolume(create) if create.bricks.len() > VOLUME_BRICKS_MAX_V5 => 6,
            // What lies on several bricks, and so all that is said of sets.
            Command::CreateVolume(create) if create.replica > 1 => 3,
            Command::ChangeSet(ChangeSet { change: SetChange::Recovered { .. }, .. }) => {
                brickfs_common::versions::CLUSTER_VERSION_0_5
            }
            Command::ChangeSet(ChangeSet { change: SetChange::Recall { .. }, .. }) => 5,
            Command::ChangeSet(ChangeSet { change: SetChange::RenewBrick { .. }, .. }) => 4,
            Command::ReplaceBrick(_) | Command::EndReplace(_) | Command::RenewBrick(_) => 4,
            Command::ChangeSet(_) | Command::NodeLost(_) => 3,
            Command::SetOption { key, .. } | Command::ResetOption { key: Some(key), .. }
                if key == READ_CHECK || key == READ_WITHOUT_LEASE =>
            {
                5
            }
            Command::SetOption { key, .. } if SET_OPTIONS.contains(&key.as_str()) => 3,
            _ => 1,
        }
    }
}

/// Applies a command: the next state, or why it is refused. The only way to change the cluster state. The
/// cost of the copy is that of the nodes, clients and revocations and of one pointer for each volume.
pub fn apply(state: &ClusterState, command: &Command) -> Result<ClusterState, Refusal> {
    let needed = command.needs_version();
    if needed > state.cluster_version {
        return Err(Refusal::NeedsVersion { needed, version: state.cluster_version });
    }
    coding::check_command(state, command)?;
    let mut next = state.clone();
    match command {
        Command::CreateVolume(create) => volume::create(&mut next, create, None)?,
        Command::CreateWithBlockSize { create, block_bytes } => volume::create(&mut next, create, Some(*block_bytes))?,
        Command::CreateDispersed { create, geometry } => coding::create(&mut next, create, *geometry)?,
        Command::Rebuilt { volume, brick, since } => coding::end_rebuild(&mut next, *volume, *brick, *since)?,
        Command::StartVolume { name } => volume::start(&mut next, name)?,
        Command::StopVolume { name } => volume::stop(&mut next, name)?,
        Command::DeleteVolume { name } => volume::delete(&mut next, name)?,
        Command::SetOption { name, key, value } => match key.as_str() {
            CODING => coding::set_code(&mut next, name, value)?,
            CODING_IDLE => coding::set_idle(&mut next, name, value)?,
            _ => volume::set_option(&mut next, name, key, value)?,
        },
        Command::ResetOption { name, key } => volume::reset_option(&mut next, name, key.as_deref())?,
        Command::Scrub { name, action, seen, now_ms } => volume::scrub(&mut next, name, *action, *seen, *now_ms)?,
        Command::Quota { volume, action } => volume::by_id_mut(&mut next, *volume)?.quotas.apply(action)?,
        Command::ReattachQuota { volume, lost, root, home, parent } => {
            let dir = brickfs_common::fop::ObjectRef { gfid: *root, home: *home };
            volume::by_id_mut(&mut next, *volume)?.quotas.reattach(*lost, dir, *parent)?;
        }
        Command::Snapshot { volume, action, now_ms } => snapshot::apply(&mut next, *volume, action, *now_ms)?,
        Command::Mirror { volume, action, now_ms } => {
            mirror::apply(volume::by_id_mut(&mut next, *volume)?, action, *now_ms)?
        }
        Command::RenameNode { node, name } => node::rename(&mut next, *node, name)?,
        Command::AddToken(add) => token::add(&mut next, add)?,
        Command::AddNode(add) => node::add(&mut next, add)?,
        Command::SetAddresses { node, addresses } => node::set_addresses(&mut next, *node, addresses)?,
        Command::RemoveNode { node, now_ms } => node::remove(&mut next, *node, *now_ms)?,
        Command::RenewCertificate(renew) => node::renew(&mut next, renew)?,
        Command::SetSupports { node, supports } => node::set_supports(&mut next, *node, *supports)?,
        Command::RaiseVersion { version } => node::raise_version(&mut next, *version)?,
        Command::AddClient(add) => client::add(&mut next, add, false)?,
        Command::AddScraper(add) => client::add(&mut next, add, true)?,
        Command::RotateCa(step) => ca_rotation::apply(&mut next, step)?,
        Command::RenewClient(renew) => client::renew(&mut next, renew)?,
        Command::ExtendClient(renew) => client::extend(&mut next, renew)?,
        Command::RemoveClient { name, now_ms } => client::remove(&mut next, name, *now_ms)?,
        Command::ChangeSet(it) if former::bars_join(state, (it.set.volume, it.set.set), &it.change) => {
            return Err(spare::SpareRefusal::Barred.into());
        }
        Command::ChangeSet(change) => set::change(&mut next, change)?,
        Command::NodeLost(lost) => set::node_lost(&mut next, lost)?,
        Command::ReplaceBrick(replace) => replace::begin(&mut next, replace)?,
        Command::EndReplace(at) => replace::end(&mut next, at)?,
        Command::RenewBrick(at) => replace::renew(&mut next, at)?,
        Command::Spare(action) => spare::apply(&mut next, action)?,
        Command::SetLockKey(key) => next.lock_key = state.lock_key.or(Some(*key)),
        Command::AddReplicas(add) => replicas::add(&mut next, add)?,
        Command::RemoveReplicas(remove) => replicas::remove(&mut next, remove)?,
        Command::GiveUpCreate { .. } => return Err(Refusal::GivenUp),
        Command::DropEnded { now_ms } => drop_ended(&mut next, *now_ms),
        Command::Resize(resize) => elastic::apply(&mut next, resize)?,
    }
    coding::follow(state, &mut next);
    snapshot::follow(state, &mut next, command)?;
    mirror::follow(state, &mut next, command)?;
    let pool = std::mem::take(&mut next.spare_pool);
    former::follow(state, &mut next, &pool, command);
    spare::follow(pool, &mut next);
    next.applied += 1;
    Ok(next)
}

fn drop_ended(state: &mut ClusterState, now_ms: u64) {
    state.tokens.retain(|_, token| token.ends_ms > now_ms);
    state.revoked.retain(|_, ends_ms| *ends_ms > now_ms);
}

/// Revokes certificates until they end. Refused, instead of forgotten, where too many are revoked: an old
/// one that is dropped too early would be let in again.
fn revoke(state: &mut ClusterState, serial: CertSerial, ends_ms: u64, now_ms: u64) -> Result<(), Refusal> {
    if ends_ms <= now_ms {
        return Ok(());
    }
    if state.revoked.len() >= REVOKED_MAX {
        state.revoked.retain(|_, ends_ms| *ends_ms > now_ms);
    }
    if state.revoked.len() >= REVOKED_MAX {
        return Err(Refusal::TooManyRevoked);
    }
    state.revoked.insert(serial, ends_ms);
    Ok(())
}

/// Refuses a serial number that another certificate has or had: the two could not be told apart.
fn check_new_serial(state: &ClusterState, serial: CertSerial) -> Result<(), Refusal> {
    let of_node = state.nodes.values().flat_map(|node| &node.certificates).any(|used| used.serial == serial);
    let of_client = state.clients.values().flat_map(|client| &client.certificates).any(|used| used.serial == serial);
    match of_node || of_client || state.revoked.contains_key(&serial) {
        true => Err(Refusal::SerialUsed(serial)),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_cluster;
