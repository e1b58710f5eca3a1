//! What the clusters store about a mirror, takeovers and returns, and mirrors from before cluster version 9.

use super::needs;
use super::sites::{ONE_BRICK, Sites, VOLUME, WITHIN};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::nodes::Place;
use brickfs_tests::run::{program, run};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const ARCHIVE: &str = "head -c 8M /dev/urandom >archive";
/// Far less than the archive.
const TRAFFIC_MAX: u64 = 2 << 20;

fn start(case: &Case) -> anyhow::Result<Sites> {
    Sites::start(case, &ONE_BRICK, &ONE_BRICK, Duration::ZERO)
}

#[test]
fn the_settings_survive_a_restore_and_serve_a_run_without_options() {
    case(&needs(), |case| {
        let sites = start(case)?;
        let Sites { near, far, .. } = &sites;
        near.ctl(&format!("snapshot create {VOLUME} empty"))?;
        near.edit("echo 1 >file")?;
        sites.mirror("run --keep 4")?.ok()?;
        near.restore("empty")?;
        // More than the mounts that a client may have.
        (0..40).try_for_each(|_| sites.mirror("status --check")?.ok().map(drop))?;
        for _ in 0..4 {
            near.ctl(&format!("mirror run {VOLUME} --state-dir {}/state", near.dir.display()))?;
        }
        ensure!((near.snapshots()?.len(), far.snapshots()?.len()) == (2, 4) && far.edit("ls")?.is_empty());
        for site in [near, far] {
            let info = || site.nodes.json(1, &["volume", "info", VOLUME]);
            ensure!(info()?["mirrors"][0]["keep"] == 4, "{}", info()?);
            site.ctl(&format!("mirror remove {VOLUME}"))?;
            ensure!(info()?["mirrors"].is_null());
        }
        far.edit("mkdir own").map(drop)
    });
}

#[test]
fn a_takeover_has_the_quotas_and_the_return_moves_only_the_changes() {
    case(&needs(), |case| {
        let sites = start(case)?;
        let Sites { near, far, link } = &sites;
        near.edit(&format!("{ARCHIVE}; mkdir claim; echo 1 >claim/file"))?;
        near.ctl(&format!("volume quota {VOLUME} set /claim --bytes 10MiB"))?;
        sites.mirror("run")?.ok()?;
        far.must_be_read_only()?;
        near.edit("echo lost >unmirrored; rm claim/file")?;

        far.ctl(&format!("mirror take-over {VOLUME}"))?;
        far.ctl(&format!("volume quota {VOLUME} list /claim"))?;
        ensure!(!far.ctl("client list")?.contains("near"), "the source is not locked out");
        far.edit("echo 2 >>claim/file; mv archive renamed")?;
        sites.admit()?;
        ensure!(sites.mirror("run")?.refused(1)?.contains("taken over"));

        let before = link.bytes();
        sites.mirror("return -y --prepare")?.ok()?;
        near.must_be_read_only()?;
        far.edit("echo 3 >>claim/file")?;
        sites.mirror("return -y")?.ok()?;
        ensure!(link.bytes() - before < TRAFFIC_MAX, "{} bytes have crossed", link.bytes() - before);
        ensure!(near.edit("ls; cat claim/file; mkdir again")? == "claim\nrenamed\n1\n2\n3\n");
        near.ctl(&format!("volume quota {VOLUME} list /claim"))?;
        far.must_be_read_only()?;
        let saved = near.mount(Some(&near.saved()?))?;
        ensure!(fs::read_to_string(saved.path().join("unmirrored"))? == "lost\n");
        saved.unmount()?;
        sites.cycle("run").map(drop)
    });
}

/// Makes a mirror with the older programs, upgrades the source and then the target, and follows the manual of release 0.4.0.
fn upgrade_take_over_and_return(case: &Case, brickctl: &Path, make_old: &dyn Fn(&mut Place)) -> anyhow::Result<()> {
    let mut sites = Sites::start_with(case, (&ONE_BRICK, &ONE_BRICK), Duration::ZERO, make_old)?;
    sites.near.edit(ARCHIVE)?;
    for _ in 0..4 {
        run(Command::new(brickctl).args(sites.command("run --keep 24")?.get_args()))?.ok()?;
    }
    let (history, before) = (sites.far.snapshots()?, sites.link.bytes());
    sites.near.upgrade()?;
    sites.mirror("run")?.ok()?;
    sites.far.upgrade()?;
    sites.cycle("run")?;
    let Sites { near, far, link } = &sites;
    ensure!(far.snapshots()?.starts_with(&history) && link.bytes() - before < TRAFFIC_MAX);
    far.must_be_read_only()?;

    far.ctl("client remove near")?;
    far.restore(&far.snapshots()?.pop().context("no copy")?)?;
    far.edit("echo new >note")?;
    let (dir, address) = (far.dir.display(), near.nodes.address(1));
    near.ctl(&format!("client add far --volume {VOLUME} --manage --out {dir}/near.bundle"))?;
    let back =
        format!("mirror run {VOLUME} {address}:/{VOLUME} --target-bundle {dir}/near.bundle --state-dir {dir}/state");
    far.ctl(&format!("{back} --verify"))?;
    far.ctl(&back)?;
    near.ctl("client remove far")?;
    ensure!(near.edit("cat note; mkdir again")? == "new\n");
    near.ctl(&format!("snapshot delete {VOLUME} --all"))?;
    sites.admit()?;
    sites.cycle("run --verify -y")?;
    eventually_ok("both sites are healthy", WITHIN, || {
        [near, far].iter().try_for_each(|site| site.ctl(&format!("volume status {VOLUME} --check")).map(drop))
    })
}

#[test]
fn a_mirror_of_cluster_version_8_continues_with_its_history_and_its_procedures() {
    case(&needs(), |case| {
        upgrade_take_over_and_return(case, &program("brickctl")?, &|place| {
            place.args.push("--max-protocol=4".to_owned())
        })
    });
}

#[test]
fn the_previous_release_has_made_a_mirror_that_continues() {
    case(&needs(), |case| {
        let dir = PathBuf::from(std::env::var("BRICKFS_PREVIOUS_RELEASE").context("run 'make upgrade-test'")?);
        let (brickctl, brickd) = (dir.join("brickctl"), dir.join("brickd").display().to_string());
        // Mirrors came with release 0.4.0.
        if !run(Command::new(&brickctl).arg("--help"))?.ok()?.contains("mirror") {
            return Ok(());
        }
        let swap = ["sh", "-c", r#"shift; exec "$0" "$@""#, &brickd].map(str::to_owned);
        upgrade_take_over_and_return(case, &brickctl, &|place| place.words_before = swap.to_vec())
    });
}
