//! The cache leases of a client, as far as they concern all its sessions. Its locks are taken last.

use brickfs_common::ids::SetId;
use brickfs_common::leases::{LeaseEvent, LocalOpens};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};

type OnEvent = Box<dyn Fn(LeaseEvent) + Send + Sync>;

/// So many calls ask for extended attributes after a program has. Reading them makes a listing slower, which other programs
/// should not pay for.
const XATTR_CALLS: u32 = 256;

/// What all sessions of a client share.
#[derive(Default)]
pub(crate) struct Leases {
    on_event: OnceLock<OnEvent>,
    pub last_abandoned: AtomicU64,
    /// The number of calls that will still ask for extended attributes.
    xattr_calls: AtomicU32,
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

    /// See `Volume::expect_xattr_queries`.
    pub fn expect_xattr_queries(&self) {
        self.xattr_calls.store(XATTR_CALLS, Ordering::Relaxed);
    }

    /// Whether the next call asks for extended attributes.
    pub fn take_xattr_call(&self) -> bool {
        self.xattr_calls.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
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
