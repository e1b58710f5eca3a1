//! Builds the Debian packages from the programs under test, and takes them through their life on the manual's machines:
//! install, serve a replicated volume, upgrade, remove and purge. Each machine has its own `/usr`, `/etc` and dpkg database.

use super::hosts::{self, Hosts};
use super::procedures::{FIRST_SETUP_SECTION, LAST_SETUP_SECTION, check_volume, position, run_section};
use super::read_page;
use super::transcript::parse;
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::install::make_command;
use brickfs_tests::needs::Need;
use brickfs_tests::run::{run, shell};
use std::path::Path;
use std::time::Duration;

const NEEDS: &[Need] = &[
    Need::Overlay,
    Need::Path("/var/lib/dpkg/status"),
    Need::Program("dpkg-shlibdeps"),
    Need::Program("xz"),
    Need::Program("getfattr"),
];
const NODES: [&str; 3] = ["node1", "node2", "node3"];
const ALL_PACKAGES: &str = "brickfs-server brickfs-client brickfs-cli";
/// Copies what dpkg needs of this machine's database to resolve dependencies. Without triggers, it runs no other package's scripts.
const COPY_DATABASE: &str =
    r#"mkdir -p "$1/info" "$1/updates" && cd /var/lib/dpkg && cp status "$1" && cp info/format info/*.list "$1/info""#;
/// Hides the checkout and what other tests install with `make install`. Container images tell dpkg to skip man pages.
/// `/run/systemd/system` makes the maintainer scripts call the stand-in for systemctl.
const PREPARE: &str = "cp -r $SITE/dpkg /var/lib/ && rm -f /etc/dpkg/dpkg.cfg.d/* && mkdir -p /run/systemd/system && \
    for dir in /usr/local/bin /etc/systemd/system $PWD $INSTALL_FROM; do mkdir -p $dir && mount -t tmpfs tmpfs $dir; done";
/// The names, contents and attributes of everything on a node's brick and in its state directory.
const FINGERPRINT: &str = "cd / && find srv/disk1/data var/lib/brickfs -printf '%p %y %m %s\\n' | sort && \
    find srv/disk1/data var/lib/brickfs -type f | sort | xargs -d '\\n' cksum && getfattr -Rhd -m - -e hex srv/disk1/data";

fn on(hosts: &Hosts, host: &str, line: &str) -> anyhow::Result<String> {
    hosts.run(host, line)?.ok()
}

fn dpkg_install(hosts: &Hosts, host: &str, packages: &str) -> anyhow::Result<String> {
    let files: Vec<String> = packages.split(' ').map(|name| format!("$SITE/debian/{name}_*.deb")).collect();
    on(hosts, host, &format!("dpkg --install {}", files.join(" ")))
}

fn install(site: &Path) -> anyhow::Result<Hosts> {
    let out = format!("DEB_DIR={}", site.join("debian").display());
    run(make_command().args(["deb", &out, "DEB_FLAGS=--fast --compress-type gzip --compress-system"]))?.ok()?;
    shell(COPY_DATABASE, &[&site.join("dpkg")])?.ok()?;
    let hosts = Hosts::start(site)?;
    for (host, packages) in
        NODES.map(|node| (node, ALL_PACKAGES)).into_iter().chain([("client1", "brickfs-client brickfs-cli")])
    {
        on(&hosts, host, PREPARE)?;
        dpkg_install(&hosts, host, packages)?;
    }
    Ok(hosts)
}

fn check_files(hosts: &Hosts) -> anyhow::Result<()> {
    on(hosts, "node1", "test ! -e /run/brickd.pid && test ! -e /var/lib/brickfs")?;
    let conffiles = on(hosts, "node1", "dpkg-query --show --showformat '${Conffiles}' brickfs-server brickfs-client")?;
    ensure!(
        conffiles.contains("/etc/brickfs/brickd.toml") && conffiles.contains("/etc/brickfs/client.toml"),
        "{conffiles}"
    );
    for (page, text) in
        [("brickd", r"max\-protocol"), ("mount.brickfs", r"enable\-ino32"), ("brickctl-volume-create", r"\-\-replica")]
    {
        let roff = on(hosts, "node1", &format!("zcat /usr/share/man/man8/{page}.8.gz"))?;
        ensure!(roff.contains(text), "{page} lacks {text}: {roff}");
    }
    let complete = ". /usr/share/bash-completion/completions/brickctl && COMP_WORDS=(brickctl volume crea) COMP_CWORD=2 && \
        _brickctl brickctl crea volume && echo ${COMPREPLY[*]}";
    ensure!(on(hosts, "node1", complete)? == "create\n");
    let others = "cd /usr/share && test -s zsh/vendor-completions/_brickctl && test -s fish/vendor_completions.d/brickd.fish && \
        test -x brickfs/lxc/require-volume.sh && grep ' /usr/share/brickfs/lxc/require-volume.sh' brickfs/lxc/volume.conf";
    on(hosts, "node1", others).map(drop)
}

/// An upgrade restarts nothing and keeps the settings, and a file that is open on a mount stays usable.
fn check_upgrade(hosts: &Hosts) -> anyhow::Result<()> {
    let unchanged = "cat /run/brickd.pid /etc/brickfs/brickd.toml";
    let before = on(hosts, "node1", unchanged)?;
    let said = dpkg_install(hosts, "node1", ALL_PACKAGES)?;
    ensure!(said.contains("brickd was not restarted"), "{said}");
    ensure!(on(hosts, "node1", unchanged)? == before);
    ensure!(on(hosts, "node1", "readlink /proc/$(cat /run/brickd.pid)/exe")?.ends_with(" (deleted)\n"));
    let write_across = "exec 3>/mnt/data/open.txt && echo before >&3 && \
        dpkg --install $SITE/debian/brickfs-client_*.deb >/dev/null 3>&- && echo after >&3 && sync /mnt/data/open.txt";
    on(hosts, "client1", write_across)?;
    ensure!(on(hosts, "node2", "cat /srv/disk1/data/open.txt")? == "before\nafter\n");
    Ok(())
}

fn check_removal(hosts: &Hosts) -> anyhow::Result<()> {
    on(hosts, "client1", "umount /mnt/data")?;
    on(hosts, "node1", "dpkg --remove brickfs-server && test ! -e /proc/$(cat /run/brickd.pid)/exe")?;
    on(hosts, "node1", "test -s /etc/brickfs/brickd.toml && test -s /srv/disk1/data/hello.txt")?;
    on(hosts, "node1", "cp /etc/brickfs/brickd.toml /root/")?;
    for node in ["node2", "node3"] {
        on(hosts, node, "systemctl stop brickd && cp /etc/brickfs/brickd.toml /root/")?;
    }
    for node in NODES {
        let before = on(hosts, node, FINGERPRINT)?;
        ensure!(before.contains("var/lib/brickfs/cluster.json") && before.contains("data/hello.txt"), "{before}");
        for action in ["--remove", "--purge"] {
            on(hosts, node, &format!("dpkg {action} {ALL_PACKAGES}"))?;
            ensure!(on(hosts, node, FINGERPRINT)? == before, "dpkg {action} changed the brick or state of {node}");
        }
        on(
            hosts,
            node,
            "test ! -e /usr/bin/brickd && test ! -e /usr/bin/brickctl && test ! -e /etc/brickfs/brickd.toml",
        )?;
    }
    on(hosts, "client1", "dpkg --purge brickfs-client brickfs-cli && ls /etc/brickfs/clients/*").map(drop)
}

/// The packages find the cluster as it was.
fn check_reinstallation(hosts: &Hosts) -> anyhow::Result<()> {
    for node in NODES {
        dpkg_install(hosts, node, "brickfs-server brickfs-cli")?;
        on(hosts, node, "cp /root/brickd.toml /etc/brickfs/ && systemctl start brickd")?;
    }
    eventually_ok("the volume is healthy", Duration::from_secs(60), || {
        on(hosts, "node1", "brickctl volume status data --check")
    })?;
    dpkg_install(hosts, "client1", "brickfs-client")?;
    on(hosts, "client1", "mount /mnt/data")?;
    check_volume(hosts)
}

#[test]
fn the_packages_serve_a_replicated_volume_and_leave_its_data_when_purged() {
    case(&[hosts::NEEDS, NEEDS].concat(), |case| {
        let hosts = install(&case.in_memory()?)?;
        check_files(&hosts)?;
        let sections = parse("install.md", &read_page("install.md")?)?;
        let setup = position(&sections, FIRST_SETUP_SECTION)?..=position(&sections, LAST_SETUP_SECTION)?;
        sections[setup].iter().try_for_each(|section| run_section(&hosts, section, &[]))?;
        ensure!(on(&hosts, "node1", "readlink /proc/$(cat /run/brickd.pid)/exe")? == "/usr/bin/brickd\n");
        check_upgrade(&hosts)?;
        check_removal(&hosts)?;
        check_reinstallation(&hosts)
    });
}
