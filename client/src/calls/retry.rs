//! How the protocol says "send this request again". Programs never see its errno.

use brickfs_common::errno::Errno;
use brickfs_common::fop::FopReply;

/// Whether the server asks for a retry. The request may or may not have run.
pub fn is_retry(reply: &FopReply) -> bool {
    reply.result == Err(Errno::EHOSTDOWN)
}

/// Such a reply.
pub fn retry_reply(request: u64) -> FopReply {
    FopReply::failed(request, Errno::EHOSTDOWN)
}
