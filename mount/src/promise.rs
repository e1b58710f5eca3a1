//! A result that comes later.
//!
//! Fulfilling or dropping a `Promise` runs the operation that waits for it on the same thread. So neither may happen under
//! the mount's lock. There, `Promise::bind` makes a `Wake` that runs after the unlock.

use brickfs_common::errno::Errno;
use futures::FutureExt as _;
use futures::channel::oneshot;
use std::pin::Pin;
use std::task::{Context, Poll};

/// Fulfils a promise.
pub type Wake = Box<dyn FnOnce() + Send>;

/// The sending end.
pub struct Promise<T>(oneshot::Sender<Result<T, Errno>>);

/// The receiving end. It gives EIO if the promise is dropped.
pub struct Pending<T>(oneshot::Receiver<Result<T, Errno>>);

pub fn promise<T>() -> (Promise<T>, Pending<T>) {
    let (sender, receiver) = oneshot::channel();
    (Promise(sender), Pending(receiver))
}

/// Waits for an event, if there is one to wait for.
pub async fn wait_for<T>(event: Option<Pending<T>>) {
    if let Some(event) = event {
        // It fails only when the mount is ending.
        event.await.ok();
    }
}

impl<T: Send + 'static> Promise<T> {
    pub fn fulfil(self, result: Result<T, Errno>) {
        // Nobody has to wait for it.
        self.0.send(result).ok();
    }

    pub fn bind(self, result: Result<T, Errno>) -> Wake {
        Box::new(move || self.fulfil(result))
    }
}

impl<T> Future for Pending<T> {
    type Output = Result<T, Errno>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context).map(|result| result.unwrap_or(Err(Errno::EIO)))
    }
}
