//! Keeps a copy of a volume in another one, usually at a second site. `docs/internals/mirror.md` describes the
//! design, and `cycle` is the place to start reading.

mod attributes;
mod claim;
mod contents;
mod cycle;
mod damage;
mod files;
mod fill;
mod gaps;
mod listing;
mod meter;
mod options;
mod origins;
mod pairing;
mod place;
mod prune;
mod room;
mod sharing;
mod site;
mod status;
mod switch;
mod target;
mod tasks;

pub use meter::Counts;
pub use options::{Ends, Options};
pub use site::stored_target;
pub use status::{Status, status};
pub use switch::{give_back, remove, take_over};

use brickfs_admin::{Door, UsageError, interrupts};
use cycle::Cycle;
use gaps::Incomplete;
use meter::Meter;
use pairing::{Refusal, SAVED_PREFIX};
use serde::Serialize;
use site::Site;
use std::time::{Duration, Instant};

/// The pause after a failed cycle doubles between these, and never exceeds the interval.
const RETRY_MIN: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// A finished cycle.
#[derive(Serialize)]
pub struct Summary {
    /// The name of its snapshot in both volumes.
    pub snapshot: String,
    /// What it has done.
    #[serde(flatten)]
    pub counts: Counts,
    /// How long it took.
    pub seconds: f64,
}

/// Receives the questions and results of a running mirror. An error from a method ends the mirror.
pub trait Operator {
    /// Approves the effect that this sentence describes.
    fn confirm(&self, effect: &str) -> anyhow::Result<()>;
    /// A cycle has finished.
    fn finished(&self, summary: &Summary) -> anyhow::Result<()>;
    /// A cycle has failed, and the next attempt follows after `pause`.
    fn retrying(&self, error: &anyhow::Error, pause: Duration);
}

/// Runs one cycle, or repeats cycles until SIGINT or SIGTERM. `door` leads to the source's cluster.
pub fn run(door: Door, options: &Options, operator: &dyn Operator) -> anyhow::Result<()> {
    let sites = prepare(operator, options, door).inspect_err(|error| {
        if !error.is::<UsageError>() {
            status::remember(&options.ends, Err(error));
        }
    })?;
    run_cycles(operator, options, &sites)
}

/// Runs before signals are caught, so that Ctrl-C ends a question.
fn prepare(operator: &dyn Operator, options: &Options, door: Door) -> anyhow::Result<(Site, Site)> {
    let sites = Site::both(door, &options.ends)?;
    if options.verify {
        let Ends { volume, target, .. } = &options.ends;
        let effect = format!(
            "This saves '{target}' in a snapshot {SAVED_PREFIX}*, and then overwrites or deletes all that differs from '{volume}'."
        );
        Cycle::open(options, &sites.0, &sites.1)?.claim().overwriting(|| operator.confirm(&effect))?;
    }
    Ok(sites)
}

fn run_cycles(operator: &dyn Operator, options: &Options, (source, target): &(Site, Site)) -> anyhow::Result<()> {
    let mut retry = RETRY_MIN;
    interrupts::catch()?;
    loop {
        let started = Instant::now();
        let result = run_cycle(options, source, target);
        if result.is_err() && interrupts::check().is_err() {
            anyhow::bail!("interrupted: the next run continues this cycle");
        }
        status::remember(&options.ends, result.as_ref().map(|summary| summary.snapshot.as_str()));
        if let Err(error) = &result
            && !error.is::<Incomplete>()
        {
            pairing::note_failure(source, target, error);
        }
        let Some(interval) = options.every.map(Duration::from_secs) else { return operator.finished(&result?) };
        let next = match result {
            Ok(summary) => {
                operator.finished(&summary)?;
                retry = RETRY_MIN;
                started + interval
            }
            Err(error) if error.is::<Refusal>() => return Err(error),
            Err(error) if error.is::<Incomplete>() => {
                operator.retrying(&error, interval.saturating_sub(started.elapsed()));
                started + interval
            }
            Err(error) => {
                let pause = retry.min(interval);
                operator.retrying(&error, pause);
                retry = RETRY_MAX.min(2 * retry);
                Instant::now() + pause
            }
        };
        if interrupts::sleep_until(next).is_err() {
            return Ok(());
        }
    }
}

fn run_cycle(options: &Options, source: &Site, target: &Site) -> anyhow::Result<Summary> {
    let (started, meter) = (Instant::now(), Meter::new(options.bwlimit));
    let snapshot = Cycle::open(options, source, target)?.run(&meter)?;
    Ok(Summary { snapshot, counts: meter.counts(), seconds: started.elapsed().as_secs_f64() })
}
