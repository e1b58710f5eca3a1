//! Finds the BrickFS mounts of this machine that are missing, dead or hung. systemd calls the last two active.

use super::findings::{About, Check, Findings};
use super::{THIS_MACHINE, client_kernel};
use brickfs_client::mount_table::{self, Entry, FS_TYPE};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// Longer than a failover.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How many mounts are probed at once, each on a thread.
const BATCH: usize = 256;

/// Checks the topmost mount of each directory.
pub fn check(findings: &mut Findings) {
    let Ok(table) = std::fs::read("/proc/self/mountinfo") else {
        return findings.about(Check::Mounts, THIS_MACHINE).warning("cannot read the mount table", "mount /proc");
    };
    let topmost: BTreeMap<PathBuf, Entry> = mount_table::entries(&table).map(|it| (it.point.clone(), it)).collect();
    let mounts: Vec<Entry> = topmost.into_values().filter(|mount| mount.fs_type == FS_TYPE).collect();
    check_fstab(findings, &mounts);
    if !mounts.is_empty() {
        let points: BTreeSet<&Path> = mounts.iter().map(|mount| mount.point.as_path()).collect();
        let is_inner = |mount: Entry| mount.point.ancestors().skip(1).any(|above| points.contains(above));
        client_kernel::check_release(findings, mount_table::entries(&table).any(is_inner));
    }
    for batch in mounts.chunks(BATCH) {
        let answers: Vec<_> = batch.iter().map(probe).collect();
        let deadline = Instant::now() + TIMEOUT;
        for (mount, answer) in batch.iter().zip(answers) {
            let answer = answer.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
            judge(&mut findings.about(Check::Mounts, mount.point.display().to_string()), &mount.source, answer);
        }
    }
}

/// Programs would write to the local disk below such a directory.
fn check_fstab(findings: &mut Findings, mounts: &[Entry]) {
    let is_mounted = |point: &Path| mounts.iter().any(|mount| mount.point == point);
    let fstab = std::fs::read("/etc/fstab").unwrap_or_default();
    for point in String::from_utf8_lossy(&fstab).lines().filter_map(mounted_at_boot) {
        if !is_mounted(&point) && !resolve(&point).is_some_and(|point| is_mounted(&point)) {
            findings.about(Check::Mounts, point.display().to_string()).problem(
                "it is in /etc/fstab, but not mounted",
                "mount it; 'journalctl -t brickfs' shows why a mount has failed or is waiting",
            );
        }
    }
}

fn mounted_at_boot(line: &str) -> Option<PathBuf> {
    let mut fields = line.split_whitespace();
    let (source, point, fs_type) = (fields.next()?, fields.next()?, fields.next()?);
    let is_ours =
        ["brickfs", FS_TYPE].contains(&fs_type) || (fs_type, source.split('#').next()?) == ("fuse", "brickfs");
    let is_on_demand =
        fields.next().unwrap_or_default().split(',').any(|it| ["noauto", "x-systemd.automount"].contains(&it));
    (is_ours && !is_on_demand && !source.starts_with('#')).then(|| point.replace(r"\040", " ").into())
}

/// Follows symbolic links. Unlike `canonicalize`, it sends no request to a mount at the end of the path.
fn resolve(path: &Path) -> Option<PathBuf> {
    let file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
}

/// Asks for the root's attributes, bypassing the kernel's cache.
/// Gives `ENOENT` if the path leads elsewhere, because another mount covers one of its directories.
fn probe(mount: &Entry) -> mpsc::Receiver<Result<(), Errno>> {
    let ((sender, answer), point, device) = (mpsc::channel(), mount.point.clone(), mount.device.clone());
    let ask = move || {
        let stat = || rustix::fs::statx(CWD, &point, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS);
        // The serving process has died under the request. The mount may restart.
        let stat = stat().or_else(|error| if error == Errno::CONNABORTED { stat() } else { Err(error) })?;
        (device == format!("{}:{}", stat.stx_dev_major, stat.stx_dev_minor)).then_some(()).ok_or(Errno::NOENT)
    };
    std::thread::spawn(move || sender.send(ask()).ok());
    answer
}

fn judge(about: &mut About<'_>, source: &str, answer: Option<Result<(), Errno>>) {
    let investigate = "check 'brickctl volume status' on a node, and 'journalctl -t brickfs' here";
    match answer {
        Some(Ok(())) => about.ok(format!("{source} answers")),
        Some(Err(Errno::NOTCONN | Errno::CONNABORTED)) => about.problem(
            format!("the mount of {source} is dead: its brickfs process has ended"),
            "detach it with 'umount -l', mount it again, and restart the programs that used it",
        ),
        Some(Err(Errno::NOENT)) => {
            about.warning(format!("the mount of {source} is covered, or its directory is gone"), "check 'findmnt'");
        }
        Some(Err(Errno::ACCESS)) => {
            about.warning(format!("no permission to check the mount of {source}"), "run the checks as its owner");
        }
        Some(Err(error)) => about.problem(format!("the mount of {source} fails: {error}"), investigate),
        None => about.problem(format!("the mount of {source} does not answer"), investigate),
    }
}
