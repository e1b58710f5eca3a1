//! A member that was away is made equal by the keys of what it missed and of what it did alone (PROTOCOL 2, 17): random
//! effects on real bricks. `BRICKFS_COPIES_SEED=S` replays one seed, `BRICKFS_COPIES_SEEDS=N` runs the first N,
//! `BRICKFS_COPIES_DIR` says where the bricks are made.

mod between;
mod brick;
mod compared;
mod history;
mod killed;
mod long_records;
mod units;
mod written_ranges;

use super::super::PosixStore;
use super::Content;
use super::walk;
use crate::WritableStore as _;
use crate::heal::HealStore as _;
use crate::posix::copies::PIECE_MAX_BYTES;
use crate::sim::rng::Rng;
use brick::Brick;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::Effect;
use brickfs_records::keys::keys_of;
use brickfs_records::meta::Position;
use brickfs_replication::catch_up::{HealPlan, HealStep};
use brickfs_replication::change_index::ChangeIndex;
use brickfs_replication::key::{Key, KeySet};
use history::History;
use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

const SEEDS: u64 = 80;
/// Threads that share them.
const THREADS: u64 = 4;

fn read(store: &mut PosixStore, key: &Key) -> Content {
    let (_, bytes) = store.read_key(key, PIECE_MAX_BYTES).unwrap_or_else(|error| panic!("{key:?}: {error}"));
    Content::decode(&bytes).unwrap()
}

fn all_keys(brick: &mut Brick) -> BTreeSet<Key> {
    let mut keys = BTreeSet::new();
    walk::list_keys(&mut brick.store, &mut |key| assert!(keys.insert(key.clone()), "{key:?} is told twice")).unwrap();
    keys
}

fn assert_equal(a: &mut Brick, b: &mut Brick, when: &str) {
    let keys: BTreeSet<Key> = all_keys(a).union(&all_keys(b)).cloned().collect();
    for key in keys {
        if a.store.digest(&key).unwrap() != b.store.digest(&key).unwrap() {
            let (a, b) = (read(&mut a.store, &key), read(&mut b.store, &key));
            panic!("{when}: {key:?}\n A {a:?}\n B {b:?}");
        }
    }
}

/// The times of what was healed are those of the primary, too.
fn assert_same_times(a: &mut Brick, b: &mut Brick, dirty: &[Key]) {
    for key in dirty.iter().filter(|key| matches!(key, Key::Object { .. })) {
        let (Content::Object(a), Content::Object(b)) = (read(&mut a.store, key), read(&mut b.store, key)) else {
            panic!("{key:?} is no object");
        };
        assert_eq!(a.object.map(|object| object.mtime), b.object.map(|object| object.mtime), "mtime of {key:?}");
    }
}

fn run(history: &mut History, rng: &mut Rng, bricks: &mut [&mut Brick], count: usize) -> Vec<Effect> {
    let mut effects = Vec::new();
    for _ in 0..count {
        let Some(effect) = history.next(rng, bricks[0]) else { continue };
        for brick in &mut *bricks {
            brick.apply(&effect).unwrap_or_else(|error| panic!("{error}: {effect:?}"));
        }
        effects.push(effect);
    }
    effects
}

/// One pass over what is dirty; ends where `goes_on` says so.
fn heal_once(rng: &mut Rng, a: &mut Brick, b: &mut Brick, dirty: &[Key], mut goes_on: impl FnMut() -> bool) {
    let mut plan = HealPlan::default();
    plan.add(dirty);
    while let Some(step) = plan.next(&[], |_| false).filter(|_| goes_on()) {
        let times = 1 + usize::from(rng.is_one_in(4));
        let healed = match &step {
            HealStep::TakeOut(keys) => {
                (0..times).for_each(|_| b.store.take_out(keys).unwrap());
                keys.clone()
            }
            HealStep::Copy(key) => {
                let (key, content) = a.store.read_key(key, rng.pick(&[4096, 10_000, PIECE_MAX_BYTES])).unwrap();
                for _ in 0..times {
                    let taken = b.store.take_over(&key, &content);
                    taken.unwrap_or_else(|error| panic!("{error}: {key:?} {:?}", Content::decode(&content)));
                }
                vec![key]
            }
        };
        plan.done(&step, &healed);
    }
}

fn heal(rng: &mut Rng, a: &mut Brick, b: &mut Brick, dirty: &[Key]) {
    for crashes_left in (0..=rng.below(3)).rev() {
        let mut left = if crashes_left > 0 { rng.below(dirty.len() + 1) } else { usize::MAX };
        heal_once(rng, a, b, dirty, || {
            left = left.saturating_sub(1);
            left > 0
        });
        b.reopen();
    }
}

/// What both differ in, by blocks where the change index tells it.
fn dirty_of(rng: &mut Rng, effects: &[Effect]) -> KeySet {
    let keys: Vec<Vec<Key>> = effects.iter().map(keys_of).collect();
    if rng.is_one_in(2) {
        return keys.iter().flatten().collect();
    }
    let floor = brickfs_common::replicate::position::Position::default();
    let mut index = ChangeIndex::starting_at(floor);
    for (effect, keys) in effects.iter().zip(&keys) {
        let position =
            brickfs_common::replicate::position::Position { epoch: effect.position.epoch, seq: effect.position.seq };
        index.note(position, keys);
    }
    let changed: Vec<Key> = index.since(floor).unwrap().collect();
    changed.iter().collect()
}

/// Two bricks that differ, and what they differ in.
struct Apart {
    a: Brick,
    b: Brick,
    dirty: Vec<Key>,
    /// Goes on with what A has.
    of_a: History,
    has_copies: bool,
}

impl Apart {
    /// `is_left_out` says which keys are forgotten: a mistake that has to be found.
    fn new(rng: &mut Rng, is_left_out: fn(&Key) -> bool) -> Apart {
        let (mut a, mut b) = (Brick::new(), Brick::new());
        // Each brick has the time of its making.
        let (root, content) = a.store.read_key(&Key::Object { gfid: Gfid::ROOT }, PIECE_MAX_BYTES).unwrap();
        b.store.take_over(&root, &content).unwrap();
        let has_copies = rng.is_one_in(2);
        let mut common = History::new(has_copies);
        let count = rng.below(80);
        run(&mut common, rng, &mut [&mut a, &mut b], count);
        assert_equal(&mut a, &mut b, "before");
        let mut of_a = common.forked(1, Position { epoch: 2, seq: common.position.seq });
        let mut of_b = common.forked(2, common.position);
        let (missed, alone) = (rng.below(50), rng.below(30) * rng.below(2));
        let mut effects = run(&mut of_a, rng, &mut [&mut a], missed);
        effects.extend(run(&mut of_b, rng, &mut [&mut b], alone));
        let dirty = dirty_of(rng, &effects).iter().filter(|key| !is_left_out(key)).collect();
        Apart { a, b, dirty, of_a, has_copies }
    }

    fn assert_healed(&mut self, when: &str) {
        let (a, b) = (&mut self.a, &mut self.b);
        assert_equal(a, b, when);
        if !self.has_copies {
            assert_eq!(a.tree(), b.tree());
        }
        assert_eq!((a.problems(), b.problems()), Default::default());
    }
}

fn run_seed(seed: u64, is_left_out: fn(&Key) -> bool) {
    let mut rng = Rng::new(seed);
    let mut apart = Apart::new(&mut rng, is_left_out);
    heal(&mut rng, &mut apart.a, &mut apart.b, &apart.dirty);
    apart.assert_healed("healed");
    assert_same_times(&mut apart.a, &mut apart.b, &apart.dirty);
    let Apart { a, b, of_a, .. } = &mut apart;
    run(of_a, &mut rng, &mut [a, b], 15);
    apart.assert_healed("going on");
}

fn env_number(key: &str) -> Option<u64> {
    std::env::var(key).ok()?.parse().ok()
}

fn ends_well(seed: u64, is_left_out: fn(&Key) -> bool) -> bool {
    catch_unwind(AssertUnwindSafe(|| run_seed(seed, is_left_out))).is_ok()
}

#[test] // PROTOCOL 2, 17
fn a_member_is_made_equal_by_the_keys_of_what_differs() {
    if let Some(seed) = env_number("BRICKFS_COPIES_SEED") {
        return run_seed(seed, |_| false);
    }
    let seeds = env_number("BRICKFS_COPIES_SEEDS").unwrap_or(SEEDS);
    let run = |thread| {
        for seed in (thread..seeds).step_by(THREADS as usize) {
            let replay = format!("BRICKFS_COPIES_SEED={seed} cargo test -p brickfs-store copies::tests::a_member");
            assert!(ends_well(seed, |_| false), "replay: {replay}");
        }
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|thread| drop(scope.spawn(move || run(thread)))));
}

/// Some keys, and how to tell them.
type Forgotten = (&'static str, fn(&Key) -> bool);

#[test]
fn a_key_that_is_forgotten_shows() {
    let kinds: [Forgotten; 3] = [
        ("entries", |key| matches!(key, Key::Entry { .. })),
        ("objects", |key| matches!(key, Key::Object { .. } | Key::Touch { .. })),
        ("data", |key| matches!(key, Key::Data { .. })),
    ];
    for (what, is_left_out) in kinds {
        assert!((0..30).any(|seed| !ends_well(seed, is_left_out)), "without {what} all is well");
    }
}
