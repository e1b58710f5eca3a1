//! The adapter's part of an upgrade. fuser owns the adapter once it serves, so the upgrade shares the parts that it needs.

use super::Mount;
use super::gate::Gate;
use super::lock_waits::{LockRequest, LockWaits};
use super::short_offsets::ShortOffsets;
use crate::snapshots::{self, Snapshots};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// See the module.
#[derive(Clone)]
pub struct Controls {
    /// Stops new requests.
    pub gate: Arc<Gate>,
    /// Holds those that would not end by themselves.
    pub lock_waits: LockWaits,
    short_offsets: Option<Arc<ShortOffsets>>,
    snapshots: Arc<Snapshots>,
}

/// What the adapter passes to its successor.
#[derive(Serialize, Deserialize)]
pub struct Requests {
    lock_waits: Vec<LockRequest>,
    short_offsets: Vec<(u64, Vec<u64>)>,
    snapshots: snapshots::Saved,
}

impl Mount {
    /// The parts that an upgrade needs.
    pub fn controls(&self) -> Controls {
        let Mount { gate, lock_waits, short_offsets, snapshots, .. } = self;
        Controls {
            gate: gate.clone(),
            lock_waits: lock_waits.clone(),
            short_offsets: short_offsets.clone(),
            snapshots: snapshots.clone(),
        }
    }
}

impl Controls {
    /// Whether no request can start, and all are answered but the held ones.
    pub fn is_drained(&self) -> bool {
        // In this order: behind a closed gate, the held ones only become more, and the running ones fewer.
        self.gate.is_closed() && self.lock_waits.held().len() == self.gate.running() && self.snapshots.is_idle()
    }

    /// The adapter must be drained.
    pub fn save(&self) -> Requests {
        let short_offsets = self.short_offsets.as_deref().map(ShortOffsets::save).unwrap_or_default();
        Requests { lock_waits: self.lock_waits.held(), short_offsets, snapshots: self.snapshots.save() }
    }

    /// Returns the unanswered requests, as the kernel has sent them.
    pub fn restore(&self, Requests { lock_waits, short_offsets, snapshots }: Requests) -> Vec<Vec<u8>> {
        self.snapshots.restore(snapshots);
        if let Some(offsets) = &self.short_offsets {
            offsets.restore(short_offsets);
        }
        lock_waits.iter().map(LockRequest::encode).collect()
    }
}
