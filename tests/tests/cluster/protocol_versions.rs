//! Programs agree on the newest protocol version that both speak, and one without a common version is told what to upgrade.

use anyhow::{Context as _, bail, ensure};
use brickfs_common::versions::Versions;
use brickfs_tests::admin::Said;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::{HEALTHY_TIMEOUT, Nodes, VOLUME, brick_on};
use brickfs_tests::run::{program, run, shell};
use brickfs_tests::site::Site;
use brickfs_tests::wire::{Connection, Session, block_on, hello};
use serde_json::{Value, json};
use std::io::ErrorKind;
use std::process::Command;

/// The fields of `cluster status` in admin protocol 1. A `brickctl` of that version refuses any other.
const CLUSTER_FIELDS: &str =
    "answered_by cluster degraded_count degraded_sets healthy leader may_be_old no_majority nodes version";
const NODE_FIELDS: &str = "addresses certificate_ends_ms id is_reachable is_voter name role unreachable_from version";

fn fields(value: &Value) -> anyhow::Result<String> {
    let mut names: Vec<&str> = value.as_object().context("not an object")?.keys().map(String::as_str).collect();
    names.sort_unstable();
    Ok(names.join(" "))
}

#[test]
fn brickctl_gets_replies_in_its_own_version() {
    case(&[Need::Root], |case| {
        let nodes = Nodes::apart(&case.in_memory()?, 1)?;
        let status = |min, max| {
            let mut admin = nodes.admin(1)?;
            admin.versions = Versions { min, max };
            anyhow::Ok(admin.ask(&json!({"cluster_status": {}}), HEALTHY_TIMEOUT))
        };
        // The first release does not send the upper end.
        let Said::Done(older) = status(1, 0)? else { bail!("version 1 is refused") };
        ensure!(fields(&older["cluster"])? == CLUSTER_FIELDS, "{older:#}");
        ensure!(fields(&older["cluster"]["nodes"][0])? == NODE_FIELDS, "{older:#}");
        let Said::Done(newer) = status(1, 99)? else { bail!("an overlapping range is refused") };
        ensure!(newer["cluster"]["nodes"][0]["protocol"] == json!({"min": 1, "max": 6}), "{newer:#}");
        ensure!(!matches!(status(98, 99)?, Said::Done(_)));
        // The audit log has the line that the caller got.
        eventually_ok("the refusal is recorded", HEALTHY_TIMEOUT, || {
            let audit = std::fs::read_to_string(nodes.state_dir(1).join("audit.log"))?;
            ensure!(audit.contains("brickctl speaks protocol 98-99, but brickd speaks 1-6: upgrade brickd"), "{audit}");
            Ok(())
        })
    });
}

#[test]
fn a_mount_gets_the_newest_common_version_or_a_reason() {
    case(&[Need::Root], |case| {
        let nodes = Nodes::apart(&case.in_memory()?, 1)?;
        nodes.make_volume(1, VOLUME)?;
        nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        let negotiate = |min: u32, max: u32| {
            let mut call = hello(VOLUME, [u8::try_from(min + max)?; 16]);
            let offer = call.hello.as_mut().context("no handshake")?;
            (offer.protocol_min, offer.protocol_max) = (min, max);
            block_on(async { Ok(Session::over(Connection::open(&nodes.socket(1)).await?, &call).await?.1.protocol) })
        };
        ensure!((negotiate(1, 1)?, negotiate(1, 9)?) == (1, 1));
        let refusal = negotiate(8, 9).err().context("it was accepted")?.to_string();
        ensure!(refusal.ends_with("brickfs speaks protocol 8-9, but brickd speaks 1: upgrade brickd"), "{refusal}");
        Ok(())
    });
}

/// A node of an older release could not decode the entry, and would stop following the log.
#[test]
fn a_command_of_a_newer_cluster_version_stays_out_of_the_raft_log() {
    case(&[Need::Root], |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        for _ in 0..3 {
            nodes.add(&["--max-protocol", "5"])?;
        }
        nodes.join_all()?;
        nodes.wait_voters()?;
        let bricks = [1, 2, 3].map(|node| brick_on(node, &dir.join(format!("brick-{node}"))));
        let [a, b, c] = bricks.each_ref().map(String::as_str);
        for node in nodes.numbers() {
            let refusal =
                nodes.brickctl(node, &["volume", "create", "big", "disperse", "3", a, b, c, "force"])?.refused(1)?;
            ensure!(refusal.contains("needs cluster version 10, the cluster is at 9"), "{refusal}");
        }
        nodes.brickctl(1, &["volume", "create", "plain", a, b, c, "force"])?.ok()?;
        let is_logged = |command: &str| {
            let script = r#"grep -rqF --exclude=audit.log "$1" "$2""#;
            anyhow::Ok(shell(script, &[&format!("\"{command}\""), &nodes.state_dir(1)])?.code == Some(0))
        };
        ensure!(is_logged("create_volume")?, "the search does not see the log");
        ensure!(!is_logged("create_dispersed")?, "the refused command is in the log");
        Ok(())
    });
}

#[test]
fn a_cluster_that_has_finished_its_upgrade_refuses_the_older_protocol() {
    case(&[Need::Root], |case| {
        let mut nodes = Nodes::apart(&case.in_memory()?, 1)?;
        let older = nodes.add(&["--max-protocol", "1"])?;
        let refusal = nodes.brickctl(older, &["peer", "join", "--token", &nodes.token(1)?])?.refused(1)?;
        ensure!(refusal.contains("node 'node-2' supports cluster versions up to 5"), "{refusal}");

        nodes.stop(1)?;
        let start_with = |limit: &str| {
            let mut brickd = Command::new(program("brickd")?);
            brickd.arg("--state").arg(nodes.state_dir(1)).arg("--socket").arg(nodes.socket(1));
            run(brickd.args(["--listen", "none", "--log", "off", "--max-protocol", limit]))?.refused(1)
        };
        let refusal = start_with("1")?;
        ensure!(refusal.ends_with("supports only 5: remove the setting max_protocol"), "{refusal}");
        for limit in ["0", "7"] {
            let refusal = start_with(limit)?;
            ensure!(refusal.ends_with(&format!("max_protocol must be from 1 to 6, not {limit}")), "{refusal}");
        }
        nodes.start(1)?;
        nodes.wait_healthy()
    });
}

/// Version 1 has no request for an ACL, so a node cannot read that of a directory on the other node.
#[test]
fn a_squashed_client_is_judged_by_the_mode_where_the_acl_cannot_be_requested() {
    case(&[Need::Root, Need::Fuse, Need::Program("setfacl")], |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        nodes.add(&["--max-protocol", "1"])?;
        nodes.add(&[])?;
        nodes.join_all()?;
        let site = Site { nodes, dir };
        site.make_volume(VOLUME, 2)?;
        let ours = site.mount(&site.add(1, "free", &[])?, None, "free")?;
        let theirs = site.mount(&site.add(1, "squashed", &["--squash-root"])?, None, "squashed")?;
        for (name, acl, error) in [("open", "o::rwx", None), ("closed", "o::r-x", Some(ErrorKind::PermissionDenied))] {
            shell(r#"mkdir "$1" && setfacl -m "u:50002:rwx,$2" "$1""#, &[&ours.path().join(name), &acl])?.ok()?;
            // Many names, so that some are on the other node than their directory.
            for path in (0..16).map(|number| theirs.path().join(format!("{name}/{number}"))) {
                let written = std::fs::write(&path, "text").map_err(|error| error.kind());
                ensure!(written.err() == error, "{}: {written:?}", path.display());
            }
        }
        for node in [1, 2] {
            ensure!(!site.nodes.log(node).contains("cannot decode"), "{}", site.nodes.last_lines(node));
        }
        Ok(())
    });
}
