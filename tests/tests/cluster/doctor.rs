//! `brickctl doctor` finds real faults, on a node, on a node whose `brickd` is down, and on a client.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use brickfs_tests::nodes::{Nodes, Place, brick_on, free_port};
use brickfs_tests::run::{Ran, program, run, shell};
use brickfs_tests::site::{Site, VOLUME, WITHIN};
use serde_json::Value;
use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

const NEEDS: &[Need] =
    &[Need::Root, Need::Fuse, Need::Program("unshare"), Need::Program("faketime"), Need::Program("setarch")];

/// Runs the doctor behind `wrapper`, hidden from any BrickFS that is installed on the test machine.
fn run_doctor(wrapper: &[&str], args: &[&str]) -> anyhow::Result<Ran> {
    let script = "umount -a -l -c -t fuse.brickfs 2>/dev/null || true
        for dir in /var/lib/brickfs /etc/brickfs /run/brickfs; do
        if [ -d $dir ]; then mount -t tmpfs tmpfs $dir; fi; done; exec \"$@\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", script, "sh"]).env_remove("BRICKFS_PLAYGROUND");
    run(command.args(wrapper).arg(program("brickctl")?).arg("doctor").args(args))
}

/// The JSON report. Its exit code agrees with it, and every finding that is not ok has a fix.
struct Report(Value);

impl Report {
    fn of(wrapper: &[&str], args: &[&str]) -> anyhow::Result<Report> {
        let ran = run_doctor(wrapper, &[args, &["-o", "json"]].concat())?;
        let report = Report(serde_json::from_str(&ran.stdout).with_context(|| format!("{ran:?}"))?);
        let is_healthy = report.findings().all(|finding| finding["level"] != "problem");
        ensure!(report.0["healthy"] == is_healthy && ran.code == Some(if is_healthy { 0 } else { 3 }), "{ran:?}");
        ensure!(report.findings().all(|it| (it["level"] == "ok") == it["fix"].is_null()), "{:#}", report.0);
        Ok(report)
    }

    fn of_node(nodes: &Nodes, number: usize) -> anyhow::Result<Report> {
        Report::of(&[], &["--socket", &text(&nodes.socket(number)), "--state", &text(nodes.state_dir(number))])
    }

    fn findings(&self) -> impl Iterator<Item = &Value> {
        self.0["findings"].as_array().into_iter().flatten()
    }

    /// There is such a finding, with `words` in its message or its fix.
    fn has(&self, level: &str, check: &str, subject: &str, words: &str) -> anyhow::Result<&Report> {
        let says =
            |it: &Value| ["message", "fix"].iter().any(|key| it[key].as_str().is_some_and(|s| s.contains(words)));
        let is_it = |it: &Value| it["level"] == level && it["check"] == check && it["subject"] == subject && says(it);
        ensure!(self.findings().any(is_it), "no {level} of {check} about {subject} with '{words}': {:#}", self.0);
        Ok(self)
    }

    fn is_healthy(&self) -> anyhow::Result<&Report> {
        ensure!(self.0["healthy"] == true, "{:#}", self.0);
        Ok(self)
    }
}

/// Waits for a problem that the cluster needs a moment to notice.
fn wait_for_problem(nodes: &Nodes, check: &str, subject: &str, words: &str) -> anyhow::Result<()> {
    eventually_ok("the doctor finds it", WITHIN, || {
        Report::of_node(nodes, 1)?.has("problem", check, subject, words).map(drop)
    })
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// A command prefix that shifts the time of day. Unlike `faketime`, it leaves no parent process.
fn shifted_clock(offset: &str) -> anyhow::Result<Vec<String>> {
    let library = shell("faketime -m -f +0 printenv LD_PRELOAD", &[])?.ok()?;
    let (preload, time) = (format!("LD_PRELOAD={}", library.trim()), format!("FAKETIME={offset}"));
    Ok(vec!["env".to_owned(), preload, time, "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned()])
}

fn restart_behind(nodes: &mut Nodes, number: usize, wrapper: Vec<String>) -> anyhow::Result<()> {
    nodes.stop(number)?;
    nodes.place_mut(number).words_before = wrapper;
    nodes.start(number)
}

#[test]
fn a_healthy_cluster_passes_every_check_on_a_node_and_from_elsewhere() {
    case(NEEDS, |case| {
        let site = Site::start(case, 3, 2)?;
        let bundle = text(&site.bundle(1, "ops", &["--admin"])?);
        let (socket, host) = (text(&site.nodes.socket(1)), site.nodes.address(2));
        for args in [&["--socket", &socket][..], &["--host", host, "--bundle", &bundle]] {
            eventually_ok("the doctor is content", WITHIN, || {
                let report = Report::of(&[], args)?;
                for check in ["ports", "clocks", "certificates", "kernel"] {
                    report.is_healthy()?.has("ok", check, "node-3", "")?;
                }
                let brick = brick_on(2, &site.dir.join(format!("brick-{VOLUME}-1")));
                report.has("ok", "versions", "nodes", "")?.has("warning", "bricks", &brick, "in memory").map(drop)
            })?;
        }
        let shown = run_doctor(&[], &["--socket", &socket])?.stdout;
        ensure!(shown.contains("node-3: ") && shown.contains("Fix: use a disk"), "{shown}");
        Ok(())
    });
}

#[test]
fn the_node_with_the_wrong_clock_is_named_even_by_itself() {
    case(NEEDS, |case| {
        let mut nodes = Nodes::cluster(&case.in_memory()?, 3)?;
        let wrapper = shifted_clock("+200")?;
        restart_behind(&mut nodes, 3, wrapper.clone())?;
        wait_for_problem(&nodes, "clocks", "node-3", "3 min ahead of")?;
        let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
        eventually_ok("node-3 blames itself", WITHIN, || {
            let report = Report::of(&wrapper, &["--socket", &text(&nodes.socket(3))])?;
            report.has("problem", "clocks", "node-3", "NTP")?.has("ok", "clocks", "node-1", "").map(drop)
        })
    });
}

#[test]
fn a_clock_that_breaks_tls_is_reported_as_a_clock() {
    case(NEEDS, |case| {
        let mut nodes = Nodes::cluster(&case.in_memory()?, 2)?;
        restart_behind(&mut nodes, 2, shifted_clock("+1y")?)?;
        wait_for_problem(&nodes, "clocks", "node-2", "NTP")
    });
}

#[test]
fn stopped_nodes_and_a_lost_majority_are_found() {
    case(NEEDS, |case| {
        let mut site = Site::start(case, 3, 3)?;
        site.nodes.stop(3)?;
        wait_for_problem(&site.nodes, "ports", "node-3", "start brickd on node-3")?;
        wait_for_problem(&site.nodes, "ports", "node-3", &format!("volume {VOLUME} is unavailable"))?;
        eventually_ok("the node is the only problem", WITHIN, || {
            let report = Report::of_node(&site.nodes, 1)?;
            ensure!(report.0["problems"] == 1, "{:#}", report.0);
            Ok(())
        })?;
        site.nodes.stop(2)?;
        wait_for_problem(&site.nodes, "cluster", "Raft", "no majority")
    });
}

#[test]
fn a_wrong_advertised_address_and_an_old_kernel_are_found() {
    case(NEEDS, |case| {
        let (mut nodes, port) = (Nodes::none(&case.in_memory()?)?, free_port()?);
        let args = vec!["--advertise".to_owned(), format!("127.0.2.9:{port}")];
        let words_before = ["setarch", "--uname-2.6"].map(str::to_owned).to_vec();
        nodes.add_at(Place { address: format!("127.0.0.1:{port}"), words_before, args }, None)?;
        wait_for_problem(&nodes, "ports", "node-1", "'advertise'")?;
        wait_for_problem(&nodes, "kernel", "node-1", "boot Linux 5.6")
    });
}

#[test]
fn an_unfinished_upgrade_is_a_warning() {
    case(NEEDS, |case| {
        let mut nodes = Nodes::none(&case.in_memory()?)?;
        (0..2).try_for_each(|_| nodes.add(&["--max-protocol", "1"]).map(drop))?;
        nodes.join_all()?;
        nodes.place_mut(2).args.clear();
        restart_behind(&mut nodes, 2, Vec::new())?;
        eventually_ok("the doctor names the older node", WITHIN, || {
            Report::of_node(&nodes, 2)?.is_healthy()?.has("warning", "versions", "node-1", "protocol 1").map(drop)
        })
    });
}

#[test]
fn full_and_read_only_disks_of_another_node_are_found() {
    case(&[NEEDS, LOOP_MOUNT].concat(), |case| {
        let dir = case.in_memory()?;
        let (state, disk) = (LoopFs::make(&dir, "state", Kind::Ext4, 64)?, LoopFs::make(&dir, "disk", Kind::Ext4, 64)?);
        let mut nodes = Nodes::apart(&dir, 1)?;
        let place = Place { address: format!("127.0.0.1:{}", free_port()?), words_before: vec![], args: vec![] };
        nodes.add_at(place, Some(state.path().join("brickfs")))?;
        nodes.join_all()?;
        let brick = brick_on(2, &disk.path().join("brick"));
        nodes.create(1, "v", std::slice::from_ref(&brick))?.ok()?;
        nodes.brickctl(1, &["volume", "start", "v"])?.ok()?;
        Report::of_node(&nodes, 1)?.has("ok", "bricks", &brick, "ext4")?.has(
            "warning",
            "state-disk",
            "node-2",
            "little",
        )?;
        for full in [&state, &disk] {
            let fill = "fallocate -l $(df -B1 --output=avail \"$1\" | tail -n 1) \"$1/filler\"";
            shell(fill, &[&full.path()])?.ok()?;
        }
        wait_for_problem(&nodes, "bricks", &brick, "the disk is full")?;
        wait_for_problem(&nodes, "state-disk", "node-2", "the disk is full")?;
        eventually_ok("each disk is one problem, also in the status", WITHIN, || {
            let (report, status) = (Report::of_node(&nodes, 1)?, nodes.json(1, &["status"])?);
            ensure!(report.0["problems"] == 2, "{:#}", report.0);
            ensure!(
                status["problems"][0]["cause"] == "full" && status["problems"][1]["cause"] == "state-disk-full",
                "{status:#}"
            );
            Ok(())
        })?;
        disk.turn_read_only()?;
        wait_for_problem(&nodes, "bricks", &brick, "is read-only")
    });
}

#[test]
fn without_brickd_it_finds_why_the_node_would_not_work() {
    case(NEEDS, |case| {
        let mut site = Site::start(case, 2, 2)?;
        site.nodes.stop(2)?;
        let (brick, config) = (site.dir.join(format!("brick-{VOLUME}-1")), site.dir.join("brickd.toml"));
        let report = Report::of_node(&site.nodes, 2)?;
        report.has("problem", "service", "this machine", "systemctl start brickd")?;
        report.has("ok", "ports", "node-1", "answers")?.has("ok", "ports", "node-2", "is free")?;
        ensure!(report.0["problems"] == 1, "{:#}", report.0);

        let _intruder = TcpListener::bind(site.nodes.address(2))?;
        fs::rename(&brick, site.dir.join("unmounted")).and_then(|()| fs::create_dir(&brick))?;
        let (socket, state) = (text(&site.nodes.socket(2)), text(site.nodes.state_dir(2)));
        fs::write(&config, format!("socket = '{socket}'\nstate = '{state}'\n"))?;
        let report = Report::of(&["faketime", "-f", "+100d"], &["--config", &text(&config)])?;
        report.has("problem", "ports", "node-2", "another process uses port")?;
        report.has("problem", "bricks", &brick_on(2, &brick), "mount its disk")?;
        report.has("problem", "certificates", "node-2", "expired")?;

        for (line, words) in [("lisen = 'none'", "line 2: lisen: unknown key"), ("nice = 99", "line 2: nice: must be")]
        {
            fs::write(&config, format!("\n{line}\n"))?;
            let report = Report::of(&[], &["--config", &text(&config), "--socket", &socket, "--state", &state])?;
            report.has("problem", "config", &text(&config), words)?;
        }
        Ok(())
    });
}

#[test]
fn on_a_client_it_checks_the_bundle_the_clock_the_kernel_and_every_node() {
    case(NEEDS, |case| {
        let mut site = Site::start(case, 2, 2)?;
        let config = text(&site.add(1, "laptop", &["--volume", VOLUME])?.config);
        let client = |wrapper: &[&str]| Report::of(wrapper, &["--client-config", &config]);
        let second = site.nodes.address(2).to_owned();
        eventually_ok("both nodes know the client", WITHIN, || {
            let report = client(&[])?;
            report.is_healthy()?.has("ok", "mounts", "client laptop", VOLUME)?.has("ok", "ports", &second, "").map(drop)
        })?;
        client(&["faketime", "-f", "+200"])?.has("problem", "clocks", "this machine", "3 min ahead of")?;
        client(&["faketime", "-f", "+100d"])?.has("problem", "certificates", "client laptop", "expired")?;
        client(&["setarch", "--uname-2.6"])?.has("warning", "kernel", "this machine", "ENOMEM")?;
        let without_fuse = ["sh", "-ec", "mount --bind /dev/fuse /dev/fuse -o nodev; exec \"$@\"", "sh"];
        client(&without_fuse)?.has("problem", "kernel", "this machine", "modprobe fuse")?;
        site.nodes.stop(2)?;
        client(&[])?.has("problem", "ports", &second, "start brickd")?;
        site.nodes.brickctl(1, &["client", "remove", "laptop"])?.ok()?;
        eventually_ok("the client is refused", WITHIN, || {
            client(&[])?.has("problem", "mounts", "client laptop", "new bundle").map(drop)
        })
    });
}

#[test]
fn a_machine_that_is_neither_node_nor_client_is_told_so() {
    case(NEEDS, |case| {
        let config = text(&case.in_memory()?.join("client.toml"));
        Report::of(&[], &["--client-config", &config])?.has("problem", "service", "this machine", "neither").map(drop)
    });
}
