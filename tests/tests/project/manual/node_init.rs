//! `brickctl node init` on one of the manual's machines: what it refuses, what it makes, and how it continues.

use super::hosts::{Hosts, NEEDS};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::needs::{Need, find_program};
use brickfs_tests::run::project_dir;
use serde_json::Value;

const NODE: &str = "node1";
const INIT: &str = "brickctl node init --disk $DISK -y";
const OPTIONS: &str = "nofail,x-systemd.before=brickd.service 0 2";
/// Everything that the command may change. Every mkfs writes to the first MiB.
const FINGERPRINT: &str = "head -c 1M $DISK | cksum; cat /etc/fstab /etc/brickfs/brickd.toml; find /srv; \
    findmnt --list | grep /srv; systemctl show -p MainPID -p UnitFileState brickd";
const WIPE: &str = "wipefs --all $DISK";

fn boot(case: &Case) -> anyhow::Result<Hosts> {
    let hosts = Hosts::start(&case.in_memory()?, &project_dir(), &[NODE])?;
    hosts.on(NODE, "make install")?;
    Ok(hosts)
}

/// Checks that a command fails with one line that contains `reason`, and changes nothing.
fn check_refused(hosts: &Hosts, line: &str, code: i32, reason: &str) -> anyhow::Result<()> {
    let before = hosts.on(NODE, FINGERPRINT)?;
    let message = hosts.run(NODE, line)?.refused(code)?;
    ensure!(message.contains(reason), "{line}: {message}");
    ensure!(hosts.on(NODE, FINGERPRINT)? == before, "{line} has changed something");
    Ok(())
}

fn check_bad_arguments(hosts: &Hosts) -> anyhow::Result<()> {
    hosts.on(NODE, "mkdir -p /srv/full /srv/busy && touch /srv/full/file && mount -t tmpfs none /srv/busy")?;
    hosts.on(NODE, "ln -s full /srv/link && echo 'none /srv/later/below tmpfs noauto' >/etc/fstab")?;
    for (arguments, code, reason) in [
        ("--disk $DISK", 2, "(320.0 MiB) will be ERASED"),
        ("--disk $DISK --mount-point /srv/later/below --replace -y", 1, "has a line for"),
        ("--disk $DISK --mount-point /srv/busy --replace -y", 1, "something is mounted"),
        ("--disk /disks/none -y", 1, "cannot find the disk"),
        ("--disk /srv/full/file -y", 1, "not a block device"),
        ("--disk $DISK -y --host node2", 2, "leave out --host"),
        ("--disk $DISK -y --fs btrfs", 1, "install the package btrfs-progs"),
        ("--disk $DISK -y --mount-point disk1", 2, "absolute path"),
        ("--disk $DISK -y --mount-point $'/srv/a\\nb'", 2, "control characters"),
        ("--disk $DISK -y --mount-point /srv/link", 1, "/srv/full is not empty"),
        ("--disk $DISK -y --mount-point /srv/full/file", 1, "Not a directory"),
        ("--disk $DISK -y --mount-point /srv/busy", 1, "something is mounted there"),
        ("--disk $DISK -y --mount-point /srv/later", 1, "has a line for /srv/later/below"),
    ] {
        check_refused(hosts, &format!("brickctl node init {arguments}"), code, reason)?;
    }
    Ok(())
}

fn check_bad_disks_and_machines(hosts: &Hosts) -> anyhow::Result<()> {
    let partition_table = r"printf '\x83\0\0\0\0\x08\0\0\0\x08' | dd of=$DISK bs=1 seek=450 && \
        printf '\x55\xaa' | dd of=$DISK bs=1 seek=510";
    for (cause, undo, reason) in [
        ("mkfs.xfs -q $DISK", ":", "signature of xfs"),
        ("mount -o ro $DISK /mnt", "umount /mnt", "mounted at /mnt"),
        ("echo UUID=$(blkid -p -o value -s UUID $DISK) /old xfs noauto >/etc/fstab", WIPE, "names it for /old"),
        ("ln -s $DISK /root/disk && echo /root/disk /old xfs >/etc/fstab", ": >/etc/fstab", "names it for /old"),
        ("mkswap $DISK", WIPE, "signature of swap"),
        (partition_table, WIPE, "signature of dos"),
        ("mount --bind -o ro /etc/fstab /etc/fstab", "umount /etc/fstab", "cannot write to /etc/fstab"),
        ("echo a=1 >>/etc/brickfs/brickd.toml", "sed -i /^a=1/d /etc/brickfs/brickd.toml", "unknown key"),
        ("rm /etc/systemd/system/brickd.service && systemctl daemon-reload", "make install", "brickfs-server"),
    ] {
        hosts.on(NODE, cause)?;
        check_refused(hosts, INIT, 1, reason)?;
        hosts.on(NODE, undo)?;
    }
    let exclusive = "perl -MFcntl -e 'sysopen(F, $ENV{DISK}, O_RDONLY | O_EXCL) or die; exit(system(@ARGV) >> 8)'";
    for (line, reason) in [
        (format!("{exclusive} {INIT}"), "opened it exclusively"),
        // The kernel keeps a partition when a loop device is detached, so it is removed whatever happens.
        (format!("trap 'delpart $DISK 1' EXIT; addpart $DISK 1 2048 2048 && {INIT}"), "it has partitions (loop"),
        (format!("unshare --mount sh -c 'mount -t tmpfs none /run/systemd && {INIT}'"), "does not run systemd"),
        (format!("setpriv --reuid 65534 {INIT}"), "as root"),
    ] {
        check_refused(hosts, &line, 1, reason)?;
    }
    Ok(())
}

/// Answers on a terminal, after running `meanwhile`.
fn answer(hosts: &Hosts, meanwhile: &str, answer: &str) -> anyhow::Result<String> {
    let line = format!(
        ": >/tmp/terminal; ln -sf pts/ptmx /dev/ptmx; \
         {{ until grep -q y/N /tmp/terminal; do sleep 0.02; done; {meanwhile} >&2; echo {answer}; }} | \
         script --quiet --return --flush --command 'brickctl node init --disk $DISK' /tmp/terminal"
    );
    let ran = hosts.run(NODE, &line)?;
    ensure!(ran.code == Some(1), "it ended with {:?}: {}{}", ran.code, ran.stdout, ran.stderr);
    Ok(ran.stdout)
}

fn check_question(hosts: &Hosts) -> anyhow::Result<()> {
    for (meanwhile, typed, reason) in [
        ("true", "n", "nothing was done"),
        ("mkdir -p /srv/disk1/file", "y", "changed meanwhile"),
        ("mkswap $DISK", "y", "signature of swap"),
    ] {
        let said = answer(hosts, meanwhile, typed)?;
        ensure!(said.contains(reason), "{meanwhile}: {said}");
    }
    ensure!(hosts.on(NODE, "cat /etc/fstab && blkid -p -o value -s TYPE $DISK")? == "swap\n");
    Ok(())
}

#[test]
fn a_refusal_changes_nothing() {
    case(NEEDS, |case| {
        let hosts = boot(case)?;
        check_bad_arguments(&hosts)?;
        check_bad_disks_and_machines(&hosts)?;
        check_question(&hosts)
    });
}

/// Runs the command with a `program` that kills it, after doing `first`.
fn interrupt(hosts: &Hosts, program: &str, first: &str) -> anyhow::Result<()> {
    let script = format!("#!/bin/sh\n{first}\nkill -KILL $PPID");
    let line = format!(
        "cd $(mktemp -d) && echo '{script}' >{program} && chmod +x {program} && PATH=$PWD:$PATH {INIT}; echo $?"
    );
    ensure!(hosts.on(NODE, &line)? == "137\n", "it was not killed in {program}");
    Ok(())
}

fn init(hosts: &Hosts, arguments: &str) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&hosts.on(NODE, &format!("brickctl node init -y -o json {arguments}"))?)?)
}

#[test]
fn an_interrupted_or_repeated_run_never_formats_again() {
    case(NEEDS, |case| {
        let hosts = boot(case)?;
        hosts.on(NODE, "printf '# no newline' >/etc/table && chmod 640 /etc/table && ln -sf table /etc/fstab")?;
        hosts.on(NODE, "printf '# no newline' >/etc/brickfs/brickd.toml")?;
        interrupt(&hosts, "mkfs.xfs", r#"/usr/sbin/mkfs.xfs "$@"; [ "$1" = -V ] && exit"#)?;
        check_refused(&hosts, INIT, 1, "erase it with 'wipefs --all /disks/first'")?;
        hosts.on(NODE, WIPE)?;

        interrupt(&hosts, "mount", "")?;
        let uuid = hosts.on(NODE, "blkid -p -o value -s UUID $DISK")?.trim().to_owned();
        interrupt(&hosts, "systemctl", r#"[ "$2" = start ] || exec /usr/bin/systemctl "$@""#)?;
        hosts.on(NODE, "mountpoint /srv/disk1 && ! systemctl is-active brickd && echo kept >/srv/disk1/file")?;
        let done = init(&hosts, "--disk $DISK")?;
        ensure!(done["formatted"] == false && done["uuid"] == uuid && done["node"] == NODE, "{done}");
        hosts.on(NODE, "systemctl is-enabled brickd && grep kept /srv/disk1/file")?;
        let files =
            hosts.on(NODE, "stat -c '%F %a' /etc/fstab /etc/table && cat /etc/fstab /etc/brickfs/brickd.toml")?;
        let wanted = format!(
            "symbolic link 777\nregular file 640\n# no newline\nUUID={uuid} /srv/disk1 xfs {OPTIONS}\n\
             # no newline\nadvertise = [\"node1:24180\"]\n"
        );
        ensure!(files == wanted, "{files}");

        // Otherwise XFS could change the fingerprint at any time.
        hosts.on(NODE, "mount -o remount,ro /srv/disk1")?;
        let before = hosts.on(NODE, FINGERPRINT)?;
        ensure!(init(&hosts, "--disk $DISK")? == done && hosts.on(NODE, FINGERPRINT)? == before);
        check_refused(&hosts, &format!("{INIT} --fs ext4"), 1, "never formatted again")?;
        check_refused(&hosts, &format!("{INIT} --mount-point /srv/other"), 1, "never formatted again")
    });
}

#[test]
fn further_disks_and_other_file_systems_leave_brickd_and_its_settings_alone() {
    case(&[NEEDS, &[Need::Program("mkfs.btrfs")]].concat(), |case| {
        let mut hosts = boot(case)?;
        let mkfs = find_program("mkfs.btrfs").context("no mkfs.btrfs")?;
        std::fs::copy(mkfs, hosts.site().join("mkfs.btrfs"))?;
        hosts.on(NODE, "cp $SITE/mkfs.btrfs /usr/sbin/ && mkdir -p /srv/disk1/taken")?;
        hosts.on(NODE, "echo \"advertise = '10.77.0.1:24180'\" >/etc/brickfs/brickd.toml")?;
        let first = init(&hosts, "--disk $DISK --fs btrfs")?;
        ensure!(first["mount_point"] == "/srv/disk2" && first["addresses"][0] == "10.77.0.1:24180", "{first}");
        let unchanged = "systemctl show -p MainPID brickd && cat /etc/brickfs/brickd.toml";
        let before = hosts.on(NODE, unchanged)?;
        ensure!(init(&hosts, "--disk $DISK")?["formatted"] == false);
        ensure!(init(&hosts, "--disk $NEW_DISK --fs ext4 --mount-point '/data/a b'")?["formatted"] == true);
        ensure!(hosts.on(NODE, unchanged)? == before);
        hosts.on(NODE, "dumpe2fs -h $NEW_DISK | grep 'Inode size:.*512'")?;

        hosts.power_off(&[NODE])?;
        hosts.power_on(&[NODE])?;
        hosts.wait_for_boot(&[NODE])?;
        hosts.on(NODE, "findmnt -t btrfs -O noatime /srv/disk2 && findmnt -t ext4 '/data/a b'")?;
        let create = "brickctl -o json volume create v --start node1:/srv/disk2/v 'node1:/data/a b/v'";
        let volume: Value = serde_json::from_str(&hosts.on(NODE, create)?)?;
        ensure!(volume["status"] == "started", "{volume}");
        hosts.on(NODE, "mount -t brickfs localhost:/v /mnt && touch /mnt/file").map(drop)
    });
}
