//! Freezing and killing a running container through its init process and its cgroup. LXC's tools do not suit a hung
//! volume: `lxc-freeze` waits for processes that are blocked on it, and `lxc-unfreeze` cannot cancel such a freeze.

use crate::kernel::freezer::{Freezer, Version};
use crate::kernel::process::{open_process, wait_until_readable};
use rustix::process::Signal;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where a freezer can be: its controller in /proc/PID/cgroup and its mount point. Cgroup v2 comes first, because SIGKILL
/// reaches its frozen processes.
const FREEZERS: [(&str, &str, Version); 3] = [
    ("", "/sys/fs/cgroup", Version::V2),
    ("", "/sys/fs/cgroup/unified", Version::V2),
    ("freezer", "/sys/fs/cgroup/freezer", Version::V1),
];
/// Flags in /proc/PID/stat.
const PF_EXITING: u64 = 0x4;
const PF_FORKNOEXEC: u64 = 0x40;

/// The hierarchies by which systemd finds the processes of a unit: controller and mount point.
const UNIT_HIERARCHIES: [(&str, &str); 3] =
    [("", "/sys/fs/cgroup"), ("", "/sys/fs/cgroup/unified"), ("name=systemd", "/sys/fs/cgroup/systemd")];
/// The cgroup of the processes that guard containers.
const GUARD_CGROUP: &str = "brickfs-lxc";

/// A container's init process.
pub struct Init {
    process: OwnedFd,
    pid: i32,
    freezer: Option<Freezer>,
}

/// How far an init has come.
#[derive(PartialEq, Eq)]
pub enum Stage {
    /// It still runs LXC's code.
    Starting,
    /// It runs the container's program.
    Running,
    /// It has exited or been killed, though it may still wait for I/O or for the container's other processes.
    Ending,
}

/// The cgroup of a process in the hierarchy of `controller`, which is empty for cgroup v2.
fn cgroup_of(process: &str, controller: &str) -> Option<PathBuf> {
    let table = std::fs::read_to_string(format!("/proc/{process}/cgroup")).ok()?;
    let mut lines = table.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
    lines.find(|(controllers, _)| *controllers == controller).map(|(_, path)| path.trim_start_matches('/').into())
}

/// Moves this process group next to LXC's monitor. The monitor has left the cgroup of the unit or session that started the
/// container, so the container outlives that, and its guards must too.
pub fn leave_callers_cgroup(monitor: i32) -> io::Result<()> {
    for (controller, mount_point) in UNIT_HIERARCHIES {
        let cgroup = |process: &str| Some(Path::new(mount_point).join(cgroup_of(process, controller)?));
        let Some((own, monitors)) = cgroup("self").zip(cgroup(&monitor.to_string())) else { continue };
        if own == monitors || monitors == Path::new(mount_point) {
            continue;
        }
        let Ok(members) = std::fs::read_to_string(own.join("cgroup.procs")) else { continue };
        let target = monitors.with_file_name(GUARD_CGROUP);
        std::fs::create_dir_all(&target)?;
        for member in members.lines() {
            if process_group_of(member) == Some(std::process::id()) {
                std::fs::write(target.join("cgroup.procs"), member)?;
            }
        }
    }
    Ok(())
}

fn process_group_of(pid: &str) -> Option<u32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("NSpgid:"))?.split_whitespace().next()?.parse().ok()
}

impl Init {
    /// Must be called before the init runs, because systemd moves itself into a child cgroup.
    pub fn open(pid: i32) -> Option<Init> {
        let freezer = FREEZERS.into_iter().find_map(|(controller, mount_point, version)| {
            let cgroup = cgroup_of(&pid.to_string(), controller)?;
            // If LXC does not use this hierarchy, the container shares its cgroup with processes of the host.
            let is_shared = cgroup_of("self", controller)?.starts_with(&cgroup);
            Freezer::open(&Path::new(mount_point).join(cgroup), version).filter(|_| !is_shared)
        });
        Some(Init { process: open_process(pid)?, pid, freezer })
    }

    fn read_proc(&self, file: &str) -> String {
        String::from_utf8_lossy(&std::fs::read(format!("/proc/{}/{file}", self.pid)).unwrap_or_default()).into_owned()
    }

    /// Whether it has been sent SIGKILL and still exists.
    pub fn is_killed(&self) -> bool {
        let mask = |line: &str| u64::from_str_radix(line.strip_prefix("ShdPnd:")?.trim(), 16).ok();
        let pending = self.read_proc("status").lines().find_map(mask).unwrap_or(0);
        pending & (1 << (Signal::KILL.as_raw() - 1)) != 0 && !self.has_exited()
    }

    /// This can block while the init is in `execve`.
    pub fn stage(&self) -> Stage {
        if self.is_killed() || self.has_exited() {
            return Stage::Ending;
        }
        let stat = self.read_proc("stat");
        match stat.rsplit(')').next().and_then(|fields| fields.split_whitespace().nth(6)?.parse::<u64>().ok()) {
            Some(flags) if flags & PF_EXITING != 0 => Stage::Ending,
            Some(flags) if flags & PF_FORKNOEXEC != 0 => Stage::Starting,
            _ => Stage::Running,
        }
    }

    fn has_exited(&self) -> bool {
        wait_until_readable(&self.process, Some(Duration::ZERO)).unwrap_or(false)
    }

    /// Returns at once. A process that is blocked on the volume freezes before it runs any more of its own code.
    pub fn set_frozen(&mut self, is_frozen: bool) -> io::Result<()> {
        let freezer = self.freezer.as_mut().ok_or_else(|| io::Error::other("it has no freezer cgroup"))?;
        if is_frozen { freezer.freeze() } else { freezer.thaw() }
    }

    /// Kills the container. Killing only its init would let the other processes run until that has exited.
    pub fn kill(&self) {
        self.freezer.iter().filter(|_| !self.has_exited()).for_each(Freezer::kill);
        let _ = rustix::process::pidfd_send_signal(&self.process, Signal::KILL); // it may have exited
    }
}
