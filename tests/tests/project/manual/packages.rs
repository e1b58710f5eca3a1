//! Builds the Debian packages from the programs under test, and takes them through their life on the manual's machines:
//! install, serve a replicated volume, reboot, upgrade, remove and purge.

mod rpm;

use super::boot::{self, MACHINES};
use super::hosts::{self, Hosts};
use super::procedures::{CLUSTER, SOURCE_SECTION, check_volume, run_section};
use super::read_page;
use super::transcript::parse;
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::install::make_command;
use brickfs_tests::needs::Need;
use brickfs_tests::run::{project_dir, run, shell};
use std::path::Path;
use std::time::Duration;

const NEEDS: &[Need] = &[
    Need::Path("/proc/sys/net/ipv6"),
    Need::Path("/var/lib/dpkg/status"),
    Need::Program("dpkg-shlibdeps"),
    Need::Program("xz"),
];
const ALL_PACKAGES: &str = "brickfs-server brickfs-client brickfs-cli";
const RUNNING_PROGRAM: &str = "readlink /proc/$(systemctl show --value -p MainPID brickd)/exe";
/// The names, contents and attributes of everything on a node's brick and in its state directory.
const FINGERPRINT: &str = "cd / && find srv/disk1/data var/lib/brickfs -printf '%p %y %m %s\\n' | sort && \
    find srv/disk1/data var/lib/brickfs -type f | sort | xargs -d '\\n' cksum && getfattr -Rhd -m - -e hex srv/disk1/data";

fn dpkg_install(hosts: &Hosts, host: &str, packages: &str) -> anyhow::Result<String> {
    let files: Vec<String> = packages.split(' ').map(|name| format!("$SITE/debian/{name}_*.deb")).collect();
    hosts.on(host, &format!("dpkg --install {}", files.join(" ")))
}

fn build_debs(site: &Path) -> anyhow::Result<()> {
    let out = format!("DEB_DIR={}", site.join("debian").display());
    run(make_command().args(["deb", &out, "DEB_FLAGS=--fast --compress-type gzip --compress-system"]))?.ok().map(drop)
}

fn build_and_boot(site: &Path) -> anyhow::Result<Hosts> {
    build_debs(site)?;
    Hosts::start(site, &site.join("debian"), &MACHINES)
}

/// A message leads to its page, the manual's links to other files work, and Prometheus accepts the example.
fn check_manual_and_monitoring(hosts: &Hosts, site: &Path) -> anyhow::Result<()> {
    let advice = hosts.run("node1", "brickctl volume geo-replication vol status")?.refused(2)?;
    ensure!(advice.contains(" /usr/share/doc/brickfs/docs/mirror.md"), "{advice}");
    let links = r"cd /usr/share/doc/brickfs/docs && grep -ohP '\]\(\K[\w./-]+(?=[#)])' *.md | xargs ls -dL";
    ensure!(hosts.on("client1", links)?.contains("internals/"));
    hosts.on("node1", "cd /usr/share/brickfs && test -s grafana/brickfs.json && cp -r prometheus $SITE/")?;
    hosts.on("node1", "brickctl client add prometheus --metrics --out $SITE/prometheus/brickfs.bundle")?;
    let promtool = project_dir().join("target/tools/bin/promtool");
    let checked = shell(r#""$1" check config "$2/prometheus/prometheus.yml""#, &[&promtool, &site])?.ok()?;
    ensure!(checked.contains("rules found"), "{checked}");
    Ok(())
}

/// The crates include some of each program, and one that comes without a licence file.
fn check_notices(notices: &str) -> anyhow::Result<()> {
    for name in ["sled", "fuser", "clap", "ring", "xxhash-rust", "tonic-prost"] {
        let count = notices.lines().filter(|line| line.starts_with(&format!("{name} ")) && line.contains(": ")).count();
        ensure!(count >= 2, "{name} is not both in the list and above a text");
    }
    for text in ["Boost Software License", "Tokio Contributors", "LICENSE-BoringSSL"] {
        ensure!(notices.contains(text), "the notices lack '{text}'");
    }
    ensure!(!notices.contains("proptest"), "the notices have a crate that only tests use");
    Ok(())
}

#[test]
fn the_image_has_the_licence_notices() {
    case(&[], |case| {
        let archive = case.in_memory()?.join("image.tar");
        run(make_command().arg("image").arg(format!("IMAGE_ARCHIVE={}", archive.display())))?.ok()?;
        let read = r#"tar -xOf "$1" layer.tar | tar -xO ./usr/share/doc/brickfs/THIRD-PARTY-NOTICES"#;
        check_notices(&shell(read, &[&archive])?.ok()?)
    });
}

fn check_files(hosts: &Hosts) -> anyhow::Result<()> {
    hosts.on("node1", "! systemctl is-active brickd && test ! -e /var/lib/brickfs")?;
    let conffiles = hosts.on("node1", "dpkg-query --show --showformat '${Conffiles}' brickfs-server brickfs-client")?;
    ensure!(
        conffiles.contains("/etc/brickfs/brickd.toml") && conffiles.contains("/etc/brickfs/client.toml"),
        "{conffiles}"
    );
    for (page, text) in
        [("brickd", r"max\-protocol"), ("mount.brickfs", r"enable\-ino32"), ("brickctl-volume-create", r"\-\-replica")]
    {
        let roff = hosts.on("node1", &format!("zcat /usr/share/man/man8/{page}.8.gz"))?;
        ensure!(roff.contains(text), "{page} lacks {text}: {roff}");
    }
    for package in ALL_PACKAGES.split(' ') {
        check_notices(&hosts.on("node1", &format!("cat /usr/share/doc/{package}/THIRD-PARTY-NOTICES"))?)?;
    }
    let complete = ". /usr/share/bash-completion/completions/brickctl && COMP_WORDS=(brickctl volume crea) COMP_CWORD=2 && \
        _brickctl brickctl crea volume && echo ${COMPREPLY[*]}";
    ensure!(hosts.on("node1", complete)? == "create\n");
    let others = "cd /usr/share && test -s zsh/vendor-completions/_brickctl && test -s fish/vendor_completions.d/brickd.fish && \
        test -x brickfs/lxc/require-volume.sh && grep ' /usr/share/brickfs/lxc/require-volume.sh' brickfs/lxc/volume.conf";
    hosts.on("node1", others).map(drop)
}

/// An upgrade restarts nothing and keeps the settings, and a file that is open on a mount stays usable.
fn check_upgrade(hosts: &Hosts) -> anyhow::Result<()> {
    let unchanged = "systemctl show -p MainPID brickd && cat /etc/brickfs/brickd.toml";
    let before = hosts.on("node1", unchanged)?;
    let said = dpkg_install(hosts, "node1", ALL_PACKAGES)?;
    ensure!(said.contains("brickd was not restarted"), "{said}");
    ensure!(hosts.on("node1", unchanged)? == before);
    ensure!(hosts.on("node1", RUNNING_PROGRAM)?.ends_with(" (deleted)\n"));
    let write_across = "exec 3>/mnt/data/open.txt && echo before >&3 && \
        dpkg --install $SITE/debian/brickfs-client_*.deb >/dev/null 3>&- && echo after >&3 && sync /mnt/data/open.txt";
    hosts.on("client1", write_across)?;
    ensure!(hosts.on("node2", "cat /srv/disk1/data/open.txt")? == "before\nafter\n");
    Ok(())
}

fn check_removal(hosts: &Hosts) -> anyhow::Result<()> {
    hosts.on("client1", "umount /mnt/data")?;
    hosts.on("node1", "dpkg --remove brickfs-server && ! systemctl is-active brickd")?;
    hosts.on("node1", "test -s /etc/brickfs/brickd.toml && test -s /srv/disk1/data/hello.txt")?;
    hosts.on("node1", "cp /etc/brickfs/brickd.toml /root/")?;
    for node in ["node2", "node3"] {
        hosts.on(node, "systemctl stop brickd && cp /etc/brickfs/brickd.toml /root/")?;
    }
    for node in CLUSTER {
        let before = hosts.on(node, FINGERPRINT)?;
        ensure!(before.contains("var/lib/brickfs/cluster.json") && before.contains("data/hello.txt"), "{before}");
        for action in ["--remove", "--purge"] {
            hosts.on(node, &format!("dpkg {action} {ALL_PACKAGES}"))?;
            ensure!(hosts.on(node, FINGERPRINT)? == before, "dpkg {action} changed the brick or state of {node}");
        }
        hosts.on(
            node,
            "test ! -e /usr/bin/brickd && test ! -e /usr/bin/brickctl && test ! -e /etc/brickfs/brickd.toml",
        )?;
    }
    hosts.on("client1", "dpkg --purge brickfs-client brickfs-cli && ls /etc/brickfs/clients/*").map(drop)
}

/// The packages find the cluster as it was.
fn check_reinstallation(hosts: &Hosts) -> anyhow::Result<()> {
    for node in CLUSTER {
        dpkg_install(hosts, node, "brickfs-server brickfs-cli")?;
        hosts.on(node, "cp /root/brickd.toml /etc/brickfs/ && systemctl start brickd")?;
    }
    eventually_ok("the volume is healthy", Duration::from_secs(60), || {
        hosts.on("node1", "brickctl volume status data --check")
    })?;
    dpkg_install(hosts, "client1", "brickfs-client")?;
    hosts.on("client1", "mount -o fg /mnt/data")?;
    check_volume(hosts)
}

#[test]
fn the_packages_serve_a_replicated_volume_across_reboots_and_leave_its_data_when_purged() {
    case(&[hosts::NEEDS, NEEDS].concat(), |case| {
        let site = case.in_memory()?;
        let mut hosts = build_and_boot(&site)?;
        let mut sections = parse("install.md", &read_page("install.md")?)?;
        sections.retain(|section| section.title != SOURCE_SECTION);
        run_section(&hosts, &sections[0], &[])?;
        check_files(&hosts)?;
        sections[1..].iter().try_for_each(|section| run_section(&hosts, section, &[]))?;
        ensure!(hosts.on("node1", RUNNING_PROGRAM)? == "/usr/bin/brickd\n");
        check_manual_and_monitoring(&hosts, &site)?;
        boot::check_reboots(&mut hosts)?;
        boot::check_journal_priorities(&hosts)?;
        check_upgrade(&hosts)?;
        check_removal(&hosts)?;
        check_reinstallation(&hosts)?;
        boot::check_shutdown_while_waiting(&mut hosts)
    });
}
