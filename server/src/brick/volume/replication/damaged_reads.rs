//! A request that has met damaged data waits for its repair (`set::replication::repair`), and then runs again.

use crate::brick::set::Stop;
use crate::brick::set::replication::read_check::PART_BYTES_MAX;
use crate::brick::set::replication::repair::make_readable;
use crate::brick::store::checksums::DAMAGED;
use crate::brick::volume::request::{Ran, Request};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply};

/// A disk that still returns bad data after so many repairs for one request has failed.
const REPAIRS_MAX: u8 = 3;

/// Whether an operation has stopped at damaged data.
pub fn has_met_damage(ran: &Ran) -> bool {
    matches!(ran, Err(Stop::Failed(DAMAGED)) | Ok(FopReply { result: Err(DAMAGED), .. }))
}

/// Repairs what a request reads, and returns the request to run next.
pub async fn repair(request: &Request) -> Result<Request, Stop> {
    let (file, offset, length) = match request.fop {
        Fop::Read { object, offset, size, .. } => (object, offset, u64::from(size)),
        Fop::CopyRange { source, source_offset, length, .. } => (source, source_offset, length.min(PART_BYTES_MAX)),
        _ => return Err(DAMAGED.into()),
    };
    if request.repairs >= REPAIRS_MAX {
        return Err(request.volume.lock().set(file.home)?.disk_failed("a read of repaired data", Errno::EIO));
    }
    make_readable(&request.volume, file.home, file.gfid, offset..offset.saturating_add(length)).await?;
    Ok(Request { repairs: request.repairs + 1, ..request.clone() })
}

/// Programs get EIO for damaged data.
pub fn for_client(reply: FopReply) -> FopReply {
    FopReply { result: reply.result.map_err(|error| if error == DAMAGED { Errno::EIO } else { error }), ..reply }
}
