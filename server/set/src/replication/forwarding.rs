//! The driver's part of the chain of backups (`brickfs_replication::forwarding`).

use crate::SetEngine;
use brickfs_common::ids::NodeId;
use brickfs_replication::forwarding::{Limits, Stall};
use brickfs_replication::message::Message;
use brickfs_store::limit::Limit;

pub(super) const LIMITS: Limit<Limits> = Limit { real: Limits::REAL, small: Limits::SMALL };

/// Says on which node the mount runs whose write is committed next.
pub fn note_writer(engine: &mut SetEngine, node: Option<NodeId>) {
    if let Some(replica) = engine.replica_mut() {
        replica.member.note_writer(node);
    }
}

/// Passes bulk data on now, although this brick takes the message only later.
pub fn pass_on(engine: &mut SetEngine, message: &mut Message) {
    if let (Some(replica), Message::Forwarded(forwarded)) = (engine.replica_mut(), message) {
        replica.member.pass_on(forwarded);
        replica.pump();
    }
}

/// Logs why large writes have become slower.
pub(super) fn report_stall(engine: &mut SetEngine) {
    let (set, Some(replica)) = (engine.id, engine.replica_mut()) else { return };
    if let Some(Stall { brick, pause_ms }) = replica.member.take_stall()
        && let Some(backup) = replica.member.map().member(brick)
    {
        tracing::info!(
            %set,
            backup = format!("{}:{}", backup.node_name, backup.path),
            "this backup or the link to it is too slow for the chain of backups: sending directly for {} s",
            pause_ms / 1_000
        );
    }
}
