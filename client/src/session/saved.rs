//! Saves a session, and continues it in another process. To its node that is an ordinary reconnect.

use super::state::Session;
use crate::calls::locks::HeldFile;
use crate::records::Table;
use crate::types::ConnectError;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::NodeId;
use serde::{Deserialize, Serialize};
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A session as of its last tick or handshake.
#[derive(Serialize, Deserialize)]
pub(crate) struct SavedSession {
    node: NodeId,
    /// The higher of its session number and the client's last request number.
    pub last_number: u64,
    lease: Duration,
    /// `State::confirmed`, since the origin of the records.
    confirmed: Option<Duration>,
}

impl Session {
    /// Saves the session, if the client has a store.
    pub(crate) fn save(&self) {
        let Some((origin, node)) = self.view.records.origin().zip(self.node()) else { return };
        let (state, last_number) = (self.lock(), self.numbers.last().max(self.session()));
        let confirmed = state.confirmed.map(|at| at.saturating_duration_since(origin));
        let saved = SavedSession { node, last_number, lease: state.lease, confirmed };
        self.view.records.put(Table::Sessions.row(self.place as u64), saved);
    }

    /// Makes a new session the successor of a saved one. The client's request numbers must already be above its numbers.
    pub(crate) fn restore(&self, saved: &SavedSession) {
        self.expect(saved.node);
        self.session.store(self.numbers.last(), Ordering::Release);
        let mut state = self.lock();
        state.confirmed = self.view.records.origin().zip(saved.confirmed).map(|(origin, since)| origin + since);
        (state.lease, state.is_resuming) = (saved.lease, true);
    }

    /// Adds an open to the first handshake.
    pub(crate) fn reclaim_open(&self, object: ObjectRef) {
        self.lock().opens.add(object, 1);
    }

    /// Adds a file's locks to it.
    pub(crate) fn reclaim_locks(&self, file: HeldFile) {
        self.lock().locks.add(file);
    }

    /// The outcome of the attempts to continue. `None` during the first one.
    pub(crate) fn resumption(&self) -> Option<Result<(), ConnectError>> {
        let state = self.lock();
        if !state.is_resuming {
            return Some(Ok(()));
        }
        let reason = state.trouble.clone();
        Some(Err(if state.was_refused? { ConnectError::Refused(reason) } else { ConnectError::NoAddress(reason) }))
    }
}
