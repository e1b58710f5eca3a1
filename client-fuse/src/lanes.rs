//! Shares a queue of jobs between threads. The jobs of one inode run in order, and one that blocks holds up no other inode
//! as long as a thread is free.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::{Mutex, PoisonError, mpsc};

/// The queue. `incoming` is locked before `running`.
pub struct Lanes<T> {
    incoming: Mutex<mpsc::Receiver<(u64, T)>>,
    /// The inodes that a thread works on, with the jobs that it has yet to run for them.
    running: Mutex<HashMap<u64, VecDeque<T>>>,
}

impl<T> Lanes<T> {
    /// Takes jobs with their inodes.
    pub fn new(incoming: mpsc::Receiver<(u64, T)>) -> Lanes<T> {
        Lanes { incoming: Mutex::new(incoming), running: Mutex::default() }
    }

    /// Runs jobs on this thread until the sender is gone.
    pub fn serve(&self, run: impl Fn(T)) {
        while let Some((ino, job)) = self.claim() {
            run(job);
            std::iter::from_fn(|| self.next_of(ino)).for_each(&run);
        }
    }

    /// Waits for a job of an inode that no thread works on.
    fn claim(&self) -> Option<(u64, T)> {
        let incoming = self.incoming.lock().unwrap_or_else(PoisonError::into_inner);
        loop {
            let (ino, job) = incoming.recv().ok()?;
            match self.running.lock().unwrap_or_else(PoisonError::into_inner).entry(ino) {
                Entry::Occupied(mut lane) => lane.get_mut().push_back(job),
                Entry::Vacant(lane) => {
                    lane.insert(VecDeque::new());
                    return Some((ino, job));
                }
            }
        }
    }

    /// The next job of a claimed inode. `None` ends the claim.
    fn next_of(&self, ino: u64) -> Option<T> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        let job = running.get_mut(&ino)?.pop_front();
        if job.is_none() {
            running.remove(&ino);
        }
        job
    }
}
