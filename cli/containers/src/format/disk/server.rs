//! The disk process: a FUSE file system whose root is one file.

use super::backing::Backing;
use super::cache::Cache;
use super::status::Reporter;
use crate::kernel::loop_device::BLOCK_BYTES;
use crate::kernel::process::ignore_termination;
use crate::options::DiskOptions;
use fuser::{Errno, FileAttr, FileHandle, INodeNo, LockOwner, OpenFlags, ReplyEmpty, Request};
use rustix::fs::FallocateFlags;
use std::os::fd::AsFd as _;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

/// How often the cache is flushed and the owner is checked.
const TICK: Duration = Duration::from_secs(2);

struct Drive {
    backing: Backing,
    cache: Cache,
}

impl Drive {
    /// Returns false if a block is damaged and has not been overwritten since.
    fn read(&mut self, offset: u64, data: &mut [u8]) -> anyhow::Result<bool> {
        if !self.backing.read(offset, data)? {
            for (offset, block) in (offset..).step_by(BLOCK_BYTES as usize).zip(data.chunks_mut(BLOCK_BYTES as usize)) {
                if !self.cache.covers(offset) && !self.backing.read(offset, block)? {
                    return Ok(false);
                }
            }
        }
        self.cache.patch(offset, data);
        Ok(true)
    }

    fn tick(&mut self) -> anyhow::Result<()> {
        self.backing.check_owner()?;
        self.flush()?;
        self.backing.refill_ballast();
        Ok(())
    }

    fn flush(&mut self) -> anyhow::Result<()> {
        if self.backing.is_read_only()? {
            // Even a read-only mount replays the journal. Those writes stay in the cache.
            anyhow::ensure!(
                self.cache.fits_in_memory(),
                "the layer needs too many repairs; copy its file, then run e2fsck"
            );
        } else if !self.cache.is_empty() {
            self.backing.store(&self.cache)?;
            self.cache = Cache::default();
        }
        Ok(())
    }

    fn change(&mut self, apply: impl FnOnce(&mut Cache)) -> anyhow::Result<()> {
        apply(&mut self.cache);
        if self.cache.is_full() { self.flush() } else { Ok(()) }
    }
}

#[derive(Clone)]
struct Server {
    drive: Arc<Mutex<Drive>>,
    size: u64,
    reporter: Reporter,
}

/// Serves the FUSE channel on standard input until it is unmounted.
pub fn serve(args: &DiskOptions) {
    let reporter = Reporter::default();
    let run = || -> anyhow::Result<()> {
        ignore_termination()?;
        // Memory reclaim in this process must not wait for the file system above it. This needs CAP_SYS_RESOURCE.
        let _ = rustix::process::configure_io_flusher_behavior(true);
        if args.waits {
            reporter.watch_waits()?;
        }
        let (backing, size) = Backing::open(args, reporter.clone())?;
        let server = Server {
            drive: Arc::new(Mutex::new(Drive { backing, cache: Cache::default() })),
            size,
            reporter: reporter.clone(),
        };
        let ticking = server.clone();
        std::thread::Builder::new().spawn(move || {
            loop {
                std::thread::sleep(TICK);
                ticking.with_drive(Drive::tick);
            }
        })?;
        let channel = std::io::stdin().as_fd().try_clone_to_owned()?;
        let session =
            fuser::Session::from_fd(server.clone(), channel, fuser::SessionACL::All, fuser::Config::default())?;
        match session.spawn()?.join() {
            // The unmount can overtake the last request, which closes the file.
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionAborted => {}
            ended => ended?,
        }
        server.with_drive(Drive::flush);
        Ok(())
    };
    run().unwrap_or_else(|error| reporter.give_up(&format!("{error:#}")));
}

impl Server {
    fn with_drive<T>(&self, work: impl FnOnce(&mut Drive) -> anyhow::Result<T>) -> T {
        let mut drive = self.drive.lock().unwrap_or_else(|_| self.reporter.give_up("the disk process panicked"));
        self.reporter.timed(|| work(&mut drive)).unwrap_or_else(|error| self.reporter.give_up(&format!("{error:#}")))
    }

    fn is_whole_blocks(&self, offset: u64, length: u64) -> bool {
        (offset | length).is_multiple_of(BLOCK_BYTES.into()) && offset.saturating_add(length) <= self.size
    }
}

impl fuser::Filesystem for Server {
    fn init(&mut self, _: &Request, config: &mut fuser::KernelConfig) -> std::io::Result<()> {
        // One thread serves the disk, so parallel direct I/O would gain nothing.
        config.remove_capabilities(fuser::InitFlags::FUSE_ASYNC_DIO);
        Ok(())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: fuser::ReplyAttr) {
        let attr = FileAttr {
            ino,
            size: self.size,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: fuser::FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: BLOCK_BYTES,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(u32::MAX.into()), &attr);
    }

    /// The loop driver takes the granularity of discards from this.
    fn statfs(&self, _: &Request, _: INodeNo, reply: fuser::ReplyStatfs) {
        reply.statfs(0, 0, 0, 0, 0, BLOCK_BYTES, 0, BLOCK_BYTES);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: fuser::ReplyData,
    ) {
        if !self.is_whole_blocks(offset, size.into()) {
            return reply.error(Errno::EINVAL);
        }
        let mut data = vec![0; size as usize];
        if self.with_drive(|drive| drive.read(offset, &mut data)) {
            reply.data(&data);
        } else {
            reply.error(Errno::EIO);
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: fuser::WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: fuser::ReplyWrite,
    ) {
        if !self.is_whole_blocks(offset, data.len() as u64) {
            return reply.error(Errno::EINVAL);
        }
        self.with_drive(|drive| drive.change(|cache| cache.write(offset, data)));
        reply.written(data.len() as u32);
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: fuser::FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let zeroing = FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE;
        if mode.bits().cast_unsigned() & zeroing.bits() == 0 || !self.is_whole_blocks(offset, length) {
            return reply.error(Errno::EINVAL);
        }
        self.with_drive(|drive| drive.change(|cache| cache.punch(offset..offset + length)));
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.with_drive(Drive::flush);
        reply.ok();
    }
}
