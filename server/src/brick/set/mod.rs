//! The engine of one replica set on this node: its brick, its order of effects, what transactions hold on
//! it and which of its own are not finished elsewhere. Decisions are made in `volume`; here they become
//! effects: logged, then applied (R9; PROTOCOL 1).

pub mod admission;
pub mod commit;
pub mod directories;
pub mod effects;
pub mod replication;
mod stop;
mod store;
pub mod transactions;

use crate::brick::host::status::ReadError;
use crate::brick::records::effect::{Claim, Effect, Note, Outcome, Place, Stamp, Step};
use crate::brick::records::meta::{Meta, Position};
use crate::brick::set::admission::transit::Transit;
use crate::brick::set::directories::Directories;
use crate::brick::set::replication::Replica;
use crate::brick::set::replication::overwrites::{Overwriting, overwritten};
use crate::brick::set::transactions::Transactions;
use crate::brick::store::WritableStore;
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{ClientId, Gfid, SetId, TxId};
use brickfs_common::replicate::key::Key;
use bytes::Bytes;
use std::collections::BTreeMap;
pub use stop::{Retry, Stop};
pub use store::Repair;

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

/// The engine of one set.
pub struct SetEngine {
    id: SetId,
    transactions: Transactions,
    directories: Directories,
    /// The brick.
    store: Box<dyn WritableStore>,
    /// Sets that are the homes of directories of which copies were made here, with how many, since these sets were flushed
    /// last: what is synced here would be without its directory if they lost power (PROTOCOL 35).
    pub unflushed_homes: BTreeMap<SetId, u64>,
    /// Effects applied in this process, and how many of them a barrier has passed.
    pub applied: u64,
    /// See `applied`.
    pub flushed: u64,
    /// It has written data as a primary since the last barrier was asked for.
    pub has_written: bool,
    /// Why this set takes no more changes: its disk has failed to keep some (R8).
    pub failed: Option<String>,
    /// The disk refused the last log record. A replica without a successor stays in its set and keeps trying.
    pub log_error: Option<Errno>,
    /// The first disk error while reading file data. Such reads run without the volume's lock.
    pub read_error: ReadError,
    /// The other members of the set, if it has any.
    pub replica: Option<Box<Replica>>,
    /// Bytes of a file (where, how many) that this brick was writing when its process died, and nobody else has heard of.
    pub cut_write: Option<(Gfid, u64, u32)>,
    /// The loss of power that the state of this set comes from, as its brick says; 0: none.
    pub loss: u64,
    /// Objects on their way to or from other sets.
    transit: Transit,
    admission: admission::Admission,
    position: Position,
}

impl SetEngine {
    /// The engine of a set whose log ends at `position`, with what transactions left on the brick.
    pub fn new(id: SetId, store: Box<dyn WritableStore>, position: Position) -> Result<SetEngine, Errno> {
        let mut engine = SetEngine {
            id,
            transactions: Transactions::default(),
            directories: Directories::default(),
            store,
            unflushed_homes: BTreeMap::new(),
            applied: 0,
            flushed: 0,
            has_written: false,
            failed: None,
            log_error: None,
            read_error: ReadError::default(),
            replica: None,
            cut_write: None,
            loss: 0,
            transit: Transit::default(),
            admission: Default::default(),
            position,
        };
        transactions::load(&mut engine)?;
        Ok(engine)
    }

    /// The number of the set.
    pub fn id(&self) -> SetId {
        self.id
    }

    /// What replies say of the state that this set stands on: another number than before says that changes which no flush
    /// has covered may be gone. What an operator gave up (`volume reset-set`) is a loss too.
    pub fn told_loss(&self) -> u64 {
        let reset = self.replica.as_ref().and_then(|replica| replica.member.map().last_reset);
        self.loss.wrapping_add(reset.map_or(0, |reset| reset.epoch))
    }

    /// The available bytes of the fullest other replica, as last reported. `u64::MAX` if there is none.
    pub fn least_free_of_others(&self) -> u64 {
        self.replica.as_ref().map_or(u64::MAX, |replica| replica.member.least_free_of_others())
    }

    /// Whether operations are decided here.
    pub fn leads(&self) -> bool {
        self.replica.as_ref().is_none_or(|replica| replica.leads)
    }

    /// An effect that was logged is applied: it goes to the other members. With the data of a write, and the file's
    /// mtime after it.
    pub fn replicate(&mut self, effect: &Effect, mtime: Option<Timestamp>, data: Option<&Bytes>) -> Result<(), Stop> {
        let committed = self.replica.as_mut().map_or(Ok(()), |replica| replica.commit(effect, mtime, data));
        // It is here alone.
        Ok(committed.map_err(|error| self.leave_half_done(error))?)
    }

    /// Whether an effect with these keys may be applied here: what it writes over is named in the log, on the disk. If not,
    /// that is asked for.
    pub fn may_write_over(&mut self, keys: &[Key]) -> bool {
        let (Some(replica), mut may) = (&mut self.replica, true) else { return true };
        for (gfid, offset) in overwritten(keys) {
            let overwrites = &mut replica.overwrites;
            if overwrites.write_over(&gfid) {
                continue;
            }
            may &= match self.store.overwriting(&gfid, offset, replica.last_barrier().1) {
                Overwriting::Nothing => true,
                Overwriting::Young => replica.overwrites.write_over_young(gfid),
                Overwriting::Old => {
                    replica.overwrites.ask(gfid);
                    false
                }
            };
        }
        may
    }

    /// The disk of this brick has failed what others can do: the member leaves its set, and what it was asked is asked of
    /// the next one (R8). Gives what is to be answered: where nobody can take over, the error itself.
    pub fn disk_failed(&mut self, what: &str, error: Errno) -> Stop {
        self.check_lone_disk(error);
        let Some(replica) = self.replica.as_mut().filter(|replica| error.is_of_disk() && replica.has_successor())
        else {
            return error.into();
        };
        replica.member.fail();
        self.fail(what, error);
        Stop::UNAVAILABLE
    }

    /// Tests the disk of a brick without replicas after an error. A file system that has shut down refuses every change,
    /// so no flush would follow that could notice it.
    pub fn check_lone_disk(&mut self, error: Errno) {
        if self.replica.is_none()
            && self.failed.is_none()
            && error.is_of_disk()
            && let Err(error) = self.store.check_disk()
        {
            self.fail("the disk", error);
        }
    }

    /// What to answer instead of an error of an operation that may be one of this disk, of a single object that is damaged,
    /// or of another set.
    pub fn judge_error(&mut self, error: Errno) -> Stop {
        let (store, has_failed) = (&self.store, self.failed.is_some());
        let Some(replica) = self.replica.as_mut().filter(|_| error.is_of_disk()) else { return error.into() };
        let is_good = !has_failed && replica.is_disk_good(|| store.check_disk().is_ok());
        if is_good { error.into() } else { self.disk_failed("the disk", error) }
    }

    /// The last effect stays half done here, which only concerns a member of several: it differs from the others, so it
    /// leaves. Alone in sync it stays, and what it has counts. Gives what is to be answered.
    pub fn leave_half_done(&mut self, error: Errno) -> Stop {
        let Some(replica) = &mut self.replica else { return error.into() };
        replica.half_done();
        if !replica.has_successor() {
            return error.into();
        }
        replica.member.fail();
        self.fail("an effect", error);
        Stop::UNAVAILABLE
    }

    /// An effect of another member is in the log.
    pub fn note_position(&mut self, position: Position) {
        self.log_error = None;
        self.position = self.position.max(position);
    }

    /// The records that a log which is turned has to begin with.
    pub fn kept_records(&mut self) -> Vec<Effect> {
        let last = self.position;
        self.replica.as_mut().map(|replica| replica.records_to_keep(last)).unwrap_or_default()
    }

    /// Writes into the log what has to be known of it after a restart.
    pub fn note(&mut self, position: Position, note: Note) -> Result<(), Errno> {
        self.note_at(Timestamp::default(), position, note)
    }

    /// The same, with the time that it is about.
    pub fn note_at(&mut self, time: Timestamp, position: Position, note: Note) -> Result<(), Errno> {
        let (steps, outcome) = (vec![Step::Note(note)], Outcome::default());
        self.store.append(&Effect { position, time, client: [0; 16], request: 0, steps, outcome })
    }

    /// A flush failed: what the kernel had not written may be gone, and no later flush brings it back. The
    /// set answers reads and takes no more changes (R8; PROTOCOL 23: its last member stays).
    pub fn fail(&mut self, what: &str, error: Errno) {
        if self.failed.is_none() {
            tracing::error!(set = %self.id, "{what} failed ({error}): this brick accepts no more changes");
            self.failed = Some(format!("{what} failed ({error}): read-only; check the disk and restart brickd"));
        }
    }

    /// Pages may be gone that a flush could not write: as after a loss of power, of what changed since the last barrier.
    pub fn note_lost_pages(&mut self) {
        let Some((flushed, time)) = self.replica.as_ref().map(|replica| replica.last_barrier()) else { return };
        if let Err(error) = self.note_at(time, self.position, Note::LostPower(flushed)) {
            tracing::error!(set = %self.id, "the effect log cannot be written: {error}");
        }
    }

    /// Writes that the last effect of this request did not happen.
    pub fn log_aborted(&mut self, asker: Option<Asker>, time: Timestamp) {
        let aborted = Outcome { aborted: true, ..Outcome::default() };
        let logged = match &self.replica {
            None => self.log(asker, time, Vec::new(), aborted).map(drop),
            // Nobody else has heard of it, and its number is not used again.
            Some(_) => {
                let (client, request) = asker.map_or(([0; 16], 0), |asker| (asker.client.0, asker.request));
                let position = self.position;
                let steps = vec![Step::Note(Note::Void(Some(vec![position])))];
                self.store
                    .append(&Effect { position, time, client, request, steps, outcome: aborted })
                    .map_err(Stop::from)
            }
        };
        if let Err(error) = logged {
            tracing::error!(set = %self.id, "the effect log cannot be written: {error}");
        }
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
            // That it lost this name may be lost, and was seen by who claims it: looking through the brick decides.
            Some(_) if self.is_in_doubt() && self.store.claim(parent, name)?.is_some() => Err(Stop::UNAVAILABLE),
            // A file with very many names gets some of them before it has arrived.
            Some(meta) if meta.home != self.id && self.held().brings(&meta.gfid) => Err(Stop::UNAVAILABLE),
            Some(meta) => Ok(Look::Native(meta)),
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

    /// The stamp of an effect that is logged next, for what has to be known before.
    pub fn next_stamp(&self, time: Timestamp) -> Stamp {
        let position = match &self.replica {
            Some(replica) => replica.member.next_position(),
            None => Position { seq: self.position.seq + 1, ..self.position },
        };
        Stamp { position, time }
    }
}

fn closes(item: &crate::brick::records::effect::Item, dir: &Gfid) -> bool {
    matches!(item, crate::brick::records::effect::Item::Close { gfid } if *gfid == dir.0)
}
