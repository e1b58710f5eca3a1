//! The ctime scan: finds what may have changed before a power loss, if the trail cannot tell (PROTOCOL 19). It reads every
//! inode of the brick.

use super::unreadable::gaps;
use super::{PosixStore, object, place};
use crate::BrickStore as _;
use crate::condition::BrickCondition as _;
use crate::fs::{self, File, Stat};
use crate::heal::Scan;
use crate::posix::{errno, open_dir};
use crate::unreadable::{Gap, UnreadableStore as _, is_damage};
use crate::walker::{Area, Found, Walker};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use brickfs_common::name::RESERVED_ROOT_NAME;
use brickfs_replication::key::{Key, TO_END};
use rustix::fs::AtFlags;
use std::collections::BTreeSet;

/// Keys that a scan tells; with more all are in doubt.
const SCANNED_MAX: usize = 1 << 20;
const OBJECTS_PER_STEP: usize = 4_096;

pub(super) fn all_data(gfid: Gfid) -> Key {
    Key::Data { gfid, start: 0, end: TO_END }
}

/// Calls `each` with the names in a directory, one after the other.
pub fn each_name(dir: &File, each: &mut dyn FnMut(&[u8]) -> Result<(), Errno>) -> Result<(), Errno> {
    for entry in fs::entries(open_dir(dir, b".")?).map_err(errno)? {
        each(&entry.map_err(errno)?.name)?;
    }
    Ok(())
}

/// The id that a name of ours begins with.
pub fn id_of(name: &[u8]) -> Option<Gfid> {
    std::str::from_utf8(name.get(..32)?).ok()?.parse().ok()
}

fn is_since(stat: &Stat, time: Timestamp) -> bool {
    Timestamp { sec: stat.st_ctime, nsec: stat.st_ctime_nsec as u32 } >= time
}

fn lstat(dir: &File, name: &[u8]) -> Result<Stat, Errno> {
    fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map_err(errno)
}

/// Every key that is here, none twice.
#[cfg(test)]
pub fn list_keys(store: &mut PosixStore, each: &mut dyn FnMut(Key)) -> Result<(), Errno> {
    let (looker, mut walker) = (super::look::looker(store)?, Walker::new(&store.path, Area::ALL, Walker::START));
    while walker.position().is_some() {
        for Found { gfid, .. } in walker.step(3)? {
            looker.keys(&gfid, place::any_dir(store, &gfid)?.as_deref())?.into_iter().for_each(&mut *each);
        }
    }
    Ok(())
}

/// The keys of everything with a ctime of `time` or later: the object, its `Data` key and, for a directory, its entries.
/// The `Data` key of a directory makes the heal look for the names that were removed from it.
///
/// An unreadable object is left to a comparison, because its heal from this brick could turn a good copy into a stand-in.
pub fn scan_changed_since(store: &mut PosixStore, time: Timestamp) -> Result<Scan, Errno> {
    let (mut scan, mut damage) = (Scan::default(), None);
    let walked = walk(store, time, &mut damage, &mut |key| match scan.keys.len() < SCANNED_MAX {
        true => scan.keys.push(key),
        false => scan.is_cut = true,
    });
    if let Some(error) = walked.err().or(damage) {
        if !is_damage(error) || !store.has_cluster_9() {
            return Err(error);
        }
        store.check_disk()?;
        tracing::warn!(brick = %store.path.display(), "the scan after a power loss has met unreadable metadata: {error}");
        store.unreadable.request_comparison();
        // A listing that fails can hide readable objects.
        scan.is_cut |= walked.is_err();
    }
    Ok(scan)
}

fn walk(
    store: &mut PosixStore,
    since: Timestamp,
    damage: &mut Option<Errno>,
    each: &mut dyn FnMut(Key),
) -> Result<(), Errno> {
    let mut walker = Walker::new(&store.path, &[Area::Files, Area::Dirs, Area::Orphans], Walker::START);
    while walker.position().is_some() {
        for Found { gfid, area } in walker.step(OBJECTS_PER_STEP)? {
            if area == Area::Orphans && !store.orphaned.contains(&gfid) {
                // A filed part counts for the reason given at `walk_nameless`. A replica that lacks one needs no
                // heal, because the deletion of a part is decided durably and is repeated.
                each(Key::Object { gfid });
            }
            let walked = match area {
                Area::Dirs => walk_dir(store, gfid, since, each),
                _ => walk_file(store, gfid, since, each),
            };
            match walked {
                Err(error) if is_damage(error) => *damage = Some(error),
                other => other?,
            }
        }
    }
    walk_claims(store, since, each)?;
    walk_nameless(store, each);
    walk_transactions(store, each)
}

/// See `HealStore::nameless_keys`.
pub fn nameless_keys(store: &mut PosixStore) -> Result<Vec<Key>, Errno> {
    let mut keys = Vec::new();
    walk_nameless(store, &mut |key| keys.push(key));
    walk_transactions(store, &mut |key| keys.push(key))?;
    Ok(keys)
}

fn walk_file(store: &mut PosixStore, gfid: Gfid, since: Timestamp, each: &mut dyn FnMut(Key)) -> Result<(), Errno> {
    match object::reach(store, &gfid)? {
        Some(at) if is_since(&fs::lstat(&at.path).map_err(errno)?, since) => {}
        _ => return Ok(()),
    }
    each(Key::Object { gfid });
    each(all_data(gfid));
    Ok(())
}

fn walk_dir(store: &mut PosixStore, gfid: Gfid, since: Timestamp, each: &mut dyn FnMut(Key)) -> Result<(), Errno> {
    let Some(dir) = place::any_dir(store, &gfid)? else {
        each(Key::Object { gfid }); // a handle that leads nowhere
        return Ok(());
    };
    if !is_since(&fs::fstat(&dir).map_err(errno)?, since) {
        return Ok(());
    }
    each(Key::Object { gfid });
    each(all_data(gfid));
    each_name(&dir, &mut |name| {
        if gfid != Gfid::ROOT || name != RESERVED_ROOT_NAME {
            each(Key::Entry { parent: gfid, name: name.to_vec() });
        }
        Ok(())
    })
}

fn walk_claims(store: &mut PosixStore, since: Timestamp, each: &mut dyn FnMut(Key)) -> Result<(), Errno> {
    for parent in store.claim_parents()? {
        let dir = open_dir(store.claims.dir(), parent.hex().as_bytes())?;
        if is_since(&fs::fstat(&dir).map_err(errno)?, since) {
            each(Key::Object { gfid: parent });
            each(all_data(parent));
        }
        each_name(&dir, &mut |name| {
            if lstat(&dir, name).map_or_else(|error| error != Errno::ENOENT, |stat| is_since(&stat, since)) {
                each(Key::Entry { parent, name: name.to_vec() });
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// Every parked object and orphan counts, however old. Its deletion changes no directory of the volume, so if a power loss
/// erases it from all logs, only a replica that still has the object can report it.
fn walk_nameless(store: &PosixStore, each: &mut dyn FnMut(Key)) {
    let gfids: BTreeSet<&Gfid> = store.parked_links.keys().chain(&store.parked_dirs).chain(&store.orphaned).collect();
    gfids.into_iter().for_each(|gfid| each(Key::Object { gfid: *gfid }));
}

/// Every record counts, however old. A power loss can erase its deletion here and from all logs, while another replica
/// keeps the deletion.
fn walk_transactions(store: &mut PosixStore, each: &mut dyn FnMut(Key)) -> Result<(), Errno> {
    let mut ids = Vec::new();
    for listed in store.tx_records.dirs().map(|dir| gaps::list(store, dir)) {
        let (found, is_partial) = listed?;
        ids.extend(found);
        if is_partial {
            store.note_needs_fsck();
            store.note_gap(Gap::Transactions)?;
            each(Gap::Transactions.key());
        }
    }
    ids.sort_unstable();
    ids.dedup();
    ids.into_iter().for_each(|gfid| each(Key::Object { gfid }));
    Ok(())
}
