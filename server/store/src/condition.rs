//! What a store records about the brick as a whole: power losses, damage, and the clients that used it.

use crate::checksums::Checksums;
use brickfs_common::errno::Errno;
use brickfs_common::ids::ClientId;
use brickfs_records::effect::Effect;
use brickfs_records::meta::Position;
use brickfs_replication::space::FsLimits;
use std::path::Path;

/// Ends the lines of `BrickStore::report_lasting_damage`, also in the node's stored reports.
pub(crate) const LASTING: &str = " ('heal check' does not clear this)";

/// The part of a store that describes the brick's condition.
pub trait BrickCondition {
    /// The brick directory. A replica keeps its small record files below it.
    fn path(&self) -> &Path;
    /// The limits of the brick's file system.
    fn limits(&self) -> FsLimits;
    /// Whether the brick had stored erasure-coded data before it was opened.
    fn has_coded(&self) -> bool;
    /// The damage that was found, oldest first.
    fn damage(&self) -> &[String];
    /// Empties that list, after a comparison of the whole brick has healed all that it found.
    fn forget_damage(&mut self);
    /// Withdraws what a comparison has disproved that has read everything and found the replicas equal.
    fn forget_disproved_damage(&mut self);
    /// Puts the damage that was found before the brick was opened at the front of that list.
    fn restore_damage(&mut self, earlier: &[String]);
    /// How often damage was met since the brick was opened, including damage that was known.
    fn damage_count(&self) -> u64;
    /// Counts the changes that no effect describes, such as the steps of a heal.
    fn repair_count(&self) -> u64;
    /// Reserves the emergency space again after it was released on a full disk.
    fn refill_ballast(&mut self);
    /// Makes the file system give back what it has allocated ahead of writes, if that is due with so many bytes above
    /// the reserve. Returns whether the free space has to be read again.
    fn reclaim_space(&self, spare_bytes: u64) -> bool;
    /// Allows the formats of cluster version 7. Call it regularly once the cluster has that version.
    fn finish_upgrade(&mut self) {}
    /// Whether `finish_upgrade` has marked the brick, so that no older release opens it.
    fn refuses_older_releases(&self) -> bool;
    /// Call it regularly once the cluster is at version 8.
    fn note_cluster_8(&mut self);
    /// Whether the brick is durably marked so that releases before 0.4.0 refuse it.
    fn has_cluster_8(&self) -> bool;
    /// Records that the cluster has reached version 9. Call it regularly from then on.
    fn note_cluster_9(&mut self);
    /// Whether that is recorded, so that the brick may store what release 0.4.0 cannot read.
    fn has_cluster_9(&self) -> bool;
    /// The checksums of the brick's file data.
    fn checksums(&self) -> &Checksums;

    /// Whether power may have been lost before the brick was opened.
    fn lost_power(&self) -> bool;
    /// Whether a logged append or attribute change has survived a power loss.
    fn outlived(&mut self, effect: &Effect) -> bool;
    /// Gives a number to the power loss that put everything after `flushed` in doubt.
    fn note_loss(&self, flushed: Position);
    /// The number of the last power loss, or 0.
    fn loss(&self) -> Result<u64, Errno>;
    /// Records that the recovery after a power loss is complete.
    fn note_mended(&mut self);
    /// Whether the primary of the brick's set has to run a recovery scan.
    fn is_unseen(&self) -> bool;
    /// Records that.
    fn note_unseen(&mut self, is_unseen: bool);
    /// Flushes the brick and records a clean shutdown.
    fn note_clean(&mut self);

    /// Whether BrickFS's own directories were removed while the brick is open. Does not wait for the disk.
    fn is_wiped(&self) -> bool;
    /// Whether the brick's root directory was just emptied from outside BrickFS.
    fn was_emptied(&mut self) -> bool;
    /// Whether the root directory has a name that does not begin with a dot.
    fn has_shown_names(&self) -> Result<bool, Errno>;
    /// Whether a sample of the files includes one that has a handle and no name.
    fn has_nameless_file(&self) -> Result<bool, Errno>;

    /// Records that a client may have files open here, so that a restart waits for it.
    fn note_client(&self, id: &ClientId) -> Result<(), Errno>;
    /// Removes that record.
    fn forget_client(&self, id: &ClientId) -> Result<(), Errno>;
    /// The recorded clients.
    fn noted_clients(&self) -> Result<Vec<ClientId>, Errno>;
}
