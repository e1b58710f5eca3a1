//! The data of one file in a striped volume. Until the file is known to be striped, a call goes to its home as it is. The
//! home runs it, or says that the file is striped: with EREMOTE for a change, and with the head's attributes otherwise.

use super::{Striper, rollback};
use crate::calls::pending::Limit;
use crate::clock;
use crate::types::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, ObjectRef, WriteFlags};
use brickfs_common::stripes::{
    DISCARD_ZERO_TAIL, Extent, FENCE_GET_TOKEN, FENCE_NEW_TOKEN, FILE_BYTES_MAX, Piece, Stripes, is_partial,
};
use bytes::{Bytes, BytesMut};
use futures::future::{join_all, try_join_all};
use std::future::Future;
use std::ops::Range;

/// A file, and on whose behalf it is used.
#[derive(Clone, Copy)]
pub struct File<'a> {
    pub striper: &'a Striper,
    pub caller: Caller,
    pub object: ObjectRef,
    /// `Striper::lock_losses` when the operation was submitted.
    pub lock_losses: Option<u64>,
}

/// A part that is gone has lost its data. If the whole file is gone, its home says so.
fn of_part(errno: Errno) -> Errno {
    if errno == Errno::ESTALE { Errno::EIO } else { errno }
}

fn reply_of(result: Result<FopReply, Errno>) -> FopReply {
    result.unwrap_or_else(|errno| FopReply::failed(0, errno))
}

fn answered(answer: Answer) -> FopReply {
    FopReply { result: Ok(answer), ..FopReply::done(0) }
}

impl File<'_> {
    pub(super) fn piece(&self, piece: Piece) -> ObjectRef {
        self.striper.stripes.piece(self.object, piece)
    }

    pub(super) fn call(&self, fop: Fop) -> impl Future<Output = FopReply> + use<> {
        self.striper.call_at(None, self.caller, fop, Limit::NONE)
    }

    fn is_striped(&self) -> bool {
        self.striper.is_striped(&self.object.gfid)
    }

    /// Whether the home's reply says that the file is striped. That is remembered.
    pub(super) fn is_marked(&self, reply: &FopReply) -> bool {
        let is_marked = reply.result == Err(Errno::EREMOTE) || reply.attr.as_ref().is_some_and(is_partial);
        if is_marked {
            self.striper.note(self.object.gfid, true);
        }
        is_marked
    }

    pub(super) async fn read(&self, offset: u64, size: u32) -> FopReply {
        if !self.is_striped() {
            let reply = self.call(Fop::Read { object: self.object, offset, size, wants_descriptor: false }).await;
            let is_complete = matches!(&reply.result, Ok(Answer::Data(data)) if data.len() == size as usize);
            if !self.is_marked(&reply) || is_complete {
                return FopReply { attr: None, ..reply };
            }
        }
        reply_of(self.read_pieces(offset, size.into()).await.map(|data| answered(Answer::Data(data))))
    }

    async fn read_pieces(&self, offset: u64, length: u64) -> Result<Bytes, Errno> {
        let read = self.read_extents(offset, length).await?;
        if read.iter().all(|(extent, data)| data.len() as u64 == extent.length) {
            return Ok(concatenate(read));
        }
        // A piece that ends early is a hole if the file goes on. It is read again once the size is known, because data
        // that was written in between must not show as zeros.
        let gathered = self.gather(None, None).await?;
        let size = gathered.reply.attr.map_or(0, |attr| attr.size);
        if gathered.has_missing && size < offset.saturating_add(length) {
            return Err(Errno::EIO);
        }
        Ok(concatenate(self.read_extents(offset, length.min(size.saturating_sub(offset))).await?))
    }

    async fn read_extents(&self, offset: u64, length: u64) -> Result<Vec<(Extent, Bytes)>, Errno> {
        let read = |extent: Extent| {
            let (object, size) = (self.piece(extent.piece), extent.length as u32);
            let reply = self.call(Fop::Read { object, offset: extent.local, size, wants_descriptor: false });
            async move {
                match reply.await.result {
                    Ok(Answer::Data(data)) => Ok((extent, data)),
                    Ok(_) => Err(Errno::EIO),
                    Err(errno) => Err(errno),
                }
            }
        };
        match try_join_all(self.striper.stripes.split(offset, length).map(read)).await {
            Err(errno) => Err(self.explain(errno).await),
            read => read,
        }
    }

    /// ESTALE if the file has been deleted, and EIO if only a part is gone.
    async fn explain(&self, errno: Errno) -> Errno {
        if errno != Errno::ESTALE {
            return errno;
        }
        self.call(Fop::GetAttr { object: self.object }).await.result.err().unwrap_or(Errno::EIO)
    }

    /// Runs a write or an fallocate.
    pub(super) async fn change(&self, fop: &Fop) -> FopReply {
        let (offset, length, flags) = match *fop {
            Fop::Write { offset, ref data, flags, .. } => (offset, data.len() as u64, flags),
            Fop::Fallocate { offset, length, .. } => {
                (offset, length, WriteFlags { kill_priv: self.caller.uid != 0, ..WriteFlags::default() })
            }
            _ => return FopReply::failed(0, Errno::EINVAL),
        };
        let is_for_home = flags.append || length == 0 || self.striper.stripes.is_in_head(offset, length);
        if is_for_home || !self.is_striped() {
            let reply = self.call(fop.clone()).await;
            let is_marked = self.is_marked(&reply);
            if reply.result != Err(Errno::EREMOTE) {
                if !is_for_home && reply.result.is_ok() {
                    self.striper.note(self.object.gfid, false);
                }
                return if is_marked { self.end_at_home(fop, flags, reply).await } else { reply };
            }
        }
        if offset.saturating_add(length) > FILE_BYTES_MAX {
            return FopReply::failed(0, Errno::EFBIG);
        }
        let changed = match *fop {
            Fop::Fallocate { mode, .. } if mode & libc::FALLOC_FL_KEEP_SIZE == 0 => {
                self.allocate_up_to(offset + length, fop, flags.kill_priv).await
            }
            _ => self.change_pieces(fop, flags.kill_priv).await,
        };
        match changed {
            Ok(loss) if matches!(fop, Fop::Fallocate { .. }) => FopReply { loss, ..FopReply::done(0) },
            Ok(loss) => FopReply { loss, ..answered(Answer::Written { count: length as u32, offset }) },
            Err(errno) => FopReply::failed(0, self.explain(errno).await),
        }
    }

    /// Runs an fallocate that may extend the file. If one piece refuses it, the others give their share back.
    async fn allocate_up_to(&self, end: u64, fop: &Fop, kill_priv: bool) -> Result<u64, Errno> {
        let before = self.gather(None, None).await?;
        let size = before.reply.attr.ok_or(Errno::EIO)?.size;
        let allocated = self.change_pieces(fop, kill_priv).await;
        if allocated.is_ok() {
            self.striper.growth.note_size(self.object.gfid, size.max(end));
        } else if let Err(error) =
            rollback::discard(*self, self.striper.stripes, size..end, DISCARD_ZERO_TAIL, &before.stamps).await
        {
            tracing::warn!(gfid = %self.object.gfid, "a failed fallocate may have extended this file: {error}");
        }
        allocated
    }

    /// One fallocate for each piece that holds some of the range.
    pub(super) fn allocations(&self, geometry: Stripes, range: Range<u64>, mode: i32) -> Vec<Fop> {
        let allocate = |piece| {
            let (start, end) = (geometry.share(piece, range.start), geometry.share(piece, range.end));
            (start < end).then(|| Fop::Fallocate {
                object: self.piece(piece),
                mode,
                offset: start,
                length: end - start,
            })
        };
        geometry.pieces().filter_map(allocate).collect()
    }

    /// The home has changed a striped file. It has synced only the head.
    async fn end_at_home(&self, fop: &Fop, flags: WriteFlags, reply: FopReply) -> FopReply {
        if flags.append && flags.sync && reply.result.is_ok() {
            let synced = self.fsync(true).await;
            if synced.result.is_err() || synced.loss != reply.loss {
                return FopReply::failed(reply.request, synced.result.err().unwrap_or(Errno::EIO));
            }
        }
        FopReply { loss: reply.loss, ..self.striper.complete_attrs(self.caller, fop, reply.clone()).await }
    }

    /// Returns the lowest `loss` among the replies, so that a power loss between two of them is noticed.
    async fn change_pieces(&self, fop: &Fop, kill_priv: bool) -> Result<u64, Errno> {
        let stripes = self.striper.stripes;
        let calls: Vec<Fop> = match *fop {
            Fop::Write { offset, ref data, flags, .. } => {
                let write = |extent: Extent| {
                    let start = (extent.offset - offset) as usize;
                    let data = data.slice(start..start + extent.length as usize);
                    Fop::Write { object: self.piece(extent.piece), offset: extent.local, data, flags }
                };
                stripes.split(offset, data.len() as u64).map(write).collect()
            }
            Fop::Fallocate { mode, offset, length, .. } => self.allocations(stripes, offset..offset + length, mode),
            _ => return Err(Errno::EINVAL),
        };
        // All are waited for, also after an error: the next change of this range must not overtake one of them.
        let changed = join_all(calls.into_iter().map(|call| self.change_piece(call, kill_priv))).await;
        if self.lock_losses.is_some() && changed.iter().any(|it| matches!(it, Err(Errno::EIO | Errno::EINTR))) {
            // The change may still be on its way. This call reaches the home before the unlock, so nobody waits for it.
            drop(File { caller: self.caller.unattended(), ..*self }.ask_home(false, FENCE_NEW_TOKEN));
        }
        changed.into_iter().try_fold(u64::MAX, |least, loss| Ok(least.min(loss?)))
    }

    /// Sends the empty write that announces a change of the parts.
    fn ask_home(&self, kill_priv: bool, fence: u64) -> impl Future<Output = FopReply> + use<> {
        let flags = WriteFlags { kill_priv, ..WriteFlags::default() };
        let write = Fop::Write { object: self.object, offset: 0, data: Bytes::new(), flags };
        self.striper.call_at(None, self.caller, write, Limit { fence, ..Limit::NONE })
    }

    /// Sends one change to a piece, after asking the home if the file is locked or may have to lose setuid.
    async fn call_fenced(&self, call: &Fop, mut kill_priv: bool) -> Result<FopReply, Errno> {
        let (began, is_locked) = (clock::now(), self.lock_losses.is_some());
        while self.striper.timeout.is_none_or(|timeout| clock::since(began) < timeout) {
            let mut limit = Limit::NONE;
            if is_locked {
                // Before cluster version 7 there is no token, and only this time limit protects the next holder.
                let until = clock::now() + self.striper.links.first().lease() / 3;
                let Answer::Written { offset: token, .. } = self.ask_home(kill_priv, FENCE_GET_TOKEN).await.result?
                else {
                    return Err(Errno::EIO);
                };
                if self.has_lost_locks() {
                    break;
                }
                if clock::now() >= until {
                    continue;
                }
                limit = Limit { resend_until: Some(until), fence: token, ..limit };
            } else if kill_priv {
                self.ask_home(true, 0).await.result?;
            }
            let reply = self.striper.call_at(None, self.caller, call.clone(), limit).await;
            match reply.result {
                Err(Errno::ETIMEDOUT | Errno::ENOLCK) if is_locked => {}
                // The file is setuid, and the servers do not take this client's root for root.
                Err(Errno::EREMOTE) if kill_priv => return Err(Errno::EPERM),
                Err(Errno::EREMOTE) => kill_priv = true,
                _ => return Ok(reply),
            }
        }
        Err(Errno::EIO)
    }

    /// Whether the client has lost its locks on the file since the operation was submitted.
    pub(super) fn has_lost_locks(&self) -> bool {
        self.lock_losses
            .is_some_and(|before| self.striper.lock_losses(&self.object.gfid).is_some_and(|now| now != before))
    }

    /// A brick allocates a long range a piece at a time, and is asked for the rest.
    async fn change_piece(&self, mut call: Fop, kill_priv: bool) -> Result<u64, Errno> {
        let mut loss = u64::MAX;
        loop {
            let reply = self.call_fenced(&call, kill_priv).await?;
            loss = loss.min(reply.loss);
            match (reply.result?, &mut call) {
                (Answer::Written { count, .. }, Fop::Fallocate { offset, length, .. })
                    if count > 0 && u64::from(count) < *length =>
                {
                    (*offset, *length) = (*offset + u64::from(count), *length - u64::from(count));
                }
                _ => return Ok(loss),
            }
        }
    }

    pub(super) async fn fsync(&self, data_only: bool) -> FopReply {
        let sync = |piece| self.call(Fop::Fsync { object: self.piece(piece), data_only });
        let sync_parts = || join_all(self.striper.stripes.parts().map(sync));
        let (head, parts) = if self.is_striped() {
            futures::join!(sync(0), sync_parts())
        } else {
            let head = sync(0).await;
            let is_striped = head.result.is_ok() && self.is_marked(&head);
            (head, if is_striped { sync_parts().await } else { Vec::new() })
        };
        let loss = parts.iter().map(|part| part.loss).fold(head.loss, u64::max);
        let failed = parts.into_iter().find_map(|part| part.result.err()).map(of_part);
        FopReply { result: head.result.and_then(|done| failed.map_or(Ok(done), Err)), attr: None, loss, ..head }
    }

    pub(super) async fn seek(&self, offset: u64, whence: i32) -> FopReply {
        if !self.is_striped() {
            let reply = self.call(Fop::Seek { object: self.object, offset, whence }).await;
            if !self.is_marked(&reply) {
                return reply;
            }
        }
        reply_of(self.seek_pieces(offset, whence).await.map(|found| answered(Answer::Offset(found))))
    }

    /// The first data or hole of the file is the first among those of its pieces.
    async fn seek_pieces(&self, offset: u64, whence: i32) -> Result<u64, Errno> {
        if whence != libc::SEEK_DATA && whence != libc::SEEK_HOLE {
            return if whence == libc::SEEK_SET { Ok(offset) } else { Err(Errno::EINVAL) };
        }
        let (stripes, is_hole) = (self.striper.stripes, whence == libc::SEEK_HOLE);
        let size = self.gather(None, None).await?.reply.attr.map_or(0, |attr| attr.size);
        if offset >= size {
            return Err(Errno::ENXIO);
        }
        let seek = |piece| {
            let from = stripes.share(piece, offset);
            let reply = self.call(Fop::Seek { object: self.piece(piece), offset: from, whence });
            async move {
                let found = match reply.await.result {
                    Ok(Answer::Offset(found)) => Some(found),
                    // Beyond the end of a piece there is only hole.
                    Err(Errno::ENXIO) => is_hole.then_some(from),
                    other => return Err(other.err().map_or(Errno::EIO, of_part)),
                };
                let found = found.filter(|found| piece != 0 || *found < stripes.block_bytes);
                Ok(found.map(|found| stripes.offset_of(piece, found)))
            }
        };
        let first = try_join_all(stripes.pieces().map(seek)).await?.into_iter().flatten().min();
        if is_hole { Ok(first.map_or(size, |first| first.min(size))) } else { first.ok_or(Errno::ENXIO) }
    }
}

/// Joins what was read of consecutive extents. What a piece lacks is a hole.
fn concatenate(read: Vec<(Extent, Bytes)>) -> Bytes {
    if let [(extent, data)] = &read[..]
        && data.len() as u64 == extent.length
    {
        return data.clone();
    }
    let mut all = BytesMut::with_capacity(read.iter().map(|(extent, _)| extent.length as usize).sum());
    for (extent, data) in read {
        let end = all.len() + extent.length as usize;
        all.extend_from_slice(&data);
        all.resize(end, 0);
    }
    all.freeze()
}
