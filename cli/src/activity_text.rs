//! Mounts, locks, brick profiles and busy files as tables for people.

use crate::output::{size, table};
use brickfs_common::activity::operations::OperationStats;
use brickfs_common::activity::{BrickProfile, BusyFile, LockReport, MountReport, MountVersion, Traffic};
use brickfs_common::ids::{BrickId, ClientId, Gfid, SetId};
use brickfs_common::writeback::Failures;
use serde::Serialize;

/// A brick as `volume profile` shows it.
#[derive(Serialize)]
pub struct Profile {
    brick: BrickId,
    set: SetId,
    node: String,
    path: String,
    /// The time that the figures cover.
    interval_ms: u64,
    operations: Vec<Operation>,
}

#[derive(Serialize)]
struct Operation {
    operation: String,
    count: u64,
    errors: u64,
    bytes: u64,
    mean_us: u64,
    p50_us: u64,
    p90_us: u64,
    p99_us: u64,
}

impl Profile {
    /// What a brick has served since its earlier reading, or in total if its counters were reset or never read.
    pub fn of(now: &BrickProfile, earlier: &[BrickProfile]) -> Profile {
        let earlier = earlier.iter().find(|earlier| earlier.brick == now.brick && earlier.counted_ms <= now.counted_ms);
        let describe = |(name, stats): (&String, &OperationStats)| {
            let before = earlier.and_then(|earlier| earlier.operations.get(name));
            let stats = before.map_or_else(|| stats.clone(), |before| stats.since(before));
            Some(Operation {
                mean_us: stats.total_us.checked_div(stats.count())?,
                operation: name.clone(),
                count: stats.count(),
                errors: stats.errors,
                bytes: stats.read_bytes + stats.written_bytes,
                p50_us: stats.percentile_us(50),
                p90_us: stats.percentile_us(90),
                p99_us: stats.percentile_us(99),
            })
        };
        Profile {
            brick: now.brick,
            set: now.set,
            node: now.node.clone(),
            path: now.path.clone(),
            interval_ms: now.counted_ms - earlier.map_or(0, |earlier| earlier.counted_ms),
            operations: now.operations.iter().filter_map(describe).collect(),
        }
    }
}

/// The first digits of a mount's ID, which `volume evict` accepts.
pub fn short_id(id: ClientId) -> String {
    id.hex()[..8].to_owned()
}

fn listing(heading: &[&str], rows: impl Iterator<Item = Vec<String>>, if_empty: &str) -> String {
    let rows: Vec<Vec<String>> =
        std::iter::once(heading.iter().map(|&word| word.to_owned()).collect()).chain(rows).collect();
    if rows.len() == 1 { format!("{if_empty}\n") } else { table(&rows) }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// File names are users' text: control characters in them must not reach the terminal.
fn file_name(path: Option<&str>, gfid: Gfid) -> String {
    let shown = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.to_string() };
    path.map_or_else(|| format!("<gfid:{gfid}>"), |path| path.chars().map(shown).collect())
}

fn traffic(traffic: Traffic) -> Vec<String> {
    vec![traffic.operations.to_string(), size(traffic.read_bytes), size(traffic.written_bytes)]
}

fn latency(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} us"),
        1_000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

/// `volume clients`
pub fn describe_mounts(mounts: &[MountReport]) -> String {
    let heading = [
        "MOUNT",
        "HOST",
        "PID",
        "ADDRESS",
        "CERTIFICATE",
        "VERSION",
        "OPEN",
        "OPS",
        "READ",
        "WRITTEN",
        "LEASES",
        "RECALLS",
        "LATE",
        "",
    ];
    let row = |mount: &MountReport| {
        let mut row = vec![
            short_id(mount.id),
            or_dash(mount.origin.host.as_ref()),
            or_dash(mount.origin.pid),
            mount.address.as_deref().unwrap_or("local").to_owned(),
            or_dash(mount.certificate.as_ref()),
            or_dash(mount.origin.version.as_ref()),
            mount.open_files.to_string(),
        ];
        row.extend(traffic(mount.total));
        row.extend([mount.leases.held, mount.leases.recalled, mount.leases.timed_out].map(|count| count.to_string()));
        row.extend(mount.nodes.is_empty().then(|| "disconnected".to_owned()));
        row
    };
    let failure = |mount: &MountReport| {
        let Failures { count, first } = mount.writeback_failures.as_ref().filter(|failures| failures.count > 0)?;
        let id = short_id(mount.id);
        Some(format!("Mount {id} has lost {count} queued change(s), and is synchronous now. The first: {first}\n"))
    };
    listing(&heading, mounts.iter().map(row), "There are no mounts.")
        + &String::from_iter(mounts.iter().filter_map(failure))
}

/// `volume locks`
pub fn describe_locks(locks: &[LockReport], mounts: &[MountReport]) -> String {
    let row = |lock: &LockReport| {
        let mount = mounts.iter().find(|mount| mount.id == lock.mount);
        vec![
            if lock.waiting { "waiting" } else { "held" }.to_owned(),
            if lock.exclusive { "write" } else { "read" }.to_owned(),
            format!("{}-{}", lock.start, lock.end.map_or_else(|| "EOF".to_owned(), |end| end.to_string())),
            short_id(lock.mount),
            or_dash(mount.and_then(|mount| mount.origin.host.as_ref())),
            lock.pid.to_string(),
            file_name(lock.path.as_deref(), lock.gfid),
        ]
    };
    listing(&["STATE", "TYPE", "BYTES", "MOUNT", "HOST", "PID", "PATH"], locks.iter().map(row), "There are no locks.")
}

/// `volume top`
pub fn describe_top(mounts: &[MountReport], files: &[BusyFile]) -> String {
    let mount = |mount: &MountReport| {
        let who = vec![short_id(mount.id), or_dash(mount.origin.host.as_ref()), or_dash(mount.certificate.as_ref())];
        [traffic(mount.per_second), who].concat()
    };
    let file = |file: &BusyFile| [traffic(file.per_second), vec![file_name(file.path.as_deref(), file.gfid)]].concat();
    let heading = ["OPS/S", "READ/S", "WRITTEN/S", "MOUNT", "HOST", "CERTIFICATE"];
    let mounts = listing(&heading, mounts.iter().map(mount), "No mount is busy.");
    format!(
        "{mounts}\n{}",
        listing(&["OPS/S", "READ/S", "WRITTEN/S", "PATH"], files.iter().map(file), "No file is busy.")
    )
}

/// `volume profile`
pub fn describe_profiles(profiles: &[Profile]) -> String {
    let row = |it: &Operation| {
        let counts = [
            it.operation.clone(),
            it.count.to_string(),
            it.errors.to_string(),
            or_dash((it.bytes > 0).then(|| size(it.bytes))),
        ];
        [counts, [it.mean_us, it.p50_us, it.p90_us, it.p99_us].map(latency)].concat()
    };
    let describe = |Profile { node, path, set, interval_ms, operations, .. }: &Profile| {
        let heading = ["OPERATION", "COUNT", "ERRORS", "BYTES", "MEAN", "P50", "P90", "P99"];
        let rows =
            listing(&heading, operations.iter().map(row), "No requests. Mounts send them only to a set's primary.");
        format!("Brick {node}:{path} (set {set}), last {:.0} s\n{rows}", *interval_ms as f64 / 1e3)
    };
    profiles.iter().map(describe).collect::<Vec<_>>().join("\n")
}

/// The line of `cluster status` on mounts; nothing without mounts.
pub fn describe_mount_versions(versions: &[MountVersion]) -> String {
    let describe = |MountVersion { version, protocol, mounts }: &MountVersion| {
        let release =
            version.as_ref().map_or_else(|| "an older release".to_owned(), |version| format!("version {version}"));
        format!("{mounts} of {release} (protocol {protocol})")
    };
    let all: Vec<String> = versions.iter().map(describe).collect();
    if all.is_empty() { String::new() } else { format!("Mounts: {}\n", all.join(", ")) }
}
