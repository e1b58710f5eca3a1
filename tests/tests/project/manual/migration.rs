//! Runs the migration page against a real GlusterFS volume of two replica sets on four machines.

use super::hosts::{Hosts, NEEDS, WITHIN};
use super::procedures::run_section;
use super::read_page;
use super::transcript::{Section, parse};
use anyhow::{bail, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::run::project_dir;

const NODES: [&str; 4] = ["node1", "node2", "node3", "node4"];
const SCRIPTS: &str = "/source/tests/tests/elastic/adoption";
const MOUNT_OLD: &str = "glusterfs --acl --capability -s node1 --volfile-id old /mnt/old";
/// With shards of 4 MiB, `large` has three and `odd/sparse` five.
const FILL: &str = "cd /mnt/data && mkdir many && for n in $(seq 40); do seq $n >many/$n; done && \
    head -c 9M /dev/urandom >large && ln large many/large && setfacl -m g:12:r large && echo end >>odd/sparse && \
    setfattr -n security.capability -v 0x0100000200200000000000000000000000000000 odd/sparse && \
    setfattr -n trusted.own -v 1 large && for n in 5 6 7 8; do mv many/$n many/renamed-$n; done";

/// Boots the machines, and mounts the filled volume `old` on the client's `/mnt/data`.
fn start(case: &Case, options: &[&str]) -> anyhow::Result<Hosts> {
    let hosts = Hosts::start(&case.in_memory()?, &project_dir(), &[&NODES[..], &["client1"]].concat())?;
    for node in NODES {
        hosts.on(node, "mkfs.xfs -q $DISK && mount -o X-mount.mkdir $DISK /srv/disk1 && systemctl start glusterd")?;
        hosts.on(node, r#"make install && echo 'poll = "off"' >/etc/brickfs/brickd.toml"#)?;
    }
    for node in &NODES[1..] {
        hosts.on("node1", &format!("gluster peer probe {node}"))?;
    }
    eventually_ok("GlusterFS's peers are connected", WITHIN, || {
        let is_connected = "test $(gluster peer status | grep -c 'Peer in Cluster (Connected)') = 3";
        NODES.iter().try_for_each(|node| hosts.on(node, is_connected).map(drop))
    })?;
    hosts.on("node1", "gluster --mode=script volume create old replica 2 node{1,2,3,4}:/srv/disk1/old")?;
    options.iter().try_for_each(|option| hosts.on("node1", &format!("gluster volume set old {option}")).map(drop))?;
    hosts.on("node1", "gluster volume start old")?;
    wait_for_heals(&hosts)?;
    hosts.on(
        "client1",
        "make install && mkdir /mnt/data && glusterfs --acl --capability -s node1 --volfile-id old /mnt/data",
    )?;
    let sharded = if options.is_empty() { "" } else { "SHARDED=1" };
    hosts.on("client1", &format!("{sharded} {SCRIPTS}/fill.sh /mnt/data && {FILL}"))?;
    wait_for_heals(&hosts)?;
    Ok(hosts)
}

fn wait_for_heals(hosts: &Hosts) -> anyhow::Result<()> {
    let is_healed = "gluster volume heal old; test $(gluster volume heal old info | grep -c 'entries: 0') = 4";
    eventually_ok("GlusterFS has no pending heals", WITHIN, || hosts.on("node1", is_healed)).map(drop)
}

/// Everything about a mounted tree, found without the copy program. A volume of GlusterFS without replicas shows what its heals have left.
fn census(hosts: &Hosts, mount: &str) -> anyhow::Result<Vec<String>> {
    let text = hosts.on("client1", &format!("{SCRIPTS}/census.sh {mount}"))?;
    let internals = [".glusterfs-", "trusted.afr.", "trusted.brickfs-gluster-copy"];
    let is_data = |line: &&str| !(line.starts_with(". has ") || internals.iter().any(|it| line.contains(it)));
    Ok(text.lines().filter(is_data).map(str::to_owned).collect())
}

fn differences(before: &[String], after: &[String]) -> Vec<String> {
    before.iter().chain(after).filter(|it| before.contains(it) != after.contains(it)).cloned().collect()
}

/// A slip in the arguments must not erase GlusterFS, which is still in use.
fn check_direction(hosts: &Hosts) -> anyhow::Result<()> {
    // The mount has cached attributes from before the last changes, which another mount has made.
    hosts.on("client1", &format!("umount /mnt/old && {MOUNT_OLD}"))?;
    let before = census(hosts, "/mnt/old")?;
    let must_refuse = |arguments: &str, reason: &str| {
        let message = hosts.run("client1", &format!("brickfs-gluster-copy {arguments}"))?.refused(1)?;
        ensure!(message.contains(reason), "{arguments}: {message}");
        Ok(())
    };
    hosts.on("client1", "rm -r /mnt/new/many")?;
    must_refuse("copy /mnt/new /mnt/old", "would overwrite GlusterFS")?;
    must_refuse("repair /mnt/new /mnt/old", "would overwrite GlusterFS")?;
    must_refuse("--back copy /mnt/old /mnt/new", "name the BrickFS volume first")?;
    hosts.on("client1", "find /mnt/new -mindepth 1 -delete")?;
    must_refuse("--back copy /mnt/new /mnt/old", "is empty")?;
    let changes = differences(&before, &census(hosts, "/mnt/old")?);
    ensure!(changes.is_empty(), "a refused copy has changed the old volume: {changes:#?}");
    Ok(())
}

/// In each of these cases, a plain copy would lose data and then find no difference.
fn check_guards(hosts: &Hosts) -> anyhow::Result<()> {
    let tool = |action: &str| hosts.run("client1", &format!("brickfs-gluster-copy {action} /mnt/old /mnt/new"));
    let must_refuse = |reason: &str| {
        ["copy", "repair", "compare"].iter().try_for_each(|action| {
            let message = tool(action)?.refused(1)?;
            ensure!(message.contains(reason), "{action}: {message}");
            Ok(())
        })
    };
    hosts.on("client1", "cd /mnt/old && ln many/9 twin")?;
    tool("copy")?.ok()?;
    hosts.on("client1", "cd /mnt/old && cp -p twin split && mv split twin")?;
    let compared = tool("compare")?;
    ensure!(compared.code == Some(1) && compared.stdout.contains("hard links differ: ./twin"), "{compared:?}");
    tool("repair")?.ok()?;
    ensure!(tool("compare")?.ok()? == "equal\n");

    let before = census(hosts, "/mnt/new")?;
    hosts.on("client1", "umount /mnt/old")?;
    must_refuse("mount both volumes")?;
    hosts.on("client1", "mount -t glusterfs node1:/old /mnt/old")?;
    must_refuse("hides ACLs")?;
    hosts.on("node1", "gluster volume set old performance.readdir-ahead on performance.parallel-readdir on")?;
    hosts.on("client1", &format!("umount /mnt/old && {MOUNT_OLD}"))?;
    must_refuse("parallel-readdir")?;
    hosts.on("node1", "gluster volume set old performance.parallel-readdir off")?;
    hosts.on("node3", "kill $(cat /run/gluster/vols/old/*.pid)")?;
    hosts.on("client1", &format!("umount /mnt/old && {MOUNT_OLD}"))?;
    must_refuse("lacks a brick")?;
    ensure!(census(hosts, "/mnt/new")? == before, "a refused copy has changed the new volume");
    hosts.on("node1", "gluster volume start old force")?;
    let is_whole = "test -z \"$(grep -h 'connected = 0' /mnt/data/.meta/graphs/active/*-client-*/private)\"";
    eventually_ok("the applications' mount has all bricks", WITHIN, || hosts.on("client1", is_whole)).map(drop)
}

fn migrate(hosts: &Hosts, goes_back_once: bool) -> anyhow::Result<()> {
    let sections = parse("migration.md", &read_page("migration.md")?)?;
    let [prepare, free, copy, switch, add, back] = &sections[..] else { bail!("the page has other sections") };
    let run = |steps: &[&Section]| steps.iter().try_for_each(|section| run_section(hosts, section, &["node4"]));
    run(&[prepare, free, copy])?;
    if goes_back_once {
        check_direction(hosts)?;
        check_guards(hosts)?;
        run(&[switch, back])?;
        wait_for_heals(hosts)?;
        run(&[free, copy])?;
    }
    run(&[switch])?;
    // On a read-only volume, the census could not read the missing shards of a sparse file.
    hosts.on("node1", "gluster volume set old features.read-only off")?;
    hosts.on("client1", MOUNT_OLD)?;
    let before = census(hosts, "/mnt/old")?;
    for fact in ["links ./large ./late-link ./many/large", "system.posix_acl_default", "security.capability"] {
        ensure!(before.iter().any(|line| line.contains(fact)), "GlusterFS does not show '{fact}': {before:#?}");
    }
    hosts.on("client1", "umount /mnt/old")?;
    run(&[add])?;
    // Only the bricks that were added last remain.
    hosts.on("node1", "brickctl volume heal data check")?;
    hosts.on("client1", "umount /mnt/data")?;
    hosts.on("node1", "brickctl -y volume stop data")?;
    hosts.on("node1", "brickctl -y volume remove-brick data --replica 1 node{2,4}:/srv/disk1/data force")?;
    hosts.on("node1", "brickctl volume start data")?;
    hosts.on("client1", "mount -t brickfs node1,node2,node3:/data /mnt/data")?;
    let after = census(hosts, "/mnt/data")?;
    let differences = differences(&before, &after);
    ensure!(differences.is_empty(), "{differences:#?}");
    Ok(())
}

#[test]
fn a_distributed_replicated_glusterfs_volume_moves_in_goes_back_and_moves_in_again() {
    case(NEEDS, |case| migrate(&start(case, &[])?, true));
}

#[test]
fn a_sharded_glusterfs_volume_moves_in() {
    case(NEEDS, |case| {
        let hosts = start(case, &["features.shard on", "features.shard-block-size 4MB"])?;
        let count = |node| hosts.on(node, "find /srv/disk1/old -path '*/.shard/*' -type f -size +0");
        ensure!(!(count("node1")? + &count("node3")?).is_empty(), "GlusterFS has made no shards");
        migrate(&hosts, false)
    });
}
