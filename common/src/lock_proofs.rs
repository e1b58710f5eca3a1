//! Proofs of granted locks. A server sends one with each grant, and the client presents it when it reclaims the lock.

use crate::ids::SetId;
use crate::locks::{HeldLock, LockKind, LockRange};
use bytes::{Buf as _, BufMut as _, Bytes};
use std::collections::BTreeMap;

/// Feature of a client: the answer to a granted lock may be `Answer::Data` with an encoded `LockProof`.
pub const FEATURE_LOCK_PROOFS: u64 = 512;
/// Feature of a session: some of its locks were granted without a proof, before cluster version 7.
pub const FEATURE_UNPROVEN_LOCKS: u64 = 1 << 33;
/// Feature of a session, which the server adds: its client has a read-only grant.
pub const FEATURE_READ_ONLY: u64 = 1 << 34;

const ENCODED_BYTES: usize = 51;

/// When a lock was granted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GrantTime {
    /// The file's home at that time.
    pub set: SetId,
    /// The epoch of that set.
    pub epoch: u64,
    /// The clock of its primary, in nanoseconds since 1970.
    pub clock_ns: u64,
}

impl GrantTime {
    /// Whether this grant came later. The clocks of two nodes are compared only if the file has moved in between.
    pub fn is_after(&self, other: &GrantTime) -> bool {
        match self.set == other.set {
            true => (self.epoch, self.clock_ns) > (other.epoch, other.clock_ns),
            false => self.clock_ns > other.clock_ns,
        }
    }
}

/// A server's statement that an owner held a lock at some time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockProof {
    /// The locked bytes.
    pub range: LockRange,
    /// The kind of lock.
    pub kind: LockKind,
    /// The time.
    pub granted: GrantTime,
    /// Authenticates the other fields together with the volume, the file, the mount and the owner.
    pub tag: [u8; 16],
}

impl LockProof {
    /// Whether `lock` is this lock, or what an unlock or a downgrade has left of it.
    pub fn covers(&self, lock: &HeldLock) -> bool {
        self.kind >= lock.kind && self.range.common(&lock.range) == Some(lock.range)
    }

    /// The form on the wire.
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(ENCODED_BYTES);
        bytes.put_u64(self.range.first());
        bytes.put_u64(self.range.last());
        bytes.put_u8(u8::from(self.kind == LockKind::Exclusive));
        bytes.put_u16(self.granted.set.0);
        bytes.put_u64(self.granted.epoch);
        bytes.put_u64(self.granted.clock_ns);
        bytes.put_slice(&self.tag);
        bytes.into()
    }

    /// `None` if the bytes are not a proof.
    pub fn decode(mut bytes: &[u8]) -> Option<LockProof> {
        if bytes.len() != ENCODED_BYTES {
            return None;
        }
        let range = LockRange::new(bytes.get_u64(), bytes.get_u64()).ok()?;
        let kind = if bytes.get_u8() == 0 { LockKind::Shared } else { LockKind::Exclusive };
        let granted = GrantTime { set: SetId(bytes.get_u16()), epoch: bytes.get_u64(), clock_ns: bytes.get_u64() };
        Some(LockProof { range, kind, granted, tag: bytes.try_into().ok()? })
    }
}

/// The newest proof for each byte that an owner has locked in one file. A proof spans the whole lock into which a grant
/// was merged, so there are about as many entries as locks.
#[derive(Clone, Debug)]
pub struct FileProofs<O> {
    /// By owner and last byte. The ranges of an owner do not overlap.
    spans: BTreeMap<(O, u64), (LockRange, LockProof)>,
}

impl<O> Default for FileProofs<O> {
    fn default() -> Self {
        FileProofs { spans: BTreeMap::new() }
    }
}

impl<O: Ord + Copy> FileProofs<O> {
    fn overlapping(&self, owner: O, range: LockRange) -> impl Iterator<Item = (LockRange, LockProof)> {
        let following = self.spans.range((owner, range.first())..=(owner, u64::MAX)).map(|(_, span)| *span);
        following.take_while(move |(span, _)| span.overlaps(&range))
    }

    /// Replaces an owner's proofs in a range.
    pub fn set(&mut self, owner: O, range: LockRange, proof: Option<LockProof>) {
        for (span, old) in self.overlapping(owner, range).collect::<Vec<_>>() {
            self.spans.remove(&(owner, span.last()));
            let rests = span.without(&range).into_iter().flatten();
            self.spans.extend(rests.map(|rest| ((owner, rest.last()), (rest, old))));
        }
        self.spans.extend(proof.map(|proof| ((owner, range.last()), (range, proof))));
    }

    /// Forgets the proofs of these owners.
    pub fn drop_owners(&mut self, is_meant: impl Fn(&O) -> bool) {
        self.spans.retain(|(owner, _), _| !is_meant(owner));
    }

    /// Splits a lock into pieces that each have one proof, or none.
    pub fn split(&self, owner: O, lock: HeldLock) -> Vec<(HeldLock, Option<LockProof>)> {
        let (mut pieces, mut rest) = (Vec::new(), Some(lock.range));
        let piece = |range| HeldLock { range, ..lock };
        for (span, proof) in self.overlapping(owner, lock.range).filter(|(_, proof)| proof.kind >= lock.kind) {
            let [before, behind] = rest.map_or([None; 2], |rest| rest.without(&span));
            pieces.extend(before.map(|range| (piece(range), None)));
            pieces.extend(span.common(&lock.range).map(|range| (piece(range), Some(proof))));
            rest = behind;
        }
        pieces.extend(rest.map(|range| (piece(range), None)));
        pieces
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u64, last: u64) -> LockRange {
        LockRange::new(first, last).unwrap()
    }

    #[test]
    fn a_lock_is_split_by_its_newest_proofs() {
        let mut proofs = FileProofs::default();
        for (owner, range, epoch) in [(1, range(5, 50), 1), (1, range(20, 29), 2), (2, LockRange::ALL, 3)] {
            let granted = GrantTime { set: SetId(3), epoch, clock_ns: 9 };
            let proof = LockProof { range, kind: LockKind::Shared, granted, tag: [7; 16] };
            assert_eq!(LockProof::decode(&proof.encode()), Some(proof));
            proofs.set(owner, range, Some(proof));
        }
        proofs.set(1, range(40, 60), None);
        let split = |kind| -> Vec<_> {
            let pieces = proofs.split(1, HeldLock { range: range(0, 45), kind, pid: 0 }).into_iter();
            pieces.map(|(it, proof)| (it.range.first(), it.range.last(), proof.map(|it| it.granted.epoch))).collect()
        };
        let expected = [(0, 4, None), (5, 19, Some(1)), (20, 29, Some(2)), (30, 39, Some(1)), (40, 45, None)];
        assert_eq!(split(LockKind::Shared), expected);
        assert_eq!(split(LockKind::Exclusive), [(0, 45, None)]);
    }

    #[test]
    fn epochs_order_the_grants_of_one_set_whatever_the_clocks_say() {
        let at = |set, epoch, clock_ns| GrantTime { set: SetId(set), epoch, clock_ns };
        assert!(at(0, 2, 1).is_after(&at(0, 1, 9)) && !at(1, 2, 1).is_after(&at(0, 1, 9)));
    }
}
