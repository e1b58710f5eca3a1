//! Ends a test that hangs, or that has failed and cannot finish.
//!
//! A failed check returns through the test's destructors and joins its threads. Any of them can wait forever for a mount
//! that is stuck or a server that is stopped. The watchdog therefore gives up on a test in each of these cases:
//!
//! | Sign | Limit |
//! |---|---|
//! | A thread has panicked, an error of `eventually` has not been dropped, or the body of a [`scope`] has failed. | `AFTER_FAILURE` |
//! | The test's thread waits in one `close` or `munmap`. A plain error leaves no other sign while it drops the test's files. | `CLOSE_MAX` |
//! | The test is still running. | its patience |
//!
//! It then aborts the test's mounts and kills its programs, so that whatever waits for them fails. If the test has not
//! finished after `AFTER_RELEASE` either, the process exits.

use crate::case::say;
use crate::needs::is_soak;
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, Once, PoisonError, Weak};
use std::thread::{self, JoinHandle, Scope};
use std::time::{Duration, Instant};

/// A failed test has this long to collect diagnostics and stop its threads by itself.
const AFTER_FAILURE: Duration = Duration::from_secs(10);
/// This is longer than any failover and than a client's lease.
const CLOSE_MAX: Duration = Duration::from_secs(25);
const CLOSE_MAX_SOAK: Duration = Duration::from_secs(300);
const AFTER_RELEASE: Duration = Duration::from_secs(10);
/// The limit for showing the logs and clearing the directories before the process exits.
const LAST_WORDS_MAX: Duration = Duration::from_secs(30);
const TICK: Duration = Duration::from_millis(500);
const EXIT_HANGS: i32 = 101;

/// Each test has a process of its own.
static FAILURES: Mutex<Vec<Weak<(String, Instant)>>> = Mutex::new(Vec::new());

/// The message of a failed check. The test counts as failed for as long as this value exists.
#[derive(Debug)]
pub(crate) struct Failure(Arc<(String, Instant)>);

impl Failure {
    pub(crate) fn new(message: String) -> Failure {
        let failure = Arc::new((message, Instant::now()));
        let mut failures = FAILURES.lock().unwrap_or_else(PoisonError::into_inner);
        failures.retain(|earlier| earlier.strong_count() > 0);
        failures.push(Arc::downgrade(&failure));
        Failure(failure)
    }

    /// A failure if `result` is an error. Keep it while waiting for threads.
    pub(crate) fn of<T>(result: &anyhow::Result<T>) -> Option<Failure> {
        result.as_ref().err().map(|error| Failure::new(format!("{error:#}")))
    }

    /// The message of the oldest failure, if that has lasted for `AFTER_FAILURE`.
    fn overdue() -> Option<String> {
        let oldest = FAILURES.lock().unwrap_or_else(PoisonError::into_inner).iter().find_map(Weak::upgrade)?;
        (oldest.1.elapsed() >= AFTER_FAILURE).then(|| oldest.0.clone())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0.0)
    }
}

/// Like [`thread::scope`], for a body that can fail while its threads still wait for it.
pub fn scope<'env, T>(
    body: impl for<'scope> FnOnce(&'scope Scope<'scope, 'env>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let (result, _failure) = thread::scope(|scope| {
        let result = body(scope);
        let failure = Failure::of(&result);
        (result, failure)
    });
    result
}

/// What the watchdog can do to a test.
pub(crate) trait Watched: Send + Sync + 'static {
    /// Makes everything fail that waits for the test's mounts, programs and disks.
    fn release(&self);
    /// Does what the test's end would have done. The process exits afterwards.
    fn abandon(&self);
}

/// Watches the test of the thread that has started it.
pub(crate) struct Watchdog {
    running: mpsc::Sender<()>,
    thread: JoinHandle<Option<String>>,
}

impl Watchdog {
    pub(crate) fn start(test: Arc<dyn Watched>, patience: Duration) -> Watchdog {
        count_panics_as_failures();
        let (running, ended) = mpsc::channel();
        let task = PathBuf::from(format!("/proc/self/task/{}", rustix::thread::gettid().as_raw_nonzero()));
        let thread = thread::spawn(move || {
            let reason = wait_for_hang(&ended, CloseTimer { task, last: None }, patience)?;
            give_up(&test, &ended, &reason);
            Some(reason)
        });
        Watchdog { running, thread }
    }

    /// The test's body has returned. Fails if the watchdog has had to intervene.
    pub(crate) fn stop(self) -> anyhow::Result<()> {
        drop(self.running);
        let reason = self.thread.join().map_err(|_| anyhow::anyhow!("the watchdog has panicked"))?;
        reason.map_or(Ok(()), |reason| Err(anyhow::anyhow!(reason)))
    }
}

fn count_panics_as_failures() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report(panic);
            std::mem::forget(Failure::new(panic.to_string()));
        }));
    });
}

/// Returns why the test is taken to hang, or `None` if it has ended.
fn wait_for_hang(ended: &mpsc::Receiver<()>, mut close: CloseTimer, patience: Duration) -> Option<String> {
    let (started, close_max) = (Instant::now(), if is_soak() { CLOSE_MAX_SOAK } else { CLOSE_MAX });
    while ended.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
        if let Some(failure) = Failure::overdue() {
            return Some(format!("the test is stuck after this failure: {failure}"));
        }
        if close.sample() >= close_max {
            return Some(format!("the test has waited for {} s to close a file", close_max.as_secs()));
        }
        if started.elapsed() >= patience {
            return Some(format!("the test has not ended in {} s", patience.as_secs()));
        }
    }
    None
}

/// The steps run on threads of their own, because they may block too.
fn give_up(test: &Arc<dyn Watched>, ended: &mpsc::Receiver<()>, reason: &str) {
    say(&format!("HANGS: {reason}\nHANGS: aborting its mounts and killing its programs"));
    let released = test.clone();
    thread::spawn(move || released.release());
    if ended.recv_timeout(AFTER_RELEASE) != Err(RecvTimeoutError::Timeout) {
        return;
    }
    say("HANGS: the test is still stuck, so its process exits");
    let abandoned = test.clone();
    thread::spawn(move || {
        abandoned.abandon();
        std::process::exit(EXIT_HANGS);
    });
    thread::sleep(LAST_WORDS_MAX);
    std::process::exit(EXIT_HANGS);
}

/// Measures for how long a thread has slept in one `close` or `munmap`.
struct CloseTimer {
    /// The thread's directory in /proc.
    task: PathBuf,
    /// The thread's count of context switches in that call, and when it was first seen.
    last: Option<(String, Instant)>,
}

impl CloseTimer {
    fn sample(&mut self) -> Duration {
        let switches = self.switches_if_closing();
        if switches.as_ref() != self.last.as_ref().map(|(switches, _)| switches) {
            self.last = switches.map(|switches| (switches, Instant::now()));
        }
        self.last.as_ref().map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// If /proc does not tell, only the test's patience limits the call.
    fn switches_if_closing(&self) -> Option<String> {
        let call = fs::read_to_string(self.task.join("syscall")).ok()?;
        let number = call.split(' ').next()?.parse().ok()?;
        [libc::SYS_close, libc::SYS_munmap].contains(&number).then_some(())?;
        let status = fs::read_to_string(self.task.join("status")).ok()?;
        status.lines().find(|line| line.starts_with("voluntary_ctxt_switches")).map(str::to_owned)
    }
}
