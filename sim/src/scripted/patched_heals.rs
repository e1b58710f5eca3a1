//! A heal brings a write that has met a bad sector to the replica with the intact copy.

use super::repairs::{GOOD, checksummed, corrupt, make_file};
use super::support::*;
use crate::disk::content::Corruption::BadSector;
use brickfs_common::membership::transition::SetChange;
use brickfs_replication::key::Key;
use brickfs_replication::message::{Message, ToMember, ToPrimary};

/// All replicas lose power. Before the backup is healed, the primary writes "new" into a bad sector. The backup has the
/// only intact copy. `meanwhile` runs during its heal, and can ask whether that copy has got the write.
fn heal_write_into_bad_sector(meanwhile: impl FnOnce(&Stage, &dyn Fn() -> bool)) {
    play(checksummed(3), |stage| {
        let (file, right) = (make_file(stage), [b"new", &GOOD[3..]].concat());
        // The file's creation leaves the trail.
        stage.run_flushes(true);
        stage.sleep(20_000);
        // The set cannot spare the backup then, so it serves while that is healed.
        stage.kill(2);
        stage.until(|| stage.in_sync(0).len() == 2);
        stage.run_flushes(false);
        // The change index dates this write and the first piece alike, so the backup's last barrier proves nothing.
        stage.run(write(file, 4096, &GOOD[..9]));
        [0, 1].into_iter().for_each(|node| _ = stage.lose_power(node, Kept::Everything));
        let heals = stage.hold(body!(Replica(_, Message::ToMember(_, ToMember::Heal { .. } | ToMember::Offer { .. }))));
        [0, 1].into_iter().for_each(|node| stage.boot(node));
        stage.until_caught(heals);
        stage.sleep(3_000);
        let primary = stage.primary(0);
        [primary, 2].into_iter().for_each(|node| corrupt(stage, node, file, 5, BadSector));
        let writing = start_waiting(stage, write_sync(file, 0, b"new"));
        stage.cluster.rules.end(heals, false);
        meanwhile(stage, &|| stage.stored_data(1 - primary, 0, file) == right);
        assert_eq!(stage.errno(&writing), None);
        stage.boot(2);
        stage.rest();
        assert_eq!(stage.call(read(file, 0, 1)).err(), None);
        assert!(stage.read(file) == right);
    });
}

#[test]
fn a_copy_that_a_heal_has_patched_survives_the_heal_of_the_rest_of_its_piece() {
    heal_write_into_bad_sector(|stage, is_patched| {
        // The written bytes come first, because the write waits for them.
        let rest =
            stage.hold(body!(Replica(_, Message::ToMember(_, ToMember::Heal { key: Key::Data { start: 3, .. }, .. }))));
        stage.until(|| stage.hits(rest) > 0 && is_patched());
        stage.release(rest);
    });
}

#[test]
fn a_copy_that_a_heal_has_patched_survives_another_heal() {
    heal_write_into_bad_sector(|stage, is_patched| {
        let answers = stage.lose(body!(
            Replica(_, Message::ToPrimary(_, ToPrimary::Healed { keys, .. })) if matches!(keys[..], [Key::Data { start: 0, .. }])
        ));
        stage.until(|| stage.hits(answers) > 0 && is_patched());
        stage.discard(answers);
    });
}

#[test]
fn an_intact_copy_survives_the_heal_from_a_new_brick_that_was_filled_from_a_bad_sector() {
    play(Scenario { nodes: 3, ..checksummed(2) }, |stage| {
        let (file, right) = (make_file(stage), [b"new", &GOOD[3..]].concat());
        corrupt(stage, 0, file, 5, BadSector);
        let joins = stage.lose(body!(Membership(_, SetChange::JoinInSync { .. })));
        stage.replace_brick(0, 0, 2);
        stage.until(|| stage.hits(joins) > 0);
        // The new brick gets this write, but takes no part in the repair that the read causes.
        stage.run(write_sync(file, 0, b"new"));
        assert!(stage.read(file) == right);
        stage.sleep(1_000);
        stage.discard(joins);
        stage.until(|| stage.primary(0) == 2);
        stage.kill(1);
        // The backup misses a write to the same 64 KiB, so its heal includes the damaged piece.
        stage.run(write_sync(file, 4096, &GOOD[..9]));
        assert!(stage.checksums_on(2, 0).is_damaged(&file.gfid, 0..1));
        stage.boot(1);
        stage.rest();
        assert_eq!(stage.call(read(file, 0, 1)).err(), None);
        assert!(stage.read(file) == right);
    });
}
