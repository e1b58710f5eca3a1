//! What the mount needs from a volume. The real one is `Volume`; unit tests answer by hand.

use crate::tables::dir_stream::Sources;
use brickfs_client::volume::{Caller, Done, Volume};
use brickfs_common::fop::{Fop, FopReply, ObjectRef};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::leases::Lease;
use brickfs_common::name::Name;
use brickfs_common::open_files;
use brickfs_common::quota::report::HAS_QUOTAS;
use brickfs_common::volume_spec::{Atime, ReadCheck, atime_of, read_check_of};
use brickfs_common::writeback::{Offer, Queued, Status};
use std::time::Duration;

/// The methods that take a callback, and `drive` and `close_locally`, are never called under the mount's lock. The others may
/// be, so they must not call the mount.
pub trait Backend: Send + Sync {
    /// Sends an operation to the set that it belongs to; `done` runs later, or here if it fails at once.
    fn submit(&self, caller: Caller, fop: Fop, done: Done);
    /// Sends an operation to a set.
    fn submit_to(&self, set: SetId, caller: Caller, fop: Fop, done: Done);
    /// See `Volume::prefetch`.
    fn prefetch(&self, set: SetId, caller: Caller, fop: Fop, done: Done) {
        self.submit_to(set, caller, fop, done);
    }
    /// Does on this thread what other threads would have to be woken for: sends what was submitted, hands
    /// out answers.
    fn drive(&self);
    /// Whether small operations share a set's session with bulk: large writes are sent in smaller pieces then.
    fn is_crowded(&self, set: SetId) -> bool;
    /// See `Volume::path_bytes`.
    fn path_bytes(&self, set: SetId) -> usize;
    /// See `Volume::is_near`.
    fn is_near(&self, set: SetId) -> bool;
    /// How often calls went out a second time (`Volume::asked_again`).
    fn asked_again(&self) -> u64;
    /// See `Volume::is_read_without_lease`.
    fn is_read_without_lease(&self) -> bool;
    /// See `Volume::losses_count`.
    fn losses_count(&self) -> u64;
    /// See `Volume::reaches_all_sets`.
    fn reaches_all_sets(&self) -> bool;
    /// Number of sets.
    fn set_count(&self) -> usize;
    /// The sets that may hold data.
    fn sets_in_use(&self) -> Vec<SetId> {
        (0..self.set_count() as u16).map(SetId).collect()
    }
    /// The sets that have been removed.
    fn retired_sets(&self) -> Vec<SetId> {
        Vec::new()
    }
    /// What a directory listing has to ask now.
    fn sources(&self) -> Sources {
        Sources::fixed(self.set_count())
    }
    /// Whether the reads of each open have to reach the bricks, to be compared or to move the access time.
    fn must_see_reads(&self) -> bool {
        false
    }
    /// The volume option `atime`.
    fn atime(&self) -> Atime {
        Atime::Relatime
    }
    /// See `Volume::has_room`.
    fn has_room(&self, _file: ObjectRef, _end: u64, _bytes: u64) -> bool {
        true
    }
    /// Whether the volume has quotas.
    fn has_quotas(&self) -> bool {
        false
    }
    /// How many files may be open. It rises when the last node is upgraded.
    fn open_files_max(&self) -> usize {
        open_files::MOUNT_MAX
    }
    /// Counts the sessions.
    fn session(&self) -> u64;
    /// See `Volume::lease`.
    fn lease(&self) -> Duration;
    /// See `Volume::leases_of`.
    fn leases_of(&self, reply: &FopReply) -> Vec<Lease>;
    /// See `Volume::renew_term`.
    fn renew_term(&self, set: SetId, done: Box<dyn FnOnce() + Send>);
    /// See `Volume::hold_acknowledgements`.
    fn hold_acknowledgements(&self, _holds: bool) {}
    /// The volume, for reads from its backups and for the extended attributes that come with leases.
    fn volume(&self) -> Option<&Volume> {
        None
    }
    /// See `Volume::open_locally`.
    fn open_locally(&self, object: ObjectRef);
    /// See `Volume::close_locally`.
    fn close_locally(&self, object: ObjectRef);
    /// See `Volume::timeout`.
    fn timeout(&self) -> Option<Duration>;
    /// See `Volume::submit_queued`.
    fn submit_queued(&self, route: (SetId, Queued), caller: Caller, fop: Fop, done: Done);
    /// See `Volume::set_status`.
    fn set_status(&self, status: Status);
    /// See `Volume::announce_status`.
    fn announce_status(&self, done: Box<dyn FnOnce(Option<Offer>) + Send>);
    /// The set that a new object of this name is made on.
    fn dentry_set(&self, parent: Gfid, name: &Name) -> SetId;
    /// False for a client that is confined to a directory, whose gfids are enciphered.
    fn may_choose_gfids(&self) -> bool {
        true
    }
    /// The size up to which a file is not striped.
    fn unstriped_bytes(&self) -> u64 {
        u64::MAX
    }
}

impl Backend for Volume {
    fn submit(&self, caller: Caller, fop: Fop, done: Done) {
        Volume::submit(self, caller, fop, done);
    }

    fn submit_to(&self, set: SetId, caller: Caller, fop: Fop, done: Done) {
        Volume::submit_to(self, set, caller, fop, done);
    }

    fn prefetch(&self, set: SetId, caller: Caller, fop: Fop, done: Done) {
        Volume::prefetch(self, set, caller, fop, done);
    }

    fn drive(&self) {
        Volume::drive(self);
    }

    fn is_crowded(&self, set: SetId) -> bool {
        Volume::is_crowded(self, set)
    }

    fn path_bytes(&self, set: SetId) -> usize {
        Volume::path_bytes(self, set)
    }

    fn is_near(&self, set: SetId) -> bool {
        Volume::is_near(self, set)
    }

    fn asked_again(&self) -> u64 {
        Volume::asked_again(self)
    }

    fn is_read_without_lease(&self) -> bool {
        Volume::is_read_without_lease(self)
    }

    fn losses_count(&self) -> u64 {
        Volume::losses_count(self)
    }

    fn reaches_all_sets(&self) -> bool {
        Volume::reaches_all_sets(self)
    }

    fn set_count(&self) -> usize {
        self.map().joined_count()
    }

    fn sets_in_use(&self) -> Vec<SetId> {
        self.map().sets_in_use().collect()
    }

    fn retired_sets(&self) -> Vec<SetId> {
        let map = self.map();
        map.sets.iter().map(|set| set.id).filter(|set| map.is_retired(*set)).collect()
    }

    fn sources(&self) -> Sources {
        let map = self.map();
        Sources { count: map.joined_count(), generation: map.layout.generation, is_moving: map.is_moving() }
    }

    fn must_see_reads(&self) -> bool {
        let map = self.map();
        atime_of(&map.options) == Atime::Strict || read_check_of(&map.options) != ReadCheck::Off
    }

    fn has_quotas(&self) -> bool {
        self.map().options.contains_key(HAS_QUOTAS)
    }

    fn has_room(&self, file: ObjectRef, end: u64, bytes: u64) -> bool {
        Volume::has_room(self, file, end, bytes)
    }

    fn atime(&self) -> Atime {
        atime_of(&self.map().options)
    }

    fn open_files_max(&self) -> usize {
        open_files::limit_of(&self.map())
    }

    fn session(&self) -> u64 {
        Volume::session(self)
    }

    fn lease(&self) -> Duration {
        Volume::lease(self)
    }

    fn leases_of(&self, reply: &FopReply) -> Vec<Lease> {
        Volume::leases_of(self, reply)
    }

    fn renew_term(&self, set: SetId, done: Box<dyn FnOnce() + Send>) {
        Volume::renew_term(self, set, done);
    }

    fn hold_acknowledgements(&self, holds: bool) {
        Volume::hold_acknowledgements(self, holds);
    }

    fn volume(&self) -> Option<&Volume> {
        Some(self)
    }

    fn open_locally(&self, object: ObjectRef) {
        Volume::open_locally(self, object);
    }

    fn close_locally(&self, object: ObjectRef) {
        Volume::close_locally(self, object);
    }

    fn timeout(&self) -> Option<Duration> {
        Volume::timeout(self)
    }

    fn submit_queued(&self, route: (SetId, Queued), caller: Caller, fop: Fop, done: Done) {
        Volume::submit_queued(self, route, caller, fop, done);
    }

    fn set_status(&self, status: Status) {
        Volume::set_status(self, status);
    }

    fn announce_status(&self, done: Box<dyn FnOnce(Option<Offer>) + Send>) {
        Volume::announce_status(self, done);
    }

    fn dentry_set(&self, parent: Gfid, name: &Name) -> SetId {
        self.map().layout.dentry_set(&parent, name)
    }

    fn may_choose_gfids(&self) -> bool {
        self.root().gfid == Gfid::ROOT
    }

    fn unstriped_bytes(&self) -> u64 {
        self.map().stripes.map_or(u64::MAX, |stripes| stripes.block_bytes)
    }
}
