//! Freezing and killing all processes of a cgroup and its descendants, with either version of cgroups.

use crate::tree::path_of;
use rustix::process::{Pid, Signal};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The child cgroup that holds the top cgroup's own processes during a freeze.
const PARKED: &str = "brickfs-frozen";
/// A fork that is under way at a freeze still adds a process, so the members are listed until none is new.
const PASSES_MAX: usize = 100;

/// The version of a cgroup hierarchy.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Version {
    /// A frozen process dies only once it is thawed.
    V1,
    /// SIGKILL reaches frozen processes.
    V2,
}

impl Version {
    fn set_frozen(self, cgroup: &Path, is_frozen: bool) -> io::Result<()> {
        match self {
            Version::V1 => fs::write(cgroup.join("freezer.state"), if is_frozen { "FROZEN" } else { "THAWED" }),
            Version::V2 => fs::write(cgroup.join("cgroup.freeze"), if is_frozen { "1" } else { "0" }),
        }
    }

    /// Ignores the state of the cgroup's ancestors.
    fn is_frozen(self, cgroup: &Path) -> io::Result<bool> {
        let file = if self == Version::V1 { "freezer.self_freezing" } else { "cgroup.freeze" };
        Ok(fs::read_to_string(cgroup.join(file))?.trim() == "1")
    }
}

/// A container's top cgroup.
pub struct Freezer {
    /// Kept open, because a later container can get the same path.
    directory: File,
    version: Version,
    /// The children that `freeze` has frozen. Those that the container has frozen itself stay so after `thaw`.
    frozen_children: Vec<PathBuf>,
}

impl Freezer {
    /// Returns `None` if the cgroup cannot be frozen.
    pub fn open(cgroup: &Path, version: Version) -> Option<Freezer> {
        version.is_frozen(cgroup).ok()?;
        Some(Freezer { directory: File::open(cgroup).ok()?, version, frozen_children: Vec::new() })
    }

    /// Returns at once. A process that is blocked in the kernel freezes before it runs any more of its own code.
    ///
    /// `lxc-stop` and `lxc-unfreeze` thaw the top cgroup, so every process is also frozen by a child cgroup.
    pub fn freeze(&mut self) -> io::Result<()> {
        let top = path_of(&self.directory);
        self.version.set_frozen(&top, true)?;
        fs::create_dir_all(top.join(PARKED))?;
        for child in children(&top) {
            if !self.version.is_frozen(&child)? {
                self.version.set_frozen(&child, true)?;
                self.frozen_children.push(child);
            }
        }
        move_members(&top, &top.join(PARKED));
        Ok(())
    }

    /// Undoes `freeze`.
    pub fn thaw(&mut self) -> io::Result<()> {
        let top = path_of(&self.directory);
        move_members(&top.join(PARKED), &top);
        for child in self.frozen_children.drain(..) {
            let _ = self.version.set_frozen(&child, false); // an empty one may have been removed
        }
        let _ = fs::remove_dir(top.join(PARKED)); // an exiting process can keep it, and the next freeze reuses it
        self.version.set_frozen(&top, false)
    }

    /// Kills all processes. None that is frozen runs any more of its own code.
    pub fn kill(&self) {
        // Each step fails only for a cgroup or a process that is already gone.
        let top = path_of(&self.directory);
        let _ = self.version.set_frozen(&top, true);
        let all = || subtree(&top).iter().flat_map(|cgroup| members(cgroup)).collect();
        for_each_new(all, |pid| {
            let _ = rustix::process::kill_process(pid, Signal::KILL);
        });
        if self.version == Version::V1 {
            subtree(&top).iter().for_each(|cgroup| drop(self.version.set_frozen(cgroup, false)));
        }
    }
}

fn children(cgroup: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path()).collect()
}

fn subtree(top: &Path) -> Vec<PathBuf> {
    let (mut found, mut unvisited) = (Vec::new(), vec![top.to_owned()]);
    while let Some(cgroup) = unvisited.pop() {
        unvisited.extend(children(&cgroup));
        found.push(cgroup);
    }
    found
}

fn members(cgroup: &Path) -> Vec<Pid> {
    let list = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    list.lines().filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect()
}

/// Skips processes that are exiting.
fn move_members(from: &Path, to: &Path) {
    for_each_new(|| members(from), |pid| drop(fs::write(to.join("cgroup.procs"), pid.as_raw_nonzero().to_string())));
}

fn for_each_new(list: impl Fn() -> Vec<Pid>, action: impl Fn(Pid)) {
    let mut seen = HashSet::new();
    for _ in 0..PASSES_MAX {
        let before = seen.len();
        list().into_iter().filter(|pid| seen.insert(*pid)).for_each(&action);
        if seen.len() == before {
            return;
        }
    }
}
