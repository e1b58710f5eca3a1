//! `brickctl csi manifest` and the clients that it adds.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::run::{program, run};
use brickfs_tests::site::{Site, VOLUME, WITHIN};
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

const SIDECARS: [&str; 4] = ["--provisioner", "provisioner:1", "--resizer", "resizer:1"];

/// The name and the rights of each client.
fn clients(site: &Site) -> anyhow::Result<Value> {
    let list = site.nodes.json(1, &["client", "list"])?;
    let mut rows: Vec<&Value> = list.as_array().context("no list")?.iter().collect();
    rows.sort_by_key(|row| row["name"].to_string());
    Ok(rows
        .iter()
        .map(|row| json!([row["name"], row["volume"], row["shared"] == true, row["manage"] == true]))
        .collect())
}

#[test]
fn the_manifests_hold_bundles_with_the_least_rights() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let manifest = |args: &[&str]| site.nodes.brickctl(1, &[&["csi", "manifest"], args].concat());
        for args in [
            &[VOLUME, "--image", "a\nkind: Pod"][..],
            &[VOLUME, "--image", ""],
            &[VOLUME, "--image", "i", "--name", "Upper_case"],
            &[VOLUME, "--image", "i", "--name", "a-"],
            &[VOLUME, "--image", "i", "--kubelet-dir", "relative"],
            &[VOLUME, "--image", "i", "--kubelet-dir", &"/long".repeat(20)],
        ] {
            manifest(args)?.refused(2)?;
        }
        manifest(&["missing", "--image", "i"])?.refused(1)?;
        ensure!(clients(&site)? == json!([]));

        let text = manifest(&[VOLUME, "--image", "\"}#${BUNDLE}", "--kubelet-dir", "/a: [b]/"])?.ok()?;
        ensure!(text.contains(r#"image: "\"}#${BUNDLE}""#) && text.contains(r#"path: "/a: [b]/pods""#), "{text}");
        ensure!(!text.contains("StorageClass"));
        let mount = json!(["csi-data-mount", VOLUME, true, false]);
        ensure!(clients(&site)? == json!([mount]));

        let text = manifest(&[&[VOLUME, "--image", "i"], &SIDECARS[..]].concat())?.ok()?;
        ensure!(text.contains("kind: StorageClass") && text.contains(r#"image: "resizer:1""#));
        ensure!(clients(&site)? == json!([["csi-data-controller", VOLUME, true, true], mount]));
        let quota = text.split("---\n").find(|object| object.contains("kind: ResourceQuota")).context("no quota")?;
        let mut classes = text.lines().filter_map(|line| line.trim().strip_prefix("priorityClassName: "));
        ensure!(classes.all(|class| quota.contains(class)), "{quota}");
        let secrets: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("  bundle: ")).collect();
        ensure!(secrets.len() == 2);
        for (secret, may_manage) in secrets.into_iter().zip([false, true]) {
            let file = site.dir.join(format!("{may_manage}.bundle"));
            fs::write(&file, serde_json::from_str::<String>(secret)?)?;
            fs::set_permissions(&file, fs::Permissions::from_mode(0o400))?;
            let mut list = Command::new(program("brickctl")?);
            list.args(["--host", site.nodes.address(1), "--bundle"])
                .arg(&file)
                .args(["volume", "quota", VOLUME, "list"]);
            let ran = run(&mut list)?;
            ensure!((ran.code == Some(0)) == may_manage, "{ran:?}");
        }

        site.bundle(1, "csi-taken-controller", &["--admin"])?;
        let before = clients(&site)?;
        let error = manifest(&[&[VOLUME, "--image", "i", "--name", "taken"], &SIDECARS[..]].concat())?.refused(1)?;
        ensure!(error.contains("other rights") && clients(&site)? == before, "{error}");
        Ok(())
    });
}

#[test]
fn upgrades_need_no_bundles_and_a_ca_rotation_makes_room_for_more() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let manifest =
            |args: &[&str]| site.nodes.brickctl(1, &[&["csi", "manifest", VOLUME, "--image", "i"], args].concat());
        let kinds = |text: &str| -> Vec<String> {
            text.lines().filter_map(|line| line.strip_prefix("kind: ")).map(str::to_owned).collect()
        };
        let mut wanted = kinds(&manifest(&SIDECARS)?.ok()?);
        wanted.retain(|kind| kind != "Secret");
        let reissue = || site.nodes.brickctl(1, &["client", "reissue", "csi-data-mount"]);
        for _ in 1..64 {
            ensure!(reissue()?.code == Some(0));
        }
        for error in [manifest(&[])?.refused(1)?, reissue()?.refused(1)?] {
            ensure!(error.contains("rotate-ca start") && !error.contains("remove"), "{error}");
        }
        let text = manifest(&[&SIDECARS[..], &["--no-secrets"]].concat())?.ok()?;
        ensure!(kinds(&text) == wanted && text.matches("\n---\n").count() == wanted.len(), "{text}");
        site.nodes.json(1, &["cluster", "rotate-ca", "start"])?;
        eventually_ok("the new CA issues bundles", WITHIN, || manifest(&[])?.ok()).map(drop)
    });
}
