//! One set's part of syncfs(2) on a mount.

use crate::brick::set::Stop;
use crate::brick::volume::pipeline::{Outcome, Progress};
use crate::brick::volume::recovery::transactions;
use crate::brick::volume::{Volume, done};
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;

/// Flushes the in-sync bricks of a set that is led here.
pub fn flush_set(volume: &Volume, request: u64, set: SetId) -> Progress {
    volume.shared.unsynced_tails.end_all(set);
    let volume = volume.clone();
    if volume.lock().map.is_retired(set) {
        // Its files were flushed when they moved.
        return Outcome::Reply(Ok(done(request)));
    }
    if volume.lock().is_replicated(set) {
        return Outcome::Waiting(Box::pin(async move {
            transactions::flush_own(&volume, set).await?;
            Ok(done(request))
        }));
    }
    Outcome::Later(Box::new(move || {
        let flushed = flush_brick(&volume, set);
        Box::pin(async move { Ok(flushed.map(|()| done(request))?) })
    }))
}

fn flush_brick(volume: &Volume, set: SetId) -> Result<(), Stop> {
    transactions::flush_here(volume, set)?;
    // The kernel reports a write-back error once, so an earlier flush may have been the one to fail.
    if volume.lock().set(set)?.failed.is_some() { Err(Errno::EIO.into()) } else { Ok(()) }
}
