//! One set's state in the two-phase commits between sets (PROTOCOL 5, 7, 8). The functions here run under the volume's
//! lock and send nothing: their callers carry the messages.
//!
//! | module | job |
//! |---|---|
//! | `coordinator` | the transactions that this set decides, from `begin` until they are forgotten |
//! | `participant`, `held` | prepares this set's part, and locks its names and objects |
//! | `outcome`, `handover` | carries out or undoes that part, and releases what it has parked |
//! | `power_loss`, `scan_record` | restores the parts that a power loss has erased |

pub mod coordinator;
pub mod handover;
pub(crate) mod held;
pub mod outcome;
pub mod participant;
pub mod power_loss;
pub mod scan_record;

use crate::SetEngine;
use crate::directories::Directories;
use crate::leases::Leases;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use brickfs_common::replicate::position::Position;
use coordinator::Coordinator;
use held::Held;
use power_loss::{Phase, Recovery};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// The transactions of one set.
#[derive(Default)]
pub(super) struct Transactions {
    held: Held,
    coordinator: Coordinator,
    recovery: Recovery,
    /// The last sequence number before this life.
    seq_before: u64,
    /// The epoch in which this life began.
    epoch: u32,
    name_changes: u64,
}

impl SetEngine {
    /// The names and objects that transactions have locked here.
    pub fn held(&self) -> &Held {
        &self.transactions.held
    }

    /// The transactions that this set decides.
    pub fn coordinator(&self) -> &Coordinator {
        &self.transactions.coordinator
    }

    /// Identifies the process or primary term that serves the set. A power loss may have undone the unflushed work of
    /// an earlier life.
    pub fn life(&self) -> u64 {
        // Each replica has its own sequence counter, so two primaries can begin with the same number, but not in the same
        // epoch. The counter starts from the time in microseconds, so its top bits are free for the reversed epoch.
        self.transactions.seq_before ^ u64::from(self.transactions.epoch).reverse_bits()
    }

    /// The last sequence number before this life.
    pub fn seq_before_life(&self) -> u64 {
        self.transactions.seq_before
    }

    /// Counts the changes of claims, across restarts too. It tells a denied claim from an equal one that was made since.
    pub fn name_changes(&self) -> u64 {
        self.transactions.name_changes
    }

    /// Whether the set has all transactions that other sets have committed with it.
    pub fn is_settled(&self) -> bool {
        self.transactions.recovery.phase() == Phase::Settled
    }

    /// Whether it still has to ask the other sets for them.
    pub fn is_asking(&self) -> bool {
        self.transactions.recovery.phase() == Phase::Asking
    }

    /// Whether power may have been lost since the last recovery scan. A removed directory may then be here again.
    pub fn is_in_doubt(&self) -> bool {
        self.transactions.recovery.awaits_scan()
    }
}

/// Starts a new life from the records on the brick. Call it when the brick opens, and when it becomes the primary.
pub fn load(set: &mut SetEngine) -> Result<(), Errno> {
    let mut held = Held::default();
    let parts = set.store.pending_parts()?;
    let finished: HashSet<TxId> = parts.iter().filter(|part| part.is_finished).map(|part| part.tx).collect();
    for part in parts {
        match finished.contains(&part.tx) {
            true => held.hold_finished(part.tx, part.coordinator, part.items),
            false => held.hold_recorded(part.tx, part.coordinator, part.items, 1),
        }
    }
    set.transactions.coordinator = Coordinator::restored(set.store.commits()?);
    set.transactions.held = held;
    set.restore_transit();
    let Position { epoch, seq } = set.next_stamp(Timestamp::default()).position;
    (set.transactions.seq_before, set.transactions.name_changes) = (seq - 1, seq);
    set.transactions.epoch = epoch;
    set.directories = Directories::new(seq - 1);
    Ok(())
}

/// This brick is no longer the primary. Fails the operations that wait here, so that their clients ask the new one.
pub fn step_down(set: &mut SetEngine) {
    set.transactions.held = Held::default();
    set.transactions.recovery.wake();
}

/// What a set has to know of the rest of its shard to take part in a transaction.
pub struct Context {
    /// The time of the decision.
    pub now: Timestamp,
    /// The home of the root directory.
    pub root_home: SetId,
    /// Decides which records may be written.
    pub cluster_version: u32,
    /// The devices of the shard's unreplicated sets, by set number.
    pub devices: Arc<[Option<u64>]>,
    /// The objects that clients have open.
    pub opens: OpenObjects,
}

impl Context {
    /// Whether a participant needs its own record of a transaction. It needs none if it shares the process and the device
    /// with the coordinator, because they can only crash together.
    pub fn needs_record(&self, here: SetId, coordinator: SetId) -> bool {
        let device = |set: SetId| self.devices.get(usize::from(set.0)).copied().flatten();
        device(here).is_none() || device(here) != device(coordinator)
    }
}

/// A snapshot of the open objects. An open file that loses its last name becomes an orphan.
#[derive(Clone)]
pub struct OpenObjects {
    /// The number of opens of each object.
    pub counts: Arc<HashMap<Gfid, u64>>,
    /// Clients may still announce further ones.
    pub is_grace: bool,
    /// A mount with a cache lease may have opened the file without a request.
    pub leases: Leases,
    /// The mount whose change is being decided. It has sent an `Open` for the files that it may remove.
    pub author: Option<ClientId>,
}

impl OpenObjects {
    /// Whether any client has the object open, or may still say so after a restart or a recall.
    pub fn is_open(&self, gfid: &Gfid) -> bool {
        self.is_grace || self.counts.contains_key(gfid) || self.leases.with(|table| table.spares(*gfid, self.author))
    }
}
