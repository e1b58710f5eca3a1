//! A member with a log and an index of its own and nobody around it.

use super::*;
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::ids::NodeId;
use brickfs_common::membership::lease::{LEASE_MS, Lease};
use brickfs_common::membership::transition::SetChange;
use brickfs_records::effect::{Outcome, Step};
use brickfs_replication::base::Options;
use brickfs_replication::journal::Journal;
use brickfs_replication::member::Start;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// A clock, and nobody who hears.
#[derive(Default)]
struct Alone {
    now_ms: AtomicU64,
}

impl Surroundings for Alone {
    fn now_ms(&self) -> u64 {
        self.now_ms.load(Ordering::Relaxed)
    }

    fn send(&self, _: NodeId, _: BrickId, _: Message) {}

    fn ask(&self, _: u64, _: SetChange) {}
}

/// Two members, of which the first one alone is in sync.
fn set() -> SetMap {
    let member = |id: u8| MemberMap {
        brick: BrickId([id; 16]),
        incarnation: 1,
        node: NodeId([id; 16]),
        node_name: String::new(),
        path: String::new(),
    };
    let mut set = SetMap::first(SetId(0), vec![member(1), member(2)]);
    set.in_sync.retain(|brick| *brick == set.primary);
    set
}

/// The member that is alone, leading.
fn leading(dir: &Path, lost_at: Option<(Position, Timestamp)>) -> Replica {
    let (map, around) = (Arc::new(set()), Arc::new(Alone::default()));
    let me = map.primary;
    let lease = Lease::new(me, LEASE_MS, 1, 0, &map);
    let (journal, options) = (Journal::default(), Options::default());
    let start = Start { me, run: 1, first_seq: 1, map: (0, map), lease, journal, options };
    let found = Found {
        trail: None,
        stored: StoredIndex::open(dir).unwrap(),
        recent: Vec::new(),
        last: Position::default(),
        flushed_at: Timestamp::default(),
        lost_at,
        overwrites: Overwrites::default(),
        older: None,
        torn: Torn::open(dir).unwrap(),
        granted: Granted::open(dir, LEASE_MS).unwrap(),
        note: BrickNote::open(dir, me, 1).unwrap(),
        process: (1, 1),
    };
    let (history_file, _) = super::HistoryFile::open(dir, Arc::default()).unwrap();
    let mut replica = Replica::new(me, Member::start(start, 0), history_file, around.clone(), found);
    around.now_ms.store(3 * LEASE_MS, Ordering::Relaxed);
    replica.tick();
    while let Some(action) = replica.next_action() {
        if matches!(action, Action::Load { .. }) {
            replica.member.loaded(3 * LEASE_MS, Vec::new());
        }
    }
    assert_eq!(replica.admission(&[], true), Admission::Go);
    replica
}

fn change(replica: &mut Replica) {
    let steps = vec![Step::RemoveDir { gfid: [7; 16] }];
    let (position, time, outcome) = (Position::default(), Timestamp::default(), Outcome::default());
    let mut effect = Effect { position, time, client: [0; 16], request: 0, steps, outcome };
    replica.order(&mut effect).unwrap();
    replica.commit(&effect, None, None).unwrap();
}

#[test] // R1
fn who_is_alone_in_sync_lets_a_reply_go_at_once() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut replica = leading(dir.path(), None);
    for _ in 0..3 {
        change(&mut replica);
        assert!(replica.settle().is_none(), "nothing else has to happen first");
    }
    assert!(replica.next_action().is_none() && replica.recent.is_empty());
}

#[test] // PROTOCOL 19
fn that_a_loss_of_power_is_made_good_stands_in_the_log_before_a_reply_goes() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut replica = leading(dir.path(), Some((Position::default(), Timestamp::default())));
    change(&mut replica);
    let mut waiting = replica.settle().unwrap();
    assert!(waiting.try_recv().is_err());
    assert!(matches!(replica.next_action(), Some(Action::KeepMark { .. })));
    assert!(replica.next_action().is_none());
    assert_eq!(waiting.try_recv(), Ok(true));
}

#[test]
fn a_report_of_a_release_without_the_last_acked_position_decodes() {
    let report = Journal::default().report();
    let bytes = postcard::to_vec(&report).unwrap();
    let added = postcard::to_vec(&report.last_acked).unwrap().len();
    for missing in [added, 2 * added] {
        assert_eq!(postcard::from_bytes(&bytes[..bytes.len() - missing]), Ok(report.clone()));
    }
}
