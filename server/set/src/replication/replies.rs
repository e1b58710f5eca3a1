//! Holds a reply until everything that it may have seen is on all in-sync replicas, and this brick is known to be the
//! primary still (R1, R10). A single brick confirms at once.

use super::shard::ShardState;
use super::{Replica, can_fail_over};
use crate::SetEngine;
use brickfs_common::ids::SetId;
use brickfs_transport::round_trips::{Leg, traced};
use tokio::sync::oneshot;

/// The replicas' answer to a reply, a flush or a sync. Without a receiver it has been given.
#[must_use]
pub struct Confirmation(pub(super) Option<oneshot::Receiver<bool>>);

impl Confirmation {
    fn refused() -> Confirmation {
        Confirmation(Some(oneshot::channel().1))
    }

    /// Whether there is nothing to wait for.
    pub fn is_given(&self) -> bool {
        self.0.is_none()
    }

    /// False if it will never be given.
    pub(super) async fn given(self) -> bool {
        let Some(answer) = self.0 else { return true };
        answer.await.unwrap_or(false)
    }

    /// Waits for the backups of `set`. If it returns false, the reply must not go and the caller has to retry.
    pub async fn wait(self, set: SetId) -> bool {
        self.is_given() || traced(Leg::Backups, &set, self.given()).await
    }
}

/// Asks the backups to confirm the set's present state.
pub fn confirm(engine: &mut SetEngine) -> Confirmation {
    Confirmation(engine.replica_mut().and_then(Replica::settle))
}

/// The same for work that may have outlasted the primary's term, or its brick.
pub fn confirm_as_primary(state: &mut impl ShardState, set: SetId) -> Confirmation {
    let has_backups = can_fail_over(state.map(), set);
    match state.brick(set) {
        Some(engine) if engine.leads() => confirm(engine),
        None if !has_backups => Confirmation(None),
        _ => Confirmation::refused(),
    }
}

/// Whether confirming the set's own answers can be left to the final reply. That holds if the shard leads no other set,
/// because everything that follows from an answer is then behind it in the same log.
pub fn may_confirm_later(state: &mut impl ShardState, set: SetId) -> bool {
    let mut led = state.bricks().filter(|engine| engine.leads());
    led.next().is_some_and(|engine| engine.id == set && engine.replica().is_some()) && led.next().is_none()
}
