//! The obstacles to an adoption, and what the operator is told about each.

use brickfs_common::cluster::adoption::Obstacle;
use std::collections::BTreeMap;

/// The examples that are kept for each kind of obstacle.
pub const EXAMPLES_MAX: usize = 10;

/// A kind of obstacle. They are reported in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Problem {
    NotLocal,
    MissingFeature,
    ReadOnly,
    IsBrick,
    InsideBrick,
    GlusterRuns,
    Distributed,
    Dispersed,
    Sharded,
    LinkFile,
    Arbiter,
    NestedMount,
    NestedBrick,
    ReservedName,
    Unchangeable,
    SpecialDirectory,
    OtherProject,
    OutsideLink,
    BeyondLimits,
    Unreadable,
    // `--force` accepts those from here on.
    RootFileSystem,
    UnsafeFileSystem,
    NoBigtime,
    InUse,
    BindMounted,
    Exported,
    GlusterStarted,
    GlusterUnknown,
    WriteProtected,
    PendingHeal,
    KnownBad,
    GlusterExtraLink,
    TooManyLinks,
    ForeignRecords,
    NoRoomForRecord,
    NoSpace,
}

impl Problem {
    const FIRST_FORCEABLE: Problem = Problem::RootFileSystem;

    fn is_forceable(self) -> bool {
        self >= Problem::FIRST_FORCEABLE
    }

    #[allow(clippy::too_many_lines)] // one message for each problem
    fn text(self) -> &'static str {
        match self {
            Problem::NotLocal => "It is not on a local file system with extended attributes: use XFS, btrfs or ext4",
            Problem::MissingFeature => {
                "Its file system lacks ACLs or timestamps in nanoseconds: mount it with 'acl' (on ZFS, set acltype=posixacl), or copy the data"
            }
            Problem::LinkFile => {
                "These are link files of GlusterFS, whose data is on another brick: if the volume has one replica set, remove them"
            }
            Problem::ReadOnly => "Its file system is read-only: remount it for writing",
            Problem::IsBrick => {
                "It is a brick of another volume, perhaps of a deleted one: if that volume is gone and had no other \
                 replica sets, remove .brickfs, which also holds its snapshots"
            }
            Problem::InsideBrick => "It is inside a GlusterFS brick or an unfinished adoption: adopt that directory",
            Problem::GlusterRuns => "GlusterFS is serving it: run 'gluster volume stop'",
            Problem::Distributed => {
                "Its GlusterFS volume is distributed, so it has only some of the files: copy through a mount instead, as \
                 docs/migration.md describes"
            }
            Problem::Dispersed => {
                "Its GlusterFS volume is dispersed, so it has only fragments: copy through a mount instead"
            }
            Problem::Sharded => {
                "GlusterFS has split these files into shards, or has not stored their ends: replace those below the shard \
                 size by 'cp -a --sparse=never' on a mount; with larger ones, follow docs/migration.md"
            }
            Problem::Arbiter => "It seems to be a GlusterFS arbiter, whose files are empty: adopt a data brick",
            Problem::NestedMount => "These are mount points or btrfs subvolumes: unmount them, or move them out",
            Problem::NestedBrick => {
                "These are bricks of BrickFS or GlusterFS: adopt such a brick itself, or move it out"
            }
            Problem::ReservedName => "BrickFS reserves these names in the root of a volume: rename them",
            Problem::Unchangeable => {
                "These are immutable, append-only or protected by fs-verity: run 'chattr -ia' on them, or replace them \
                 with copies"
            }
            Problem::SpecialDirectory => {
                "These directories are encrypted or case-insensitive: replace them with plain copies"
            }
            Problem::OtherProject => {
                "These directories have project quotas of their own, which forbid the hard links of BrickFS: clear them \
                 with xfs_quota or 'chattr -R -P -p 0'"
            }
            Problem::OutsideLink => {
                "These files have hard links outside the directory: remove those, or replace the files with copies"
            }
            Problem::BeyondLimits => "These exceed the limits of BrickFS: change them, or move them out",
            Problem::Unreadable => "These cannot be read: repair the file system",
            Problem::RootFileSystem => {
                "It is on the root file system, which a full volume would fill: move it to a disk of its own"
            }
            Problem::UnsafeFileSystem => "It is not safe from a power loss: change this setting of its file system",
            Problem::NoBigtime => {
                "Its XFS cannot store dates after 2038: unmount it and run 'xfs_admin -O bigtime=1', or copy the data"
            }
            Problem::InUse => {
                "Programs have files open in it or work in it, and their later writes would count as damage: stop them"
            }
            Problem::BindMounted => {
                "It is also mounted at these places, and writes there would count as damage: stop the containers, or \
                 unmount it there"
            }
            Problem::WriteProtected => {
                "GlusterFS protects files from changes and deletion (WORM and retention), which BrickFS does not: keep \
                 these files on GlusterFS"
            }
            Problem::Exported => "The NFS server exports it: remove these exports, and run 'exportfs -r'",
            Problem::GlusterStarted => {
                "Its GlusterFS volume is started, so other replicas can have newer data: run 'gluster volume stop'"
            }
            Problem::GlusterUnknown => {
                "Its GlusterFS volume is not in /var/lib/glusterd, so it may be running or distributed: restore that \
                 directory"
            }
            Problem::PendingHeal => {
                "GlusterFS has heals pending for these, so another replica may be newer: start the volume until \
                 'gluster volume heal VOLUME info' lists nothing"
            }
            Problem::KnownBad => "GlusterFS has found these files corrupt: adopt another replica",
            Problem::GlusterExtraLink => {
                "These files have further hard links: remove those outside the brick. If all are stale ones in \
                 .glusterfs, remove these too"
            }
            Problem::TooManyLinks => {
                "It has too many hard-linked files to verify that none has a name outside: adopt a smaller tree"
            }
            Problem::ForeignRecords => {
                "These have been on a BrickFS brick, so they can be pieces of striped files or a part of a volume: copy \
                 through a mount instead"
            }
            Problem::NoRoomForRecord => {
                "On ext4, the extended attributes of these may leave no room for another one: remove some"
            }
            Problem::NoSpace => "Its file system seems too full for the metadata of BrickFS: make room",
        }
    }
}

/// What a check has found so far.
#[derive(Default)]
pub struct Findings {
    /// For each problem, the number of cases and the first of them.
    problems: BTreeMap<Problem, (u64, Vec<String>)>,
    notes: Vec<String>,
}

impl Findings {
    /// Records a problem of the whole directory.
    pub fn add(&mut self, problem: Problem) {
        self.problems.entry(problem).or_default();
    }

    /// Records one case of a problem.
    pub fn add_case(&mut self, problem: Problem, example: impl FnOnce() -> String) {
        let (count, examples) = self.problems.entry(problem).or_default();
        *count += 1;
        if examples.len() < EXAMPLES_MAX {
            examples.push(example());
        }
    }

    pub fn has(&self, problem: Problem) -> bool {
        self.problems.contains_key(&problem)
    }

    /// Records something that is no obstacle.
    pub fn note(&mut self, note: &str) {
        self.notes.push(note.to_owned());
    }

    /// The obstacles that remain, and the notes.
    pub fn into_report(mut self, force: bool) -> (Vec<Obstacle>, Vec<String>) {
        let accepted = if force { self.problems.split_off(&Problem::FIRST_FORCEABLE) } else { BTreeMap::new() };
        for (problem, (count, examples)) in accepted {
            let what = problem.text().split(": ").next().unwrap_or_default();
            let cases = if count == 0 { String::new() } else { format!(" ({count} in all): {}", examples.join(", ")) };
            self.notes.push(format!("--force has accepted this. {what}{cases}"));
        }
        let obstacles = self.problems.into_iter().map(|(problem, (count, examples))| Obstacle {
            problem: problem.text().to_owned(),
            count,
            examples,
            forceable: problem.is_forceable(),
        });
        (obstacles.collect(), self.notes)
    }
}
