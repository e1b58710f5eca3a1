//! The metrics, and the alert rules and dashboard that use them.

use crate::watched::{WITHIN, Watched};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::{project_dir, run, shell};
use brickfs_tests::scrub::{Scrub, flip};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

const PROMTOOL: &[Need] = &[Need::Root, Need::Fuse, Need::Program("promtool")];

/// The sum of a metric's samples that have a label; none without such a sample.
fn sum(text: &str, name: &str, label: &str) -> Option<f64> {
    let samples = text.lines().filter(|line| line.starts_with(&format!("{name}{{")) && line.contains(label));
    samples.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).reduce(|a, b| a + b)
}

fn wait_for(
    watched: &Watched,
    node: usize,
    (name, label): (&str, &str),
    holds: impl Fn(Option<f64>) -> bool,
) -> anyhow::Result<()> {
    eventually_ok(name, WITHIN, || {
        let value = sum(&watched.get(node, "/metrics")?, name, label);
        ensure!(holds(value), "it is {value:?}");
        Ok(())
    })
}

/// Sets quotas, two of them under the same path, and a schedule, which takes its first snapshot at once.
fn check_quota_and_schedule(watched: &Watched, mount: &Path) -> anyhow::Result<()> {
    let nodes = &watched.volume.nodes;
    nodes.brickctl(1, &["volume", "quota", VOLUME, "set", "/", "--inodes", "50"])?.ok()?;
    wait_for(watched, 1, ("brickfs_quota_used_inodes", "path=\"/\""), |inodes| inodes == Some(40.0))?;
    nodes.brickctl(2, &["snapshot", "schedule", VOLUME, "--hourly", "2", "--copy"])?.ok()?;
    wait_for(watched, 1, ("brickfs_snapshot_age_seconds", VOLUME), |age| age.is_some_and(|age| age < 60.0))?;
    shell(r#"mkdir "$1/a""#, &[&mount])?.ok()?;
    let set_inner = || nodes.brickctl(1, &["volume", "quota", VOLUME, "set", "/a", "--inodes", "7"])?.ok();
    set_inner()
        .and_then(|_| shell(r#"mv "$1/a" "$1/b" && mkdir "$1/a""#, &[&mount])?.ok())
        .and_then(|_| set_inner())?;
    wait_for(watched, 1, ("brickfs_quota_limit_inodes", "path=\"/a"), |sum| sum == Some(14.0))?;
    eventually_ok("the page shows both", WITHIN, || {
        let page = watched.get(3, "/")?;
        ensure!(page.contains("84% full") && page.contains("The newest is 0 h "), "{page}");
        Ok(())
    })
}

#[test]
fn metrics_follow_a_replica_that_drops_out_and_heals() {
    case(MOUNT, |case| {
        let mut watched = Watched::start(case)?;
        let mount = watched.volume.mount(3, "mount")?;
        let in_sync = ("brickfs_set_in_sync_replicas", "set=\"0\"");
        wait_for(&watched, 3, in_sync, |count| count == Some(2.0))?;
        let backup = watched.volume.members(0)[1].1.display().to_string();
        watched.volume.nodes.kill(2)?;
        wait_for(&watched, 3, in_sync, |count| count == Some(1.0))?;
        wait_for(&watched, 3, ("brickfs_set_state", "state=\"degraded\""), |is| is == Some(1.0))?;

        fs::write(mount.path().join("missed"), vec![7; 3 << 20])?;
        let backlog = ("brickfs_heal_backlog_bytes", backup.as_str());
        wait_for(&watched, 1, backlog, |bytes| bytes >= Some(f64::from(3 << 20)))?;
        let text = watched.get(1, "/metrics")?;
        ensure!(sum(&text, "brickfs_brick_written_bytes_total", "") >= Some(f64::from(3 << 20)), "{text}");
        let writes = sum(&text, "brickfs_brick_operations_total", "operation=\"write\"");
        let timed = sum(&text, "brickfs_brick_operation_duration_seconds_bucket", "le=\"+Inf\"");
        ensure!(writes > Some(0.0) && timed == sum(&text, "brickfs_brick_operations_total", ""), "{text}");

        watched.volume.nodes.start(2)?;
        wait_for(&watched, 3, in_sync, |count| count == Some(2.0))?;
        wait_for(&watched, 1, backlog, |bytes| bytes.is_none())?;
        mount.unmount()
    });
}

#[test]
fn the_metrics_and_the_page_show_damage_repairs_and_the_last_scrub() {
    case(MOUNT, |case| {
        let watched = Watched::start(case)?;
        let (mount, scrub) = (watched.volume.mount(3, "mount")?, Scrub::new(watched.volume.nodes.socket(3), VOLUME));
        fs::write(mount.path().join("file"), vec![7; 1 << 16])?;
        scrub.volume("sync", &[])?.ok()?;
        for (replica, offset) in [(0, 0), (1, 0), (1, 20_000), (1, 40_000)] {
            flip(&watched.volume.members(0)[replica].1.join("file"), offset)?;
        }
        scrub.pass()?;
        wait_for(&watched, 2, ("brickfs_brick_repaired_bytes_total", ""), |bytes| bytes == Some(8192.0))?;
        wait_for(&watched, 2, ("brickfs_brick_corrupt_bytes", ""), |bytes| bytes == Some(4096.0))?;
        wait_for(&watched, 3, ("brickfs_problems", "corrupt-data"), |count| count == Some(1.0))?;
        eventually_ok("the page shows them", WITHIN, || {
            let (page, texts) = (watched.get(3, "/")?, ["4.0 KiB damaged", "8.0 KiB repaired", " min ago"]);
            ensure!(texts.iter().all(|text| page.contains(text)), "{page}");
            Ok(())
        })?;
        fs::remove_file(mount.path().join("file"))?;
        wait_for(&watched, 3, ("brickfs_volume_healthy", ""), |is| is == Some(1.0))?;
        mount.unmount()
    });
}

#[test]
fn metrics_and_volume_clients_count_leases_and_recalls() {
    case(MOUNT, |case| {
        let watched = Watched::start(case)?;
        let writer = watched.volume.mount(3, "writer")?;
        fs::write(writer.path().join("file"), "old")?;
        let reader = watched.volume.mount(3, "reader")?;
        fs::metadata(reader.path().join("file"))?;
        fs::write(writer.path().join("file"), "new")?;

        let text = watched.get(1, "/metrics")?;
        let [held, granted, recalled] = ["", "_granted_total", "_recalled_total"]
            .map(|suffix| sum(&text, &format!("brickfs_cache_leases{suffix}"), ""));
        ensure!(held > Some(0.0) && granted > held && recalled > Some(0.0), "{text}");
        let table = watched.volume.nodes.brickctl(2, &["volume", "clients", VOLUME])?.ok()?;
        let pid = reader.process()?.pid().to_string();
        let row = table.lines().find(|row| row.split_whitespace().nth(2) == Some(&pid)).context("no row")?;
        // The reader keeps its lease on the root.
        ensure!(row.split_whitespace().rev().take(3).eq(["0", "1", "1"]), "{table}");
        Ok(())
    });
}

/// The words that begin with `brickfs_`.
fn metrics_in(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_ascii_lowercase() && c != '_').filter(|word| word.starts_with("brickfs_")).collect()
}

/// The dashboard's queries as recording rules, so that promtool parses them. JSON is valid YAML.
fn queries_as_rules(dashboard: &str) -> anyhow::Result<String> {
    let dashboard: Value = serde_json::from_str(&dashboard.replace("$__rate_interval", "1m"))?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let rules: Vec<Value> = targets
        .enumerate()
        .map(|(n, target)| json!({ "record": format!("query{n}"), "expr": target["expr"] }))
        .collect();
    ensure!(rules.len() >= panels.len(), "a panel has no query");
    Ok(json!({ "groups": [{ "name": "dashboard", "rules": rules }] }).to_string())
}

fn check_rules(file: &Path) -> anyhow::Result<()> {
    run(Command::new("promtool").args(["check", "rules"]).arg(file))?.ok().map(drop)
}

#[test]
fn promtool_accepts_the_metrics_and_the_rules_and_dashboard_use_only_those() {
    case(PROMTOOL, |case| {
        let mut watched = Watched::start(case)?;
        let dir = watched.volume.dir.clone();
        let mount = watched.volume.mount(3, "mount")?;
        (0..40).try_for_each(|n| fs::write(mount.path().join(format!("file-{n}")), "data"))?;
        watched.grow()?;
        wait_for(&watched, 1, ("brickfs_rebalance_moved_files", ""), |files| files > Some(0.0))?;
        check_quota_and_schedule(&watched, mount.path())?;
        watched.volume.nodes.make_volume_over(1, "copy", 1, &[dir.join("copy")])?;
        let state = dir.join("mirror").display().to_string();
        watched
            .volume
            .nodes
            .brickctl(1, &["mirror", "run", VOLUME, "localhost:/copy", "--copy", "--state-dir", &state])?
            .ok()?;
        for volume in [VOLUME, "copy"] {
            let labels = format!("volume=\"{volume}\"");
            wait_for(&watched, 1, ("brickfs_mirror_age_seconds", &labels), |age| age.is_some_and(|age| age < 120.0))?;
        }
        let bundle = dir.join("web.bundle").display().to_string();
        watched.volume.nodes.brickctl(1, &["client", "add", "web", "--out", &bundle])?.ok()?;
        watched.volume.nodes.kill(2)?;
        (0..40).try_for_each(|n| fs::write(mount.path().join(format!("file-{n}")), "changed"))?;
        wait_for(&watched, 1, ("brickfs_heal_backlog_items", ""), |items| items > Some(0.0))?;

        let text = watched.get(1, "/metrics")?;
        fs::write(dir.join("metrics"), &text)?;
        shell("promtool check metrics < \"$1\"", &[&dir.join("metrics")])?.ok()?;
        let alerts = project_dir().join("deploy/prometheus/alerts.yml");
        check_rules(&alerts)?;
        let dashboard = fs::read_to_string(project_dir().join("deploy/grafana/brickfs.json"))?;
        fs::write(dir.join("queries.yml"), queries_as_rules(&dashboard)?)?;
        check_rules(&dir.join("queries.yml"))?;

        let served: BTreeSet<&str> = text.lines().filter(|line| !line.starts_with('#')).flat_map(metrics_in).collect();
        let manual = fs::read_to_string(project_dir().join("docs/scripting.md"))?;
        for user in [&dashboard, &fs::read_to_string(&alerts)?] {
            let used = metrics_in(user);
            ensure!(used.len() > 10 && used.is_subset(&served), "not served: {:?}", used.difference(&served));
        }
        let families = text.lines().filter(|line| line.starts_with("# TYPE")).flat_map(metrics_in);
        let undocumented: Vec<&str> = families.filter(|name| !metrics_in(&manual).contains(name)).collect();
        ensure!(undocumented.is_empty(), "not in the manual: {undocumented:?}");
        mount.unmount()
    });
}
