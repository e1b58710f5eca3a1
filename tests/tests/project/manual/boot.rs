//! Shuts down and boots the cluster that the installation page has set up, and checks what systemd made of it.

use super::hosts::{Hosts, WITHIN};
use super::procedures::CLUSTER;
use anyhow::{Context as _, ensure};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::run::run;

pub const MACHINES: [&str; 4] = ["node1", "node2", "node3", "client1"];
/// A service that needs the volume both to start and to stop.
const ADD_SERVICE: &str = "cat >/etc/systemd/system/app.service <<'END' && systemctl enable --now app
[Unit]
RequiresMountsFor=/mnt/data
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sh -ec 'cat /mnt/data/hello.txt; echo start >>/mnt/data/%H.txt'
ExecStop=sh -ec 'echo stop >>/mnt/data/%H.txt; sync /mnt/data/%H.txt'
[Install]
WantedBy=multi-user.target
END";

fn wait_for(hosts: &Hosts, host: &str, line: &str) -> anyhow::Result<String> {
    eventually_ok(line, WITHIN, || hosts.on(host, line))
}

fn wait_until_healthy(hosts: &Hosts) -> anyhow::Result<()> {
    hosts.wait_for_boot(&MACHINES)?;
    wait_for(hosts, "node1", "brickctl volume status data --check").map(drop)
}

/// Two restarts of everything. In the first, the client stops and boots before the servers. In the second, it stops last.
pub fn check_reboots(hosts: &mut Hosts) -> anyhow::Result<()> {
    let fstab = hosts.on("client1", "cat /etc/fstab")?.replace("node1,node2,node3", "localhost");
    hosts.on("node1", &format!("echo '{fstab}' >>/etc/fstab && {ADD_SERVICE}"))?;
    hosts.on("client1", ADD_SERVICE)?;
    // Without bg, this second mount would give up before the servers start.
    hosts.on("client1", "sed -i 'p; s|/mnt/data|/mnt/brief|; s|_netdev|&,timeout=1|' /etc/fstab")?;
    hosts.power_off(&["client1", "node1"])?;
    hosts.power_off(&["node2", "node3"])?;

    hosts.power_on(&["client1"])?;
    wait_for(hosts, "client1", "journalctl --until -3s -t brickfs --grep '/mnt/brief: .*waiting for a server'")?;
    let states = hosts.run("client1", "systemctl is-active mnt-data.mount mnt-brief.mount app")?.stdout;
    ensure!(states == "activating\nactivating\ninactive\n", "{states}");
    ensure!(hosts.on("client1", "systemctl show --value -p TimeoutUSec mnt-data.mount")? == "infinity\n");
    let report = hosts.run("client1", "brickctl doctor")?.stdout;
    ensure!(report.contains("/mnt/data: it is in /etc/fstab, but not mounted"), "{report}");
    boot_servers_with_bindv6only(hosts)?;
    wait_for(hosts, "client1", "systemctl is-active mnt-brief.mount")?;
    let notes = hosts.on("client1", "cat /mnt/data/{client1,node1}.txt")?;
    ensure!(notes == "start\nstop\nstart\n".repeat(2), "{notes}");
    hosts.on("node2", "systemctl show -p After brickd | grep srv-disk1.mount")?;

    for host in ["client1", "node1"] {
        hosts.on(host, "systemctl disable --now app")?;
    }
    hosts.power_off(&CLUSTER)?;
    hosts.power_off(&["client1"])?;
    hosts.power_on(&MACHINES)?;
    wait_until_healthy(hosts)?;
    MACHINES.iter().try_for_each(|host| check_no_unit_failed(hosts, host).context(*host))?;
    hosts.on("client1", "systemctl start /mnt/data /mnt/brief && systemctl stop /mnt/brief")?;
    hosts.on("node1", "systemctl start /mnt/data && systemctl stop /mnt/data").map(drop)
}

/// A mount that still waits for its servers does not hold up a shutdown.
pub fn check_shutdown_while_waiting(hosts: &mut Hosts) -> anyhow::Result<()> {
    hosts.power_off(&CLUSTER)?;
    hosts.on("client1", "mkdir /mnt/late && sed -i s/brief/late/ /etc/fstab && systemctl daemon-reload")?;
    hosts.on("client1", "systemctl start --no-block /mnt/late")?;
    wait_for(hosts, "client1", "journalctl -t brickfs --grep '/mnt/late: .*waiting for a server'")?;
    hosts.power_off(&["client1"])
}

/// The setting belongs to each network namespace. The machines reach each other over IPv4 only.
fn boot_servers_with_bindv6only(hosts: &mut Hosts) -> anyhow::Result<()> {
    for node in CLUSTER {
        run(hosts.in_network_of(node)?.args(["sh", "-c", "echo 1 >/proc/sys/net/ipv6/bindv6only"]))?.ok()?;
    }
    hosts.power_on(&CLUSTER)?;
    wait_until_healthy(hosts)?;
    hosts.on("node1", "for to in {127.0.0.1,::1}/{24180,24181}; do true <>/dev/tcp/$to || exit; done").map(drop)
}

/// The journal covers all boots and shutdowns.
fn check_no_unit_failed(hosts: &Hosts, host: &str) -> anyhow::Result<()> {
    let shutdowns = hosts.on(host, "journalctl -q -o cat UNIT=umount.target JOB_TYPE=start JOB_RESULT=done")?;
    ensure!(shutdowns.lines().count() == 2, "the journal lacks a shutdown: {shutdowns}");
    let failed_units = hosts.on(host, "journalctl --field UNIT_RESULT")?;
    let jobs = hosts.on(host, "journalctl --field JOB_RESULT")?;
    let warnings = hosts.on(host, "journalctl -t systemd -p warning")?;
    ensure!(
        failed_units.is_empty() && jobs == "done\n" && !warnings.contains("cycle"),
        "{failed_units}{jobs}{warnings}"
    );
    Ok(())
}

/// Log lines and fatal errors of both programs have their priorities.
pub fn check_journal_priorities(hosts: &Hosts) -> anyhow::Result<()> {
    hosts.on("node2", "systemd-run --collect brickd && systemd-run --collect brickfs --foreground /missing")?;
    let warns =
        "env NOTIFY_SOCKET=/missing brickd --config /dev/null --listen none --state /tmp/state --socket /tmp/socket";
    hosts.on("node2", &format!("systemd-run --unit second -p SyslogIdentifier=brickd {warns}"))?;
    for (program, priority, words) in [
        ("brickd", 3, "another brickd"),
        ("brickd", 4, "^WARN .*cannot tell systemd"),
        ("brickd", 6, "^INFO .*serving"),
        ("brickfs", 3, "mount point /missing"),
    ] {
        wait_for(hosts, "node2", &format!("journalctl -o cat -t {program} PRIORITY={priority} | grep '{words}'"))?;
    }
    hosts.on("node2", "systemctl stop second").map(drop)
}
