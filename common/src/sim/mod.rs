//! What the simulations of one set share: histories that come from seeds, what happens next in one, random numbers
//! and clocks that do not agree. The rules that are checked, and the worlds, are in `membership::sim` and
//! the crate `brickfs-replication`.

#![allow(
    clippy::new_without_default,
    clippy::should_implement_trait,
    missing_docs,
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "this is test code"
)]

pub mod agenda;
pub mod clock;
pub mod manager;
pub mod rng;

use crate::cluster::map::{MemberMap, SetMap};
use crate::ids::{BrickId, NodeId, SetId};
use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// How a simulation is told which histories to run, and tells how to see one again: `SIM_SEEDS=N` for N seeds from
/// `SIM_FIRST` or 0 on, `SIM_SEED=S` to replay one, where `SIM` is its prefix.
pub struct Simulation {
    /// What its environment variables begin with.
    pub prefix: &'static str,
    /// The arguments of `cargo test` that select its tests.
    pub module: &'static str,
}

impl Simulation {
    fn number(&self, what: &str) -> Option<u64> {
        std::env::var(format!("{}_{what}", self.prefix)).ok()?.parse().ok()
    }

    /// The one to replay.
    pub fn replayed(&self) -> Option<u64> {
        self.number("SEED")
    }

    /// Those to run, `normal` where nothing is said.
    pub fn seeds(&self, normal: u64) -> Range<u64> {
        let first = self.number("FIRST").unwrap_or(0);
        first..first + self.number("SEEDS").unwrap_or(normal)
    }

    /// Runs one history; an error says what was broken, and how to see it again.
    pub fn run<T>(&self, seed: u64, history: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
        let Simulation { prefix, module } = self;
        catch_unwind(AssertUnwindSafe(history)).unwrap_or_else(|_| Err("an assertion failed".to_owned())).map_err(
            |what| format!("seed {seed}: {what}\nreplay: {prefix}_SEED={seed} cargo test {module} -- --nocapture"),
        )
    }
}

/// A world in which one history happens.
pub trait World {
    /// Real time.
    fn now_ms(&self) -> u64;
    /// Lets the next thing happen.
    fn step(&mut self);
    /// The rule that was broken.
    fn take_broken(&mut self) -> Option<String>;
}

/// Lets things happen until it is done or a rule is broken.
pub fn step_until<W: World>(world: &mut W, is_done: impl Fn(&W) -> bool) -> Result<(), String> {
    while !is_done(world) {
        world.step();
        if let Some(broken) = world.take_broken() {
            return Err(format!("at {} ms: {broken}", world.now_ms()));
        }
    }
    Ok(())
}

/// The id of a brick of the simulated set; its node has the same number.
pub fn brick_of(index: usize) -> BrickId {
    BrickId([index as u8; 16])
}

/// Its number.
pub fn index_of(brick: BrickId) -> usize {
    usize::from(brick.0[0])
}

/// How many members of a set live for sure where these stay dead. That a brick takes a member's place may be committed after
/// that brick has died, and then the member is none any more: it counts if both live.
pub fn count_living(set: &SetMap, dead: &BTreeSet<usize>) -> usize {
    let lives = |member: &MemberMap| !dead.contains(&index_of(member.brick));
    let joiner = set.incoming.as_ref().filter(|incoming| set.catching_up.contains(&incoming.member.brick));
    let stays = |member: &MemberMap| joiner.is_none_or(|new| new.replaces != member.brick || lives(&new.member));
    set.members.iter().filter(|member| lives(member) && stays(member)).count()
}

/// A set of so many members.
pub fn new_set(members: u64) -> SetMap {
    let member = |i: usize| MemberMap {
        brick: brick_of(i),
        incarnation: 1,
        node: NodeId([i as u8; 16]),
        node_name: String::new(),
        path: String::new(),
    };
    SetMap::first(SetId(0), (0..members as usize).map(member).collect())
}
