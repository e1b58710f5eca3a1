//! Steps that several scripts have in common.

pub(super) use crate::script::*;
pub(super) use brickfs_records::effect::{Item, Place, Step};
use std::sync::atomic::Ordering;

pub const LOST_AND_FOUND: Entry = (ROOT, "lost+found");

/// Whether to run the long forms of the tests.
fn is_soak() -> bool {
    std::env::var_os("SOAK").is_some()
}

/// Tries store calls like `each_in_turn`, but only one in `stride` unless `SOAK` is set.
pub fn sample_calls(stride: usize, mut attempt: impl FnMut(usize) -> bool) -> usize {
    let stride = if is_soak() { 1 } else { stride };
    stride * each_in_turn(|nth| attempt(nth * stride + stride / 2))
}

/// Plays a script without replicas and with them.
pub fn play_both(sets: usize, script: impl Fn(&Stage)) {
    (1..=2).for_each(|replicas| play(volume(sets, replicas), &script));
}

/// Plays a script with several seeds, which decide the delays and the order of gfids and transactions.
pub fn play_seeds(scenario: Scenario, script: impl Fn(&Stage)) {
    (0..if is_soak() { 60 } else { 12 }).for_each(|seed| play(Scenario { seed, ..scenario.clone() }, &script));
}

/// Two unreplicated sets on one node.
pub fn one_node(shares_device: bool) -> Scenario {
    Scenario { nodes: 1, shares_device, ..volume(2, 1) }
}

/// From now on, no timer asks for the outcome of a transaction or repeats its finish. Barriers still do.
pub fn stop_settling(stage: &Stage) {
    stage.cluster.settles_transactions.store(false, Ordering::Relaxed);
}

/// Keeps the participants of transactions from learning the outcome.
pub fn hold_finish(stage: &Stage) -> Rule {
    stop_settling(stage);
    stage.hold(peer!(Finish { .. }))
}

/// Turns the option `checksums` on where no upkeep runs. A brick gets its ledger from the script, or when it is opened next.
pub fn allow_checksums(stage: &Stage) {
    stage.command(crate::manager::checksums("on"));
    stage.settle();
}

/// Restarts a node without its unsynced changes.
pub fn power_cycle(stage: &Stage, node: usize) {
    stage.lose_power(node, Kept::Nothing);
    stage.restart(node);
}

/// Starts a call that must not be answered yet.
#[track_caller]
pub fn start_waiting(stage: &Stage, fop: Fop) -> Op {
    let op = stage.start(fop);
    assert!(op.waits(), "the call is answered: {:?}", stage.wait(&op));
    op
}

/// Waits for a call, and returns the object of its reply.
#[track_caller]
pub fn found(stage: &Stage, op: &Op) -> Result<ObjectRef, Errno> {
    stage.wait(op).map(|reply| object_of(reply.attr.unwrap()))
}

pub fn place((parent, text): Entry) -> Place {
    Place::new(parent.gfid, &name(text))
}

/// Gives a set a copy of a directory.
pub fn copy_to(stage: &Stage, dir: ObjectRef, set: u16) {
    let child = stage.name(dir, set);
    stage.create(child);
    stage.run(unlink(child));
}

/// Creates two files of which the first has the lower gfid, so that its home coordinates their exchange.
pub fn create_ordered(stage: &Stage, entries: [Entry; 2]) -> [ObjectRef; 2] {
    loop {
        let files = entries.map(|entry| stage.create(entry));
        if files[0].gfid < files[1].gfid {
            return files;
        }
        _ = entries.map(|entry| stage.run(unlink(entry)));
        // The gfids of one process begin alike.
        files.iter().for_each(|file| stage.restart(stage.primary(file.home.0)));
    }
}
