//! The life of a volume on XFS and btrfs: programs work on two remote mounts while random operator events follow each
//! other. After each event, `checks` verifies the contents, the snapshots, the quotas and the health verdict.
//!
//! `docs/contributing.md` lists the settings. The seed fixes the events and the programs' choices, but not their timing.

mod checks;
mod coding;
mod diagnosis;
mod events;
mod figures;
mod files;
mod overlaps;
mod programs;
mod repairs;
mod rot;
mod shape;
mod spares;
mod volume;

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, long_case, say};
use brickfs_tests::needs::{BTRFS, LOOP_MOUNT, Need, is_soak};
use checks::Snapshots;
use diagnosis::Diagnosis;
use events::Event;
use programs::Programs;
use rand::rngs::StdRng;
use shape::Shape;
use std::time::{Duration, Instant};
use volume::Volume;

/// How long any one condition may take to come true.
const PATIENCE: Duration = Duration::from_secs(120);
const CI_SEED: u64 = 1;

fn setting(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

#[test]
fn a_volume_outlasts_random_operator_events() -> anyhow::Result<()> {
    let seconds = setting("LIFETIME_SECONDS").map(|text| text.parse()).transpose().context("LIFETIME_SECONDS")?;
    let duration = Duration::from_secs(seconds.unwrap_or(if is_soak() { 600 } else { 60 }));
    let listed: Option<Vec<Event>> = setting("LIFETIME_EVENTS")
        .map(|text| text.split(',').map(Event::named).collect::<anyhow::Result<_>>())
        .transpose()?;
    let shape = setting("LIFETIME_VOLUME").map_or(Ok(Shape::Replicated), |name| Shape::named(&name))?;
    let needs = [LOOP_MOUNT, BTRFS, &["sqlite3", "fsfreeze", "xfs_db", "xfs_repair"].map(Need::Program)].concat();
    long_case(&needs, (!is_soak()).then_some(CI_SEED), duration, |case| live(case, shape, duration, listed));
    Ok(())
}

/// Listed events all happen at least once, however short the duration is.
fn live(case: &Case, shape: Shape, duration: Duration, listed: Option<Vec<Event>>) -> anyhow::Result<()> {
    say(&format!("lifetime: BRICKFS_SEED={} LIFETIME_SECONDS={}", case.seed(), duration.as_secs()));
    let (begun, mut order) = (Instant::now(), case.rng(0));
    let volume = Volume::start(case, shape)?;
    let programs = Programs::start(&volume, case.rng(1))?;
    let mut life = Life { programs, volume, snapshots: Snapshots::default() };
    let mut memory = figures::MemoryHistory::default();
    let least = listed.as_ref().map_or(1, Vec::len) as u64;
    let events = (0..).flat_map(|round| listed.clone().unwrap_or_else(|| Event::round(round, shape, &mut order)));
    let events =
        events.filter(|event| listed.is_some() || !event.restarts_node_1() || setting("LIFETIME_MEMORY").is_none());
    for (number, event) in (1..).zip(events).take_while(|(number, _)| *number <= least || begun.elapsed() < duration) {
        say(&format!("{:5} s  event {number}: {event:?}", begun.elapsed().as_secs()));
        let diagnosis = Diagnosis::begin(&life.volume);
        life.go_through(event, &mut case.rng(1 + number))
            .inspect_err(|error| diagnosis.print(&life.volume, error))
            .with_context(|| format!("event {number}: {event:?}"))?;
        say(&format!("{:5} s  figures: {}", begun.elapsed().as_secs(), figures::line(&life.volume, &life.programs)?));
        say(&format!("{:5} s  memory of node 1: {}", begun.elapsed().as_secs(), memory.sample(&life.volume)?));
    }
    life.programs.unmount()
}

struct Life {
    programs: Programs,
    volume: Volume,
    snapshots: Snapshots,
}

impl Life {
    fn go_through(&mut self, event: Event, rng: &mut StdRng) -> anyhow::Result<()> {
        let Life { programs, volume, snapshots } = self;
        let before = checks::checksums(volume)?;
        volume.may_set_aside = event.is_outage() || event.is_repair();
        if volume.shape.is_coded() {
            coding::resume(volume)?;
        }
        programs.work_during(|load| {
            snapshots.take(volume, load, rng)?;
            snapshots.make_schedule_due(volume)?;
            event.happen(volume, load, rng)
        })?;
        volume.settle()?;
        if event.is_outage() {
            programs.mount(volume)?;
        }
        if event.hides_rot() {
            let root = programs.mounts()[1].path();
            checks::drop_cached_archive(root)
                .and_then(|()| programs.check_archive(root))
                .context("before the scrub")?;
            volume.scrub().pass()?;
            volume.wait_healthy()?;
        }
        if volume.shape.is_coded() {
            coding::pause(volume)?;
        }
        checks::redundancy(volume)?;
        snapshots.check(volume, programs)?;
        if event == Event::Restore {
            events::restore(volume, programs, snapshots, rng)?;
            volume.settle()?;
            checks::redundancy(volume)?;
            snapshots.check(volume, programs)?;
        }
        programs.check(volume)?;
        if volume.shape.is_coded() {
            coding::check_recovery(volume, programs, rng)?;
        }
        let after = checks::checksums(volume)?;
        ensure!(event.may_renew_ledgers() || before.0 == after.0, "a brick has given up its checksums");
        ensure!(event.may_damage_data() || before.1 == after.1, "a node has found damage");
        volume.remove_unused_disks()
    }
}
