//! Jobs and recovery steps that meet a disk error. None of them may conclude that the object does not exist.

use super::unreadable::{bad_block, bad_inode};
use super::*;
use crate::disk::brick_path;
use crate::manager;
use brickfs_common::cluster::elastic::RunState;
use brickfs_common::jobs::JobKind;
use brickfs_set::replication::inspect::{Answer, Question, answer_heal};
use brickfs_store::fs;
use brickfs_store::posix::handle_path;
use brickfs_store::walker::Walker;
use brickfs_volume::rebalance::calls::{Call, Presence, Reply};

/// Damages or repairs an inode on the first brick of a set, which is on the node with the set's number.
fn set_unreadable(stage: &Stage, set: u16, object: ObjectRef, is_unreadable: bool) {
    stage.cluster.nodes[usize::from(set)].disks.lock().set_unreadable(SetId(set), object.gfid, is_unreadable);
}

/// Creates a file that client 0 keeps open, also across restarts, and unlinks it.
fn open_orphan(stage: &Stage) -> ObjectRef {
    let entry = stage.name(ROOT, 0);
    let object = stage.create(entry);
    stage.run(write_sync(object, 0, b"data"));
    stage.run(Fop::Open { object, truncate: false, writes: true, wants_descriptor: false, wants_content: false });
    *stage.clients[0].edit_hello.borrow_mut() = Box::new(move |hello| hello.open_objects = vec![(object, 1)]);
    stage.run(unlink(entry));
    // A restart may repeat the last effect.
    stage.create(stage.name(ROOT, 0));
    object
}

/// Starts to add a set while node 0 cannot read a file whose name the new set is going to own.
fn add_set_with_unreadable_name(stage: &Stage) -> (Entry<'static>, ObjectRef) {
    let files = stage.names(ROOT, [0; 12]).map(|entry| (entry, stage.create(entry)));
    stage.rest();
    stage.command(manager::resizing(manager::new_sets(&stage.cluster)));
    let moves = |(_, text): Entry| stage.map().coming_layout().dentry_set(&ROOT.gfid, &name(text)) == SetId(1);
    let (entry, file) = files.into_iter().find(|(entry, _)| moves(*entry)).unwrap();
    set_unreadable(stage, 0, file, true);
    (entry, file)
}

#[test]
fn a_sweep_waits_for_the_replica_that_can_read_a_name() {
    play_unchecked(Scenario { nodes: 4, ..volume(1, 2) }, |stage| {
        let promotions = stage.lose(body!(Membership(_, SetChange::PromotePrimary { .. })));
        let (entry, file) = add_set_with_unreadable_name(stage);
        stage.run_flushes(true);
        stage.sleep(10_000);
        stage.discard(promotions);
        stage.until_resized();
        assert_eq!(stage.find(entry), Ok(file));
    });
}

#[test]
fn a_sweep_reports_a_name_that_no_replica_can_read_and_a_rebalance_restores_it() {
    play(Scenario { nodes: 2, ..volume(1, 1) }, |stage| {
        let (entry, file) = add_set_with_unreadable_name(stage);
        stage.until_resized();
        let damage = stage.take_damage(0);
        assert!(damage.iter().any(|line| line.contains(entry.1) && line.contains("rebalance")), "{damage:?}");
        assert_eq!(stage.find(entry), Err(Errno(libc::EUCLEAN)));
        set_unreadable(stage, 0, file, false);
        assert_eq!(stage.find(entry), Err(Errno::EIO));
        assert!(stage.take_damage(0).concat().ends_with("run a rebalance"));
        stage.start_rebalance(&[]);
        stage.until_resized();
        assert_eq!(stage.find(entry).map(|found| found.gfid), Ok(file.gfid));
    });
}

#[test]
fn a_removal_fails_while_an_open_file_without_a_name_is_unreadable() {
    play_unchecked(volume(2, 1), |stage| {
        set_unreadable(stage, 0, open_orphan(stage), true);
        stage.restart(0);
        stage.start_rebalance(&[0]);
        stage.until_resized();
        assert_eq!(stage.map().run().unwrap().state, RunState::Failed);
    });
}

#[test]
fn the_last_check_of_a_drained_brick_lists_a_file_that_it_cannot_read() {
    play_unchecked(volume(1, 1), |stage| {
        let file = stage.create((ROOT, "file"));
        stage.create((ROOT, "last"));
        bad_inode(stage, "file");
        stage.restart(0);
        let (volume, brick) = (stage.process(0).server().unwrap().volume, stage.map().sets[0].primary);
        let Ok(Answer::Homed(objects, None)) = answer_heal(&volume, file.home, brick, Question::Homed(Walker::START))
        else {
            panic!("the brick answers with one page");
        };
        assert!(objects.contains(&(file.gfid, true)), "{objects:?}");
    });
}

#[test]
fn a_file_is_not_gone_while_a_backup_has_a_copy_that_it_cannot_read() {
    play_unchecked(volume(1, 2), |stage| {
        let file = stage.create((ROOT, "file"));
        stage.create((ROOT, "last"));
        stage.rest();
        for path in ["file".to_owned(), format!(".brickfs/handles/{}", handle_path(&file.gfid))] {
            stage.cluster.nodes[0].disks.as_operator(|| fs::remove_file(brick_path(0, 0).join(path))).unwrap();
        }
        stage.cluster.nodes[1].disks.lock().damage_inode(file.home, "file");
        let answer = stage.ask(0, PeerCall::Elastic(Box::new(Call::LocateOnReplicas { gfid: file.gfid })));
        let Ok(PeerReply::Elastic(reply)) = answer else { panic!("{answer:?}") };
        assert!(matches!(*reply, Reply::Presence(Presence::Copy)), "{reply:?}");
    });
}

#[test]
fn a_directory_that_is_unreadable_after_the_commit_of_its_move_does_not_get_two_homes() {
    each_in_turn(|calls| {
        play_unchecked(volume(2, 1), |stage| {
            let dir = stage.mkdir(stage.name(ROOT, 1));
            stage.rest();
            let prepare = stage.hold(peer!(Elastic(call) if matches!(**call, Call::Hold { .. })));
            stage.start_rebalance(&[1]);
            stage.run_flushes(true);
            stage.until_caught(prepare);
            stage.crash_after(1, calls);
            stage.release(prepare);
            stage.until(|| !stage.is_up(1));
            if stage.brick(1).commits.is_empty() {
                // The source has died before the commit.
                return true;
            }
            set_unreadable(stage, 1, dir, true);
            stage.boot(1);
            stage.sleep(10_000);
            let homes = || [0, 1].map(|set| stage.brick(set).inodes[&dir.gfid].meta.home.0);
            assert_eq!(homes(), [1, 1]);
            set_unreadable(stage, 1, dir, false);
            stage.until(|| homes() == [0, 0]);
            false
        })
    });
}

#[test]
fn an_unreadable_file_that_has_got_names_at_its_destination_is_not_rolled_back() {
    play_unchecked(volume(2, 1), |stage| {
        let file = stage.create(stage.name(ROOT, 1));
        _ = stage.names(ROOT, [1; 5]).map(|entry| stage.run(link(file, entry)));
        stage.rest();
        stage.start_rebalance(&[1]);
        stage.run_flushes(true);
        stage.until(|| stage.brick(0).entries.values().any(|gfid| *gfid == file.gfid));
        stage.kill(1);
        stage.create(stage.name(ROOT, 0));
        set_unreadable(stage, 0, file, true);
        stage.restart(0);
        // The destination is told this when the source has been given up.
        let tx = stage.brick(1).commits[0][..32].parse().unwrap();
        let abort = || stage.ask(0, PeerCall::Finish { tx, is_committed: false, items: Vec::new() });
        assert!(abort().is_err());
        set_unreadable(stage, 0, file, false);
        abort().unwrap();
        assert_eq!(stage.brick(0).inodes[&file.gfid].meta.home, SetId(0));
    });
}

#[test]
fn a_scan_does_not_delete_a_file_without_a_name_that_it_cannot_examine() {
    play_unchecked(volume(1, 2), |stage| {
        let file = stage.create((ROOT, "file"));
        stage.run(write_sync(file, 0, b"data"));
        stage.create((ROOT, "last"));
        stage.rest();
        for (number, node) in stage.cluster.nodes[..2].iter().enumerate() {
            node.disks.as_operator(|| fs::remove_file(brick_path(number, 0).join("file"))).unwrap();
        }
        let query = stage.hold(to_backup!(Compare { .. }));
        stage.scan(0);
        stage.until_caught(query);
        bad_block(stage, ".brickfs/handles");
        stage.release(query);
        stage.sleep(3_000);
        assert!(stage.brick_on(1, 0).has_file(&file.gfid));
    });
}

#[test]
fn open_files_survive_a_restart_that_cannot_list_the_clients() {
    play_unchecked(volume(1, 1), |stage| {
        let file = open_orphan(stage);
        bad_block(stage, &format!(".brickfs/clients/{}", stage.clients[0].hello().client.hex()));
        stage.partition(&[Host::Node(0)]);
        stage.restart(0);
        stage.sleep(3_000);
        stage.reconnect();
        assert_eq!(stage.read(file), b"data");
        // The wait for unknown clients ends.
        stage.run(Fop::Release { object: file });
        stage.until(|| !stage.brick(0).has_file(&file.gfid));
    });
}

#[test]
fn an_unreadable_part_fails_the_job_that_frees_it_and_spares_the_other_files() {
    play_unchecked(striped(1), |stage| {
        let entries = stage.names(ROOT, [0, 0]);
        let [damaged, intact] = entries.map(|entry| {
            let file = stage.create(entry);
            stage.run(truncate(file, 2 * BLOCK_BYTES));
            first_part(stage, file)
        });
        stage.rest();
        set_unreadable(stage, 1, damaged, true);
        stage.restart(1);
        _ = entries.map(|entry| stage.run(unlink(entry)));
        let volume = stage.process(0).server().unwrap().volume;
        let is_failing = || {
            let jobs = volume.lock().brick(SetId(0)).unwrap().jobs().list();
            jobs.iter().any(|job| job.kind == JobKind::StripeParts && job.failing)
        };
        stage.until(|| is_failing() && !stage.brick(1).has_file(&intact.gfid));
        set_unreadable(stage, 1, damaged, false);
        stage.until(|| !is_failing() && !stage.brick(1).has_file(&damaged.gfid));
    });
}
