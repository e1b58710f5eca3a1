//! The work for directory quotas that involves several sets. `docs/internals/quotas.md` describes the design, and
//! `set::quotas` has the rules.
//!
//! | module | job |
//! |---|---|
//! | `surveys` | asks all sets for their usage: for the limits, for `df` and for the operator |
//! | `round` | gives existing objects their projects |
//! | `calls` | what sets ask each other for both |
//! | `recount` | counts a brick's usage again |
//! | `watch` | finds the quotas whose directories are gone |

pub mod calls;
mod pending;
mod recount;
pub mod round;
pub mod surveys;
pub mod watch;

use super::{PeerCall, PeerReply, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use brickfs_set::Stop;
use calls::{Call, Reply};
pub use recount::tick_usage;

async fn ask(volume: &Volume, to: SetId, call: Call) -> Result<Reply, Stop> {
    match volume.peer(to, PeerCall::Quota(Box::new(call))).await? {
        PeerReply::Quota(reply) => Ok(*reply),
        _ => Err(Errno::EPROTO.into()),
    }
}
