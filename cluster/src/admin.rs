//! What `brickctl` asks of `brickd` and what it gets: the JSON inside the unary admin call.

use crate::backup::{BackupText, Restored};
use crate::heal_report::{HealAction, HealInfo, HealJob};
use crate::report::{ClusterReport, RaftReport};
use crate::resize_plan::SurveyAnswer;
use crate::resize_report::{RebalanceAction, RemoveAction, ResizeStatus};
use crate::secret_text::SecretText;
use crate::snapshot::report::{SnapshotOrder, SnapshotReport};
use crate::spares::report::{SpareOrder, SpareReport};
use crate::state::NodeRole;
use crate::stop_report::StopReport;
pub use crate::volume_report::{
    BrickInfo, BrickReport, OptionValue, VolumeInfo, VolumeStatus, option_values, stated_options,
};
use brickfs_common::activity::{ActivityReport, MountVersion, View};
use brickfs_common::cluster::adoption::{AdoptOrder, AdoptionReport};
use brickfs_common::ids::{ClientId, ClusterId, NodeId};
use brickfs_common::quota::report::{QuotaOrder, QuotaReport};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The newest version of these forms. An older `brickctl` refuses unknown fields, so a field that is added to an existing reply
/// must be removed for it in `server/src/manager/admin_versions.rs`.
pub const ADMIN_VERSION: u32 = brickfs_common::versions::ADMIN_VERSIONS.max;

/// How long after its first try a client begins to send a change again whose answer was lost. The cluster remembers
/// commands for longer.
pub const RETRY_FOR: Duration = Duration::from_secs(10);

/// One question or order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[allow(missing_docs)] // the operands are those of the commands of `brickctl`
pub enum AdminCall {
    /// Who answers. Also the sign that `brickd` is ready.
    Node {},
    VolumeCreate {
        name: String,
        replica: u16,
        stripe: u16,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        block_bytes: Option<u64>,
        force: bool,
        bricks: Vec<String>,
    },
    /// Creates an erasure-coded volume. Since admin version 6.
    VolumeCreateDispersed {
        name: String,
        disperse: u16,
        redundancy: Option<u16>,
        force: bool,
        bricks: Vec<String>,
    },
    /// Begins an adoption on the node of its directory, or finds the same one running there.
    VolumeAdopt {
        order: AdoptOrder,
    },
    /// The progress of the adoption of `brick` that reports under `job`.
    VolumeAdoptJob {
        brick: String,
        job: u64,
    },
    VolumeStart {
        name: String,
    },
    VolumeStop {
        name: String,
    },
    VolumeDelete {
        name: String,
    },
    VolumeList {},
    VolumeInfo {
        name: String,
    },
    VolumeStatus {
        name: String,
    },
    VolumeSet {
        name: String,
        key: String,
        value: String,
    },
    VolumeGet {
        name: String,
        key: Option<String>,
    },
    VolumeReset {
        name: String,
        key: Option<String>,
    },
    /// What one brick, `NODE:/PATH`, has is the set's from now on; what the others have is given up.
    VolumeResetSet {
        name: String,
        set: u16,
        from: String,
        accept_loss: bool,
    },
    /// Flushes the in-sync bricks of all sets.
    VolumeSync {
        name: String,
    },
    /// What is left to be healed.
    VolumeHeal {
        name: String,
    },
    /// Begins to compare the members of each set. `job` is a number of the caller's own: given twice, it begins once. It
    /// ends when nobody asks how it stands.
    VolumeHealBegin {
        name: String,
        action: HealAction,
        job: u64,
        /// Limits repairs to the set of this brick, whose version wins where there is no majority.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        from: Option<String>,
    },
    /// How that stands.
    VolumeHealJob {
        job: u64,
    },
    /// The brick `new` is to take the place of `old`, both `NODE:/PATH`. Asked again it changes nothing.
    VolumeReplaceBrick {
        name: String,
        old: String,
        new: String,
        force: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        no_compare: bool,
    },
    /// It is not to, after all.
    VolumeEndReplace {
        name: String,
        old: String,
    },
    /// A brick starts again empty, on the disk that is there now.
    VolumeResetBrick {
        name: String,
        brick: String,
        force: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        no_compare: bool,
    },
    /// Any command about spares.
    Spare {
        order: SpareOrder,
    },
    /// Appends whole replica sets.
    VolumeAddBrick {
        name: String,
        replica: Option<u16>,
        force: bool,
        bricks: Vec<String>,
    },
    VolumeRebalance {
        name: String,
        action: RebalanceAction,
    },
    /// `Start` does not check that the data fits, which takes a `VolumeSurvey`.
    VolumeRemoveBrick {
        name: String,
        replica: Option<u16>,
        bricks: Vec<String>,
        action: RemoveAction,
    },
    /// The status of the current or last run. If `bricks` are given, that run must be their removal.
    VolumeResizeStatus {
        name: String,
        bricks: Vec<String>,
    },
    /// Plans the removal of `bricks`, or a rebalance if there are none. With `is_force` it lists what their loss would cost.
    /// The caller chooses `job` and repeats the call while the answer is `Running`.
    VolumeSurvey {
        name: String,
        replica: Option<u16>,
        bricks: Vec<String>,
        is_force: bool,
        job: u64,
    },
    /// Where the object at `path` is stored.
    VolumeLocate {
        name: String,
        path: String,
    },
    /// What the mounts of a volume are doing.
    VolumeActivity {
        name: String,
        view: View,
    },
    /// Ends the lease of a mount.
    VolumeEvict {
        name: String,
        mount: ClientId,
    },
    VolumeScrub {
        name: String,
        action: brickfs_common::scrub::ScrubAction,
    },
    /// Finding the paths of damaged files walks their bricks.
    VolumeScrubStatus {
        name: String,
        find_paths: bool,
    },
    VolumeJobs {
        name: String,
    },
    VolumeScrubAccept {
        name: String,
        path: String,
    },
    /// The releases of all mounts.
    MountVersions {},
    /// Sets, removes or lists quotas.
    VolumeQuota {
        name: String,
        order: QuotaOrder,
    },
    /// Any command about snapshots.
    Snapshot {
        volume: String,
        order: SnapshotOrder,
    },
    /// The mirrors of a volume.
    MirrorInfo {
        volume: String,
        asks_bricks: bool,
    },
    /// A change of them.
    Mirror {
        volume: String,
        action: crate::command::mirror::MirrorAction,
    },
    /// Whether a node can be stopped safely now.
    PeerCanStop {
        /// Its name; by default the node that is asked.
        node: Option<String>,
    },
    /// Raises the replica count. `bricks` are in set order. Answers the volume.
    VolumeAddReplicas {
        name: String,
        replica: u16,
        force: bool,
        bricks: Vec<String>,
    },
    /// Lowers the replica count.
    VolumeRemoveReplicas {
        name: String,
        replica: u16,
        bricks: Vec<String>,
    },
    /// For `brickctl status`.
    Summary {},
    ClusterStatus {},
    ClusterRaft {},
    /// What each reachable node observes about its machine.
    InspectHosts {},
    /// A node without `advertise`, other nodes or clients takes the address from which it reaches these, or its default if
    /// there are none. Answered like `PeerList`.
    PeerAdvertise {
        towards: Vec<std::net::IpAddr>,
    },
    /// A token that lets one node join, for this long; `None` for an hour. Each call makes a new one.
    PeerToken {
        valid_s: Option<u64>,
    },
    /// The node that is asked joins the cluster of a token. `address` is `host:port` or `host`; without one the
    /// token's own addresses are tried.
    PeerJoin {
        address: Option<String>,
        token: SecretText,
    },
    PeerList {},
    PeerRemove {
        node: String,
    },
    /// Lets a client in, and makes its bundle. Without a volume it may use all.
    ClientAdd {
        name: String,
        is_admin: bool,
        volume: Option<String>,
        read_only: bool,
        subdir: Option<String>,
        squash_root: bool,
    },
    /// Adds a client that may only read metrics, and makes its bundle.
    ScraperAdd {
        name: String,
    },
    /// Like `ClientAdd`, with the rights of `fleet_rights`.
    FleetClientAdd {
        name: String,
        volume: Option<String>,
        read_only: bool,
        subdir: Option<String>,
        squash_root: bool,
        shared: bool,
        manage: bool,
    },
    /// Makes another bundle for an existing client.
    ClientReissue {
        name: String,
    },
    RotateCaStart {
        force: bool,
    },
    RotateCaStatus {},
    RotateCaFinish {
        force: bool,
    },
    ClientList {},
    ClientRemove {
        name: String,
    },
    /// The text of a backup; with a passphrase the authority's key is in it.
    ClusterBackup {
        passphrase: Option<SecretText>,
    },
    /// The node that is asked, alone until now, begins a cluster anew with the state of a backup.
    ClusterRestore {
        text: SecretText,
        passphrase: Option<SecretText>,
        as_node: Option<String>,
        new_authority: bool,
    },
}

impl AdminCall {
    /// Whether the call changes the cluster state: it then carries a command id and runs once.
    pub fn is_change(&self) -> bool {
        match self {
            AdminCall::Node {} | AdminCall::VolumeList {} | AdminCall::VolumeInfo { .. } => false,
            AdminCall::VolumeStatus { .. } | AdminCall::VolumeGet { .. } | AdminCall::VolumeSync { .. } => false,
            // Nothing of it is in the cluster state.
            AdminCall::VolumeHeal { .. } | AdminCall::VolumeHealBegin { .. } | AdminCall::VolumeHealJob { .. } => false,
            AdminCall::ClusterStatus {} | AdminCall::ClusterRaft {} | AdminCall::PeerList {} => false,
            // Neither has to run once: an unused token ends by itself, and a node that has joined says so.
            AdminCall::PeerToken { .. } | AdminCall::PeerJoin { .. } => false,
            AdminCall::PeerAdvertise { .. } => false,
            AdminCall::ClusterBackup { .. } | AdminCall::ClientList {} => false,
            AdminCall::InspectHosts {} | AdminCall::Summary {} => false,
            AdminCall::Spare { order } => !matches!(order, SpareOrder::List {}),
            AdminCall::RotateCaStatus {} | AdminCall::ClientReissue { .. } => false,
            AdminCall::RotateCaStart { .. } | AdminCall::RotateCaFinish { .. } | AdminCall::ScraperAdd { .. } => true,
            AdminCall::ClientAdd { .. } | AdminCall::FleetClientAdd { .. } | AdminCall::ClientRemove { .. } => true,
            // Its id tells a repetition from a restore on a node that has volumes.
            AdminCall::PeerRemove { .. } | AdminCall::ClusterRestore { .. } => true,
            AdminCall::VolumeCreate { .. } | AdminCall::VolumeStart { .. } | AdminCall::VolumeStop { .. } => true,
            AdminCall::VolumeDelete { .. } | AdminCall::VolumeSet { .. } | AdminCall::VolumeReset { .. } => true,
            AdminCall::VolumeResetSet { .. } | AdminCall::VolumeResetBrick { .. } => true,
            AdminCall::VolumeAddReplicas { .. } | AdminCall::VolumeRemoveReplicas { .. } => true,
            AdminCall::VolumeReplaceBrick { .. } | AdminCall::VolumeEndReplace { .. } => true,
            AdminCall::VolumeAddBrick { .. } | AdminCall::VolumeRemoveBrick { .. } => true,
            AdminCall::VolumeRebalance { .. } | AdminCall::VolumeScrub { .. } => true,
            AdminCall::Snapshot { order, .. } => !matches!(order, SnapshotOrder::List {}),
            AdminCall::Mirror { .. } | AdminCall::VolumeCreateDispersed { .. } => true,
            AdminCall::MirrorInfo { .. } => false,
            AdminCall::VolumeQuota { order, .. } => !matches!(order, QuotaOrder::List { .. }),
            AdminCall::VolumeScrubStatus { .. } | AdminCall::VolumeScrubAccept { .. } => false,
            AdminCall::VolumeJobs { .. } => false,
            // The directory holds the ID of its volume, so a repeated adoption creates no second one.
            AdminCall::VolumeAdopt { .. } | AdminCall::VolumeAdoptJob { .. } => false,
            AdminCall::VolumeLocate { .. } | AdminCall::MountVersions {} | AdminCall::PeerCanStop { .. } => false,
            AdminCall::VolumeActivity { .. } | AdminCall::VolumeEvict { .. } => false,
            AdminCall::VolumeResizeStatus { .. } | AdminCall::VolumeSurvey { .. } => false,
        }
    }
}

/// The answer to a call that did not fail.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AdminResult {
    /// To `Node`.
    Node(NodeInfo),
    /// To changes: nothing more to say.
    Done {},
    /// To `VolumeInfo`, `VolumeCreate`.
    Volume(VolumeInfo),
    /// To `VolumeList`.
    Volumes(Vec<VolumeInfo>),
    /// To `VolumeStatus`, `VolumeStart`.
    Status(VolumeStatus),
    /// To `VolumeGet`.
    Options(Vec<OptionValue>),
    /// To `VolumeHeal`.
    Heal(HealInfo),
    /// To `VolumeHealBegin` and `VolumeHealJob`.
    HealJob(HealJob),
    /// To `VolumeAddBrick`, `VolumeRebalance`, `VolumeRemoveBrick` and `VolumeResizeStatus`.
    Resize(Box<ResizeStatus>),
    /// To `VolumeSurvey`.
    Survey(SurveyAnswer),
    /// To `VolumeAdopt` and `VolumeAdoptJob`.
    Adoption(AdoptionReport),
    /// To `VolumeJobs`.
    Jobs(brickfs_common::jobs::JobReport),
    /// To `VolumeScrub` and `VolumeScrubStatus`.
    Scrub(Box<crate::scrub::report::ScrubStatus>),
    /// Quotas with their usage.
    Quotas(QuotaReport),
    /// To `Snapshot`.
    Snapshots(Box<SnapshotReport>),
    /// To `MirrorInfo`.
    Mirrors(Box<crate::mirror::report::MirrorReport>),
    /// To `VolumeLocate`.
    Location(brickfs_common::stripes::Location),
    /// To `VolumeActivity` and `VolumeEvict`.
    Activity(ActivityReport),
    /// To `PeerCanStop`.
    CanStop(StopReport),
    /// To `MountVersions`.
    MountVersions(Vec<MountVersion>),
    /// To `Summary`.
    Summary(Box<crate::summary::Summary>),
    /// To `ClusterStatus`.
    Cluster(ClusterReport),
    /// To `ClusterRaft`.
    Raft(RaftReport),
    /// To `InspectHosts`.
    Hosts(Vec<brickfs_common::cluster::host_facts::HostReport>),
    /// To `Spare`.
    Spares(SpareReport),
    /// To `PeerToken`.
    Token(JoinToken),
    /// To `PeerJoin`.
    Joined(Joined),
    /// To `PeerList`.
    Peers(Vec<PeerInfo>),
    /// To `ClientAdd`.
    Bundle(BundleText),
    /// To the calls of a CA rotation.
    Ca(crate::ca_rotation::CaReport),
    /// To `ClientList`.
    Clients(Vec<ClientInfo>),
    /// To `ClusterBackup`.
    Backup(BackupText),
    /// To `ClusterRestore`.
    Restored(Restored),
}

/// A join token.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinToken {
    /// The text to carry to the new node.
    pub token: SecretText,
    /// When it is over, in milliseconds since 1970.
    pub ends_ms: u64,
    /// The addresses in it.
    pub addresses: Vec<String>,
}

/// A client's bundle.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BundleText {
    /// The text to carry to the client's machine.
    pub bundle: SecretText,
    /// When its certificate ends, in milliseconds since 1970; it renews itself before that.
    pub ends_ms: u64,
}

/// A client as `client list` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientInfo {
    /// Its name.
    pub name: String,
    /// What its certificates and the audit log call it.
    pub id: NodeId,
    /// `client`, `admin` or `metrics`. Only the first can mount.
    pub role: String,
    /// The volume that it may use; none for all. A volume that was deleted is shown by its id.
    pub volume: Option<String>,
    /// Whether it may change nothing.
    pub read_only: bool,
    /// The directory of the volume that it sees as its root.
    pub subdir: Option<String>,
    /// Whether its root is nobody on the volume.
    pub squash_root: bool,
    /// Whether its bundle is for many hosts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub shared: bool,
    /// Whether it may manage its volume's quotas and snapshots.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub manage: bool,
    /// Since when it is let in, in milliseconds since 1970; 0 where nobody knows.
    pub added_ms: u64,
    /// When its newest certificate ends, in milliseconds since 1970; none without one.
    pub certificate_ends_ms: Option<u64>,
}

/// A node is a member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Joined {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its name there.
    pub name: String,
    /// All nodes by name.
    pub nodes: Vec<String>,
}

/// A node as `peer list` shows it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerInfo {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: NodeId,
    /// What it is for.
    pub role: NodeRole,
    /// `host:port` where other nodes reach it.
    pub addresses: Vec<String>,
    /// How many bricks it has.
    pub bricks_count: usize,
    /// Since when it is a member, in milliseconds since 1970; 0 where nobody knows.
    pub joined_ms: u64,
    /// When its certificate ends, in milliseconds since 1970; none without one.
    pub certificate_ends_ms: Option<u64>,
}

/// The node that answers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NodeInfo {
    /// Its cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Version of its `brickd`.
    pub version: String,
    /// Its process.
    pub pid: u32,
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::volume_spec;
    use std::collections::BTreeMap;

    #[test]
    fn calls_have_a_fixed_form_and_unknown_fields_are_refused() {
        let call = AdminCall::VolumeStart { name: "demo".to_owned() };
        assert_eq!(serde_json::to_string(&call).unwrap(), r#"{"volume_start":{"name":"demo"}}"#);
        assert!(serde_json::from_str::<AdminCall>(r#"{"volume_start":{"name":"demo","now":1}}"#).is_err());
        assert!(serde_json::from_str::<AdminCall>(r#"{"volume_explode":{}}"#).is_err());
        assert!(serde_json::from_str::<AdminCall>(r#"{"node":{"x":1}}"#).is_err());
    }

    #[test]
    fn options_are_listed_with_their_values_in_force() {
        let set = BTreeMap::from([("reserve".to_owned(), "5%".to_owned())]);
        let all = option_values(&set, None).unwrap();
        assert_eq!(all.len(), volume_spec::OPTIONS.len());
        let reserve = option_values(&set, Some("reserve")).unwrap().remove(0);
        assert_eq!((reserve.value.as_str(), reserve.is_default), ("5%", false));
        assert!(option_values(&set, Some("colour")).is_err());
    }
}
