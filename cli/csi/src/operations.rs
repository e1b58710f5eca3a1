//! Runs the calls that may block on the volume. A call goes on after its caller has given up, so a large claim is deleted
//! in the end. A repetition gets `ABORTED` meanwhile, so an outage costs one thread for each claim or target.

use brickfs_admin::notice;
use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tonic::{Response, Status};

/// Half of tokio's blocking threads, because the node plugin runs calls through two `Operations`.
const RUNNING_MAX: usize = 256;

/// The answer to a call.
pub type Reply<T> = Result<Response<T>, Status>;

/// The running calls, each known by its subject: a volume ID or a target path.
#[derive(Clone)]
pub struct Operations {
    running: Arc<Mutex<HashSet<String>>>,
    patience: Duration,
}

/// Reserves a subject until it is dropped.
pub struct Reservation {
    running: Arc<Mutex<HashSet<String>>>,
    subject: String,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.running.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.subject);
    }
}

impl Operations {
    /// Callers get `DEADLINE_EXCEEDED` after `patience`.
    pub fn new(patience: Duration) -> Operations {
        Operations { running: Arc::default(), patience }
    }

    /// Runs `work` on another thread. It logs a failure there, because the caller may be gone by then.
    pub async fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        subject: String,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Reply<T> {
        let reservation = self.reserve(subject)?;
        let task = tokio::task::spawn_blocking(move || {
            let subject = &reservation.subject;
            let log = |status: &Status| notice::report(&format!("cannot {action} {subject:?}: {}", status.message()));
            let result = work().inspect_err(log);
            drop(reservation);
            result
        });
        match tokio::time::timeout(self.patience, task).await {
            Ok(Ok(result)) => result.map(Response::new),
            Ok(Err(panic)) => Err(Status::internal(panic.to_string())),
            Err(_) => Err(Status::deadline_exceeded("this takes long, and continues in the background")),
        }
    }

    /// Refuses other calls for a subject, or fails if one is running.
    pub fn reserve(&self, subject: String) -> Result<Reservation, Status> {
        let mut running = self.running.lock().unwrap_or_else(PoisonError::into_inner);
        if running.contains(&subject) {
            return Err(Status::aborted(format!("an earlier call for {subject:?} is still running")));
        }
        if running.len() >= RUNNING_MAX {
            return Err(Status::unavailable(format!("{RUNNING_MAX} calls are waiting for the volume already")));
        }
        running.insert(subject.clone());
        Ok(Reservation { running: self.running.clone(), subject })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_so_many_calls_run_at_once() {
        let operations = Operations::new(Duration::ZERO);
        let mut reservations: Vec<_> = (0..RUNNING_MAX).map(|n| operations.reserve(n.to_string()).unwrap()).collect();
        let refusal = || operations.reserve("another".to_owned()).err().map(|status| status.code());
        assert_eq!(refusal(), Some(tonic::Code::Unavailable));
        reservations.pop();
        assert_eq!(refusal(), None);
    }
}
