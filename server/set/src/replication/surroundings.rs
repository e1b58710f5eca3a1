//! How a replica reaches its clock, the other replicas and the manager.

use brickfs_common::ids::{BrickId, NodeId, SetId, VolumeId};
use brickfs_common::membership::transition::SetChange;
use brickfs_replication::message::Message;

/// What is around a member: its clock, the other members, the manager.
pub trait Surroundings: Send + Sync {
    /// Milliseconds of a clock that only goes forward, and counts while the machine sleeps.
    fn now_ms(&self) -> u64;
    /// Sends a message to a member on another node. It may be lost.
    fn send(&self, node: NodeId, to: BrickId, message: Message);
    /// Asks the manager for a change of membership that was decided in this epoch.
    fn ask(&self, epoch: u64, change: SetChange);
}

/// A change of membership that a member asks for.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct SetAsk {
    /// The volume.
    pub volume: VolumeId,
    /// The set.
    pub set: SetId,
    /// The epoch that it was decided in.
    pub epoch: u64,
    /// The change.
    pub change: SetChange,
}

/// A message on its way to a member.
#[derive(Debug)]
pub struct MemberMessage {
    /// The volume.
    pub volume: VolumeId,
    /// The set.
    pub set: SetId,
    /// Who sends it.
    pub from: BrickId,
    /// For whom it is.
    pub to: BrickId,
    /// The message.
    pub message: Message,
}
