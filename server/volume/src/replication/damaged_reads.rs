//! A request that has met damaged data waits for its repair (`set::replication::repair`), and then runs again.
//! A read of a snapshot gets the data from the other images instead.

use crate::coding::UNRESTORABLE;
use crate::done;
use crate::images;
use crate::request::{Ran, Request};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply};
use brickfs_set::Stop;
use brickfs_set::replication::read_check::PART_BYTES_MAX;
use brickfs_set::replication::repair::{give_up, make_readable};
use brickfs_store::checksums::DAMAGED;
use brickfs_store::coded::CODED;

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

/// Whether a request reads file data of a snapshot.
pub fn reads_image(request: &Request) -> bool {
    matches!(request.fop, Fop::Read { .. }) && request.volume.lock().options.is_snapshot
}

/// Replaces the result of such a request that has met damage.
pub async fn read_other_images(request: &Request, ran: Ran) -> Ran {
    let (&Fop::Read { object, offset, size, .. }, Some(all)) = (&request.fop, request.volume.world().images()) else {
        return ran;
    };
    let range = offset..offset.saturating_add(size.into());
    // All images have holes in place of coded rows. A read of such rows has already tried the other images for the rest.
    let plain = request.volume.lock().set(object.home)?.store().guard_plain(&object.gfid, range.clone());
    if matches!(plain, Err(CODED | Errno::EIO)) {
        return ran;
    }
    let id = request.volume.lock().map.id;
    let image = all.of_snapshot(id, object.home).ok_or(Stop::UNAVAILABLE)?;
    let data = images::repair::read(&all, &image, object.gfid, range).await?;
    // The failed reply for the head of a striped file carries its attributes.
    Ok(FopReply { result: Ok(Answer::Data(data)), ..ran.unwrap_or_else(|_| done(request.number())) })
}

/// Programs get EIO for damaged data.
pub fn for_client(reply: FopReply) -> FopReply {
    let shown = |error| if matches!(error, DAMAGED | UNRESTORABLE) { Errno::EIO } else { error };
    FopReply { result: reply.result.map_err(shown), ..reply }
}
