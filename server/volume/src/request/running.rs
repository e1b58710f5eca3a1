//! Requests that wait for other sets. A duplicate of one must not run beside it, so it waits for the same result.

use crate::request::{Outcome, Progress, Ran, from_reply};
use crate::{BoxFuture, Volume};
use brickfs_common::ids::ClientId;
use brickfs_set::Asker;
use std::collections::HashMap;
use std::task::{Context, Poll, Waker};
use tokio::sync::oneshot;

/// The waiting requests of a volume, each with its duplicates.
#[derive(Default)]
pub struct RunningRequests(HashMap<(ClientId, u64), Vec<oneshot::Sender<Ran>>>);

impl RunningRequests {
    /// Whether a request is running.
    pub fn contains(&self, client: ClientId, request: u64) -> bool {
        self.0.contains_key(&(client, request))
    }

    /// The future result of a request, if it is running.
    pub fn join(&mut self, client: ClientId, request: u64) -> Option<oneshot::Receiver<Ran>> {
        let duplicates = self.0.get_mut(&(client, request))?;
        let (sender, receiver) = oneshot::channel();
        duplicates.push(sender);
        Some(receiver)
    }
}

/// Runs an operation until it ends or has to wait. Most end at once.
pub fn start(volume: &Volume, asker: Asker, operation: impl Future<Output = Ran> + Send + 'static) -> Progress {
    let mut result: BoxFuture<Ran> = Box::pin(async { operation.await.and_then(from_reply) });
    if let Poll::Ready(ran) = result.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        return Outcome::Reply(ran);
    }
    let (volume, key) = (volume.clone(), (asker.client, asker.request));
    volume.lock().running.0.entry(key).or_default();
    Outcome::Waiting(Box::pin(async move {
        let ran = result.await;
        let duplicates = volume.lock().running.0.remove(&key).unwrap_or_default();
        duplicates.into_iter().for_each(|duplicate| drop(duplicate.send(ran.clone())));
        ran
    }))
}
