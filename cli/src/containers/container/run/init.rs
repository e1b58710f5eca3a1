//! Freezing and killing a running container through its init process and its cgroup. LXC's tools do not suit a hung
//! volume: `lxc-freeze` waits for processes that are blocked on it, and `lxc-unfreeze` cannot cancel such a freeze.

use crate::containers::kernel::process::open_process;
use rustix::process::Signal;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// Where a freezer can be: its controller in /proc/PID/cgroup, its mount point, its file, and the values that thaw and
/// freeze. Cgroup v2 comes first, because SIGKILL reaches its frozen processes.
const FREEZERS: [(&str, &str, &str, [&str; 2]); 3] = [
    ("", "/sys/fs/cgroup", "cgroup.freeze", ["0", "1"]),
    ("", "/sys/fs/cgroup/unified", "cgroup.freeze", ["0", "1"]),
    ("freezer", "/sys/fs/cgroup/freezer", "freezer.state", ["THAWED", "FROZEN"]),
];

/// The hierarchies by which systemd finds the processes of a unit: controller and mount point.
const UNIT_HIERARCHIES: [(&str, &str); 3] =
    [("", "/sys/fs/cgroup"), ("", "/sys/fs/cgroup/unified"), ("name=systemd", "/sys/fs/cgroup/systemd")];
/// The cgroup of the processes that guard containers.
const GUARD_CGROUP: &str = "brickfs-lxc";

/// A container's init process.
pub struct Init {
    process: OwnedFd,
    freezer: Option<(PathBuf, [&'static str; 2])>,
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
        let freezer = FREEZERS.into_iter().find_map(|(controller, mount_point, file, values)| {
            let cgroup = cgroup_of(&pid.to_string(), controller)?;
            // If LXC does not use this hierarchy, the container shares its cgroup with processes of the host.
            let is_shared = cgroup_of("self", controller)?.starts_with(&cgroup);
            let path = Path::new(mount_point).join(cgroup).join(file);
            (!is_shared && path.exists()).then_some((path, values))
        });
        Some(Init { process: open_process(pid)?, freezer })
    }

    /// Returns at once. A process that is blocked on the volume freezes before it runs any more of its own code.
    pub fn set_frozen(&self, is_frozen: bool) -> io::Result<()> {
        let (path, values) = self.freezer.as_ref().ok_or_else(|| io::Error::other("it has no freezer cgroup"))?;
        std::fs::write(path, values[usize::from(is_frozen)])
    }

    /// Kills the init, and with it the container.
    pub fn kill(&self) {
        // This fails if it has already exited. With cgroup v1, frozen processes die only once they are thawed.
        if rustix::process::pidfd_send_signal(&self.process, Signal::KILL).is_ok() {
            let _ = self.set_frozen(false);
        }
    }
}
