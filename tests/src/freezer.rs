//! Freezes one thread in a version 1 control group, where not even SIGKILL ends it.

use crate::at::At as _;
use crate::eventually::eventually;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A test that freezes a thread needs this directory.
pub const FREEZER: &str = "/sys/fs/cgroup/freezer";
const FREEZE_TIMEOUT: Duration = Duration::from_secs(20);

/// A thread that cannot run or exit until this value is dropped. It keeps its process's descriptors open.
pub struct FrozenThread {
    group: PathBuf,
    id: String,
}

impl FrozenThread {
    /// Freezes the thread with this ID.
    pub fn freeze(id: u32) -> anyhow::Result<FrozenThread> {
        let group = Path::new(FREEZER).join(format!("brickfs-test-{id}"));
        fs::create_dir_all(&group).at(&group)?;
        let (tasks, state) = (group.join("tasks"), group.join("freezer.state"));
        let thread = FrozenThread { group, id: id.to_string() };
        fs::write(&tasks, &thread.id).at(&tasks)?;
        fs::write(&state, "FROZEN").at(&state)?;
        let is_frozen = || fs::read_to_string(&state).is_ok_and(|state| state == "FROZEN\n");
        eventually("the thread is frozen", FREEZE_TIMEOUT, is_frozen).map(|()| thread)
    }
}

impl Drop for FrozenThread {
    fn drop(&mut self) {
        // Leaving the group thaws the thread.
        let left = fs::write(Path::new(FREEZER).join("tasks"), &self.id);
        if let Err(error) = left.and(fs::remove_dir(&self.group)) {
            eprintln!("cannot clean up {}: {error}", self.group.display());
        }
    }
}
