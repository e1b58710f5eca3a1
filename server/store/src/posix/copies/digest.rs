//! What is here of a key, as a digest and in words: what members are compared by (`volume heal check`). What is not the same on
//! all members is left out: the times that each one's kernel keeps, and where copies of directories lie.

use super::data::{Extent, read_extents};
use super::entry::{self, EntryState};
use super::object::{self, ObjectState};
use super::{Content, PIECE_MAX_BYTES, PosixStore, place, unreadable};
use crate::format::DOT_DIR;
use crate::fs::{self, File};
use crate::posix::ranges::Disk;
use crate::posix::tx_records::TxState;
use crate::posix::{errno, handle_path};
use brickfs_common::attr::{Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_records::meta::Meta;
use brickfs_replication::heal::read_check::FileSeen;
use brickfs_replication::heal::verdict::{KeyState, NOTHING, TOO_MUCH_DATA};
use brickfs_replication::key::Key;
use rustix::fs::AtFlags;
use std::sync::Arc;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

/// What of a file is hashed as one; zeros and holes are not.
const BLOCK_BYTES: u64 = 4096;
/// Most data that `describe` reads for one key, because its caller holds the volume's lock.
const DESCRIBED_BYTES_MAX: u64 = 2 << 20;
/// Longest value that is shown as it is.
const SHOWN_BYTES: usize = 64;

/// What is here of an object or an entry, without what differs between equal members.
struct Alike {
    content: Content,
    /// A name that does not lead to the file which is served by its gfid.
    is_apart: bool,
}

/// A digest of what is here of a key, equal on members that are equal. Of data the zeros do not count, whether they are
/// written or a hole. 128 bits, since a user can build collisions of 64 (PROTOCOL 39). An error: nothing can be said,
/// for it is damaged.
pub fn digest(store: &mut PosixStore, key: &Key) -> Result<u128, Errno> {
    quietly(store, |store| match key {
        Key::Data { gfid, start, end } => digest_data(store, gfid, (*start, *end), u64::MAX),
        Key::Entry { .. } | Key::Object { .. } | Key::Touch { .. } => {
            let Alike { content, is_apart } = read_alike(store, key)?;
            let mut bytes = content.encode()?.to_vec();
            bytes.push(u8::from(is_apart));
            Ok(xxh3_128(&bytes))
        }
    })
}

/// The same in words.
pub fn describe(store: &mut PosixStore, key: &Key) -> KeyState {
    let described = quietly(store, |store| match key {
        Key::Data { gfid, start, end } => match digest_data(store, gfid, (*start, *end), DESCRIBED_BYTES_MAX) {
            Err(Errno::EFBIG) => Ok(vec![(what_of(key), TOO_MUCH_DATA.to_owned())]),
            digest => Ok(vec![(what_of(key), format!("{:032x}", digest?))]),
        },
        Key::Entry { .. } | Key::Object { .. } | Key::Touch { .. } => Ok(describe_alike(&read_alike(store, key)?)),
    });
    let metadata = unreadable::aspect(store, key, described.is_err());
    let value = match (described, &metadata) {
        (Ok(aspects), None) => return KeyState { aspects, is_damaged: false },
        (Ok(_), Some((_, stand_in))) => stand_in.clone(),
        (Err(error), _) => describe_error(key, error),
    };
    KeyState { aspects: std::iter::once((what_of(key), value)).chain(metadata).collect(), is_damaged: true }
}

/// What a read of a file depends on beside its data, which are not looked at, and the file; `None`: there is none. An
/// error of the disk (`Errno::is_of_disk`): what is here is damaged, or all of the brick is gone.
pub fn see_file(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<(FileSeen, Arc<File>)>, Errno> {
    quietly(store, |store| {
        let Some((meta, _)) = object::record_here(store, gfid)?.filter(|(meta, _)| meta.kind == Kind::File) else {
            let is_wiped = matches!(fs::exists(store.path.join(DOT_DIR).join("format")), Ok(false));
            return if is_wiped { Err(Errno::EIO) } else { Ok(None) };
        };
        let file = store.file(gfid)?;
        let stat = fs::fstat(&file).map_err(errno)?;
        let mtime = Timestamp { sec: stat.st_mtime, nsec: stat.st_mtime_nsec as u32 };
        Ok(Some((FileSeen { effect: meta.position, size: stat.st_size as u64, mtime, data: 0 }, file)))
    })
}

/// What is found damaged here is an answer, not news for `volume status`.
pub(super) fn quietly<R>(store: &mut PosixStore, look: impl FnOnce(&mut PosixStore) -> R) -> R {
    let before = std::mem::replace(&mut store.is_redoing, true);
    let found = look(store);
    store.is_redoing = before;
    found
}

fn read_alike(store: &mut PosixStore, key: &Key) -> Result<Alike, Errno> {
    let (content, is_apart) = match key {
        Key::Entry { parent, name } => {
            let mut entry = entry::read_entry(store, parent, name)?;
            if entry.is_copy {
                (entry.object, entry.is_copy) = (None, false);
            }
            let is_apart = match entry.object {
                None | Some((_, Kind::Directory)) => false,
                Some((gfid, _)) => !is_served_by(store, &Gfid(gfid), parent, name)?,
            };
            (Content::Entry(entry), is_apart)
        }
        Key::Object { gfid } | Key::Touch { gfid } | Key::Data { gfid, .. } => {
            let mut content = object::read_object_content(store, gfid)?;
            if let Some(object) = &mut content.object {
                (object.atime, object.mtime) = Default::default();
                let meta = Meta::decode(&object.record).map_err(|_| Errno::EIO)?;
                if meta.kind == Kind::Directory && meta.home != store.set {
                    object.place = None;
                }
            }
            (Content::Object(Box::new(content)), false)
        }
    };
    Ok(Alike { content, is_apart })
}

/// Whether a name is a link of the file that its gfid leads to: what a hand has put there may have the same record.
fn is_served_by(store: &mut PosixStore, gfid: &Gfid, parent: &Gfid, name: &[u8]) -> Result<bool, Errno> {
    let Some(dir) = place::any_dir(store, parent)? else { return Ok(true) };
    let (kept, handle) = match object::file_is_orphan(store, gfid)? {
        Some(true) => (&store.orphans, gfid.hex()),
        Some(false) => (&store.handles, handle_path(gfid)),
        None => return Ok(false),
    };
    let handle = fs::statat(kept, handle, AtFlags::SYMLINK_NOFOLLOW).map_err(errno)?;
    let named = fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(errno)?;
    Ok(handle.st_ino == named.st_ino)
}

fn digest_data(store: &mut PosixStore, gfid: &Gfid, range: (u64, u64), max_bytes: u64) -> Result<u128, Errno> {
    match object::record_here(store, gfid)? {
        Some((meta, _)) if meta.kind == Kind::File => digest_up_to(store.disk, &*store.file(gfid)?, range, max_bytes),
        _ => Ok(Blocks::new().end()),
    }
}

/// A digest of what a file has in a range.
pub fn digest_range(disk: Disk, file: &File, range: (u64, u64)) -> Result<u128, Errno> {
    digest_up_to(disk, file, range, u64::MAX)
}

/// EFBIG if the range holds more than `max_bytes` of data.
fn digest_up_to(disk: Disk, file: &File, (mut start, end): (u64, u64), mut max_bytes: u64) -> Result<u128, Errno> {
    let mut blocks = Blocks::new();
    let end = end.min(fs::fstat(file).map_err(errno)?.st_size as u64);
    while start < end {
        let (behind, extents) = read_extents(disk, file, (start, end), PIECE_MAX_BYTES)?;
        for Extent { offset, bytes } in &extents {
            max_bytes = max_bytes.checked_sub(bytes.len() as u64).ok_or(Errno::EFBIG)?;
            blocks.add(*offset, bytes);
        }
        start = behind;
    }
    Ok(blocks.end())
}

/// What a digest says of zeros alone.
pub fn digest_of_nothing() -> u128 {
    Blocks::new().end()
}

/// Hashes the blocks of a file that are not zeros, however they come in pieces.
struct Blocks {
    hash: Xxh3,
    number: u64,
    block: Vec<u8>,
}

impl Blocks {
    fn new() -> Blocks {
        Blocks { hash: Xxh3::new(), number: 0, block: Vec::with_capacity(BLOCK_BYTES as usize) }
    }

    fn add(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if offset / BLOCK_BYTES != self.number {
                self.end_block();
                self.number = offset / BLOCK_BYTES;
            }
            let within = (offset % BLOCK_BYTES) as usize;
            let count = bytes.len().min(BLOCK_BYTES as usize - within);
            self.block.resize(self.block.len().max(within), 0);
            self.block.extend_from_slice(&bytes[..count]);
            (offset, bytes) = (offset + count as u64, &bytes[count..]);
        }
    }

    fn end_block(&mut self) {
        let length = self.block.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        if length > 0 {
            self.hash.update(&self.number.to_le_bytes());
            self.hash.update(&self.block[..length]);
            // Of any length: what follows must not read like more of it.
            self.hash.update(&(length as u64).to_le_bytes());
        }
        self.block.clear();
    }

    fn end(mut self) -> u128 {
        self.end_block();
        self.hash.digest128()
    }
}

/// The first aspect of a key.
fn what_of(key: &Key) -> String {
    match key {
        Key::Entry { .. } => "name".to_owned(),
        Key::Object { .. } | Key::Touch { .. } => "object".to_owned(),
        Key::Data { start, .. } => format!("data at {start}"),
    }
}

fn describe_error(key: &Key, error: Errno) -> String {
    match key {
        Key::Entry { .. } if error == Errno::EIO => "something unreadable, or without a record of BrickFS".to_owned(),
        Key::Object { .. } if error == Errno::EIO => "an object whose record is damaged".to_owned(),
        _ => format!("cannot be read: {error}"),
    }
}

fn kind_word(kind: Kind) -> &'static str {
    match kind {
        Kind::File => "file",
        Kind::Directory => "directory",
        Kind::Symlink => "symbolic link",
        _ => "special file",
    }
}

fn describe_alike(Alike { content, is_apart }: &Alike) -> Vec<(String, String)> {
    let aspect = |what: &str, value: String| (what.to_owned(), value);
    match content {
        Content::Entry(EntryState { object, claim, .. }) => {
            let name = match object {
                None => NOTHING.to_owned(),
                Some((gfid, kind)) if *is_apart => format!("a copy of {} {}", kind_word(*kind), Gfid(*gfid)),
                Some((gfid, kind)) => format!("{} {}", kind_word(*kind), Gfid(*gfid)),
            };
            let claim = claim.as_ref().map(|claim| format!("of {} on set {}", Gfid(claim.gfid), claim.home));
            vec![aspect("name", name), aspect("claim", claim.unwrap_or("none".to_owned()))]
        }
        Content::Object(content) => match (&content.object, &content.tx) {
            (Some(object), _) => describe_object(object),
            (None, Some(tx)) if *tx != TxState::default() => {
                vec![aspect("object", "transaction".to_owned()), aspect("parts", format!("{tx:?}"))]
            }
            (None, _) => vec![aspect("object", NOTHING.to_owned())],
        },
        Content::Data(_) | Content::UnknownEntry { .. } | Content::UnknownObject(_) => Vec::new(),
    }
}

fn describe_object(object: &ObjectState) -> Vec<(String, String)> {
    let Ok(meta) = Meta::decode(&object.record) else { return Vec::new() };
    let mut aspects = vec![
        ("object".to_owned(), kind_word(meta.kind).to_owned()),
        ("mode".to_owned(), format!("{:04o}", object.perm)),
        ("owner".to_owned(), format!("{}:{}", object.uid, object.gid)),
        ("size".to_owned(), object.size.to_string()),
        ("target".to_owned(), shown(&object.target)),
        ("place".to_owned(), format!("{:?}", object.place)),
        ("unlinked".to_owned(), object.is_orphan.to_string()),
        ("parked".to_owned(), object.parked.len().to_string()),
        ("changed at".to_owned(), format!("{}.{:09}", meta.ctime.sec, meta.ctime.nsec)),
        ("changed by effect".to_owned(), meta.position.to_string()),
        ("born at".to_owned(), format!("{}.{:09}", meta.btime.sec, meta.btime.nsec)),
        ("subdirectories".to_owned(), format!("{} {:?}", meta.subdirs, meta.spread)),
        ("record".to_owned(), format!("{:?}", (meta.flags, meta.project, meta.home, meta.rdev))),
    ];
    let xattrs = object.xattrs.iter();
    aspects.extend(xattrs.map(|(name, value)| (format!("xattr {}", name.escape_ascii()), shown(value))));
    aspects
}

fn shown(value: &[u8]) -> String {
    match value.len() {
        0..=SHOWN_BYTES => format!("'{}'", value.escape_ascii()),
        length => format!("{length} bytes, {:032x}", xxh3_128(value)),
    }
}
