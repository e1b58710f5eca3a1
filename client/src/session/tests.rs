//! Sets that move between two sessions, without connections: what is asked, announced and answered where.

use super::{Client, Session, Switch};
use crate::routing::placement::tests::{lead_by, map_of, node};
use crate::routing::placement::{choose_beside, choose_leads};
use crate::volume::{Caller, ConnectOptions, Target};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Descriptor, Fop, FopReply, ObjectRef, VolumeNews};
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::locks::{LockKind, LockRange};
use brickfs_proto::v1::{Call, Hello, Op};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

/// In set 0.
const FILE: ObjectRef = ObjectRef { gfid: Gfid([7; 16]), home: SetId(0) };
/// In set 1.
const OTHER: ObjectRef = ObjectRef { gfid: Gfid([8; 16]), home: SetId(1) };

/// A client with sessions with nodes 1 and 2.
struct Rig {
    client: Client,
    sessions: Vec<Arc<Session>>,
    map: VolumeMap,
    applied: u64,
}

type Replies = mpsc::Receiver<FopReply>;

impl Rig {
    fn new(sets: &[&[u8]]) -> Rig {
        let client = Client { id: ClientId([1; 16]), view: Arc::default(), numbers: Arc::default() };
        let session = |place: usize| {
            let target = Target::Sockets(Vec::new());
            let options = ConnectOptions { target, volume: String::new(), timeout: None, poll: false };
            let shared = Session::new(options, &client, place);
            shared.expect(node(place as u8 + 1));
            Arc::new(shared)
        };
        let sessions = (0..2).map(session).collect();
        let mut rig = Rig { client: client.clone(), sessions, map: map_of(sets), applied: 0 };
        rig.tell();
        (0..2).for_each(|place| drop(rig.greet(place)));
        rig
    }

    /// The nodes tell of the map, and the sessions follow.
    fn tell(&mut self) {
        self.applied += 1;
        let map_json = serde_json::to_vec(&self.map).unwrap().into();
        self.client
            .view
            .take_over(&VolumeNews {
                applied: self.applied,
                map_json,
                nodes: Vec::new(),
                stands_in: false,
                arrivals: Vec::new(),
            })
            .unwrap();
        let nodes = [Some(node(1)), Some(node(2))];
        let leads = choose_leads(&self.map, &nodes, &self.client.view.leads()).into();
        let beside = choose_beside(&self.map, &nodes);
        let all: Vec<&Session> = self.sessions.iter().map(|shared| &**shared).collect();
        let stand_in = super::choose_stand_in(&all, &self.client.view, Instant::now() + Duration::from_secs(2));
        Switch { leads, beside, stand_in }.make(&all, &self.client.view);
    }

    /// Node 2 offers to stand in, by this map.
    fn offer(&mut self, map: &VolumeMap) {
        let map_json = serde_json::to_vec(map).unwrap().into();
        self.sessions[1]
            .hear(&VolumeNews { applied: 0, map_json, nodes: Vec::new(), stands_in: true, arrivals: Vec::new() })
            .unwrap();
        self.tell();
    }

    /// Set 0 is led from that node in its next epoch, and the client hears of it.
    fn lead_by(&mut self, node: u8) {
        lead_by(&mut self.map.sets[0], node);
        self.tell();
    }

    /// The node of a session greets; answers what it was told.
    fn greet(&self, place: usize) -> Hello {
        let (_, call) = self.sessions[place].hello();
        assert!(self.sessions[place].resume());
        call.hello.unwrap()
    }

    fn submit(&self, place: usize, set: u16, fop: Fop) -> Replies {
        let (sender, replies) = mpsc::channel();
        let done = Box::new(move |reply| drop(sender.send(reply)));
        assert!(self.sessions[place].submit_to(SetId(set), Caller::default(), fop, done).is_none());
        replies
    }

    /// What the stream of a session sends now.
    fn sent(&self, place: usize) -> Vec<Call> {
        let shared = &self.sessions[place];
        let mut cx = Context::from_waker(Waker::noop());
        let mut calls = Vec::new();
        while let Poll::Ready(Some(call)) = shared.poll_outgoing(shared.session(), &mut cx) {
            calls.push(call);
        }
        calls
    }

    fn answer(&self, place: usize, request: u64) {
        self.sessions[place].finish(FopReply::done(request));
    }
}

fn requests(calls: &[Call]) -> Vec<u64> {
    calls.iter().map(|call| call.request).collect()
}

fn stat(object: ObjectRef) -> Fop {
    Fop::GetAttr { object }
}

fn open(object: ObjectRef) -> Fop {
    Fop::Open { object, truncate: false, writes: true, wants_descriptor: true, wants_content: false }
}

fn lock(object: ObjectRef, first: u64, waits: bool) -> Fop {
    let range = LockRange::new(first, first).unwrap();
    Fop::Lock { object, owner: 1, range, kind: Some(LockKind::Exclusive), pid: 0, waits }
}

fn gfids(hello: &Hello) -> Vec<u8> {
    let mut gfids: Vec<u8> = hello.open_objects.iter().map(|open| open.gfid[0]).collect();
    gfids.sort_unstable();
    gfids
}

#[test] // R6
fn calls_go_to_the_new_primary_under_their_numbers_in_their_order() {
    let mut rig = Rig::new(&[&[1, 2], &[2, 1], &[1]]);
    let sent = rig.submit(0, 0, stat(FILE));
    assert_eq!(requests(&rig.sent(0)), [1]);
    let here = rig.submit(1, 1, stat(OTHER));
    let unsent = rig.submit(0, 0, stat(FILE));
    let stays = rig.submit(0, 2, stat(ObjectRef { home: SetId(2), ..FILE }));
    rig.lead_by(2);
    assert!(rig.sent(0).is_empty() && rig.sent(1).is_empty(), "both are greeted before");
    let back = rig.sessions[0].submit_to(SetId(0), Caller::default(), stat(FILE), Box::new(|_| ()));
    assert!(back.is_some(), "another session's by now");
    let new = rig.submit(1, 0, stat(FILE));
    rig.greet(1);
    let calls = rig.sent(1);
    assert_eq!(requests(&calls), [1, 2, 3, 5]);
    let epochs: Vec<u64> = calls.iter().map(|call| call.epoch).collect();
    let (of_0, of_1) = (rig.map.sets[0].epoch, rig.map.sets[1].epoch);
    assert_eq!(epochs, [of_0, of_1, of_0, of_0], "as of the map");
    rig.greet(0);
    assert_eq!(requests(&rig.sent(0)), [4]);
    for request in 1..=5 {
        rig.answer(1, request);
        rig.answer(1, request);
    }
    for (request, replies) in [(1, sent), (2, here), (3, unsent), (5, new)] {
        assert_eq!(replies.try_iter().map(|reply| reply.request).collect::<Vec<_>>(), [request], "answered once");
    }
    assert!(stays.try_recv().is_err(), "it is asked of the other one");
    rig.answer(0, 4);
    assert!(stays.try_recv().is_ok());
}

#[test]
fn an_answer_of_the_old_primary_that_comes_late_is_not_taken() {
    let mut rig = Rig::new(&[&[1, 2]]);
    let replies = rig.submit(0, 0, open(FILE));
    rig.sent(0);
    rig.lead_by(2);
    rig.answer(0, 1);
    assert!(replies.try_recv().is_err());
    assert!(gfids(&rig.greet(1)).is_empty(), "the open is asked for again");
    rig.answer(1, 1);
    assert!(replies.try_recv().is_ok());
    rig.answer(0, 1);
    assert!(gfids(&rig.greet(0)).is_empty());
    assert_eq!(gfids(&rig.greet(1)), [7]);
}

#[test] // PROTOCOL 16
fn the_new_primary_is_told_what_is_open_and_locked_before_it_is_asked() {
    let mut rig = Rig::new(&[&[1, 2], &[2, 1], &[1, 2]]);
    let third = ObjectRef { gfid: Gfid([9; 16]), home: SetId(2) };
    for (place, fop) in [(0, open(FILE)), (0, open(third)), (1, open(OTHER)), (0, lock(FILE, 0, false))] {
        let set = if place == 1 { 1 } else { 0 };
        rig.submit(place, if matches!(fop, Fop::Open { object, .. } if object == third) { 2 } else { set }, fop);
    }
    [1, 2, 4].into_iter().for_each(|request| rig.answer(0, request));
    rig.answer(1, 3);
    let waits = rig.submit(0, 0, lock(FILE, 5, true));
    rig.lead_by(2);
    let (old, new) = (rig.greet(0), rig.greet(1));
    assert_eq!((gfids(&old), old.locks.len()), (vec![9], 0));
    assert_eq!((gfids(&new), new.locks.len()), (vec![7, 8], 1));
    assert_eq!(requests(&rig.sent(1)), [5], "the lock is waited for there");
    rig.answer(1, 5);
    assert!(waits.try_recv().is_ok());
    assert_eq!(rig.greet(1).locks.len(), 2);
    rig.lead_by(1);
    assert_eq!((gfids(&rig.greet(1)), gfids(&rig.greet(0))), (vec![8], vec![7, 9]), "and back");
}

#[test] // PROTOCOL 16
fn a_refusal_of_the_old_primary_does_not_say_that_the_lease_lasts() {
    const LEASE: Duration = Duration::from_secs(15);
    for refusal in [None, Some(Errno::EHOSTDOWN), Some(Errno::EROFS), Some(Errno::EIO)] {
        let mut rig = Rig::new(&[&[1, 2]]);
        for (request, fop) in [(1, open(FILE)), (2, lock(FILE, 0, false))] {
            rig.submit(0, 0, fop);
            rig.answer(0, request);
        }
        {
            // The mount has slept.
            let mut state = rig.sessions[0].lock();
            (state.lease, state.confirmed) = (LEASE, Some(Instant::now() - LEASE * 2));
        }
        rig.submit(0, 0, stat(FILE));
        rig.sessions[0].finish(refusal.map_or(FopReply::done(3), |errno| FopReply::failed(3, errno)));
        rig.lead_by(2);
        let (kept, lost) = (rig.greet(1).locks.len(), rig.sessions[1].lock().expired.clone());
        assert_eq!((kept, lost), if refusal.is_some() { (0, vec![FILE]) } else { (1, Vec::new()) }, "{refusal:?}");
    }
}

#[test] // PROTOCOL 16
fn a_mount_that_is_only_refused_renews_its_lease() {
    let rig = Rig::new(&[&[1, 2]]);
    let (session, lease) = (&rig.sessions[0], Duration::from_secs(15));
    session.lock().lease = lease;
    session.lock().confirmed = Some(Instant::now() - lease / 2);
    rig.submit(0, 0, stat(FILE));
    session.finish(FopReply::failed(1, Errno::EHOSTDOWN));
    session.tick(Instant::now());
    assert!(rig.sent(0).iter().any(|call| call.op() == Op::Renew));
    rig.answer(0, 2);
    assert!(session.session_with_lease(Instant::now() + lease / 2).is_some());
}

#[test] // PROTOCOL 16
fn a_primary_that_may_have_been_another_one_meanwhile_is_told_again() {
    let mut rig = Rig::new(&[&[1, 2]]);
    let waits = rig.submit(0, 0, stat(FILE));
    rig.sent(0);
    rig.map.sets[0].epoch += 1;
    rig.tell();
    assert!(!rig.sessions[0].needs_handshake(), "it leads on");
    rig.map.sets[0].epoch += 2;
    rig.tell();
    assert!(rig.sessions[0].needs_handshake() && !rig.sessions[1].needs_handshake());
    rig.greet(0);
    assert_eq!(requests(&rig.sent(0)), [1]);
    rig.answer(0, 1);
    assert!(waits.try_recv().is_ok());
}

#[test] // PROTOCOL 16
fn a_greeting_that_was_made_before_the_set_moved_is_made_again() {
    let mut rig = Rig::new(&[&[1, 2]]);
    rig.submit(0, 0, open(FILE));
    rig.answer(0, 1);
    rig.sessions[1].lost_session("test".into());
    let (_, before) = rig.sessions[1].hello();
    assert!(gfids(&before.hello.unwrap()).is_empty());
    rig.lead_by(2);
    let _waits = rig.submit(1, 0, stat(FILE));
    assert!(!rig.sessions[1].resume() && rig.sent(1).is_empty());
    assert_eq!(gfids(&rig.greet(1)), [7]);
    assert_eq!(requests(&rig.sent(1)), [2]);
}

#[test] // PROTOCOL 13
fn no_node_that_may_be_asked_again_drops_the_result() {
    let mut rig = Rig::new(&[&[1, 2], &[2, 1]]);
    let first = rig.submit(0, 0, stat(FILE));
    rig.submit(1, 1, stat(OTHER));
    rig.answer(1, 2);
    rig.submit(1, 1, stat(OTHER));
    let lowest = |calls: &[Call]| calls.iter().map(|call| call.lowest_unanswered).max();
    assert_eq!(lowest(&rig.sent(1)), Some(1), "it has a member of that set");
    assert_eq!(rig.greet(1).lowest_unanswered, 1);
    rig.lead_by(2);
    assert_eq!(rig.greet(1).lowest_unanswered, 1);
    assert_eq!(lowest(&rig.sent(1)), Some(1));
    rig.answer(1, 1);
    assert!(first.try_recv().is_ok());
    assert_eq!((rig.greet(0).lowest_unanswered, rig.greet(1).lowest_unanswered), (3, 3));
    // Each its own: what waits for one node keeps the other from nothing.
    let alone = Rig::new(&[&[1], &[2]]);
    alone.submit(0, 0, stat(FILE));
    alone.submit(1, 1, stat(OTHER));
    assert_eq!(lowest(&alone.sent(1)), Some(2));
}

#[test]
fn what_a_set_could_not_run_goes_with_it() {
    let mut rig = Rig::new(&[&[1, 2]]);
    let replies = rig.submit(0, 0, stat(FILE));
    rig.sent(0);
    rig.sessions[0].finish(FopReply::failed(1, Errno::EHOSTDOWN));
    rig.lead_by(2);
    rig.greet(0);
    rig.sessions[0].send_later();
    assert!(rig.sent(0).is_empty());
    rig.greet(1);
    assert_eq!(requests(&rig.sent(1)), [1]);
    rig.sessions[1].finish(FopReply::failed(1, Errno::EHOSTDOWN));
    // It leads by now.
    rig.sessions[1].send_later();
    assert_eq!(requests(&rig.sent(1)), [1]);
    rig.answer(1, 1);
    assert!(replies.try_recv().unwrap().result.is_ok());
}

#[test]
fn a_sign_of_life_is_for_the_node_whoever_leads() {
    let mut rig = Rig::new(&[&[1, 2]]);
    rig.sessions[1].tick(Instant::now());
    assert_eq!(rig.sent(1).iter().map(Call::op).collect::<Vec<_>>(), [Op::Renew], "it leads nothing");
    rig.lead_by(2);
    rig.sessions[1].lost_session("test".into());
    rig.greet(1);
    assert_eq!(rig.sent(1).len(), 1);
}

#[test] // R5
fn files_are_asked_for_and_read_of_sets_with_one_member_only() {
    let read = Fop::Read { object: FILE, offset: 0, size: 1, wants_descriptor: true };
    let wants = |rig: &Rig| rig.sent(0).iter().any(|call| call.flags != 0);
    let replicated = Rig::new(&[&[1, 2]]);
    replicated.submit(0, 0, read.clone());
    assert!(!wants(&replicated));
    let mut rig = Rig::new(&[&[1]]);
    let replies = rig.submit(0, 0, read);
    assert!(wants(&rig));
    let before = rig.sessions[0].session();
    // Another member joins.
    rig.map.sets[0] = map_of(&[&[1, 2]]).sets[0].clone();
    rig.tell();
    assert!(rig.sessions[0].session_with_lease(Instant::now()).is_none());
    rig.greet(0);
    assert!(rig.sessions[0].session() > before, "what came over the earlier session is not read any more");
    let file = Descriptor(Arc::new(std::fs::File::open("/dev/null").unwrap().into()));
    rig.sessions[0].finish(FopReply { descriptor: Some(file), ..FopReply::done(1) });
    assert!(replies.try_recv().unwrap().descriptor.is_none(), "nor what is passed for a call of before");
}

#[test]
fn while_calls_wait_for_long_the_other_sessions_expect_news() {
    let mut rig = Rig::new(&[&[1, 2]]);
    let view = rig.client.view.clone();
    rig.submit(0, 0, stat(FILE));
    rig.sessions[0].tick(Instant::now());
    assert!(!view.expects_news());
    let later = Instant::now() + Duration::from_secs(1);
    rig.sessions.iter().for_each(|session| session.tick(later));
    assert!(view.expects_news());
    rig.lead_by(2);
    rig.greet(1);
    rig.sessions.iter().for_each(|session| session.tick(later));
    assert!(view.expects_news());
    // That one, and the signs of life.
    rig.greet(0);
    (1..=20).for_each(|request| (0..2).for_each(|place| rig.answer(place, request)));
    rig.sessions.iter().for_each(|session| session.tick(later));
    assert!(!view.expects_news());
}

#[test] // PROTOCOL 24
fn a_stand_in_is_not_for_who_reaches_the_voter_or_knows_a_later_epoch() {
    let mut rig = Rig::new(&[&[1, 2]]);
    let old = rig.map.clone();
    rig.offer(&old);
    assert_eq!(rig.client.view.stand_in(), None, "the voter is there");
    rig.lead_by(1);
    rig.sessions[0].lost_session("dead".into());
    rig.offer(&old);
    assert_eq!(rig.client.view.stand_in(), None, "the voter has gone on alone");
    rig.offer(&rig.map.clone());
    assert_eq!(rig.client.view.stand_in(), Some(1));
}

#[test] // PROTOCOL 24
fn a_voter_that_refuses_is_reached() {
    let mut rig = Rig::new(&[&[1, 2]]);
    rig.submit(0, 0, stat(FILE));
    rig.sessions[0].finish(FopReply::failed(1, Errno::EHOSTDOWN));
    rig.offer(&rig.map.clone());
    assert_eq!(rig.client.view.stand_in(), None);
}

#[test] // R6, PROTOCOL 16, 24
fn only_reads_go_to_a_stand_in_and_what_they_opened_goes_home_after_it() {
    let mut rig = Rig::new(&[&[1, 2]]);
    let open =
        Fop::Open { object: FILE, truncate: false, writes: false, wants_descriptor: false, wants_content: false };
    let change = Fop::Fallocate { object: FILE, mode: 0, offset: 0, length: 1 };
    rig.submit(0, 0, open.clone());
    rig.answer(0, 1);
    let in_doubt = rig.submit(0, 0, change.clone());
    rig.submit(0, 0, open);
    rig.offer(&rig.map.clone());
    assert_ne!(rig.greet(1).features & brickfs_common::fop::FEATURE_STAND_IN, 0);
    assert_eq!(requests(&rig.sent(1)), [3]);
    rig.answer(1, 3);
    assert_eq!(rig.submit(0, 0, change).try_recv().unwrap().result, Err(Errno::EROFS));
    assert!(in_doubt.try_recv().is_err(), "it may have run");
    assert_eq!(rig.greet(0).open_objects[0].count, 1, "the first contact tells what was open before");
    rig.tell();
    assert_eq!((rig.client.view.stand_in(), rig.greet(0).open_objects[0].count), (None, 2));
    assert_eq!(requests(&rig.sent(0)), [2]);
}

#[test] // PROTOCOL 16
fn a_handshake_names_the_last_epoch_whose_primary_accepted_the_locks() {
    let mut rig = Rig::new(&[&[1, 2]]);
    rig.lead_by(1);
    let accepted = rig.map.sets[0].epoch;
    assert_eq!(rig.greet(0).reclaimed_in, [accepted], "a primary that stays keeps the locks");
    rig.lead_by(2);
    rig.greet(0);
    rig.sessions[0].note_reclaimed();
    assert_eq!(rig.greet(1).reclaimed_in, [accepted], "a backup has accepted no locks");
    rig.lead_by(1);
    rig.sessions[0].note_reclaimed();
    assert_eq!(rig.greet(0).reclaimed_in, [accepted], "that answer was to an earlier handshake");
    rig.sessions[0].note_reclaimed();
    assert_eq!(rig.greet(0).reclaimed_in, [rig.map.sets[0].epoch]);
}

#[test]
fn io_that_arrives_while_a_loss_of_locks_is_reported_fails() {
    let rig = Rig::new(&[&[1, 2]]);
    let (session, (sender, replies)) = (Arc::downgrade(&rig.sessions[0]), mpsc::channel());
    rig.sessions[0].set_on_locks_lost(Arc::new(move |_| {
        let (sender, fop) = (sender.clone(), Fop::Fallocate { object: FILE, mode: 0, offset: 0, length: 1 });
        let done = Box::new(move |reply| drop(sender.send(reply)));
        assert!(session.upgrade().unwrap().submit_to(SetId(0), Caller::default(), fop, done).is_none());
    }));
    rig.sessions[0].lock().expired.push(FILE);
    rig.sessions[0].lose_locks(false);
    assert_eq!(replies.try_recv().unwrap().result.err(), Some(Errno::EIO));
}
