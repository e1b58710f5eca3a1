//! What can lose its power under programs that work: one machine with several disks, or several nodes with one each.

use crate::bricks;
use crate::case::{Case, say};
use crate::eventually::eventually;
use crate::mount::Mount;
use crate::scrub::Scrub;
use anyhow::Context as _;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// The programs have to make so many steps within `PATIENCE`.
const STAGE_STEPS: u64 = 50;
const PATIENCE: Duration = Duration::from_secs(60);

/// A volume whose parts lose their power, each for itself. They are numbered from 0.
pub trait Powered {
    /// Mounts the volume.
    fn mount(&self) -> anyhow::Result<Mount>;
    /// Everything stops at one moment; these parts lose what was not written.
    fn lose_power(&mut self, mount: Mount, parts: &[usize]) -> anyhow::Result<()>;
    /// The power is back. Nobody does more than to start `brickd`; returns when all is mended.
    fn come_back(&mut self, parts: &[usize]) -> anyhow::Result<()>;
    /// The volume's bricks.
    fn bricks(&self) -> Vec<PathBuf>;
    /// The volume's scrub.
    fn scrub(&self) -> Scrub;
}

/// What a program did until the power went: it counts its steps, and ends when it is told to, or by the error that it met.
pub trait Program: Send {
    /// Works until then, and answers that error.
    fn work(&mut self, steps: &AtomicU64, is_over: &AtomicBool) -> anyhow::Error;
}

/// Programs work until they have done so many steps together; then the power goes.
pub fn work_until_power_loss<P: Program>(
    programs: &mut [P],
    wanted: u64,
    machine: &mut impl Powered,
    mount: Mount,
    parts: &[usize],
) -> anyhow::Result<()> {
    let (steps, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let working: Vec<_> = programs.iter_mut().map(|one| scope.spawn(|| one.work(&steps, &is_over))).collect();
        let has_reached =
            |count: u64| steps.load(Ordering::Relaxed) >= count || working.iter().any(|one| one.is_finished());
        let waited = (1..=wanted.div_ceil(STAGE_STEPS)).try_for_each(|stage| {
            eventually("programs work", PATIENCE, || has_reached(wanted.min(stage * STAGE_STEPS)))
        });
        let failed: Vec<bool> = working.iter().map(|one| one.is_finished()).collect();
        let lost = machine.lose_power(mount, parts);
        // Whatever went wrong: the programs end.
        is_over.store(true, Ordering::Relaxed);
        for (one, has_failed) in working.into_iter().zip(failed) {
            let error = one.join().map_err(|_| anyhow::anyhow!("a program panicked"))?;
            anyhow::ensure!(!has_failed, "a program failed before the power went: {error:#}");
        }
        lost.and(waited)
    })
}

/// Which parts lose their power in a round, counted from 0.
pub type Choice = fn(u64) -> Vec<usize>;

/// One of the machines of a test: what it is, how it is made, and what loses its power.
pub type MachineKind<M> = (&'static str, fn(&Case) -> anyhow::Result<M>, Choice);

/// Rounds that are numbered through all machines of a test, so that each has random numbers of its own.
#[derive(Clone, Debug)]
pub struct Rounds {
    numbers: Range<u64>,
    choose: Choice,
}

impl Rounds {
    /// How many.
    pub fn count(&self) -> u64 {
        self.numbers.end - self.numbers.start
    }

    /// The number of each, and the parts that lose their power in it.
    pub fn each(&self) -> impl Iterator<Item = (u64, Vec<usize>)> + use<> {
        let Rounds { numbers, choose } = self.clone();
        numbers.enumerate().map(move |(index, number)| (number, choose(index as u64)))
    }
}

/// Rounds of power loss on one machine after the other. Then all of them are as empty as new ones: what clients had open
/// that went with the power is kept until their leases end, which is waited for once and not for each machine.
pub fn lose_power_on_each<M: Powered>(
    case: &Case,
    kinds: &[MachineKind<M>],
    count: u64,
    rounds: fn(&Case, &mut M, Rounds) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    lose_power_with_counts(case, kinds, &vec![count; kinds.len()], rounds)
}

/// The same with a number of rounds for each machine.
pub fn lose_power_with_counts<M: Powered>(
    case: &Case,
    kinds: &[MachineKind<M>],
    counts: &[u64],
    rounds: fn(&Case, &mut M, Rounds) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    anyhow::ensure!(counts.len() == kinds.len(), "each machine needs a number of rounds");
    crate::lease::shorten();
    let (mut machines, mut first) = (Vec::new(), 0);
    for ((what, make, choose), &count) in kinds.iter().zip(counts) {
        let mut machine = make(case)?;
        say(&format!("{}: {what}", case.name()));
        rounds(case, &mut machine, Rounds { numbers: first..first + count, choose: *choose }).context(*what)?;
        machines.push((what, machine));
        first += count;
    }
    machines.iter().try_for_each(|(what, machine)| bricks::emptied(&machine.bricks()).context(**what))
}

/// What a test tells of its rounds.
pub fn say_rounds(case: &Case, rounds: &Rounds, what: &str) {
    say(&format!("{}: {} power losses, {what}", case.name(), rounds.count()));
}
