//! Codes one segment: it stores the fragments on all bricks of the group, maps the rows, syncs the map, and only then punches
//! the rows out of the file. A crash between any two steps leaves nothing worse than surplus data.

use super::calls::{self, Ask, Basis, Batch, DIGEST_BYTES_MAX, Holder, Reply};
use super::reading;
use super::term::{Edit, Term, entry};
use brickfs_coding::codec::encode;
use brickfs_coding::header::Header;
use brickfs_coding::map::{Segment, bytes_of, covered, touched};
use brickfs_coding::{FragmentId, FragmentKey, RowSet};
use brickfs_common::coding::Geometry;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_set::coding::{CODED_BYTES_MIN, SegmentRef};
use brickfs_set::replication::capacity::has_room_for_map;
use brickfs_set::replication::repair::make_readable;
use brickfs_set::replication::shard::Shard as _;
use brickfs_set::{SetEngine, Stop};
use brickfs_store::checksums::DAMAGED;
use brickfs_store::limit::Limit;
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use std::ops::Range;

/// A segment is coded again if at least one in so many of its rows is plain.
const RECODE_SHARE: usize = 8;
/// The file data that is read, encoded or punched in one step.
const STEP_BYTES: Limit<u64> = Limit { real: DIGEST_BYTES_MAX, small: 16 << 10 };

/// The state of a segment's rows.
pub struct Survey {
    /// The mapped rows that lie wholly in the file.
    coded: RowSet,
    /// The other rows that are fully written.
    plain: RowSet,
    /// The mapped rows of which the file still has data.
    surplus: RowSet,
}

/// What a segment needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Need {
    Nothing,
    /// Its first fragments.
    Coding,
    /// New fragments, which include the rows that are plain now.
    Recoding,
}

fn whole(geometry: Geometry, number: u32) -> Range<u64> {
    bytes_of(geometry, number, 0..geometry.segment_rows())
}

fn rows_per_step(geometry: Geometry) -> u16 {
    (STEP_BYTES.get() / geometry.row_bytes()).clamp(1, geometry.segment_rows().into()) as u16
}

impl Survey {
    /// Looks at a segment.
    pub fn of(engine: &mut SetEngine, geometry: Geometry, (gfid, number): SegmentRef) -> Result<Survey, Errno> {
        let mapped = entry(engine, gfid, number)?.map_or_else(RowSet::default, |segment| segment.rows);
        let in_file = covered(geometry, number, &(0..engine.store().open_file(&gfid)?.size()?));
        let written = engine.store().written_ranges(&gfid, whole(geometry, number))?;
        let rows = |of: fn(Geometry, u32, &Range<u64>) -> RowSet| {
            written.iter().fold(RowSet::default(), |rows, range| rows.union(of(geometry, number, range)))
        };
        Ok(Survey {
            coded: mapped.intersection(in_file),
            plain: rows(covered).intersection(in_file).without(mapped),
            surplus: rows(touched).intersection(mapped).intersection(in_file),
        })
    }

    /// The data that new fragments would add.
    pub fn plain_bytes(&self, geometry: Geometry) -> u64 {
        self.plain.len() as u64 * geometry.row_bytes()
    }

    /// Whether new fragments are worth their cost.
    pub fn need(&self, geometry: Geometry) -> Need {
        let (plain, all) = (self.plain.len(), self.plain.union(self.coded).len());
        match () {
            () if plain == 0 || (all as u64) * geometry.row_bytes() < CODED_BYTES_MIN.get() => Need::Nothing,
            () if self.coded.is_empty() => Need::Coding,
            () if plain * RECODE_SHARE >= all => Need::Recoding,
            () => Need::Nothing,
        }
    }
}

/// Stores new fragments for a segment, and maps its rows to them. `punch` has to follow.
pub async fn code(term: &Term, geometry: Geometry, (gfid, number): SegmentRef) -> Result<(), Stop> {
    let rows = term.with(|engine| {
        let survey = Survey::of(engine, geometry, (gfid, number))?;
        // Void rows have to be unmapped by a thaw, which syncs the truncation first.
        if entry(engine, gfid, number)?.is_some_and(|segment| segment.rows != survey.coded) {
            return Err(Stop::UNAVAILABLE);
        }
        engine.watch_for_coder(gfid, whole(geometry, number));
        Some(survey.plain.union(survey.coded)).filter(|rows| !rows.is_empty()).ok_or(Stop::UNAVAILABLE)
    })?;
    // The group is read after the watch has begun, so that `Ask::Fence` ends an attempt which lacks a new brick.
    let group = calls::group_with_incoming(&term.volume.lock(), geometry, term.set)?;
    // All bricks have to store their fragments, so that a brick never lacks any when it returns.
    if !group.iter().take(geometry.width().into()).all(|holder| holder.is_in_sync) {
        return Err(Stop::UNAVAILABLE);
    }
    let key = FragmentKey { set: term.set, gfid, segment: number, id: FragmentId(term.volume.world().random_id()) };
    let attempt = Attempt { term, geometry, group, key };
    let result = attempt.run(rows).await;
    if result.is_err() {
        term.volume.lock().brick(term.set).into_iter().for_each(|engine| engine.coding().note_garbage(gfid));
    }
    result
}

struct Attempt<'a> {
    term: &'a Term,
    geometry: Geometry,
    group: Vec<Holder>,
    key: FragmentKey,
}

impl Attempt<'_> {
    async fn run(&self, rows: RowSet) -> Result<(), Stop> {
        let Attempt { term, geometry, key, .. } = *self;
        term.with(|engine| self.check_room(engine))?;
        term.settle().await?;
        let have_equal_checksums = self.replicas_agree(whole(geometry, key.segment), Basis::Checksums).await?;
        let mut hashes = Vec::new();
        for run in rows.runs(rows_per_step(geometry)) {
            let (first, range) = (rows.rank(run.start) as u16, bytes_of(geometry, key.segment, run));
            let data = self.read(range.clone()).await?;
            if !have_equal_checksums && !self.replicas_agree(range, Basis::Data).await? {
                term.with(|engine| self.check_unchanged(engine))?;
                tracing::warn!(gfid = %key.gfid, "a file is not coded, because its replicas differ: run 'brickctl volume heal VOLUME full'");
                return Err(DAMAGED.into());
            }
            let encoded = term.volume.blocking(move || encode(geometry, &data)).await.map_err(|_| Stop::UNAVAILABLE)?;
            let cells = |index: u8| encoded.cells[usize::from(index)].clone();
            self.order_all(|index| Ask::Write(Batch { key, geometry, first, cells: cells(index) })).await?;
            hashes.extend(encoded.hashes);
        }
        self.order_all(|index| Ask::Seal(Header { key, geometry, index, rows, hashes: hashes.clone() })).await?;
        let map = Segment { id: key.id, rows };
        let edit = |engine: &mut SetEngine| {
            self.check_unchanged(engine)?;
            self.check_room(engine).map(|()| Edit::Map(geometry, key.segment, map))
        };
        term.commit(key.gfid, edit).await
    }

    fn check_room(&self, engine: &mut SetEngine) -> Result<(), Stop> {
        has_room_for_map(engine.store(), &self.key.gfid, self.key.segment)?.then_some(()).ok_or(Errno::E2BIG.into())
    }

    /// Coding discards all copies but this replica's, which may have rotted before it got its checksums.
    async fn replicas_agree(&self, range: Range<u64>, basis: Basis) -> Result<bool, Stop> {
        let replicas = self.group.iter().filter(|holder| holder.set == self.term.set && holder.is_in_sync);
        let ask = |holder: &Holder| holder.ask(&self.term.volume, Ask::Digest(self.key.gfid, range.clone(), basis));
        let answers = try_join_all(Vec::from_iter(replicas.map(ask))).await?;
        let digests =
            Vec::from_iter(answers.into_iter().map(|it| if let Reply::Digest(digest) = it { digest } else { None }));
        Ok(digests.iter().all(|digest| digest.is_some() && *digest == digests[0]))
    }

    fn check_unchanged(&self, engine: &mut SetEngine) -> Result<(), Stop> {
        #[cfg(feature = "simulated")]
        if Mistake::MapsChangedSegment.is_planted() {
            return Ok(());
        }
        let is_unchanged = engine.coding().is_unchanged(self.key.gfid, whole(self.geometry, self.key.segment));
        is_unchanged.then_some(()).ok_or(Stop::UNAVAILABLE)
    }

    /// Reads verified data, and has it repaired if it is damaged on this replica.
    async fn read(&self, range: Range<u64>) -> Result<Bytes, Stop> {
        let (volume, gfid) = (&self.term.volume, self.key.gfid);
        let read = || reading::read(volume.clone(), self.term.object(gfid), range.clone());
        let data = match read().await {
            Err(Stop::Failed(DAMAGED)) => {
                make_readable(volume, self.term.set, gfid, range.clone()).await?;
                read().await?
            }
            data => data?,
        };
        self.term.with(|engine| self.check_unchanged(engine))?;
        Some(data).filter(|data| data.len() as u64 == range.end - range.start).ok_or(Stop::UNAVAILABLE)
    }

    /// Waits for all answers also after an error, so that the collector finds whatever has been stored.
    async fn order_all(&self, order: impl Fn(u8) -> Ask) -> Result<(), Stop> {
        let order = |holder: &Holder| order(self.key.id.index_at(self.geometry, holder.position));
        let orders = Vec::from_iter(self.group.iter().map(|holder| holder.order(&self.term.volume, order(holder))));
        let results = join_all(orders).await;
        if results.iter().any(|result| result.is_err_and(|stop| stop.is_retry())) {
            // A brick that has not answered may still carry out its order.
            self.term.expect_garbage();
        }
        results.into_iter().collect()
    }
}

/// Frees the plain copies of a segment's mapped rows, if there are any.
pub async fn punch(term: &Term, geometry: Geometry, (gfid, number): SegmentRef) -> Result<(), Stop> {
    let (segment, surplus) =
        term.with(|engine| Ok((entry(engine, gfid, number)?, Survey::of(engine, geometry, (gfid, number))?.surplus)))?;
    let Some(Segment { id, .. }) = segment.filter(|_| !surplus.is_empty()) else { return Ok(()) };
    let sync = term.sync(gfid);
    #[cfg(feature = "simulated")]
    let sync = async { if Mistake::PunchesBeforeSync.is_planted() { Ok(()) } else { sync.await } };
    sync.await?;
    for run in surplus.runs(rows_per_step(geometry)) {
        let punched = Segment { id, rows: run.clone().collect() };
        let edit = |engine: &mut SetEngine| {
            check_punch(engine, gfid, number, punched).map(|()| Edit::Punch(bytes_of(geometry, number, run.clone())))
        };
        term.commit(gfid, edit).await?;
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// A row that leaves the map never returns to the same fragments, so one that is still mapped has been since the sync.
fn check_punch(engine: &mut SetEngine, gfid: Gfid, number: u32, punched: Segment) -> Result<(), Stop> {
    let is_mapped = |it: Segment| it.id == punched.id && punched.rows.without(it.rows).is_empty();
    let may_punch = entry(engine, gfid, number)?.is_some_and(is_mapped) && !engine.coding().thaws().is_running(&gfid);
    may_punch.then_some(()).ok_or(Stop::UNAVAILABLE)
}
