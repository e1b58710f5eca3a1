//! Reads the options of a volume as typed values.

use super::{
    CACHE_LEASES, CHANGE_INDEX_MIB, CHECKSUMS, JOB_BUDGET, LEASE, LEASE_RANGE_MS, MIN_FREE_DISK, READ_CHECK,
    READ_WITHOUT_LEASE, REBALANCE_THROTTLE, REPLICA_READS, RESERVE_MAX_PERCENT, SCRUB_INTERVAL, SCRUB_THROTTLE,
    SPARE_AFTER, option_value, parse_interval_ms, parse_number, parse_percent,
};
use crate::membership::lease::LEASE_MS;
use std::collections::BTreeMap;

/// When reading a file changes its access time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Atime {
    /// When it is older than the last change, or than a day.
    Relatime,
    /// Never.
    Noatime,
    /// At every read.
    Strict,
}

/// What is compared with the other copies of a file before a program reads it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadCheck {
    /// Nothing.
    Off,
    /// Size, modification time and effect number, when a file is opened that nobody has open.
    Open,
    /// The data of each read as well.
    Full,
}

/// Whether the volume refuses changes.
pub fn is_read_only(options: &BTreeMap<String, String>) -> bool {
    options.get("read-only").is_some_and(|value| value == "on")
}

/// When reads change access times.
pub fn atime_of(options: &BTreeMap<String, String>) -> Atime {
    match options.get("atime").map(String::as_str) {
        Some("noatime") => Atime::Noatime,
        Some("strict") => Atime::Strict,
        _ => Atime::Relatime,
    }
}

/// What is compared before it is read.
pub fn read_check_of(options: &BTreeMap<String, String>) -> ReadCheck {
    match options.get(READ_CHECK).map(String::as_str) {
        Some("open") => ReadCheck::Open,
        Some("full") => ReadCheck::Full,
        _ => ReadCheck::Off,
    }
}

/// Whether copies may be read while the only voter is lost. Not where they are to be compared first: the other one is away.
pub fn reads_without_lease(options: &BTreeMap<String, String>) -> bool {
    options.get(READ_WITHOUT_LEASE).is_none_or(|value| value == "on") && read_check_of(options) == ReadCheck::Off
}

/// The share of a brick's file system, in percent, that new data must leave free.
pub fn reserve_percent(options: &BTreeMap<String, String>) -> u8 {
    options.get("reserve").and_then(|value| parse_percent(value, RESERVE_MAX_PERCENT)).unwrap_or(1)
}

/// The share of free space, in percent, below which a replica set takes no new files.
pub fn min_free_percent(options: &BTreeMap<String, String>) -> u8 {
    options.get(MIN_FREE_DISK).and_then(|value| parse_percent(value, 100)).unwrap_or(10)
}

/// The share of a brick's time, in percent, that its background jobs may take.
pub fn job_budget_percent(options: &BTreeMap<String, String>) -> u8 {
    options.get(JOB_BUDGET).and_then(|value| parse_percent(value, 100)).unwrap_or(100).max(1)
}

/// The memory of a brick's change index, unless it is `auto`.
pub fn change_index_bytes(options: &BTreeMap<String, String>) -> Option<usize> {
    options.get(CHANGE_INDEX_MIB)?.parse::<u16>().ok().map(|mib| usize::from(mib) << 20)
}

/// How many times as long as it has worked a rebalance rests.
pub fn rebalance_rest_factor(options: &BTreeMap<String, String>) -> u32 {
    rest_factor(options.get(REBALANCE_THROTTLE))
}

/// How many times as long as it has worked a scrub rests.
pub fn scrub_rest_factor(options: &BTreeMap<String, String>) -> u32 {
    rest_factor(options.get(SCRUB_THROTTLE))
}

fn rest_factor(throttle: Option<&String>) -> u32 {
    match throttle.map(String::as_str) {
        Some("lazy") => 9,
        Some("aggressive") => 0,
        _ => 2,
    }
}

/// The time between two scrubs, or `None` if they only start on request.
pub fn scrub_interval_ms(options: &BTreeMap<String, String>) -> Option<u64> {
    parse_interval_ms(option_value(options, SCRUB_INTERVAL).ok()?)
}

/// How long a replica may be down, or `None` if the volume uses no spares.
pub fn spare_after_ms(options: &BTreeMap<String, String>) -> Option<u64> {
    parse_interval_ms(option_value(options, SPARE_AFTER).ok()?)
}

/// Whether the bricks keep checksums and verify reads. This implies cluster version 7.
pub fn has_checksums(options: &BTreeMap<String, String>) -> bool {
    options.get(CHECKSUMS).is_some_and(|value| value == "on")
}

/// Whether the volume allows cache leases. This says nothing about the cluster version.
pub fn has_cache_leases(options: &BTreeMap<String, String>) -> bool {
    options.get(CACHE_LEASES).is_none_or(|value| value == "on")
}

/// Whether backups serve reads. Without checksums, damage on any one replica would reach programs.
pub fn has_replica_reads(options: &BTreeMap<String, String>) -> bool {
    has_checksums(options) && options.get(REPLICA_READS).is_none_or(|value| value == "on")
}

/// The least size of in_sync that a value of `min-in-sync` asks for; none for what is usual.
pub fn parse_min_in_sync(value: &str) -> Option<u16> {
    parse_number(value).and_then(|count| u16::try_from(count).ok())
}

/// How long a lease is, in milliseconds.
pub fn lease_ms(options: &BTreeMap<String, String>) -> u64 {
    let given = options.get(LEASE).and_then(|value| parse_number(value.strip_suffix("ms").unwrap_or(value)));
    given.filter(|ms| LEASE_RANGE_MS.contains(ms)).unwrap_or(LEASE_MS)
}
