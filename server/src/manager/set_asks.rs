//! What members of sets ask the cluster for: a change of their set's membership. The machines ask with each tick until the
//! map shows it, so an ask may be lost, and one that is under way is not asked again.

use crate::manager::node::{Node, now_ms};
use crate::manager::peers::reach::DEAF_AFTER;
use brickfs_cluster::coding;
use brickfs_cluster::command::{ChangeSet, Command, Resize, ResizeAction, SetAt};
use brickfs_cluster::snapshot::healing::delays_join;
use brickfs_cluster::spares::former::bars_join;
use brickfs_cluster::state::ClusterState;
use brickfs_common::ids::{SetId, VolumeId};
use brickfs_common::membership::set::LeaveReason;
use brickfs_common::membership::transition::{SetChange, apply_change};
use brickfs_set::replication::SetAsk;
use brickfs_volume::BoxFuture;
use std::sync::Arc;

/// Whether an ask would change a set as this node knows it. What was decided on another epoch is over, and what changes
/// nothing is not proposed.
fn would_change(state: &ClusterState, ask: &SetAsk) -> bool {
    let set = state.volume_by_id(ask.volume).and_then(|volume| volume.map.sets.get(usize::from(ask.set.0)));
    set.is_some_and(|set| !set.is_retired() && apply_change(set, ask.epoch, &ask.change).is_ok_and(|next| next != *set))
        && !delays_join(state, (ask.volume, ask.set), &ask.change, now_ms())
        && !state.volume_by_id(ask.volume).is_some_and(|volume| coding::delays_join(volume, ask.set, &ask.change))
        && !bars_join(state, (ask.volume, ask.set), &ask.change)
}

impl Node {
    /// Asks the cluster for a change of a set that was decided in `epoch`, on the manager thread. Answers nothing: the map
    /// shows what came of it. May be called from any thread, and again with each tick.
    pub fn ask_for_set(self: &Arc<Self>, volume: VolumeId, set: SetId, epoch: u64, change: SetChange) {
        let ask = SetAsk { volume, set, epoch, change };
        // This comes first because it is cheap: a node that returns makes all its sets ask with each tick.
        if self.asks.is_open(&ask) {
            return;
        }
        let is_worth_it = |state: Arc<ClusterState>| would_change(&state, &ask) && !self.knows_it_away(&state, &ask);
        if self.may_be_deaf_to(&ask) || !self.state().is_ok_and(is_worth_it) || !self.asks.begin(ask) {
            return;
        }
        let node = self.clone();
        drop(self.peers.runtime().spawn(async move {
            node.run_ask(&ask).await;
            node.asks.end(&ask);
        }));
    }

    /// Proposes a step of a layout change or a run, on the manager thread. The future is true if it was applied.
    pub fn propose_resize(self: &Arc<Self>, volume: VolumeId, action: ResizeAction) -> BoxFuture<bool> {
        self.propose_for_brick(Command::Resize(Resize { volume, action, now_ms: now_ms() }))
    }

    /// The same for any command.
    pub fn propose_for_brick(self: &Arc<Self>, command: Command) -> BoxFuture<bool> {
        let node = self.clone();
        let proposed = self.peers.runtime().spawn(async move { node.run(rand::random(), command).await });
        Box::pin(async move { matches!(proposed.await, Ok(Ok(outcome)) if outcome.refusal.is_none()) })
    }

    /// Whether the ask is for the removal of a member that was silent while nothing was heard here.
    fn may_be_deaf_to(&self, ask: &SetAsk) -> bool {
        let is_for_silence =
            matches!(ask.change, SetChange::RemoveMember { reason: LeaveReason::Lost | LeaveReason::Slow, .. });
        is_for_silence && self.peers.own_silence() >= DEAF_AFTER
    }

    /// Whether the ask is for a catch-up of a member whose node does not answer this one.
    fn knows_it_away(&self, state: &ClusterState, ask: &SetAsk) -> bool {
        let SetChange::StartCatchUp { brick, .. } = ask.change else { return false };
        let volume = state.volume_by_id(ask.volume);
        let member = volume.and_then(|volume| volume.bricks().find(|member| member.brick == brick));
        member.is_some_and(|member| self.peers.is_known_away(member.node))
    }

    async fn run_ask(&self, ask: &SetAsk) {
        let Ok(_turn) = self.asks.turns.acquire().await else { return };
        // It may have waited for its turn.
        if !self.state().is_ok_and(|state| would_change(&state, ask)) {
            return;
        }
        let SetAsk { volume, set, epoch, change } = *ask;
        let at = SetAt { volume, set, epoch };
        let command = Command::ChangeSet(ChangeSet { set: at, change, now_ms: now_ms() });
        match self.run(rand::random(), command).await {
            Ok(outcome) => match outcome.refusal {
                None => tracing::info!(%volume, %set, epoch, ?change, "a set membership change is committed"),
                Some(refusal) => {
                    tracing::info!(%volume, %set, epoch, ?change, refusal, "a set membership change is refused")
                }
            },
            Err(error) => tracing::info!(%volume, %set, epoch, ?change, %error, "a set membership change is postponed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manager::set_ask_queue::{ASKS_MAX, SetAsks};
    use brickfs_cluster::command::{CreateVolume, NewBrick, apply};
    use brickfs_cluster::state::NodeState;
    use brickfs_common::ids::{BrickId, ClusterId, NodeId};

    fn ask(epoch: u64, brick: u8) -> SetAsk {
        let brick = BrickId([brick; 16]);
        let change = SetChange::RemoveMember { brick, reason: LeaveReason::Slow, successor: None };
        SetAsk { volume: VolumeId([7; 16]), set: SetId(0), epoch, change }
    }

    #[test]
    fn an_ask_is_under_way_once_and_their_number_is_bounded() {
        let asks = SetAsks::default();
        assert!(asks.begin(ask(1, 1)) && !asks.begin(ask(1, 1)));
        assert!(asks.begin(ask(1, 2)) && asks.begin(ask(2, 1)), "others");
        asks.end(&ask(1, 1));
        assert!(asks.begin(ask(1, 1)));
        (10..).take(ASKS_MAX - 3).for_each(|epoch| assert!(asks.begin(ask(epoch, 1))));
        assert!(!asks.begin(ask(9, 1)), "too many");
    }

    #[test]
    fn what_would_change_nothing_is_not_proposed() {
        let (a, b) = (NodeId([1; 16]), NodeId([2; 16]));
        let mut state = ClusterState::of_one_node(ClusterId([9; 16]), a, "n1");
        state.nodes.insert(b, NodeState::first("n2", Vec::new()));
        let brick = |i: u8, node| NewBrick { brick: BrickId([i; 16]), node, path: format!("/b/{i}"), weight: 1 };
        let (id, bricks) = (VolumeId([7; 16]), vec![brick(1, a), brick(2, b)]);
        let create = CreateVolume { name: "v".into(), id, replica: 2, stripe: 1, force: false, bricks };
        let state = apply(&state, &Command::CreateVolume(create)).unwrap();
        assert!(
            would_change(&state, &ask(1, 2)) && !would_change(&state, &ask(2, 2)) && !would_change(&state, &ask(1, 3))
        );
        let change = ask(1, 1).change;
        let at = SetAt { volume: id, set: SetId(0), epoch: 1 };
        let held = apply(&state, &Command::ChangeSet(ChangeSet { set: at, change, now_ms: 5 })).unwrap();
        assert!(!would_change(&held, &ask(1, 1)), "the primary is held already, in the same epoch");
        assert!(!would_change(&state, &SetAsk { volume: VolumeId([8; 16]), ..ask(1, 2) }));
    }
}
