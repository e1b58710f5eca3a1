//! The threads that ask for attributes, and when they wake up after the reply.

use super::Mount;
use super::kernel::PROGRAM;
use crate::cluster::lock;
use brickfs_client::volume::Caller;
use brickfs_common::attr::Attr;
use brickfs_common::errno::Errno;
use brickfs_mount::{Fs, Told};
use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A caller that is this late while the mount is stopped too can store outdated attributes (`docs/semantics.md`).
const STARVED: Duration = Duration::from_millis(400);

/// When callers wake up.
#[derive(Clone, Copy, Default)]
pub enum WakeUp {
    #[default]
    AtOnce,
    /// The next one after this time, and the others at once.
    NextAfter(Duration),
    /// Some of them late, and a few later than a term.
    Randomly,
}

/// Concurrent requests come from different threads. A program that makes one request after another keeps its thread.
#[derive(Default)]
pub struct Threads {
    idle: RefCell<Vec<Caller>>,
    count: Cell<u32>,
    wake_up: Cell<WakeUp>,
}

impl Threads {
    fn take(&self) -> Caller {
        let new = || Caller { pid: PROGRAM.pid + self.count.replace(self.count.get() + 1), ..PROGRAM };
        self.idle.borrow_mut().pop().unwrap_or_else(new)
    }
}

impl Mount {
    pub fn wake(&self, wake_up: WakeUp) {
        self.kernel.threads.wake_up.set(wake_up);
    }

    fn lateness(&self) -> Duration {
        let cluster = &self.machine.cluster;
        match self.kernel.threads.wake_up.get() {
            WakeUp::NextAfter(time) => {
                self.wake(WakeUp::AtOnce);
                time
            }
            WakeUp::Randomly if cluster.is_one_in(100) => cluster.up_to(1_500),
            WakeUp::Randomly if cluster.is_one_in(6) => cluster.up_to(40),
            WakeUp::Randomly | WakeUp::AtOnce => Duration::ZERO,
        }
    }

    /// Runs a lookup or a stat, and stores its attributes. Returns the reply, and the attributes that the program sees.
    pub(super) async fn ask_attributes<F: Future<Output = Result<Told, Errno>> + Send + 'static>(
        &self,
        what: &'static str,
        start: impl FnOnce(Arc<Fs>, Caller) -> F,
    ) -> Result<(Told, Attr), Errno> {
        let (threads, attributes) = (&self.kernel.threads, &self.kernel.caches.attributes);
        let (caller, lateness, sent) = (threads.take(), self.lateness(), lock(attributes).version());
        let request = |fs: Arc<Fs>| {
            let told = start(fs.clone(), caller);
            async move { told.await.map(|told| (fs.attribute_timeout(caller, &told), told)) }
        };
        let (reply, answered) = (self.request(what, request).await, Instant::now());
        if !lateness.is_zero() {
            sleep(lateness).await;
        }
        threads.idle.borrow_mut().push(caller);
        let (timeout, told) = reply?;
        let is_excused = lateness >= STARVED && self.machine.was_paused_since(answered);
        let timeout = if is_excused { Duration::ZERO } else { timeout };
        let seen = lock(attributes).store(told.ino, sent, told.attr.clone(), timeout);
        Ok((told, seen))
    }
}
