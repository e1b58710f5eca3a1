//! The status commands, the doctor, the page, the metrics and the alerts agree on what is wrong.

use crate::watched::{WITHIN, Watched};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::{project_dir, run, shell};
use brickfs_tests::scrub::Scrub;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;

/// The node that is asked. In most tests it has no brick.
const ASKED: usize = 3;

fn needs() -> Vec<Need> {
    [LOOP_MOUNT, &[Need::Program("promtool")]].concat()
}

/// Waits until every surface reports this problem of a volume. Only `VOLUME` has replicas.
fn all_report(watched: &Watched, volume: &str, cause: &str, impact: &str) -> anyhow::Result<()> {
    let nodes = &watched.volume.nodes;
    let metrics = eventually_ok(&format!("{volume} is {impact} because of {cause}"), WITHIN, || {
        let status = nodes.json(ASKED, &["volume", "status", volume])?;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        let problem = problems.find(|it| it["cause"] == cause && it["impact"] == impact);
        let message = problem.and_then(|it| it["message"].as_str()).with_context(|| format!("{status:#}"))?;
        let state = nodes.state_dir(ASKED).display().to_string();
        let commands = [
            (&["volume", "status", volume, "--check"][..], 3),
            (&["cluster", "status", "--check"], 3),
            (&["volume", "heal", volume], 0),
        ];
        for (args, code) in commands.into_iter().filter(|(args, _)| volume == VOLUME || args[1] != "heal") {
            let ran = nodes.brickctl(ASKED, args)?;
            ensure!(
                ran.code == Some(code) && ran.stdout.contains("not healthy (") && ran.stdout.contains(message),
                "{ran:?}"
            );
        }
        // These report a node in place of its bricks.
        let message = if cause == "node-unreachable" { "is degraded" } else { message };
        for args in [&["status", "--check"][..], &["doctor", "--state", &state]] {
            let ran = nodes.brickctl(ASKED, args)?;
            ensure!(ran.code == Some(3) && ran.stdout.contains(message) && ran.stdout.contains(volume), "{ran:?}");
        }
        let page = watched.get(ASKED, "/")?;
        let badge = if impact == "degraded" { "warn\">degraded" } else { "bad\">unavailable" };
        ensure!(page.contains(&format!("Volume {volume} <span class=\"badge {badge}")), "{page}");
        ensure!(page.contains(&format!(">{cause}</span> ")), "{page}");
        let metrics = watched.get(ASKED, "/metrics")?;
        let sample = format!("brickfs_problems{{volume=\"{volume}\",cause=\"{cause}\",impact=\"{impact}\"}}");
        ensure!(metrics.contains(&sample) && metrics.contains("brickfs_cluster_healthy 0"), "{metrics}");
        // The failover from a dead disk makes a set unavailable for a moment.
        let mut own = metrics.lines().filter(|it| it.starts_with(&format!("brickfs_problems{{volume=\"{volume}\"")));
        ensure!(impact != "degraded" || own.all(|it| !it.contains("impact=\"unavailable\"")), "{metrics}");
        Ok(metrics)
    })?;
    let alerts = format!("alertname=~\"BrickfsVolume.*\",volume=\"{volume}\"");
    must_fire(watched, &metrics, &alerts, if impact == "degraded" { 1 } else { 2 })
}

fn all_report_healthy(watched: &Watched) -> anyhow::Result<()> {
    let metrics = eventually_ok("everything is healthy", WITHIN, || {
        for args in [&["volume", "status", VOLUME][..], &["cluster", "status"], &["volume", "heal", VOLUME]] {
            let report = watched.volume.nodes.json(ASKED, args)?;
            ensure!(report["healthy"] == true && report["problems"].is_null(), "{report:#}");
        }
        watched.volume.nodes.brickctl(ASKED, &["status", "--check"])?.ok()?;
        ensure!(watched.get(ASKED, "/")?.contains("BrickFS <span class=\"badge good\">healthy"));
        let metrics = watched.get(ASKED, "/metrics")?;
        ensure!(metrics.contains("brickfs_cluster_healthy 1"), "{metrics}");
        Ok(metrics)
    })?;
    must_fire(watched, &metrics, "alertname=~\"Brickfs(Volume|Cluster|Set).*\"", 0)
}

/// Checks how many of the shipped alerts with these labels fire if a scrape repeats for six minutes.
fn must_fire(watched: &Watched, metrics: &str, labels: &str, count: u32) -> anyhow::Result<()> {
    let samples = metrics.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '));
    let series: Vec<Value> =
        samples.map(|(name, value)| json!({"series": name, "values": format!("{value}+0x6")})).collect();
    let expr = format!("count(ALERTS{{alertstate=\"firing\",{labels}}}) or vector(0)");
    let query = json!({"expr": expr, "eval_time": "6m", "exp_samples": [{"labels": "{}", "value": count}]});
    let test = json!({"interval": "1m", "input_series": series, "promql_expr_test": [query]});
    let (rules, file) = (project_dir().join("deploy/prometheus/alerts.yml"), watched.volume.dir.join("alerts.json"));
    fs::write(&file, json!({"rule_files": [rules], "tests": [test]}).to_string())?;
    test_rules(&file)
}

fn test_rules(file: &Path) -> anyhow::Result<()> {
    run(Command::new("promtool").args(["test", "rules"]).arg(file))?.ok().map(drop)
}

#[test]
fn alerts_keep_their_timers_when_states_causes_and_primaries_change() {
    case(&[Need::Program("promtool")], |_| test_rules(&project_dir().join("tests/tests/monitoring/alert_timers.yml")));
}

#[test]
fn dead_read_only_and_unmounted_disks_of_idle_volumes_show_everywhere() {
    case(&needs(), |case| {
        let dir = case.in_memory()?;
        let (dead, read_only) =
            (LoopFs::make(&dir, "disk-1", Kind::Xfs, 300)?, LoopFs::make(&dir, "ro", Kind::Ext4, 64)?);
        let watched = Watched::start_in(dir.clone(), 2)?;
        let (nodes, unmounted) = (&watched.volume.nodes, dir.join("unmounted"));
        shell(r#"mkdir "$1" && mount -t tmpfs disk "$1""#, &[&unmounted])?.ok()?;
        nodes.make_volume_over(1, "dead", 1, &[dead.path().join("lone")])?;
        nodes.make_volume_over(1, "unmounted", 1, &[unmounted.join("lone")])?;
        let stripes = [brick_on(1, &dir.join("stripe")), brick_on(2, &read_only.path().join("stripe"))];
        nodes
            .brickctl(1, &["volume", "create", "striped", "--force", "--stripe", "2", &stripes[0], &stripes[1]])?
            .ok()?;
        nodes.brickctl(1, &["volume", "start", "striped"])?.ok()?;
        all_report_healthy(&watched)?;

        dead.lose_power()?;
        read_only.turn_read_only()?;
        shell(r#"umount -l "$1""#, &[&unmounted])?.ok()?;
        all_report(&watched, VOLUME, "disk-failed", "degraded")?;
        all_report(&watched, "dead", "disk-failed", "unavailable")?;
        all_report(&watched, "unmounted", "not-served", "unavailable")?;
        all_report(&watched, "striped", "disk-failed", "unavailable")?;
        must_fire(&watched, &watched.get(1, "/metrics")?, "alertname=\"BrickfsBrickOffline\"", 3)
    });
}

#[test]
fn a_lost_node_and_then_a_hang_and_a_failure_of_the_last_replica_show_everywhere() {
    case(&needs(), |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "disk-1", Kind::Ext4, 64)?;
        let mut watched = Watched::start_in(dir, 2)?;
        let mount = watched.volume.mount_with(ASKED, "mount", &["-o", "strict,timeout=300"])?;
        watched.volume.nodes.kill(2)?;
        fs::create_dir(mount.path().join("alone"))?;
        all_report(&watched, VOLUME, "node-unreachable", "degraded")?;

        let frozen = disk.freeze()?;
        let mut writer = Command::new("mkdir").arg(mount.path().join("late")).spawn()?;
        let reported = all_report(&watched, VOLUME, "disk-hangs", "unavailable");
        drop(frozen);
        ensure!(writer.wait()?.success());
        reported?;
        all_report(&watched, VOLUME, "node-unreachable", "degraded")?;

        disk.turn_read_only()?;
        ensure!(fs::create_dir(mount.path().join("refused")).is_err());
        // The refused change is enough, without a test write.
        let status = watched.volume.status(ASKED)?;
        ensure!(status["bricks"][0]["error"].as_str().is_some_and(|it| !it.contains("test write")), "{status:#}");
        all_report(&watched, VOLUME, "disk-failed", "unavailable")?;
        mount.unmount()
    });
}

#[test]
fn bad_sectors_and_an_emptied_brick_show_everywhere_without_replicas() {
    case(&needs(), |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "disk", Kind::Ext4, 64)?;
        let (watched, brick) = (Watched::start_in(dir.clone(), 2)?, disk.path().join("brick"));
        let nodes = &watched.volume.nodes;
        nodes.make_volume_over(1, "lone", 1, std::slice::from_ref(&brick))?;
        let mount = Mount::start(&nodes.socket(ASKED), "node-3:/lone", &dir.join("mount"), &["-o", "strict"])?;
        let scrub = Scrub::new(nodes.socket(ASKED), "lone");
        scrub.wait_covered()?;
        // The file is as large as what remains of the disk, so some of it lies beyond that.
        fs::write(mount.path().join("file"), vec![7; 32 << 20])?;
        scrub.volume("sync", &[])?.ok()?;
        shell(r#"dd if="$1" iflag=nocache count=0"#, &[&brick.join("file")])?.ok()?;
        disk.lose_end(32)?;
        ensure!(fs::read(mount.path().join("file")).is_err());
        all_report(&watched, "lone", "read-errors", "damaged")?;
        mount.unmount()?;

        nodes.make_volume_over(1, "emptied", 1, &[dir.join("emptied")])?;
        let mount = Mount::start(&nodes.socket(ASKED), "node-3:/emptied", &dir.join("other"), &[])?;
        fs::write(mount.path().join("file"), "x")?;
        mount.unmount()?;
        fs::remove_file(dir.join("emptied/file"))?;
        all_report(&watched, "emptied", "damaged", "damaged")
    });
}

#[test]
fn replicas_that_are_known_to_differ_show_everywhere_until_they_are_repaired() {
    case(&needs(), |case| {
        let mut watched = Watched::start(case)?;
        let mount = watched.volume.mount(ASKED, "mount")?;
        fs::write(mount.path().join("file"), "right")?;
        watched.volume.nodes.brickctl(1, &["volume", "sync", VOLUME])?.ok()?;
        mount.unmount()?;
        fs::write(watched.volume.members(0)[1].1.join("file"), "wrong")?;
        watched.volume.heal(1, "check", 3)?;
        all_report(&watched, VOLUME, "replicas-differ", "damaged")?;

        let nodes = &mut watched.volume.nodes;
        nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok()?;
        (1..=2).try_for_each(|node| {
            nodes.stop(node).and_then(|()| nodes.start(node)).and_then(|()| nodes.wait_healthy())
        })?;
        nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        all_report(&watched, VOLUME, "replicas-differ", "damaged")?;
        eventually_ok("the replicas are repaired", WITHIN, || watched.volume.heal(2, "full", 0))?;
        all_report_healthy(&watched)
    });
}

#[test]
fn a_set_without_any_disk_rests_and_resumes_when_the_disks_are_back() {
    case(&needs(), |case| {
        let watched = Watched::start_in(case.in_memory()?, 3)?;
        let (volume, nodes) = (&watched.volume, &watched.volume.nodes);
        let mount = volume.mount(ASKED, "before")?;
        fs::write(mount.path().join("file"), "kept")?;
        mount.unmount()?;
        nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok()?;
        nodes.wait_equal()?;
        volume.members(0).iter().try_for_each(|(_, brick)| fs::rename(brick, brick.with_extension("away")))?;
        ensure!(nodes.brickctl(1, &["volume", "start", VOLUME])?.code == Some(1));
        all_report(&watched, VOLUME, "not-served", "unavailable")?;
        // The leader plans five times a second. It needs a moment to learn about the disks.
        let is_at_rest = |seconds| {
            let (commands, set) = (nodes.commands(ASKED)?, volume.status(ASKED)?["sets"][0].take());
            ensure!(set["held"].as_array().map(Vec::len) == Some(2), "{set:#}");
            std::thread::sleep(std::time::Duration::from_secs(seconds));
            ensure!(nodes.commands(ASKED)? == commands, "the set keeps changing");
            Ok(())
        };
        eventually_ok("the set comes to rest", WITHIN, || is_at_rest(1))?;
        is_at_rest(3)?;
        let text = nodes.brickctl(ASKED, &["volume", "status", VOLUME])?.ok()?;
        ensure!(
            text.contains("mount or repair the disks")
                && !text.contains("accept-loss")
                && !text.contains("unreachable"),
            "{text}"
        );

        volume.members(0).iter().try_for_each(|(_, brick)| fs::rename(brick.with_extension("away"), brick))?;
        all_report_healthy(&watched)?;
        let mount = volume.mount(ASKED, "after")?;
        ensure!(fs::read(mount.path().join("file"))? == b"kept");
        fs::write(mount.path().join("new"), "accepted")?;
        mount.unmount()
    });
}
