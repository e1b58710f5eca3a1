//! `brickctl status`: the verdict, the capacity, the jobs and the backlog.

use crate::watched::{WITHIN, Watched};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, brick_on};
use brickfs_tests::run::program;
use serde_json::Value;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

/// Waits for this first line with only one problem, and returns the same status as JSON.
fn wait_for(nodes: &Nodes, first_line: &str) -> anyhow::Result<Value> {
    let (count, code) = if first_line.starts_with("HEALTHY") { (0, 0) } else { (1, 3) };
    eventually_ok(first_line, WITHIN, || {
        let (ran, status) = (nodes.brickctl(1, &["status", "--check"])?, nodes.json(1, &["status"])?);
        ensure!(ran.stdout.starts_with(first_line) && ran.code == Some(code), "{ran:?}");
        ensure!(ran.stdout.matches("Problem: ").count() == count && status["problems_count"] == count, "{ran:?}");
        ensure!(first_line.to_lowercase().starts_with(status["state"].as_str().context("no state")?), "{status:#}");
        Ok(status)
    })
}

#[test]
fn the_first_line_tells_an_outage_from_a_stopped_node_and_from_a_heal() {
    case(MOUNT, |case| {
        let mut watched = Watched::start_in(case.in_memory()?, 3)?;
        let mount = watched.volume.mount(1, "mount")?;
        let status = wait_for(&watched.volume.nodes, "HEALTHY")?;
        let df = rustix::fs::statvfs(mount.path())?;
        let total_bytes = status["volumes"][0]["capacity"]["total_bytes"].as_u64().context("no capacity")?;
        ensure!(total_bytes / df.f_frsize == df.f_blocks && status["volumes"][0]["mounts"] == 1, "{status:#}");

        watched.volume.nodes.stop(3)?;
        // 4,000 KiB in small files, of which some are written twice, beside a deleted file and a hole.
        (0..1_200).try_for_each(|n| fs::write(mount.path().join(format!("file-{}", n % 1_000)), [n as u8; 4_096]))?;
        fs::write(mount.path().join("deleted"), vec![1; 8 << 20])?;
        fs::remove_file(mount.path().join("deleted"))?;
        fs::File::create(mount.path().join("hole"))?.set_len(1 << 30)?;
        let status = wait_for(&watched.volume.nodes, "DEGRADED: This needs a person. Programs can read and write.")?;
        ensure!(status["nodes_up"] == 2 && status["problems"][0]["volumes"][0] == VOLUME, "{status:#}");
        eventually_ok("the backlog is close to the data", WITHIN, || {
            let heal = watched.volume.nodes.json(1, &["volume", "heal", VOLUME])?;
            let bytes = heal["sets"][0]["members"][2]["left"]["bytes"].as_u64().context("no backlog")?;
            ensure!((3_500..=4_500).contains(&(bytes >> 10)), "{heal:#}");
            Ok(())
        })?;
        let first_line = |nodes: &Nodes| {
            let text = nodes.brickctl(1, &["volume", "status", VOLUME])?.ok()?;
            text.lines().next().map(str::to_owned).context("no output")
        };
        ensure!(first_line(&watched.volume.nodes)?.ends_with("not healthy (degraded)"));

        let nodes = &mut watched.volume.nodes;
        nodes.brickctl(1, &["volume", "set", VOLUME, "job-budget", "1%"])?.ok()?;
        nodes.stop(2)?;
        wait_for(
            nodes,
            &format!("UNAVAILABLE: This needs a person. Programs block or get errors on volume {VOLUME}."),
        )?;
        ensure!(first_line(nodes)?.ends_with("not healthy (unavailable)"));

        (2..=3).try_for_each(|node| nodes.start(node))?;
        wait_for(nodes, "DEGRADED: BrickFS is repairing this by itself.")?;
        eventually_ok("the heal shows its progress", WITHIN, || {
            let text = nodes.brickctl(1, &["status"])?.ok()?;
            let heal = text.lines().find(|line| line.starts_with("heal ") && line.contains("node-3:"));
            ensure!(heal.is_some_and(|line| line.contains("%, ") && line.ends_with(" left")), "{text}");
            Ok(())
        })?;
        nodes.brickctl(1, &["volume", "reset", VOLUME, "job-budget"])?.ok()?;
        wait_for(nodes, "HEALTHY")?;
        mount.unmount()
    });
}

#[test]
fn a_stopped_node_leaves_the_volumes_of_other_nodes_healthy() {
    case(MOUNT, |case| {
        let mut watched = Watched::start(case)?;
        watched.volume.nodes.stop(3)?;
        eventually_ok("the volume is healthy", WITHIN, || {
            let status =
                wait_for(&watched.volume.nodes, "DEGRADED: This needs a person. Programs can read and write.")?;
            ensure!(status["volumes"][0]["state"] == "healthy", "{status:#}");
            Ok(())
        })
    });
}

#[test]
fn the_new_brick_of_a_replacement_has_a_backlog() {
    case(MOUNT, |case| {
        let mut watched = Watched::start(case)?;
        let (volume, nodes) = (&watched.volume, &watched.volume.nodes);
        let mount = volume.mount(1, "mount")?;
        (0..1_000).try_for_each(|n| fs::write(mount.path().join(format!("file-{n}")), [n as u8; 4_096]))?;
        mount.unmount()?;
        nodes.brickctl(1, &["volume", "set", VOLUME, "job-budget", "1%"])?.ok()?;
        let (old, new) = (brick_on(2, &volume.members(0)[1].1), brick_on(3, &volume.dir.join("new")));
        let replace = ["volume", "replace-brick", VOLUME, &old, &new, "--force", "--no-compare", "--no-wait"];
        nodes.brickctl(1, &replace)?.ok()?;
        wait_for(nodes, "DEGRADED: BrickFS is repairing this by itself.")?;
        eventually_ok("the heal shows its backlog", WITHIN, || {
            let jobs = nodes.json(1, &["status"])?["jobs"].take();
            let heal = jobs.as_array().into_iter().flatten().find(|job| job["kind"] == "heal" && job["brick"] == new);
            let bytes = heal.and_then(|job| job["bytes_left"].as_u64());
            ensure!(bytes.is_some_and(|bytes| (2_000..=6_000).contains(&(bytes >> 10))), "{jobs:#}");
            Ok(())
        })?;
        // The change index says nothing about what a new brick lacks.
        watched.volume.nodes.kill(3)?;
        eventually_ok("no backlog is made up", WITHIN, || {
            let metrics = watched.get(1, "/metrics")?;
            ensure!(!metrics.contains("brickfs_heal_backlog_bytes{"), "{metrics}");
            Ok(())
        })
    });
}

#[test]
fn a_watch_says_when_its_node_dies_and_continues_when_it_returns() {
    case(MOUNT, |case| {
        let mut nodes = Nodes::cluster(&case.in_memory()?, 1)?;
        let mut command = Command::new("timeout");
        command.arg("120").arg(program("brickctl")?).args(["status", "--watch", "-o", "json", "--socket"]);
        let mut watch = command.arg(nodes.socket(1)).stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(watch.stdout.take().context("no pipe")?).lines();
        let mut wait_for = |key: &str, is_wanted: fn(&Value) -> bool| loop {
            let report: Value = serde_json::from_str(&lines.next().context("the watch has ended")??)?;
            if is_wanted(&report[key]) {
                break anyhow::Ok(report);
            }
        };
        wait_for("state", |state| state == "healthy")?;
        nodes.kill(1)?;
        ensure!(wait_for("error", Value::is_string)?["state"] == "unknown");
        nodes.brickctl(1, &["status", "--check"])?.refused(1)?;
        nodes.start(1)?;
        wait_for("state", |state| state == "healthy")?;
        drop(lines);
        ensure!(watch.wait()?.success());
        Ok(())
    });
}
