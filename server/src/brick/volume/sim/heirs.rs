//! Histories of what children of a directory inherit, from copies of it on other sets (PROTOCOL 27).

use super::stage::Stage;
use crate::brick::records::effect::{Place, Step};
use crate::brick::volume::namespace::inheritance;
use crate::brick::volume::{PeerCall, PeerReply};
use brickfs_common::attr::SetAttr;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::SetId;
use futures::executor::block_on;

const SETGID: u32 = 0o2000;

fn change(dir: ObjectRef, perm: u32, gid: u32) -> Fop {
    Fop::SetAttr { object: dir, set: SetAttr { perm: Some(perm), gid: Some(gid), ..SetAttr::default() } }
}

/// Two nodes with a set each, and a directory that is homed on the first.
fn scene() -> (Stage, ObjectRef) {
    let mut stage = Stage::new(&[0, 1], false);
    let name = stage.name_on(0, stage.root(), 0);
    let dir = stage.mkdir(stage.root(), &name);
    assert_eq!(dir.home, SetId(0));
    (stage, dir)
}

/// The group that a new file of the directory has on a set.
fn group_on(stage: &mut Stage, set: u16, dir: ObjectRef, nth: usize) -> u32 {
    let name = stage.name_on(set, dir, nth);
    let file = stage.create(dir, &name);
    assert_eq!(file.home, SetId(set));
    stage.look_up(dir, &name).unwrap().gid
}

#[test]
fn a_copy_that_was_described_before_a_change_is_not_made_after_it() {
    let (mut stage, dir) = scene();
    let ask = |stage: &Stage, node: usize, call: PeerCall| {
        let volume = stage.cluster.nodes[node].volume.clone().unwrap();
        block_on(volume.serve_peer(SetId(node as u16), call)).unwrap()
    };
    let PeerReply::HasDir { has_it: false, closings } = ask(&stage, 1, PeerCall::HasDir { dir: dir.gfid }) else {
        panic!("there is a copy already")
    };
    let PeerReply::Described(before) = ask(&stage, 0, PeerCall::Describe { dir: dir.gfid, is_patient: false }) else {
        panic!("the home does not describe it")
    };
    stage.run(change(dir, SETGID | 0o770, 42));
    // The description was on its way all the time.
    let place = Place { parent: before.parent.gfid.0, name: before.name };
    let made = ask(&stage, 1, PeerCall::MakeCopies { closings, copies: vec![(place, before.copy)] });
    assert!(!matches!(made, PeerReply::Done), "{made:?}");
    assert_eq!(group_on(&mut stage, 1, dir, 0), 42);
    stage.finish("27, a copy under way");
}

#[test]
fn a_late_message_of_an_earlier_change_changes_nothing() {
    let (mut stage, dir) = scene();
    assert_eq!(group_on(&mut stage, 1, dir, 0), 0);
    stage.hold(|_, call| matches!(call, PeerCall::Inherit { copy } if copy.gid == 41));
    let first = stage.start(change(dir, SETGID | 0o770, 41));
    stage.settle();
    assert!(stage.waits(first), "acknowledged before the copy knows it");
    stage.run(change(dir, SETGID | 0o770, 42));
    assert_eq!(group_on(&mut stage, 1, dir, 1), 42);
    stage.let_go();
    assert_eq!(stage.errno(first), None);
    assert_eq!(group_on(&mut stage, 1, dir, 2), 42);
    stage.finish("27, a late message");
}

#[test]
fn a_change_that_one_set_could_not_be_told_is_told_after_a_restart_of_its_home() {
    let (mut stage, dir) = scene();
    assert_eq!(group_on(&mut stage, 1, dir, 0), 0);
    stage.hold(|_, call| matches!(call, PeerCall::Inherit { .. }));
    let op = stage.start(change(dir, SETGID | 0o770, 42));
    stage.settle();
    assert!(stage.waits(op));
    stage.forget(op); // the client is gone as well
    stage.cluster.kill(0);
    stage.let_go();
    stage.restart(0);
    stage.pass_barriers();
    assert_eq!(group_on(&mut stage, 1, dir, 1), 42);
    stage.finish("27, a restart");
}

#[test]
fn what_is_untold_is_logged_again_when_the_log_is_turned() {
    let (mut stage, dir) = scene();
    let volume = stage.cluster.nodes[0].volume.clone().unwrap();
    {
        let mut state = volume.lock();
        inheritance::note_untold(&mut state, dir).unwrap();
        inheritance::log_untold(&mut state, dir.home);
    }
    let log = stage.cluster.disks.lock().log(dir.home);
    let last = log.iter().max_by_key(|effect| effect.position).unwrap();
    assert!(matches!(last.steps[..], [Step::SetAttr { gfid, perm: Some(_), .. }] if gfid == dir.gfid.0), "{last:?}");
    drop(volume);
    stage.restart(0);
    let volume = stage.cluster.nodes[0].volume.clone().unwrap();
    assert!(volume.lock().set(dir.home).unwrap().untold.contains(&dir.gfid), "a restart reads it from the log");
    drop(volume);
    stage.pass_barriers();
    let volume = stage.cluster.nodes[0].volume.clone().unwrap();
    assert!(volume.lock().set(dir.home).unwrap().untold.is_empty(), "all know it");
    drop(volume);
    stage.finish("27, a turn of the log");
}

#[test]
fn a_change_that_one_set_could_not_be_told_is_told_by_a_barrier_and_not_acknowledged_before() {
    let (mut stage, dir) = scene();
    assert_eq!(group_on(&mut stage, 1, dir, 0), 0);
    stage.cluster.kill(1);
    let op = stage.start(change(dir, SETGID | 0o770, 42));
    stage.settle();
    stage.repeat(op);
    assert!(stage.errno(op).is_some(), "the retry is answered as done");
    stage.forget(op); // the client is gone
    stage.cluster.start_node(1);
    stage.settle();
    stage.pass_barriers();
    assert_eq!(group_on(&mut stage, 1, dir, 1), 42);
    stage.finish("27, a barrier");
}
