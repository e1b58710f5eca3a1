//! Messages that arrive before the map of their epoch.
//!
//! The replicas of a set learn of a new epoch a few milliseconds apart. A backup that dropped the primary's first messages
//! would stall the set until they are resent, 0.4 s later. Keeping them is safe: the network may delay any message.

use brickfs_common::ids::BrickId;
use brickfs_replication::message::{Message, ToMember};

/// The last early message of each of the two kinds that a primary starts an epoch with.
#[derive(Default)]
pub struct Early {
    lease_request: Option<(BrickId, Message)>,
    stream_start: Option<(BrickId, Message)>,
}

impl Early {
    /// Keeps a copy of the message if it belongs to an epoch after `epoch`.
    pub fn keep(&mut self, epoch: u64, from: BrickId, message: &Message) {
        let slot = match message {
            Message::Request(request) if request.epoch > epoch => &mut self.lease_request,
            Message::ToMember(stream, ToMember::Begin) if stream.epoch > epoch => &mut self.stream_start,
            _ => return,
        };
        *slot = Some((from, message.clone()));
    }

    /// The kept messages and their senders, to be delivered again.
    pub fn take(&mut self) -> Vec<(BrickId, Message)> {
        self.lease_request.take().into_iter().chain(self.stream_start.take()).collect()
    }
}
