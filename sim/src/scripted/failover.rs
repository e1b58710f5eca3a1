//! A replica set loses its primary at a chosen moment.

use crate::script::*;
use brickfs_replication::message::Message;

#[test] // R1, R6
fn a_call_whose_reply_is_lost_has_its_result_at_the_next_primary() {
    play(volume(1, 3), |stage| {
        let reply = stage.hold(body!(Reply(Fop::Make { .. }, _)));
        let creates = stage.start(create((ROOT, "file")));
        stage.until_caught(reply);
        stage.partition(&[Host::Node(0)]);
        stage.discard(reply);
        assert_eq!(stage.errno(&creates), None);
        assert_eq!(stage.in_sync(0), [1, 2]);
    });
}

#[test] // R1
fn only_synced_data_survives_a_power_loss_on_all_replicas() {
    for (replicas, kept, data) in [(1, Kept::Nothing, "a"), (2, Kept::Nothing, "a"), (2, Kept::Everything, "ab")] {
        play(volume(1, replicas), |stage| {
            let file = stage.create((ROOT, "file"));
            stage.run(write_sync(file, 0, b"a"));
            stage.run(write(file, 1, b"b"));
            for node in 0..replicas {
                stage.lose_power(node, kept);
                stage.boot(node);
            }
            assert_eq!(stage.read(file), data.as_bytes());
        });
    }
}

#[test]
fn a_new_primary_continues_the_removal_of_its_set() {
    play(volume(1, 2), |stage| {
        let file = stage.create((ROOT, "file"));
        stage.run(write(file, 0, b"data"));
        stage.add_set();
        stage.start_rebalance(&[0]);
        stage.promote(0, 1 - stage.primary(0));
        stage.commit_removal(&[0]);
        assert_eq!(stage.find((ROOT, "file")), Ok(ObjectRef { home: SetId(1), ..file }));
        assert_eq!(stage.read(file), b"data");
    });
}

#[test] // PROTOCOL 25
fn the_roots_home_releases_the_rename_lock_although_its_lease_lapses() {
    // Node 0 leads two sets, so its calls to its own sets wait for the backups.
    play(Scenario { nodes: 2, ..volume(3, 2) }, |stage| {
        let [old, parent] = stage.names(ROOT, [0, 0]);
        stage.mkdir(old);
        let new = stage.name(stage.mkdir(parent), 1);
        let prepare = stage.hold(peer!(Prepare { .. }));
        let renames = stage.start(rename(old, new));
        let grants = stage.hold(body!(Replica(SetId(0), Message::Grant(_))));
        stage.lose(body!(Membership(SetId(0), _)));
        stage.sleep(2_100);
        stage.release(prepare);
        stage.sleep(30_000);
        stage.release(grants);
        assert_eq!(stage.errno(&renames), None);
    });
}
