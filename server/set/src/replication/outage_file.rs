//! Keeps what a primary remembers of a common power loss in `.brickfs/outage`, so that its restart does not turn the heals of
//! the other replicas into full ones. Losing the file only costs that time.

use crate::SetEngine;
use brickfs_replication::member::Member;
use brickfs_replication::outage::Outage;
use brickfs_store::format::DOT_DIR;
use brickfs_store::fs;
use std::path::Path;

const FILE: &str = "outage";
const VERSION: u8 = 1;

/// Stores the outage of a primary whose power loss is about to count as made good.
pub(super) fn save(engine: &SetEngine) {
    let Some(outage) = engine.replica().and_then(|replica| replica.member.outage()) else { return };
    let mut bytes = vec![VERSION];
    let saved = postcard::to_extend(outage, &mut bytes).map_err(std::io::Error::other).and_then(|()| {
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        fs::replace(&engine.store.path().join(DOT_DIR).join(FILE), bytes)
    });
    if let Err(error) = saved {
        tracing::warn!(set = %engine.id, "cannot record the outage, so a restart may cause a full heal: {error}");
    }
}

fn decode(bytes: &[u8]) -> Option<Outage> {
    let (body, _) = bytes.split_last_chunk().filter(|(body, crc)| crc32c::crc32c(body) == u32::from_le_bytes(**crc))?;
    postcard::from_bytes(body.strip_prefix(&[VERSION])?).ok()
}

/// Gives a new process the stored outage, or deletes it if it is of no more use.
pub fn restore(dot_dir: &Path, member: &mut Member) {
    let Ok(bytes) = fs::read(dot_dir.join(FILE)) else { return };
    if !decode(&bytes).is_some_and(|outage| member.restore_outage(outage)) {
        fs::remove_file(dot_dir.join(FILE)).ok();
    }
}
