//! Appends to striped files. The home takes them one at a time: it computes the size from the pieces, stores the chosen
//! range together with the request's result, and then writes the data in ascending order. So records of several clients
//! never overlap, a reader never sees the end move ahead of the data, and a repeated request writes to the same range.

use super::Home;
use super::pieces::{self, Action, Found};
use super::resize::moved_meanwhile;
use crate::data::file_io;
use crate::namespace::attrs::of;
use crate::sessions::clients::Client;
use crate::{Ask, done, replication};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, FopReply};
use brickfs_common::ids::{ClientId, SetId};
use brickfs_common::stripes::{FILE_BYTES_MAX, piece_of};
use brickfs_records::effect::Outcome;
use brickfs_records::stripe_record::{Intent, Record};
use brickfs_set::Stop;
use bytes::Bytes;

/// How long appends wait for the data of one that a crash or a failover has interrupted, in seconds.
const RETRY_WITHIN_S: u64 = 15;
/// The same while its client has a lease and no answer. That client repeats it as soon as the sets are back.
const RETRY_WITH_LEASE_WITHIN_S: u64 = 3600;

impl Home {
    /// Runs an append that has not run before. A plain file is widened first.
    pub(super) async fn append(&self, ask: &Ask, data: &Bytes, kill_priv: bool) -> Result<FopReply, Stop> {
        let _turn = self.turn().await;
        let all = self.all_pieces(self.widen().await?).await?;
        let before = all[0].record;
        let offset = self.size_after_appends(ask, &all[0], &all[1..])?;
        let record = closed(before, offset);
        let record = Record { number: newest_number(record, &all), append_end: offset + data.len() as u64, ..record };
        if record.append_end > FILE_BYTES_MAX {
            return Err(Errno::EFBIG.into());
        }
        let outcome =
            Outcome { written: Some((data.len() as u32, offset)), parent: keep(record.number), ..of(self.file) };
        if kill_priv {
            self.with(|state| file_io::kill_priv(state, self.file, ask.asker))?;
        }
        self.replace_record(ask, (before, record), outcome)?;
        if !replication::driver::settle_reply(&self.volume, self.file.home).await {
            return Err(Stop::UNAVAILABLE);
        }
        self.write_reserved(ask, &all, (offset, data), record).await
    }

    /// The size of the file. `Retry` while the client of an interrupted append is about to repeat it: an append or a
    /// truncation that went ahead would show zeros in its place.
    pub(super) fn size_after_appends<'a>(
        &self,
        ask: &Ask,
        head: &'a Found,
        parts: impl IntoIterator<Item = &'a Found>,
    ) -> Result<u64, Stop> {
        let size = parts.into_iter().map(|part| self.size_by(part)).fold(self.size_by(head), u64::max);
        if size >= head.record.append_end {
            return Ok(size);
        }
        let age_s = self.volume.world().now().sec.abs_diff(head.attr.ctime.sec);
        let patience_s = if self.is_awaited(ask, head.record) { RETRY_WITH_LEASE_WITHIN_S } else { RETRY_WITHIN_S };
        if age_s < patience_s { Err(Stop::UNAVAILABLE) } else { Ok(size) }
    }

    pub(super) fn size_by(&self, piece: &Found) -> u64 {
        self.stripes.size_by(piece_of(piece.attr.gfid), piece.attr.size)
    }

    /// Whether another client that has a lease has yet to acknowledge the result of the last append.
    fn is_awaited(&self, ask: &Ask, record: Record) -> bool {
        self.has_appender(record, |id, _| *id != ask.asker.client)
    }

    /// Whether a client that still has its locks is going to repeat the last append.
    pub(super) fn has_live_appender(&self, record: Record) -> bool {
        self.has_appender(record, |_, client| {
            client.opens.contains_key(&self.file.gfid) && client.lost_files.is_empty()
        })
    }

    fn has_appender(&self, record: Record, counts: impl Fn(&ClientId, &Client) -> bool) -> bool {
        let is_last = |result: &Outcome| {
            result.object.is_some_and(|(gfid, _)| gfid == self.file.gfid.0)
                && result.parent == keep(record.number)
                && result.written.is_some_and(|(count, offset)| offset + u64::from(count) == record.append_end)
        };
        let state = self.volume.lock();
        let clients =
            state.clients.by_id.iter().filter(|(id, client)| state.clients.has_lease(id) && counts(id, client));
        clients.flat_map(|(_, client)| client.results.values()).any(|kept| is_last(&kept.outcome))
    }

    /// Answers an append that has a result, which says where its data goes and not that it has arrived.
    pub(super) async fn append_again(
        &self,
        ask: &Ask,
        (number, offset): (u64, u64),
        data: &Bytes,
    ) -> Result<FopReply, Stop> {
        let _turn = self.turn().await;
        // The first attempt was still running, and has given its range back.
        self.with(|state| state.clients.set_of_result(ask.asker.client, ask.asker.request).ok_or(Stop::UNAVAILABLE))?;
        // The file may have moved, or have been deleted.
        match pieces::find(&self.volume, self.file).await? {
            Some(head) if head.record.number == number && head.record.append_end == offset + data.len() as u64 => {
                let record = head.record;
                self.write_reserved(ask, &self.all_pieces(head).await?, (offset, data), record).await
            }
            // It may be the one that was given up.
            Some(head) if number <= head.record.abandoned => Err(Errno::EIO.into()),
            // Whatever came after it has found its data in place.
            head => Ok(written(ask, head, (offset, data))),
        }
    }

    /// The head and the parts. EIO if a part is missing, because the size is not known then.
    async fn all_pieces(&self, head: Found) -> Result<Vec<Found>, Stop> {
        let parts = pieces::find_parts(&self.volume, self.stripes, head.object()).await?;
        std::iter::once(Some(head)).chain(parts).map(|found| found.ok_or(Errno::EIO.into())).collect()
    }

    async fn write_reserved(
        &self,
        ask: &Ask,
        all: &[Found],
        (offset, data): (u64, &Bytes),
        record: Record,
    ) -> Result<FopReply, Stop> {
        for extent in self.stripes.split(offset, data.len() as u64) {
            let start = (extent.offset - offset) as usize;
            let bytes = data.slice(start..start + extent.length as usize);
            let write = Action::Write { number: record.number, offset: extent.local, data: bytes };
            let piece = all[usize::from(extent.piece)].object();
            let Err(error) = pieces::ask(&self.volume, piece, write).await.map_err(moved_meanwhile) else { continue };
            if !error.is_retry()
                && let Err(cause) = self.take_back(ask, record, offset).await
            {
                tracing::warn!(gfid = %self.file.gfid, "a failed append may have left some of its data: {cause}");
            }
            return Err(error);
        }
        Ok(written(ask, all.first().cloned(), (offset, data)))
    }

    /// Gives back the range of an append that has failed for good, and removes the data that it has left there.
    async fn take_back(&self, ask: &Ask, record: Record, offset: u64) -> Result<(), Stop> {
        let head = self.with(|state| pieces::read(state, self.file))?;
        let all = self.all_pieces(head).await.unwrap_or_default();
        let size = all.iter().map(|piece| self.size_by(piece)).max().unwrap_or(0);
        let mut after = Record { append_end: offset, ..record };
        // A larger size comes from another client's write, which has to stay.
        if (offset + 1..record.append_end).contains(&size) && self.may_cut(&all, offset).await == Ok(true) {
            let intent = Some(Intent { size: offset, mtime: self.volume.world().now() });
            after = Record { number: newest_number(record, &all) + 1, append_end: 0, intent, ..record };
        }
        self.replace_record(ask, (record, after), Outcome { aborted: true, ..Outcome::default() })?;
        self.complete().await.map(drop)
    }

    /// Suspends the permits of the parts. Returns whether no piece has grown since it was found.
    async fn may_cut(&self, all: &[Found], size: u64) -> Result<bool, Stop> {
        let (term, parts) = (self.term()?, all.iter().skip(1).cloned().map(Some).collect());
        self.check_sets(&parts, Some(size)).await?;
        let now = self.all_pieces(self.with(|state| pieces::read(state, self.file))?).await?;
        Ok(self.term()? == term && now.iter().zip(all).all(|(now, before)| now.attr.size == before.attr.size))
    }

    /// Stores the head's record with the request's result, if the record is still `before`.
    fn replace_record(&self, ask: &Ask, (before, after): (Record, Record), outcome: Outcome) -> Result<(), Stop> {
        self.with(|state| {
            if pieces::read(state, self.file)?.record != before {
                return Err(Stop::UNAVAILABLE);
            }
            let now = state.now();
            state.commit(self.file.home, Some(ask.asker), now, vec![after.step(self.file.gfid)?], outcome).map(drop)
        })
    }
}

/// The record with which a file of `size` bytes goes on. An append whose data has not arrived is given up, and a new number
/// keeps its client from writing it late.
pub(super) fn closed(record: Record, size: u64) -> Record {
    match size < record.append_end {
        true => Record { number: record.number + 1, abandoned: record.number, ..record },
        false => record,
    }
}

/// The highest number that the head or a part has. A power loss can take unsynced intents from the head alone.
pub(super) fn newest_number<'a>(head: Record, parts: impl IntoIterator<Item = &'a Found>) -> u64 {
    parts.into_iter().map(|part| part.record.number).fold(head.number, u64::max)
}

/// The result of an append has no parent directory, so it keeps the record's number in that field.
fn keep(number: u64) -> Option<([u8; 16], SetId)> {
    Some((u128::from(number).to_le_bytes(), SetId(0)))
}

/// The number and the offset in the result of an append; `None` if the file was plain then.
pub(super) fn kept(result: &Outcome) -> Option<(u64, u64)> {
    Some((u128::from_le_bytes(result.parent?.0) as u64, result.written?.1))
}

/// The head's attributes only tell the client that the file is striped. It asks all pieces for the new ones.
fn written(ask: &Ask, head: Option<Found>, (offset, data): (u64, &Bytes)) -> FopReply {
    let result = Ok(Answer::Written { count: data.len() as u32, offset });
    FopReply { result, attr: head.map(|head| head.attr), ..done(ask.asker.request) }
}
