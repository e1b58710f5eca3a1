//! What nodes ask of each other about bricks: checks and the making of new ones for a volume that one of them creates,
//! and how those that are there are.

use crate::manager::CommandId;
use crate::manager::brick_path::BrickPath;
use crate::manager::peers::hints::Addresses;
use crate::manager::peers::{PeerClient, describe};
use anyhow::{Context as _, bail};
use brickfs_cluster::command::{BrickAt, Command, CreateVolume, ReplaceBrick};
use brickfs_common::activity::View;
use brickfs_common::cluster::adoption::AdoptOrder;
use brickfs_common::ids::{BrickId, ClientId, Gfid, NodeId, SetId, VolumeId};
use brickfs_proto::v1::BricksRequest;
use brickfs_records::findings;
use brickfs_set::replication::comparison::Coordinator;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;

/// How long a node may take for an order; bricks are made on slow disks, too.
pub(super) const ORDER_TIMEOUT: Duration = Duration::from_secs(30);

/// Something to do with bricks of the node that gets it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum BrickOrder {
    /// Look whether these can be bricks of a new volume. Answers a `Site` for each.
    Check {
        /// Name of the volume.
        volume: String,
        /// Take doubtful ones.
        force: bool,
        /// The bricks.
        bricks: Vec<BrickPath>,
        /// How many commands made the state that they are checked against, at least.
        applied: u64,
    },
    /// Make the bricks of a volume that will be committed then.
    Make {
        /// Id of the command.
        id: CommandId,
        /// The volume.
        create: CreateVolume,
        /// When all its bricks were made, milliseconds since 1970: copies begin equal.
        #[serde(default)]
        made_ms: u64,
    },
    /// The create has ended.
    End {
        /// The volume.
        volume: VolumeId,
        /// Whether there is such a volume now.
        is_done: bool,
    },
    /// Make one brick that will take the place of another one then.
    MakeOne {
        /// Id of the command.
        id: CommandId,
        /// Which, and whose place.
        replace: ReplaceBrick,
        /// Take a doubtful one.
        force: bool,
        /// When it is made, milliseconds since 1970.
        made_ms: u64,
        /// How many commands made the state that it is checked against, at least.
        applied: u64,
    },
    /// Make the disk at a brick's path ready, if there is another one.
    MakeReady {
        /// The brick.
        at: BrickAt,
        /// Take a doubtful one.
        force: bool,
        /// When it is made, milliseconds since 1970.
        made_ms: u64,
        /// How many commands made the state that it is checked against, at least.
        applied: u64,
    },
    /// Create the bricks that a command is about to add to a volume.
    MakeAdded(Box<MakeAdded>),
    /// Answers the id and the `Disk` of each brick of a volume.
    Disks {
        /// The volume.
        volume: VolumeId,
        /// The node waits until its cluster state is at least this recent.
        applied: u64,
    },
    /// Refuses unless these bricks of a stopped volume have everything, so that their replicas can be removed.
    CheckComplete {
        /// The volume.
        volume: VolumeId,
        /// The bricks, all on the node.
        bricks: Vec<BrickId>,
        /// The node waits until its cluster state is at least this recent.
        applied: u64,
    },
    /// Take note of these addresses. Answers the node's own `Announcement`.
    Announce(Announcement),
    /// Answers the node's cluster state, for a node that rebuilds the Raft log.
    ClusterState {},
    /// Answers the node's `NodeFacts`.
    Inspect {},
    /// Answers a `BrickStatus` for each brick of a volume, once the node follows a state that is new enough.
    Status {
        /// The volume.
        volume: VolumeId,
        /// How many commands made that state.
        applied: u64,
    },
    /// Test the disks of a volume's bricks, so that the next `Status` shows any that has just failed. Unknown to 0.5.0.
    TestDisks {
        /// The volume.
        volume: VolumeId,
    },
    /// Waits until a volume's bricks follow a state that is new enough. Answers an `Unsettled` if they do not. Since
    /// cluster version 7.
    Settle {
        /// The volume.
        volume: VolumeId,
        /// How many commands made that state.
        applied: u64,
    },
    /// Make the checksums of a volume's bricks durable. Answers the sets where that failed, and why. Since cluster version 7.
    StoreChecksums {
        /// The volume.
        volume: VolumeId,
        /// The least Raft index of the state whose options count.
        applied: u64,
    },
    /// Answers the `Contacts` of a volume, if it is served.
    Contacts {
        /// The volume.
        volume: VolumeId,
    },
    /// Store what a comparison has found. Since cluster version 7.
    StoreFinding {
        /// The volume.
        volume: VolumeId,
        /// The set that was compared.
        set: SetId,
        /// The result.
        finding: findings::Finding,
    },
    /// An operator's comparison has read all data of a set and found the replicas equal. Unknown to 0.5.0.
    ClearReports {
        /// The volume.
        volume: VolumeId,
        /// The set.
        set: SetId,
        /// How long ago the comparison began. Later reports stay.
        age_ms: u64,
    },
    /// End the interrupted replacements that have made a brick here. Answers whether there were any. Unknown to 0.5.0.
    EndReplacements {
        /// The brick's directory.
        path: String,
    },
    /// Answers the damaged ranges of a file. Since cluster version 7.
    ListDamage(FileOnBrick),
    /// Take the present contents of a damaged file as correct. Since cluster version 7.
    AcceptDamage(FileOnBrick),
    /// Accept the unconfirmed and the unverified data of a file, and answer whether it has any. Since 0.5.0.
    AcceptUnverified(FileOnBrick),
    /// Answers the ID and the `Estimate` of each brick whose snapshots have been measured. Since 0.4.0.
    HeldSpace {
        /// The volume.
        volume: VolumeId,
        /// The node waits until its cluster state is at least this recent.
        applied: u64,
    },
    /// Answers the bricks whose file system cannot share blocks. Since 0.4.0.
    WithoutReflinks {
        /// The volume.
        volume: VolumeId,
        /// The node waits until its cluster state is at least this recent.
        applied: u64,
    },
    /// Answers the brick and the number of each image that is known to lack a file. Since 0.4.0.
    IncompleteImages {},
    /// Answers whether the names of a brick have to be checked. Since cluster version 9.
    NameCheck(NameCheckOrder),
    /// Begin an adoption. Answers an `AdoptionReport`. Since cluster version 8.
    Adopt {
        /// Its arguments.
        order: AdoptOrder,
        /// The node waits until its cluster state is at least this recent.
        applied: u64,
    },
    /// Answers the `AdoptionReport` of an adoption that has begun. Since cluster version 8.
    AdoptJob {
        /// The number in its first report.
        job: u64,
    },
    /// Test the disk of a spare. Answers a `SpareDisk`. Since cluster version 9.
    ProbeSpare {
        /// Its directory.
        path: String,
        /// Take a doubtful one.
        force: bool,
        /// Where its file system has to be mounted, unless the spare is new.
        mount_point: Option<String>,
    },
    /// Test the disk of a former brick. Answers a `SpareDisk`. Since cluster version 10.
    ProbeFormer(brickfs_common::cluster::map::MemberMap),
    /// A question or order about mounts.
    Activity(ActivityOrder),
    /// The Raft leader is stopping: start an election. Answers whether the node did.
    Campaign {
        /// The sender's term.
        term: u64,
    },
}

impl BrickOrder {
    /// As the audit log says it; `None` for what changes nothing.
    pub fn describe(&self) -> Option<String> {
        match self {
            BrickOrder::Check { .. } | BrickOrder::Status { .. } | BrickOrder::Disks { .. } => None,
            BrickOrder::StoreChecksums { .. } | BrickOrder::IncompleteImages {} | BrickOrder::NameCheck(_) => None,
            BrickOrder::HeldSpace { .. } | BrickOrder::WithoutReflinks { .. } => None,
            BrickOrder::Adopt { order, .. } => (!order.check).then(|| format!("adoption of {}", order.brick)),
            BrickOrder::AdoptJob { .. } | BrickOrder::ProbeSpare { .. } | BrickOrder::ProbeFormer(_) => None,
            BrickOrder::MakeAdded(make) => Some(format!("new bricks of volume {}", make.volume)),
            BrickOrder::CheckComplete { .. } | BrickOrder::Contacts { .. } | BrickOrder::TestDisks { .. } => None,
            BrickOrder::Activity(ActivityOrder::Evict { mount, .. }) => Some(format!("eviction of mount {mount}")),
            BrickOrder::Announce(_) | BrickOrder::ClusterState {} | BrickOrder::Activity(_) => None,
            BrickOrder::Inspect {} | BrickOrder::StoreFinding { .. } => None,
            BrickOrder::Campaign { .. } | BrickOrder::Settle { .. } | BrickOrder::ListDamage(_) => None,
            BrickOrder::AcceptDamage(_) | BrickOrder::AcceptUnverified(_) => {
                Some("acceptance of a damaged file".to_owned())
            }
            BrickOrder::ClearReports { volume, set, .. } => {
                Some(format!("end of the reports of damage in set {set} of volume {volume}"))
            }
            BrickOrder::EndReplacements { path } => Some(format!("end of interrupted replacements by {path}")),
            BrickOrder::Make { create, .. } => Some(format!("bricks of volume {}", create.name)),
            BrickOrder::MakeOne { replace, .. } => {
                Some(format!("brick {} in the place of another one", replace.new.path))
            }
            BrickOrder::MakeReady { at, .. } => Some(format!("another disk for brick {}", at.brick)),
            BrickOrder::End { volume, is_done } => {
                Some(format!("end of the create of volume {volume}, {}", if *is_done { "done" } else { "given up" }))
            }
        }
    }
}

/// A node has said why it does not carry out an order, and has left nothing of it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Refused(pub(super) String);

/// Asks another node to carry out an order, and waits for a while.
pub(super) async fn ask(
    client: Option<PeerClient>,
    name: String,
    json: Vec<u8>,
    within: Duration,
) -> anyhow::Result<Vec<u8>> {
    let mut client = client.with_context(|| format!("node '{name}' has no address"))?;
    let reply = match timeout(within, client.bricks(BricksRequest { json: json.into() })).await {
        Ok(Ok(reply)) => reply.into_inner(),
        Ok(Err(status)) => bail!("node '{name}': {}", describe(&status)),
        Err(_) => bail!("node '{name}' did not answer within {} s", within.as_secs_f32()),
    };
    if !reply.refusal.is_empty() {
        return Err(Refused(reply.refusal).into());
    }
    Ok(reply.json.into())
}

/// A node's own addresses and its hints about others. Sent in both directions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Announcement {
    pub(super) from: NodeId,
    pub(super) addresses: Addresses,
}

/// What a node is asked about the mounts that it serves.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // each variant describes its operands
pub enum ActivityOrder {
    /// Answers the node's `ActivityReport` on a volume.
    Report { volume: VolumeId, view: View },
    /// Answers the paths that the node finds for these files.
    Paths { volume: VolumeId, files: Vec<Gfid> },
    /// Refuses a mount, and answers when its lease has expired.
    Evict { volume: VolumeId, mount: ClientId },
    /// Answers a `MountRelease` for each mount of any volume.
    Releases {},
    /// Answers the `VolumeFigures` of all volumes, for `brickctl status` and the status page.
    Figures {
        #[serde(default)]
        for_page: bool,
    },
    /// Answers when the mounts with `-o writeback` have delivered their queued changes, with a line about each that has not.
    Drain { volume: VolumeId, reports: bool },
}

/// Tells a node to create the bricks that a command is about to add on it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MakeAdded {
    /// The id under which the command will be proposed.
    pub id: CommandId,
    /// The volume.
    pub volume: VolumeId,
    /// The command.
    pub command: Command,
    /// Accept bricks on the root file system.
    pub force: bool,
    /// The creation time of all new bricks, in milliseconds since 1970, so that replicas start out equal.
    pub made_ms: u64,
    /// The node waits until its cluster state is at least this recent.
    pub applied: u64,
}

/// A file, or its stripe parts, on a node's brick of a set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FileOnBrick {
    pub(super) volume: VolumeId,
    pub(super) set: SetId,
    pub(super) pieces: BTreeSet<Gfid>,
}

/// Asks a brick's node for its `Standing`. It travels as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NameCheckOrder {
    pub(super) volume: VolumeId,
    pub(super) set: SetId,
    pub(super) brick: BrickId,
    /// The check that a comparison has completed.
    pub(super) completed: Option<u64>,
    /// That comparison has healed something, and left no difference.
    pub(super) has_healed_all: bool,
    /// The process that asks. A comparison that its node began before a restart no longer keeps the brick busy.
    #[serde(default)]
    pub(super) coordinator: Option<Coordinator>,
}
