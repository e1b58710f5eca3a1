//! Copies the data of a file to its staged copy while the file stays in use. The first round copies everything, and each
//! later round what was changed during the one before. Space that fallocate(2) has reserved is reserved again.

use super::agreement::DataCheck;
use super::calls::{Call, Edit};
use super::mover::{Pace, Refused};
use super::source::Source;
use super::{Site, ask, deliver, is_upgraded};
use brickfs_common::cluster::elastic::RunState;
use brickfs_common::fop::PIECE_BYTES;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::path_window::PathWindow;
use brickfs_records::handover::PieceReader;
use brickfs_set::Stop;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::time::Duration;

/// Pieces of one file in flight on a short path. A longer path adds what `PathWindow` measures.
const PIECES_AT_ONCE: usize = 8;
/// The destination is flushed after this many bytes, so that the last flush, for which programs wait, is short.
const FLUSH_BYTES: u64 = 128 << 20;
/// Rounds after which a file that keeps changing is sealed anyway, if little enough is left.
const ROUNDS_MAX: usize = 6;
/// With this little left to copy, the file is sealed at once.
const SETTLED_BYTES: u64 = 2 << 20;
/// Most that is copied while the file is sealed.
const SEALED_BYTES_MAX: u64 = 64 << 20;
/// Rounds with throttled writers. Each halves what is left.
const THROTTLED_ROUNDS_MAX: usize = 32;

/// Lets the writers of a file change half as much as is copied. It never rests, because they would have to rest too.
struct WriterThrottle<'a> {
    site: Site<'a>,
    gfid: Gfid,
}

impl WriterThrottle<'_> {
    /// False if the file is not leaving any more.
    fn allow(&self, change: impl FnOnce(u64) -> Option<u64>) -> bool {
        self.site.with(|engine, _| engine.throttle_writers(self.gfid, change)).is_ok()
    }
}

impl Pace for WriterThrottle<'_> {
    fn proceed(&self, bytes: u64) -> futures::future::BoxFuture<'_, bool> {
        let is_running = self.site.map().run().is_some_and(|run| run.state == RunState::Running);
        Box::pin(std::future::ready(
            is_running && self.allow(|left| Some((left + bytes / 2).min(SEALED_BYTES_MAX / 4))),
        ))
    }
}

/// The copying of one file.
pub struct DataCopy {
    tx: TxId,
    gfid: Gfid,
    to: SetId,
    reader: PieceReader,
    check: DataCheck,
    round: u32,
    unflushed: u64,
}

impl DataCopy {
    pub fn new(tx: TxId, gfid: Gfid, to: SetId, reader: PieceReader) -> DataCopy {
        DataCopy { tx, gfid, to, reader, check: DataCheck::default(), round: 0, unflushed: 0 }
    }

    /// Bytes that the destination has not been asked to flush.
    pub fn unflushed(&self) -> u64 {
        self.unflushed
    }

    /// Copies until little is left, or until it is clear that the writers are faster.
    pub async fn converge(&mut self, site: Site<'_>, pace: &dyn Pace) -> Result<(), Refused> {
        let size = site.with(|engine, _| Ok(engine.store().attr(&self.gfid)?.size))?;
        self.send(site, vec![(0, size)], false, Some(pace)).await?;
        self.reserve(site, size, vec![(0, u64::MAX)], Some(pace)).await?;
        let mut before = u64::MAX;
        for _ in 0..ROUNDS_MAX {
            let left = self.left(site)?;
            if left <= SETTLED_BYTES || left >= std::mem::replace(&mut before, left) {
                break;
            }
            self.catch_up(site, Some(pace)).await?;
        }
        Ok(())
    }

    /// Slows the file's writers down until it can be sealed, as the live migration of a virtual machine does.
    pub async fn outrun_writers(&mut self, site: Site<'_>) -> Result<(), Refused> {
        let (throttle, mut result) = (WriterThrottle { site, gfid: self.gfid }, Ok(()));
        for _ in 0..THROTTLED_ROUNDS_MAX {
            if result.is_err() || !self.left(site).is_ok_and(|left| left > SEALED_BYTES_MAX / 2) {
                break;
            }
            throttle.allow(Some);
            result = self.catch_up(site, Some(&throttle)).await;
        }
        throttle.allow(|_| None);
        result
    }

    /// Bytes that have changed since they were copied. Holes do not count.
    fn left(&self, site: Site<'_>) -> Result<u64, Stop> {
        site.with(|engine, _| {
            let attr = engine.store().attr(&self.gfid)?;
            let changed = engine.transit().leaving.get(&self.gfid).ok_or(Stop::UNAVAILABLE)?.dirty.bytes(attr.size);
            Ok(changed.min(attr.blocks.saturating_mul(512)))
        })
    }

    /// Whether the rest can be copied while programs wait for the file.
    pub fn may_be_sealed(&self, site: Site<'_>) -> Result<bool, Stop> {
        Ok(self.left(site)? <= SEALED_BYTES_MAX)
    }

    /// Copies what has changed. Without a `pace` it runs at full speed, because the file is sealed.
    pub async fn catch_up(&mut self, site: Site<'_>, pace: Option<&dyn Pace>) -> Result<(), Refused> {
        let (dirty, size) = site.with(|engine, _| {
            let size = engine.store().attr(&self.gfid)?.size;
            Ok((engine.take_dirty(self.tx, self.gfid)?, size))
        })?;
        if let Some(from) = dirty.from.map(|from| from.min(size)) {
            self.round += 1;
            ask(site.volume, self.to, self.call(Edit::Truncate(from))).await?;
            self.send(site, vec![(from, size)], false, pace).await?;
        }
        self.send(site, dirty.ranges(size), true, pace).await?;
        // Reservations also lie beyond the end of the file.
        let tail = dirty.from.map(|from| from.min(size));
        let mut changed = dirty.ranges(tail.unwrap_or(u64::MAX));
        changed.extend(tail.map(|from| (from, u64::MAX)));
        self.reserve(site, size, changed, pace).await
    }

    /// Reserves at the destination what is reserved in these ranges, as one round.
    async fn reserve(
        &mut self,
        site: Site<'_>,
        size: u64,
        ranges: Vec<(u64, u64)>,
        pace: Option<&dyn Pace>,
    ) -> Result<(), Refused> {
        if ranges.is_empty() || !is_upgraded(site.volume) {
            return Ok(());
        }
        self.round += 1;
        let file = site.with(|engine, _| Ok(engine.store().open_file(&self.gfid)?))?;
        for (mut start, end) in ranges {
            while start < end {
                let found = file.reserved(start..end)?;
                let bytes = found.bytes();
                start = found.end;
                if bytes > 0 {
                    self.deliver(site, Edit::Reserve { size, ranges: found.ranges }).await?;
                    if let Some(pace) = pace
                        && !pace.proceed(bytes).await
                    {
                        return Err(Refused::Stopped);
                    }
                }
            }
        }
        Ok(())
    }

    /// Completes the comparison with the other replicas. The file is sealed.
    pub async fn finish_check(&self, site: Site<'_>) -> Result<(), Refused> {
        self.check.finish(site, self.gfid).await
    }

    fn call(&self, edit: Edit) -> Call {
        Call::Edit { tx: self.tx, gfid: self.gfid, round: self.round, edit }
    }

    /// Repeating an edit within its round changes nothing.
    async fn deliver(&self, site: Site<'_>, edit: Edit) -> Result<(), Stop> {
        deliver(site.volume, self.to, self.call(edit)).await
    }

    /// Sends ranges that do not overlap, as one round.
    async fn send(
        &mut self,
        site: Site<'_>,
        mut ranges: Vec<(u64, u64)>,
        replaces: bool,
        pace: Option<&dyn Pace>,
    ) -> Result<(), Refused> {
        self.round += 1;
        ranges.retain(|(start, end)| start < end);
        ranges.reverse();
        let (this, mut unflushed) = (&*self, self.unflushed);
        let pieces = std::iter::from_fn(move || {
            let (start, end) = ranges.pop()?;
            let source = Source::first(site, this.gfid, &this.reader, start..end);
            ranges.extend(source.end().filter(|next| *next < end).map(|next| (next, end)));
            Some(source)
        });
        let mut sends = pieces.map(move |source| async move {
            let piece = source.load(site, this.gfid).await?;
            this.check.compare(site, this.gfid, (piece.start, piece.end)).await?;
            let sent = now(site)?;
            let bytes = piece.data_bytes();
            if replaces || bytes > 0 {
                let edit = if replaces { Edit::Replace(piece) } else { Edit::Fill(piece) };
                this.deliver(site, edit).await?;
            }
            Ok::<_, Refused>((bytes, sent))
        });
        let (mut in_flight, mut path) = (FuturesUnordered::new(), PathWindow::default());
        loop {
            let room = (PIECES_AT_ONCE + path.bytes() / PIECE_BYTES).saturating_sub(in_flight.len());
            in_flight.extend(sends.by_ref().take(room));
            let Some((bytes, sent)) = in_flight.next().await.transpose()? else { break };
            if bytes > 0 {
                path.acknowledged(bytes as usize, sent, now(site)?);
            }
            unflushed += bytes;
            if unflushed >= FLUSH_BYTES {
                super::flush(site.volume, this.to).await?;
                unflushed = 0;
            }
            if let Some(pace) = pace
                && !pace.proceed(bytes).await
            {
                return Err(Refused::Stopped);
            }
        }
        drop((in_flight, sends));
        self.unflushed = unflushed;
        Ok(())
    }
}

/// The volume's clock, as the time since 1970.
fn now(site: Site<'_>) -> Result<Duration, Stop> {
    site.with(|_, now| Ok(Duration::new(now.sec.unsigned_abs(), now.nsec)))
}
