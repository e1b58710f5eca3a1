//! Cache leases: a set's promise to tell a mount before anyone can see a change of something that the mount has cached.
//! `docs/internals/leases.md` describes the protocol. This module has its messages and the session's bookkeeping.

mod local_opens;
mod terms;
mod xattrs;

pub use local_opens::LocalOpens;
pub use terms::Terms;
pub use xattrs::Xattrs;

use crate::attr::Timestamp;
use crate::ids::{Gfid, SetId};
use crate::replicate::position::Position;
use std::time::{Duration, Instant};

/// How long a read waits for a backup.
pub const BACKUP_PATIENCE: Duration = Duration::from_secs(1);

/// The longest term: the time for which a mount may use a set's leases after it has sent a request.
pub const TERM: Duration = Duration::from_secs(1);

/// Feature of a session: its mount has files open that it opened under a lease, on any node.
pub const FEATURE_LOCAL_OPENS: u64 = 1 << 15;

/// What a lease covers on the set that has granted it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum LeaseKey {
    /// An object's attributes, extended attributes, link target and data, and the names that are known to lead to it.
    Object(Gfid),
    /// The set's part of a directory's listing, and the names that the set has reported as absent.
    Names(Gfid),
}

impl LeaseKey {
    /// The object or directory.
    pub fn gfid(mut self) -> Gfid {
        *self.gfid_mut()
    }

    /// The same, for translation.
    pub fn gfid_mut(&mut self) -> &mut Gfid {
        let (LeaseKey::Object(gfid) | LeaseKey::Names(gfid)) = self;
        gfid
    }
}

/// A lease that covers a part of a reply.
pub type Lease = (SetId, LeaseKey);

/// What a session tells the mount's cache.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LeaseEvent {
    /// The set's leases may be used before this time.
    Term(SetId, Instant),
    /// These leases have ended.
    Recalled {
        /// The set that granted them.
        set: SetId,
        /// The cache may not have all of them.
        keys: Vec<LeaseKey>,
        /// Why.
        cause: Cause,
    },
    /// All leases of the set have ended, and so has its term.
    Voided(SetId),
}

/// Why leases are recalled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// Somebody else has changed what they cover.
    Change,
    /// A request of this mount has. Its reply does not wait for the recall.
    OwnChange,
    /// The server's table is full. Nothing has changed.
    Limit,
}

/// The leases and the term that one set adds to a reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Grant {
    /// The set.
    pub set: SetId,
    /// The number of the set's latest recall in this session.
    pub last_recall: u64,
    /// Counts from when the request was sent, and only once `last_recall` has been processed.
    pub term: Duration,
    /// The leases.
    pub keys: Vec<LeaseKey>,
    /// All acknowledged changes lie at or below it, and its epoch is the primary's. `None` without replicas, and before
    /// cluster version 8.
    pub mark: Option<Position>,
    /// The extended attributes of the objects, in the order of `keys`. Empty unless the request has asked for them.
    pub xattrs: Vec<Option<Xattrs>>,
}

/// The state of a leased file that a backup must have to serve a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileVersion {
    /// The file as it was at this `Grant::mark`.
    pub mark: Position,
    /// Its size on the primary. The size and the time reveal an edit that was made directly on a brick.
    pub size: u64,
    /// Its modification time on the primary.
    pub mtime: Timestamp,
}

/// A set's message that ends leases. The recalls of a set arrive in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recall {
    /// The set.
    pub set: SetId,
    /// Counts the set's recalls in this session, from 1.
    pub number: u64,
    /// `None` stands for all leases of the set.
    pub keys: Option<Vec<LeaseKey>>,
    /// Why.
    pub cause: Cause,
}

impl Recall {
    /// The recall as the cache sees it.
    pub fn event(&self) -> LeaseEvent {
        let Recall { set, cause, .. } = *self;
        self.keys.clone().map_or(LeaseEvent::Voided(set), |keys| LeaseEvent::Recalled { set, keys, cause })
    }
}

/// What a mount that uses leases adds to each request.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LeaseRequest {
    /// The highest number of a change that the mount has stopped waiting for. It will not apply the replies up to this
    /// one to its cache, so those changes recall its leases like another mount's.
    pub last_abandoned: u64,
    /// Only with `Fop::Renew`.
    pub report: Option<Report>,
    /// Programs have lately asked for extended attributes, so the grants should bring them.
    pub wants_xattrs: bool,
}

/// A mount's acknowledgement of recalls to the set that the request addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Report {
    /// A report that is sent again in a later session is ignored.
    pub session: u64,
    /// The number of the last recall that the mount has processed. `u64::MAX` gives up all leases.
    pub acknowledged: u64,
    /// Files that were opened under the recalled leases and are still open, with the number of opens.
    pub opened: Vec<(Gfid, u32)>,
    /// The mount asks for a new term.
    pub wants_term: bool,
}
