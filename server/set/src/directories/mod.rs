//! What a set still has to tell other sets about directories. A directory has a home, and a copy on every other set that
//! stores entries of it. `touches` go from the copies to the home, and `inherited` attributes the other way.

pub mod inherited;
pub mod subdir_count;
pub mod touches;

use crate::{SetEngine, Stop};
use brickfs_common::attr::Timestamp;
use brickfs_common::ids::Gfid;
use brickfs_records::effect::{Place, Step};
use brickfs_records::meta::Position;

/// This state is rebuilt from the log after a restart or a failover.
#[derive(Default)]
pub(super) struct Directories {
    touches: touches::Pending,
    inherited: inherited::Pending,
    counts: subdir_count::Running,
    closings: u64,
}

impl Directories {
    pub(super) fn new(closings: u64) -> Directories {
        Directories { closings, ..Directories::default() }
    }

    /// A directory is being removed, moved to another home or changed. No copy may be made from an earlier description.
    pub(super) fn invalidate_descriptions(&mut self) {
        self.closings += 1;
    }
}

/// Counts the events that outdate a home's description of a directory. A copy is only made if the count has not changed
/// since before the home was asked.
pub fn closings(set: &SetEngine) -> u64 {
    set.directories.closings
}

/// Moves this set's copy of a directory to where its home has it.
pub fn follow(set: &mut SetEngine, now: Timestamp, dir: &Gfid, to: &Place, position: Position) -> Result<(), Stop> {
    // What has lost the name and does not know yet is in the way: then the copy stays.
    let is_free = set.native(&to.parent(), &to.name)?.is_none();
    if is_free && set.store.has_dir(dir)? && set.store.has_dir(&to.parent())? {
        let step = Step::Follow { gfid: dir.0, to: to.clone(), position };
        set.commit(None, now, vec![step], Default::default())?;
    }
    Ok(())
}
