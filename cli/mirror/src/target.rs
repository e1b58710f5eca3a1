//! The volume that a cycle changes: its lock, the record of the unfinished cycle, and the holding directory.
//!
//! Both the record and the directory are removed before the target's snapshot is taken, so that it equals the source's.

use super::files::{FileResult, Files, object_of, unless};
use super::listing::Listing;
use super::tasks::{DEPTH_MAX, Position};
use anyhow::{Context as _, bail, ensure};
use brickfs_admin::interrupts;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef};
use brickfs_common::ids::Gfid;
use brickfs_common::locks::{LockKind, LockRange};
use brickfs_common::name::Name;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::{Duration, Instant};

pub use brickfs_common::mirror::{HOLDING, RECORD_XATTR};

/// The lock of a mirror that was killed lasts until its lease ends.
const LOCK_PATIENCE: Duration = Duration::from_secs(25);
const LOCK_RETRY_EVERY: Duration = Duration::from_millis(250);
const UNLINKS_AT_ONCE: usize = 64;
/// How often a directory is listed again because moving files may have been missed.
const LISTINGS_MAX: usize = 8;

/// The steps of a cycle. Each can be repeated, and is durable before the next one is recorded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The source's snapshot is being taken.
    Starting,
    /// See `prune`.
    Pruning,
    /// See `fill`.
    Filling,
    /// The holding directory is being removed.
    Closing,
    /// Somebody else has changed the target. Only `--verify` goes on from here.
    Diverged,
}

/// An unfinished cycle.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Record {
    /// The source's snapshot that the target equalled before. Without one, the target itself is compared.
    /// If it begins with `SAVED_PREFIX`, both snapshots are the target's own, and the cycle undoes its changes.
    pub old: Option<String>,
    /// The source's snapshot that the target is to equal.
    pub new: String,
    /// How far the cycle is.
    pub phase: Phase,
    /// How far that phase is.
    pub position: Position,
}

/// The target does not have what the mirror has left there.
#[derive(Debug, thiserror::Error)]
#[error("the target differs from the last copy")]
pub struct Diverged;

/// The name of a source's object in the holding directory.
pub fn held_name(gfid: Gfid) -> Result<Name, Errno> {
    Name::new(gfid.to_string())
}

/// Whether a volume or a snapshot shows an unfinished cycle.
pub fn has_record(files: &Files) -> FileResult<bool> {
    let get = Fop::GetXattr { object: files.root(), name: Bytes::from_static(RECORD_XATTR) };
    Ok(unless(&[Errno::ENODATA], files.data(get))?.is_some())
}

/// Forgets the unfinished cycle of a volume that is no target any more.
pub fn remove_record(files: &Files) -> anyhow::Result<()> {
    if has_record(files)? {
        files.call(Fop::RemoveXattr { object: files.root(), name: Bytes::from_static(RECORD_XATTR) })?;
    }
    Ok(())
}

/// The locked target.
pub struct Target {
    /// Its files.
    pub files: Files,
    /// `Files::losses_count` when the lock was taken.
    losses: u64,
}

fn lock_root(files: &Files) -> FileResult<()> {
    let kind = Some(LockKind::Exclusive);
    files
        .call(Fop::Lock { object: files.root(), owner: 1, range: LockRange::ALL, kind, pid: 0, waits: false })
        .map(drop)
}

fn flush_sets(files: &Files) -> FileResult<()> {
    let replies = files.call_all(files.map().sets_in_use().map(|set| (Some(set), Fop::SyncFs)));
    replies.into_iter().try_for_each(|reply| reply.map(drop))
}

impl Drop for Target {
    fn drop(&mut self) {
        // Closing releases the lock. If that fails, the lock ends with the lease.
        self.files.call(Fop::Release { object: self.files.root() }).ok();
    }
}

impl Target {
    /// Takes the lock that keeps other mirrors away.
    pub fn lock(files: Files) -> anyhow::Result<Target> {
        let object = files.root();
        let open = Fop::Open { object, truncate: false, writes: true, wants_descriptor: false, wants_content: false };
        let opened = unless(&[Errno::EISDIR], files.call(open))?;
        opened.context("the target's servers are older than release 0.4.0: upgrade them")?;
        let end = Instant::now() + LOCK_PATIENCE;
        while unless(&[Errno::EAGAIN], lock_root(&files))?.is_none() {
            ensure!(Instant::now() < end, "another mirror is writing to the target: wait for it, or stop it");
            interrupts::sleep_until(Instant::now() + LOCK_RETRY_EVERY)?;
        }
        let mut target = Target { files, losses: 0 };
        // A later power loss of a set is noticed only if that set has answered before.
        flush_sets(&target.files)?;
        target.losses = target.files.losses_count();
        Ok(target)
    }

    /// Makes all changes durable. Fails if a power loss may have undone some.
    pub fn flush(&self) -> anyhow::Result<()> {
        flush_sets(&self.files)?;
        ensure!(self.files.losses_count() == self.losses, "the target has lost power during the cycle");
        Ok(())
    }

    /// The unfinished cycle, if there is one.
    pub fn record(&self) -> anyhow::Result<Option<Record>> {
        let get = Fop::GetXattr { object: self.files.root(), name: Bytes::from_static(RECORD_XATTR) };
        let value = unless(&[Errno::ENODATA], self.files.data(get))?;
        let record = value.map(|value| serde_json::from_slice(&value)).transpose();
        record.context("the target's record of the unfinished cycle is not readable: run the mirror with --verify")
    }

    /// Flushes what was done, and then stores or removes the record durably.
    pub fn set_record(&self, record: Option<&Record>) -> anyhow::Result<()> {
        self.flush()?;
        let (object, name) = (self.files.root(), Bytes::from_static(RECORD_XATTR));
        self.files.call(match record {
            Some(record) => Fop::SetXattr { object, name, value: serde_json::to_vec(record)?.into(), flags: 0 },
            None => Fop::RemoveXattr { object, name },
        })?;
        self.flush()
    }

    /// Whether the root has no names.
    pub fn is_empty(&self) -> FileResult<bool> {
        Ok(Listing::new(&self.files, self.files.root(), 0).next()?.is_none())
    }

    /// The holding directory, which is created if it is missing.
    pub fn holding(&self) -> anyhow::Result<ObjectRef> {
        let (root, name) = (self.files.root(), Name::new(HOLDING)?);
        Ok(object_of(&match self.files.lookup(root, &name)? {
            Some(attr) => attr,
            None => self.files.make(root, &name, Making::Directory)?,
        }))
    }

    /// Removes a name in the root with everything below it, if it exists.
    pub fn remove_from_root(&self, name: &'static str) -> anyhow::Result<()> {
        let (root, name) = (self.files.root(), Name::new(name)?);
        self.files.lookup(root, &name)?.map_or(Ok(()), |attr| self.remove(root, &name, &attr))
    }

    /// Removes a name with everything below it.
    pub fn remove(&self, parent: ObjectRef, name: &Name, attr: &Attr) -> anyhow::Result<()> {
        if attr.kind != Kind::Directory {
            return Ok(self.files.unlink(parent, name)?);
        }
        // Each directory on the way down has its parent, its name, itself, and how often it has been listed in vain.
        let mut open = vec![(parent, name.clone(), object_of(attr), 0)];
        while let Some((parent, name, directory, misses)) = open.pop() {
            let subdirectories = self.unlink_files(directory)?;
            if subdirectories.is_empty() && self.files.rmdir(parent, &name)? {
                continue;
            }
            if misses >= LISTINGS_MAX || open.len() > DEPTH_MAX * UNLINKS_AT_ONCE {
                bail!("cannot empty the directory '{name}' on the target: make sure that nothing else writes there");
            }
            open.push((parent, name, directory, misses + usize::from(subdirectories.is_empty())));
            open.extend(subdirectories.into_iter().map(|(name, child)| (directory, name, child, 0)));
        }
        Ok(())
    }

    /// Removes a directory's files until the listing ends or has shown enough subdirectories, and returns those.
    fn unlink_files(&self, parent: ObjectRef) -> anyhow::Result<Vec<(Name, ObjectRef)>> {
        let (mut listing, mut names, mut subdirectories) =
            (Listing::new(&self.files, parent, 0), Vec::new(), Vec::new());
        loop {
            let entry = if subdirectories.len() < UNLINKS_AT_ONCE { listing.next()? } else { None };
            let is_last = entry.is_none();
            match entry {
                Some((name, attr)) if attr.kind == Kind::Directory => {
                    subdirectories.push((name.unshared(), object_of(&attr)))
                }
                other => names.extend(other.map(|(name, _)| name)),
            }
            if is_last || names.len() >= UNLINKS_AT_ONCE {
                interrupts::check()?;
                let replies = self.files.call_all(names.drain(..).map(|name| (None, Fop::Unlink { parent, name })));
                replies.into_iter().try_for_each(|reply| unless(&[Errno::ENOENT], reply).map(drop))?;
            }
            if is_last {
                return Ok(subdirectories);
            }
        }
    }
}
