//! Runs a future without a runtime: first on the thread that starts it, and then on each thread that wakes it. Replies are
//! delivered by whichever thread drives a session, and a hand-over to another thread would cost more than the work.

use futures::future::BoxFuture;
use futures::task::{ArcWake, waker_ref};
use std::future::Future;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Context;

struct Task {
    /// Only the thread that has raised `wakes` from 0 takes this lock, so nobody waits for it.
    future: Mutex<Option<BoxFuture<'static, ()>>>,
    /// Wake-ups that no poll has followed yet.
    wakes: AtomicUsize,
}

impl ArcWake for Task {
    fn wake_by_ref(task: &Arc<Task>) {
        if task.wakes.fetch_add(1, Ordering::AcqRel) > 0 {
            return;
        }
        let mut seen = 1;
        while seen > 0 {
            let mut future = task.future.lock().unwrap_or_else(PoisonError::into_inner);
            future.take_if(|future| future.as_mut().poll(&mut Context::from_waker(&waker_ref(task))).is_ready());
            drop(future);
            seen = task.wakes.fetch_sub(seen, Ordering::AcqRel) - seen;
        }
    }
}

/// Polls `future` now, and again whenever it is woken. It must not block.
pub fn spawn(future: impl Future<Output = ()> + Send + 'static) {
    ArcWake::wake(Arc::new(Task { future: Mutex::new(Some(Box::pin(future))), wakes: AtomicUsize::new(0) }));
}
