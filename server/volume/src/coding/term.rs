//! A primary's right to move rows. What it has learnt while it waited holds only as long as the set's epoch lasts, because
//! another primary may have changed the file otherwise.

use super::calls::{self, Holder};
use crate::replication::driver::settle_reply;
use crate::{State, Volume};
use brickfs_coding::map::{RowMap, Segment};
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_records::effect::{Outcome, Step};
use brickfs_set::coding::capability_of;
use brickfs_set::commit::{Change, Content, SpaceLimit};
use brickfs_set::replication::{driver, durability, flush};
use brickfs_set::{SetEngine, Stop};
use bytes::Bytes;
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A change that a rule delays is offered again after these pauses, which double. They stay far below the second for which a
/// heal gives way.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(32);
const PATIENCE: Duration = Duration::from_secs(5);

/// One effect on the rows of a file.
pub enum Edit {
    /// Gives a segment a new entry in the map.
    Map(Geometry, u32, Segment),
    /// Frees the plain copy of mapped rows.
    Punch(Range<u64>),
    /// Stores the plain copy of mapped rows at an offset.
    WriteBack { offset: u64, data: Bytes, may_use_reserve: bool },
}

/// One epoch of a set that is led here.
#[derive(Clone)]
pub struct Term {
    pub volume: Volume,
    pub set: SetId,
    life: u64,
    epoch: u64,
}

impl Term {
    /// The present term. A set that is recovering from a power loss has none.
    pub fn now(volume: &Volume, state: &mut State, set: SetId) -> Result<Term, Stop> {
        let engine = state.settled(set)?;
        Ok(Term { volume: volume.for_background(), set, life: engine.life(), epoch: engine.epoch() })
    }

    fn engine<'a>(&self, state: &'a mut State) -> Result<&'a mut SetEngine, Stop> {
        let engine = state.set(self.set)?;
        if (engine.life(), engine.epoch()) == (self.life, self.epoch) { Ok(engine) } else { Err(Stop::UNAVAILABLE) }
    }

    /// Runs `work` under the volume's lock, unless the term has ended.
    pub fn with<T>(&self, work: impl FnOnce(&mut SetEngine) -> Result<T, Stop>) -> Result<T, Stop> {
        work(self.engine(&mut self.volume.lock())?)
    }

    /// The bricks of the set's group.
    pub fn group(&self, geometry: Geometry) -> Result<Vec<Holder>, Stop> {
        calls::group(&self.volume.lock(), geometry, self.set)
    }

    /// Asks for a late sweep. The term may have ended, since the worker outlasts epochs.
    pub fn expect_garbage(&self) {
        self.volume.lock().brick(self.set).into_iter().for_each(|engine| engine.coding().expect_garbage());
    }

    /// A file of the set.
    pub fn object(&self, gfid: Gfid) -> ObjectRef {
        ObjectRef { gfid, home: self.set }
    }

    /// Waits until all in-sync replicas have applied the changes so far.
    pub async fn settle(&self) -> Result<(), Stop> {
        settle_reply(&self.volume, self.set).await.then_some(()).ok_or(Stop::UNAVAILABLE)
    }

    /// Makes a file's data and its map durable on all in-sync replicas.
    pub async fn sync(&self, gfid: Gfid) -> Result<(), Stop> {
        durability::sync_object(&self.volume, self.object(gfid)).await?;
        self.with(|_| Ok(()))
    }

    /// Makes the whole set durable on all in-sync replicas. Success also proves that no other primary has begun.
    pub async fn barrier(&self) -> Result<(), Stop> {
        durability::flush_set(&self.volume, self.set)?.finish().await?;
        self.with(|_| Ok(()))
    }

    /// Commits the edit that `decide` chooses, in the same lock section. It is asked again if the edit has to wait.
    pub async fn commit(
        &self,
        gfid: Gfid,
        mut decide: impl FnMut(&mut SetEngine) -> Result<Edit, Stop>,
    ) -> Result<(), Stop> {
        let (mut pause, since) = (PAUSE_FIRST, Instant::now());
        while !self.try_commit(gfid, &mut decide)? {
            if since.elapsed() > PATIENCE {
                return Err(Stop::UNAVAILABLE);
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
        Ok(())
    }

    fn try_commit(&self, gfid: Gfid, decide: impl FnOnce(&mut SetEngine) -> Result<Edit, Stop>) -> Result<bool, Stop> {
        let state = &mut *self.volume.lock();
        let time = state.now();
        let engine = self.engine(state)?;
        let edit = decide(engine)?;
        let (steps, content, space) = steps_of(engine, gfid, edit)?;
        let change = Change::new(None, time, steps, Outcome::default()).with(content).within(space);
        // The rule for overwrites holds only the requests of clients.
        if !engine.may_write_over(change.keys()) {
            flush::name_overwritten(&self.volume, state, self.set);
            return Ok(false);
        }
        let committed = engine.commit_change(change);
        driver::drive(&self.volume, state, self.set);
        committed.map(|_| true).or_else(|stop| if stop.is_retry() { Ok(false) } else { Err(stop) })
    }
}

/// The present entry of a segment in a file's map.
pub fn entry(engine: &mut SetEngine, gfid: Gfid, number: u32) -> Result<Option<Segment>, Errno> {
    Ok(engine.store().row_map(&gfid)?.and_then(|map| map.segment(number)))
}

fn steps_of(engine: &mut SetEngine, gfid: Gfid, edit: Edit) -> Result<(Vec<Step>, Content, Option<SpaceLimit>), Errno> {
    let store = engine.store();
    let mtime = store.open_file(&gfid)?.mtime()?;
    #[cfg(feature = "simulated")]
    let mtime = match brickfs_store::sim::mistakes::Mistake::CodingChangesTimes.is_planted() {
        true => brickfs_common::attr::Timestamp { sec: mtime.sec + 1, ..mtime },
        false => mtime,
    };
    let capability = capability_of(store, &gfid)?;
    let rows = |page| Step::Rows { gfid: gfid.0, mtime, capability, page };
    Ok(match edit {
        Edit::Map(geometry, number, segment) => {
            let map = store.row_map(&gfid)?.unwrap_or_else(|| RowMap::new(geometry).into());
            (vec![rows(Some(map.page_with(number, segment)))], Content::None, None)
        }
        Edit::Punch(Range { start, end }) => {
            let mode = libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE;
            let punch = Step::Fallocate { gfid: gfid.0, mode, offset: start, length: end - start };
            (vec![punch, rows(None)], Content::None, None)
        }
        Edit::WriteBack { offset, data, may_use_reserve } => {
            let write = Step::Write { gfid: gfid.0, offset, length: data.len() as u32, append: false };
            let space = if may_use_reserve { SpaceLimit::HalfReserve } else { SpaceLimit::Reserve };
            (vec![write, rows(None)], Content::Data(data), Some(space))
        }
    })
}
