//! Why a change of a set is refused: one line for people.

use crate::ids::BrickId;

/// Why a transition is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SetRefusal {
    /// Decided on another epoch.
    #[error("the request is for epoch {decided}, but the set is in epoch {current}: check the status and try again")]
    StaleEpoch {
        /// The epoch of the decision.
        decided: u64,
        /// The epoch in force.
        current: u64,
    },
    /// Not a member.
    #[error("brick {0} is not a member")]
    NoSuchMember(BrickId),
    /// A member that is out or catching up, where one in sync is needed.
    #[error("brick {0} is not in sync")]
    NotInSync(BrickId),
    /// A member in sync, where another one is needed.
    #[error("brick {0} is in sync already")]
    InSyncAlready(BrickId),
    /// A join without a catch-up.
    #[error("brick {0} is not catching up")]
    NotCatchingUp(BrickId),
    /// It leads already.
    #[error("brick {0} is the primary already")]
    PrimaryAlready(BrickId),
    /// It cannot lead.
    #[error("brick {0} cannot become the primary: it is out of sync, unreachable or failed")]
    CannotLead(BrickId),
    /// A disk that was replaced since.
    #[error("brick {brick} is at incarnation {current}, not {given}")]
    OtherIncarnation {
        /// The brick.
        brick: BrickId,
        /// The incarnation of the command.
        given: u64,
        /// The one in force.
        current: u64,
    },
    /// It is not held.
    #[error("brick {0} is not marked as lost")]
    NotHeld(BrickId),
    /// Its disk failed.
    #[error("the disk of brick {0} failed: replace it, or let another member catch up first")]
    HasFailed(BrickId),
    /// The set has no more members in sync than it must.
    #[error(
        "brick {0} cannot be dropped: too few others are in sync; wait for one, or see 'brickctl volume reset-set'"
    )]
    Needed(BrickId),
    /// A lower replica count would lose data.
    #[error("without brick {0} no good replica would be left: wait until another is in sync, or remove another brick")]
    LastGoodReplica(BrickId),
    /// A lower replica count would make the set read-only.
    #[error(
        "without brick {0} too few replicas would be in sync for writes: wait for the others, or remove another brick"
    )]
    QuorumNeeds(BrickId),
    /// A second replacement in a set.
    #[error(
        "brick {new} is already replacing brick {old}: a set replaces one at a time; see 'brickctl volume \
         status'"
    )]
    ReplacingAlready {
        /// Whose place.
        old: BrickId,
        /// Who takes it.
        new: BrickId,
    },
    /// No such replacement.
    #[error("brick {0} is not being replaced")]
    NotReplaced(BrickId),
    /// A node with two copies.
    #[error(
        "the new brick would share a node with brick {0} of the same set: choose a node that has no brick of this set"
    )]
    SameNode(BrickId),
    /// A node that would have to serve both.
    #[error(
        "the new brick would share a node with brick {0}, which is in sync; that needs cluster version 9: \
         upgrade all nodes, or choose a brick on another node"
    )]
    OneOfANode(BrickId),
    /// All in sync are lost or broken.
    #[error(
        "no in-sync brick of the set is available to copy from: bring one back first, see 'brickctl volume status'"
    )]
    NobodyToCopyFrom,
    /// A reset that nobody took responsibility for.
    #[error("a reset discards acknowledged changes: confirm with --accept-loss")]
    LossNotAccepted,
    /// A reset of a set that has members in sync.
    #[error("brick {0} is in sync and not known to be lost: the set needs no reset")]
    NotStuck(BrickId),
    /// Any change but those that end it, while a set waits after a restore.
    #[error(
        "the cluster was restored from a backup, and the set waits for all its bricks: see 'brickctl volume status'"
    )]
    Restored,
    /// A brick says of its past what nobody wants to know.
    #[error("the set is not waiting for its bricks after a restore")]
    NotRestored,
    /// A reset after a restore, to a brick that is not there.
    #[error("brick {0} has not reported since the cluster was restored: bring it online first")]
    NotRecalled(BrickId),
}
