//! Finds the handles of a brick by inode number.
//!
//! A handle is stored in the directory (bucket) that the first two bytes of its gfid name. The inode number is the gfid's
//! last eight bytes, and since release 0.3.0 it starts with the same two bytes. Reading one bucket finds such an object.
//!
//! Older objects need an index from inode number to bucket. It is kept in memory, so no crash or downgrade can make it
//! wrong. It costs 8 bytes per old object, and one scan of all buckets at the first miss after the brick was opened.

use super::{errno, open_dir, own_names};
use crate::InodeSearch;
use crate::fs::{self, File};
use brickfs_common::errno::Errno;
use brickfs_common::ids::Gfid;
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

/// The sorted keys that a scan has found. A key is the low 48 bits of an inode number, followed by the bucket.
type Scanned = OnceLock<Result<Vec<u64>, Errno>>;

/// The index of old objects. It may list objects that are gone.
#[derive(Default)]
pub(super) struct InodeIndex {
    /// Set when the scan starts. The scan holds a weak reference, and ends early if the brick is closed.
    scanned: Option<Arc<Scanned>>,
    /// The keys of old objects that have arrived since, for example by a heal or a rebalance.
    arrived: BTreeSet<u64>,
}

impl InodeIndex {
    /// Must be called before a handle is created.
    pub fn note_handle(&mut self, gfid: &Gfid) {
        if self.scanned.is_some() {
            self.arrived.extend(key_if_old(gfid));
        }
    }

    /// See `BrickStore::find_inode`.
    pub fn find(&mut self, handles: &File, ino: u64) -> Result<InodeSearch, Errno> {
        let mut found = find_in(handles, bucket_of(ino), ino)?;
        if !found.is_empty() {
            return Ok(InodeSearch::Complete(found));
        }
        let Some(scanned) = self.scanned.clone() else { return self.start_scan(handles) };
        let keys = match scanned.get() {
            Some(Ok(keys)) => keys,
            Some(Err(error)) => {
                self.scanned = None;
                return Err(*error);
            }
            // Its thread could not be started.
            None if Arc::weak_count(&scanned) == 0 && scanned.get().is_none() => return self.start_scan(handles),
            None => return Ok(InodeSearch::Scanning),
        };
        let (first, last) = (ino << 16, ino << 16 | 0xffff);
        let listed = keys[keys.partition_point(|key| *key < first)..].iter().take_while(|key| **key <= last);
        let buckets: BTreeSet<u16> = listed.chain(self.arrived.range(first..=last)).map(|key| *key as u16).collect();
        for bucket in buckets {
            found.extend(find_in(handles, bucket, ino)?);
        }
        Ok(InodeSearch::Complete(found))
    }

    fn start_scan(&mut self, handles: &File) -> Result<InodeSearch, Errno> {
        let handles = fs::dup(handles).map_err(errno)?;
        let scanned = Arc::downgrade(self.scanned.insert(Arc::default()));
        Ok(InodeSearch::NeedsScan(Box::new(move || {
            let keys = scan(&handles, || scanned.strong_count() > 0);
            if let Some(scanned) = scanned.upgrade() {
                scanned.get_or_init(|| keys);
            }
        })))
    }
}

/// The bucket of a new object with this inode number.
fn bucket_of(ino: u64) -> u16 {
    (ino >> 48) as u16
}

fn key_if_old(gfid: &Gfid) -> Option<u64> {
    let bucket = u16::from_be_bytes([gfid.0[0], gfid.0[1]]);
    (bucket != bucket_of(gfid.ino())).then(|| gfid.ino() << 16 | u64::from(bucket))
}

fn scan(handles: &File, is_wanted: impl Fn() -> bool) -> Result<Vec<u64>, Errno> {
    let mut keys = Vec::new();
    for first in own_names(handles)? {
        for second in names_in(handles, &first)? {
            if !is_wanted() {
                return Err(Errno::EINTR);
            }
            let names = names_in(handles, &[&first[..], b"/", &second].concat())?;
            keys.extend(names.iter().filter_map(|name| key_if_old(&gfid_in(name)?)));
        }
    }
    keys.sort_unstable();
    keys.shrink_to_fit();
    Ok(keys)
}

fn find_in(handles: &File, bucket: u16, ino: u64) -> Result<Vec<Gfid>, Errno> {
    let names = names_in(handles, format!("{:02x}/{:02x}", bucket >> 8, bucket & 0xff).as_bytes())?;
    let digits = format!("{ino:016x}");
    let matching = names.iter().filter(|name| name.get(16..32) == Some(digits.as_bytes()));
    Ok(matching.filter_map(|name| gfid_in(name)).collect())
}

fn names_in(handles: &File, path: &[u8]) -> Result<Vec<Vec<u8>>, Errno> {
    match open_dir(handles, path) {
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(Vec::new()),
        dir => own_names(&dir?),
    }
}

/// `None` for the part of a striped file, which has the inode number of its file.
fn gfid_in(name: &[u8]) -> Option<Gfid> {
    let digits = std::str::from_utf8(name.get(..32).filter(|_| !name.ends_with(b".p"))?).ok()?;
    Some(Gfid(u128::from_str_radix(digits, 16).ok()?.to_be_bytes()))
}
