//! What nodes that lose power and nodes that do not say to each other before names are answered for (PROTOCOL 8), each
//! interleaving as a short history. A node that loses power here comes back as it was flushed last.

use super::client::first_set;
use super::cluster::Call;
use super::stage::{Stage, exchange, link, make, rename, unlink};
use crate::brick::records::effect::Commitment;
use crate::brick::set::{Committed, Stage as Decided};
use crate::brick::volume::{PeerCall, PeerReply};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef};
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use futures::executor::block_on;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// Orders in which what happens at once is tried.
const ORDERS: u64 = 40;

/// A set on each node.
pub fn nodes(count: usize, seed: u64) -> Stage {
    Stage::with_seed(seed, &[0, 1, 2][..count], false)
}

/// What is known of a name, as far as that is answered now.
pub fn seen(stage: &mut Stage, parent: ObjectRef, text: &str) -> Result<Gfid, Errno> {
    stage.look_up(parent, text).map(|attr| attr.gfid)
}

/// All that was done so far is on the disks, and transactions are forgotten.
pub fn flush(stage: &mut Stage) {
    for _ in 0..4 {
        stage.pass_barriers();
    }
    stage.cluster.flush();
}

/// A node loses power: all since the last flush is gone.
pub fn lose_power(stage: &mut Stage, node: usize) {
    stage.cluster.kill(node);
    let device = (node * 100 + node) as u64;
    stage.cluster.disks.lock().lose_power(device, |_| 0);
    stage.cluster.nodes[node].lost_power.store(true, Ordering::Relaxed);
    stage.forget_all();
}

#[test] // N1, N3; PROTOCOL 8, case 3
fn a_claim_that_was_lost_is_waited_for_and_is_no_absence() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let (a, b) = (stage.name_on(0, root, 0), stage.name_on(1, root, 0));
    let f = stage.create(root, &a);
    flush(&mut stage);
    stage.run(rename((root, &a), (root, &b)));
    lose_power(&mut stage, 1);
    stage.hold(|_, call| matches!(call, PeerCall::Outbox { .. } | PeerCall::Finish { .. }));
    stage.restart(1);
    assert!(seen(&mut stage, root, &b).is_err_and(|errno| errno != Errno::ENOENT), "it may have been lost");
    stage.let_go();
    stage.pass_barriers();
    assert_eq!(seen(&mut stage, root, &b), Ok(f.gfid));
    assert_eq!(seen(&mut stage, root, &a), Err(Errno::ENOENT));
    stage.finish("a lost claim");
}

#[test] // N5; PROTOCOL 5, 8: the defect that a seed found
fn a_rename_does_not_take_a_name_whose_claim_was_lost_for_a_free_one() {
    let mut stage = nodes(3, 7);
    let root = stage.root();
    let (a, c) = (stage.name_on(0, root, 0), stage.name_on(2, root, 0));
    let b = stage.name_on(1, root, 0);
    let (f, g) = (stage.create(root, &a), stage.create(root, &c));
    flush(&mut stage);
    stage.run(rename((root, &a), (root, &b)));
    lose_power(&mut stage, 1);
    // Of what set 0 has to say nothing arrives before the other rename does.
    stage.hold(|to, call| to == SetId(0) || to == SetId(1) && matches!(call, PeerCall::Finish { .. }));
    stage.restart(1);
    let op = stage.start(rename((root, &c), (root, &b)));
    stage.settle();
    stage.let_go();
    stage.pass_barriers();
    if stage.result(op) == Some(Err(Errno::EHOSTDOWN)) {
        stage.repeat(op);
    }
    assert_eq!(stage.errno(op), None);
    assert_eq!(seen(&mut stage, root, &b), Ok(g.gfid));
    assert!(!stage.view(&[f.gfid]).values().any(|(_, _, known)| *known == Some(f.gfid)), "it was replaced");
    stage.finish("a name that is not free");
}

/// Three nodes, and a rename of a directory of set 0 to a name of set 1 that has prepared it and is held at its look
/// whether it moves the directory below itself: its new directory and name, what moves, the old name.
fn prepared(stage: &mut Stage) -> (ObjectRef, String, ObjectRef, String) {
    let root = stage.root();
    let (old, p_name) = (stage.name_on(0, root, 0), stage.name_on(2, root, 0));
    let (moves, dir) = (stage.mkdir(root, &old), stage.mkdir(root, &p_name));
    for set in 0..2 {
        let copied = stage.name_on(set, dir, 1);
        stage.create(dir, &copied);
    }
    let text = stage.name_on(1, dir, 0);
    flush(stage);
    stage.hold(|to, call| to == SetId(2) && matches!(call, PeerCall::Describe { .. }));
    (dir, text, moves, old)
}

#[test] // N5; PROTOCOL 5, 8
fn a_preparation_that_was_lost_is_not_committed_on() {
    let mut stage = nodes(3, 7);
    let (root, (dir, text, _, old)) = (stage.root(), prepared(&mut stage));
    let moves = stage.start(rename((root, &old), (dir, &text)));
    stage.settle();
    assert!(stage.waits(moves));
    stage.cluster.kill(1);
    stage.cluster.disks.lock().lose_power(101, |_| 0);
    stage.cluster.nodes[1].lost_power.store(true, Ordering::Relaxed);
    stage.restart(1);
    let created = stage.create(dir, &text);
    stage.let_go();
    assert_eq!(stage.errno(moves), Some(Errno::EHOSTDOWN));
    stage.repeat(moves);
    assert_eq!(stage.errno(moves), Some(Errno::ENOTDIR), "there is a file by now");
    assert_eq!(seen(&mut stage, dir, &text), Ok(created.gfid));
    stage.finish("a lost preparation");
}

#[test] // PROTOCOL 8: what is not decided when a set that lost power asks never will be
fn who_answers_a_set_that_lost_power_commits_nothing_that_it_had_prepared() {
    let mut stage = nodes(3, 7);
    let root = stage.root();
    let (dir, text, moves, old) = prepared(&mut stage);
    let op = stage.start(rename((root, &old), (dir, &text)));
    stage.settle();
    assert!(stage.waits(op));
    let home = stage.cluster.nodes[0].volume.clone().unwrap();
    // Twice, as after an answer that was lost.
    for _ in 0..2 {
        let ask = PeerCall::Outbox { by: SetId(1), after: TxId([0; 16]) };
        let told = block_on(home.serve_peer(SetId(0), ask));
        assert!(matches!(told, Ok(PeerReply::Outbox { ref told, is_end: true }) if told.is_empty()), "{told:?}");
    }
    drop(home);
    stage.let_go();
    assert_eq!(stage.errno(op), Some(Errno::EHOSTDOWN));
    assert_eq!(seen(&mut stage, root, &old), Ok(moves.gfid));
    stage.repeat(op);
    assert_eq!(stage.errno(op), None);
    assert_eq!(seen(&mut stage, dir, &text), Ok(moves.gfid));
    stage.finish("void");
}

#[test] // N1, N2; PROTOCOL 8, case 2
fn a_coordinator_that_lost_its_commit_denies_nothing_before_it_is_undone() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let (a, b) = (stage.name_on(0, root, 0), stage.name_on(1, root, 0));
    let (f, target) = (stage.create(root, &a), stage.create(root, &b));
    flush(&mut stage);
    stage.run(rename((root, &a), (root, &b)));
    lose_power(&mut stage, 0);
    stage.hold(|_, call| matches!(call, PeerCall::Finish { .. } | PeerCall::Ask { .. }));
    stage.restart(0);
    assert!(seen(&mut stage, root, &b).is_err_and(|errno| errno != Errno::ENOENT), "the target was never gone");
    stage.let_go();
    stage.pass_barriers();
    assert_eq!(seen(&mut stage, root, &b), Ok(target.gfid));
    assert_eq!(seen(&mut stage, root, &a), Ok(f.gfid));
    stage.finish("a lost commit");
}

#[test] // N2, N3; PROTOCOL 8: what came later is not overwritten
fn what_is_undone_gives_nothing_back_over_what_came_later() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let (a, b) = (stage.name_on(0, root, 0), stage.name_on(1, root, 0));
    let (f, _) = (stage.create(root, &a), stage.create(root, &b));
    flush(&mut stage);
    stage.run(rename((root, &a), (root, &b)));
    stage.run(unlink(root, &b));
    let later = stage.create(root, &b);
    lose_power(&mut stage, 0);
    stage.restart(0);
    stage.pass_barriers();
    assert_eq!(seen(&mut stage, root, &b), Ok(later.gfid));
    assert_eq!(seen(&mut stage, root, &a), Ok(f.gfid));
    stage.finish("undone late");
}

#[test] // N1, N5; PROTOCOL 8: the order of what was lost is not known
fn of_claims_that_were_lost_the_last_one_counts() {
    for seed in 0..ORDERS {
        let mut stage = nodes(3, seed);
        let root = stage.root();
        let b = stage.name_on(1, root, 0);
        let names = [stage.name_on(0, root, 0), stage.name_on(2, root, 0), stage.name_on(0, root, 1)];
        let files = names.clone().map(|text| stage.create(root, &text));
        flush(&mut stage);
        for text in &names {
            stage.run(rename((root, text), (root, &b)));
        }
        lose_power(&mut stage, 1);
        stage.restart(1);
        stage.pass_barriers();
        assert_eq!(seen(&mut stage, root, &b), Ok(files[2].gfid), "seed {seed}");
        stage.finish(&format!("lost claims, seed {seed}"));
    }
}

#[test] // N1, N3; PROTOCOL 8: a coordinator that loses power after a participant did
fn what_was_done_again_can_still_be_taken_back() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let (a, b) = (stage.name_on(0, root, 0), stage.name_on(1, root, 0));
    let (f, target) = (stage.create(root, &a), stage.create(root, &b));
    flush(&mut stage);
    stage.run(rename((root, &a), (root, &b)));
    lose_power(&mut stage, 1);
    stage.restart(1);
    assert_eq!(seen(&mut stage, root, &b), Ok(f.gfid));
    lose_power(&mut stage, 0);
    stage.restart(0);
    stage.pass_barriers();
    assert_eq!(seen(&mut stage, root, &a), Ok(f.gfid));
    assert_eq!(seen(&mut stage, root, &b), Ok(target.gfid));
    stage.finish("taken back");
}

#[test] // PROTOCOL 7, 8
fn nodes_that_lost_power_at_once_do_not_wait_for_each_other() {
    for seed in 0..ORDERS {
        let mut stage = nodes(3, seed);
        let root = stage.root();
        let names = [0, 1, 2].map(|set| stage.name_on(set, root, 0));
        let others = [0, 1, 2].map(|set| stage.name_on(set, root, 1));
        for text in &names {
            stage.create(root, text);
        }
        flush(&mut stage);
        for set in 0..3 {
            stage.run(rename((root, &names[set]), (root, &others[(set + 1) % 3])));
        }
        for node in [0, 1, 2] {
            lose_power(&mut stage, node);
        }
        for node in [2, 0, 1] {
            stage.cluster.start_node(node);
        }
        stage.settle();
        stage.pass_barriers();
        for set in 0..3 {
            let (old, new) = (seen(&mut stage, root, &names[set]), seen(&mut stage, root, &others[(set + 1) % 3]));
            assert!(old.is_ok() != new.is_ok(), "seed {seed}: {old:?} {new:?}");
        }
        stage.finish(&format!("all lost power, seed {seed}"));
    }
}

#[test] // PROTOCOL 8: a silent set is never an absence
fn names_wait_for_a_set_that_is_away_and_objects_do_not() {
    let mut stage = nodes(3, 7);
    let root = stage.root();
    let text = stage.name_on(1, root, 0);
    let f = stage.create(root, &text);
    flush(&mut stage);
    stage.cluster.kill(2);
    lose_power(&mut stage, 1);
    stage.restart(1);
    for absent in [stage.name_on(1, root, 1), text.clone()] {
        assert_eq!(seen(&mut stage, root, &absent), Err(Errno::EHOSTDOWN));
    }
    let lists = Fop::ReadDir { directory: root, after: 0, limit: 10, plus: false };
    assert_eq!(super::oracle::ask(&mut stage.cluster, SetId(1), lists).err(), Some(Errno::EHOSTDOWN));
    let home = stage.cluster.nodes[1].volume.clone().unwrap();
    let attr = block_on(home.serve_peer(SetId(1), PeerCall::GetAttr { gfid: f.gfid }));
    assert!(matches!(attr, Ok(PeerReply::Attr(Some(_)))), "{attr:?}");
    drop(home);
    // It dies once more while it waits, which changes nothing.
    stage.restart(1);
    assert_eq!(seen(&mut stage, root, &text), Err(Errno::EHOSTDOWN));
    stage.restart(2);
    stage.pass_barriers();
    assert_eq!(seen(&mut stage, root, &text), Ok(f.gfid));
    stage.finish("a set that is away");
}

#[test] // N5; PROTOCOL 5, 8: a message that comes late
fn a_finish_that_comes_after_all_is_over_changes_nothing() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let (a, b) = (stage.name_on(0, root, 0), stage.name_on(1, root, 0));
    stage.create(root, &a);
    stage.create(root, &b);
    stage.run(rename((root, &a), (root, &b)));
    let late = {
        let home = stage.cluster.nodes[0].volume.clone().unwrap();
        let mut state = home.lock();
        let (tx, committed) = state.set(SetId(0)).unwrap().committed.iter().next().unwrap();
        PeerCall::Finish { tx: *tx, is_committed: true, items: committed.commitment.participants[0].1.clone() }
    };
    flush(&mut stage);
    stage.run(unlink(root, &b));
    let later = stage.create(root, &b);
    let participant = stage.cluster.nodes[1].volume.clone().unwrap();
    assert!(matches!(block_on(participant.serve_peer(SetId(1), late)), Ok(PeerReply::DoneIn { .. })));
    drop(participant);
    assert_eq!(seen(&mut stage, root, &b), Ok(later.gfid));
    stage.finish("a late finish");
}

#[test] // PROTOCOL 8: more than one answer holds
fn an_outbox_of_many_transactions_is_told_in_pages() {
    let stage = nodes(2, 7);
    let home = stage.cluster.nodes[0].volume.clone().unwrap();
    let ids: Vec<TxId> =
        (0..600u16).map(|id| TxId([&[1; 14], &id.to_be_bytes()[..]].concat().try_into().unwrap())).collect();
    for id in &ids {
        let commitment = Commitment { participants: vec![(SetId(1), Vec::new())], change: None };
        let committed = Committed { commitment, stage: Decided::Finished, is_busy: false, lives: BTreeMap::new() };
        home.lock().set(SetId(0)).unwrap().committed.insert(*id, committed);
    }
    let (mut all, mut after) = (Vec::new(), TxId([0; 16]));
    for _ in 0..3 {
        let answer = block_on(home.serve_peer(SetId(0), PeerCall::Outbox { by: SetId(1), after }));
        let Ok(PeerReply::Outbox { told, is_end }) = answer else { panic!("{answer:?}") };
        assert_eq!(is_end, all.len() + told.len() == ids.len());
        after = told.last().unwrap().0;
        all.extend(told.into_iter().map(|(tx, _)| tx));
    }
    assert_eq!(all, ids);
}

#[test] // N3; PROTOCOL 8, 19
fn lost_and_found_is_made_where_its_name_belongs_also_on_another_node() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let there = stage.cluster.dentry_set(root.gfid, &super::client::name("lost+found"));
    let (theirs, own) = (there.0, 1 - there.0);
    let node = usize::from(own);
    let (text, other_name) = (stage.name_on(theirs, root, 0), stage.name_on(own, root, 0));
    let other = stage.mkdir(root, &other_name);
    let child = stage.name_on(own, other, 0);
    stage.create(other, &child);
    let holder = stage.create(root, &text);
    // As after a rename of which the name's own set has lost its part.
    stage.cluster.kill(node);
    stage.cluster.disks.lock().change(SetId(own), |fs| {
        fs.entries.remove(&(Gfid::ROOT, other_name.into_bytes()));
        fs.entries.insert((Gfid::ROOT, text.clone().into_bytes()), other.gfid);
        fs.dir_handles.insert(other.gfid, (Gfid::ROOT, text.clone().into_bytes()));
    });
    stage.cluster.nodes[node].lost_power.store(true, Ordering::Relaxed);
    stage.restart(node);
    assert_eq!(seen(&mut stage, root, &text), Ok(holder.gfid));
    let found = stage.look_up(root, "lost+found").unwrap();
    assert_eq!((found.home, found.perm), (there, 0o700));
    let found = ObjectRef { gfid: found.gfid, home: found.home };
    assert_eq!(seen(&mut stage, found, &other.gfid.to_string()), Ok(other.gfid));
    stage.finish("lost+found on another node");
}

#[test] // N3; PROTOCOL 8, 19
fn a_handle_that_leads_nowhere_takes_no_claims_with_it() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let text = stage.name_on(0, root, 0);
    let dir = stage.mkdir(root, &text);
    let (old, new) = (stage.name_on(0, dir, 0), stage.name_on(1, dir, 0));
    let file = stage.create(dir, &old);
    stage.run(rename((dir, &old), (dir, &new)));
    flush(&mut stage);
    // A copy of the directory was being made when power was lost: its handle is written first.
    stage.cluster.kill(1);
    stage.cluster.disks.lock().change(SetId(1), |fs| {
        fs.dir_handles.insert(dir.gfid, (Gfid::ROOT, text.into_bytes()));
    });
    stage.cluster.nodes[1].lost_power.store(true, Ordering::Relaxed);
    stage.restart(1);
    assert!(!stage.cluster.nodes[1].lost_power.load(Ordering::Relaxed), "it is looked through");
    assert_eq!(seen(&mut stage, dir, &new), Ok(file.gfid));
    stage.finish("a handle that leads nowhere");
}

#[test] // PROTOCOL 8
fn a_brick_is_looked_through_while_names_change_without_end() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let names = [stage.name_on(0, root, 0), stage.name_on(1, root, 0), stage.name_on(1, root, 1)];
    flush(&mut stage);
    lose_power(&mut stage, 1);
    stage.cluster.start_node(1);
    let made = Making::File { open: false, exclusive: false, truncate: false };
    for round in 0..3_000 {
        // Each rename replaces a file, and holds what it has replaced for some barriers.
        let (from, to) = (&names[round / 2 % 3], &names[(round / 2 + 1) % 3]);
        let fop = if round % 2 == 0 { make(root, from, made.clone()) } else { rename((root, from), (root, to)) };
        let set = first_set(&stage.cluster, &fop);
        stage.cluster.call(&Call { client: ClientId([1; 16]), request: round as u64 + 1, set, fop });
        while stage.cluster.take_backs().is_empty() && stage.cluster.step() {}
        if !stage.cluster.nodes[1].lost_power.load(Ordering::Relaxed) {
            return;
        }
    }
    panic!("it does not end");
}

#[test] // N2; PROTOCOL 8
fn what_was_replaced_first_comes_back_in_whatever_order_it_is_told() {
    for seed in 0..ORDERS {
        let mut stage = nodes(2, seed);
        let root = stage.root();
        let (one, two) = (stage.name_on(0, root, 0), stage.name_on(0, root, 1));
        let text = stage.name_on(1, root, 0);
        stage.create(root, &one);
        stage.create(root, &two);
        let target = stage.create(root, &text);
        flush(&mut stage);
        stage.run(rename((root, &one), (root, &text)));
        stage.run(rename((root, &two), (root, &text)));
        if seed % 2 == 0 {
            // The order outlives the process.
            stage.restart(1);
        }
        lose_power(&mut stage, 0);
        stage.restart(0);
        stage.pass_barriers();
        assert_eq!(seen(&mut stage, root, &text), Ok(target.gfid), "seed {seed}");
        stage.finish(&format!("replaced twice, seed {seed}"));
    }
}

#[test] // N2, N3; PROTOCOL 8
fn a_file_whose_name_may_come_back_keeps_its_handle() {
    for is_undone in [true, false] {
        let mut stage = nodes(2, 7);
        let root = stage.root();
        let (from, text, other) = (stage.name_on(0, root, 0), stage.name_on(1, root, 0), stage.name_on(1, root, 1));
        stage.create(root, &from);
        let target = stage.create(root, &text);
        stage.run(link(target, root, &other));
        flush(&mut stage);
        stage.run(rename((root, &from), (root, &text)));
        stage.run(unlink(root, &other));
        if is_undone {
            lose_power(&mut stage, 0);
            stage.restart(0);
            stage.pass_barriers();
            assert_eq!(seen(&mut stage, root, &text), Ok(target.gfid));
        }
        stage.finish("a name that may come back");
    }
}

#[test] // N2; PROTOCOL 8: a seed found it
fn a_lost_change_is_not_taken_for_done_because_of_what_a_later_process_did() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let (a, other, b) = (stage.name_on(0, root, 0), stage.name_on(0, root, 1), stage.name_on(1, root, 0));
    let (f, target) = (stage.create(root, &a), stage.create(root, &b));
    flush(&mut stage);
    stage.run(rename((root, &a), (root, &b)));
    stage.restart(0);
    stage.run(link(f, root, &other));
    stage.cluster.kill(0);
    // The disk has kept one change, the record of the commit, and the whole log.
    let mut is_disk = true;
    let choose = |count: usize| if std::mem::take(&mut is_disk) { 1 } else { count - 1 };
    stage.cluster.disks.lock().lose_power(0, choose);
    assert_eq!(stage.cluster.disks.lock().fs(SetId(0)).commits.len(), 1);
    stage.cluster.nodes[0].lost_power.store(true, Ordering::Relaxed);
    stage.forget_all();
    stage.restart(0);
    stage.pass_barriers();
    assert_eq!(seen(&mut stage, root, &b), Ok(target.gfid));
    assert_eq!(seen(&mut stage, root, &a), Ok(f.gfid));
    stage.finish("a lost change");
}

#[test] // N3, N5; PROTOCOL 8: only who lost power is looked through; a seed found it
fn what_has_no_name_to_go_back_to_is_in_nobodys_way() {
    for size in [0, 1] {
        let mut stage = nodes(2, 7);
        let root = stage.root();
        let (own, theirs) = (stage.name_on(0, root, 0), stage.name_on(1, root, 0));
        let (moved, back) = (stage.create(root, &own), stage.create(root, &theirs));
        assert!(back.gfid < moved.gfid, "set 1 decides the exchange");
        stage.cluster.disks.lock().change(SetId(0), |fs| fs.inodes.get_mut(&moved.gfid).unwrap().size = size);
        flush(&mut stage);
        stage.run(exchange((root, &own), (root, &theirs)));
        stage.run(unlink(root, &own));
        let later = stage.create(root, &own);
        lose_power(&mut stage, 1);
        stage.restart(1);
        stage.pass_barriers();
        assert_eq!(seen(&mut stage, root, &theirs), Ok(back.gfid));
        assert_eq!(stage.look_up(root, "lost+found").is_ok(), size > 0);
        stage.run(rename((root, &own), (root, &theirs)));
        assert_eq!(seen(&mut stage, root, &theirs), Ok(later.gfid));
        stage.finish(&format!("no name to go back to, {size} bytes"));
    }
}

#[test] // R6; PROTOCOL 13, 20: a seed found it
fn what_a_start_cannot_finish_is_not_answered_as_done() {
    let mut stage = nodes(2, 7);
    let root = stage.root();
    let (a, b, text) = (stage.name_on(0, root, 0), stage.name_on(0, root, 1), stage.name_on(1, root, 0));
    let (f, holder) = (stage.create(root, &a), stage.create(root, &b));
    flush(&mut stage);
    // It logs the effect, records the commit, and dies before the link.
    stage.cluster.nodes[0].process.die_after(2);
    let op = stage.start(link(f, root, &text));
    stage.settle();
    assert!(!stage.cluster.is_up(0) && stage.waits(op));
    let place = (Gfid::ROOT, text.into_bytes());
    stage.cluster.disks.lock().change(SetId(0), |fs| fs.entries.insert(place, holder.gfid));
    stage.restart(0);
    assert!(stage.errno(op).is_some(), "it was not linked");
    stage.pass_barriers();
    stage.repeat(op);
    assert_eq!(stage.errno(op), Some(Errno::EEXIST));
    stage.finish("a link that cannot be finished");
}
