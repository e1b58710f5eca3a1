//! The space at the target: whether a first copy fits, and how a full target gets rid of what the source has deleted.

use super::files::{FileError, Files, catch_damage, object_of};
use super::gaps::is_reserved;
use super::listing::{Entry, Listing, next_of_both};
use super::meter::Meter;
use super::pairing::{Pairing, Refusal};
use super::site::NoRoom;
use super::target::Target;
use super::tasks::DEPTH_MAX;
use anyhow::{bail, ensure};
use brickfs_admin::interrupts;
use brickfs_common::attr::{Kind, SetAttr};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop};
use brickfs_common::size_text::size;
use std::time::{Duration, Instant};

/// What a snapshot takes on each set, and for each object unless the file system has subvolumes.
const IMAGE_BYTES: u64 = 9 << 20;
const OBJECT_BYTES: u64 = 512;
/// Bricks free the space of deleted files and snapshots in the background.
const FREEING_TIME: Duration = Duration::from_secs(15);
const RETRY_EVERY: Duration = Duration::from_secs(1);

/// Whether a change of the target has failed for lack of space.
pub fn is_full(error: &anyhow::Error) -> bool {
    error.downcast_ref::<FileError>().is_some_and(|it| matches!(it.errno, Errno::ENOSPC | Errno::EDQUOT))
}

/// Runs work that needs the space of something that was just deleted.
pub fn once_freed(mut work: impl FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut end = None;
    loop {
        match work() {
            Err(error) if is_full(&error) || error.is::<NoRoom>() => {
                if Instant::now() > *end.get_or_insert(Instant::now() + FREEING_TIME) {
                    return Err(error);
                }
            }
            result => return result,
        }
        interrupts::sleep_until(Instant::now() + RETRY_EVERY)?;
    }
}

/// Estimates the bytes of a tree's data and of its inodes. It leaves out the rest of a directory after an error.
fn measure(files: &Files) -> anyhow::Result<(u64, u64)> {
    let (mut open, mut data, mut inodes) = (vec![Listing::new(files, files.root(), 0)], 0, 0);
    while let Some(mut listing) = open.pop() {
        interrupts::check()?;
        let attr = match listing.next() {
            Err(error) if error.is_outage => return Err(error.into()),
            Ok(Some((_, attr))) => attr,
            Ok(None) | Err(_) => continue,
        };
        open.push(listing);
        inodes += OBJECT_BYTES;
        if attr.kind != Kind::Directory {
            data += brickfs_common::quota::charge(attr.size, attr.blocks * 512) / u64::from(attr.nlink.max(1));
        } else if open.len() < DEPTH_MAX {
            open.push(Listing::new(files, object_of(&attr), 0));
        }
    }
    Ok((data, inodes))
}

/// Whether a volume is smaller than its snapshot by at least a thousandth.
pub fn has_shrunk(live: &Files, snapshot: &Files) -> anyhow::Result<bool> {
    let total = |files| measure(files).map(|(data, inodes)| data + inodes);
    let before = total(snapshot)?;
    Ok(total(live)? < before - before / 1_000)
}

/// Whether the target's snapshots are full copies. Fails if the mirror does not allow those.
pub fn makes_full_copies(pairing: &Pairing<'_>) -> anyhow::Result<bool> {
    let lacks_reflinks = pairing.far.can_store && pairing.target.lacks_reflinks()?;
    ensure!(
        !lacks_reflinks || pairing.settings.copy,
        Refusal("the target has a brick without reflinks, so each snapshot is a full copy: add --copy".to_owned())
    );
    Ok(lacks_reflinks)
}

/// Refuses an empty target that cannot hold the source and its snapshots even if nothing ever changes.
pub fn check_first_copy(pairing: &Pairing<'_>, target: &Files) -> anyhow::Result<()> {
    let is_copied = makes_full_copies(pairing)?;
    let Ok(Answer::Space(space)) = target.call(Fop::StatFs)?.result else {
        bail!("the target does not tell its space")
    };
    let (data, inodes) = measure(&pairing.source.open(None)?)?;
    let image = target.map().sets_in_use().count() as u64 * IMAGE_BYTES
        + if is_copied { data } else { 0 }
        + if space.total_inodes > 0 { inodes } else { 0 };
    // The oldest snapshot expires only after the next one is taken.
    let count = u64::from(pairing.settings.keep.unwrap_or(1)) + 1;
    let needed = data + inodes + count * image;
    ensure!(
        space.total_bytes == 0 || needed <= space.available_bytes,
        "the target has {} of free space, but the files and {count} snapshots need {}: add bricks, or lower --keep",
        size(space.available_bytes),
        size(needed)
    );
    Ok(())
}

/// Deletes the names and the ends of files that only the target has, before a full comparison needs their space. That
/// comparison deals with whatever this pass misses.
pub fn shed(new: &Files, target: &Target, meter: &Meter) -> anyhow::Result<()> {
    let files = &target.files;
    let list = |copy, original| (copy, Some(Listing::new(files, copy, 0)), Some(Listing::new(new, original, 0)));
    let mut open = vec![list(files.root(), new.root())];
    while let Some((parent, mut copies, mut originals)) = open.pop() {
        interrupts::check()?;
        let Ok(Some(entry)) = catch_damage(next_of_both(&mut copies, &mut originals))? else { continue };
        open.push((parent, copies, originals));
        let Entry { name, before: Some(copy), after, damage: None, .. } = entry else { continue };
        match after {
            _ if is_reserved(open.len() == 1, &name) => {}
            None => {
                let is_removed = catch_damage(target.remove(parent, &name, &copy))?.is_ok();
                meter.count(|counts| counts.changes += u64::from(is_removed))?;
            }
            Some(original) if original.kind != copy.kind => {}
            Some(original) if copy.kind == Kind::Directory && open.len() < DEPTH_MAX => {
                open.push(list(object_of(&copy), object_of(&original)));
            }
            Some(original) if copy.kind == Kind::File && copy.nlink == 1 && original.size < copy.size => {
                let truncate = SetAttr { size: Some(original.size), ..SetAttr::default() };
                catch_damage(files.set_attr(object_of(&copy), truncate))?.ok();
            }
            Some(_) => {}
        }
    }
    Ok(())
}
