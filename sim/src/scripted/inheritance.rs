//! What children inherit from the copy of their directory on another set (PROTOCOL 27).

use super::support::*;
use brickfs_common::attr::{Attr, SetAttr};
use brickfs_common::fop::Making;

const SETGID: u32 = 0o2000;

fn set_group(object: ObjectRef, gid: u32) -> Fop {
    Fop::SetAttr { object, set: SetAttr { perm: Some(SETGID | 0o770), gid: Some(gid), ..SetAttr::default() } }
}

fn new_child(stage: &Stage, make: fn(Entry) -> Fop, dir: ObjectRef, set: u16) -> Attr {
    let entry = stage.name(dir, set);
    assert_eq!(stage.run(make(entry)).attr.unwrap().home, SetId(set));
    stage.stat(entry).unwrap()
}

/// A directory of set 0 with a copy on set 1.
fn copied_dir(stage: &Stage) -> ObjectRef {
    let dir = stage.mkdir(stage.name(ROOT, 0));
    assert_eq!(new_child(stage, create, dir, 1).gid, 0);
    dir
}

#[test]
fn a_subdirectory_on_another_set_inherits_the_setgid_bit() {
    play_both(2, |stage| {
        let fop = Fop::Make { parent: ROOT, name: name("dir"), making: Making::Directory, perm: 0o2775, umask: 0 };
        let dir = object_of(stage.run(fop).attr.unwrap());
        assert_eq!(new_child(stage, mkdir, dir, 1 - dir.home.0).perm & SETGID, SETGID);
    });
}

#[test]
fn children_inherit_the_project_number_on_every_set_and_below() {
    play(volume(2, 1), |stage| {
        let dir = stage.mkdir(stage.name(ROOT, 0));
        let described = stage.ask(0, PeerCall::Describe { dir: dir.gfid, is_patient: false });
        let Ok(PeerReply::Described(mut described)) = described else { panic!("{described:?}") };
        assert_eq!(std::mem::replace(&mut described.copy.project, 7), 0);
        stage.plant(0, Step::Inherit { copy: described.copy });
        stage.restart(0);
        for set in 0..2 {
            let [sub, file] = [mkdir, create].map(|make| new_child(stage, make, dir, set));
            let below = new_child(stage, create, object_of(sub.clone()), 1 - set);
            assert_eq!([sub, file, below].map(|attr| attr.project), [7; 3]);
        }
    });
}

#[test]
fn a_copy_that_was_described_before_a_change_is_not_made_after_it() {
    play_both(2, |stage| {
        let dir = stage.mkdir(stage.name(ROOT, 0));
        let described = stage.hold(body!(PeerReply(PeerCall::Describe { .. }, _)));
        start_waiting(stage, create(stage.name(dir, 1)));
        stage.run(set_group(dir, 42));
        stage.release(described);
        assert_eq!(new_child(stage, create, dir, 1).gid, 42);
    });
}

#[test]
fn a_late_message_of_an_earlier_change_changes_nothing() {
    play_both(2, |stage| {
        let (dir, late) = (copied_dir(stage), stage.hold(peer!(Inherit { copy } if copy.gid == 41)));
        let first = start_waiting(stage, set_group(dir, 41));
        stage.run(set_group(dir, 42));
        assert_eq!(new_child(stage, create, dir, 1).gid, 42);
        stage.release(late);
        assert_eq!((stage.errno(&first), new_child(stage, create, dir, 1).gid), (None, 42));
    });
}

/// A change does not reach set 1 before its home logs so many other effects and restarts.
fn restart_with_pending_change(stage: &Stage, effects: usize) {
    let (dir, inherit) = (copied_dir(stage), stage.lose(peer!(Inherit { .. })));
    start_waiting(stage, set_group(dir, 42)).abandon();
    (0..effects).for_each(|_| _ = stage.create(stage.name(ROOT, 0)));
    stage.kill(0);
    stage.release(inherit);
    stage.restart(0);
    stage.run(Fop::GetAttr { object: dir });
    stage.rest();
    assert_eq!(new_child(stage, create, dir, 1).gid, 42);
    let again = stage.hold(peer!(Inherit { .. }));
    stage.pass_barrier(0..2);
    assert_eq!(stage.hits(again), 0, "the change is still pending");
}

#[test]
fn a_pending_change_is_sent_after_a_restart_of_its_home() {
    play_both(2, |stage| restart_with_pending_change(stage, 0));
}

#[test]
fn a_pending_change_survives_rotations_of_the_log() {
    play(Scenario { segment_records: Some(10), ..volume(2, 1) }, |stage| {
        restart_with_pending_change(stage, 60);
        let mut steps = stage.log(0).into_iter().flat_map(|effect| effect.steps);
        assert!(
            !steps.any(|step| matches!(step, Step::SetAttr { gid: Some(42), .. })),
            "the first record is still there"
        );
    });
}

#[test]
fn a_change_is_not_acknowledged_while_a_set_is_down_and_a_barrier_delivers_it() {
    play(volume(2, 1), |stage| {
        let dir = copied_dir(stage);
        stage.kill(1);
        let changes = stage.start(set_group(dir, 42));
        stage.sleep(1_000);
        assert!(changes.waits(), "a retry is answered");
        changes.abandon();
        stage.settle();
        stage.restart(1);
        stage.pass_barrier(0..2);
        assert_eq!(new_child(stage, create, dir, 1).gid, 42);
    });
}
