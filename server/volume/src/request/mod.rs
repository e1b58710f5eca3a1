//! A request, its states and its results: what the pipeline shares with the operations that it calls.

mod outcome;
pub(crate) mod running;

use crate::Volume;
use brickfs_common::fop::{CallHeader, Fop};
use brickfs_common::ids::{ClientId, SetId};
use brickfs_common::writeback::Queued;
use brickfs_set::Asker;
pub use outcome::{Outcome, Progress, Ran, from_reply, to_reply, with_others};

/// A client's request.
#[derive(Clone)]
pub struct Request {
    /// The handle with which it runs, which says whether it may read without a lease.
    pub volume: Volume,
    /// The client.
    pub client: ClientId,
    /// The session in which it arrived.
    pub session: u64,
    /// Its header.
    pub header: CallHeader,
    /// The operation.
    pub fop: Fop,
    /// The data that it reads has been compared with the other replicas (`read_check`).
    pub is_compared: bool,
    /// How often it has waited for a repair (`damaged_reads`).
    pub repairs: u8,
}

/// The part of a request that operations need.
#[derive(Clone, Copy)]
pub struct Ask {
    /// The client and its request number.
    pub asker: Asker,
    /// The set that the client addressed.
    pub set: SetId,
    /// The user.
    pub uid: u32,
    /// The group.
    pub gid: u32,
    /// See `CallHeader::is_prefetch`.
    pub is_prefetch: bool,
    /// See `CallHeader::queued`.
    pub queued: Option<Queued>,
}

impl Request {
    /// A request as it has arrived.
    pub fn new(volume: Volume, client: ClientId, session: u64, header: &CallHeader, fop: Fop) -> Request {
        Request { volume, client, session, header: header.clone(), fop, is_compared: false, repairs: 0 }
    }

    /// The client's number for it.
    pub fn number(&self) -> u64 {
        self.header.request
    }

    /// The set that the client addressed.
    pub fn set(&self) -> SetId {
        SetId(self.header.set)
    }

    /// See `Ask`.
    pub fn ask(&self) -> Ask {
        let asker = Asker { client: self.client, request: self.number() };
        let CallHeader { uid, gid, is_prefetch, queued, .. } = self.header;
        Ask { asker, set: self.set(), uid, gid, is_prefetch, queued }
    }
}
