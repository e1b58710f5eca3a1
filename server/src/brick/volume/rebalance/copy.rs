//! Copies the data of a file to its staged copy while the file stays in use. The first round copies everything, and each
//! later round what was changed during the one before.

use super::agreement::DataCheck;
use super::calls::{Call, Edit};
use super::mover::{Pace, Refused};
use super::{Site, ask};
use crate::brick::handover::PieceReader;
use brickfs_common::errno::Errno;
use brickfs_common::fop::PIECE_BYTES;
use brickfs_common::ids::{Gfid, SetId, TxId};
use brickfs_common::path_window::PathWindow;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::time::Duration;

/// Pieces of one file in flight on a short path. A longer path adds what `PathWindow` measures.
const PIECES_AT_ONCE: usize = 8;
/// How often a piece is sent before the copy is given up.
const ATTEMPTS_MAX: usize = 8;
/// The destination is flushed after this many bytes, so that the last flush, for which programs wait, is short.
const FLUSH_BYTES: u64 = 128 << 20;
/// Rounds after which a file that keeps changing is sealed anyway, if little enough is left.
const ROUNDS_MAX: usize = 6;
/// With this little left to copy, the file is sealed at once.
const SETTLED_BYTES: u64 = 2 << 20;
/// Most that is copied while the file is sealed.
const SEALED_BYTES_MAX: u64 = 64 << 20;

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

    /// Copies until so little is left that the file can be sealed.
    pub async fn converge(&mut self, site: Site<'_>, pace: &dyn Pace) -> Result<(), Refused> {
        let size = site.with(|engine, _| Ok(engine.store.attr(&self.gfid)?.size))?;
        self.send(site, vec![(0, size)], false, Some(pace)).await?;
        for _ in 0..ROUNDS_MAX {
            if self.left(site)? <= SETTLED_BYTES {
                return Ok(());
            }
            self.catch_up(site, Some(pace)).await?;
        }
        if self.left(site)? <= SEALED_BYTES_MAX { Ok(()) } else { Err(Refused::WrittenTooFast) }
    }

    /// Bytes that have changed since they were copied.
    fn left(&self, site: Site<'_>) -> Result<u64, Errno> {
        site.with(|engine, _| {
            let size = engine.store.attr(&self.gfid)?.size;
            Ok(engine.transit.leaving.get(&self.gfid).ok_or(Errno::EHOSTDOWN)?.dirty.bytes(size))
        })
    }

    /// Whether the rest can be copied while programs wait for the file.
    pub fn may_be_sealed(&self, site: Site<'_>) -> Result<bool, Errno> {
        Ok(self.left(site)? <= SEALED_BYTES_MAX)
    }

    /// Copies what has changed. Without a `pace` it runs at full speed, because the file is sealed.
    pub async fn catch_up(&mut self, site: Site<'_>, pace: Option<&dyn Pace>) -> Result<(), Refused> {
        let (dirty, size) = site.with(|engine, _| {
            let size = engine.store.attr(&self.gfid)?.size;
            let leaving = engine.transit.leaving.get_mut(&self.gfid).filter(|leaving| leaving.tx == self.tx);
            Ok((std::mem::take(&mut leaving.ok_or(Errno::EHOSTDOWN)?.dirty), size))
        })?;
        if let Some(from) = dirty.from.map(|from| from.min(size)) {
            self.round += 1;
            ask(site.volume, self.to, self.call(Edit::Truncate(from))).await?;
            self.send(site, vec![(from, size)], false, pace).await?;
        }
        self.send(site, dirty.ranges(size), true, pace).await
    }

    /// Completes the comparison with the other replicas. The file is sealed.
    pub async fn finish_check(&self, site: Site<'_>) -> Result<(), Refused> {
        self.check.finish(site, self.gfid).await
    }

    fn call(&self, edit: Edit) -> Call {
        Call::Edit { tx: self.tx, gfid: self.gfid, round: self.round, edit }
    }

    /// Sends one piece. A destination whose replication window is full refuses it, and has room again after a flush.
    /// Repeating a piece within its round changes nothing.
    async fn deliver(&self, site: Site<'_>, edit: Edit) -> Result<(), Errno> {
        for _ in 1..ATTEMPTS_MAX {
            match ask(site.volume, self.to, self.call(edit.clone())).await {
                Err(Errno::EHOSTDOWN) => super::flush(site.volume, self.to).await?,
                other => return other.map(drop),
            };
        }
        ask(site.volume, self.to, self.call(edit)).await.map(drop)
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
            let piece = (this.reader)(start, end);
            ranges.extend(piece.as_ref().ok().filter(|piece| piece.end < end).map(|piece| (piece.end, end)));
            Some(piece)
        });
        let mut sends = pieces.map(move |piece| async move {
            let piece = piece?;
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
fn now(site: Site<'_>) -> Result<Duration, Errno> {
    site.with(|_, now| Ok(Duration::new(now.sec.unsigned_abs(), now.nsec)))
}
