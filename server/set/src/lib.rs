//! One replica set on this node: its brick and all state that belongs to it. Operations in `volume` read the brick and
//! propose changes, which become effects here: logged, applied and replicated (R9; PROTOCOL 1).

#![allow(missing_docs, reason = "only the server's other crates use these items")]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests take their seeds from the environment"))]

pub mod admission;
pub mod coding;
pub mod commit;
pub mod directories;
pub mod effects;
pub mod leases;
pub mod quotas;
pub mod replication;
pub mod scrub;
pub mod snapshots;
mod stop;
pub mod transactions;

use crate::admission::transit::Transit;
use crate::directories::Directories;
use crate::transactions::Transactions;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use brickfs_jobs::Jobs;
use brickfs_records::effect::{Claim, Effect, Note, Outcome, Place, Step};
use brickfs_records::meta::{Meta, Position};
use brickfs_store::{BrickStore, WritableStore};
pub use stop::{Retry, Stop};

#[cfg(test)]
brickfs_store::simulate_in_tests!();

/// Who asked for an effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Asker {
    /// The client.
    pub client: ClientId,
    /// Its request number.
    pub request: u64,
}

/// What a dentry set knows of a name by itself.
pub enum Look {
    /// An object that is homed here.
    Native(Meta),
    /// A claim, to be confirmed by the home.
    Claim(Claim),
    /// Nothing.
    Absent,
    /// A transaction holds the name.
    Held(TxId),
}

/// A change of this brick alone, by a heal or by recovery. No rule sees it, and it is neither logged nor replicated.
pub enum Repair<'a> {
    /// Gives a file its handle back, from its directory and name.
    FileHandle(&'a Gfid, &'a Gfid, &'a [u8]),
    /// Removes the handle of a directory that is gone.
    DanglingHandle(&'a Gfid),
}

/// The engine of one set. Its fields are private to this folder; other code reads it and calls its operations.
pub struct SetEngine {
    id: SetId,
    transactions: Transactions,
    directories: Directories,
    /// The brick.
    store: Box<dyn WritableStore>,
    /// Objects on their way to or from other sets.
    transit: Transit,
    admission: admission::Admission,
    replication: replication::Replication,
    quotas: quotas::QuotaState,
    snapshots: snapshots::State,
    coding: coding::State,
    jobs: Jobs,
    comparisons: replication::comparison::Sessions,
    /// The cache leases of the shard.
    leases: leases::Leases,
    /// See `leases::recalls::act_for`.
    acting_for: Option<ClientId>,
    position: Position,
}

impl SetEngine {
    /// The engine of a set whose log ends at `position`, with what transactions left on the brick.
    pub fn new(id: SetId, store: Box<dyn WritableStore>, position: Position) -> Result<SetEngine, Errno> {
        let mut engine = SetEngine {
            id,
            transactions: Transactions::default(),
            directories: Directories::default(),
            jobs: Jobs::new(store.path()),
            comparisons: Default::default(),
            store,
            transit: Transit::default(),
            admission: Default::default(),
            replication: Default::default(),
            quotas: Default::default(),
            snapshots: Default::default(),
            coding: Default::default(),
            leases: Default::default(),
            acting_for: None,
            position,
        };
        transactions::load(&mut engine)?;
        Ok(engine)
    }

    /// The number of the set.
    pub fn id(&self) -> SetId {
        self.id
    }

    /// The brick, for reading.
    pub fn store(&mut self) -> &mut dyn BrickStore {
        &mut *self.store
    }

    /// The same, for the questions that fill no cache.
    pub fn disk(&self) -> &dyn BrickStore {
        &*self.store
    }

    /// The brick's background jobs.
    pub fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    /// The comparisons that are reading the brick.
    pub fn comparisons(&self) -> &replication::comparison::Sessions {
        &self.comparisons
    }

    /// Ends the engine and keeps its brick open.
    pub fn into_store(self) -> Box<dyn WritableStore> {
        self.store
    }

    /// Gives the set the lease table of its shard.
    pub fn share_leases(&mut self, leases: &leases::Leases) {
        self.leases = leases.clone();
    }

    /// Recalls all cache leases. Call it when what clients see changes without an effect.
    pub fn recall_all_leases(&self) {
        self.leases.with(|table| table.void(self.id, tokio::time::Instant::now()));
    }

    /// Makes a repair.
    pub fn repair(&mut self, repair: Repair<'_>) -> Result<(), Errno> {
        self.recall_all_leases();
        match repair {
            Repair::FileHandle(gfid, parent, name) => self.store.heal_file_handle(gfid, parent, name),
            Repair::DanglingHandle(dir) => self.store.drop_dir_handle(dir),
        }
    }

    /// Removes a file whose creation a power loss has interrupted. False if it is not such a file.
    pub fn drop_unfinished(&mut self, gfid: &Gfid) -> Result<bool, Errno> {
        self.store.drop_unfinished(gfid)
    }

    /// Rotates the log, and keeps the `results` that clients may still ask for.
    pub fn rotate_log(&mut self, results: Vec<Effect>) -> Result<(), Errno> {
        let mut kept = self.kept_records();
        kept.extend(results);
        self.store.turn_log(&kept)
    }

    /// Writes into the log what has to be known of it after a restart.
    pub fn note(&mut self, position: Position, note: Note) -> Result<(), Errno> {
        self.note_at(Timestamp::default(), position, note)
    }

    /// The same, with the time that it is about.
    pub fn note_at(&mut self, time: Timestamp, position: Position, note: Note) -> Result<(), Errno> {
        let (steps, outcome) = (vec![Step::Note(note)], Outcome::default());
        self.write_ahead(&Effect { position, time, client: [0; 16], request: 0, steps, outcome })
    }

    /// What this dentry set knows of a name.
    pub fn look(&mut self, parent: &Gfid, name: &[u8]) -> Result<Look, Stop> {
        if !self.held().is_empty() {
            let place = Place { parent: parent.0, name: name.to_vec() };
            if let Some(tx) = self.held().name_holder(&place) {
                return Ok(Look::Held(tx));
            }
        }
        self.look_below(parent, name)
    }

    /// The same, below what a transaction holds.
    pub fn look_below(&mut self, parent: &Gfid, name: &[u8]) -> Result<Look, Stop> {
        match self.native(parent, name)? {
            // The power loss may have undone the name's removal. The next barrier decides that, ahead of the recovery scan.
            Some(_) if self.is_in_doubt() && self.store.claim(parent, name)?.is_some() => {
                transactions::power_loss::note_stray(self, Place { parent: parent.0, name: name.to_vec() });
                Err(Stop::UNAVAILABLE)
            }
            // A file with very many names gets some of them before it has arrived.
            Some(meta) if meta.home != self.id && self.held().brings(&meta.gfid) => Err(Stop::UNAVAILABLE),
            Some(meta) => {
                quotas::outside_names::note_seen(self, parent, &meta.gfid);
                Ok(Look::Native(meta))
            }
            None => match self.store.claim(parent, name) {
                // Its coordinator has lost that with the power, and denies the claim: no absence (N2).
                Ok(claim) if self.held().gives_back(parent, name, claim) => Err(Stop::UNAVAILABLE),
                Ok(claim) => Ok(claim.map_or(Look::Absent, Look::Claim)),
                Err(error) => {
                    let path = self.store.shown_path(parent, name);
                    self.store.report_damage(format!("the claim of {path} in directory {parent} is damaged"));
                    Err(error.into())
                }
            },
        }
    }

    /// The object of this name that is homed here.
    pub fn native(&mut self, parent: &Gfid, name: &[u8]) -> Result<Option<Meta>, Stop> {
        let is_homed_here = |meta: &Meta| meta.kind != Kind::Directory || meta.home == self.id;
        Ok(self.store.entry(parent, name)?.filter(is_homed_here))
    }

    /// Whether a directory is here and takes new entries; `Err` is the transaction that closes it.
    pub fn takes_entries(&mut self, dir: &Gfid) -> Result<Result<bool, TxId>, Stop> {
        match self.closer_of(dir) {
            Some(tx) => Ok(Err(tx)),
            None => self.store.has_dir(dir).map(Ok).map_err(Stop::from),
        }
    }

    /// The transaction that closes a directory.
    pub fn closer_of(&self, dir: &Gfid) -> Option<TxId> {
        let tx = self.held().object_holder(dir)?;
        self.held().get(&tx)?.items.iter().any(|item| closes(item, dir)).then_some(tx)
    }

    /// Whether a directory has an entry that is homed here; copies of subdirectories do not count: their
    /// own homes answer for them. What is damaged counts.
    pub fn has_entries(&mut self, dir: &Gfid) -> Result<bool, Stop> {
        // One of the first names nearly always decides, and a directory may have millions.
        for count in [64, usize::MAX] {
            let names = self.store.first_names(dir, count)?;
            if names.iter().any(|name| !matches!(self.native(dir, name), Ok(None))) {
                return Ok(true);
            }
            if names.len() < count {
                break;
            }
        }
        Ok(false)
    }

    /// The steps that say that entries of directories changed here by so many subdirectories.
    pub fn touch_steps(&mut self, changes: &[(Gfid, i32)]) -> Result<Vec<Step>, Stop> {
        let mut merged: Vec<(Gfid, i32)> = Vec::with_capacity(changes.len());
        for (dir, delta) in changes {
            match merged.iter_mut().find(|(known, _)| known == dir) {
                Some((_, sum)) => *sum += delta,
                None => merged.push((*dir, *delta)),
            }
        }
        let mut steps = Vec::with_capacity(merged.len());
        for (dir, delta) in merged {
            let subdirs = match delta {
                0 => None,
                delta => match self.store.meta(&dir) {
                    Ok(meta) => Some(meta.subdirs.saturating_add_signed(delta)),
                    Err(Errno::ESTALE) => continue, // removed since: a finish that is done again
                    Err(error) => return Err(error.into()),
                },
            };
            steps.push(Step::TouchDir { gfid: dir.0, subdirs });
        }
        Ok(steps)
    }
}

fn closes(item: &brickfs_records::effect::Item, dir: &Gfid) -> bool {
    matches!(item, brickfs_records::effect::Item::Close { gfid } if *gfid == dir.0)
}
