//! A request that has met damaged data waits for its repair (`set::replication::repair`), and then runs again.

use crate::brick::set::Stop;
use crate::brick::set::replication::read_check::PART_BYTES_MAX;
use crate::brick::set::replication::repair::{give_up, make_readable};
use crate::brick::store::checksums::DAMAGED;
use crate::brick::volume::request::{Ran, Request};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply};

/// After so many repairs for one request, another replica has to serve it.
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
    let range = offset..offset.saturating_add(length);
    if request.repairs >= REPAIRS_MAX {
        return give_up(&request.volume, file.home, file.gfid, range).await.and(Err(Stop::UNAVAILABLE));
    }
    make_readable(&request.volume, file.home, file.gfid, range).await?;
    Ok(Request { repairs: request.repairs + 1, ..request.clone() })
}

/// Programs get EIO for damaged data.
pub fn for_client(reply: FopReply) -> FopReply {
    FopReply { result: reply.result.map_err(|error| if error == DAMAGED { Errno::EIO } else { error }), ..reply }
}
