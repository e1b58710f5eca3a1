//! The simulator's tests.
//!
//! `BRICKFS_SIM_SEEDS=N` runs N seeds, from `BRICKFS_SIM_FIRST` on. `BRICKFS_SIM_SEED=S` replays one, and prints its history.

use super::cluster::{Event, Report, lock};
use super::mistakes::Mistake;
use super::oracle::damage::{DAMAGE_IS_READ, LAST_COPY_IS_DESTROYED};
use super::run;
use super::scenario::{Fault, Scenario};
use super::workload::coded::model::WRONG_DATA;
use super::workload::coded::rewriter::IDLE_FILE_CHANGES;
use super::workload::listings::NAME_IS_MISSING;
use brickfs_client::mistakes::Mistake as ClientMistake;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Mutex, OnceLock};
use tokio::time::Instant;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

/// The seeds of an ordinary test run.
const SEEDS: u64 = 60;
/// The same for each of the lighter kinds of history.
const LIGHT_SEEDS: u64 = 60;
/// The same for erasure-coded volumes.
const CODED_SEEDS: u64 = 50;
/// The seeds among which a planted mistake must be found. The search ends at the first that finds it.
const SEARCHED_SEEDS: u64 = 1200;

/// A kind of history: `Scenario::of`, `Scenario::light`, `Scenario::bad_metadata` or `Scenario::coded`.
type Kind = fn(u64) -> Scenario;

fn env_number(key: &str) -> Option<u64> {
    std::env::var(key).ok()?.parse().ok()
}

fn describe(scenario: &Scenario, report: &Report) -> String {
    let test = match scenario {
        Scenario { is_light: true, .. } => "overlapping_damage",
        Scenario { has_bad_metadata: true, .. } => "bad_metadata",
        Scenario { coding: Some(_), .. } => "coded_histories",
        _ => "every_seed",
    };
    let replay = format!("BRICKFS_SIM_SEED={} cargo test -p brickfs-sim {test} -- --nocapture", scenario.seed);
    format!("{scenario:?}\n{}\nreplay: {replay}\n", report.findings.join("\n"))
}

/// Stamps log lines with the virtual time.
struct VirtualTime(OnceLock<Instant>);

impl FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        write!(writer, "{:.3}", self.0.get_or_init(Instant::now).elapsed().as_secs_f64())
    }
}

/// Prints what the servers, the clients and the faults do.
pub fn log() -> impl tracing::Subscriber {
    let log = tracing_subscriber::fmt().with_max_level(tracing::Level::TRACE).with_timer(VirtualTime(OnceLock::new()));
    log.with_target(false).with_ansi(false).with_writer(std::io::stderr).finish()
}

/// Runs seeds on `BRICKFS_SIM_THREADS` threads, and prints each failure at once.
fn run_all(kind: Kind, seeds: Range<u64>) -> BTreeMap<u64, Report> {
    let (seeds, reports) = (Mutex::new(seeds), Mutex::new(BTreeMap::new()));
    let next = || lock(&seeds).next();
    let work = || {
        while let Some(seed) = next() {
            let report = run(kind(seed));
            if !report.findings.is_empty() {
                eprintln!("{}", describe(&kind(seed), &report));
            }
            lock(&reports).insert(seed, report);
        }
    };
    std::thread::scope(|scope| {
        (0..env_number("BRICKFS_SIM_THREADS").unwrap_or(1)).for_each(|_| drop(scope.spawn(work)))
    });
    reports.into_inner().unwrap()
}

#[test] // N1-N5, R1-R6, R9, R10
fn every_seed_keeps_the_promises() {
    check_seeds(Scenario::of, SEEDS, &Event::ALL);
}

#[test]
fn overlapping_damage_is_not_served_and_spares_the_last_good_copy() {
    use Event::{BadSector, Failover, FlippedByte, Heal, KillAtStoreCall, PowerLoss, Replacement};
    let events = [BadSector, Failover, FlippedByte, Heal, KillAtStoreCall, PowerLoss, Replacement];
    check_seeds(Scenario::light, LIGHT_SEEDS, &events);
}

#[test] // PROTOCOL 34
fn bad_metadata_never_hides_a_name() {
    use Event::{BadMetadata, Failover, Heal, PowerLoss, Replacement};
    check_seeds(Scenario::bad_metadata, LIGHT_SEEDS, &[BadMetadata, Failover, Heal, PowerLoss, Replacement]);
}

#[test]
fn coded_histories_keep_their_data_and_leave_no_garbage() {
    use Event::{CodingOff, FragmentCollected, FragmentDestroyed, NodeLost, RowCoded, RowDecoded, RowThawed};
    use Event::{Failover, Heal, KillAtStoreCall, Partition, PowerLoss};
    let coding = [RowCoded, RowThawed, RowDecoded, FragmentCollected, FragmentDestroyed, NodeLost, CodingOff];
    let faults = [Failover, Heal, KillAtStoreCall, Partition, PowerLoss, Event::DiskLost, Event::Rebuild];
    check_seeds(Scenario::coded, CODED_SEEDS, &[&coding[..], &faults].concat());
}

/// Requires that the seeds pass, and that each of the events occurs in some of them.
fn check_seeds(kind: Kind, usual_count: u64, events: &[Event]) {
    if let Some(seed) = env_number("BRICKFS_SIM_SEED") {
        let report = tracing::subscriber::with_default(log(), || run(kind(seed)));
        return assert!(report.findings.is_empty(), "{}", describe(&kind(seed), &report));
    }
    let (first, count) =
        (env_number("BRICKFS_SIM_FIRST").unwrap_or(0), env_number("BRICKFS_SIM_SEEDS").unwrap_or(usual_count));
    let (mut failed, mut histories_with) = (Vec::new(), BTreeMap::<Event, u64>::new());
    for (seed, report) in run_all(kind, first..first + count) {
        for (event, times) in report.events {
            *histories_with.entry(event).or_default() += u64::from(times > 0);
        }
        failed.extend((!report.findings.is_empty()).then_some(seed));
    }
    eprintln!("of {count} histories, so many had each event: {histories_with:?}");
    assert!(failed.is_empty(), "these seeds fail: {failed:?}");
    for event in events {
        let histories = histories_with.get(event).copied().unwrap_or(0);
        assert!(histories >= count / 50, "only {histories} of {count} histories had the event {event:?}");
    }
}

#[test]
fn a_seed_always_gives_the_same_history() {
    for seed in 0..env_number("BRICKFS_SIM_REPLAYS").unwrap_or(4) {
        for scenario in [Scenario::of(seed), Scenario::light(seed), Scenario::bad_metadata(seed), Scenario::coded(seed)]
        {
            assert_eq!(run(scenario.clone()), run(scenario.clone()), "{scenario:?}");
        }
    }
}

/// Whether a scenario has the faults that are most likely to expose a mistake.
fn is_promising(scenario: &Scenario, mistake: Mistake) -> bool {
    match mistake {
        Mistake::SkipsSync => scenario.faults.contains(&Fault::Blackout),
        Mistake::RepliesEarly | Mistake::RedoTrustsAppend => !scenario.loses_power(),
        Mistake::ResumesEarly => scenario.has_snapshots && scenario.sets > 1,
        _ => true,
    }
}

/// Requires that one of the seeds passes, and ends in a finding that contains `symptom` when it is run with a bug.
///
/// `known` showed it last, and is tried first. Any change to a message can alter its history, and then the search goes on.
fn assert_shown(
    kind: Kind,
    known: u64,
    seeds: impl Iterator<Item = u64>,
    run_with_bug: impl Fn(Scenario) -> Report,
    symptom: &str,
) {
    let mut seeds = std::iter::once(known).chain(seeds);
    let seed = seeds.find(|seed| run_with_bug(kind(*seed)).findings.iter().any(|finding| finding.contains(symptom)));
    let seed = seed.unwrap_or_else(|| panic!("no seed shows '{symptom}'"));
    eprintln!("seed {seed} shows '{symptom}'");
    assert_eq!(run(kind(seed)).findings, Vec::<String>::new(), "seed {seed} fails without the bug too");
}

/// Searches the light histories for violations of the two rules about damage, and the full ones for everything else.
fn assert_found(mistake: Mistake, known: u64, symptom: &str) {
    let is_damage = [DAMAGE_IS_READ, LAST_COPY_IS_DESTROYED].contains(&symptom);
    let kind: Kind = if is_damage { Scenario::light } else { Scenario::of };
    let needs_replicas = mistake != Mistake::RedoTrustsAppend;
    let mut seeds: Vec<u64> = (0..SEARCHED_SEEDS).filter(|seed| (kind(*seed).replicas > 1) == needs_replicas).collect();
    seeds.sort_by_key(|seed| !is_promising(&kind(*seed), mistake));
    assert_shown(kind, known, seeds.into_iter(), |it| mistake.during(|| run(it)), symptom);
}

fn assert_found_in_client(mistake: ClientMistake, known: u64, symptom: &str) {
    let needs_blackout = mistake == ClientMistake::HidesPowerLoss;
    let seeds =
        (0..SEARCHED_SEEDS).filter(|seed| Scenario::of(*seed).faults.contains(&Fault::Blackout) == needs_blackout);
    assert_shown(Scenario::of, known, seeds, |it| mistake.during(|| run(it)), symptom);
}

#[test]
fn an_fsync_that_skips_queued_writes_is_found() {
    assert_found_in_client(ClientMistake::FsyncSkipsWrites, 0, "a sync has succeeded without its data");
}

#[test]
fn a_resend_under_a_new_number_is_found() {
    assert_found_in_client(ClientMistake::RenumbersResends, 3, "did not run exactly once");
}

#[test]
fn an_unreported_power_loss_is_found() {
    assert_found_in_client(ClientMistake::HidesPowerLoss, 59, "a sync has succeeded without its data");
}

#[test]
fn a_recall_that_is_acknowledged_without_dropping_the_entry_is_found() {
    assert_found_in_client(ClientMistake::IgnoresRecalls, 0, "the coherent mount is stale");
}

#[test]
fn mistakes_with_queued_changes_are_found() {
    let seeds =
        || (0..SEARCHED_SEEDS).filter(|seed| Scenario::of(*seed).has_writeback && !Scenario::of(*seed).loses_power());
    for (mistake, known, symptom) in [
        (ClientMistake::ReturnsPermitEarly, 1, "another client misses"),
        (ClientMistake::FsyncSkipsBacklog, 158, "a sync has succeeded without the queued"),
    ] {
        assert_shown(Scenario::of, known, seeds(), |it| mistake.during(|| run(it)), symptom);
    }
}

#[test]
fn a_reply_before_the_backups_have_the_effect_is_found() {
    assert_found(Mistake::RepliesEarly, 3, "acknowledged data is lost");
}

#[test]
fn a_backup_that_drops_results_is_found() {
    assert_found(Mistake::BackupDropsResult, 8, "did not run exactly once");
}

#[test]
fn a_backup_that_drops_data_is_found() {
    assert_found(Mistake::BackupDropsData, 0, "differ on node");
}

#[test]
fn a_new_primary_that_ignores_transactions_is_found() {
    assert_found(Mistake::SkipsTransactions, 1, "does not come to rest");
}

#[test]
fn a_redo_that_trusts_an_interrupted_append_is_found() {
    assert_found(Mistake::RedoTrustsAppend, 72, "did not run exactly once");
}

#[test]
fn a_crash_that_makes_rot_valid_is_found() {
    assert_found(Mistake::TrustsDataAfterCrash, 25, DAMAGE_IS_READ);
}

#[test]
fn a_heal_that_overwrites_the_last_good_copy_is_found() {
    assert_found(Mistake::HealOverwritesGoodCopy, 2, LAST_COPY_IS_DESTROYED);
}

#[test]
fn an_fsync_that_syncs_nothing_is_found() {
    assert_found(Mistake::SkipsSync, 131, "synced data is lost");
}

#[test]
fn a_write_that_recalls_no_lease_is_found() {
    assert_found(Mistake::WriteRecallsNothing, 0, "the coherent mount is stale");
    assert_found(Mistake::WriteRecallsNothing, 3, "the loose mount is stale");
}

#[test]
fn a_backup_that_serves_any_version_is_found() {
    assert_found(Mistake::BackupServesAnyVersion, 5, "Overwritten in");
}

#[test]
fn a_transaction_that_recalls_no_lease_is_found() {
    assert_found(Mistake::PrepareRecallsNothing, 0, "mount is stale");
}

#[test]
fn a_set_that_resumes_during_the_cut_of_a_snapshot_is_found() {
    assert_found(Mistake::ResumesEarly, 12, "which are no prefix");
}

#[test]
fn a_listing_that_omits_unreadable_names_is_found() {
    let run_with_bug = |scenario| Mistake::ListingOmitsUnreadable.during(|| run(scenario));
    assert_shown(Scenario::bad_metadata, 4, 0..SEARCHED_SEEDS, run_with_bug, NAME_IS_MISSING);
}

#[test]
fn mistakes_in_coding_are_found_by_random_histories_too() {
    for (mistake, known, symptom) in [
        (Mistake::MapsChangedSegment, 9, WRONG_DATA),
        (Mistake::IgnoresOvertakingPunch, 301, WRONG_DATA),
        (Mistake::CodingChangesTimes, 0, IDLE_FILE_CHANGES),
    ] {
        assert_shown(Scenario::coded, known, 0..SEARCHED_SEEDS, |it| mistake.during(|| run(it)), symptom);
    }
}
