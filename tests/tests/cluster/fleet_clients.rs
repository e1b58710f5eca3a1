//! Bundles on many hosts: `client add --shared` and `--manage`, and copies of an ordinary bundle.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::Nodes;
use brickfs_tests::run::{Ran, program, run};
use brickfs_tests::site::{Machine, Site, VOLUME, WITHIN};
use serde_json::json;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

fn one_node(case: &Case, args: &[&str]) -> anyhow::Result<Site> {
    let dir = case.in_memory()?;
    let mut nodes = Nodes::none(&dir)?;
    nodes.add(args)?;
    nodes.join_all()?;
    let site = Site { nodes, dir };
    site.make_volume(VOLUME, 1)?;
    Ok(site)
}

/// Another host with its own copy of a bundle.
fn host(site: &Site, number: usize, bundle: &Path) -> anyhow::Result<Machine> {
    let machine = Machine { config: site.dir.join(format!("host-{number}/client.toml")) };
    machine.install(bundle)?.ok()?;
    Ok(machine)
}

fn mount(site: &Site, machine: &Machine, number: usize) -> anyhow::Result<Mount> {
    site.mount_with(machine, Some(&site.source(&[1], VOLUME)), &format!("m{number}"), "strict,poll=off,timeout=20")
}

/// Each mount writes a file, and the next one reads it.
fn pass_around(mounts: &[Mount], text: &str) -> anyhow::Result<()> {
    for (number, (writer, reader)) in mounts.iter().zip(mounts.iter().cycle().skip(1)).enumerate() {
        let [written, read] = [writer, reader].map(|mount| mount.path().join(format!("file-{number}")));
        fs::write(&written, text).at(&written)?;
        ensure!(fs::read_to_string(&read).at(&read)? == text, "{}", read.display());
    }
    Ok(())
}

#[test]
fn forty_mounts_use_one_shared_bundle_until_it_is_removed() {
    case(MOUNT, |case| {
        let site = one_node(case, &["--certificate-life-s", "3600"])?;
        let machine = site.add(1, "fleet", &["--volume", VOLUME, "--shared"])?;
        let listed = &site.nodes.json(1, &["client", "list"])?[0];
        let years = (listed["certificate_ends_ms"].as_u64().context("no end")? / 1_000)
            .saturating_sub(SystemTime::UNIX_EPOCH.elapsed()?.as_secs())
            / (365 * 86_400);
        ensure!(listed["shared"] == true && listed["manage"].is_null() && years >= 9, "{listed}");
        let mounts = (0..40).map(|number| mount(&site, &machine, number)).collect::<anyhow::Result<Vec<_>>>()?;
        pass_around(&mounts, "text")?;
        site.nodes.brickctl(1, &["client", "remove", "fleet"])?.ok()?;
        let line = site.mount_refused(&machine, Some(&site.source(&[1], VOLUME)))?;
        ensure!(line.contains("was removed"), "{line}");
        ensure!(fs::write(mounts[39].path().join("late"), "text").is_err(), "a removed client still writes");
        Ok(())
    });
}

#[test]
fn a_mount_beyond_a_limit_is_told_which() {
    case(MOUNT, |case| {
        let site = one_node(case, &["--max-client-mounts", "1"])?;
        let source = site.source(&[1], VOLUME);
        for (name, flags, limit, advice) in [("one", &[][..], 1, "--shared"), ("fleet", &["--shared"], 4, "from 127.")]
        {
            let machine = site.add(1, name, flags)?;
            let mounts = (0..limit).map(|number| mount(&site, &machine, number)).collect::<anyhow::Result<Vec<_>>>()?;
            let line = site.mount_refused(&machine, Some(&source))?;
            let words = [&format!("has {limit} connections"), "max_client_mounts", advice];
            ensure!(words.iter().all(|word| line.contains(word)), "{line}");
            mounts.into_iter().try_for_each(Mount::unmount)?;
        }
        Ok(())
    });
}

#[test]
fn six_copies_of_an_ordinary_bundle_outlive_its_certificate() {
    const LIFE: Duration = Duration::from_secs(12);
    case(MOUNT, |case| {
        let site = one_node(case, &["--certificate-life-s", &LIFE.as_secs().to_string()])?;
        let bundle = site.bundle(1, "web", &[])?;
        let hosts = (0..6).map(|number| host(&site, number, &bundle)).collect::<anyhow::Result<Vec<_>>>()?;
        let mount_all = || -> anyhow::Result<Vec<Mount>> {
            hosts.iter().enumerate().map(|(number, machine)| mount(&site, machine, number)).collect()
        };
        let mounts = mount_all()?;
        eventually_ok("the original certificate expires", 2 * LIFE, || {
            ensure!(hosts[0].install(&bundle)?.refused(1)?.contains("expired"));
            Ok(())
        })?;
        pass_around(&mounts, "old mounts")?;
        mounts.into_iter().try_for_each(Mount::unmount)?;
        pass_around(&mount_all()?, "new mounts")?;
        let state = site.nodes.cluster_json(1)?;
        let certificates = state["clients"]["web"]["certificates"].as_array().context("no certificates")?;
        ensure!(certificates.len() <= 4, "{certificates:?}");
        Ok(())
    });
}

#[test]
fn running_mounts_adopt_a_reissued_shared_bundle_in_a_ca_rotation() {
    case(MOUNT, |case| {
        let site = one_node(case, &[])?;
        let bundle = site.bundle(1, "fleet", &["--shared"])?;
        let hosts = [host(&site, 0, &bundle)?, host(&site, 1, &bundle)?];
        let mounts = [mount(&site, &hosts[0], 0)?, mount(&site, &hosts[1], 1)?];
        let wait_for = |needs: &[&str]| {
            let clients: Vec<_> = needs.iter().map(|needs| json!({ "name": "fleet", "needs": needs })).collect();
            eventually_ok("the rotation reaches its next step", WITHIN, || {
                let status = site.nodes.json(1, &["cluster", "rotate-ca", "status"])?;
                ensure!(
                    status["pending_nodes"] == json!([]) && status["pending_clients"] == json!(clients),
                    "{status}"
                );
                Ok(())
            })
        };
        let finish = || site.nodes.brickctl(1, &["cluster", "rotate-ca", "finish"]);
        site.nodes.json(1, &["cluster", "rotate-ca", "start"])?;
        wait_for(&["reissue"])?;
        ensure!(finish()?.refused(1)?.contains("fleet"));
        eventually_ok("the mount says what it needs", WITHIN, || {
            ensure!(mounts[0].log().contains("client reissue"), "{}", mounts[0].log());
            Ok(())
        })?;
        ensure!(fs::read(&hosts[0].bundles()?[0])? == fs::read(&bundle)?, "a mount has rewritten a shared bundle");
        let reissued = site.dir.join("reissued.bundle");
        site.nodes.brickctl(1, &["client", "reissue", "fleet", "--out", &reissued.display().to_string()])?.ok()?;
        hosts[0].install(&reissued)?.ok()?;
        wait_for(&["remount"])?;
        ensure!(finish()?.refused(1)?.contains("fleet"), "the second host would lose its mount");
        hosts[1].install(&reissued)?.ok()?;
        wait_for(&[])?;
        finish()?.ok()?;
        pass_around(&mounts, "text")
    });
}

fn remote(site: &Site, bundle: &Path, line: &str) -> anyhow::Result<Ran> {
    let mut brickctl = Command::new(program("brickctl")?);
    run(brickctl.args(["--yes", "--host", site.nodes.address(1), "--bundle"]).arg(bundle).args(line.split(' ')))
}

#[test]
fn a_managing_client_has_its_volumes_quotas_and_snapshots_and_nothing_else() {
    case(MOUNT, |case| {
        let site = one_node(case, &[])?;
        site.make_volume("other", 1)?;
        let machine = site.add(1, "robot", &["--volume", VOLUME, "--manage"])?;
        let (robot, plain) =
            (site.dir.join("robot.bundle"), site.bundle(1, "plain", &["--volume", VOLUME, "--shared"])?);
        let mounted = mount(&site, &machine, 0)?;
        fs::create_dir(mounted.path().join("claim"))?;
        mounted.unmount()?;
        for line in [
            "volume quota data set /claim --bytes 1MiB",
            "volume quota data list",
            "volume quota data remove /claim",
            "volume sync data",
            "snapshot create data first --copy",
            "snapshot list data",
            "snapshot delete data first",
        ] {
            ensure!(remote(&site, &plain, line)?.refused(1)?.contains("may not call"), "{line}");
            remote(&site, &robot, line)?.ok().context(line)?;
        }
        site.audited(1, "snapshot create data first", "ok")?;
        site.nodes.brickctl(1, &["snapshot", "schedule", VOLUME, "--daily", "1", "--copy"])?.ok()?;
        let scheduled = eventually_ok("the schedule takes a snapshot", WITHIN, || {
            let list = site.nodes.json(1, &["snapshot", "list", VOLUME])?;
            Ok(list["snapshots"][0]["name"].as_str().context("there is none")?.to_owned())
        })?;
        let lines = "volume quota other set / --bytes 1MiB;volume quota other list;volume sync other;snapshot list other;\
            snapshot create other first --copy;snapshot schedule data --daily 0;volume list;volume info data;\
            volume stop data;volume delete data;volume set data min-free-disk 1;volume status data;peer token;peer list;\
            client add more --admin;client reissue robot;client remove plain;client list;cluster status;\
            cluster rotate-ca start";
        let named = ["delete", "restore"].map(|verb| format!("snapshot {verb} data {scheduled}"));
        for line in lines.split(';').chain(named.iter().map(String::as_str)) {
            let refusal = remote(&site, &robot, line)?.refused(1).context(line.to_owned())?;
            ensure!(refusal.contains("may only") || refusal.contains("may not delete"), "{line}: {refusal}");
        }
        site.audited(1, "", "refused: client 'robot' may only")?;
        let refusal = site.mount_refused(&machine, Some(&site.source(&[1], "other")))?;
        ensure!(refusal.contains("other"), "{refusal}");
        site.nodes.brickctl(1, &["client", "remove", "robot"])?.ok()?;
        ensure!(remote(&site, &robot, "snapshot list data")?.refused(1)?.contains("removed"));
        Ok(())
    });
}
