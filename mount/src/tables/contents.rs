//! The data of small files that came with their opens, on a loose mount without a lease.
//!
//! It serves the reads that follow at once. It is dropped with the read of its last byte, a close or another open, and when
//! a change of data or a lock of this mount is answered.

use super::Asked;
use super::versions::Version;
use brickfs_client::volume::Caller;
use brickfs_common::attr::Attr;
use brickfs_common::fop::{Fop, Making};
use brickfs_common::ids::Gfid;
use bytes::Bytes;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// One for each program that is between an open and its read.
const FILES_MAX: usize = 64;
/// Counted from the request.
const AGE_MAX: Duration = Duration::from_millis(100);

/// One file.
#[derive(Clone)]
pub struct Content {
    pub data: Bytes,
    pub attr: Attr,
    pub asked: Asked,
    /// `Backend::session` when it came.
    pub session: u64,
    pub version: Option<Version>,
    /// The thread that it was fetched for, until that has opened the file.
    pub opener: Option<Caller>,
}

/// See the module.
#[derive(Default)]
pub struct Contents {
    files: VecDeque<Content>,
    /// Data that was requested until then may be older than a change of this mount.
    changed_at: Option<Instant>,
}

impl Contents {
    pub fn add(&mut self, content: Content) {
        self.forget(&content.attr.gfid);
        if self.files.len() == FILES_MAX {
            self.files.pop_front();
        }
        if self.changed_at < Some(content.asked.at) {
            self.files.push_back(content);
        }
    }

    /// A file's content, if it is recent and from this session.
    pub fn get(&self, gfid: &Gfid, now: Instant, session: impl FnOnce() -> u64) -> Option<&Content> {
        let content = self.files.iter().find(|content| content.attr.gfid == *gfid)?;
        (now.saturating_duration_since(content.asked.at) < AGE_MAX && content.session == session()).then_some(content)
    }

    /// A file is opened. Its content serves one open, because a later opener may know of a close on another mount.
    pub fn opened(&mut self, gfid: &Gfid, caller: Caller) {
        self.files.retain_mut(|content| content.attr.gfid != *gfid || content.opener.take() == Some(caller));
    }

    pub fn forget(&mut self, gfid: &Gfid) {
        self.files.retain(|content| content.attr.gfid != *gfid);
    }

    /// An operation that `outdates` all contents has its reply.
    pub fn forget_all(&mut self, now: Instant) {
        self.files.clear();
        self.changed_at = self.changed_at.max(Some(now));
    }
}

/// Whether reads after an operation have to show more than those before it.
pub fn outdates(fop: &Fop) -> bool {
    match fop {
        Fop::Write { .. } | Fop::Fallocate { .. } | Fop::CopyRange { .. } | Fop::Lock { .. } => true,
        Fop::Open { truncate, .. } | Fop::Make { making: Making::File { truncate, .. }, .. } => *truncate,
        Fop::SetAttr { set, .. } => set.size.is_some(),
        _ => false,
    }
}
