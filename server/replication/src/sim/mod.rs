//! Seeded simulation of replicated sets of two to four members: crashes (the page cache stays), losses of power (what
//! the last barrier has stays, and some of what came after), wiped disks, pauses beyond the lease, cuts, messages that
//! are lost, late and doubled, clients that ask again. The manager is a perfect log with delays that suspects the
//! living.
//!
//! Shown: no acknowledged effect is lost (R1-R4), each runs once (R6), values are linearizable per key (R5, R10), members
//! are equal when all is healed (R9; PROTOCOL 1-3, 17-19), and after the faults everything goes on.
//!
//! `REPLICATE_SEEDS=N` runs N seeds from `REPLICATE_FIRST` or 0 on, `REPLICATE_SEED=S` replays one with what happened, with
//! `REPLICATE_MISTAKE=M` one with a mistake.

mod client;
mod comparing;
mod decide;
mod disk;
mod ending;
mod heals;
mod load;
mod node;
mod oracle;
mod sabotage;
mod store;
mod weather;
mod world;

use brickfs_common::sim::{Simulation, step_until};
use sabotage::{ALL, Sabotage};
use world::{ChainFaults, World};

/// Seeds of a normal run.
const SEEDS: u64 = 300;
/// Seeds in which each mistake has to be found.
const SEEDS_OF_MISTAKES: u64 = 800;
/// How long the faults last, how long after them all has to be healed, and how long nothing more is asked before the
/// end is looked at.
const STORM_MS: u64 = 20_000;
const CALM_MS: u64 = 60_000;
const QUIET_MS: u64 = 1_500;

#[derive(Default)]
struct Ended {
    answered: usize,
    epochs: u64,
    losses: usize,
    compared: usize,
    recovery_ms: u64,
    replaced: usize,
    put_back: usize,
    resumed: usize,
    chains: ChainFaults,
    /// No member of the last in_sync lives: the set waits, as it must (R4).
    waits: bool,
}

const SIMULATION: Simulation = Simulation { prefix: "REPLICATE", module: "-p brickfs-replication --lib sim" };

fn run(seed: u64, sabotage: Sabotage, traces: bool) -> Result<Ended, String> {
    SIMULATION.run(seed, || history(seed, sabotage, traces))
}

fn history(seed: u64, sabotage: Sabotage, traces: bool) -> Result<Ended, String> {
    let mut world = World::new(seed, sabotage, traces);
    step_until(&mut world, |world| world.now_ms >= STORM_MS)?;
    world.calm();
    let calm_ms = world.now_ms;
    let enough = world.oracle.done_count() + 40;
    let deadline_ms = calm_ms + CALM_MS;
    let goes_on = |world: &World| world.oracle.done_count() >= enough && world.is_healed();
    step_until(&mut world, |world| goes_on(world) || world.now_ms > deadline_ms)?;
    let waits = !world.in_sync_lives();
    if !goes_on(&world) && !waits {
        return Err(format!("not healed {CALM_MS} ms after the faults ended: {}", world.describe()));
    }
    let recovery_ms = if waits { 0 } else { world.now_ms - calm_ms };
    if !waits {
        world.may_begin = false;
        step_until(&mut world, |world| world.is_idle() || world.now_ms > deadline_ms)?;
        let quiet_ms = world.now_ms + QUIET_MS;
        step_until(&mut world, |world| world.now_ms > quiet_ms)?;
        if let Some(difference) = world.find_difference() {
            return Err(difference);
        }
        world.read_all();
        world.judge()?;
    }
    Ok(Ended {
        answered: world.oracle.done_count(),
        epochs: world.epochs(),
        losses: world.oracle.losses_count(),
        compared: world.nodes.iter().map(|node| node.comparing.answers_count).sum(),
        recovery_ms,
        replaced: usize::from(world.has_replaced()),
        put_back: world.put_back_count,
        resumed: world.nodes.iter().map(|node| node.resumed_count).sum(),
        chains: world.chains,
        waits,
    })
}

#[test] // R1-R6, R9, R10; PROTOCOL 1-4, 15, 17-19, 21
fn no_history_breaks_a_rule() {
    if let Some(seed) = SIMULATION.replayed() {
        let named = std::env::var("REPLICATE_MISTAKE").unwrap_or_default();
        let mistake = ALL.iter().find(|(mistake, _)| format!("{mistake:?}") == named);
        run(seed, mistake.map_or(Sabotage::None, |(mistake, _)| *mistake), true)
            .map(drop)
            .unwrap_or_else(|broken| panic!("{broken}"));
        return;
    }
    let run_seeds = SIMULATION.seeds(SEEDS);
    let seeds = run_seeds.end - run_seeds.start;
    let mut sum = Ended::default();
    let mut waiting = 0;
    for seed in run_seeds {
        let ended = run(seed, Sabotage::None, false).unwrap_or_else(|broken| panic!("{broken}"));
        sum.answered += ended.answered;
        sum.epochs += ended.epochs;
        sum.losses += ended.losses;
        sum.compared += ended.compared;
        sum.recovery_ms = sum.recovery_ms.max(ended.recovery_ms);
        waiting += u64::from(ended.waits);
        sum.replaced += ended.replaced;
        sum.resumed += ended.resumed;
        sum.put_back += ended.put_back;
        sum.chains.delivered += ended.chains.delivered;
        sum.chains.lost += ended.chains.lost;
        sum.chains.late += ended.chains.late;
        sum.chains.killed += ended.chains.killed;
    }
    println!(
        "{seeds} seeds: {} operations answered, {} epochs, {} losses of all power, {} compares, {} bricks replaced, {} older \
          copies put back, longest recovery {} ms, {waiting} wait (R4)",
        sum.answered, sum.epochs, sum.losses, sum.compared, sum.replaced, sum.put_back, sum.recovery_ms
    );
    assert!(seeds < 100 || sum.resumed as u64 > seeds / 50, "only {} full heals were resumed", sum.resumed);
    let ChainFaults { delivered, lost, late, killed } = sum.chains;
    println!("{:?}", sum.chains);
    assert!(
        seeds < 100 || delivered as u64 > seeds && lost.min(late).min(killed) as u64 > seeds / 20,
        "{:?}",
        sum.chains
    );
    assert!(waiting <= 2 + seeds / 50, "too many sets wait for the dead to show anything");
    assert!(sum.compared as u64 > seeds * 10, "members were hardly compared");
    assert!(sum.answered as u64 > seeds * 60 && sum.epochs > seeds * 5, "the weather was too bad or too good");
    assert!(seeds < 100 || (sum.replaced as u64 > seeds / 20 && sum.put_back as u64 > seeds / 100), "too few disks");
}

#[test]
fn every_broken_rule_is_found() {
    for (mistake, first_seed) in ALL {
        // That something does not go on any more shows that a rule is broken, but not which.
        let is_clear = |broken: &String| !broken.contains("not healed") && !broken.contains("assertion");
        let found = (first_seed..first_seed + SEEDS_OF_MISTAKES)
            .find_map(|seed| Some((seed, run(seed, mistake, false).err().filter(is_clear)?)));
        let (seed, broken) = found.unwrap_or_else(|| panic!("{mistake:?} was not found in {SEEDS_OF_MISTAKES} seeds"));
        let what = broken.lines().next().unwrap_or_default();
        println!("{mistake:?}: found by seed {seed}: {what}");
    }
}
