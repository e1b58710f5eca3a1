//! All state of a mount. Its methods run under the one lock, so they neither wait nor call anything that may call back.
//! They record such work as effects, which `Fs` performs.

mod entries;
mod handover;
mod inherited;
mod listings;
mod moved_dirs;
mod open_readers;
mod opens;
mod pages;
mod queueing;
mod reads;
mod requests;
mod restart;
mod timeouts;
mod writeback;
mod writes;

pub use handover::{Handover, Obstacle};
pub use listings::Fill;
pub use opens::{Reopen, plain_open};
pub use pages::{Notice, Order};
pub use requests::{Answered, Flight, Route, Submission};
pub use timeouts::ATTRIBUTE_TIMEOUT;

use crate::backend::Backend;
use crate::changes::{Changes, History};
use crate::consistency::Consistency;
use crate::host::Host;
use crate::prefetch::Planner;
use crate::promise::{Promise, Wake};
use crate::tables::appends::Appends;
use crate::tables::contents::Contents;
use crate::tables::copy_up::CopyUps;
use crate::tables::handles::{Handles, OpenFile};
use crate::tables::holds::Holds;
use crate::tables::lock_owners::LockOwners;
use crate::tables::permit::Question;
use crate::tables::pins::Pins;
use crate::tables::release_queue::ReleaseQueue;
use crate::tables::vouched::Vouched;
use crate::tables::{Asked, Tables};
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::SetId;
use std::sync::Arc;
use std::time::Instant;

/// Work for after the unlock, in this order.
pub enum Effect {
    Submit(Box<Submission>),
    /// Ends one open on the file's server. Only `send_releases` makes this.
    Release(ObjectRef),
    /// Ends one open under a lease.
    CloseLocally(ObjectRef),
    /// Renews a term in the background.
    Renew(SetId),
    /// Tells all nodes the write-back status. With a question, their offer matters.
    Announce(Option<Question>, Promise<()>),
    Wake(Wake),
}

/// See the module.
pub struct State {
    pub backend: Arc<dyn Backend>,
    host: Arc<dyn Host>,
    pub changes: Changes<writes::Waiter>,
    pub tables: Tables,
    pub files: Handles<OpenFile>,
    pub holds: Holds,
    pub releases: ReleaseQueue,
    pub pins: Pins,
    pub copy_ups: CopyUps,
    pub lock_owners: LockOwners,
    pub vouched: Vouched,
    pub planner: Planner,
    pub writeback: writeback::Writeback,
    dirs: Handles<listings::OpenDir>,
    moved_dirs: moved_dirs::MovedDirs,
    inherited: inherited::Inherited,
    pages: pages::Pages,
    timeouts: timeouts::Timeouts,
    appends: Appends,
    contents: Contents,
    /// The last open was for reading, so that of the next looked-up file probably will be too.
    pub opens_for_reading: bool,
    /// Reads that the cache has answered, and that have to move an access time. They go out with the next request.
    accesses: Vec<(Caller, ObjectRef)>,
    effects: Vec<Effect>,
    notices: Vec<Notice>,
}

impl State {
    pub fn new(backend: Arc<dyn Backend>, host: Arc<dyn Host>, root: ObjectRef, consistency: Consistency) -> State {
        State {
            backend,
            host,
            changes: Changes::default(),
            tables: Tables::new(root, consistency),
            files: Handles::default(),
            holds: Holds::new(consistency.merge_window()),
            releases: ReleaseQueue::default(),
            pins: Pins::default(),
            copy_ups: CopyUps::default(),
            lock_owners: LockOwners::default(),
            vouched: Vouched::default(),
            planner: Planner::default(),
            writeback: writeback::Writeback::default(),
            dirs: Handles::default(),
            moved_dirs: moved_dirs::MovedDirs::default(),
            inherited: inherited::Inherited::default(),
            pages: pages::Pages::new(consistency == Consistency::Gateway),
            timeouts: timeouts::Timeouts::new(consistency),
            appends: Appends::default(),
            contents: Contents::default(),
            opens_for_reading: false,
            accesses: Vec::new(),
            effects: Vec::new(),
            notices: Vec::new(),
        }
    }

    /// Takes the work that the last change of the state has caused.
    pub fn take_effects(&mut self) -> (Vec<Notice>, Vec<Effect>) {
        self.advance_changes();
        self.return_permit();
        self.record_backlog();
        self.revoke_after_own_change();
        (std::mem::take(&mut self.notices), std::mem::take(&mut self.effects))
    }

    pub fn now(&self) -> Instant {
        self.host.now()
    }

    pub fn history(&self) -> History {
        History { session: self.backend.session(), losses: self.backend.losses_count() }
    }

    pub fn object(&self, ino: u64) -> Result<ObjectRef, Errno> {
        self.tables.object(ino).ok_or(Errno::ESTALE)
    }

    pub fn file(&self, handle: u64) -> Result<OpenFile, Errno> {
        self.files.find(handle).copied()
    }

    /// An open file that may be read and written. It gives EIO once its locks are lost.
    pub fn usable_file(&self, handle: u64) -> Result<OpenFile, Errno> {
        self.check_descriptor(handle).and_then(|()| self.file(handle))
    }

    /// Sends what is deferred, and ends what has expired.
    pub fn tick(&mut self, now: Instant) {
        self.revoke_timeouts();
        self.send_deferred();
        self.changes.expire_pace(now);
        self.expire_moved_dirs(now);
        self.expire_gateway_pages(now);
        self.expire_pins(now);
        self.tick_writeback(now);
        let due = self.holds.take_due(now);
        self.release(due);
        self.send_releases();
        self.update_open_limit();
    }

    /// The sizes of the tables.
    pub fn counts(&self) -> Vec<(&'static str, usize)> {
        let ([inodes, names, made], [busy, unsynced]) = (self.tables.counts(), self.changes.counts());
        vec![
            ("inodes", inodes),
            ("names", names),
            ("cache_bytes", self.tables.cache_view().bytes()),
            ("made", made),
            ("files", self.files.len()),
            ("dirs", self.dirs.len()),
            ("open", self.holds.len()),
            ("busy", busy),
            ("lock_owners", self.lock_owners.len()),
            ("unsynced", unsynced),
            ("backlog", self.changes.backlog_len()),
            ("private", self.writeback.private.len()),
        ]
    }
}
