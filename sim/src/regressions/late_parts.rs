//! Calls that would create a stripe part after its file was deleted.

use super::*;

/// Holds the first matching message, and lets its repetitions pass.
fn hold_first(stage: &Stage, mut matches: impl FnMut(Envelope) -> bool + Send + 'static) -> Rule {
    let mut is_first = true;
    stage.hold(move |message| matches(message) && std::mem::take(&mut is_first))
}

/// Holds the home's first answer to a part's set that asks about the file.
fn hold_confirmation(stage: &Stage, file: ObjectRef) -> Rule {
    hold_first(stage, body!(PeerReply(PeerCall::Stripe(call), _) if call.gfid == file.gfid))
}

#[test]
fn a_creation_that_arrives_during_or_after_the_deletion_leaves_no_part() {
    for (replicas, is_file_freed) in [(1, false), (1, true), (2, false), (2, true)] {
        play(striped(replicas), |stage| {
            let entry = stage.name(ROOT, 0);
            let file = stage.create(entry);
            let part = first_part(stage, file);
            let late = hold_first(stage, peer!(Stripe(call) if matches!(call.action, Action::Resize { .. })));
            stage.run(truncate(file, 2 * BLOCK_BYTES));
            let deleted =
                stage.hold(body!(PeerReply(PeerCall::Stripe(call), _) if matches!(call.action, Action::Delete)));
            stage.run(unlink(entry));
            stage.until_caught(deleted);
            if is_file_freed {
                stage.release(deleted);
                stage.until(|| !stage.brick(0).has_file(&file.gfid));
            }
            stage.release(late);
            assert!(!stage.brick(1).has_file(&part.gfid));
        });
    }
}

#[test]
fn a_late_creation_leaves_no_part_after_a_restart_or_a_failover() {
    let faults: [fn(&Stage); 2] = [|stage| stage.restart(1), |stage| stage.promote(1, 2)];
    for fault in faults {
        play(striped(2), |stage| {
            let entry = stage.name(ROOT, 0);
            let file = stage.create(entry);
            let (copies, sent) = std::sync::mpsc::channel();
            stage.hold(move |message| {
                if let Body::Peer(_, PeerCall::Stripe(call)) = message.body
                    && matches!(call.action, Action::Resize { .. })
                {
                    copies.send(call.clone()).ok();
                }
                false
            });
            stage.run(truncate(file, 2 * BLOCK_BYTES));
            stage.run(unlink(entry));
            stage.until(|| !stage.brick(0).has_file(&file.gfid));
            fault(stage);
            stage.rest();
            stage.create(stage.name(ROOT, 1));
            assert!(stage.ask(1, PeerCall::Stripe(sent.try_recv().unwrap())).is_err());
        });
    }
}

#[test]
fn a_late_confirmation_leaves_no_part_if_the_home_has_restarted() {
    play(striped(1), |stage| {
        let entry = stage.name(ROOT, 0);
        let file = stage.create(entry);
        let late = stage.hold(peer!(Stripe(call) if matches!(call.action, Action::Resize { .. })));
        stage.start(truncate(file, 2 * BLOCK_BYTES)).abandon();
        stage.until_caught(late);
        // The new process does not know that the file has an intent.
        stage.restart(0);
        let confirmation = hold_confirmation(stage, file);
        stage.release(late);
        stage.until_caught(confirmation);
        stage.run(unlink(entry));
        stage.sleep(8_000);
        stage.release(confirmation);
    });
}

#[test]
fn a_late_confirmation_leaves_no_part_if_another_primary_has_created_and_deleted_it() {
    play(striped(2), |stage| {
        let entry = stage.name(ROOT, 0);
        let file = stage.create(entry);
        let late = stage.hold(peer!(Stripe(call) if matches!(call.action, Action::Resize { .. })));
        let widens = stage.start(truncate(file, 2 * BLOCK_BYTES));
        // The home gives up on this call long before the part's set gives up on the confirmation.
        stage.sleep(9_000);
        let confirmation = hold_confirmation(stage, file);
        stage.release(late);
        stage.until_caught(confirmation);
        stage.promote(1, 2);
        assert_eq!(stage.errno(&widens), None);
        stage.run(unlink(entry));
        stage.until(|| !stage.brick(0).has_file(&file.gfid));
        stage.promote(1, 1);
        stage.create(stage.name(ROOT, 1));
        stage.release(confirmation);
    });
}
