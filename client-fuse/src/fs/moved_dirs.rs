//! Directories that another mount has moved to a new parent.
//!
//! The kernel allows one dentry per directory. If a lookup finds a directory that has a dentry elsewhere, the kernel moves
//! that dentry, for which it needs the mount's rename lock. A rename looks up its names with that lock held, so it fails with
//! ESTALE, and so does its retry. Therefore the old dentry is invalidated before such a lookup is answered. That frees it,
//! unless a process is using it. It also detaches what is mounted below it, so it is done for renames only.
//!
//! The invalidation locks the old parent, which the caller may have locked too. So a thread of its own sends it, and the
//! lookup waits only for `PATIENCE`. The rename then fails and unlocks, the invalidation proceeds, and the lookups of the
//! kernel's retry wait for it.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

const PATIENCE: Duration = Duration::from_millis(200);
/// Most dentries that wait to be invalidated. Further lookups are answered at once.
const QUEUE_MAX: usize = 1024;
/// The numbers of rename, renameat and renameat2 on x86 and Arm, for 32-bit programs too.
const RENAME_CALLS: [libc::c_long; 8] = [libc::SYS_renameat2, 38, 82, 264, 302, 329, 353, 382];

/// Answers a lookup.
pub type Resume = Box<dyn FnOnce() + Send>;
/// A parent directory and a name in it.
pub type Dentry = (u64, Arc<[u8]>);

struct Job {
    dentry: Dentry,
    /// The thread whose lookup found the directory.
    pid: u32,
    waiting: Vec<(Instant, Resume)>,
}

#[derive(Default)]
struct State {
    /// The first one is being sent.
    jobs: VecDeque<Job>,
    /// A thread sends them.
    is_served: bool,
}

/// The dentries to invalidate, and the lookups that wait for that.
#[derive(Default)]
pub struct MovedDirs {
    state: Mutex<State>,
    changed: Condvar,
}

impl MovedDirs {
    /// Runs `resume` after `old` is invalidated, or without `old` after the invalidations that this thread has caused.
    pub(super) fn wait(&self, pid: u32, old: Option<Dentry>, resume: impl FnOnce() + Send + 'static) {
        let mut state = self.lock();
        if let Some(dentry) = old.filter(|_| state.is_served && state.jobs.len() < QUEUE_MAX) {
            state.jobs.push_back(Job { dentry, pid, waiting: Vec::new() });
            self.changed.notify_one();
        }
        if let Some(job) = state.jobs.iter_mut().rfind(|job| job.pid == pid) {
            return job.waiting.push((Instant::now(), Box::new(resume)));
        }
        drop(state);
        resume();
    }

    /// Resumes the lookups that have waited long enough.
    pub(super) fn expire(&self, now: Instant) {
        let mut due = Vec::new();
        for job in &mut self.lock().jobs {
            due.extend(job.waiting.extract_if(.., |(since, _)| now.saturating_duration_since(*since) >= PATIENCE));
        }
        due.into_iter().for_each(|(_, resume)| resume());
    }

    /// From now on a thread calls `serve_next`.
    pub fn connect(&self) {
        self.lock().is_served = true;
    }

    /// Waits for a dentry, has it invalidated, and resumes the lookups that wait for it.
    pub fn serve_next(&self, invalidate: impl FnOnce(u64, &[u8])) {
        let state = self.changed.wait_while(self.lock(), |state| state.jobs.is_empty());
        let next = state.unwrap_or_else(PoisonError::into_inner).jobs.front().map(|job| (job.pid, job.dentry.clone()));
        if let Some((_, (parent, name))) = next.filter(|(pid, _)| may_be_renaming(*pid)) {
            invalidate(parent, &name);
        }
        let done = self.lock().jobs.pop_front();
        done.into_iter().flat_map(|job| job.waiting).for_each(|(_, resume)| resume());
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether a thread that waits for a lookup is in a rename, or /proc does not say.
fn may_be_renaming(pid: u32) -> bool {
    let started = Instant::now();
    loop {
        let Ok(text) = std::fs::read_to_string(format!("/proc/{pid}/syscall")) else { return true };
        // The thread has sent its request, and has not gone to sleep yet.
        if text.starts_with("running") && started.elapsed() < PATIENCE {
            std::thread::sleep(Duration::from_millis(1));
            continue;
        }
        let number = text.split(' ').next().and_then(|number| number.parse().ok());
        return number.is_none_or(|number| number < 0 || RENAME_CALLS.contains(&number));
    }
}
