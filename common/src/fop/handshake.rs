//! The messages that start a session, and the features that they negotiate.

use super::ObjectRef;
use crate::activity::Origin;
use crate::ids::{ClientId, ClusterId, Gfid, NodeId, VolumeId};
use crate::lock_proofs::LockProof;
use crate::locks::HeldLock;
use crate::writeback::Status;
use bytes::Bytes;

/// The session's first message. Its wire form is fixed for life.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// Oldest protocol version that the client speaks.
    pub protocol_min: u32,
    /// Newest protocol version that the client speaks.
    pub protocol_max: u32,
    /// Feature bits that the client has.
    pub features: u64,
    /// The cluster that the client expects, if it knows.
    pub cluster: Option<ClusterId>,
    /// The volume's name.
    pub volume: String,
    /// The volume's id, if known: a re-created volume of the same name is another one.
    pub volume_id: Option<VolumeId>,
    /// The client.
    pub client: ClientId,
    /// Counts the sessions of this client on this node; a lower one is refused from then on.
    pub session: u64,
    /// Objects that the client holds open, announced again after a lost session or a restart.
    pub open_objects: Vec<(ObjectRef, u32)>,
    /// The lowest request number not yet answered.
    pub lowest_unanswered: u64,
    /// Locks that the client holds, announced again after a lost session or a restart.
    pub locks: Vec<OwnedLock>,
    /// The epoch of each set that it goes by: what it announces is what it has of sets that this node leads in these.
    /// Empty where no set has several members.
    pub epochs: Vec<u64>,
    /// For each set in `epochs`, the last epoch whose primary has accepted the client's locks. Older releases send none.
    pub reclaimed_in: Vec<u64>,
    /// The client's host and release, for reports.
    pub origin: Origin,
    /// The status of a mount with `-o writeback`.
    pub writeback: Option<Box<Status>>,
}

/// A lock as a session handshake announces it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnedLock {
    /// The file.
    pub gfid: Gfid,
    /// The client's number of the owner.
    pub owner: u64,
    /// The lock.
    pub lock: HeldLock,
    /// The proof that came with its grant.
    pub proof: Option<LockProof>,
}

/// The server's answer to `Hello`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Welcome {
    /// Protocol version of this session.
    pub protocol: u32,
    /// Feature bits that both have.
    pub features: u64,
    /// The client's lease in milliseconds, renewed by any message.
    pub lease_ms: u32,
    /// The client's lease had ended: the locks that it announced may be others' by now, and it has none.
    pub locks_lost: bool,
    /// The node that answers the handshake.
    pub node: NodeId,
    /// What there is to know of the volume.
    pub news: VolumeNews,
    /// On the node's own socket: the file with the node's key and certificate, by which a mount on this machine reaches
    /// the other nodes. Empty elsewhere.
    pub identity_path: String,
    /// The directory that is the root for this client, where that is not the volume's own.
    pub root: Option<ObjectRef>,
}

/// What a client has to know of its volume: sent in the handshake, and again whenever it changes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeNews {
    /// How many commands have made the state of the cluster that this is of: the more, the newer.
    pub applied: u64,
    /// The volume map as JSON (`cluster::map::VolumeMap`).
    pub map_json: Bytes,
    /// The nodes that have sets of the volume, and where they are reached.
    pub nodes: Vec<(NodeId, Vec<String>)>,
    /// The node that tells this has lost the only voter of the cluster, and offers to answer reads from its own copies
    /// without a lease (PROTOCOL 24).
    pub stands_in: bool,
    /// Files that this client has open and that have moved to a set of this node, with their new homes. Nobody can use
    /// them until the client has announced them in a handshake, with a count of 0 if it has closed them.
    pub arrivals: Vec<ObjectRef>,
}

/// The protocol version of this build.
pub const PROTOCOL_VERSION: u32 = 1;
/// Feature of a client: it accepts a shared-memory buffer in the handshake, and puts large writes there.
pub const FEATURE_LENT_DATA: u64 = 1;
/// Feature of a session: its client reaches no other node, and takes what `VolumeNews::stands_in` offers.
pub const FEATURE_STAND_IN: u64 = 2;
/// Feature of a client: the memory that it is lent may have rings for calls and replies behind the data.
pub const FEATURE_RINGS: u64 = 4;
/// Feature of a client: it follows layout changes and objects that move.
pub const FEATURE_ELASTIC: u64 = 8;
/// Feature of a client: it reads and writes striped files.
pub const FEATURE_STRIPES: u64 = 16;
/// Feature of a session: its client holds no lock on any node and waits for none. Each `Fop::Renew` says whether that is still so.
pub const FEATURE_NO_LOCKS: u64 = 1 << 32;
/// Feature of a session, set by the node: the client has named no volume, and the cluster has others that are not served.
pub const FEATURE_VOLUME_WAS_CHOSEN: u64 = 1 << 37;
