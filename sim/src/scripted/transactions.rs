//! Name operations across sets whose messages are late or whose nodes restart: the traces of `docs/internals/rules.md`.

use super::support::*;
use brickfs_common::fop::Making;

#[test] // N1, N2; PROTOCOL 5 (a), (b), (c)
fn between_commit_and_finish_the_old_name_is_gone_and_the_new_one_waits() {
    play_both(2, |stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        let [file, _] = [a, b].map(|entry| stage.create(entry));
        let finish = hold_finish(stage);
        assert!(!stage.start(rename(a, b)).waits(), "the reply waits for the finish");
        assert_eq!(stage.find(a), Err(Errno::ENOENT));
        let looks = start_waiting(stage, lookup(b));
        stage.release(finish);
        assert_eq!(found(stage, &looks), Ok(file));
    });
}

#[test] // N5
fn a_create_finds_the_file_that_another_set_has_under_its_name() {
    play_both(2, |stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        let file = stage.create(a);
        stage.run(rename(a, b));
        let opens = Making::File { open: true, exclusive: false, truncate: false };
        assert_eq!(stage.run(make(ROOT, b.1, opens)).attr.map(object_of), Some(file));
        assert_eq!(stage.call(create(b)).err(), Some(Errno::EEXIST));
    });
}

#[test] // N2; PROTOCOL 5 (d)
fn a_coordinator_that_dies_before_its_commit_changes_nothing() {
    play_both(2, |stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        let files = [a, b].map(|entry| Ok(stage.create(entry)));
        let prepare = stage.hold(peer!(Prepare { .. }));
        start_waiting(stage, rename(a, b)).abandon();
        stage.kill(0);
        stage.release(prepare);
        stage.restart(0);
        assert_eq!([a, b].map(|entry| stage.find(entry)), files);
    });
}

#[test] // N1, N3, N5; PROTOCOL 6 (a), (b), (c)
fn a_create_waits_for_a_rename_that_has_prepared_its_name() {
    play_both(2, |stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        let file = stage.create(a);
        let prepared = stage.hold(body!(PeerReply(PeerCall::Prepare { .. }, _)));
        let ops = [rename(a, b), create(b)].map(|fop| start_waiting(stage, fop));
        stage.release(prepared);
        assert_eq!(ops.map(|op| stage.errno(&op)), [None, Some(Errno::EEXIST)]);
        assert_eq!(stage.find(b), Ok(file));
    });
}

#[test] // PROTOCOL 13 (a), (c)
fn a_request_that_is_repeated_after_a_restart_has_its_first_result() {
    play_both(2, |stage| {
        for (make, entry) in [mkdir, create].into_iter().zip(stage.names(ROOT, [1, 0])) {
            let reply = stage.hold(body!(Reply(Fop::Make { .. }, _)));
            let op = start_waiting(stage, make(entry));
            stage.until_caught(reply);
            let made = stage.find(entry).unwrap();
            (0..2).for_each(|node| stage.restart(node));
            stage.discard(reply);
            assert_eq!(found(stage, &op), Ok(made));
        }
    });
}

#[test] // N3; PROTOCOL 16 (d)
fn an_open_file_without_a_name_survives_a_restart_of_its_home() {
    play_both(1, |stage| {
        let opens = Making::File { open: true, exclusive: true, truncate: false };
        let object = object_of(stage.run(make(ROOT, "file", opens)).attr.unwrap());
        *stage.clients[0].edit_hello.borrow_mut() = Box::new(move |hello| hello.open_objects.push((object, 1)));
        stage.run(unlink((ROOT, "file")));
        stage.partition(&[Host::Client(0)]);
        stage.restart(0);
        stage.sleep(4_000);
        stage.reconnect();
        // The grace period ends.
        stage.sleep(20_000);
        assert!(stage.brick(0).orphans.contains(&object.gfid));
        stage.run(Fop::Release { object });
        assert!(stage.brick(0).orphans.is_empty());
    });
}

#[test] // N3; PROTOCOL 5
fn a_link_whose_coordinator_died_after_the_commit_keeps_its_name() {
    play_both(2, |stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        let (file, finish) = (stage.create(a), hold_finish(stage));
        stage.start(link(file, b)).abandon();
        stage.kill(0);
        stage.release(finish);
        let creates = stage.start(create(b));
        stage.restart(0);
        assert_eq!(stage.errno(&creates), Some(Errno::EEXIST));
    });
}

#[test] // N1; PROTOCOL 5, 8
fn a_restart_does_not_repeat_a_rename_over_a_later_one() {
    play_both(2, |stage| {
        let [a, b, target] = stage.names(ROOT, [0, 0, 1]);
        let [_, later] = [a, b].map(|entry| stage.create(entry));
        stage.run(rename(a, target));
        stage.run(rename(b, target));
        for node in [1, 0, 1] {
            stage.restart(node);
            assert_eq!(stage.find(target), Ok(later));
        }
    });
}

#[test] // N3; PROTOCOL 6
fn a_late_drop_of_a_claim_spares_an_equal_claim_that_was_made_since() {
    play_both(2, |stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        let file = stage.create(a);
        stage.run(link(file, b));
        let drop_claim = stage.hold(peer!(DropClaim { .. }));
        let unlinks = stage.start(unlink(b));
        stage.run(link(file, b));
        stage.release(drop_claim);
        assert_eq!((stage.errno(&unlinks), stage.find(b)), (None, Ok(file)));
    });
}

/// Sets 0 and 2 share a disk, and so keep no records of each other's transactions.
fn shared_disk() -> Scenario {
    Scenario { nodes: 2, shares_device: true, ..volume(3, 1) }
}

#[test] // N3
fn a_finish_that_another_node_has_delayed_removes_no_later_name() {
    play(shared_disk(), |stage| {
        let [a, b, c] = stage.names(ROOT, [0, 1, 2]);
        let file = stage.create(a);
        stage.run(rename(a, c));
        let finish = hold_finish(stage);
        stage.run(rename(c, b));
        stage.pass_barrier(0..2);
        let links = stage.start(link(file, c));
        stage.release(finish);
        assert_eq!((stage.errno(&links), stage.find(c)), (None, Ok(file)));
    });
}

#[test] // N3
fn a_restart_during_the_update_of_the_parent_finishes_nothing_twice() {
    play_seeds(shared_disk(), |stage| {
        let [a, b, c] = stage.names(stage.mkdir(stage.name(ROOT, 1)), [0, 0, 2]);
        let [_, later, _] = [a, b, c].map(|entry| stage.create(entry));
        let touch = stage.hold(peer!(Touch { .. }));
        [a, b].into_iter().for_each(|old| stage.start(rename(old, c)).abandon());
        stage.restart(0);
        stage.release(touch);
        assert_eq!(stage.find(c), Ok(later));
    });
}

#[test] // N5; PROTOCOL 5, 8
fn a_finish_that_arrives_after_its_transaction_is_forgotten_changes_nothing() {
    play_both(2, |stage| {
        let [a, b] = stage.names(ROOT, [0, 1]);
        _ = [a, b].map(|entry| stage.create(entry));
        let mut is_first = true;
        let late = stage.hold(move |message| peer!(Finish { .. })(message) && std::mem::take(&mut is_first));
        stage.run(rename(a, b));
        stage.rest();
        stage.run(unlink(b));
        let later = stage.create(b);
        stage.release(late);
        assert_eq!(stage.find(b), Ok(later));
    });
}

/// A file has the names `kept` and `lost`. An unlink takes `lost` just before a rename onto it would, and the file's home
/// misses the finish of that rename. Then `regain(file, kept, lost)` gives the file that name again.
fn regain_name(regain: fn(ObjectRef, Entry, Entry) -> Vec<Fop>) {
    play_both(3, |stage| {
        let [other, lost, kept] = stage.names(ROOT, [0, 1, 2]);
        let [_, file] = [other, kept].map(|entry| stage.create(entry));
        stage.run(link(file, lost));
        stop_settling(stage);
        let looked = stage.hold(|it| it.to == Host::Node(2) && body!(PeerReply(PeerCall::Look { .. }, _))(it));
        let unlinks = start_waiting(stage, unlink(lost));
        let drops = stage.hold(peer!(Prepare { items, .. } if matches!(items[..], [Item::Drop { .. }])));
        let replaces = start_waiting(stage, rename(other, lost));
        stage.release(looked);
        assert!(stage.errno(&unlinks).is_none() && replaces.waits());
        let finish = stage.lose(body!(Peer(SetId(2), PeerCall::Finish { .. })));
        stage.release(drops);
        assert_eq!(stage.errno(&replaces), None);
        let ops: Vec<Op> = regain(file, kept, lost).into_iter().map(|fop| stage.start(fop)).collect();
        stage.release(finish);
        stage.rest();
        assert!(ops.iter().all(|op| stage.errno(op).is_none()));
        assert_eq!(stage.find(lost), Ok(file));
    });
}

#[test] // N2, N3
fn a_late_transaction_does_not_take_the_last_name_of_a_file_that_was_renamed_to_it() {
    regain_name(|_, kept, lost| vec![rename(kept, lost)]);
}

#[test] // N2, N3
fn a_late_transaction_does_not_take_a_name_that_was_linked_again() {
    regain_name(|file, _, lost| vec![unlink(lost), link(file, lost)]);
}
