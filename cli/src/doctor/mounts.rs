//! Finds the BrickFS mounts of this machine that are dead or do not answer. mount(8) and systemd still list them as mounted.

use super::THIS_MACHINE;
use super::findings::{About, Check, Findings};
use brickfs_client::mount_table::{self, Entry, FS_TYPE};
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::path::PathBuf;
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
    for batch in mounts.chunks(BATCH) {
        let answers: Vec<_> = batch.iter().map(|mount| probe(mount.point.clone())).collect();
        let deadline = Instant::now() + TIMEOUT;
        for (mount, answer) in batch.iter().zip(answers) {
            let answer = answer.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
            judge(&mut findings.about(Check::Mounts, mount.point.display().to_string()), &mount.source, answer);
        }
    }
}

/// Asks for the root's attributes, bypassing the kernel's cache.
fn probe(point: PathBuf) -> mpsc::Receiver<Result<(), Errno>> {
    let (sender, answer) = mpsc::channel();
    std::thread::spawn(move || {
        sender.send(rustix::fs::statx(CWD, &point, AtFlags::STATX_FORCE_SYNC, StatxFlags::BASIC_STATS).map(drop)).ok()
    });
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
        Some(Err(Errno::ACCESS)) => {
            about.warning(format!("no permission to check the mount of {source}"), "run the checks as its owner");
        }
        Some(Err(error)) => about.problem(format!("the mount of {source} fails: {error}"), investigate),
        None => about.problem(format!("the mount of {source} does not answer"), investigate),
    }
}
