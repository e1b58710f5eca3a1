//! What a node reports about one of its bricks.

use super::Cause;
use crate::cluster::map::MemberMap;
use crate::ids::{BrickId, SetId};
use crate::scrub::Progress;
use crate::scrub::damage::{LedgerStatus, Mark};
use serde::{Deserialize, Serialize};

/// Something wrong that a node has noticed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// Its kind.
    pub cause: Cause,
    /// One line for people.
    pub message: String,
}

impl Fault {
    /// A fault with this message.
    pub fn new(cause: Cause, message: impl Into<String>) -> Fault {
        Fault { cause, message: message.into() }
    }
}

/// What a node reports about one of its bricks. Older releases omit the fields that have a default.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BrickStatus {
    /// The brick.
    pub brick: BrickId,
    /// Its set.
    pub set: SetId,
    /// Its directory.
    pub path: String,
    /// Whether it is served.
    pub online: bool,
    /// Why not.
    pub error: Option<String>,
    /// Size of its file system in bytes.
    pub total_bytes: u64,
    /// Free bytes of its file system.
    pub free_bytes: u64,
    /// Identifies its file system on its node.
    #[serde(default)]
    pub device: Option<u64>,
    /// Its file system has reached the reserve.
    #[serde(default)]
    pub is_full: bool,
    /// The free space below which it refuses new data.
    #[serde(default)]
    pub reserve_bytes: u64,
    /// What was found damaged.
    pub damage: Vec<String>,
    /// A recovery scan is running after a power loss.
    pub is_mending: bool,
    /// What it has sent to other members to heal them, since it was opened.
    #[serde(default)]
    pub heal_sent_bytes: u64,
    /// Members that this one brings in sync, with how many keys are left of each.
    #[serde(default)]
    pub left: Vec<(BrickId, u64)>,
    /// The kind of `error`.
    #[serde(default)]
    pub cause: Option<Cause>,
    /// Only for an open replica.
    #[serde(default)]
    pub readiness: Option<Readiness>,
    /// Faults of this brick that do not take it out of service.
    #[serde(default)]
    pub faults: Vec<Fault>,
    /// Faults of its set. Several replicas may report the same.
    #[serde(default)]
    pub set_faults: Vec<Fault>,
    /// Lines for `volume status` that do not make the volume unhealthy.
    #[serde(default)]
    pub notices: Vec<String>,
    /// Its checksums, if it is open and has them.
    #[serde(default)]
    pub ledger: Option<LedgerStatus>,
    /// Its first damaged ranges, in order.
    #[serde(default)]
    pub marks: Vec<Mark>,
    /// The first ranges of `LedgerStatus::unverified_bytes`.
    #[serde(default)]
    pub unverified: Vec<Mark>,
    /// The first damaged ranges in its images, beginning with the unreadable ones.
    #[serde(default)]
    pub image_damage: Vec<crate::scrub::images::ImageDamage>,
    /// The number of all such ranges.
    #[serde(default)]
    pub image_damage_count: usize,
    /// Its current or last scrub.
    #[serde(default)]
    pub scrub: Option<Progress>,
    /// Its unfinished background jobs.
    #[serde(default)]
    pub jobs: Vec<crate::jobs::JobStatus>,
    /// Its part in erasure coding, if it is open.
    #[serde(default)]
    pub coding: crate::coding::BrickCoding,
}

/// What a planned stop needs to know of a replica.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Readiness {
    /// It is the primary, and admits requests.
    pub serves: bool,
    /// If the primary handed over now, it could serve without waiting for a lease to expire.
    pub can_take_over: bool,
    /// Its node is about to exit.
    pub is_stopping: bool,
}

impl BrickStatus {
    /// A brick that works, without its figures.
    pub fn new(set: SetId, member: &MemberMap) -> BrickStatus {
        BrickStatus {
            brick: member.brick,
            set,
            path: member.path.clone(),
            online: true,
            error: None,
            total_bytes: 0,
            free_bytes: 0,
            device: None,
            is_full: false,
            reserve_bytes: 0,
            damage: Vec::new(),
            is_mending: false,
            heal_sent_bytes: 0,
            left: Vec::new(),
            cause: None,
            readiness: None,
            faults: Vec::new(),
            set_faults: Vec::new(),
            notices: Vec::new(),
            ledger: None,
            marks: Vec::new(),
            unverified: Vec::new(),
            image_damage: Vec::new(),
            image_damage_count: 0,
            scrub: None,
            jobs: Vec::new(),
            coding: Default::default(),
        }
    }

    /// Marks the brick as out of service.
    pub fn take_offline(&mut self, fault: Fault) {
        (self.online, self.cause, self.error) = (false, Some(fault.cause), Some(fault.message));
    }
}
