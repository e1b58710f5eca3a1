//! Reads the state that a mount has left in an upgrade. If this fails, the new program cannot take over from the last release:
//! undo the change, or raise `STATE_VERSION` and keep reading the old state.
//!
//! `state-1.hex` has the used part of the ledger and of the records, and `Saved`. Its mount had a locked and written file, a
//! blocked flock, a temporary file, a removed directory, a listing with 32-bit offsets, and a file in a snapshot.

use super::{STATE_VERSION, Saved};
use crate::ledger::{Memory, SharedLedger};
use crate::linux::Linux;
use crate::record_log::RecordLog;
use brickfs_client::records::{Records, Table};
use brickfs_client::volume::{Caller, Volume};
use brickfs_common::locks::LockRange;
use brickfs_mount::{Consistency, Fs, Inheritance, Locking};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

fn part(name: &str) -> Vec<u8> {
    let lines = include_str!("state-1.hex").lines().skip_while(|line| *line != format!("[{name}]")).skip(1);
    let digits: String = lines.take_while(|line| !line.starts_with('[')).collect();
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()).collect()
}

fn memory(name: &str) -> Memory {
    let memory = Memory::new().unwrap();
    for (word, bytes) in memory.words().iter().zip(part(name).chunks(8)) {
        word.store(u64::from_le_bytes(bytes.try_into().unwrap()), Relaxed);
    }
    memory
}

#[test]
fn the_state_of_version_1_is_read_whole() {
    assert_eq!(STATE_VERSION, 1);
    let bytes = part("saved");
    let (saved, rest) = postcard::take_from_bytes::<Saved>(&bytes).unwrap();
    // The order of a map's entries may differ.
    assert_eq!((rest.len(), postcard::to_vec(&saved).unwrap().len()), (0, bytes.len()));

    let records = Records::new(Arc::new(RecordLog::open(memory("records"))));
    let (ledger, inheritance) = SharedLedger::inherit(memory("ledger"), 1);
    let volume = Volume::restore(&records, None).unwrap();
    let (host, _jobs) = Linux::new();
    let fs = Fs::mount(&volume, Arc::new(host), volume.root(), Consistency::Coherent);
    fs.use_32_bit_inodes();
    let reclaims = fs.take_over(Box::new(ledger), Inheritance { records: records.clone(), ..inheritance }, saved.mount);
    let count = |table| fs.counts().into_iter().find(|(name, _)| *name == table).unwrap().1;
    assert_eq!(["inodes", "files", "dirs", "lock_owners", "unsynced"].map(count), [9, 4, 2, 1, 1]);
    assert_eq!((volume.map().name.as_str(), reclaims.opens.len()), ("demo", 4));

    // The client erases a lock's record only if it has understood it. Its server does not exist.
    volume.resume(&reclaims).unwrap();
    let (lock, handle) = records.load::<u64>(Table::LockOwners)[0];
    let ino = u64::from(lock.gfid.ino() as u32);
    let unlock = Locking { ino, handle, owner: lock.number, range: LockRange::ALL, kind: None, pid: 0, waits: false };
    assert_eq!(records.keys(Table::Locks).len(), 1);
    brickfs_mount::spawn(async move { _ = fs.set_lock(Caller::default(), unlock).await });
    assert_eq!(records.keys(Table::Locks).len(), 0);
    volume.shutdown();
}
