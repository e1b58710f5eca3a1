//! The client's part in striped volumes: it turns operations on a striped file into calls on its pieces.
//! `docs/internals/stripes.md` describes the protocol. A file within its first block costs no additional call.
//!
//! | module | job |
//! |---|---|
//! | `order` | keeps the operations on one file in the order that their callers rely on |
//! | `file` | reads, writes, allocates, seeks and syncs across the pieces |
//! | `attrs` | combines the attributes of the pieces |
//! | `growth` | answers the writes that extend a file in ascending order |
//! | `rollback` | removes what lies beyond a failed write |

mod attrs;
mod file;
mod growth;
mod order;
mod rollback;

use crate::calls::pending::Limit;
use crate::router::Router;
use crate::session::Peers as _;
use crate::task;
use crate::types::{Caller, Done};
use brickfs_common::attr::{self, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::stripes::{Stripes, is_partial};
use bytes::Bytes;
use futures::channel::oneshot;
use growth::Growth;
use order::{Kind, Lanes};
use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// With this many files remembered as striped or plain, all are forgotten. That costs each of them one call.
const HINTS_MAX: usize = 1 << 16;

/// See the file's head.
pub(crate) struct Striper {
    links: Arc<Router>,
    stripes: Stripes,
    /// How long an operation waits for its sets; `None` for ever.
    timeout: Option<Duration>,
    lanes: Lanes,
    growth: Growth,
    /// Held for a few lines, and no other lock is taken under it.
    files: Mutex<Files>,
}

#[derive(Default)]
struct Files {
    /// Files that are striped. A striped file never becomes plain again.
    striped: HashSet<Gfid>,
    /// Files whose home took a write beyond the first block last time.
    plain: HashSet<Gfid>,
    /// Open files that this client has locked, and how often it has lost its locks on them.
    locked: HashMap<Gfid, u64>,
}

impl Striper {
    pub fn new(links: Arc<Router>, stripes: Stripes, timeout: Option<Duration>) -> Arc<Striper> {
        Arc::new(Striper {
            links,
            stripes,
            timeout,
            lanes: Lanes::default(),
            growth: Growth::default(),
            files: Mutex::default(),
        })
    }

    fn files(&self) -> MutexGuard<'_, Files> {
        self.files.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_striped(&self, gfid: &Gfid) -> bool {
        self.files().striped.contains(gfid)
    }

    fn note(&self, gfid: Gfid, is_striped: bool) {
        let mut files = self.files();
        let hints = if is_striped { &mut files.striped } else { &mut files.plain };
        if hints.len() >= HINTS_MAX {
            hints.clear();
        }
        hints.insert(gfid);
    }

    /// The client has asked for a lock on a file, or has inherited one.
    pub fn note_locked(&self, gfid: Gfid) {
        self.files().locked.entry(gfid).or_default();
    }

    /// See `Volume::known_sizes`.
    pub fn known_sizes(&self) -> Option<Vec<(Gfid, u64)>> {
        self.growth.sizes()
    }

    /// See `Volume::note_sizes`.
    pub fn note_sizes(&self, sizes: &[(Gfid, u64)]) {
        sizes.iter().for_each(|(gfid, size)| self.growth.note_size(*gfid, *size));
    }

    /// Writes to the parts of these files that are under way must not be sent again.
    pub fn lose_locks(&self, objects: &[ObjectRef]) {
        let mut files = self.files();
        for object in objects {
            files.locked.entry(object.gfid).and_modify(|losses| *losses += 1);
        }
    }

    /// How often the client has lost its locks on a file; `None` if it has not locked the file.
    fn lock_losses(&self, gfid: &Gfid) -> Option<u64> {
        self.files().locked.get(gfid).copied()
    }

    /// As `Volume::submit`, or `Volume::submit_to` with a set.
    pub fn submit(self: &Arc<Self>, set: Option<SetId>, caller: Caller, mut fop: Fop, done: Done) {
        match &mut fop {
            // A passed descriptor would show the end of the head as the end of a file that is striped later.
            Fop::Open { wants_descriptor, .. } | Fop::Read { wants_descriptor, .. } => *wants_descriptor = false,
            Fop::Lock { object, kind: Some(_), .. } => self.note_locked(object.gfid),
            _ => {}
        }
        let (me, lock_losses) = (self.clone(), fop.objects()[0].and_then(|object| self.lock_losses(&object.gfid)));
        let Some((gfid, kind)) = self.kind_of(&fop) else {
            return task::spawn(async move { done(me.run(set, caller, fop, lock_losses).await) });
        };
        let start = move |turn: order::Turn| {
            task::spawn(async move {
                let reply = me.run(set, caller, fop, lock_losses).await;
                me.lanes.end(turn);
                done(reply);
            });
        };
        self.lanes.begin(gfid, kind, Box::new(start));
    }

    /// How an operation is ordered among the others on its file; `None` if it is not.
    fn kind_of(&self, fop: &Fop) -> Option<(Gfid, Kind)> {
        let gfid = fop.objects()[0]?.gfid;
        let (is_striped, is_plain) = {
            let files = self.files();
            (files.striped.contains(&gfid), files.plain.contains(&gfid))
        };
        let change = |offset: u64, length: u64| match self.stripes.is_in_head(offset, length) {
            true => Kind::HeadWrite,
            false if is_striped || is_plain => Kind::PartWrite,
            false => Kind::Probe,
        };
        let kind = match fop {
            Fop::Write { flags, .. } if flags.append => Kind::HeadWrite,
            Fop::Write { offset, data, .. } => change(*offset, data.len() as u64),
            Fop::Fallocate { offset, length, .. } => change(*offset, *length),
            Fop::SetAttr { .. } => Kind::Setting { is_striped },
            Fop::Fsync { .. } | Fop::GetAttr { .. } | Fop::GetXattr { .. } => Kind::Sync { is_striped },
            _ => return None,
        };
        Some((gfid, kind))
    }

    async fn run(self: &Arc<Self>, set: Option<SetId>, caller: Caller, fop: Fop, lock_losses: Option<u64>) -> FopReply {
        let object = fop.objects()[0];
        let file = object.map(|object| file::File { striper: self, caller, object, lock_losses });
        if let Some(file) = file
            && let Err(errno) = self.follow_failed_writes(file, &fop).await
        {
            return FopReply::failed(0, errno);
        }
        let mut reply = match (file, &fop) {
            // It has waited behind other operations on the file.
            (Some(file), _) if fop.is_mutation() && file.has_lost_locks() => FopReply::failed(0, Errno::EIO),
            (Some(file), Fop::Read { offset, size, .. }) => file.read(*offset, *size).await,
            (Some(file), Fop::Write { offset, data, flags, .. }) if !flags.append => {
                self.write(file, &fop, *offset, data).await
            }
            (Some(file), Fop::Write { .. } | Fop::Fallocate { .. }) => file.change(&fop).await,
            (Some(file), Fop::Seek { offset, whence, .. }) => file.seek(*offset, *whence).await,
            (Some(file), Fop::Fsync { data_only, .. }) => file.fsync(*data_only).await,
            (Some(file), Fop::SetAttr { set, .. }) => file.set_attr(*set).await,
            (Some(file), Fop::GetAttr { .. }) if self.is_striped(&file.object.gfid) => file.stat(None).await,
            _ => {
                let reply = self.call_at(set, caller, fop.clone(), Limit::NONE).await;
                self.complete_attrs(caller, &fop, reply).await
            }
        };
        if let Some(object) = object.filter(|it| matches!(fop, Fop::Release { .. }) && !self.links.is_open(&it.gfid)) {
            self.files().locked.remove(&object.gfid);
            self.growth.stop_refusing(&object.gfid);
        }
        if let Some(attr) = reply.attr.as_ref().filter(|attr| attr.kind == attr::Kind::File && !is_partial(attr)) {
            self.growth.note_size(attr.gfid, attr.size);
        }
        reply.descriptor = None;
        reply
    }

    /// Lets a change of the size wait for a rollback of its file.
    async fn follow_failed_writes(&self, file: file::File<'_>, fop: &Fop) -> Result<(), Errno> {
        let resizes = match fop {
            Fop::Write { flags, .. } => flags.append,
            Fop::Open { truncate, .. } => *truncate,
            Fop::SetAttr { set: SetAttr { size, .. }, .. } => size.is_some(),
            other => matches!(other, Fop::Fallocate { .. } | Fop::CopyRange { .. }),
        };
        if resizes && self.growth.rollback_attempt(&file.object.gfid).is_some() {
            file.gather(None, None).await?;
        }
        if resizes || matches!(fop, Fop::Fsync { .. }) {
            self.growth.stop_refusing(&file.object.gfid);
        }
        Ok(())
    }

    /// Runs a write that is not an append.
    async fn write(self: &Arc<Self>, file: file::File<'_>, fop: &Fop, offset: u64, data: &Bytes) -> FopReply {
        let ticket = match self.growth.begin(file.object.gfid, offset, data, file.caller.pid == 0) {
            Ok(ticket) => ticket,
            Err(errno) => return FopReply::failed(0, errno),
        };
        let reply = file.change(fop).await;
        let Some(ticket) = ticket else { return reply };
        let (verdict, failure) = self.growth.end(file.object.gfid, ticket, reply.result.clone().map(drop));
        if let Some(failure) = failure {
            task::spawn(rollback::run(self.clone(), file.caller, file.object, failure));
        }
        match verdict.await {
            Ok(errno) if reply.result.is_ok() => FopReply::failed(reply.request, errno),
            _ => reply,
        }
    }

    /// Sends a call now.
    ///
    /// A file's changes lie on several sets, so the reply's `loss` counts the power losses of all sets.
    fn call_at(
        &self,
        set: Option<SetId>,
        caller: Caller,
        fop: Fop,
        limit: Limit,
    ) -> impl Future<Output = FopReply> + use<> {
        let (sender, reply) = oneshot::channel();
        let view = self.links.first().view.clone();
        let done = Box::new(move |reply: FopReply| {
            sender.send(FopReply { loss: view.losses_count(), answered_by: None, ..reply }).ok();
        });
        match (set, limit) {
            (Some(set), _) => self.links.submit_to(set, caller, fop, done),
            (None, Limit::NONE) => self.links.submit(caller, fop, done),
            (None, limit) => self.links.submit_within(limit, caller, fop, done),
        }
        async move { reply.await.unwrap_or_else(|_| FopReply::failed(0, Errno::EIO)) }
    }
}
