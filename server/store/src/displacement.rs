//! Tells a displaced brick from a copy of it that has taken its path, also after a restart.
//!
//! A copy has the brick's identity, and without replicas nothing shows that it is older. So while such a brick is
//! displaced, it has a random mark in `.brickfs/displaced`, and its node has the same in `STATE/bricks/displaced/<brick>`.
//! The mark is written before the node's record and deleted after it, so a crash never locks out the brick itself.
//!
//! Marks are used only at an anchored path, and the anchor is kept meanwhile. Images and simulated disks have none.

use crate::format::DOT_DIR;
use crate::fs::anchors::Anchor;
use crate::fs::{self, File};
use crate::state_file::StateFile;
use anyhow::{Context as _, ensure};
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::ids::BrickId;
use serde::{Deserialize, Serialize};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

/// Held while a mark or a record changes. Only bricks that are or were displaced take it.
static CHANGING: Mutex<()> = Mutex::new(());

#[derive(Serialize, Deserialize)]
struct Record {
    /// A reset or a snapshot restore raises it, and replaces the marked contents on purpose.
    incarnation: u64,
    mark: String,
}

fn record_file(brick: BrickId, notes: &Path) -> StateFile {
    StateFile::new(notes, "displaced", brick)
}

/// Whether a brick was displaced and has not been seen at its path since, so that a copy may be there.
pub fn is_pending(brick: BrickId, notes: &Path) -> bool {
    fs::exists(record_file(brick, notes).path()).unwrap_or(true)
}

fn mark_path(member: &MemberMap) -> PathBuf {
    Path::new(&member.path).join(DOT_DIR).join("displaced")
}

fn has_mark(member: &MemberMap, record: &Record) -> io::Result<bool> {
    match fs::read(mark_path(member)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        read => Ok(read? == record.mark.as_bytes()),
    }
}

/// Marks an open brick if it is displaced and has no mark yet. `notes` is `STATE/bricks`.
pub fn mark_if_displaced(member: &MemberMap, notes: &Path) -> io::Result<()> {
    let path = Path::new(&member.path);
    let Some(_anchor) = Anchor::share(path).filter(|_| fs::anchors::is_displaced(path)) else { return Ok(()) };
    let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
    let file = record_file(member.brick, notes);
    // A record that cannot be read is replaced.
    if let Ok(Some(record)) = file.read::<Record>()
        && record.incarnation == member.incarnation
        && has_mark(member, &record)?
    {
        return Ok(());
    }
    let mark = format!("{:032x}", fs::random(&File::open(path)?));
    fs::replace(&mark_path(member), &mark)?;
    file.write(&Record { incarnation: member.incarnation, mark })
}

/// Fails if the brick was displaced and the anchored directory is not the marked one. Otherwise this deletes the mark,
/// so that a backup can be restored later.
pub fn check_and_clear(member: &MemberMap, notes: &Path) -> anyhow::Result<()> {
    let Some(_anchor) = Anchor::share(Path::new(&member.path)) else { return Ok(()) };
    let file = record_file(member.brick, notes);
    let shown = file.path().display();
    let unreadable = || format!("cannot read {shown}; delete it if the right disk is mounted");
    if !fs::exists(file.path()).with_context(unreadable)? {
        return Ok(());
    }
    let _changing = CHANGING.lock().unwrap_or_else(PoisonError::into_inner);
    let Some(record) = file.read::<Record>().with_context(unreadable)? else { return Ok(()) };
    ensure!(
        record.incarnation != member.incarnation
            || has_mark(member, &record).with_context(|| format!("cannot read {}", mark_path(member).display()))?,
        "its path leads to a copy of the brick, which may lack recent changes: mount the right disk, or delete {shown} to \
         use the copy; then restart brickd or the volume"
    );
    // The mark has to stay for as long as the record does. A brick that has both still opens.
    if let Err(error) = file.remove().and_then(|()| fs::remove_file(mark_path(member)))
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(brick = member.path, "cannot delete the mark of a brick that was displaced: {error}");
    }
    Ok(())
}
