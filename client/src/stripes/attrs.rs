//! The attributes of a striped file. No size is stored: size, blocks, times and the stamp of other clients' changes are
//! combined from all pieces, which are asked in parallel.

use super::Striper;
use super::file::File;
use crate::calls::pending::Limit;
use crate::types::Caller;
use brickfs_common::attr::{Attr, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, DirEntry, Fop, FopReply, ObjectRef};
use brickfs_common::ids::SetId;
use brickfs_common::stripes::{Marker, Piece, Stripes, is_partial};
use futures::future::join_all;
use std::time::Duration;

/// How long a lookup or a listing waits for the parts. They go on without, so that a file whose parts are on a node that is
/// down can be listed, renamed and deleted.
const NAMES_PATIENCE: Duration = Duration::from_secs(3);
/// Striped files of a listing that are asked about at once.
const LISTED_AT_ONCE: usize = 128;

/// What the pieces of a file say together.
pub struct Gathered {
    /// The head's reply, with the file's attributes.
    pub reply: FopReply,
    /// Parts that are missing, so that the size is only a lower bound.
    pub has_missing: bool,
    /// `FopReply::others` of each piece.
    pub stamps: Vec<u64>,
}

impl Striper {
    /// Replaces the attributes of heads in a reply with those of their files.
    pub(super) async fn complete_attrs(&self, caller: Caller, fop: &Fop, mut reply: FopReply) -> FopReply {
        if let Ok(Answer::Entries { entries, .. }) = &mut reply.result {
            self.complete_entries(caller, entries).await;
        }
        let Some(file) = reply.attr.as_ref().filter(|attr| is_partial(attr)).map(|attr| self.file(caller, attr)) else {
            return reply;
        };
        if reply.result.is_err() || matches!(fop, Fop::Unlink { .. } | Fop::Rename { .. }) {
            return FopReply { attr: None, ..reply };
        }
        if fop.opens() {
            // The contents that came with it are the head's.
            reply.result = Ok(Answer::Done);
        }
        let is_by_name = matches!(fop, Fop::Lookup { .. } | Fop::LookupOpen { .. } | Fop::Link { .. });
        let errno = match file.gather(Some(reply.clone()), is_by_name.then_some(NAMES_PATIENCE)).await {
            Ok(gathered) => return gathered.reply,
            Err(errno) => errno,
        };
        if reply.opened || fop.opens() && !is_by_name {
            file.call(Fop::Release { object: file.object }).await;
        }
        match fop {
            _ if is_by_name && errno != Errno::EINTR => FopReply { opened: false, others: 0, ..reply },
            // They have taken effect, and their callers can do without attributes.
            Fop::Lock { .. } | Fop::SetXattr { .. } | Fop::RemoveXattr { .. } | Fop::Write { .. } => {
                FopReply { attr: None, others: 0, ..reply }
            }
            _ => FopReply::failed(reply.request, errno),
        }
    }

    /// As `Volume::prefetch`. It asks only one set, so whatever describes the head of a striped file is left out.
    pub fn prefetch(&self, set: SetId, caller: Caller, fop: Fop, done: crate::types::Done) {
        let view = self.links.first().view.clone();
        let without_heads = move |mut reply: FopReply| {
            if reply.attr.take_if(|attr| is_partial(attr)).is_some() {
                reply.result = Err(Errno::EREMOTE);
            }
            if let Ok(Answer::Entries { entries, .. }) = &mut reply.result {
                for entry in entries {
                    entry.attr.take_if(|attr| is_partial(attr));
                }
            }
            done(FopReply { loss: view.losses_count(), answered_by: None, ..reply });
        };
        self.links.prefetch(set, caller, fop, Box::new(without_heads));
    }

    async fn complete_entries(&self, caller: Caller, entries: &mut [DirEntry]) {
        let mut striped: Vec<&mut Option<Attr>> =
            entries.iter_mut().map(|entry| &mut entry.attr).filter(|it| it.as_ref().is_some_and(is_partial)).collect();
        let mut is_answering = true;
        for some in striped.chunks_mut(LISTED_AT_ONCE) {
            let mut gathers = Vec::with_capacity(some.len());
            for attr in some.iter_mut().filter_map(|attr| attr.take()).filter(|_| is_answering) {
                let (file, head) = (self.file(caller, &attr), FopReply { attr: Some(attr), ..FopReply::done(0) });
                gathers.push(async move { file.gather(Some(head), Some(NAMES_PATIENCE)).await });
            }
            for (attr, gathered) in some.iter_mut().zip(join_all(gathers).await) {
                is_answering &= gathered.is_ok();
                **attr = gathered.ok().and_then(|gathered| gathered.reply.attr);
            }
        }
    }

    fn file(&self, caller: Caller, head: &Attr) -> File<'_> {
        self.note(head.gfid, true);
        File { striper: self, caller, object: ObjectRef { gfid: head.gfid, home: head.home }, lock_losses: None }
    }
}

impl File<'_> {
    /// Answers a `GetAttr`, or completes the head's reply to another call.
    pub(super) async fn stat(&self, head: Option<FopReply>) -> FopReply {
        self.gather(head, None).await.map_or_else(|errno| FopReply::failed(0, errno), |gathered| gathered.reply)
    }

    /// Asks the parts, and the head unless its reply is given. A size that is about to be rolled back is not reported.
    pub(super) async fn gather(&self, mut head: Option<FopReply>, limit: Option<Duration>) -> Result<Gathered, Errno> {
        while let Some(attempt) = self.striper.growth.rollback_attempt(&self.object.gfid) {
            // While a set is down, this is the call that times out or is interrupted.
            self.gather_now(None, limit).await?;
            attempt.await.ok();
            head.iter_mut().flat_map(|head| &mut head.attr).for_each(|attr| attr.rdev = Marker::Resizing as u32);
        }
        self.gather_now(head, limit).await
    }

    async fn gather_now(&self, head: Option<FopReply>, limit: Option<Duration>) -> Result<Gathered, Errno> {
        let limit = Limit { patience: limit, ..Limit::NONE };
        let ask = |piece| self.striper.call_at(None, self.caller, Fop::GetAttr { object: self.piece(piece) }, limit);
        let ask_parts = || join_all(self.striper.stripes.parts().map(ask));
        let (head, parts) = match head {
            None => futures::join!(ask(0), ask_parts()),
            // The home answers when the pieces agree again.
            Some(reply) if reply.attr.as_ref().is_some_and(|attr| Marker::of(attr) == Marker::Resizing) => {
                let settled = ask(0).await;
                (FopReply { result: settled.result.and(reply.result), attr: settled.attr, ..reply }, ask_parts().await)
            }
            Some(reply) => (reply, ask_parts().await),
        };
        combine(self.striper.stripes, head, &parts)
    }

    /// Changes attributes. A truncation is repeated if a set has lost power meanwhile: it may have lost its share, and
    /// a later fsync reports only the losses after this reply.
    pub(super) async fn set_attr(&self, set: SetAttr) -> FopReply {
        loop {
            let losses = self.striper.links.first().view.losses_count();
            let reply = self.set_attr_once(set).await;
            let has_cut_pieces =
                set.size.is_some() && reply.result.is_ok() && self.striper.is_striped(&self.object.gfid);
            if !has_cut_pieces || reply.loss == losses {
                return reply;
            }
        }
    }

    /// Changes attributes at the home, and then the times of the parts.
    async fn set_attr_once(&self, set: SetAttr) -> FopReply {
        let head = self.call(Fop::SetAttr { object: self.object, set }).await;
        if head.result.is_err() || !self.is_marked(&head) {
            return head;
        }
        // A truncation has given all pieces its modification time.
        let times = SetAttr { atime: set.atime, mtime: set.mtime.filter(|_| set.size.is_none()), ..SetAttr::default() };
        if times != SetAttr::default() {
            let set_times = |part| self.call(Fop::SetAttr { object: self.piece(part), set: times });
            let replies = join_all(self.striper.stripes.parts().map(set_times)).await;
            if let Some(errno) = replies.into_iter().filter_map(|it| it.result.err()).find(|it| *it != Errno::ESTALE) {
                return FopReply::failed(head.request, errno);
            }
        }
        self.stat(Some(head)).await
    }
}

fn combine(stripes: Stripes, mut head: FopReply, parts: &[FopReply]) -> Result<Gathered, Errno> {
    head.result.as_ref().map_err(|errno| *errno)?;
    let stamps = std::iter::once(&head).chain(parts).map(|reply| reply.others).collect();
    let attr = head.attr.as_mut().ok_or(Errno::EIO)?;
    let mut missing: Vec<Piece> = Vec::new();
    for (part, reply) in stripes.parts().zip(parts) {
        let own = match (&reply.result, &reply.attr) {
            (Ok(_), Some(own)) => own,
            (Err(Errno::ESTALE), _) => {
                missing.push(part);
                continue;
            }
            (result, _) => return Err(result.clone().err().unwrap_or(Errno::EIO)),
        };
        attr.size = attr.size.max(stripes.size_by(part, own.size));
        attr.blocks = attr.blocks.saturating_add(own.blocks);
        (attr.atime, attr.mtime) = (attr.atime.max(own.atime), attr.mtime.max(own.mtime));
        attr.ctime = attr.ctime.max(own.ctime);
        head.loss = head.loss.max(reply.loss);
        if head.others != 0 {
            head.others = (head.others.rotate_left(7).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ reply.others) | 1;
        }
    }
    // The file may have gone on in a missing part. A reader has to meet EIO there, not the end of the file.
    for part in &missing {
        let goes_on = u64::from(stripes.piece_at(attr.size) == *part);
        attr.size = (attr.size + goes_on).max(stripes.size_by(*part, 1));
    }
    attr.rdev = Marker::Whole as u32;
    Ok(Gathered { reply: head, has_missing: !missing.is_empty(), stamps })
}
