//! A member's part in the chain that carries bulk data (`forwarding`).

use super::Member;
use crate::forwarding::{Forwarded, Limits, Stall};
use brickfs_common::ids::NodeId;

impl Member {
    /// Call it once the cluster is at version 10, when all backups can forward.
    pub fn enable_forwarding(&mut self, limits: Limits) {
        self.base.forwarding = Some(limits);
    }

    /// Says on which node the mount runs whose write is committed next. An ID that is not a replica's node has no effect.
    pub fn note_writer(&mut self, node: Option<NodeId>) {
        if let Some(primary) = &mut self.primary {
            primary.chain.writer = node;
        }
    }

    /// The last stall of the chain, once.
    pub fn take_stall(&mut self) -> Option<Stall> {
        self.primary.as_mut()?.chain.stall.take()
    }

    /// Passes an effect on, once. That precedes its application here, so that the next backup does not wait for this disk.
    pub fn pass_on(&mut self, forwarded: &mut Forwarded) {
        if let Some((next, message)) = forwarded.take_next().filter(|_| forwarded.stream == self.backup.stream()) {
            self.base.send(next, message);
        }
    }

    pub(super) fn take_forwarded(&mut self, mut forwarded: Forwarded) {
        self.pass_on(&mut forwarded);
        self.backup.on_message(&mut self.base, forwarded.primary, forwarded.stream, forwarded.into_apply());
    }
}
