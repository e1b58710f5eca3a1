//! An unreplicated set loses whole transactions with the power, and settles them with the other sets before it answers for
//! names again (PROTOCOL 8).

use super::support::*;
use brickfs_common::ids::TxId;

/// Creates a synced file on each of these sets.
fn files<const N: usize>(stage: &Stage, sets: [u16; N]) -> ([Entry<'static>; N], [ObjectRef; N]) {
    let entries = stage.names(ROOT, sets);
    let files = entries.map(|entry| stage.create(entry));
    stage.sync_disks();
    (entries, files)
}

#[test] // N1, N3; case 3
fn a_lookup_waits_for_a_lost_claim() {
    play(volume(2, 1), |stage| {
        let (([a], [file]), b) = (files(stage, [0]), stage.name(ROOT, 1));
        stage.run(rename(a, b));
        let news = stage.lose(peer!(Outbox { .. } | Finish { .. }));
        power_cycle(stage, 1);
        let looks = start_waiting(stage, lookup(b));
        stage.release(news);
        assert_eq!([found(stage, &looks), stage.find(a)], [Ok(file), Err(Errno::ENOENT)]);
    });
}

#[test] // N5
fn a_name_whose_claim_was_lost_is_not_free_for_a_rename() {
    play(volume(3, 1), |stage| {
        let (([a, c], [first, second]), b) = (files(stage, [0, 2]), stage.name(ROOT, 1));
        stage.run(rename(a, b));
        let news = stage.lose(body!(Peer(SetId(0), _) | Peer(SetId(1), PeerCall::Finish { .. })));
        power_cycle(stage, 1);
        let replaces = stage.start(rename(c, b));
        stage.release(news);
        assert_eq!((stage.errno(&replaces), stage.find(b)), (None, Ok(second)));
        stage.rest();
        assert!(!stage.brick(0).inodes.contains_key(&first.gfid));
    });
}

/// Starts to rename a directory of set 0 to a name of set 1. That set has prepared, and the check for cycles is held.
fn prepared_rename(stage: &Stage) -> ([Entry<'static>; 2], Op, Rule) {
    let [old, parent] = stage.names(ROOT, [0, 2]);
    let [_, parent] = [old, parent].map(|entry| stage.mkdir(entry));
    (0..2).for_each(|set| copy_to(stage, parent, set));
    stage.rest();
    let (new, check) = (stage.name(parent, 1), stage.hold(body!(Peer(SetId(2), PeerCall::Describe { .. }))));
    let moves = start_waiting(stage, rename(old, new));
    assert!(!stage.brick(1).pending.is_empty());
    ([old, new], moves, check)
}

#[test] // N5
fn a_transaction_whose_preparation_was_lost_does_not_commit() {
    play(volume(3, 1), |stage| {
        let ([_, new], moves, check) = prepared_rename(stage);
        power_cycle(stage, 1);
        let created = stage.create(new);
        stage.release(check);
        assert_eq!((stage.errno(&moves), stage.find(new)), (Some(Errno::ENOTDIR), Ok(created)));
    });
}

#[test]
fn a_coordinator_that_is_asked_for_its_outbox_aborts_what_is_undecided() {
    play(volume(3, 1), |stage| {
        let ([old, new], moves, check) = prepared_rename(stage);
        // Twice, as after a lost reply.
        for _ in 0..2 {
            let page = stage.ask(0, PeerCall::Outbox { by: SetId(1), after: TxId([0; 16]) });
            assert!(matches!(&page, Ok(PeerReply::Outbox { told, is_end: true }) if told.is_empty()), "{page:?}");
        }
        let retry = stage.hold(body!(Call(_, Fop::Rename { .. })));
        stage.release(check);
        stage.until_caught(retry);
        let dir = stage.find(old).unwrap();
        stage.release(retry);
        assert_eq!((stage.errno(&moves), stage.find(new)), (None, Ok(dir)));
    });
}

#[test] // N1, N2; case 2
fn a_lookup_waits_until_a_lost_commit_is_undone() {
    play(volume(2, 1), |stage| {
        let ([a, b], files) = files(stage, [0, 1]);
        stage.run(rename(a, b));
        let news = stage.lose(peer!(Finish { .. } | Ask { .. }));
        power_cycle(stage, 0);
        let looks = start_waiting(stage, lookup(b));
        stage.release(news);
        assert_eq!([stage.find(a), found(stage, &looks)], files.map(Ok));
    });
}

#[test] // N2, N3
fn an_undo_does_not_replace_a_later_file() {
    play(volume(2, 1), |stage| {
        let ([a, b], [file, _]) = files(stage, [0, 1]);
        stage.run(rename(a, b));
        stage.run(unlink(b));
        let later = stage.create(b);
        power_cycle(stage, 0);
        assert_eq!([a, b].map(|entry| stage.find(entry)), [Ok(file), Ok(later)]);
    });
}

#[test] // N1, N5
fn the_last_of_several_lost_claims_counts() {
    play_seeds(volume(3, 1), |stage| {
        let ((entries, files), target) = (files(stage, [0, 2, 0]), stage.name(ROOT, 1));
        _ = entries.map(|old| stage.run(rename(old, target)));
        power_cycle(stage, 1);
        assert_eq!(stage.find(target), Ok(files[2]));
    });
}

#[test] // N1, N3
fn a_transaction_that_a_participant_has_repeated_can_still_be_undone() {
    play(volume(2, 1), |stage| {
        let ([a, b], files) = files(stage, [0, 1]);
        stage.run(rename(a, b));
        power_cycle(stage, 1);
        assert_eq!(stage.find(b), Ok(files[0]));
        power_cycle(stage, 0);
        assert_eq!([a, b].map(|entry| stage.find(entry)), files.map(Ok));
    });
}

#[test] // PROTOCOL 7
fn nodes_that_lost_power_together_do_not_wait_for_each_other() {
    play_seeds(volume(3, 1), |stage| {
        let renames = files(stage, [0, 1, 2]).0.into_iter().zip(stage.names(ROOT, [1, 2, 0]));
        renames.clone().for_each(|(old, new)| _ = stage.run(rename(old, new)));
        (0..3).for_each(|node| _ = stage.lose_power(node, Kept::Nothing));
        (0..3).for_each(|node| stage.boot(node));
        renames.for_each(|(old, new)| assert_ne!(stage.find(old).is_ok(), stage.find(new).is_ok()));
    });
}

#[test]
fn names_wait_for_a_set_that_is_down_and_objects_do_not() {
    play(volume(3, 1), |stage| {
        let (([entry], [object]), absent) = (files(stage, [1]), stage.name(ROOT, 1));
        let lists = Fop::ReadDir { directory: stage.mkdir(stage.name(ROOT, 1)), after: 0, limit: 10, plus: false };
        stage.sync_disks();
        stage.kill(2);
        power_cycle(stage, 1);
        let ops = [lookup(entry), lookup(absent), lists].map(|fop| start_waiting(stage, fop));
        stage.run(Fop::GetAttr { object });
        stage.restart(1);
        stage.sleep(2_000);
        assert!(ops.iter().all(Op::waits));
        stage.restart(2);
        assert_eq!(found(stage, &ops[0]), Ok(object));
    });
}

#[test]
fn a_long_outbox_is_sent_in_pages() {
    play_unchecked(volume(2, 1), |stage| {
        let ([a], _) = files(stage, [0]);
        let names = [a, stage.name(ROOT, 1), stage.name(ROOT, 1)];
        (0..600).for_each(|nth| _ = stage.wait(&stage.begin(0, rename(names[nth % 3], names[(nth + 1) % 3]))).unwrap());
        let mut all = vec![TxId([0; 16])];
        for is_last in [false, false, true] {
            let page = stage.ask(0, PeerCall::Outbox { by: SetId(1), after: all[all.len() - 1] });
            let Ok(PeerReply::Outbox { told, is_end }) = page else { panic!("{page:?}") };
            assert_eq!(is_end, is_last);
            all.extend(told.into_iter().map(|(tx, _)| tx));
        }
        assert!(all.len() == 601 && all.is_sorted_by(|one, next| one < next));
    });
}

#[test] // N2
fn the_first_of_two_replaced_files_returns() {
    play_seeds(volume(2, 1), |stage| {
        let ([a, b, target], [.., first]) = files(stage, [0, 0, 1]);
        _ = [a, b].map(|old| stage.run(rename(old, target)));
        if stage.cluster.scenario.seed.is_multiple_of(2) {
            stage.restart(1);
        }
        power_cycle(stage, 0);
        assert_eq!(stage.find(target), Ok(first));
    });
}

#[test] // N2, N3
fn a_file_whose_name_may_return_keeps_its_handle() {
    for is_undone in [true, false] {
        play(volume(2, 1), |stage| {
            let (([a, b], [_, target]), other) = (files(stage, [0, 1]), stage.name(ROOT, 1));
            _ = [link(target, other), rename(a, b), unlink(other)].map(|fop| stage.run(fop));
            if is_undone {
                power_cycle(stage, 0);
                assert_eq!(stage.find(b), Ok(target));
            }
        });
    }
}

#[test] // N3, N5
fn a_file_whose_old_name_is_taken_does_not_block_an_undo() {
    for has_data in [false, true] {
        play(volume(2, 1), |stage| {
            let [a, b] = stage.names(ROOT, [0, 1]);
            let [returns, homeless] = create_ordered(stage, [b, a]);
            stage.run(truncate(homeless, has_data.into()));
            stage.rest();
            stage.run(exchange(a, b));
            stage.run(unlink(a));
            let later = stage.create(a);
            power_cycle(stage, 1);
            stage.pass_barrier(0..2);
            assert_eq!((stage.find(b), stage.find(LOST_AND_FOUND).is_ok()), (Ok(returns), has_data));
            stage.run(rename(a, b));
            assert_eq!(stage.find(b), Ok(later));
        });
    }
}

#[test] // N2
fn a_lookup_waits_for_an_undo_that_waits_for_a_later_transaction() {
    play(volume(3, 1), |stage| {
        let (([first, new, x, y], [_, target, file_x, file_y]), old) =
            (files(stage, [0, 1, 2, 2]), stage.name(ROOT, 1));
        stage.run(rename(first, old));
        stage.rest();
        stage.run(rename(old, new));
        // This one may be undone too, until its set has passed its barriers.
        stage.run(rename(x, old));
        power_cycle(stage, 0);
        let looks = start_waiting(stage, lookup(new));
        assert_eq!(stage.find(old), Ok(file_x));
        let replaces = start_waiting(stage, rename(y, old));
        stage.pass_barrier([2, 2]);
        assert_eq!((found(stage, &looks), stage.errno(&replaces), stage.find(old)), (Ok(target), None, Ok(file_y)));
    });
}

#[test] // N2
fn a_lookup_waits_if_a_claim_is_restored_before_its_file() {
    play(volume(3, 1), |stage| {
        let (([a, first], [_, target]), b) = (files(stage, [0, 2]), stage.name(ROOT, 1));
        stage.run(rename(first, b));
        stage.rest();
        stage.run(rename(a, b));
        let undo = stage.lose(body!(Peer(SetId(2), PeerCall::Finish { .. })));
        power_cycle(stage, 0);
        stage.pass_barrier([1]);
        assert_eq!(stage.brick(1).claims[&(ROOT.gfid, b.1.into())].gfid, target.gfid.0);
        let looks = start_waiting(stage, lookup(b));
        stage.release(undo);
        assert_eq!(found(stage, &looks), Ok(target));
    });
}

#[test] // N3
fn a_transaction_is_undone_although_a_participant_has_lost_the_directory() {
    play(volume(3, 1), |stage| {
        let (first, target) = (stage.name(ROOT, 0), stage.name(stage.mkdir(stage.name(ROOT, 1)), 1));
        let ([other], [moved]) = files(stage, [2]);
        _ = [create(first), rename(first, target), rename(other, target)].map(|fop| stage.run(fop));
        power_cycle(stage, 0);
        power_cycle(stage, 2);
        assert_eq!(stage.find(other), Ok(moved));
    });
}

#[test] // N2, N3
fn a_home_that_loses_a_replacement_and_an_exchange_repeats_them_in_order() {
    play_seeds(volume(3, 1), |stage| {
        let [first, lost, kept] = stage.names(ROOT, [0, 1, 2]);
        let [other, file] = create_ordered(stage, [first, kept]);
        stage.run(link(file, lost));
        stage.rest();
        stage.run(rename(first, lost));
        stage.run(exchange(kept, lost));
        power_cycle(stage, 2);
        assert_eq!([lost, kept].map(|entry| stage.find(entry)), [Ok(file), Ok(other)]);
    });
}

#[test] // N3; case 1
fn a_child_on_another_set_is_found_after_the_home_lost_power() {
    play_seeds(volume(2, 1), |stage| {
        let entry = stage.name(ROOT, 0);
        let child = stage.name(stage.mkdir(entry), 1);
        stage.sync_disks();
        let file = stage.create(child);
        stage.lose_power(0, Kept::Random);
        stage.restart(0);
        assert_eq!((stage.find(child), stage.call(rmdir(entry)).err()), (Ok(file), Some(Errno::ENOTEMPTY)));
    });
}
