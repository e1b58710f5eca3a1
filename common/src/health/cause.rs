//! The table of everything that can be wrong. The names appear in JSON and in metric labels, so they never change.

use serde::{Deserialize, Serialize};

/// What a problem means for the data, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Impact {
    /// The node that judges lacks information.
    Unknown,
    /// Programs notice nothing, but there is less protection against the next failure.
    Degraded,
    /// Some writes fail.
    ReadOnly,
    /// Some files are unreadable or may have wrong contents.
    Damaged,
    /// Reads may fail as well as writes.
    Unavailable,
}

impl Impact {
    /// The name in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Impact::Unknown => "unknown",
            Impact::Degraded => "degraded",
            Impact::ReadOnly => "read-only",
            Impact::Damaged => "damaged",
            Impact::Unavailable => "unavailable",
        }
    }
}

macro_rules! causes {
    ($($cause:ident, $name:literal, $impact:ident, $fix:literal;)*) => {
        /// A kind of trouble.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
        pub enum Cause {
            $(#[doc = $name] #[serde(rename = $name)] $cause,)*
            /// Reported by a node of another release.
            #[serde(other, rename = "other")]
            Other,
        }

        impl Cause {
            fn row(self) -> (&'static str, Impact, &'static str) {
                match self {
                    $(Cause::$cause => ($name, Impact::$impact, $fix),)*
                    Cause::Other => ("other", Impact::Degraded, "see the log of brickd and docs/troubleshooting.md"),
                }
            }
        }
    };
}

// The variant, its name, its least impact and the usual fix.
causes! {
    NoMajority, "no-majority", Degraded, "start brickd on the missing nodes, or restore network connectivity to them";
    NoLeader, "no-leader", Degraded, "try again in a few seconds, then see 'brickctl cluster raft'";
    RaftStopped, "raft-stopped", Degraded, "check the disk and the free space of its state directory; the node resumes once that disk works";
    RaftStuck, "raft-stuck", Degraded, "check dmesg, the disk of its state directory and the log of its brickd";
    StateDiskFull, "state-disk-full", Degraded, "free space there, because failovers need to write to that disk";
    VotersChanging, "voters-changing", Degraded, "try again in a few seconds, then see 'brickctl cluster raft'";
    Unconfirmed, "unconfirmed", Unknown, "try again in a few seconds";
    NodeUnreachable, "node-unreachable", Degraded, "start brickd on that node, or restore network connectivity to it";
    NoAnswer, "no-answer", Unknown, "try again, then run 'brickctl doctor' on that node";
    Stopped, "stopped", Unavailable, "run 'brickctl volume start VOLUME'";
    NotServed, "not-served", Degraded,
        "mount or repair its disk; if the disk is lost, see 'Replace a failed disk' in docs/operations.md";
    DiskFailed, "disk-failed", Degraded,
        "check dmesg, then make room on the disk, mount it again or replace it; the brick returns by itself";
    DiskHangs, "disk-hangs", Degraded, "check dmesg and the disk; the brick returns when the disk responds";
    ReadErrors, "read-errors", Damaged,
        "check dmesg and the disk, and restore the unreadable files; the report lasts until the volume is stopped, or \
         'heal check' reads all replicas without an error";
    OlderCopy, "older-copy", Degraded, "bring back a brick with the newer data, and wait for the heal";
    Full, "full", ReadOnly, "delete files, grow its file system or add bricks";
    Damaged, "damaged", Damaged,
        "restore the files that 'brickctl volume status VOLUME' lists from a backup, or from a replica with 'brickctl \
         volume heal VOLUME full --from GOOD_BRICK', and move files that were created directly on a brick out of it; the \
         report lasts until the volume is stopped, or 'heal check' shows that the damage is gone";
    CorruptData, "corrupt-data", Damaged,
        "bring back any absent replica; otherwise restore or delete the files that 'brickctl volume scrub VOLUME status' \
         lists, or keep their contents with 'brickctl volume scrub VOLUME accept PATH'";
    CorruptReplica, "corrupt-replica", Degraded,
        "what another replica has intact is repaired automatically; check dmesg and the free space, and replace the \
         disk if damage recurs";
    CorruptSnapshot, "corrupt-snapshot", Damaged,
        "bring back any absent brick; otherwise copy what you need from the snapshots that 'brickctl volume scrub VOLUME \
         status' lists, and delete them";
    CorruptImage, "corrupt-image", Degraded,
        "what another image has intact is repaired automatically; check dmesg and the free space, and replace the disk \
         if damage recurs";
    NamesUnchecked, "names-unchecked", Degraded,
        "bring back any absent replica; the brick is then compared and healed, as 'brickctl volume jobs VOLUME' shows";
    UnreadableFiles, "unreadable-files", Damaged,
        "bring back any replica that is absent or out of sync, because it may have good copies; only then delete or replace \
         the files that 'brickctl volume status VOLUME' lists, or repair the file system if they cannot be deleted; \
         a directory may only need to be accepted (see docs/repairs.md)";
    FilesSetAside, "files-set-aside", Degraded,
        "copy what you need from .brickfs/aside/lost on that brick to a mount, then delete that directory";
    UnsafeFileSystem, "unsafe-file-system", Degraded,
        "change that setting, or move the brick to another file system with 'brickctl volume replace-brick'";
    LedgerFailed, "ledger-failed", Degraded, "check dmesg and the free space; the checksums are then rebuilt automatically";
    ScrubFailed, "scrub-failed", Degraded, "check dmesg and the log of brickd, then run 'brickctl volume scrub VOLUME start'";
    JobFailing, "job-failing", Degraded,
        "remove that cause; the job then continues by itself, as 'brickctl volume jobs VOLUME' shows";
    ScheduleFailing, "schedule-failing", Degraded,
        "remove that cause; the schedule tries again within 10 minutes, or at once after 'brickctl snapshot schedule'";
    MirrorFailing, "mirror-failing", Degraded, "remove that cause; the mirror's next cycle then continues";
    MirrorOverdue, "mirror-overdue", Degraded,
        "check that the mirror's unit runs and that its cycles fit its interval, or end it with 'brickctl mirror remove VOLUME'";
    DrainedImageMissing, "drained-image-missing", Degraded,
        "removed bricks are not healed: copy what you need from that snapshot, and delete it or let it expire";
    DrainedBrickDown, "drained-brick-down", Degraded,
        "bring back its node and its disk, or give up its images with 'brickctl snapshot drop-brick VOLUME BRICK'";
    ImagesMissing, "images-missing", Degraded,
        "keep the other bricks of its set until the images are healed, which 'brickctl volume jobs VOLUME' shows; \
         during an upgrade, finish that first";
    SnapshotLost, "snapshot-lost", Damaged,
        "unless the status names a former brick, nothing can bring it back: run 'brickctl snapshot delete VOLUME NAME'";
    QuotaLost, "quota-lost", Degraded,
        "if the directory was moved, set the limits on its new path; then run 'brickctl volume quota VOLUME remove PATH' \
         with the old path";
    OutOfSync, "out-of-sync", Degraded, "it heals by itself: follow that with 'brickctl volume heal VOLUME'";
    Rebuilding, "rebuilding", Degraded,
        "keep the other bricks of its group running; the fragments are rebuilt automatically, as 'brickctl volume jobs \
         VOLUME' shows";
    LessRedundancy, "less-redundancy", Degraded,
        "this ends with the problems of the group's bricks; stop or reset no other brick of the group until then";
    TooFewFragments, "too-few-fragments", Unavailable,
        "bring back the absent bricks of the group, and do not reset or replace them: their fragments are needed";
    FragmentsLost, "fragments-lost", Damaged,
        "keep any old disks of the group: 'brickctl recover' can read the files from them (see 'When fragments are lost' in \
         docs/dispersed.md); then restore or delete the files that 'brickctl volume scrub VOLUME status' lists, and delete the \
         snapshots that have them";
    CannotCode, "cannot-code", Degraded, "move the brick to XFS or btrfs with 'brickctl volume replace-brick'";
    SharedDisk, "shared-disk", Degraded, "move the brick to a disk of its own with 'brickctl volume replace-brick'";
    CannotThaw, "cannot-thaw", Degraded,
        "set the option 'coding' to the volume's code again before the bricks are full, or delete files, or add bricks";
    CodingUnknown, "coding-unknown", Degraded,
        "bring back all bricks, and reset or replace those that are lost; the code is then taken over from them, so do not set \
         the option 'coding'";
    NoSpare, "no-spare", Degraded,
        "bring back the absent bricks, add a spare that fits with 'brickctl spare add', or see docs/spares.md";
    SpareUsed, "spare-used", Degraded,
        "once it is filled, acknowledge that with 'brickctl spare remove', which keeps the brick; then add a new spare";
    SpareUnusable, "spare-unusable", Degraded,
        "bring back its node and its disk, or run 'brickctl spare remove' and add an empty directory";
    FormerBrick, "former-brick", Degraded,
        "leave its files alone, and have its node running and its disk mounted at its path; the rest is automatic while the \
         other replicas work; to give it up, run 'brickctl volume replace-brick VOLUME BRICK --stop'";
    Held, "held", ReadOnly, "wait a minute for it to return, then see 'is held' in docs/troubleshooting.md";
    Restored, "restored", Unavailable, "bring back all bricks of the set";
    NoPrimary, "no-primary", Unavailable, "try again in a few seconds, then see the log of brickd on that node";
    ReplicasDiffer, "replicas-differ", Damaged,
        "inspect the files that 'brickctl volume heal VOLUME check' lists on each brick, then run 'brickctl volume heal \
         VOLUME full --from GOOD_BRICK'";
    MissingParts, "missing-parts", Damaged,
        "restore the files that 'brickctl volume heal VOLUME check' lists from a backup, then run it again";
    BrokenPath, "broken-path", Unavailable, "restore network connectivity between the mount's host and that node";
}

impl Cause {
    /// The name in JSON.
    pub fn name(self) -> &'static str {
        self.row().0
    }

    /// The impact if the other bricks of the set work.
    pub fn least_impact(self) -> Impact {
        self.row().1
    }

    /// The advice for an operator.
    pub fn fix(self, volume: &str) -> String {
        self.row().2.replace("VOLUME", volume)
    }
}

impl Cause {
    /// Whether all bricks on a disk have this problem if one has.
    pub fn is_of_disk(self) -> bool {
        matches!(self, Cause::NotServed | Cause::DiskFailed | Cause::DiskHangs | Cause::Full | Cause::UnsafeFileSystem)
    }
}
