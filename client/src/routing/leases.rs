//! The cache leases of a client, as far as they concern all its sessions. Its locks are taken last.

use brickfs_common::ids::SetId;
use brickfs_common::leases::{LeaseEvent, LocalOpens};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

type OnEvent = Box<dyn Fn(LeaseEvent) + Send + Sync>;

/// What all sessions of a client share.
#[derive(Default)]
pub(crate) struct Leases {
    on_event: OnceLock<OnEvent>,
    pub last_abandoned: AtomicU64,
    /// See `Volume::hold_acknowledgements`.
    pub holds_acknowledgements: AtomicBool,
    /// The session from which each set's leases come. A new primary's term must not revive the old one's leases, so its
    /// grants are ignored until the old session has voided them.
    sources: Mutex<BTreeMap<SetId, usize>>,
    local_opens: Mutex<LocalOpens>,
}

impl Leases {
    /// All later calls ask for leases. The first callback stays.
    pub fn enable(&self, on_event: OnEvent) {
        self.on_event.set(on_event).ok();
    }

    pub fn is_enabled(&self) -> bool {
        self.on_event.get().is_some()
    }

    pub fn local_opens(&self) -> MutexGuard<'_, LocalOpens> {
        self.local_opens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn sources(&self) -> MutexGuard<'_, BTreeMap<SetId, usize>> {
        self.sources.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn tell(&self, event: LeaseEvent) {
        if let Some(on_event) = self.on_event.get() {
            on_event(event);
        }
    }

    /// Voids the sets that are chosen by their number and their session.
    pub fn void(&self, is_chosen: impl Fn(SetId, usize) -> bool) {
        let sources = self.sources().clone().into_iter();
        sources.filter(|(set, place)| is_chosen(*set, *place)).for_each(|(set, _)| self.tell(LeaseEvent::Voided(set)));
    }
}
