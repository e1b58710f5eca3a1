//! The brick as decisions see it: what a name, an object or a directory is now, and the ways to change it.

use super::apply::{self, DEFAULT_ACL};
use super::attributes::compute_attr;
use super::copies::unreadable::{gaps, register, target};
use super::copies::{self, handover};
use super::dirs::{limbo_gfid, read_meta_of_dir};
use super::freeing::unlink_last;
use super::tx_records::TxRecords;
use super::{PosixStore, ReadError, dir_handle_path, errno, handle_path, proc_path, read_meta, records, redo, tracked};
use crate::aside::Room;
use crate::files::FileStore as _;
use crate::fs::{self, Stat};
use crate::posix::parts;
use crate::unreadable::UnreadableStore as _;
use crate::{BrickStore, InodeSearch, Metadata, Overwriting, PendingPart, Space, WritableFile, WritableStore};
use brickfs_common::attr::{Attr, Kind, Timestamp};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{Gfid, TxId};
use brickfs_records::effect::{Claim, Commitment, Effect, Stamp, Step};
use brickfs_records::handover::{Image, PieceReader};
use brickfs_records::meta::{HAS_DEFAULT_ACL, META_XATTR, Meta};
use brickfs_replication::absence::Doubt;
use brickfs_replication::key::Key;
use rustix::fs::{Mode, OFlags};
use std::sync::Arc;

/// Lines about damage that are kept for `volume status`.
pub(super) const DAMAGE_LINES_MAX: usize = 100;
/// Directories that are shown above a name in a message.
const SHOWN_DEPTH_MAX: usize = 64;

impl WritableStore for PosixStore {
    fn open_writable(&mut self, gfid: &Gfid) -> Result<Arc<dyn WritableFile>, Errno> {
        self.expect_changes([*gfid]);
        Ok(Arc::new(tracked::open(self, gfid)?))
    }

    fn turn_log(&mut self, kept: &[Effect]) -> Result<(), Errno> {
        let turned = self.log.turn(kept);
        if self.log.has_failed() { self.syncing.record(turned) } else { turned }
    }

    fn append(&mut self, effect: &Effect) -> Result<(), Errno> {
        self.log.append(effect)
    }

    fn apply(&mut self, step: &Step, at: &Stamp) -> Result<(), Errno> {
        self.expect_step(step);
        match self.apply_step(step, at) {
            // Steps are idempotent.
            Err(Errno::ENOSPC) if self.ballast.makes_room_for(step) => self.apply_step(step, at),
            applied => applied,
        }
    }

    fn redo(&mut self, effect: &Effect) -> Result<bool, Errno> {
        effect.steps.iter().for_each(|step| self.expect_step(step));
        redo::redo_effect(self, effect)
    }

    fn undo_make(&mut self, gfid: &Gfid, kind: Kind) {
        self.expect_changes([*gfid]);
        self.undo_make_object(gfid, kind);
    }

    fn heal_file_handle(&mut self, gfid: &Gfid, parent: &Gfid, name: &[u8]) -> Result<(), Errno> {
        self.doubt_usage();
        let dir = self.dir(parent)?;
        self.make_bucket(gfid)?;
        self.aside.release(gfid, &dir, name).map_err(errno)?;
        let link = || fs::linkat(&dir, name, &self.handles, handle_path(gfid));
        apply::unless(self.checksums.relink(gfid, link), rustix::io::Errno::EXIST)
    }

    fn drop_dir_handle(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        self.expect_changes([*gfid]);
        self.forget_dir(gfid)
    }

    fn drop_unfinished(&mut self, gfid: &Gfid) -> Result<bool, Errno> {
        self.drop_unfinished_file(gfid)
    }

    fn delete_orphan(&mut self, gfid: &Gfid) -> Result<(), Errno> {
        if !self.is_orphan(gfid) {
            return Ok(());
        }
        self.expect_changes([*gfid]);
        self.files.pop(gfid);
        self.metas.pop(gfid);
        let (dir, path) = parts::orphan_place(self, gfid);
        self.checksums.delete(gfid, || apply::unless(unlink_last(dir, &path), rustix::io::Errno::NOENT))?;
        self.orphaned.remove(gfid);
        self.striped_orphans.remove(gfid);
        Ok(())
    }

    fn copy_range(&mut self, source: (&Gfid, u64), target: (&Gfid, u64), length: u64) -> Result<u64, Errno> {
        self.expect_changes([*target.0]);
        let from = tracked::open(self, source.0)?;
        tracked::open(self, target.0)?.copy_from((&from, source.1), target.1, length)
    }

    fn repair_data(&mut self, gfid: &Gfid, range: std::ops::Range<u64>, data: &[u8]) -> Result<u64, Errno> {
        self.expect_repair(gfid);
        // Other images can repair the damage in an image, but they need not have the version that a piece in doubt expects.
        self.repairs += u64::from(!self.checksums.covers(gfid, range.clone()));
        copies::repair_data(self, gfid, range, data)
    }

    fn take_over(&mut self, key: &Key, content: &[u8]) -> Result<(), Errno> {
        self.expect_heal(key, content);
        target::past_damage(self, (key, content), |store| copies::take_over(store, key, content))
    }

    fn set_aside(&mut self, gfid: &Gfid, doubt: Doubt, room: Room) -> Result<(), Errno> {
        self.expect_heal(&Key::Object { gfid: *gfid }, &[]);
        copies::keeping::keep(self, gfid, doubt, room)
    }

    fn take_out(&mut self, keys: &[Key]) -> Result<(), Errno> {
        keys.chunks(1).try_for_each(|key| {
            self.expect_heal(&key[0], &[]);
            target::past_damage(self, (&key[0], &[]), |store| copies::take_out(store, key))
        })
    }
}

impl BrickStore for PosixStore {
    fn device(&self) -> u64 {
        self.device
    }

    fn check_disk(&self) -> Result<(), Errno> {
        let try_it = || -> Result<(), rustix::io::Errno> {
            let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
            let file = fs::openat(&self.tmp, c".", flags, Mode::RUSR | Mode::WUSR)?;
            fs::pwrite(&file, &[0], 0)?;
            fs::fsync(&file)
        };
        match try_it().map_err(errno) {
            Err(error) if error.is_of_disk() => Err(error),
            // Full, say: that is no fault.
            Ok(()) | Err(_) => self.syncing.record(Ok(())),
        }
    }

    fn space(&self) -> Result<Space, Errno> {
        let delayed = self.cow.as_ref().map_or(0, |cow| cow.delayed_bytes());
        let s = fs::fstatvfs(&self.root).map_err(errno)?;
        let bytes = |blocks: u64| blocks.saturating_mul(s.f_frsize);
        Ok(Space {
            total_bytes: bytes(s.f_blocks),
            free_bytes: bytes(s.f_bfree).saturating_sub(delayed),
            available_bytes: bytes(s.f_bavail).saturating_sub(delayed),
            total_inodes: s.f_files,
            free_inodes: s.f_ffree,
        })
    }

    fn flusher(&self) -> Box<dyn FnOnce() -> Result<(), Errno> + Send> {
        super::syncing::flusher(self)
    }

    fn prefetcher(&mut self, wanted: Metadata<'_>) -> Option<Box<dyn FnOnce() + Send>> {
        super::prefetch::prefetcher(self, wanted)
    }

    fn listing_prefetcher(&mut self, gfid: &Gfid) -> Option<Box<dyn FnOnce() + Send>> {
        super::prefetch::listing_prefetcher(self, gfid)
    }

    fn overwriting(&mut self, gfid: &Gfid, offset: u64, barrier: Timestamp) -> Overwriting {
        // Who asks meets the same error.
        let Ok(file) = self.file(gfid) else { return Overwriting::Nothing };
        let Ok((size, born)) = fs::size_and_birth(&file) else { return Overwriting::Old };
        let is_young = born.is_some_and(|born| born > barrier.sec);
        match size <= offset {
            true => Overwriting::Nothing,
            false if is_young => Overwriting::Young,
            false => Overwriting::Old,
        }
    }

    fn log_flusher(&self) -> Box<dyn FnOnce() -> Result<(), Errno> + Send> {
        let file = self.log.file();
        Box::new(self.syncing.on_log(move || Ok(file?.sync_data()?)))
    }

    fn log_head_flusher(&mut self) -> Option<Box<dyn FnOnce() + Send>> {
        let flush = self.syncing.on_log(self.log.head_flusher().ok()?);
        // The next sync returns the error.
        Some(Box::new(move || flush().unwrap_or_default()))
    }

    fn log_is_full(&self) -> bool {
        self.log.is_full()
    }

    fn log_records(&self) -> Vec<Effect> {
        self.log.records()
    }

    fn choose_gfid(&mut self) -> Gfid {
        self.gfids.next(fs::random(&self.root))
    }

    fn entry(&mut self, parent: &Gfid, name: &[u8]) -> Result<Option<Meta>, Errno> {
        let Some(dir) = self.dir_if_here(parent)? else { return Ok(None) };
        let found = read_meta(|bytes| fs::getxattrat(&dir, name, META_XATTR, bytes));
        register::note_lookup(self, (parent, name), &found);
        let meta = match found {
            Ok(meta) => meta,
            Err(ReadError::Errno(error)) => return Err(error),
            Err(ReadError::Damaged(problem)) => {
                let path = self.shown_path(parent, name);
                self.report_damage(format!("{path} in directory {parent}: {problem}"));
                return Err(Errno::EIO);
            }
        };
        if let Some(meta) = &meta {
            if let Err(error) = self.heal_dir_handle(meta, parent, name) {
                return register::note_object(self, &meta.gfid, Err(error));
            }
            self.metas.put(meta.gfid, meta.clone());
        }
        self.seen.put(parent, name, meta.as_ref().map(|meta| meta.gfid));
        Ok(meta)
    }

    fn bears(&mut self, gfid: &Gfid, parent: &Gfid, name: &[u8]) -> Result<bool, Errno> {
        match self.seen.get(parent, name) {
            Some(found) => Ok(found == Some(*gfid)),
            None => Ok(self.entry(parent, name)?.is_some_and(|meta| meta.gfid == *gfid)),
        }
    }

    fn meta(&mut self, gfid: &Gfid) -> Result<Meta, Errno> {
        if let Some(meta) = self.metas.get(gfid) {
            return Ok(meta.clone());
        }
        let read = read_record(self, gfid);
        let meta = register::note_object(self, gfid, read)?;
        self.metas.put(*gfid, meta.clone());
        Ok(meta)
    }

    fn find_inode(&mut self, ino: u64) -> Result<InodeSearch, Errno> {
        self.inode_index.find(&self.handles, ino)
    }

    fn attr(&mut self, gfid: &Gfid) -> Result<Attr, Errno> {
        let meta = self.meta(gfid)?;
        let stat = self.stat_raw(gfid, &meta);
        let mut stat = register::note_object(self, gfid, stat)?;
        if meta.kind == Kind::File {
            // This comes first, because a file without blocks would have its whole ledger read.
            super::row_maps::count_blocks(self, &meta, &mut stat);
            tracked::correct_stat(&self.checksums, gfid, &mut stat);
        }
        if meta.is_stand_in() {
            // Programs do not read a file without a size or blocks, and would take it for empty.
            (stat.st_size, stat.st_blocks) = (stat.st_size.max(1), stat.st_blocks.max(1));
        }
        let change = if meta.kind == Kind::Directory { self.changes.of(gfid) } else { 0 };
        Ok(compute_attr(&meta, &stat, names_of(self, gfid, &stat), change))
    }

    fn claim(&self, parent: &Gfid, name: &[u8]) -> Result<Option<Claim>, Errno> {
        self.claims.get(parent, name)
    }

    fn has_claims(&self, dir: &Gfid) -> Result<bool, Errno> {
        self.claims.has_any(dir)
    }

    fn has_dir(&mut self, gfid: &Gfid) -> Result<bool, Errno> {
        Ok(self.dir_if_here(gfid)?.is_some())
    }

    fn dir_place(&self, gfid: &Gfid) -> Result<Option<(Gfid, Vec<u8>)>, Errno> {
        let target = match fs::readlinkat(&self.handles, dir_handle_path(gfid)) {
            Ok(target) => target,
            Err(rustix::io::Errno::NOENT | rustix::io::Errno::INVAL) => return Ok(None),
            Err(error) => return self.unreadable.place_of_dir(gfid).map(Some).ok_or(errno(error)),
        };
        Ok(records::read_dir_handle(&target))
    }

    fn link_count(&mut self, gfid: &Gfid) -> Result<u32, Errno> {
        let meta = self.meta(gfid)?;
        let stat = self.stat_raw(gfid, &meta)?;
        Ok(names_of(self, gfid, &stat))
    }

    fn default_acl(&mut self, gfid: &Gfid) -> Result<Option<Vec<u8>>, Errno> {
        if self.meta(gfid)?.flags & HAS_DEFAULT_ACL == 0 {
            return Ok(None);
        }
        self.xattr(gfid, DEFAULT_ACL.as_bytes()).map(Some)
    }

    fn names(&mut self, gfid: &Gfid) -> Result<Vec<Vec<u8>>, Errno> {
        self.dir_names(gfid, OFlags::empty(), usize::MAX)
    }

    fn first_names(&mut self, gfid: &Gfid, count: usize) -> Result<Vec<Vec<u8>>, Errno> {
        self.dir_names(gfid, OFlags::empty(), count)
    }

    fn large_dir_reader(&mut self, gfid: &Gfid) -> Result<Option<super::NameReader>, Errno> {
        self.reader_if_large(gfid)
    }

    fn scan_names(&mut self, gfid: &Gfid) -> Result<Vec<Vec<u8>>, Errno> {
        self.dir_names(gfid, OFlags::NOATIME, usize::MAX)
    }

    fn image(&mut self, gfid: &Gfid) -> Result<Image, Errno> {
        self.refuse_stand_in(gfid)?;
        handover::read_image(self, gfid)
    }

    fn reader(&mut self, gfid: &Gfid) -> Result<PieceReader, Errno> {
        self.refuse_stand_in(gfid)?;
        handover::piece_reader(self, gfid)
    }

    fn claimed_names(&self, dir: &Gfid) -> Result<Vec<Vec<u8>>, Errno> {
        self.claims.names(dir)
    }

    fn pending_parts(&mut self) -> Result<Vec<PendingPart>, Errno> {
        gaps::load_records(self, TxRecords::pending_parts)
    }

    fn commits(&mut self) -> Result<Vec<(TxId, Commitment, bool)>, Errno> {
        gaps::load_records(self, TxRecords::commits)
    }

    fn claim_parents(&self) -> Result<Vec<Gfid>, Errno> {
        self.claims.parents()
    }

    fn orphans(&self) -> Result<Vec<Gfid>, Errno> {
        gaps::list(self, &self.orphans).map(|(orphans, _)| orphans)
    }

    fn is_orphan(&self, gfid: &Gfid) -> bool {
        self.orphaned.contains(gfid) || parts::is_filed(self, gfid)
    }

    fn note_striped_orphan(&mut self, gfid: Gfid) {
        self.striped_orphans.insert(gfid);
    }

    fn shown_path(&mut self, parent: &Gfid, name: &[u8]) -> String {
        let mut parts = vec![name.escape_ascii().to_string()];
        let mut at = *parent;
        while at != Gfid::ROOT && parts.len() < SHOWN_DEPTH_MAX {
            match self.dir_place(&at) {
                Ok(Some((above, name))) if above != limbo_gfid() => {
                    parts.push(name.escape_ascii().to_string());
                    at = above;
                }
                _ => {
                    parts.push(format!("({at})"));
                    break;
                }
            }
        }
        parts.push(self.path.display().to_string());
        parts.reverse();
        parts.join("/")
    }

    fn report_damage(&mut self, line: String) {
        if self.is_redoing {
            tracing::debug!(brick = %self.path.display(), "listing truncated: {line}");
            return;
        }
        self.damage_count += 1;
        if self.damage.len() < DAMAGE_LINES_MAX && !self.damage.contains(&line) {
            tracing::error!(brick = %self.path.display(), "{line}");
            #[cfg(any(test, feature = "simulated"))]
            crate::sim::disk::note_damage(&self.root, self.set, &line);
            self.damage.push(line);
        }
    }
}

/// An object's record from the disk.
fn read_record(store: &mut PosixStore, gfid: &Gfid) -> Result<Meta, Errno> {
    let path = proc_path(&store.handles, handle_path(gfid).as_bytes());
    let file = if *gfid == Gfid::ROOT { None } else { store.read_meta_of(gfid, &path)? };
    match file {
        Some(meta) => Ok(meta),
        None => match store.dir(gfid) {
            Ok(dir) => read_meta_of_dir(&dir),
            Err(Errno::ENOENT) => {
                let path = parts::orphan_path(store, gfid);
                store.read_meta_of(gfid, &path)?.ok_or(Errno::ESTALE)
            }
            Err(error) => Err(error),
        },
    }
}

/// Links of a file that are names: neither its handle nor what is parked.
fn names_of(store: &PosixStore, gfid: &Gfid, stat: &Stat) -> u32 {
    let ours = 1 + store.parked_links.get(gfid).copied().unwrap_or(0);
    (stat.st_nlink as u32).saturating_sub(ours)
}
