//! The cluster state: nodes, join tokens, clients, revoked certificates, spares and volumes. Only `command::apply` makes a
//! new one from an old one.
//!
//! `ClusterState` and `VolumeState` may gain fields, unlike the released types of the same names (`released`). A new field
//! needs a cluster version, and must be left out of the JSON while it is empty.

use crate::mirror::{Mirrors, QuotaLimits};
use crate::snapshot::schedule::Period;
use crate::spares::Pool;
use crate::spares::former::Former;
use brickfs_common::cluster::ca_rotation::CaState;
use brickfs_common::cluster::elastic::Progress;
use brickfs_common::cluster::map::{MemberMap, SetMap, VolumeMap};
use brickfs_common::cluster::token::{TokenHash, TokenState};
use brickfs_common::coding::Coding;
use brickfs_common::ids::{BrickId, CertSerial, ClusterId, GrantKey, NodeId, VolumeId};
use brickfs_common::quota::Quotas;
use brickfs_common::scrub::Pass;
use brickfs_common::snapshot::Snapshots;
use brickfs_common::volume_spec;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use brickfs_common::cluster::state::{
    ADDRESSES_MAX, CLIENT_CERTIFICATES_MAX, CLIENTS_MAX, CLUSTER_VERSION, Certificate, ClientState,
    NODE_CERTIFICATES_MAX, NODES_MAX, NodeRole, NodeState, REVOKED_MAX, Standing, TOKENS_MAX, VOLUMES_MAX,
};

/// The newest version of the stored form. All earlier ones are read too (`stored`), and a higher one is refused.
pub const STATE_VERSION: u32 = 4;

/// Everything that the nodes of a cluster agree on. `stored` has its `Serialize` and `Deserialize`, which choose the form.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct ClusterState {
    /// Version of this form (`STATE_VERSION`).
    pub version: u32,
    /// How many commands made this state.
    pub applied: u64,
    /// The cluster.
    pub cluster: ClusterId,
    /// Which commands may be used: every node supports this version.
    pub cluster_version: u32,
    /// Its nodes.
    pub nodes: BTreeMap<NodeId, NodeState>,
    /// Join tokens that have not ended, or were not yet looked at since.
    pub tokens: BTreeMap<TokenHash, TokenState>,
    /// Its clients by name.
    pub clients: BTreeMap<String, ClientState>,
    /// Revoked certificates and when they end by themselves, in milliseconds since 1970.
    pub revoked: BTreeMap<CertSerial, u64>,
    /// Rotations of its CA.
    #[serde(default, skip_serializing_if = "CaState::is_empty")]
    pub ca: CaState,
    /// The secret that authenticates proofs of locks, from cluster version 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lock_key: Option<GrantKey>,
    /// Its spares, from cluster version 9.
    #[serde(default, skip_serializing_if = "is_default")]
    pub spare_pool: Pool,
    /// Its volumes by name. Shared between states, so that a command copies only what it changes.
    pub volumes: BTreeMap<String, Arc<VolumeState>>,
}

/// One volume.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VolumeState {
    /// What clients and bricks hold of it; its `options` are those that were set.
    pub map: VolumeMap,
    /// Bricks of a replica set.
    pub replica: u16,
    /// Replica sets of a stripe group.
    pub stripe: u16,
    /// Whether its bricks are served.
    pub started: bool,
    /// Whether it was created with `--force`.
    pub force: bool,
    /// What the current or the last rebalance or remove-brick has done.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// Its current or last scrub, from cluster version 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scrub: Option<Pass>,
    /// Its quotas, from cluster version 7.
    #[serde(default, skip_serializing_if = "Quotas::is_unused")]
    pub quotas: Quotas,
    /// Its snapshots, from cluster version 7.
    #[serde(default, skip_serializing_if = "Snapshots::is_unused")]
    pub snapshots: Snapshots,
    /// Its mirrors, from cluster version 9.
    #[serde(default, skip_serializing_if = "is_default")]
    pub mirrors: Mirrors,
    /// The quotas that it gets once it is no longer a mirror's target. Until then they would obstruct renames and hard links.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pending_quotas: QuotaLimits,
    /// The number of a restore, and the bricks that need the space of a mirror's unfinished cycle for it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub discard_offers: (u64, BTreeSet<BrickId>),
    /// Replaced bricks that can still return, the oldest first, from cluster version 10.
    #[serde(default, skip_serializing_if = "is_default")]
    pub former_bricks: Vec<Former>,
    /// The removed sets whose bricks still serve images.
    #[serde(default, skip_serializing_if = "is_default")]
    pub drained_sets: Vec<SetMap>,
    /// The numbers of the snapshots that are served only for browsing.
    #[serde(default, skip_serializing_if = "is_default")]
    pub browsed_snapshots: BTreeSet<u64>,
    /// How many weekly and monthly snapshots the schedule keeps.
    #[serde(default, skip_serializing_if = "is_default")]
    pub schedule_counts: (u16, u16),
    /// For each series, the last period in which it has expired a snapshot without taking one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub schedule_starved: BTreeMap<Period, u64>,
    /// The bricks that the restore in progress does not wait for.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restore_skips: BTreeSet<BrickId>,
    /// The number of the last restore that has left out a brick.
    #[serde(default, skip_serializing_if = "is_default")]
    pub missed_restore: Option<u64>,
    /// Its erasure code, from cluster version 10. Once set, it stays set, because files may still have coded data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coding: Option<Coding>,
    /// The bricks that may lack fragments, each with the number of commands before it was listed (`coding`).
    #[serde(default, skip_serializing_if = "is_default")]
    pub rebuilding: BTreeMap<BrickId, u64>,
}

impl ClusterState {
    /// A cluster of one node without volumes.
    pub fn of_one_node(cluster: ClusterId, node: NodeId, name: &str) -> ClusterState {
        ClusterState {
            version: STATE_VERSION,
            applied: 0,
            cluster,
            cluster_version: CLUSTER_VERSION,
            nodes: BTreeMap::from([(node, NodeState::first(name, Vec::new()))]),
            tokens: BTreeMap::new(),
            clients: BTreeMap::new(),
            revoked: BTreeMap::new(),
            ca: CaState::default(),
            lock_key: None,
            spare_pool: Pool::default(),
            volumes: BTreeMap::new(),
        }
    }

    /// The node of this name.
    pub fn node_by_name(&self, name: &str) -> Option<NodeId> {
        self.nodes.iter().find(|(_, node)| node.name == name).map(|(id, _)| *id)
    }

    /// Under which id a node of this name joins: its own, or that of the member that waits under the name, or that it
    /// got by this token already.
    pub fn id_to_join(&self, own: NodeId, name: &str, token: &TokenHash) -> NodeId {
        let used_by = self.tokens.get(token).and_then(|token| token.used_by);
        let named = self.nodes.iter().find(|(_, node)| node.name == name);
        match named {
            Some((id, node)) if node.waits_to_join() || used_by == Some(*id) => *id,
            _ => own,
        }
    }

    /// What this state says of a node that has a certificate of this cluster.
    pub fn standing(&self, node: NodeId, serial: CertSerial) -> Standing {
        match self.nodes.contains_key(&node) {
            true => Standing::Member,
            false if self.revoked.contains_key(&serial) => Standing::Removed,
            false => Standing::NotYet,
        }
    }

    /// The volume of this id.
    pub fn volume_by_id(&self, id: VolumeId) -> Option<&VolumeState> {
        self.volumes.values().find(|volume| volume.map.id == id).map(Arc::as_ref)
    }

    /// Every brick of every volume, with its volume's name.
    pub fn bricks(&self) -> impl Iterator<Item = (&str, &MemberMap)> {
        self.volumes.values().flat_map(|volume| volume.bricks().map(|member| (volume.map.name.as_str(), member)))
    }

    /// Whether this certificate belongs to this member and was not revoked.
    pub fn is_node_certificate(&self, node: NodeId, serial: CertSerial) -> bool {
        let node = self.nodes.get(&node);
        !self.revoked.contains_key(&serial)
            && node.is_some_and(|node| node.certificates.iter().any(|certificate| certificate.serial == serial))
    }

    /// The client of this id.
    pub fn client_by_id(&self, id: NodeId) -> Option<(&str, &ClientState)> {
        let found = self.clients.iter().find(|(_, client)| client.id == id);
        found.map(|(name, client)| (name.as_str(), client))
    }
}

impl VolumeState {
    /// A stopped volume that has used no feature yet.
    pub fn new(map: VolumeMap, replica: u16, stripe: u16, force: bool) -> VolumeState {
        VolumeState {
            map,
            replica,
            stripe,
            started: false,
            force,
            progress: None,
            scrub: None,
            quotas: Default::default(),
            snapshots: Default::default(),
            mirrors: Default::default(),
            pending_quotas: Default::default(),
            discard_offers: Default::default(),
            former_bricks: Default::default(),
            drained_sets: Default::default(),
            browsed_snapshots: Default::default(),
            schedule_counts: Default::default(),
            schedule_starved: Default::default(),
            restore_skips: Default::default(),
            missed_restore: Default::default(),
            coding: None,
            rebuilding: Default::default(),
        }
    }

    /// Whether the nodes open its bricks. A stopped volume is opened for a snapshot, and admits no mounts meanwhile.
    pub fn is_open(&self) -> bool {
        self.started || self.snapshots.creating.is_some()
    }

    /// The bricks in order.
    pub fn members(&self) -> impl Iterator<Item = &MemberMap> {
        self.map.sets.iter().flat_map(|set| &set.members)
    }

    /// The same with those that are to take the place of others.
    pub fn bricks(&self) -> impl Iterator<Item = &MemberMap> {
        self.map.sets.iter().flat_map(|set| set.bricks())
    }

    /// Whether the bricks have to be told of a change from the other state.
    pub fn differs_for_bricks(&self, other: &VolumeState) -> bool {
        self.map != other.map
            || self.quotas != other.quotas
            || self.snapshots != other.snapshots
            || self.mirrors != other.mirrors
            || self.pending_quotas != other.pending_quotas
            || self.drained_sets != other.drained_sets
            || self.coding != other.coding
            || self.rebuilding != other.rebuilding
            || self.coding.is_some() && self.scrub != other.scrub
    }

    /// Its type as `volume info` prints it.
    pub fn type_name(&self) -> &'static str {
        match self.coding.filter(|coding| coding.is_on) {
            Some(coding) if self.members().count() > coding.geometry.width().into() => "Distributed-Disperse",
            Some(_) => "Disperse",
            None => volume_spec::type_name(self.members().count(), self.replica, self.stripe),
        }
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
