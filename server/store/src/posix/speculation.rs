//! Keeps the blocks that XFS allocates ahead of writes from taking the users' space.
//!
//! | XFS allocates | Countermeasure |
//! |---|---|
//! | 128 KiB around a shared block that is overwritten | The file's `cowextsize` becomes one block. |
//! | whole extents of an inherited `extsize` | The hint is removed while the file is empty. XFS refuses that later. |
//! | beyond the end of a growing file | These blocks keep files contiguous, so they are reclaimed only as space runs out, and before a hole would enclose them for good. |
//!
//! A failure here only costs space, so it is ignored. The edit that follows meets any fault of the disk.

#![allow(unsafe_code)] // rustix has no wrappers for FS_IOC_FSSETXATTR and XFS_IOC_FREE_EOFBLOCKS

use super::extents::{FsXattr, extents, fs_xattr, may_have_reserved};
use crate::feed::Edit;
use crate::fs::{self, File};
use rustix::fs::FallocateFlags;
use rustix::io::Errno as Sys;
use rustix::ioctl::{Opcode, Setter, Updater, ioctl, opcode};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, mpsc};
use std::time::{Duration, Instant};

const FS_IOC_FSSETXATTR: Opcode = opcode::write::<FsXattr>(b'X', 32);
const FS_XFLAG_EXTSIZE: u32 = 0x800;
const FS_XFLAG_COWEXTSIZE: u32 = 0x1_0000;
/// `struct xfs_fs_eofblocks`, which starts with its version and its flags.
type EofBlocks = [u32; 32];
const XFS_IOC_FREE_EOFBLOCKS: Opcode = opcode::read::<EofBlocks>(b'X', 58);
const XFS_EOFBLOCKS_VERSION: u32 = 1;
/// Without it, XFS skips files that have dirty pages.
const XFS_EOF_FLAGS_SYNC: u32 = 1;

/// The pause between two reclaims that are not urgent.
const RECLAIM_EVERY: Duration = Duration::from_secs(5);
/// That pause doubles up to this while the brick stays full.
const RECLAIM_PAUSE_MAX: Duration = Duration::from_secs(300);
/// How long requests wait for urgent ones in each second. XFS also finishes all pending deletions, which can take minutes.
const RECLAIM_PATIENCE: Duration = Duration::from_millis(250);

/// The countermeasures for one brick.
pub(super) struct Speculation {
    root: Arc<File>,
    block_bytes: u64,
    /// False once XFS has refused a `cowextsize`, because it has no reflinks.
    shares_blocks: AtomicBool,
    last_reclaim: Mutex<Reclaim>,
}

struct Reclaim {
    began: Instant,
    /// The most spare bytes that were seen since it ended.
    peak_bytes: u64,
    /// The time until the next one, unless that is urgent.
    pause: Duration,
    /// When the present second began, and how long requests have waited in it.
    waited: (Instant, Duration),
    /// Disconnects when it ends.
    end: mpsc::Receiver<()>,
}

impl Speculation {
    /// `None` unless the brick is on XFS.
    pub fn of(root: &Arc<File>) -> Option<Arc<Speculation>> {
        let found =
            fs::fstatfs(root).ok().filter(|it| it.f_type == libc::XFS_SUPER_MAGIC && root.as_linux().is_ok())?;
        Some(Arc::new(Speculation {
            root: root.clone(),
            block_bytes: found.f_bsize as u64,
            shares_blocks: AtomicBool::new(true),
            last_reclaim: Mutex::new(Reclaim {
                began: Instant::now(),
                peak_bytes: 0,
                pause: RECLAIM_EVERY,
                waited: (Instant::now(), Duration::ZERO),
                end: mpsc::channel().1,
            }),
        }))
    }

    /// Call it before every edit. It can change the file's times, as the edit does.
    pub fn prepare(&self, file: &File, edit: Edit<'_>) {
        let Ok(stat) = fs::fstat(file) else { return };
        let size = stat.st_size as u64;
        let end = size.next_multiple_of(self.block_bytes);
        if size == 0 || edit.changed(size).start < end {
            self.set_hints(file, size == 0);
        }
        let enclosed = match edit {
            Edit::Write(offset, _) => end..offset - offset % self.block_bytes,
            Edit::Resize(new) => end..new.next_multiple_of(self.block_bytes),
            // After the first reservation, XFS keeps all blocks beyond the end.
            Edit::Allocate(allocation, ..) if allocation.takes_space() => end..i64::MAX as u64,
            Edit::Allocate(..) => return,
        };
        if !enclosed.is_empty() && stat.st_blocks > 0 && may_have_reserved(file) == Ok(false) {
            punch_blocks(file, enclosed);
        }
    }

    fn set_hints(&self, file: &File, is_empty: bool) {
        let Ok(mut hints) = fs_xattr(file) else { return };
        if is_empty && hints.extsize != 0 {
            (hints.flags, hints.extsize) = (hints.flags & !FS_XFLAG_EXTSIZE, 0);
            set_fs_xattr(file, hints).ok();
        } else if !is_empty
            && u64::from(hints.cowextsize) != self.block_bytes
            && self.shares_blocks.load(Ordering::Relaxed)
        {
            (hints.flags, hints.cowextsize) = (hints.flags | FS_XFLAG_COWEXTSIZE, self.block_bytes as u32);
            self.shares_blocks.store(set_fs_xattr(file, hints) != Err(Sys::INVAL), Ordering::Relaxed);
        }
    }

    /// See `BrickCondition::reclaim_space`. A reclaim is due when 1% of the spare bytes has gone since the last one, and
    /// urgent when half has. So it is rare while there is room, and comes before the first refusal.
    pub fn reclaim(&self, spare_bytes: u64) -> bool {
        let mut last = self.last_reclaim.lock().unwrap_or_else(PoisonError::into_inner);
        if last.end.try_recv() == Err(mpsc::TryRecvError::Empty) {
            return false;
        }
        last.peak_bytes = last.peak_bytes.max(spare_bytes);
        if spare_bytes > 0 {
            last.pause = RECLAIM_EVERY;
        }
        let is_urgent = spare_bytes < last.peak_bytes / 2;
        let is_due = last.peak_bytes - spare_bytes >= last.peak_bytes / 100 && last.began.elapsed() >= last.pause;
        if !is_urgent && !is_due {
            return false;
        }
        let (root, (running, end)) = (self.root.clone(), mpsc::channel());
        let (began, pause) = (Instant::now(), RECLAIM_PAUSE_MAX.min(last.pause * 2));
        let waited = if last.waited.0.elapsed().as_secs() == 0 { last.waited } else { (began, Duration::ZERO) };
        *last = Reclaim { began, peak_bytes: spare_bytes, pause, waited, end };
        let work = move || {
            free_speculative_blocks(&root).ok();
            drop(running);
        };
        std::thread::Builder::new().name("brick-reclaim".to_owned()).spawn(work).ok();
        let patience = RECLAIM_PATIENCE.saturating_sub(waited.1);
        let has_ended = is_urgent && last.end.recv_timeout(patience) == Err(mpsc::RecvTimeoutError::Disconnected);
        last.waited.1 += began.elapsed();
        has_ended
    }
}

fn punch_blocks(file: &File, range: Range<u64>) {
    if let Ok(Some(found)) = extents(file, range.clone())
        && let Some(last) = found.last()
    {
        let length = (last.offset + last.length).min(range.end).saturating_sub(range.start);
        fs::fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, range.start, length).ok();
    }
}

fn set_fs_xattr(file: &File, value: FsXattr) -> Result<(), Sys> {
    // SAFETY: the call reads one `struct fsxattr`.
    unsafe { ioctl(file.as_linux()?, Setter::<FS_IOC_FSSETXATTR, FsXattr>::new(value)) }
}

/// Covers the whole file system, and leaves what fallocate(2) has reserved.
fn free_speculative_blocks(root: &File) -> Result<(), Sys> {
    let mut request: EofBlocks = [0; 32];
    request[..2].copy_from_slice(&[XFS_EOFBLOCKS_VERSION, XFS_EOF_FLAGS_SYNC]);
    // SAFETY: the call reads one `struct xfs_fs_eofblocks`.
    unsafe { ioctl(root.as_linux()?, Updater::<XFS_IOC_FREE_EOFBLOCKS, EofBlocks>::new(&mut request)) }
}
