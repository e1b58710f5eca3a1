//! Which of the two threads that read the kernel's requests is on duty. A thread that polls looks for answers and for the next
//! request in turn, so it can do all alone; a second one that sleeps on /dev/fuse would be woken for every other request, and
//! the two would hand the session back and forth. So that one stands aside for as long as the first keeps up.
//!
//! ```text
//!              has nothing to do, and the other one is on duty
//!   on duty ───────────────────────────────────────────────────▶ aside
//!           ◀───────────────────────────────────────────────────
//!              the other one is behind, is going to sleep on a session, or has ended no request for a while
//! ```
//!
//! The last is also how a mount at rest comes to have both on duty, and how both hear of an unmount.
//!
//! A thread may leave the sessions for a request that never reaches the adapter: its caller was killed, or it is the first of a
//! kind that fuser refuses itself. Then calls wait for the next request, or for the sessions' own threads (`driving`).

use brickfs_client::volume::{Polled, Volume};
use rustix::event::{PollFd, PollFlags, Timespec};
use std::cell::Cell;
use std::os::fd::OwnedFd;
use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

/// A thread that has always found the next request waiting for so long is behind: some fifty small ones, or a few large ones.
const BEHIND: Duration = Duration::from_millis(1);
/// How often who stands aside looks whether the other one still ends requests.
const LOOK: Duration = Duration::from_millis(5);

thread_local! {
    /// Since when this thread has always found the next request waiting.
    static BUSY_SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
}

#[derive(Default)]
struct Roster {
    /// Who stands aside and was not called yet.
    aside: Option<ThreadId>,
    /// Threads that sleep on a session.
    sleeping_count: u32,
    /// Requests that were ended.
    ended_count: u64,
}

/// The roster, and the waiting for it to change.
#[derive(Default)]
struct Duty {
    roster: Mutex<Roster>,
    called: Condvar,
}

impl Duty {
    fn lock(&self) -> MutexGuard<'_, Roster> {
        self.roster.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn call_other(&self) {
        if self.lock().aside.take().is_some() {
            self.called.notify_one();
        }
    }

    /// Runs what may sleep, with the other thread on duty.
    fn sleep(&self, sleep: impl FnOnce()) {
        self.lock().sleeping_count += 1;
        self.call_other();
        sleep();
        self.lock().sleeping_count -= 1;
    }

    /// Waits until this thread is needed. False: it is now.
    fn stand_aside(&self, look: Duration) -> bool {
        let mut roster = self.lock();
        if roster.aside.is_some() || roster.sleeping_count > 0 {
            return false;
        }
        let (me, mut seen) = (Some(std::thread::current().id()), None);
        roster.aside = me;
        while roster.aside == me && seen.replace(roster.ended_count) != Some(roster.ended_count) {
            roster = self.called.wait_timeout(roster, look).unwrap_or_else(PoisonError::into_inner).0;
        }
        roster.aside = roster.aside.filter(|_| roster.aside != me);
        true
    }
}

/// See the file's head.
pub struct Shifts {
    volume: Volume,
    device: OnceLock<OwnedFd>,
    duty: Duty,
}

impl Shifts {
    /// For the threads of a mount of this volume.
    pub fn new(volume: Volume) -> Shifts {
        Shifts { volume, device: OnceLock::new(), duty: Duty::default() }
    }

    /// The mount's /dev/fuse; before its threads start.
    pub fn watch(&self, device: OwnedFd) {
        self.device.get_or_init(|| device);
    }

    /// What a thread does between a request and its reading of the next one.
    pub fn end_request(&self) {
        self.duty.lock().ended_count += 1;
        if self.serve_sessions() && self.duty.stand_aside(LOOK) {
            self.serve_sessions();
        }
    }

    /// Until no call waits, or a request does. True: there is nothing to do, and the other thread polls if anything comes.
    pub fn serve_sessions(&self) -> bool {
        match self.volume.poll(|| self.is_request_waiting()) {
            Polled::GaveUp => self.duty.sleep(|| self.volume.drive()),
            Polled::Quiet if !self.is_request_waiting() => return true,
            Polled::Quiet | Polled::CalledAway => {
                let since = BUSY_SINCE.get().unwrap_or_else(Instant::now);
                BUSY_SINCE.set(Some(since));
                if since.elapsed() > BEHIND {
                    self.duty.call_other();
                }
            }
        }
        false
    }

    fn is_request_waiting(&self) -> bool {
        let is_waiting = self.device.get().is_some_and(|device| {
            // An error, as after an unmount, is for who reads to hear of.
            rustix::event::poll(&mut [PollFd::new(device, PollFlags::IN)], Some(&Timespec::default())) != Ok(0)
        });
        if !is_waiting {
            BUSY_SINCE.set(None);
        }
        is_waiting
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::thread;

    const FOR_EVER: Duration = Duration::from_secs(3600);

    /// Runs `then` once another thread stands aside; ends when that one is back.
    fn with_one_aside(duty: &Duty, then: impl FnOnce()) {
        thread::scope(|scope| {
            let other = scope.spawn(|| duty.stand_aside(FOR_EVER));
            while duty.lock().aside.is_none() {
                thread::yield_now();
            }
            then();
            assert!(other.join().unwrap());
        });
    }

    #[test]
    fn somebody_always_reads_the_kernel_s_requests() {
        let duty = Duty::default();
        with_one_aside(&duty, || {
            assert!(!duty.stand_aside(FOR_EVER), "the last one stays");
            duty.sleep(|| assert!(!duty.stand_aside(FOR_EVER), "so does who was called by a sleeper"));
        });
    }

    #[test]
    fn who_was_called_comes_back_though_the_caller_takes_its_place_and_that_one_when_no_request_ends() {
        let duty = Duty::default();
        with_one_aside(&duty, || {
            duty.call_other();
            assert!(duty.stand_aside(LOOK));
        });
        assert_eq!(duty.lock().aside, None);
    }
}
