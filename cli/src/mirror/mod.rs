//! `brickctl mirror`: keeps a copy of a volume in another one, usually at a second site. `docs/internals/mirror.md` describes the
//! design, and `cycle` is the place to start reading.

mod attributes;
mod contents;
mod cycle;
mod files;
mod fill;
mod listing;
mod meter;
mod place;
mod prune;
mod site;
mod status;
mod target;
mod tasks;

use crate::args::{Format, Global, MirrorCommand, MirrorRun};
use crate::clock::span;
use crate::door::Door;
use crate::output::{print_error, size, write_out};
use crate::{Outcome, UsageError, discovery, interrupts};
use cycle::{Cycle, Refusal};
use meter::{Counts, Meter};
use serde::Serialize;
use site::Site;
use std::time::{Duration, Instant};

/// The pause after a failed cycle doubles between these, and never exceeds the interval.
const RETRY_MIN: Duration = Duration::from_secs(5);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// A finished cycle.
#[derive(Serialize)]
struct Summary {
    snapshot: String,
    #[serde(flatten)]
    counts: Counts,
    seconds: f64,
}

/// Runs a subcommand.
pub fn run(global: &Global, command: &MirrorCommand) -> anyhow::Result<Outcome> {
    let door = discovery::door_of(global)?;
    match command {
        MirrorCommand::Run(options) => {
            let sites = prepare(global, options, door).inspect_err(|error| {
                if !error.is::<UsageError>() {
                    status::remember(&options.ends, Err(error));
                }
            })?;
            run_cycles(global, options, &sites).map(|()| Outcome::Fine)
        }
        MirrorCommand::Status { ends, check, max_age } => {
            status::run(global, ends, &Site::both(door, ends)?, *check, *max_age)
        }
    }
}

/// Runs before signals are caught, so that Ctrl-C ends a question.
fn prepare(global: &Global, options: &MirrorRun, door: Door) -> anyhow::Result<(Site, Site)> {
    let sites = Site::both(door, &options.ends)?;
    if options.verify {
        Cycle::open(options, &sites)?.begin_verify(global)?;
    }
    Ok(sites)
}

fn run_cycles(global: &Global, options: &MirrorRun, sites: &(Site, Site)) -> anyhow::Result<()> {
    let mut retry = RETRY_MIN;
    interrupts::catch()?;
    loop {
        let started = Instant::now();
        let result = run_cycle(options, sites);
        if result.is_err() && interrupts::check().is_err() {
            anyhow::bail!("interrupted: the next run continues this cycle");
        }
        status::remember(&options.ends, result.as_ref().map(|summary| summary.snapshot.as_str()));
        let Some(interval) = options.every.map(Duration::from_secs) else { return print(global, options, &result?) };
        let next = match result {
            Ok(summary) => {
                print(global, options, &summary)?;
                retry = RETRY_MIN;
                started + interval
            }
            Err(error) if error.is::<Refusal>() => return Err(error),
            Err(error) => {
                let pause = retry.min(interval);
                print_error(global.output, &format!("{error:#}; the next attempt follows in {}", span(pause)), 1);
                retry = RETRY_MAX.min(2 * retry);
                Instant::now() + pause
            }
        };
        if interrupts::sleep_until(next).is_err() {
            return Ok(());
        }
    }
}

fn run_cycle(options: &MirrorRun, sites: &(Site, Site)) -> anyhow::Result<Summary> {
    let (started, meter) = (Instant::now(), Meter::new(options.bwlimit));
    let snapshot = Cycle::open(options, sites)?.run(&meter)?;
    Ok(Summary { snapshot, counts: meter.counts(), seconds: started.elapsed().as_secs_f64() })
}

fn print(global: &Global, options: &MirrorRun, summary: &Summary) -> anyhow::Result<()> {
    let Summary { snapshot, counts, seconds } = summary;
    write_out(&match global.output {
        Format::Json => format!("{}\n", serde_json::to_string(summary)?),
        Format::Text => format!(
            "{}@{snapshot} is complete: {} changes, {} sent, in {}.\n",
            options.ends.target,
            counts.changes,
            size(counts.sent_bytes),
            span(Duration::from_secs_f64(*seconds))
        ),
    })
}
