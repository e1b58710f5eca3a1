//! Heals past unreadable metadata. `crate::unreadable` has the interface.
//!
//! | module | job |
//! |---|---|
//! | `source` | makes up the states of what the primary cannot read |
//! | `target` | takes them over without losing a copy, and clears the replica's own damage |
//! | `gaps` | handles what damaged directories in `.brickfs` hide |
//! | `rebuild` | removes names that the kernel refuses to unlink |
//! | `register` | knows the paths for `volume status` |

pub(in crate::posix) mod gaps;
pub(in crate::posix) mod rebuild;
pub(in crate::posix) mod register;
mod source;
pub(in crate::posix) mod target;

use super::digest::quietly;
use super::object::{self, ObjectState};
use super::{PosixStore, entry};
use crate::condition::BrickCondition as _;
use crate::fs;
use crate::posix::{errno, open_beneath};
use crate::unreadable::{Gap, KnownUnreadable, News, UnreadableStore, gfid_for_name, is_damage};
use crate::walker::{Detour, Detours};
use crate::{BrickStore as _, DEPTH_MAX};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::stripes::piece_of;
use brickfs_records::meta::{IS_STAND_IN, Meta};
use brickfs_replication::heal::verdict::{METADATA, STAND_IN, UNREADABLE};
use brickfs_replication::key::Key;
use bytes::Bytes;
use rustix::fs::{FileType, OFlags};
use std::collections::BTreeSet;
use std::sync::Arc;

/// All times of a stand-in whose attributes are made up. A birth time of 0 would make it a placeholder.
const MADE_UP: Timestamp = Timestamp { sec: 1, nsec: 0 };
/// On a stand-in: the digest of the lost file's checksums, by which a replica recognises that its copy is current.
const DIGEST_XATTR: &[u8] = b"trusted.brickfs.digest";
/// A larger file has no such digest, because its checksums would be read under the shard's lock.
const DIGESTED_BYTES_MAX: u64 = 16 << 30;

/// What a process knows about the damage on its brick.
#[derive(Default)]
pub(in crate::posix) struct Unreadable {
    register: register::Register,
    identities: source::Identities,
    detours: Arc<Detours>,
    /// Only `source` reaches files by their names. For everything else they stay unreadable.
    is_detouring: bool,
    map: Option<Arc<VolumeMap>>,
    needs_fsck: bool,
    hides_orphans: bool,
    hides_transactions: bool,
    news: News,
    subdirectories: Option<Subdirectories>,
}

/// The last result of `subdirectory_names`. Each page of a large listing may ask again.
struct Subdirectories {
    /// The directory and its ctime.
    version: (Gfid, i64, u64),
    names: Arc<BTreeSet<Vec<u8>>>,
}

impl Unreadable {
    /// Requests a comparison of the replicas, which starts once all are in sync.
    pub fn request_comparison(&mut self) {
        self.news.may_differ = true;
    }

    /// All directories have turned out to be readable. What could not be loaded at the opening still needs a repair.
    pub fn forget_needs_fsck(&mut self) {
        self.needs_fsck &= self.hides_orphans || self.hides_transactions;
    }

    /// The place of a directory whose handle cannot be read.
    pub fn place_of_dir(&self, gfid: &Gfid) -> Option<(Gfid, Vec<u8>)> {
        self.detours.get(gfid).filter(|it| it.is_dir).map(|it| (it.parent, it.name.clone()))
    }

    /// The name that takes the place of an object's handle now.
    pub fn detour(&self, gfid: &Gfid) -> Option<&Detour> {
        self.detours.get(gfid).filter(|_| self.is_detouring)
    }
}

fn is_part(store: &PosixStore, gfid: &Gfid) -> bool {
    store.is_striped && piece_of(*gfid) != 0
}

fn made_up_record(store: &PosixStore, gfid: Gfid, kind: Kind) -> Meta {
    let (project, position, rdev, subdirs, spread) = Default::default();
    let (flags, btime, ctime, home) = (IS_STAND_IN, MADE_UP, MADE_UP, store.set);
    Meta { gfid, kind, flags, project, btime, ctime, position, home, rdev, subdirs, spread }
}

/// The real permissions are unknown, so only root may enter a directory. A file gives everybody EIO instead of EACCES.
fn made_up_state(store: &PosixStore, meta: &Meta) -> ObjectState {
    let is_dir = meta.kind == Kind::Directory;
    ObjectState {
        record: meta.encode(),
        perm: if is_dir { 0o700 } else { 0o644 },
        uid: 0,
        gid: 0,
        size: 0,
        atime: MADE_UP,
        mtime: MADE_UP,
        target: Vec::new(),
        xattrs: Vec::new(),
        is_orphan: !is_dir && (store.orphaned.contains(&meta.gfid) || is_part(store, &meta.gfid)),
        place: None,
        parked: Vec::new(),
    }
}

fn digest_xattr(store: &PosixStore, gfid: &Gfid) -> Option<(Vec<u8>, Vec<u8>)> {
    let digest = store.checksums.digest_without_file(gfid, DIGESTED_BYTES_MAX)?;
    Some((DIGEST_XATTR.to_vec(), digest.to_le_bytes().to_vec()))
}

/// Whether the object is here as a stand-in. This caches and reports nothing.
pub(super) fn has_stand_in(store: &mut PosixStore, gfid: &Gfid) -> bool {
    matches!(quietly(store, |store| object::record_here(store, gfid)), Ok(Some((meta, _))) if meta.is_stand_in())
}

/// Whether a directory seems absent only because a stand-in has replaced one above it.
fn is_cut_off(store: &mut PosixStore, gfid: &Gfid) -> bool {
    let mut at = *gfid;
    for _ in 0..DEPTH_MAX {
        let has_place = store.unreadable.register.is_used() && !store.parked_dirs.contains(&at);
        let Some(Ok(Some((parent, _)))) = has_place.then(|| store.dir_place(&at)) else { break };
        if store.dir(&parent).is_ok() {
            return has_stand_in(store, &parent);
        }
        at = parent;
    }
    false
}

/// Whether a state is that of a stand-in.
pub(super) fn is_stand_in(state: &ObjectState) -> bool {
    Meta::decode(&state.record).is_ok_and(|meta| meta.is_stand_in())
}

/// The aspect by which a comparison knows that a key has no vote here.
pub(super) fn aspect(store: &mut PosixStore, key: &Key, has_failed: bool) -> Option<(String, String)> {
    if has_failed {
        let is_ours = store.has_cluster_9() && store.is_unreadable(key) && !store.is_foreign(key);
        return is_ours.then(|| (METADATA.to_owned(), UNREADABLE.to_owned()));
    }
    let gfid = match key {
        Key::Entry { parent, name } => super::peek_name(store, parent, name).ok()??,
        Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => *gfid,
    };
    let (meta, _) = quietly(store, |store| object::record_here(store, &gfid)).ok()??;
    (meta.is_stand_in() || meta.is_placeholder()).then(|| (METADATA.to_owned(), STAND_IN.to_owned()))
}

fn probe_object(store: &mut PosixStore, gfid: &Gfid) -> Result<(), Errno> {
    let record = object::read_object(store, gfid)?.and_then(|state| Meta::decode(&state.record).ok());
    if record.is_some_and(|meta| meta.kind == Kind::File) { store.file(gfid).map(drop) } else { Ok(()) }
}

impl UnreadableStore for PosixStore {
    fn refuse_stand_in(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        let cached = self.metas.peek(gfid).map(Meta::is_stand_in);
        let read = |store: &mut PosixStore| match store.meta(gfid) {
            Err(Errno::ESTALE) => is_cut_off(store, gfid),
            meta => meta.is_ok_and(|meta| meta.is_stand_in()),
        };
        if cached.unwrap_or_else(|| quietly(self, read)) { Err(Errno::EIO) } else { Ok(()) }
    }

    fn is_unreadable(&mut self, key: &Key) -> bool {
        let probed = quietly(self, |store| match key {
            Key::Entry { parent, name } => entry::read_entry(store, parent, name).map(drop),
            Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => probe_object(store, gfid),
        });
        probed.is_err_and(is_damage)
    }

    fn may_have_lost_names(&mut self, dir: &Gfid) -> bool {
        let has_had_damage = self.unreadable.register.is_used();
        has_had_damage && super::lacks_object(self, dir) || self.is_unreadable(&Key::Object { gfid: *dir })
    }

    fn is_foreign(&mut self, key: &Key) -> bool {
        matches!(key, Key::Entry { parent, name } if source::is_foreign(self, parent, name))
    }

    fn subdirectory_names(&mut self, dir: &Gfid) -> Result<Arc<BTreeSet<Vec<u8>>>, Errno> {
        let listing = open_beneath(&*self.dir(dir)?, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOATIME)?;
        let stat = fs::fstat(&listing).map_err(errno)?;
        let version = (*dir, stat.st_ctime, stat.st_ctime_nsec);
        if let Some(last) = self.unreadable.subdirectories.as_ref().filter(|last| last.version == version) {
            return Ok(last.names.clone());
        }
        let mut names = BTreeSet::new();
        for entry in fs::entries(listing).map_err(errno)? {
            let entry = entry.map_err(errno)?;
            if matches!(entry.kind, FileType::Directory | FileType::Unknown) {
                names.insert(entry.name);
            }
        }
        Ok(self.unreadable.subdirectories.insert(Subdirectories { version, names: Arc::new(names) }).names.clone())
    }

    fn note_directory_error(&mut self, dir: &Gfid, error: Errno) {
        // If the directory cannot even be opened, `register` has it, and a heal can replace it.
        let is_in_blocks = self.dir(dir).is_ok() && self.refuse_stand_in(dir).is_ok();
        if is_in_blocks {
            self.note_listing_error(error);
        }
    }

    fn note_listing_error(&mut self, error: Errno) {
        if register::is_read_error(error) && gaps::is_local(self, error) {
            self.note_needs_fsck();
        }
    }

    fn read_for_heal(&mut self, key: &Key, max_bytes: usize) -> Result<(Key, Bytes), Errno> {
        match self.has_cluster_9() {
            true => quietly(self, |store| source::read(store, key, max_bytes)),
            false => source::read(self, key, max_bytes),
        }
    }

    fn read_around_damage(&mut self, key: &Key, max_bytes: usize, unsent: &[Gfid]) -> Result<(Key, Bytes), Errno> {
        quietly(self, |store| source::read_around_damage(store, key, max_bytes, unsent))
    }

    fn mark_incomplete(&mut self, dir: &Gfid) -> Result<(), Errno> {
        self.note_needs_fsck();
        register::add(self, dir)?;
        self.rewrite_meta(dir, |meta| meta.flags |= IS_STAND_IN)
    }

    fn set_detours(&mut self, detours: Arc<Detours>) {
        self.note_needs_fsck();
        self.unreadable.detours = detours;
    }

    fn note_gap(&mut self, gap: Gap) -> Result<(), Errno> {
        gaps::note(self, gap)
    }

    fn gaps(&self) -> Vec<Gap> {
        gaps::noted(self)
    }

    fn hides_transactions(&self) -> bool {
        self.unreadable.hides_transactions
    }

    fn set_map(&mut self, map: &Arc<VolumeMap>) {
        self.unreadable.map = Some(map.clone());
    }

    fn note_needs_fsck(&mut self) {
        (self.unreadable.needs_fsck, self.unreadable.news.has_met_damage) = (true, true);
        // A comparison does not clear damage that was met while it ran.
        self.damage_count += 1;
    }

    fn needs_fsck(&self) -> bool {
        self.unreadable.needs_fsck
    }

    fn known_unreadable(&self) -> KnownUnreadable {
        register::known(self)
    }

    fn recheck_unreadable(&mut self, known: &KnownUnreadable) {
        register::recheck(self, known);
    }

    fn take_news(&mut self) -> News {
        std::mem::take(&mut self.unreadable.news)
    }

    fn unreadable_paths(&mut self, max: usize) -> Result<Vec<String>, Errno> {
        quietly(self, |store| register::paths(store, max))
    }
}
