//! Copies a client's locks to its `Records`, and reads them after a restart.
//!
//! Each piece of a lock has its own record, so a change costs the same however many locks its owner has. The records never
//! claim more than the server has granted, because one refused lock costs the client all of them.

use super::{HeldFile, HeldLocks, LockCall};
use crate::records::{Key, Records, Table};
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::lock_proofs::{FileProofs, LockProof};
use brickfs_common::locks::{FileLocks, HeldLock, LockKind, LockRange};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// A lock or an unlock, without the fields of its key.
#[derive(PartialEq, Serialize, Deserialize)]
struct Piece {
    home: SetId,
    last: u64,
    /// `None` for an unlock.
    is_exclusive: Option<bool>,
    pid: u32,
    proof: Vec<u8>,
}

impl Piece {
    fn call(&self, key: Key) -> Option<LockCall> {
        let (object, range) =
            (ObjectRef { gfid: key.gfid, home: self.home }, LockRange::new(key.offset, self.last).ok()?);
        let kind = self.is_exclusive.map(|is| if is { LockKind::Exclusive } else { LockKind::Shared });
        Some(LockCall { object, owner: key.number, range, kind, pid: self.pid, waits: false })
    }
}

fn pieces((object, _, proofs): &HeldFile, locks: impl Iterator<Item = (u64, HeldLock)>) -> BTreeMap<Key, Piece> {
    let mut all = BTreeMap::new();
    for (owner, lock) in locks {
        for (HeldLock { range, kind, pid }, proof) in proofs.split(owner, lock) {
            let proof = proof.map(|proof| proof.encode().to_vec()).unwrap_or_default();
            let is_exclusive = Some(kind == LockKind::Exclusive);
            let key = Key { offset: range.first(), ..Table::Locks.key(object.gfid, owner) };
            all.insert(key, Piece { home: object.home, last: range.last(), is_exclusive, pid, proof });
        }
    }
    all
}

/// The pieces of an owner's locks that overlap or touch a range.
fn pieces_near(file: &HeldFile, (owner, range): (u64, LockRange)) -> BTreeMap<Key, Piece> {
    let locks = file.1.of(owner);
    let start = locks.partition_point(|lock| lock.range.last().saturating_add(1) < range.first());
    let near = locks[start..].iter().take_while(|lock| lock.range.first() <= range.last().saturating_add(1));
    pieces(file, near.map(|lock| (owner, *lock)))
}

/// Writes from the last piece to the first, and removes afterwards. So a byte that stays locked always has a record.
fn replace(records: &Records, before: &BTreeMap<Key, Piece>, after: &BTreeMap<Key, Piece>) {
    for (key, piece) in after.iter().rev() {
        if before.get(key) != Some(piece) {
            records.put(*key, piece);
        }
    }
    before.keys().filter(|key| !after.contains_key(*key)).for_each(|key| records.remove(*key));
}

/// Changes an owner's locks within a range.
pub fn change(records: &Records, file: &mut HeldFile, within: (u64, LockRange), edit: impl FnOnce(&mut HeldFile)) {
    if !records.has_store() {
        return edit(file);
    }
    let before = pieces_near(file, within);
    edit(file);
    replace(records, &before, &pieces_near(file, within));
}

/// Saves all locks of a file, whose home may have changed.
pub fn write(records: &Records, file: &HeldFile) {
    replace(records, &BTreeMap::new(), &pieces(file, file.1.all()));
}

/// Removes all locks of a file.
pub fn erase(records: &Records, file: &HeldFile) {
    replace(records, &pieces(file, file.1.all()), &BTreeMap::new());
}

/// The same if their owners still rely on them.
pub fn lose(records: &Records, file: &HeldFile) {
    records.put(Table::LostLocks.key(file.0.gfid, 0), ());
    erase(records, file);
}

/// The key of a call that may give something up.
fn key_of(call: &LockCall) -> Option<Key> {
    let key = Key { offset: call.range.first(), ..Table::Unlocks.key(call.object.gfid, call.owner) };
    (call.kind != Some(LockKind::Exclusive)).then_some(key)
}

/// A call is about to be sent.
pub fn begin_call(records: &Records, call: &LockCall) {
    if let Some(key) = key_of(call) {
        let (home, is_exclusive) = (call.object.home, call.kind.map(|_| false));
        records.put(key, Piece { home, last: call.range.last(), is_exclusive, pid: call.pid, proof: Vec::new() });
    }
}

/// Its result has been saved.
pub fn end_call(records: &Records, call: &LockCall) {
    key_of(call).into_iter().for_each(|key| records.remove(key));
}

impl HeldLocks {
    /// Returns the saved locks of these owners, and removes all others. Unanswered unlocks and downgrades count as done.
    pub fn restore(records: &Records, owners: &BTreeSet<(Gfid, u64)>) -> Vec<HeldFile> {
        let before: BTreeMap<Key, Piece> = records.load::<Piece>(Table::Locks).into_iter().collect();
        let mut held = HeldLocks::default();
        for (key, piece) in &before {
            let Some(call) = piece.call(*key).filter(|call| owners.contains(&call.key())) else { continue };
            let empty = || (call.object, FileLocks::default(), FileProofs::default());
            let (_, locks, proofs) = held.files.entry(key.gfid).or_insert_with(empty);
            proofs.set(call.owner, call.range, LockProof::decode(&piece.proof));
            locks.set(call.owner, call.range, call.kind, call.pid).ok();
        }
        let unlocks = records.load::<Piece>(Table::Unlocks);
        unlocks.iter().filter_map(|(key, piece)| piece.call(*key)).for_each(|call| held.weaken(&call));
        let after: BTreeMap<Key, Piece> = held.files.values().flat_map(|file| pieces(file, file.1.all())).collect();
        replace(records, &before, &after);
        unlocks.iter().for_each(|(key, _)| records.remove(*key));
        held.files.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::HeapStore;
    use brickfs_common::fop::FopReply;
    use std::sync::Arc;

    #[test] // PROTOCOL 16
    fn a_successor_announces_what_its_predecessor_would_have() {
        let object = ObjectRef { gfid: Gfid([1; 16]), home: SetId(0) };
        let ranges = [(0, 9), (0, 3), (4, 6), (7, LockRange::END)].map(|(a, b)| LockRange::new(a, b).unwrap());
        let kinds = [None, Some(LockKind::Shared), Some(LockKind::Exclusive)];
        let call =
            |n: usize| LockCall { object, owner: 1, range: ranges[n % 4], kind: kinds[n % 3], pid: 9, waits: false };
        for n in 0..12 * 12 * 12 {
            let records = Records::new(Arc::new(HeapStore::default()));
            let mut first = HeldLocks::new(records.clone());
            for answered in [call(n), call(n / 12)] {
                first.asked(&answered);
                first.answered(&answered, &FopReply::done(1));
            }
            first.asked(&call(n / 144));
            first.records = Records::default();
            let mut second = HeldLocks::new(records.clone());
            HeldLocks::restore(&records, &BTreeSet::from([call(n).key()])).into_iter().for_each(|it| second.add(it));
            assert_eq!(second.announce(), first.announce(), "case {n}");
            second.forget_file(&object.gfid);
            assert!(records.keys(Table::Locks).is_empty() && records.keys(Table::Unlocks).is_empty(), "case {n}");
        }
    }
}
