//! Runs the tasks of a tree walk on a fixed number of threads.
//!
//! The kernel creates and looks up one name at a time in each directory, so the threads take turns among several directories.
//! Further directories wait on a stack until they are needed, which limits the listings in memory to two for each thread.

use std::collections::VecDeque;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

/// The tasks that the listing of one directory has produced.
pub struct Found<T> {
    pub directories: Vec<T>,
    pub files: VecDeque<T>,
}

impl<T> Found<T> {
    pub fn nothing() -> Found<T> {
        Found { directories: Vec::new(), files: VecDeque::new() }
    }

    pub fn add(&mut self, task: T, is_dir: bool) {
        if is_dir { self.directories.push(task) } else { self.files.push_back(task) }
    }
}

struct Queue<T> {
    directories: Vec<T>,
    listings: VecDeque<VecDeque<T>>,
    running: usize,
}

impl<T> Queue<T> {
    fn add(&mut self, found: Found<T>) {
        self.directories.extend(found.directories);
        if !found.files.is_empty() {
            self.listings.push_back(found.files);
        }
    }

    fn take(&mut self, threads: usize) -> Option<T> {
        if self.listings.len() < threads && !self.directories.is_empty() {
            return self.directories.pop();
        }
        let mut files = self.listings.pop_front()?;
        let task = files.pop_front();
        self.add(Found { directories: Vec::new(), files });
        task
    }
}

/// Calls `work` for the tasks in `first`, and for all that it returns.
pub fn run<T: Send>(threads: usize, first: Found<T>, work: impl Fn(T) -> Found<T> + Sync) {
    let mut queue = Queue { directories: Vec::new(), listings: VecDeque::new(), running: 0 };
    queue.add(first);
    let (queue, changed) = (Mutex::new(queue), Condvar::new());
    let serve = || {
        let mut state = lock(&queue);
        loop {
            if let Some(task) = state.take(threads) {
                state.running += 1;
                drop(state);
                let found = work(task);
                state = lock(&queue);
                state.running -= 1;
                state.add(found);
                changed.notify_all();
            } else if state.running == 0 {
                return;
            } else {
                state = changed.wait(state).unwrap_or_else(PoisonError::into_inner);
            }
        }
    };
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(serve))));
}

/// No lock is ever poisoned, because a panic ends the process (see `main`).
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn all_threads_work_at_once_on_the_files_of_one_directory() {
        let (arrived, changed) = (Mutex::new(0), Condvar::new());
        run(4, Found { directories: vec![true], files: VecDeque::new() }, |is_dir| {
            if is_dir {
                return Found { directories: Vec::new(), files: [false; 4].into() };
            }
            *lock(&arrived) += 1;
            changed.notify_all();
            drop(changed.wait_timeout_while(lock(&arrived), Duration::from_secs(10), |count| *count < 4));
            if *lock(&arrived) < 4 {
                *lock(&arrived) = -10;
            }
            Found::nothing()
        });
        assert_eq!(*lock(&arrived), 4);
    }
}
