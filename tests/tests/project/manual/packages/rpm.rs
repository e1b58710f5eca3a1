//! Compares the RPM packages with the Debian ones, and runs their programs and scripts on one of the manual's machines.
//! That machine has no `rpm`, so the test unpacks the packages and calls the scripts in the order that `rpm` would.

use super::{ALL_PACKAGES, NEEDS, RUNNING_PROGRAM, build_debs};
use crate::manual::hosts::{self, Hosts};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::install::make_command;
use brickfs_tests::needs::Need;
use brickfs_tests::run::{run, shell};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const RPM_NEEDS: &[Need] = &[Need::Program("rpmbuild"), Need::Program("rpm2archive")];
/// The type, mode and link target of each file, and the contents of all but the programs, which are stripped differently.
const LIST_FILES: &str =
    r"find . ! -type d -printf '%p %y %m %l\n' && find . -type f ! -path './usr/bin/*' -exec cksum {} +";
const UNPACK: &str = "for archive in $SITE/brickfs-*.tar; do tar --no-overwrite-dir -xf $archive -C / || exit; done";
/// Gives the machine the layout of Fedora 42.
const MERGE_SBIN: &str =
    "tar -c -C /usr/sbin . | tar -x --skip-old-files -C /usr/bin && rm -r /usr/sbin && ln -s bin /usr/sbin";

/// Builds both kinds of package at the same time, the RPM ones without compression.
fn build_both(site: &Path) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let debs = scope.spawn(|| build_debs(site));
        let out = format!("RPM_DIR={}", site.join("rpm").display());
        run(make_command().args(["rpm", &out, "RPM_FLAGS=--define '_binary_payload w0.ufdio'"]))?.ok()?;
        debs.join().ok().context("the thread for 'make deb' panicked")?
    })
}

/// Runs a shell command in `site`, with the files of the package `name` in `$deb` and `$rpm`.
fn with_package(site: &Path, name: &str, line: &str) -> anyhow::Result<String> {
    let version = env!("CARGO_PKG_VERSION").replace('-', "~");
    let files = format!("deb=$(ls debian/$2_{version}-1_*.deb) && rpm=$(ls rpm/$2-{version}-1.*.rpm)");
    shell(&format!(r#"cd "$1" && {files} && {line}"#), &[&site, &name])?.ok()
}

/// Fields of an RPM package's header, in the given query format.
fn query(site: &Path, name: &str, format: &str) -> anyhow::Result<String> {
    with_package(site, name, &format!(r#"rpm --dbpath "$1/database" --query --package $rpm --queryformat '{format}'"#))
}

/// Checks that both packages have the same files, apart from their formats' conventions. Leaves the RPM's in `NAME.tar`.
fn compare_files(site: &Path, name: &str) -> anyhow::Result<()> {
    let unpack = "mkdir $2.deb $2.rpm && dpkg-deb --extract $deb $2.deb && \
        rpm2archive --nocompression - <$rpm >$2.tar && tar -xpf $2.tar -C $2.rpm && \
        cmp $2.deb/usr/share/doc/$2/THIRD-PARTY-NOTICES $2.rpm/usr/share/licenses/$2/THIRD-PARTY-NOTICES && \
        rm $2.deb/usr/share/doc/$2/THIRD-PARTY-NOTICES $2.deb/usr/share/doc/$2/copyright && rm -r $2.rpm/usr/share/licenses/$2 && \
        mv $2.rpm/usr/share/zsh/site-functions $2.rpm/usr/share/zsh/vendor-completions";
    with_package(site, name, unpack)?;
    let list = |format: &str| {
        let text = with_package(site, name, &format!("cd $2.{format} && {LIST_FILES}"))?;
        anyhow::Ok(text.lines().map(str::to_owned).collect::<BTreeSet<String>>())
    };
    let (deb, rpm) = (list("deb")?, list("rpm")?);
    let (only_deb, only_rpm): (Vec<_>, Vec<_>) = (deb.difference(&rpm).collect(), rpm.difference(&deb).collect());
    ensure!(deb == rpm, "{name}: only the .deb has {only_deb:#?}, and only the .rpm has {only_rpm:#?}");
    Ok(())
}

/// Checks that an upgrade keeps the same settings, that no data belongs to the package, and that it lacks no dependency.
fn compare_headers(site: &Path, name: &str) -> anyhow::Result<()> {
    let files = query(site, name, r"[%{FILEFLAGS:fflags} %{FILENAMES}\n]")?;
    let kept: Vec<&str> = files.lines().filter_map(|line| line.strip_prefix("cn ")).collect();
    let conffiles = with_package(
        site,
        name,
        "dpkg-deb --control $deb $2.control && find $2.control -name conffiles | xargs -r cat",
    )?;
    ensure!(
        kept == conffiles.lines().collect::<Vec<_>>(),
        "{name}: {kept:?} are noreplace, but dpkg keeps {conffiles:?}"
    );
    ensure!(files.lines().all(|line| line.contains(" /usr/") || line.contains(" /etc/brickfs")), "{files}");

    let of_rpm = query(site, name, r"[%{REQUIRENAME}\n][%{RECOMMENDNAME}\n]")?;
    let of_deb = with_package(site, name, "dpkg-deb --show --showformat '${Depends},${Recommends}' $deb")?;
    // Each tool finds the libraries itself.
    for needed in of_deb.split(',').map(str::trim).filter(|it| !it.is_empty() && !it.starts_with("lib")) {
        let needed = if needed == "openssh-client" { "openssh-clients" } else { needed };
        ensure!(of_rpm.lines().any(|line| line == needed), "the .rpm of {name} does not ask for {needed}");
    }
    Ok(())
}

fn check_installation(hosts: &Hosts) -> anyhow::Result<()> {
    hosts.on("node1", UNPACK)?;
    ensure!(hosts.on("node1", "sh $SITE/POSTIN 1")?.is_empty());
    hosts.on("node1", "! systemctl is-active brickd && test ! -e /var/lib/brickfs")?;
    hosts.on("node1", "mkfs.xfs -q $DISK && mount $DISK /srv && systemctl enable --now brickd")?;
    ensure!(hosts.on("node1", RUNNING_PROGRAM)? == "/usr/bin/brickd\n");
    hosts.on("node1", "brickctl volume create data node1:/srv/data && brickctl volume start data")?;
    hosts.on("node1", "mount -t brickfs localhost:/data /mnt && echo hello >/mnt/hello.txt && umount /mnt")?;
    ensure!(hosts.on("node1", "cat /srv/data/hello.txt")? == "hello\n");

    hosts.on("node1", MERGE_SBIN)?;
    let read = "mount -t brickfs localhost:/data /mnt && cat /mnt/hello.txt && umount /mnt";
    ensure!(hosts.on("node1", read)? == "hello\n");
    Ok(())
}

fn check_upgrade_and_removal(hosts: &Hosts) -> anyhow::Result<()> {
    let process = "systemctl is-active brickd && systemctl show -p MainPID brickd";
    let before = hosts.on("node1", process)?;
    let said = hosts.on("node1", "sh $SITE/POSTIN 2 && sh $SITE/PREUN 1 && sh $SITE/POSTUN 1")?;
    ensure!(said.contains("brickd was not restarted"), "{said}");
    ensure!(hosts.on("node1", process)? == before);

    let link = "test -L /etc/systemd/system/multi-user.target.wants/brickd.service";
    hosts.on("node1", &format!("{link} && sh $SITE/PREUN 0 && ! systemctl is-active brickd"))?;
    hosts.on("node1", &format!("rm /usr/lib/systemd/system/brickd.service && sh $SITE/POSTUN 0 && ! {link}"))?;
    hosts.on("node1", "test -s /srv/data/hello.txt && test -s /var/lib/brickfs/cluster.json").map(drop)
}

#[test]
fn the_rpm_packages_match_the_debian_ones_and_serve_a_volume() {
    case(&[hosts::NEEDS, NEEDS, RPM_NEEDS].concat(), |case| {
        let site = case.in_memory()?;
        build_both(&site)?;
        for name in ALL_PACKAGES.split(' ') {
            compare_files(&site, name)?;
            compare_headers(&site, name)?;
        }
        for script in ["POSTIN", "PREUN", "POSTUN"] {
            fs::write(site.join(script), query(&site, "brickfs-server", &format!("%{{{script}}}"))?)?;
        }
        let hosts = Hosts::start(&site, &site.join("rpm"), &["node1"])?;
        check_installation(&hosts)?;
        check_upgrade_and_removal(&hosts)
    });
}
