//! Runs the commands of the installation, operations and upgrade pages on real nodes. Each section of the last two
//! gets a new cluster, set up by the installation page, unless it is in `SHARED_CLUSTERS`.
//! `MANUAL_SECTION=text` runs only the sections with that text in the title.

use super::hosts::{Hosts, NEEDS};
use super::read_page;
use super::transcript::{Section, Step, parse};
use anyhow::{Context as _, bail, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::polling;
use brickfs_tests::run::project_dir;
use std::time::Duration;

/// The hosts that the prompt `nodes#` stands for.
pub const CLUSTER: [&str; 3] = ["node1", "node2", "node3"];
const SPARE: &str = "node4";
/// Takes the place of the first installation section, which `packages` runs.
pub const SOURCE_SECTION: &str = "Install from source";
/// The installation sections before this one also run on the spare node.
const FIRST_CLUSTER_SECTION: &str = "Form the cluster";
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);
/// From built packages to a mount on a client.
const COMMANDS_TO_MOUNT_MAX: usize = 7;
/// The operations sections are dealt out to this many tests, so that they run in parallel.
const PARTS: usize = 3;
/// The sections of each list run on one cluster, in this order. Each leaves in place the nodes and bricks that
/// the later ones name.
const SHARED_CLUSTERS: [&[&str]; 5] = [
    &[
        "Restart a node",
        "Stop and start the whole cluster",
        "Upgrade the nodes",
        "Upgrade the clients",
        "Restore the configuration",
    ],
    &["Replace a failed disk", "Replace a node"],
    &[
        "Verify and heal the replicas",
        "Regain a majority",
        "Back up the configuration",
        "Manage capacity",
        "Remove a client",
        "Delete a volume",
        "Recover a set that has lost its replicas",
    ],
    &["Replace two failed disks of one set", "Recover from a lost state directory"],
    &["Grow and shrink a volume", "Add a witness"],
];

/// Whether a command only reports state. The pages tell operators to repeat those until they show the expected output.
fn is_status(command: &str) -> bool {
    let words: Vec<&str> = command.split_whitespace().collect();
    matches!(words[..], ["brickctl", "volume", "heal", _] | ["brickctl", "peer", "can-stop", ..])
        || (command.starts_with("brickctl ") && words.contains(&"status"))
}

fn run_step(hosts: &Hosts, host: &str, step: &Step) -> anyhow::Result<()> {
    let attempt = || {
        let ran = hosts.run(host, &step.command)?;
        let output = ran.stdout + &ran.stderr;
        ensure!(ran.code == Some(0), "it ended with {:?}:\n{output}", ran.code);
        match step.missing_from(&output) {
            Some(line) => bail!("the line '{line}' is missing from its output:\n{output}"),
            None => Ok(()),
        }
    };
    let result =
        if is_status(&step.command) { eventually_ok("the status", STATUS_TIMEOUT, attempt) } else { attempt() };
    result.with_context(|| format!("{}: {host}# {}", step.place, step.command))
}

pub fn run_section(hosts: &Hosts, section: &Section, spare_nodes: &[&str]) -> anyhow::Result<()> {
    for step in &section.steps {
        match step.host.as_str() {
            "nodes" => CLUSTER.iter().chain(spare_nodes).try_for_each(|host| run_step(hosts, host, step))?,
            host => run_step(hosts, host, step)?,
        }
    }
    Ok(())
}

fn position(sections: &[Section], title: &str) -> anyhow::Result<usize> {
    sections.iter().position(|section| section.title == title).with_context(|| format!("no section '{title}'"))
}

/// Boots new machines, and sets up the cluster from source as the installation page says.
fn install(case: &Case, spare_nodes: &[&'static str]) -> anyhow::Result<Hosts> {
    let hosts = Hosts::start(&case.in_memory()?, &project_dir(), &[&CLUSTER[..], spare_nodes, &["client1"]].concat())?;
    for node in CLUSTER.iter().chain(spare_nodes).filter(|_| polling::is_off()) {
        hosts.on(node, r#"mkdir -p /etc/brickfs && echo 'poll = "off"' >/etc/brickfs/brickd.toml"#)?;
    }
    let mut sections = parse("install.md", &read_page("install.md")?)?;
    sections[0] = sections.remove(position(&sections, SOURCE_SECTION)?);
    let (every_node, cluster) = sections.split_at(position(&sections, FIRST_CLUSTER_SECTION)?);
    every_node.iter().try_for_each(|section| run_section(&hosts, section, spare_nodes))?;
    cluster.iter().try_for_each(|section| run_section(&hosts, section, &[]))?;
    Ok(hosts)
}

/// After any procedure, a new mount still has the file that the installation wrote, and can write another.
pub fn check_volume(hosts: &Hosts) -> anyhow::Result<()> {
    let line = "umount /mnt/data && mount -o fg /mnt/data && cat /mnt/data/hello.txt && date > /mnt/data/last.txt \
                && sync /mnt/data/last.txt";
    let contents = hosts.run("client1", line)?.ok()?;
    ensure!(contents == "hello\n", "hello.txt holds {contents:?}");
    Ok(())
}

/// The page reaches a remote mount in a few commands, none of which hides a second one.
fn check_brevity() -> anyhow::Result<()> {
    let sections = parse("install.md", &read_page("install.md")?)?;
    let steps: Vec<&Step> = sections.iter().flat_map(|section| &section.steps).collect();
    let is_mount = |step: &&Step| step.host == "client1" && step.command.starts_with("mount -t brickfs ");
    let count = steps.iter().position(is_mount).context("the client never mounts")? + 1;
    ensure!(count <= COMMANDS_TO_MOUNT_MAX, "the mount is command {count}");
    for step in &steps[..count] {
        let is_chain = [";", "&", "||", "$(", "`"].iter().any(|sign| step.command.contains(sign));
        ensure!(!is_chain, "{}: this line chains commands", step.place);
    }
    Ok(())
}

#[test]
fn the_installation_page_works() {
    polling::keep_default();
    case(NEEDS, |case| {
        check_brevity()?;
        check_volume(&install(case, &[])?)
    });
}

/// The sections of the operations and upgrade pages, grouped by the cluster that they run on.
fn operations_by_cluster() -> anyhow::Result<Vec<Vec<Section>>> {
    let mut sections = parse("operations.md", &read_page("operations.md")?)?;
    sections.extend(parse("upgrade.md", &read_page("upgrade.md")?)?);
    let mut groups = Vec::new();
    for titles in SHARED_CLUSTERS {
        let take = |title: &&str| Ok(sections.remove(position(&sections, title)?));
        groups.push(titles.iter().map(take).collect::<anyhow::Result<_>>()?);
    }
    groups.extend(sections.into_iter().map(|section| vec![section]));
    Ok(groups)
}

fn run_on_one_cluster(case: &Case, sections: &[Section]) -> anyhow::Result<()> {
    let mut steps = sections.iter().flat_map(|section| &section.steps);
    let uses_spare = steps.any(|step| step.host == SPARE || step.command.contains(SPARE));
    let hosts = install(case, uses_spare.then_some(SPARE).as_slice())?;
    for section in sections {
        println!("section: {}", section.title);
        eventually_ok("the cluster and the volume are healthy", STATUS_TIMEOUT, || {
            hosts.on("node1", "brickctl cluster status --check && brickctl volume status data --check")
        })?;
        run_section(&hosts, section, &[])?;
        check_volume(&hosts).with_context(|| format!("after '{}'", section.title))?;
    }
    Ok(())
}

fn run_operations(part: usize) -> anyhow::Result<()> {
    let wanted = std::env::var("MANUAL_SECTION").unwrap_or_default();
    let mut groups = operations_by_cluster()?;
    groups.iter_mut().for_each(|sections| sections.retain(|section| section.title.contains(&wanted)));
    groups.retain(|sections| !sections.is_empty());
    ensure!(!groups.is_empty(), "no section has '{wanted}' in its title");
    for sections in groups.iter().skip(part).step_by(PARTS) {
        case(NEEDS, |case| run_on_one_cluster(case, sections));
    }
    Ok(())
}

#[test]
fn the_operations_page_works_part_1() -> anyhow::Result<()> {
    run_operations(0)
}

#[test]
fn the_operations_page_works_part_2() -> anyhow::Result<()> {
    run_operations(1)
}

#[test]
fn the_operations_page_works_part_3() -> anyhow::Result<()> {
    run_operations(2)
}
