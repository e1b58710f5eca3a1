//! A mount that names no volume gets the only started one. If the cluster has others, the mount and the doctor say so.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::kernel_mounts;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::{program, run, shell};
use brickfs_tests::site::Site;
use serde_json::Value;
use std::fs;
use std::process::Command;

const WARNING: &str = "chose the volume 'data'";

/// Mounts and unmounts. Returns the standard error and the log.
fn mount(site: &Site, source: Option<&str>, options: &str) -> anyhow::Result<[String; 2]> {
    let (point, log) = (site.dir.join("point"), site.dir.join("mount.log"));
    fs::create_dir_all(&point)?;
    fs::write(&log, "")?;
    let ran =
        run(Command::new(program("brickfs")?).args(source).arg(&point).args(["-o", options, "--log-file"]).arg(&log))?;
    let stderr = ran.stderr.clone();
    ran.ok()?;
    let mounted = kernel_mounts::find(&point).context("nothing is mounted")?.source;
    shell("umount \"$1\"", &[&point])?.ok()?;
    ensure!(mounted.ends_with(":/data"), "{mounted}");
    Ok([stderr, fs::read_to_string(&log)?])
}

#[test]
fn a_mount_warns_if_it_gets_its_volume_only_because_another_is_stopped() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let local = format!("socket={}", site.nodes.socket(1).display());
        let of_client = |name, rights| anyhow::Ok(format!("config={}", site.add(1, name, rights)?.config.display()));
        let (for_all, for_one) = (of_client("all", &[])?, of_client("one", &["--volume", "data"])?);
        let check = |source, options: &str, warns: bool| {
            let said = mount(&site, source, options)?;
            ensure!(said.iter().all(|text| text.contains(WARNING) == warns), "{options}: {said:?}");
            Ok(())
        };
        check(None, &local, false)?;
        site.nodes.make_volume(1, "stopped")?;
        check(None, &local, true)?;
        check(None, &for_all, true)?;
        check(None, &for_one, false)?;
        check(Some("localhost:/data"), &local, false)
    });
}

/// The level and the mount point of each finding about a line that names no volume.
fn findings(site: &Site) -> anyhow::Result<Vec<String>> {
    let line = "mount --bind \"$1/fstab\" /etc/fstab && exec \"$2\" doctor -o json --socket \"$3\"";
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", line, "sh"]).arg(&site.dir).arg(program("brickctl")?);
    let ran = run(command.arg(site.nodes.socket(1)))?;
    let report: Value = serde_json::from_str(&ran.stdout).with_context(|| format!("{ran:?}"))?;
    let all = report["findings"].as_array().context("no findings")?.iter();
    let ours = all.filter(|it| it["message"].as_str().is_some_and(|message| message.contains("names no volume")));
    Ok(ours.map(|it| format!("{} {}", it["level"], it["subject"]).replace('"', "")).collect())
}

#[test]
fn the_doctor_reports_the_fstab_lines_that_depend_on_which_volumes_are_started() {
    case(&[Need::Root, Need::Program("unshare"), Need::Path("/etc/fstab")], |case| {
        let site = Site::start(case, 1, 1)?;
        let (socket, dir) = (site.nodes.socket(1), site.dir.display());
        let local = format!("noauto,socket={}", socket.display());
        let (all, one) = (site.add(1, "all", &[])?.config, site.add(1, "one", &["--volume", "data"])?.config);
        fs::write(site.dir.join("named.toml"), "volume = \"data\"\n")?;
        let lines = [
            format!("brickfs /a fuse {local}"),
            format!("localhost:/ /b brickfs {local}"),
            format!("brickfs /c fuse noauto,config={}", all.display()),
            format!("brickfs /by-bundle fuse noauto,config={}", one.display()),
            format!("brickfs /by-config fuse {local},config={dir}/named.toml"),
            format!("brickfs#localhost:/data /by-source fuse {local}"),
            format!("#localhost:/ /comment brickfs {local}"),
        ];
        fs::write(site.dir.join("fstab"), lines.join("\n"))?;
        let check = |expected: &[&str]| {
            let found = findings(&site)?;
            ensure!(found == expected, "{found:?}");
            Ok(())
        };
        check(&[])?;
        site.nodes.make_volume(1, "second")?;
        check(&["warning /a", "warning /b", "warning /c"])?;
        site.nodes.brickctl(1, &["volume", "start", "second"])?.ok()?;
        check(&["problem /a", "problem /b", "problem /c"])
    });
}
