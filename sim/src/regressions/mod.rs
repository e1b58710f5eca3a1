//! Scripts for the bugs that random histories have found. A seed stops reaching its bug when a message changes, so each
//! script causes the decisive faults itself. Where a script asserts nothing, the oracle detects the bug.

mod block_errors;
mod damaged_directories;
mod durable_reports;
mod heal_costs;
mod heals;
mod job_errors;
mod late_parts;
mod power_losses;
mod resizing;
mod restarts;
mod unlistable;
mod unreadable;

use super::manager::BLOCK_BYTES;
use super::script::*;
use brickfs_common::membership::transition::SetChange;
use brickfs_lifecycle::upkeep;
use brickfs_records::effect::{Effect, Note, Step};
use brickfs_replication::message::{Message, ToMember};
use brickfs_volume::stripes::pieces::Action;

/// The disk keeps all changes of metadata, but not their log records.
const UNLOGGED: Kept = Kept::Part { changes: usize::MAX, data: false };

/// A predicate for a primary's messages that match a pattern of `ToMember`.
macro_rules! to_backup {
    ($($pattern:tt)+) => {
        move |message: Envelope| {
            use ToMember::*;
            matches!(message.body, Body::Replica(_, Message::ToMember(_, sent)) if matches!(sent, $($pattern)+))
        }
    };
}
use to_backup;

/// Set 0 is on nodes 0 and 1, and set 2 on nodes 2 and 3, so one can lose power without the other.
fn separate_sets() -> Scenario {
    Scenario { nodes: 4, ..volume(3, 2) }
}

/// One stripe group of two sets, with nodes for a second one.
fn striped(replicas: usize) -> Scenario {
    Scenario { nodes: 4, stripe: 2, ..volume(2, replicas) }
}

/// The part that holds the second block of a striped file.
fn first_part(stage: &Stage, file: ObjectRef) -> ObjectRef {
    let stripes = stage.map().stripes.unwrap();
    stripes.piece(file, stripes.piece_at(BLOCK_BYTES))
}

fn log_on(stage: &Stage, node: usize, set: u16) -> Vec<Effect> {
    stage.cluster.nodes[node].disks.lock().log(SetId(set))
}

/// Every node runs its periodic flush once. Transactions stay as they are.
fn flush(stage: &Stage) {
    for node in 0..stage.cluster.nodes.len() {
        upkeep::flush(&stage.process(node).server().unwrap().volume);
    }
    stage.settle();
}

/// Makes all changes so far durable, and too old for the ctime scan after a power loss.
fn age(stage: &Stage) {
    stage.sleep(3_000);
    flush(stage);
    flush(stage);
    stage.sync_disks();
}

/// All replicas of set 0 lose power, and start again. Each asks to leave the in-sync list, and only the last one is heard,
/// so the primary stays the source of the heal.
fn blackout(stage: &Stage, [primary, backups]: [Kept; 2]) {
    let last = stage.map().sets[0].members.last().unwrap().brick;
    stage.lose(body!(Membership(SetId(0), SetChange::RemoveMember { brick, .. }) if *brick != last));
    for node in stage.in_sync(0) {
        stage.lose_power(node, if node == stage.primary(0) { primary } else { backups });
        stage.boot(node);
    }
}

/// Waits until a replica of set 0 has left the in-sync list and has joined it again.
fn until_healed(stage: &Stage) {
    let is_complete = || stage.in_sync(0).len() == stage.cluster.scenario.replicas;
    stage.until(|| !is_complete());
    stage.until(is_complete);
}
