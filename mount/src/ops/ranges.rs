//! Operations on ranges of a file whose bytes do not pass through the mount.

use crate::changes::Operation;
use crate::fs::Fs;
use crate::kernel::End;
use brickfs_client::volume::Caller;
use brickfs_client::write_behind::Range;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop};
use std::sync::Arc;

/// ENOSYS from a brick's file system would switch the operation off for the whole mount.
fn for_kernel(errno: Errno) -> Errno {
    if errno == Errno::ENOSYS { Errno::EOPNOTSUPP } else { errno }
}

impl Fs {
    /// Allocates, frees or zeroes a range. A brick does only as much at once as delays nobody else.
    pub async fn fallocate(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, u64),
        (mut offset, mut length): (u64, u64),
        mode: i32,
    ) -> Result<(), Errno> {
        self.barrier(caller, Operation::Resize(ino)).await?;
        loop {
            // Its locks may have been lost since the last step.
            let file = self.with(|state| state.usable_file(handle))?;
            let fop = Fop::Fallocate { object: file.object, mode, offset, length };
            match self.change(caller, (ino, Some(handle)), fop).await?.reply.result.map_err(for_kernel)? {
                Answer::Written { count, .. } if (1..length).contains(&count.into()) => {
                    (offset, length) = (offset + u64::from(count), length - u64::from(count));
                }
                _ if file.sync => return self.fsync(caller, (ino, handle), true).await,
                _ => return Ok(()),
            }
        }
    }

    /// Copies between two files of one set, and returns the number of bytes. After EOPNOTSUPP the kernel reads and writes them.
    pub async fn copy_range(self: &Arc<Self>, caller: Caller, from: End, to: End, length: u64) -> Result<u32, Errno> {
        let files = || {
            let (source, target) = self.with(|state| (state.usable_file(from.handle), state.usable_file(to.handle)));
            if source?.object.home == target?.object.home {
                Ok((source?.object, target?))
            } else {
                Err(Errno::EOPNOTSUPP)
            }
        };
        files()?;
        self.barrier(caller, Operation::Read(from.ino, Range::new(from.offset, length))).await?;
        self.barrier(caller, Operation::Resize(to.ino)).await?;
        // Locks may have been lost meanwhile.
        let (source, target) = files()?;
        let fop =
            Fop::CopyRange { object: target.object, offset: to.offset, source, source_offset: from.offset, length };
        let answer = self.change(caller, (to.ino, Some(to.handle)), fop).await?.reply.result.map_err(for_kernel)?;
        let Answer::Written { count, .. } = answer else { return Err(Errno::EIO) };
        if count > 0 && target.sync {
            self.fsync(caller, (to.ino, to.handle), true).await?;
        }
        Ok(count)
    }

    /// Finds data or a hole.
    pub async fn seek(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, u64),
        (offset, whence): (i64, i32),
    ) -> Result<u64, Errno> {
        let object = self.with(|state| state.file(handle))?.object;
        let offset = u64::try_from(offset).map_err(|_| Errno::ENXIO)?;
        self.barrier(caller, Operation::Read(ino, Range::ALL)).await?;
        match self.fetch(caller, Fop::Seek { object, offset, whence }).await?.reply.result.map_err(for_kernel)? {
            Answer::Offset(found) => Ok(found),
            _ => Err(Errno::EIO),
        }
    }
}
