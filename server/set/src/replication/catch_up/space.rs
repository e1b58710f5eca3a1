//! Frees the data of deleted files early in a full heal. Their stale names go only after all new data has arrived, so the
//! brick would otherwise need room for both.

use super::super::heal::{self, Heal};
use super::super::set_aside;
use super::super::shard::Shard;
use crate::SetEngine;
use brickfs_common::errno::Errno;
use brickfs_replication::key::Key;
use brickfs_store::fs;

/// Freeing more than this would hold the shard's lock for too long.
const LARGE_BYTES: u64 = 64 << 20;

/// As `heal::take_over`, and it empties a deleted file that was not set aside.
/// If a later primary still has that file, it is created anew.
pub fn take_over(
    shard: &impl Shard,
    engine: &mut SetEngine,
    heal: Heal,
    key: &Key,
    content: &[u8],
) -> Result<(), Errno> {
    let (absence, content) = set_aside::detach(content);
    let is_full =
        engine.replica().is_some_and(|replica| !replica.is_in_sync() && replica.member.journal().is_full_copy());
    let deleted = match key {
        Key::Object { gfid } | Key::Touch { gfid } if is_full && engine.store.says_gone(content) => {
            engine.store.file_to_clone(gfid).ok().flatten().map(|file| (gfid, file))
        }
        _ => None,
    };
    let kept_before = engine.store.aside().files_taken();
    heal::take_over(engine, heal, key, content, absence)?;
    if engine.store.aside().files_taken() != kept_before {
        return Ok(());
    }
    let Some((_, file)) = deleted.filter(|(gfid, _)| engine.store.lacks_object(gfid)) else { return Ok(()) };
    // After a failure, the space is freed with the last name.
    if fs::fstat(&file).is_ok_and(|stat| (stat.st_size as u64) < LARGE_BYTES) {
        fs::ftruncate(&file, 0).ok();
    } else {
        shard.run_blocking(move |_| _ = fs::ftruncate(&file, 0));
    }
    Ok(())
}
