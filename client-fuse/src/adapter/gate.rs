//! Stops the threads that read the kernel's requests, and counts the requests that they have started. The kernel queues
//! later requests, so an upgrade loses none.
//!
//! Only a request can wake a thread that sleeps in fuser's read. So `brickfs --upgrade` keeps reading `PAUSE_XATTR`, and a
//! thread that answers it while the gate is closing stays here.

use crate::kernel_mount::FUSE_THREADS;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

/// An extended attribute that never exists. Reading it needs no server.
pub const PAUSE_XATTR: &str = "system.brickfs.pause";

#[derive(Default)]
struct State {
    is_closing: bool,
    /// The threads that have stopped since the gate was last opened.
    stopped: usize,
    openings: u64,
}

/// See the module.
#[derive(Default)]
pub struct Gate {
    running: AtomicUsize,
    state: Mutex<State>,
    opened: Condvar,
}

/// Counts a request until it is dropped, which must be after the reply.
pub struct Running(Arc<Gate>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::Release);
    }
}

impl Gate {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A request starts that may outlast its handler.
    pub fn enter(self: &Arc<Self>) -> Running {
        self.running.fetch_add(1, Ordering::Relaxed);
        Running(self.clone())
    }

    /// Stops this thread for as long as the gate is closing or closed.
    pub fn pass(&self) {
        let mut state = self.lock();
        if state.is_closing {
            let openings = state.openings;
            state.stopped += 1;
            drop(self.opened.wait_while(state, |state| state.openings == openings));
        }
    }

    /// Begins to close.
    pub fn close(&self) {
        self.lock().is_closing = true;
    }

    /// Lets all threads go on.
    pub fn open(&self) {
        let mut state = self.lock();
        *state = State { is_closing: false, stopped: 0, openings: state.openings + 1 };
        self.opened.notify_all();
    }

    /// Whether all threads have stopped.
    pub fn is_closed(&self) -> bool {
        self.lock().stopped == FUSE_THREADS
    }

    /// The number of unanswered requests.
    pub fn running(&self) -> usize {
        self.running.load(Ordering::Acquire)
    }
}
