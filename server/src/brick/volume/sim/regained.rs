//! A file with two names, one of which a transaction is to take from it and an unlink has taken first: the file must not get
//! that name again before the transaction is done with it (N2, N3).

use super::losses::{flush, lose_power, nodes, seen};
use super::network::Cargo;
use super::stage::{Stage, exchange, link, rename, unlink};
use crate::brick::records::effect::Item;
use crate::brick::volume::PeerCall;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::SetId;

/// Orders in which what happens at once is tried.
const ORDERS: u64 = 20;
/// The home of the file.
const HOME: SetId = SetId(2);

/// A file with the name `kept`, whose home has still to hear that a rename onto its former name `lost` is committed.
struct Scene {
    stage: Stage,
    file: ObjectRef,
    kept: String,
    lost: String,
}

fn drops(call: &PeerCall) -> bool {
    matches!(call, PeerCall::Prepare { items, .. } if matches!(items[..], [Item::Drop { .. }]))
}

fn finishes_at_home(to: SetId, call: &PeerCall) -> bool {
    to == HOME && matches!(call, PeerCall::Finish { .. })
}

/// The scene in all orders that lead to it; there is one at least.
fn scenes() -> Vec<Scene> {
    let scenes: Vec<Scene> = (0..ORDERS).filter_map(scene).collect();
    assert!(!scenes.is_empty());
    scenes
}

/// `None` where the unlink is done before the rename has asked the home.
fn scene(seed: u64) -> Option<Scene> {
    let mut stage = nodes(3, seed);
    let root = stage.root();
    let [other, lost, kept] = [0, 1, HOME.0].map(|set| stage.name_on(set, root, 0));
    stage.create(root, &other);
    let file = stage.create(root, &kept);
    stage.run(link(file, root, &lost));
    // The unlink looks the name up before the rename holds it, and its home hears of both at once.
    stage.hold(|_, call| matches!(call, PeerCall::Look { .. }));
    let unlinks = stage.start(unlink(root, &lost));
    stage.settle();
    stage.cluster.nodes[usize::from(HOME.0)].is_paused = true;
    stage.let_go();
    stage.hold(|_, call| drops(call));
    let replaces = stage.start(rename((root, &other), (root, &lost)));
    stage.settle();
    stage.cluster.nodes[usize::from(HOME.0)].is_paused = false;
    stage.settle();
    assert_eq!(stage.errno(unlinks), None);
    if !stage.waits(replaces) {
        return None;
    }
    stage.hold(finishes_at_home);
    stage.settle();
    assert_eq!(stage.errno(replaces), None);
    // The message is lost, and the name is let go without the home.
    let is_lost = |cargo: &Cargo| matches!(cargo, Cargo::Call(to, call) if finishes_at_home(*to, call));
    stage.cluster.shared.lock().flying.retain(|flying| !is_lost(&flying.cargo));
    stage.settle();
    Some(Scene { stage, file, kept, lost })
}

/// The file is given its former name while the rename is on its way to the home, and has it afterwards.
fn regain(Scene { mut stage, file, lost, .. }: Scene, fops: Vec<Fop>) {
    let root = stage.root();
    let begin = |fop| {
        let op = stage.start(fop);
        stage.settle();
        op
    };
    let ops: Vec<_> = fops.into_iter().map(begin).collect();
    stage.let_go();
    stage.pass_barriers();
    assert!(ops.iter().all(|op| stage.errno(*op).is_none()));
    assert_eq!(seen(&mut stage, root, &lost), Ok(file.gfid));
    stage.finish("a name that was regained");
}

#[test]
fn a_late_transaction_does_not_take_the_last_name_of_a_file_that_was_renamed_to_it() {
    for scene in scenes() {
        let root = scene.stage.root();
        let fops = vec![rename((root, &scene.kept), (root, &scene.lost))];
        regain(scene, fops);
    }
}

#[test]
fn a_late_transaction_does_not_take_a_name_that_was_linked_again() {
    for scene in scenes() {
        let root = scene.stage.root();
        let fops = vec![unlink(root, &scene.lost), link(scene.file, root, &scene.lost)];
        regain(scene, fops);
    }
}

#[test] // PROTOCOL 8
fn a_name_that_an_exchange_gave_back_stays_where_the_home_has_lost_both_with_the_power() {
    for seed in 0..ORDERS {
        let mut stage = nodes(3, seed);
        let root = stage.root();
        let [first, lost, kept] = [0, 1, HOME.0].map(|set| stage.name_on(set, root, 0));
        let (file, other) = (stage.create(root, &kept), stage.create(root, &first));
        assert!(other.gfid < file.gfid, "the other one's home is to decide the exchange");
        stage.run(link(file, root, &lost));
        flush(&mut stage);
        stage.run(rename((root, &first), (root, &lost)));
        stage.run(exchange((root, &kept), (root, &lost)));
        lose_power(&mut stage, HOME.0.into());
        stage.restart(HOME.0.into());
        assert_eq!(
            [&lost, &kept].map(|text| seen(&mut stage, root, text)),
            [Ok(file.gfid), Ok(other.gfid)],
            "order {seed}"
        );
        stage.finish("a name that an exchange gave back");
    }
}
