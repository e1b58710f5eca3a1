//! A witness that is set up by the manual returns after a reboot, and the doctor reports a node that would not.

use super::hosts::{Hosts, NEEDS, WITHIN};
use super::read_page;
use super::transcript::parse;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::run::project_dir;

const WARNING: &str = "will not start at boot";

/// A server and the future witness, with the programs installed.
fn start(case: &Case) -> anyhow::Result<Hosts> {
    let hosts = Hosts::start(&case.in_memory()?, &project_dir(), &["node1", "node4"])?;
    for host in ["node1", "node4"] {
        // A unit can be masked only where the packages put it.
        hosts.on(host, "make install && mv /{etc,usr/lib}/systemd/system/brickd.service && systemctl daemon-reload")?;
    }
    hosts.on("node1", "systemctl enable --now brickd")?;
    Ok(hosts)
}

/// The doctor's warnings about the boot.
fn warnings(hosts: &Hosts, host: &str, flags: &str) -> anyhow::Result<Vec<String>> {
    let report = hosts.run(host, &format!("brickctl doctor {flags}"))?.stdout;
    ensure!(report.contains(" warning"), "no report: {report}");
    Ok(report.lines().filter(|line| line.contains(WARNING)).map(str::to_owned).collect())
}

#[test]
fn a_witness_returns_after_a_reboot() {
    case(NEEDS, |case| {
        let mut hosts = start(case)?;
        let sections = parse("operations.md", &read_page("operations.md")?)?;
        let section = sections.iter().find(|it| it.title == "Add a witness").context("no such section")?;
        for step in &section.steps {
            hosts.on(&step.host, &step.command)?;
        }
        hosts.power_off(&["node4"])?;
        hosts.power_on(&["node4"])?;
        hosts.wait_for_boot(&["node4"])?;
        hosts.on("node4", "systemctl is-active brickd").map(drop)
    });
}

#[test]
fn the_doctor_reports_a_node_whose_unit_is_not_enabled() {
    case(NEEDS, |case| {
        let hosts = start(case)?;
        hosts.on("node4", "echo 'witness = true' >>/etc/brickfs/brickd.toml && systemctl start brickd")?;
        hosts.on("node1", "brickctl peer probe node4")?;
        eventually_ok("the cluster is healthy", WITHIN, || hosts.on("node1", "brickctl cluster status --check"))?;
        let check = |host, words: &[&str]| {
            let found = warnings(&hosts, host, "")?;
            let says = |(line, words): (&String, &&str)| line.contains(words);
            ensure!(found.len() == words.len() && found.iter().zip(words).all(says), "on {host}: {found:?}");
            Ok(())
        };
        check("node1", &["node4: brickd"])?;
        hosts.on("node4", "systemctl enable --runtime brickd")?;
        check("node1", &["node4: brickd"])?;
        hosts.on("node4", "systemctl enable brickd")?;
        check("node1", &[])?;
        hosts.on("node4", "systemctl mask brickd")?;
        check("node1", &["is masked"])?;
        hosts.on("node4", "systemctl unmask brickd && systemctl disable --now brickd")?;
        check("node4", &["this machine: brickd"])?;

        // systemd runs on this machine, but it does not run this brickd.
        let own = "--config /dev/null --listen none --state /tmp/state --socket /tmp/socket";
        hosts.on("node4", &format!("systemd-run --unit job -p Type=notify brickd {own}"))?;
        let found = warnings(&hosts, "node4", "--socket /tmp/socket")?;
        ensure!(found.is_empty(), "{found:?}");
        Ok(())
    });
}
