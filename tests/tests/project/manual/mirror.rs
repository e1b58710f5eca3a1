//! Runs the commands of the mirror's page on two sites of one node each, with a database in use.

use super::hosts::{Hosts, NEEDS, WITHIN};
use super::procedures::run_section;
use super::read_page;
use super::transcript::parse;
use anyhow::{bail, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::run::project_dir;

const PREPARE: &str = "make install && mkfs.xfs -q $DISK && mkdir -p /srv/disk1 && \
    echo \"$DISK /srv/disk1 xfs nofail,x-systemd.before=brickd.service 0 2\" >>/etc/fstab && mount /srv/disk1 && \
    echo \"advertise = ['$(hostname):24180']\" >>/etc/brickfs/brickd.toml && systemctl enable --now brickd";
const MOUNT: &str = "mkdir -p /mnt/data && mount -t brickfs localhost:/data /mnt/data";
/// Each transaction adds two rows that cancel out.
const WRITER: &str = "sqlite3 /mnt/data/shop.db 'create table t (n, filler)' && systemd-run --unit writer bash -c \
    'yes \"begin; insert into t values (1, randomblob(3000)); insert into t values (-1, randomblob(3000)); commit;\n\
    .shell sleep 0.02\" | sqlite3 -cmd \".timeout 20000\" /mnt/data/shop.db'";

/// Checks the database, and returns its number of rows.
fn check_database(hosts: &Hosts, host: &str, directory: &str) -> anyhow::Result<u64> {
    let query = "pragma integrity_check; select total(n) = 0, count(*) from t";
    let output = hosts.on(host, &format!("sqlite3 -cmd '.timeout 20000' {directory}/shop.db '{query}'"))?;
    let Some(rows) = output.trim().strip_prefix("ok\n1|") else { bail!("the database is damaged: {output}") };
    Ok(rows.parse()?)
}

#[test]
fn the_mirror_page_takes_over_a_database_that_was_in_use_and_returns_it() {
    case(NEEDS, |case| {
        let mut hosts = Hosts::start(&case.in_memory()?, &project_dir(), &["node1", "far1"])?;
        let sections = parse("mirror.md", &read_page("mirror.md")?)?;
        let [set_up, watch, drill, take_over, go_back] = &sections[..] else {
            bail!("expected five sections with commands")
        };
        ["node1", "far1"].iter().try_for_each(|host| hosts.on(host, PREPARE).map(drop))?;
        hosts.on("node1", "brickctl volume create data node1:/srv/disk1/data && brickctl volume start data")?;
        hosts.on("node1", &format!("{MOUNT} && {WRITER}"))?;
        eventually_ok("the database is in use", WITHIN, || {
            ensure!(check_database(&hosts, "node1", "/mnt/data")? > 10);
            Ok(())
        })?;
        run_section(&hosts, set_up, &[])?;
        run_section(&hosts, watch, &[])?;
        run_section(&hosts, drill, &[])?;
        hosts.on("node1", "systemctl is-active writer && systemctl stop writer")?;
        hosts.power_off(&["node1"])?;

        run_section(&hosts, take_over, &[])?;
        let rows = check_database(&hosts, "far1", "/mnt/copy")?;
        ensure!(rows > 10, "the copy has {rows} rows");
        hosts.on("far1", "sqlite3 /mnt/copy/shop.db 'insert into t values (0, 0)'")?;

        hosts.power_on(&["node1"])?;
        hosts.wait_for_boot(&["node1"])?;
        run_section(&hosts, go_back, &[])?;
        hosts.on("node1", MOUNT)?;
        ensure!(check_database(&hosts, "node1", "/mnt/data")? == rows + 1, "the second site's change is missing");
        Ok(())
    });
}
