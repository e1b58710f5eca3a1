//! `brickctl peer probe` through the SSH servers of the manual's machines, with hosts that fail in different ways.

use super::hosts::{Hosts, NEEDS, WITHIN};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::run::project_dir;
use serde_json::{Value, json};

/// Records the arguments and the input of every `ssh`.
const RECORD_SSH: &str = r#"cat >/usr/local/bin/ssh <<'END' && chmod +x /usr/local/bin/ssh
#!/bin/sh
[ "$1" != -G ] || exec /usr/bin/ssh "$@"
echo "$@" >>/tmp/arguments
token=$(cat)
echo "$token" >>/tmp/tokens
echo "$token" | /usr/bin/ssh "$@"
END"#;

fn check_bad_hosts(hosts: &Hosts) -> anyhow::Result<()> {
    for bad in ["-oProxyCommand=true", "root@-v", "-v@node2", "node2;true", "node2:24180", ""] {
        let message = hosts.run("node1", &format!("brickctl peer probe -- node2 '{bad}'"))?.refused(2)?;
        ensure!(message.contains("is not a host"), "{message}");
    }
    hosts.on("node1", "test ! -e /tmp/arguments")?;
    let message = hosts.run("node1", "PATH=/none /usr/local/bin/brickctl peer probe node2")?.refused(1)?;
    ensure!(message.contains("node2: cannot run ssh"), "{message}");
    Ok(())
}

fn check_failures(hosts: &Hosts) -> anyhow::Result<()> {
    let ran = hosts.run("node1", "brickctl peer probe unknown client1 node3 nobody@node2 root@node2 localhost")?;
    ensure!(ran.code == Some(1), "{:?}", ran.code);
    ensure!(
        ran.stdout == "Node 'node2' has joined the cluster.\nNode 'node1' is already a member.\n",
        "{}",
        ran.stdout
    );
    let reasons = [
        "unknown: ssh failed: Could not resolve",
        "client1: brickctl is not installed",
        "node3: cannot reach brickd",
        "nobody@node2: ssh failed: nobody@node2: Permission denied",
    ];
    let is_given = |(line, reason): (&str, &str)| line.starts_with(&format!("brickctl: {reason}"));
    ensure!(ran.stderr.lines().count() == 4 && ran.stderr.lines().zip(reasons).all(is_given), "{}", ran.stderr);

    hosts.on("node3", "systemctl start brickd && brickctl volume create own --force node3:/own")?;
    let ran = hosts.run("node1", "brickctl peer probe -o json node3 node2")?;
    let (rows, error): (Value, Value) = (serde_json::from_str(&ran.stdout)?, serde_json::from_str(&ran.stderr)?);
    ensure!(ran.code == Some(1) && error["exit_code"] == 1 && rows[0]["state"] == "failed", "{rows} {error}");
    ensure!(rows[0]["error"].as_str().is_some_and(|text| text.contains("has volumes ('own')")), "{rows}");
    ensure!(
        rows[1] == json!({"host": "node2", "state": "already_member", "node": "node2", "reachable": true}),
        "{rows}"
    );
    Ok(())
}

/// A member is a success under any name, and also while it is down. A machine that only has a member's name is not.
fn check_members(hosts: &Hosts) -> anyhow::Result<()> {
    hosts.on("node1", "printf 'Host second\\nHostName node2\\n' >>/root/.ssh/config")?;
    let said = hosts.on("node1", "brickctl peer probe second 10.77.0.2")?;
    ensure!(said == "Node 'node2' is already a member.\n".repeat(2), "{said}");
    hosts.on("node2", "systemctl stop brickd")?;
    eventually_ok("node2 is reported as unreachable", WITHIN, || {
        hosts.on("node1", "brickctl peer probe node2 | grep 'already a member, but is unreachable'")
    })?;
    hosts.on("node2", "rm -r /var/lib/brickfs && systemctl start brickd")?;
    let message = hosts.run("node1", "brickctl peer probe node2")?.refused(1)?;
    ensure!(message.contains("does not let this node join"), "{message}");
    Ok(())
}

#[test]
fn each_failing_host_gets_one_line_and_the_others_join() {
    case(NEEDS, |case| {
        let hosts = Hosts::start(&case.in_memory()?, &project_dir(), &["node1", "node2", "node3", "client1"])?;
        for node in ["node1", "node2"] {
            hosts.on(node, "make install && systemctl start brickd")?;
        }
        hosts.on("node3", "make install")?;
        hosts.on("node1", &format!("echo 'BatchMode yes' >>/root/.ssh/config && {RECORD_SSH}"))?;
        check_bad_hosts(&hosts)?;
        check_failures(&hosts)?;
        check_members(&hosts)?;

        let tokens = hosts.on("node1", "cat /tmp/tokens")?;
        let seen = hosts.on("node1", "cat /tmp/arguments && journalctl -o cat")? + &hosts.on("node2", "journalctl")?;
        ensure!(tokens.lines().count() > 5 && tokens.lines().all(|token| !seen.contains(token)), "a token has leaked");
        Ok(())
    });
}

/// Root's key is turned away as on cloud images. `admin` may use sudo, and `guest` needs a password for it.
const ADD_USERS: &str = r#"for user in admin guest; do useradd -m -p '*' $user && install -d /home/$user/.ssh &&
  install -m 644 /root/.ssh/authorized_keys /home/$user/.ssh/ || exit; done
printf 'admin ALL=NOPASSWD: /usr/local/bin/brickctl\nguest ALL=ALL\n' >/etc/sudoers.d/test
sed -i 's/^/command="echo Log in as admin.; exit 142" /' /root/.ssh/authorized_keys"#;
/// Every machine has the same address on the network of its default route, as under VirtualBox.
const ADD_NAT: &str = "ip link add outer up type veth peer name nowhere && ip link set nowhere up && \
    ip address add 10.0.2.15/24 dev outer && ip route add default dev outer";

fn must_advertise(hosts: &Hosts, expected: &[&str]) -> anyhow::Result<()> {
    let peers: Vec<Value> = serde_json::from_str(&hosts.on("node1", "brickctl -o json peer list")?)?;
    let mut found: Vec<String> = peers.iter().map(|peer| peer["addresses"].to_string()).collect();
    found.sort();
    let expected: Vec<String> = expected.iter().map(|ip| json!([format!("{ip}:24180")]).to_string()).collect();
    ensure!(found == expected, "{found:?}");
    Ok(())
}

#[test]
fn a_user_with_sudo_forms_the_cluster_on_the_network_that_is_named() {
    case(NEEDS, |case| {
        let all = ["node1", "node2", "node3", "node4"];
        let (hosts, nodes) = (Hosts::start(&case.in_memory()?, &project_dir(), &all)?, &all[..3]);
        for node in all {
            hosts.on(node, &format!("{ADD_NAT} && make install && systemctl start brickd && {ADD_USERS}"))?;
        }
        for (host, reason) in [("node2", "Log in as admin."), ("guest@node2", "sudo: a password is required")] {
            let message = hosts.run("node1", &format!("brickctl peer probe {host}"))?.refused(1)?;
            ensure!(message.contains(reason), "{message}");
        }
        must_advertise(&hosts, &["10.0.2.15"])?;

        hosts.on("node1", "printf 'Host second\\nHostName 10.77.0.2\\n' >>/root/.ssh/config")?;
        hosts.on("node1", "brickctl peer probe admin@second admin@node3")?;
        let named = ["10.77.0.1", "10.77.0.2", "10.77.0.3"];
        must_advertise(&hosts, &named)?;
        nodes.iter().try_for_each(|node| hosts.on(node, "systemctl restart brickd").map(drop))?;
        eventually_ok("the cluster is healthy", WITHIN, || hosts.on("node1", "brickctl cluster status --check"))?;
        hosts.on("node1", "brickctl volume create data --replica 3 --force --start node{1,2,3}:/srv/data")?;
        must_advertise(&hosts, &named)?;

        hosts.on(
            "node1",
            "echo a long passphrase >/root/key && brickctl cluster backup /root/backup --passphrase-file /root/key",
        )?;
        for line in ["systemctl stop brickd && rm -r /var/lib/brickfs", "systemctl start brickd"] {
            nodes.iter().try_for_each(|node| hosts.on(node, line).map(drop))?;
        }
        hosts.on("node1", "brickctl -y cluster restore /root/backup --passphrase-file /root/key")?;
        hosts.on("node1", "brickctl peer probe admin@node2 admin@node3")?;
        must_advertise(&hosts, &named)?;

        // The setting wins over the choice.
        let configure = r#"echo 'advertise = ["10.77.0.14:24180"]' >/etc/brickfs/brickd.toml"#;
        hosts
            .on("node4", &format!("ip address add 10.77.0.14/24 dev lan && {configure} && systemctl restart brickd"))?;
        let ran = hosts.run("node1", "brickctl peer probe admin@node4")?;
        ensure!(ran.code == Some(0) && ran.stderr.contains("'node4' advertises 10.77.0.14:24180, not"), "{ran:?}");
        Ok(())
    });
}
