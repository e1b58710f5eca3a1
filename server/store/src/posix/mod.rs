//! The POSIX store of one brick: ordinary files at ordinary paths, ours below `.brickfs`.
//!
//! - a file's handle is a hard link `handles/aa/bb/<gfid>`, `aabb` being the gfid's first two bytes;
//!   a directory's is a symlink `handles/aa/bb/<gfid>.d` with the text `<parent gfid>/<name>`;
//! - `claims/<parent gfid>/<name>` is a symlink with the text `<gfid>@<home set>`;
//! - `orphans/<gfid>` is the last link of a file that only open handles keep;
//! - `pending/<tx>-<part>` and `commits/<tx>` are transaction records, see `records` and `tx_records`;
//! - `parked/<tx>-<index>` is what a transaction took away and may have to give back;
//! - `clients/<client id>` is a symlink for each client that may have something open;
//! - `limbo/<gfid>` is the copy of a directory whose physical name another one needed;
//! - `tmp/<gfid>.next` is the next handle of a directory that is being moved;
//! - `ballast` holds space back for a full disk;
//! - `disk-error` says that a sync has failed;
//! - `ledger` has the checksums, see `store::checksums`;
//! - `usage` has the usage of quotas, see `store::usage`;
//! - `mounted` says under which mount the brick is used.
//!
//! `PosixStore` holds the open directories and the caches. Its methods find objects (`dirs`, `objects`) and apply steps
//! to them (`apply`, `moves`, `transactions`). Separate types own the other state: `Claims`, `TxRecords`, `MountRecord`,
//! `Ballast`, `Allocator` and `Syncing`. Crash recovery (`redo`), repair (`copies`) and the detection of a wiped brick
//! (`wiped`) are functions over the store. `answers`, `files`, `healing` and `condition` implement the store traits.

mod answers;
mod apply;
mod attributes;
pub mod bad_copy;
mod ballast;
pub mod bare;
mod blocks;
mod changes;
mod claims;
mod condition;
pub mod copies;
mod counting;
pub mod cow_space;
mod descriptors;
mod dirs;
pub mod disk_error;
pub(super) mod extents;
mod files;
mod footprints;
mod freeing;
mod fs_limits;
mod healing;
mod inode_numbers;
mod mount_record;
mod moves;
mod objects;
pub mod parts;
mod prefetch;
mod ranges;
pub(crate) mod records;
mod redo;
mod rollback;
mod row_maps;
mod seen;
mod speculation;
mod syncing;
mod times;
mod tracked;
mod transactions;
mod turns;
mod tx_records;
mod unnamed;
mod upgrade;
mod wiped;
mod writeback;

pub(crate) use dirs::limbo_gfid;

use super::fs::proc_path;
use super::{BrickStore, NameReader, checksums};
use crate::aside::Aside;
use crate::format::{DOT_DIR, Features};
use crate::fs::anchors::Anchor;
use crate::fs::{self, File};
use crate::gfids::GfidSource;
use crate::log::EffectLog;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_host::open_files;
use brickfs_records::effect::Stamp;
use brickfs_records::meta::{META_LEN_MAX, META_LEN_USUAL, META_XATTR, Meta, MetaError};
use brickfs_replication::space::FsLimits;
use changes::Changes;
use claims::Claims;
use descriptors::{Budget, DescriptorCache};
use disk_error::DiskError;
use lru::LruCache;
use mount_record::MountRecord;
use ranges::Allocator;
pub(super) use ranges::Disk;
use rustix::fs::{AtFlags, Mode, OFlags};
use seen::Seen;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use tx_records::TxRecords;
use writeback::Writeback;

/// What the caches of all bricks share.
static DESCRIPTORS: LazyLock<Arc<Budget>> = LazyLock::new(|| Budget::new(open_files::for_caches()));
/// Open descriptors of directories kept for reuse.
const DIR_CACHE: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");
/// Open descriptors of files kept for reuse.
const FILE_CACHE: NonZeroUsize = NonZeroUsize::new(2048).expect("not zero");
/// Records of objects kept in memory.
const META_CACHE: NonZeroUsize = NonZeroUsize::new(65536).expect("not zero");
/// Longest value, and longest list of names, of extended attributes (XATTR_SIZE_MAX, XATTR_LIST_MAX).
const XATTR_VALUE_MAX: usize = 65536;
/// A larger directory, of some thousand names, is listed on another thread.
const LARGE_DIR_BYTES: i64 = 128 << 10;

/// A rustix error as ours.
pub fn errno(error: rustix::io::Errno) -> Errno {
    Errno(error.raw_os_error())
}

/// The POSIX store of one brick.
pub struct PosixStore {
    /// The set that this brick serves.
    pub set: SetId,
    /// The brick directory.
    pub path: PathBuf,
    /// Device number of the brick's file system: bricks of one device share journal and power loss.
    pub device: u64,
    /// The limits of that file system.
    pub limits: FsLimits,
    ballast: ballast::Ballast,
    aside: Arc<Aside>,
    cow: Option<Arc<cow_space::CowSpace>>,
    rollback: rollback::RollbackWatch,
    /// The brick's format allows the compact form of object metadata.
    has_compact_meta: bool,
    has_coded: bool,
    upgrade: upgrade::Upgrade,
    upgrade_8: upgrade::Upgrade,
    upgrade_9: upgrade::Upgrade,
    mount: MountRecord,
    checksums: checksums::Owner,
    counting: Option<counting::Counting>,
    disk: Disk,
    /// The block size of the file system.
    block_bytes: u64,
    allocator: Allocator,
    speculation: Option<Arc<speculation::Speculation>>,
    /// What was found damaged, newest last.
    pub damage: Vec<String>,
    damage_count: u64,
    /// What is found damaged is no news: the last effect of the log is done again, or a compare asks what is there.
    is_redoing: bool,
    unreadable: copies::unreadable::Unreadable,
    /// See `heal_step`.
    has_failed_heal: bool,
    /// See `BrickCondition::repair_count`.
    repairs: u64,
    log: EffectLog,
    root: Arc<File>,
    syncing: syncing::Syncing,
    writeback: Writeback,
    probe: Option<prefetch::Walk>,
    handles: File,
    orphans: File,
    claims: Claims,
    limbo: File,
    tmp: Arc<File>,
    tx_records: TxRecords,
    parked: File,
    clients: File,
    /// How many links of a file are parked: they are not names.
    parked_links: HashMap<Gfid, u32>,
    /// Directories that are parked: until they are given back they are not here.
    parked_dirs: HashSet<Gfid>,
    dirs: DescriptorCache,
    files: DescriptorCache,
    metas: LruCache<Gfid, Meta>,
    row_maps: row_maps::RowMaps,
    changes: Changes,
    /// The latest touch of a directory that was applied in this process.
    touched: LruCache<Gfid, Stamp>,
    seen: Seen,
    /// Its volume is striped, so a gfid says whether it names a part.
    is_striped: bool,
    /// What may be in `orphans`.
    orphaned: BTreeSet<Gfid>,
    /// Those of them that are striped files, as far as that has been noticed.
    striped_orphans: BTreeSet<Gfid>,
    /// Objects that a heal would have set aside if they had had a handle. A repair may have left them their names.
    removed_without_handle: LruCache<Gfid, (brickfs_replication::absence::Doubt, crate::aside::Room)>,
    /// Striped files that have an intent, as far as that has been noticed.
    resizing: BTreeSet<Gfid>,
    inode_index: inode_numbers::InodeIndex,
    made_buckets: HashSet<[u8; 2]>,
    gfids: GfidSource,
    /// The ctime that the root directory had when `was_emptied` found it empty last.
    empty_at: (i64, u64),
    /// The last field, so that it outlives the others.
    anchor: Option<Anchor>,
}

/// Relative path of an object's handle below `handles`.
pub fn handle_path(gfid: &Gfid) -> String {
    format!("{:02x}/{:02x}/{}", gfid.0[0], gfid.0[1], gfid.hex())
}

/// Relative path of a directory's handle: another name than a file's, since the handle of a symbolic
/// link is a symlink too, with a text that a user chose.
pub(super) fn dir_handle_path(gfid: &Gfid) -> String {
    format!("{}.d", handle_path(gfid))
}

/// Opens an entry of a directory, whatever a hand has put in its way: no link is followed, no other file
/// system is entered.
fn open_beneath(at: &File, path: impl rustix::path::Arg, flags: OFlags) -> Result<File, Errno> {
    fs::open_beneath(at, path, flags).map_err(errno)
}

fn open_dir(at: &File, name: &[u8]) -> Result<File, Errno> {
    open_beneath(at, name, OFlags::RDONLY | OFlags::DIRECTORY)
}

/// Opens a directory below `.brickfs`. One that has to be created is added to `missing`.
fn open_or_make_dir<'a>(dot: &File, name: &'a str, missing: &mut Vec<&'a str>) -> Result<File, Errno> {
    match open_dir(dot, name.as_bytes()) {
        Err(Errno::ENOENT) => {
            fs::mkdirat(dot, name, Mode::RWXU).map_err(errno)?;
            missing.push(name);
            open_dir(dot, name.as_bytes())
        }
        opened => opened,
    }
}

impl PosixStore {
    /// Opens the brick's directories around an open log.
    pub fn open(path: &Path, set: SetId, log: EffectLog, disk_error: DiskError) -> Result<PosixStore, Errno> {
        PosixStore::open_as(path, set, log, disk_error, false)
    }

    /// The same. With `is_sealed`, the brick is a finished image, whose file data and checksums are frozen.
    pub fn open_as(
        path: &Path,
        set: SetId,
        log: EffectLog,
        disk_error: DiskError,
        is_sealed: bool,
    ) -> Result<PosixStore, Errno> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let root = Arc::new(fs::open(path, flags, Mode::empty()).map_err(errno)?);
        let dot = Arc::new(open_dir(&root, DOT_DIR.as_bytes())?);
        let cow = cow_space::CowSpace::open(path, &root)?;
        let ballast = ballast::Ballast::open(&dot, cow.clone())?;
        let (features, mut missing) = (Features::read(path)?, Vec::new());
        let mut sub = |name: &'static str| open_or_make_dir(&dot, name, &mut missing);
        let (device, disk, tmp) = (super::images::btrfs::device_of(path)?, Disk::of(&root)?, Arc::new(sub("tmp")?));
        let mut store = PosixStore {
            set,
            path: path.to_owned(),
            device,
            limits: fs_limits::probe(&dot).map_err(errno)?,
            log: ballast.protect(log),
            ballast,
            aside: Aside::open(dot.clone()),
            cow,
            rollback: rollback::RollbackWatch::open(&dot),
            has_compact_meta: features.has_compact_meta,
            has_coded: features.has_fragments,
            upgrade: upgrade::Upgrade::new(features.has_cluster_7),
            upgrade_8: upgrade::Upgrade::new(features.has_cluster_8),
            upgrade_9: upgrade::Upgrade::new(features.has_cluster_9),
            disk,
            syncing: syncing::Syncing::of(&root, device, disk_error, is_sealed)?,
            writeback: Writeback::default(),
            probe: None,
            block_bytes: fs::fstatfs(&root).map_err(errno)?.f_bsize as u64,
            allocator: Allocator::new(disk),
            speculation: speculation::Speculation::of(&root),
            damage: Vec::new(),
            damage_count: 0,
            is_redoing: false,
            unreadable: Default::default(),
            has_failed_heal: false,
            repairs: 0,
            tx_records: TxRecords::new(root.clone(), sub("pending")?, sub("commits")?, tmp.clone()),
            parked: sub("parked")?,
            clients: sub("clients")?,
            parked_links: HashMap::new(),
            parked_dirs: HashSet::new(),
            handles: sub("handles")?,
            orphans: sub("orphans")?,
            claims: Claims::new(sub("claims")?, tmp.clone()),
            limbo: sub("limbo")?,
            tmp,
            // After all else that can fail to open: it records that the brick is in use.
            mount: MountRecord::open(path, root.clone(), is_sealed)?,
            checksums: checksums::Owner::new(path, dot.clone()),
            counting: None,
            root,
            dirs: DescriptorCache::new(DIR_CACHE, &DESCRIPTORS),
            files: DescriptorCache::new(FILE_CACHE, &DESCRIPTORS),
            metas: LruCache::sparse(META_CACHE),
            row_maps: row_maps::RowMaps::default(),
            changes: Changes::new(META_CACHE, fs::file_clock(&dot)),
            touched: LruCache::sparse(DIR_CACHE),
            seen: Seen::default(),
            orphaned: BTreeSet::new(),
            is_striped: features.has_stripes,
            striped_orphans: BTreeSet::new(),
            removed_without_handle: LruCache::sparse(META_CACHE),
            resizing: BTreeSet::new(),
            inode_index: Default::default(),
            made_buckets: HashSet::new(),
            gfids: GfidSource::default(),
            empty_at: Default::default(),
            anchor: None,
        };
        store.share_disk(dot);
        store.recover(&missing, is_sealed).map(|()| store)
    }

    /// Turns on what keeps requests from waiting for each other's I/O, unless the brick is in memory.
    fn share_disk(&mut self, dot: Arc<File>) {
        if dot.as_linux().is_ok() && fs::fstatfs(&dot).is_ok_and(|it| it.f_type != libc::TMPFS_MAGIC) {
            self.probe = Some(prefetch::Walk::probe(self.root.clone(), dot.clone(), self.checksums.clone()));
            self.writeback = Writeback::on_disk(dot, self.syncing.error_recorder());
        }
    }

    /// Takes over what the last process has left. `missing` are the directories that had to be created.
    fn recover(&mut self, missing: &[&str], is_sealed: bool) -> Result<(), Errno> {
        match is_sealed {
            true => self.checksums.load_frozen()?,
            false => self.checksums.load(self.mount.lost_power())?,
        }
        if !is_sealed && !self.upgrade_9.is_pending() {
            self.checksums.allow_doubts();
        }
        self.syncing.include_log_of(self.checksums.clone());
        if self.mount.follows_crash() {
            self.syncing.note_crash();
        }
        for name in missing {
            // Looked through, everything gets its handle and its claim again.
            self.mount.assume_power_loss();
            self.report_damage(format!("{DOT_DIR}/{name} was missing and has been re-created"));
        }
        self.counting = counting::Counting::load(&self.path, !self.mount.follows_crash() && !self.mount.lost_power());
        self.count_parked_links()?;
        copies::unreadable::register::load(self, is_sealed);
        copies::unreadable::rebuild::finish(self)?;
        self.heal_limbo()?;
        self.heal_moved()?;
        self.clear_tmp()?;
        copies::unreadable::gaps::load_orphans(self)
    }

    /// Makes log rotations and cache misses frequent, and the caches independent of other tests in the process.
    #[cfg(feature = "simulated")]
    pub fn shrink(&mut self, segment_records: Option<usize>, has_small_caches: bool) {
        self.log.record_limit.1 = segment_records;
        let (budget, most) = (Budget::new(usize::MAX), if has_small_caches { NonZeroUsize::MIN } else { DIR_CACHE });
        (self.dirs, self.files) = (DescriptorCache::new(most, &budget), DescriptorCache::new(FILE_CACHE, &budget));
        self.metas.resize(most);
    }

    /// Keeps the anchor of the brick's path until the brick is closed.
    pub fn keep_anchor(&mut self, anchor: Option<Anchor>) {
        self.anchor = anchor;
    }

    /// Continues with another effect log, see `conversion`.
    pub fn replace_log(&mut self, log: EffectLog) {
        self.log = self.ballast.protect(log);
    }

    /// The value of `META_XATTR` for an object on this brick.
    fn stored_meta(&self, meta: &Meta) -> Vec<u8> {
        if self.has_compact_meta { meta.encode_compact() } else { meta.encode() }
    }

    fn read_meta_at(&self, path: &[u8]) -> Result<Option<Meta>, ReadError> {
        read_meta(|bytes| fs::lgetxattr(path, META_XATTR, bytes))
    }

    /// The record of a file by a handle or another path of ours.
    fn read_meta_of(&mut self, gfid: &Gfid, path: &[u8]) -> Result<Option<Meta>, Errno> {
        match self.read_meta_at(path) {
            Ok(meta) => Ok(meta),
            Err(ReadError::Errno(error)) => Err(error),
            // A crash has interrupted its creation, so it does not exist.
            Err(ReadError::Damaged(_)) if self.is_unfinished_file(gfid)? => Ok(None),
            Err(ReadError::Damaged(problem)) => {
                self.report_damage(format!("object {gfid}: {problem}"));
                Err(Errno::EIO)
            }
        }
    }

    /// What a process that died was making.
    fn clear_tmp(&self) -> Result<(), Errno> {
        for name in own_names(&self.tmp)? {
            match fs::unlinkat(&self.tmp, &name[..], AtFlags::REMOVEDIR) {
                Err(rustix::io::Errno::NOTDIR) => {
                    fs::unlinkat(&self.tmp, &name[..], AtFlags::empty()).map_err(errno)?;
                }
                // Not made by us: ours are empty.
                Err(rustix::io::Errno::NOTEMPTY) => {
                    let path = self.path.join(DOT_DIR).join("tmp").join(OsStr::from_bytes(&name));
                    fs::remove_tree(path).map_err(errno)?;
                }
                other => other.map_err(errno)?,
            }
        }
        Ok(())
    }

    /// Up to `most` names in a directory of the volume, which is opened with further `flags`.
    fn dir_names(&mut self, gfid: &Gfid, flags: OFlags, most: usize) -> Result<Vec<Vec<u8>>, Errno> {
        self.dir_if_here(gfid)?.map_or(Ok(Vec::new()), |dir| read_names(&dir, flags, *gfid == Gfid::ROOT, most))
    }

    /// See `BrickStore::large_dir_reader`.
    fn reader_if_large(&mut self, gfid: &Gfid) -> Result<Option<NameReader>, Errno> {
        let Some(dir) = self.dir_if_here(gfid)? else { return Ok(None) };
        if fs::fstat(&dir).map_err(errno)?.st_size <= LARGE_DIR_BYTES {
            return Ok(None);
        }
        let is_root = *gfid == Gfid::ROOT;
        Ok(Some(Box::new(move || read_names(&dir, OFlags::empty(), is_root, usize::MAX))))
    }
}

/// The names in one of the directories below `.brickfs`.
fn own_names(dir: &File) -> Result<Vec<Vec<u8>>, Errno> {
    read_names(dir, OFlags::empty(), false, usize::MAX)
}

/// Up to `most` names in a directory. In the brick's root, `.brickfs` is left out.
fn read_names(dir: &File, flags: OFlags, is_root: bool, most: usize) -> Result<Vec<Vec<u8>>, Errno> {
    let listing = open_beneath(dir, &b"."[..], OFlags::RDONLY | OFlags::DIRECTORY | flags)?;
    let mut names = Vec::new();
    for entry in fs::entries(listing).map_err(errno)? {
        let name = entry.map_err(errno)?.name;
        if !(is_root && name == DOT_DIR.as_bytes()) {
            names.push(name);
        }
        if names.len() == most {
            break;
        }
    }
    Ok(names)
}

/// An object's record from the xattr that `read` gives; `None` if there is no such object.
fn read_meta(read: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> Result<Option<Meta>, ReadError> {
    let problem = match decode_xattr(read) {
        Ok(decoded) => match decoded {
            Ok(meta) => return Ok(Some(meta)),
            Err(error @ (MetaError::Damaged | MetaError::Newer(_))) => error.to_string(),
        },
        Err(rustix::io::Errno::NOENT) => return Ok(None),
        Err(rustix::io::Errno::NODATA) => "it has no BrickFS metadata".to_owned(),
        Err(rustix::io::Errno::RANGE) => "the record is damaged".to_owned(),
        Err(error) => return Err(ReadError::Errno(errno(error))),
    };
    Err(ReadError::Damaged(problem))
}

/// Whether an open file's record is missing or damaged, so that its names give EIO.
pub fn has_damaged_meta(file: &File) -> Result<bool, Errno> {
    match read_meta(|bytes| fs::fgetxattr(file, META_XATTR, bytes)) {
        Ok(_) => Ok(false),
        Err(ReadError::Damaged(_)) => Ok(true),
        Err(ReadError::Errno(error)) => Err(error),
    }
}

/// Reads and decodes a record. The kernel allocates and clears a buffer as large as ours for each call, so only the rare
/// long record gets a large one.
fn decode_xattr(read: impl Fn(&mut [u8]) -> rustix::io::Result<usize>) -> rustix::io::Result<Result<Meta, MetaError>> {
    let decode = |buffer: &mut [u8]| read(buffer).map(|length| Meta::decode(&buffer[..length]));
    match decode(&mut [0u8; META_LEN_USUAL]) {
        Err(rustix::io::Errno::RANGE) => decode(&mut vec![0u8; META_LEN_MAX]),
        decoded => decoded,
    }
}

/// Why a record could not be read.
enum ReadError {
    Errno(Errno),
    Damaged(String),
}

/// ESTALE for an object that is not there.
fn gone(error: rustix::io::Errno) -> Errno {
    if error == rustix::io::Errno::NOENT { Errno::ESTALE } else { errno(error) }
}
