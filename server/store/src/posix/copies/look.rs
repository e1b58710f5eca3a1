//! A brick told portion by portion, for a compare (`brickfs_replication::heal::portion`). Names of objects, and the data of files, are read
//! past the store and its lock: what changes meanwhile is looked at again, in the order of effects.

use super::digest::{self, digest_of_nothing, digest_range};
use super::unreadable::rebuild;
use super::walk::{all_data, each_name};
use super::{PosixStore, object, place};
use crate::BrickStore as _;
use crate::checksums::Checksums;
use crate::fs::{self, File};
use crate::limit::Limit;
use crate::posix::dirs::limbo_gfid;
use crate::posix::parts;
use crate::posix::ranges::Disk;
use crate::posix::{dir_handle_path, errno, handle_path, open_beneath, open_dir};
use crate::unreadable::is_damage;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::name::RESERVED_ROOT_NAME;
use brickfs_records::meta::{META_LEN_MAX, META_XATTR, Meta};
use brickfs_replication::catch_up::PIECE_BYTES;
use brickfs_replication::heal::estimate::FileSize;
use brickfs_replication::heal::portion::{Digests, Inside, SPAN_PIECES};
use brickfs_replication::key::Key;
use rustix::fs::{AtFlags, OFlags, SeekFrom};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Files up to this are told with their objects, larger ones piece by piece.
const SMALL_FILE_BYTES: u64 = 1 << 20;
/// Pieces that are read for one answer: 16 MiB.
const PIECES_MAX: Limit<usize> = Limit { real: 64, small: 4 };
/// Spans whose checksums are read for one answer. They cover 1 GiB.
const SPANS_MAX: Limit<usize> = Limit { real: 256, small: 2 };
/// On a slow disk, either answer ends after this time.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// What reads a brick beside its store.
pub struct Looker {
    handles: File,
    orphans: File,
    claims: File,
    disk: Disk,
}

/// What reads this brick beside the store.
pub fn looker(store: &PosixStore) -> Result<Looker, Errno> {
    let dup = |fd: &File| fd.try_clone().map_err(Errno::from);
    Ok(Looker {
        handles: dup(&store.handles)?,
        orphans: dup(&store.orphans)?,
        claims: dup(store.claims.dir())?,
        disk: store.disk,
    })
}

/// Digest of an object, what it is, and its directory.
#[allow(clippy::type_complexity)] // three parts of one answer, taken apart at once
pub fn outline(store: &mut PosixStore, gfid: &Gfid) -> (u128, Option<Kind>, Option<Arc<File>>) {
    let digest = digest::digest(store, &brickfs_replication::key::Key::Object { gfid: *gfid });
    let kind = object::record_here(store, gfid).ok().flatten().map(|(meta, _)| meta.kind);
    let dir =
        if matches!(kind, Some(Kind::Directory) | None) { place::any_dir(store, gfid).ok().flatten() } else { None };
    // What is damaged is equal to nothing.
    (digest.unwrap_or_else(|_| fs::random(&store.root)), kind, dir)
}

/// Where a name is, seen from the root of the volume.
pub fn path_in_volume(store: &mut PosixStore, parent: &Gfid, name: &[u8]) -> String {
    let shown = store.shown_path(parent, name);
    let path = shown.strip_prefix(&store.path.display().to_string()).map(str::to_owned);
    path.unwrap_or(shown)
}

/// The same of a directory; `None` for the root of what is none, or lies in the limbo.
pub fn path_of_dir(store: &mut PosixStore, gfid: &Gfid) -> Option<String> {
    if *gfid == Gfid::ROOT {
        return Some("/".to_owned());
    }
    let (parent, name) = store.dir_place(gfid).ok()??;
    (parent != limbo_gfid()).then(|| path_in_volume(store, &parent, &name))
}

/// Where the names of a directory are, if this is one.
pub fn dir_to_list(store: &mut PosixStore, gfid: &Gfid) -> Result<Option<Arc<File>>, Errno> {
    place::any_dir(store, gfid)
}

/// The size of a file; 0 of what is none.
pub fn size_of(store: &PosixStore, gfid: &Gfid) -> FileSize {
    let stat = fs::statat(&store.handles, handle_path(gfid), AtFlags::SYMLINK_NOFOLLOW);
    stat.map_or(FileSize::default(), |stat| FileSize {
        size: stat.st_size as u64,
        allocated: stat.st_blocks as u64 * 512,
    })
}

/// What cannot be read counts, so that a comparison meets the error.
fn may_exist(dir: &File, path: &[u8]) -> bool {
    !matches!(fs::statat(dir, path, AtFlags::SYMLINK_NOFOLLOW).map_err(errno), Err(Errno::ENOENT))
}

impl Looker {
    /// The keys of what is here of an id: the object, its names or its data.
    pub fn keys(&self, gfid: &Gfid, dir: Option<&File>) -> Result<Vec<Key>, Errno> {
        let mut keys = vec![Key::Object { gfid: *gfid }];
        let has_file = may_exist(&self.handles, handle_path(gfid).as_bytes())
            || may_exist(&self.orphans, gfid.hex().as_bytes())
            || may_exist(&self.handles, parts::part_path(gfid).as_bytes());
        if dir.is_none() && has_file {
            keys.push(all_data(*gfid));
        }
        let (names, _) = self.names(gfid, dir, usize::MAX, |_| true)?;
        keys.extend(names.into_iter().map(|name| Key::Entry { parent: *gfid, name }));
        Ok(keys)
    }

    fn open(&self, gfid: &Gfid) -> Result<Option<File>, Errno> {
        let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK;
        let opened = match open_beneath(&self.handles, handle_path(gfid), flags) {
            Err(Errno::ENOENT) => open_beneath(&self.orphans, gfid.hex(), flags),
            other => other,
        };
        let opened = match opened {
            Err(Errno::ENOENT) => open_beneath(&self.handles, parts::part_path(gfid), flags),
            other => other,
        };
        let is_stuck = || {
            [(&self.handles, handle_path(gfid)), (&self.orphans, gfid.hex()), (&self.handles, parts::part_path(gfid))]
                .iter()
                .any(|(dir, path)| rebuild::is_stuck(dir, path.as_bytes()))
        };
        match opened {
            Ok(file) => Ok(Some(file)),
            Err(Errno::ENOENT) => Ok(None),
            // Its object counts as damaged, so the comparison looks at it and goes on.
            Err(error) if is_damage(error) && is_stuck() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// A range with a bad sector equals no other, so that the comparison looks at it and goes on.
    fn digest_or_noise(&self, file: &File, range: (u64, u64)) -> Result<u128, Errno> {
        match digest_range(self.disk, file, range) {
            Err(Errno::EIO) => Ok(fs::random(file)),
            digest => digest,
        }
    }

    /// The data of a small file.
    pub fn data_of(&self, gfid: &Gfid) -> Result<(Inside, u64), Errno> {
        let Some(file) = self.open(gfid)? else { return Ok((Inside::Nothing, 0)) };
        let size = fs::fstat(&file).map_err(errno)?.st_size as u64;
        if size > SMALL_FILE_BYTES {
            return Ok((Inside::ManyData, 0));
        }
        self.digest_or_noise(&file, (0, SMALL_FILE_BYTES)).map(|digest| (Inside::Data(digest), size))
    }

    /// See `Scanner::pieces`.
    pub fn pieces(&self, gfid: &Gfid, pieces: Range<u64>) -> Result<(Digests<u64>, u64), Errno> {
        self.digests(gfid, pieces, (PIECE_BYTES, PIECES_MAX.get()), |file, it| {
            self.digest_or_noise(file, (it.start, it.end))
        })
    }

    /// See `Scanner::spans`.
    pub fn spans(&self, gfid: &Gfid, from: u64, checksums: &Checksums) -> Result<(Digests<u64>, u64), Errno> {
        self.digests(gfid, from..u64::MAX, (SPAN_PIECES * PIECE_BYTES, SPANS_MAX.get()), |file, range| {
            Ok(checksums.digest_of_range(gfid, range).unwrap_or_else(|| fs::random(file)))
        })
    }

    /// Digests up to `max` of the `units` of a file, skipping holes. Units of zeros count, but are not listed.
    fn digests(
        &self,
        gfid: &Gfid,
        units: Range<u64>,
        (unit_bytes, max): (u64, usize),
        digest: impl Fn(&File, Range<u64>) -> Result<u128, Errno>,
    ) -> Result<(Digests<u64>, u64), Errno> {
        let (mut told, mut bytes, mut unit) = (Digests { of: Vec::new(), until: None }, 0, units.start);
        let Some(file) = self.open(gfid)? else { return Ok((told, 0)) };
        let size = fs::fstat(&file).map_err(errno)?.st_size as u64;
        let begun = Instant::now();
        for count in 0.. {
            unit = match self.disk.seek(&file, SeekFrom::Data(unit.saturating_mul(unit_bytes).min(size))) {
                Ok(at) if at < size && at / unit_bytes < units.end => at / unit_bytes,
                Ok(_) | Err(Errno::ENXIO) => break,
                Err(error) => return Err(error),
            };
            if count == max || count > 0 && begun.elapsed() > ANSWER_TIME {
                told.until = Some(unit);
                break;
            }
            let start = unit * unit_bytes;
            let digest = digest(&file, start..start + unit_bytes)?;
            told.of.extend((digest != digest_of_nothing()).then_some((unit, digest)));
            (unit, bytes) = (unit + 1, bytes + unit_bytes.min(size - start));
        }
        Ok((told, bytes))
    }

    /// The names in a directory, physical ones and claims, that are `wanted`, at most so many, and how many there are.
    pub fn names(
        &self,
        gfid: &Gfid,
        dir: Option<&File>,
        max: usize,
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<(BTreeSet<Vec<u8>>, u64), Errno> {
        let (mut names, mut count) = (BTreeSet::new(), 0);
        let mut take = |name: &[u8]| {
            if wanted(name) && !(*gfid == Gfid::ROOT && name == RESERVED_ROOT_NAME) {
                count += 1;
                if names.len() < max {
                    names.insert(name.to_vec());
                }
            }
            Ok(())
        };
        if let Some(dir) = dir {
            each_name(dir, &mut take)?;
        }
        match open_dir(&self.claims, gfid.hex().as_bytes()) {
            Ok(claims) => each_name(&claims, &mut take)?,
            Err(Errno::ENOENT) => {}
            Err(error) => return Err(error),
        }
        Ok((names, count))
    }

    /// See `Scanner::probe_name`.
    pub fn probe_name(&self, parent: &Gfid, dir: Option<&File>, name: &[u8]) -> bool {
        let mut record = [0; META_LEN_MAX];
        let length = dir.map(|dir| fs::getxattrat(dir, name, META_XATTR, &mut record).map_err(errno));
        match length.and_then(|length| Meta::decode(record.get(..length.ok()?)?).ok()) {
            Some(meta) if meta.kind == Kind::Directory => {
                drop(fs::readlinkat(&self.handles, dir_handle_path(&meta.gfid)))
            }
            Some(meta) => _ = self.named_inode(&meta.gfid),
            None => {}
        }
        let claim = [parent.hex().as_bytes(), b"/", name].concat();
        let has_claim = may_exist(&self.claims, &claim);
        has_claim || length.is_some_and(|length| length != Err(Errno::ENOENT))
    }

    /// See `Scanner::named_inode`.
    pub fn named_inode(&self, gfid: &Gfid) -> Option<u64> {
        let stat = fs::statat(&self.handles, handle_path(gfid), AtFlags::SYMLINK_NOFOLLOW).ok()?;
        (stat.st_nlink > 1).then_some(stat.st_ino)
    }
}
