//! The volume's lock on directory renames, and what happens to it when the process dies that holds it for another node:
//! no directory is ever moved below itself (N4; PROTOCOL 25).

use super::client::name;
use super::stage::{Op, Stage, exchange, rename};
use crate::brick::records::effect::Item;
use crate::brick::volume::PeerCall;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{SetId, TxId};
use futures::executor::block_on;

/// A directory on each of two sets, neither the root's, and two renames that move each into the other: the first has the
/// lock, has looked where it goes, and is about to commit when the lock's holder dies; the second one comes after that.
struct Opposite {
    stage: Stage,
    first: Op,
    second: Op,
}

/// `forgets`: the holder's next process knows nothing of the lock.
fn opposite_renames(forgets: bool) -> Opposite {
    let mut stage = Stage::new(&[0, 1, 2], false);
    let root = stage.root();
    let (one_name, two_name) = (stage.name_on(1, root, 0), stage.name_on(2, root, 0));
    let (one, two) = (stage.mkdir(root, &one_name), stage.mkdir(root, &two_name));
    stage.mkdir(two, "in");
    // What is to be replaced is closed last.
    stage.hold(|_, call| {
        matches!(call, PeerCall::Prepare { items, .. } if items.iter().any(|item| matches!(item, Item::Close { .. })))
    });
    let first = stage.start(rename((root, &one_name), (two, "in")));
    stage.settle();
    assert!(stage.waits(first));
    stage.cluster.kill(0);
    if forgets {
        stage.cluster.disks.lock().change(SetId(0), |fs| fs.pending.clear());
    }
    stage.restart(0);
    let second = stage.start(rename((root, &two_name), (one, "in")));
    stage.settle();
    Opposite { stage, first, second }
}

#[test] // N4; PROTOCOL 25
fn the_lock_outlives_the_process_that_holds_it_for_another_node() {
    let Opposite { mut stage, first, second } = opposite_renames(false);
    assert!(stage.waits(second), "two have the lock");
    stage.let_go();
    assert_eq!((stage.errno(first), stage.errno(second)), (None, Some(Errno::EINVAL)));
    stage.finish("25, the holder dies");
}

#[test] // The one above bites.
fn a_lock_that_is_forgotten_makes_a_circle() {
    let Opposite { mut stage, first, second } = opposite_renames(true);
    stage.let_go();
    assert_eq!((stage.errno(first), stage.errno(second)), (None, None));
    assert_eq!(stage.view(&[]).len(), 0, "both are in each other, and in nothing else");
}

#[test] // PROTOCOL 7, 25
fn a_lock_whose_taker_dies_is_given_to_the_next() {
    let Opposite { mut stage, first: _, second } = opposite_renames(false);
    stage.cluster.kill(1);
    stage.let_go();
    stage.restart(1);
    stage.pass_barriers();
    assert!(!stage.waits(second));
    stage.finish("25, the taker dies");
}

#[test] // N4; PROTOCOL 25: the other half of an exchange is where it is to be once its home has done its part
fn a_directory_that_an_exchange_moves_is_not_taken_to_be_where_it_was() {
    let mut stage = Stage::new(&[0, 1, 2], false);
    let root = stage.root();
    let (one_name, two_name) = (stage.name_on(0, root, 0), stage.name_on(0, root, 1));
    let (one, two) = (stage.mkdir(root, &one_name), stage.mkdir(root, &two_name));
    let (a, b) = (stage.name_on(1, one, 0), stage.name_on(2, two, 0));
    let (in_one, in_two) = (stage.mkdir(one, &a), stage.mkdir(two, &b));
    // The one with the higher gfid is moved by the finish.
    let (last, its_new) =
        if in_one.gfid < in_two.gfid { (in_two, (one, &one_name)) } else { (in_one, (two, &two_name)) };
    let home = last.home;
    stage.hold(move |to, call| to == home && matches!(call, PeerCall::Finish { .. }));
    stage.run(exchange((one, &a), (two, &b)));
    let (above, above_name): (ObjectRef, &String) = its_new;
    let moves = stage.start(rename((root, above_name), (last, "below")));
    stage.settle();
    stage.let_go();
    assert_eq!(stage.errno(moves), Some(Errno::EINVAL), "{} goes below itself", name(above_name));
    assert!(stage.look_up(root, above_name).is_ok_and(|attr| attr.gfid == above.gfid));
    stage.finish("25, an exchange");
}

#[test] // PROTOCOL 7
fn a_former_primary_cannot_take_locks_on_its_own_set() {
    let stage = Stage::new(&[0, 1], false);
    let (volume, set, tx) = (stage.cluster.nodes[0].volume.clone().unwrap(), SetId(0), TxId([7; 16]));
    let items = vec![Item::Close { gfid: [9; 16] }];
    let prepare = PeerCall::Prepare { tx, coordinator: set, items, is_patient: false };
    for call in [prepare, PeerCall::LockRenames { tx, coordinator: set }] {
        assert_eq!(block_on(volume.serve_peer(set, call)).err(), Some(crate::brick::set::Stop::UNAVAILABLE));
    }
    assert!(block_on(volume.serve_peer(set, PeerCall::LockRenames { tx, coordinator: SetId(1) })).is_ok());
}
