//! Adaptive busy-polling. Waking a sleeping thread takes an interrupt, which on virtual machines costs more than handling
//! a message. A thread therefore polls for a short interval after each message before it sleeps.
//!
//! The interval adapts like that of Linux's haltpoll governor. It doubles when a longer interval would have caught the
//! next message, and halves when no message came in time. Light traffic or a slow network thus costs little CPU time.
//!
//! The thread yields between two polls. A slow yield means that another process wants the CPU, so polling pauses. The pause
//! doubles each time until polling has caught enough messages to pay for it. Polling also pauses during bulk transfers.

use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// The longest moment of a server: between two calls a program and the kernel may ask a dozen things of their mount alone.
const SERVER_QUIET_MAX: Duration = Duration::from_millis(2);
/// The longest moment of a client: beside a longer wait for an answer a wake-up does not count.
pub const CLIENT_QUIET_MAX: Duration = Duration::from_millis(1);
/// The shortest one: about what a wake-up costs both sides.
const QUIET_MIN: Duration = Duration::from_micros(62);
/// A look that took this long means that somebody else wants the CPU for whole time slices. Who works on the message that is waited
/// for, such as another member on this machine, gives it back sooner.
const SLOW_LOOK: Duration = Duration::from_millis(1);
/// For how long polling is off then, at first and at most.
const PAUSE_BUSY_FIRST: Duration = Duration::from_millis(1);
const PAUSE_BUSY_MAX: Duration = Duration::from_millis(300);
/// So many messages that were caught, each some 12 us sooner, have paid for a slow look of a whole time slice.
const CAUGHT_ENOUGH: u32 = 256;
/// A message of this many bytes is part of a bulk transfer, and polling is off for a while.
const BULK_BYTES: usize = 64 << 10;
const PAUSE_BULK: Duration = Duration::from_millis(2);

/// When to poll. No I/O; the clock comes in.
struct Patience {
    quiet_max: Duration,
    /// For how long after the last message.
    quiet: Duration,
    last_message: Instant,
    off_until: Instant,
    /// The pause after the next slow look.
    pause: Duration,
    /// Messages that came while it polled, since the last slow look.
    caught: u32,
    /// Nobody polls: the next message is to wake who does.
    is_asleep: bool,
}

impl Patience {
    fn new(quiet_max: Duration, now: Instant) -> Patience {
        let (quiet, pause) = (QUIET_MIN, PAUSE_BUSY_FIRST);
        Patience { quiet_max, quiet, last_message: now, off_until: now, pause, caught: 0, is_asleep: false }
    }

    fn polls(&self, now: Instant) -> bool {
        now >= self.off_until && now.saturating_duration_since(self.last_message) < self.quiet
    }

    fn message(&mut self, data_bytes: usize, now: Instant) {
        if self.polls(now) {
            self.caught = self.caught.saturating_add(1);
        }
        match now.saturating_duration_since(std::mem::replace(&mut self.last_message, now)) {
            gap if gap < self.quiet => {}
            gap if gap < self.quiet_max => self.quiet = self.quiet_max.min(self.quiet * 2),
            _ => self.quiet = QUIET_MIN.max(self.quiet / 2),
        }
        if data_bytes >= BULK_BYTES {
            self.off_until = self.off_until.max(now + PAUSE_BULK);
        }
    }

    fn slow_look(&mut self, now: Instant) {
        if std::mem::take(&mut self.caught) >= CAUGHT_ENOUGH {
            self.pause = PAUSE_BUSY_FIRST;
        }
        self.off_until = self.off_until.max(now + self.pause);
        self.pause = PAUSE_BUSY_MAX.min(self.pause * 2);
    }
}

/// Where messages come that wake nobody: a poller looks there.
pub trait Watched: Send + Sync {
    /// Has what is there taken. `will_return`: the poller looks again before it sleeps.
    fn look(&self, will_return: bool);
}

/// What a poller watches: the messages of a server, or of one session of a client.
pub struct Activity {
    /// Guards itself alone.
    patience: Mutex<Patience>,
    wake: Notify,
    /// Locked before anything of theirs.
    watched: Mutex<Vec<Weak<dyn Watched>>>,
}

impl Default for Activity {
    /// A server's.
    fn default() -> Activity {
        Activity::new(SERVER_QUIET_MAX)
    }
}

impl Activity {
    /// Nothing has happened yet. Polling ends `quiet_max` after a message at the latest.
    pub fn new(quiet_max: Duration) -> Activity {
        let patience = Mutex::new(Patience::new(quiet_max, Instant::now()));
        Activity { patience, wake: Notify::new(), watched: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Patience> {
        self.patience.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A message with so many bytes of data was sent or has come.
    pub fn message(&self, data_bytes: usize) {
        let (now, mut patience) = (Instant::now(), self.lock());
        patience.message(data_bytes, now);
        if patience.polls(now) && std::mem::take(&mut patience.is_asleep) {
            self.wake.notify_one();
        }
    }

    /// Has `poll` look there, for as long as it exists.
    pub fn watch(&self, watched: Weak<dyn Watched>) {
        let mut all = self.watched.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|other| other.strong_count() > 0);
        all.push(watched);
    }

    fn look(&self, will_return: bool) {
        let all = self.watched.lock().unwrap_or_else(PoisonError::into_inner);
        all.iter().filter_map(Weak::upgrade).for_each(|watched| watched.look(will_return));
    }

    fn last_message(&self) -> Instant {
        self.lock().last_message
    }

    /// Whether polling pauses, whatever comes.
    pub fn is_paused(&self) -> bool {
        Instant::now() < self.lock().off_until
    }

    /// Between two looks: gives the CPU to whoever wants it. False: it is time to sleep.
    pub fn goes_on(&self) -> bool {
        let before = Instant::now();
        if !self.lock().polls(before) {
            return false;
        }
        std::thread::yield_now();
        let after = Instant::now();
        let is_slow = after - before > SLOW_LOOK;
        if is_slow {
            self.lock().slow_look(after);
        }
        !is_slow
    }
}

/// Lets the tasks run that are ready now, without another look at the sockets.
async fn go_last() {
    let mut has_waited = false;
    let wait_once = |cx: &mut Context<'_>| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    };
    std::future::poll_fn(wait_once).await;
}

/// Keeps the runtime that it runs on polling whenever there is something to expect. Never ends.
pub async fn poll(activity: &Activity) {
    loop {
        activity.lock().is_asleep = true;
        activity.wake.notified().await;
        loop {
            let seen = activity.last_message();
            activity.look(true);
            // Lets the runtime run what is ready, such as the sending of an answer, and look at its sockets.
            tokio::task::yield_now().await;
            // What a connection has read is with the task of its stream by then: the CPU is not given away with work in hand.
            go_last().await;
            if activity.last_message() == seen && !activity.goes_on() {
                break;
            }
        }
        activity.look(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: Duration = Duration::from_micros(1);

    /// Messages at these distances; answers the time of the last one.
    fn messages(patience: &mut Patience, count: u32, gap: Duration) -> Instant {
        (0..count).for_each(|_| patience.message(10, patience.last_message + gap));
        patience.last_message
    }

    #[test]
    fn the_moment_grows_to_what_catches_the_next_message_and_no_further() {
        let mut patience = Patience::new(SERVER_QUIET_MAX, Instant::now());
        let last = messages(&mut patience, 100, 700 * US);
        assert!(patience.polls(last + 700 * US));
        assert!(!patience.polls(last + 1400 * US));
    }

    #[test]
    fn messages_that_come_seldom_cost_the_shortest_moment() {
        let mut patience = Patience::new(SERVER_QUIET_MAX, Instant::now());
        messages(&mut patience, 100, SERVER_QUIET_MAX - US);
        assert_eq!(patience.quiet, SERVER_QUIET_MAX);
        let last = messages(&mut patience, 6, SERVER_QUIET_MAX);
        assert!(patience.polls(last) && !patience.polls(last + QUIET_MIN));
    }

    #[test]
    fn nobody_polls_beside_bulk() {
        let now = Instant::now();
        let mut patience = Patience::new(SERVER_QUIET_MAX, now);
        patience.message(BULK_BYTES, now);
        let last = messages(&mut patience, 1, PAUSE_BULK - US);
        assert!(!patience.polls(last) && patience.polls(last + US));
    }

    #[test]
    fn pauses_grow_while_others_want_the_cpu_and_begin_anew_once_polling_has_paid() {
        let mut patience = Patience::new(SERVER_QUIET_MAX, Instant::now());
        let mut pause_after = |caught| {
            patience.message(10, patience.off_until);
            let now = messages(&mut patience, caught, US);
            patience.slow_look(now);
            assert!(!patience.polls(now));
            (patience.off_until - now).as_millis()
        };
        let pauses: Vec<u128> = (0..11).map(|_| pause_after(2)).collect();
        assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
        assert_eq!(pause_after(CAUGHT_ENOUGH), 1);
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_message_wakes_the_poller_and_it_falls_asleep_again() {
        let activity = std::sync::Arc::new(Activity::new(SERVER_QUIET_MAX));
        let theirs = activity.clone();
        let poller = tokio::spawn(async move { poll(&theirs).await });
        tokio::task::yield_now().await;
        assert!(activity.lock().is_asleep);
        activity.message(1);
        assert!(!activity.lock().is_asleep);
        let deadline = Instant::now() + Duration::from_secs(10);
        while !activity.lock().is_asleep {
            assert!(Instant::now() < deadline, "it does not fall asleep");
            tokio::task::yield_now().await;
        }
        poller.abort();
    }
}
