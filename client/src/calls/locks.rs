//! The locks that this client holds, as far as it knows. A greeting announces them with their proofs, in place
//! of what the server has (PROTOCOL 16); calls sent again after it count on top. So a lock counts from its answer on, and is given
//! up when the call that gives it up is made.
//!
//! A call that was given up while it waited for a lock may have got it all the same. Its answer tells; then the server
//! is told again what this owner holds, once no other of its calls is on the way.

mod saved;

use crate::calls::retry::is_retry;
use crate::records::Records;
use brickfs_common::fop::{Answer, Fop, FopReply, LOCKS_OF_CLIENT_MAX, ObjectRef, OwnedLock};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::lock_proofs::{FileProofs, LockProof};
use brickfs_common::locks::{FileLocks, LockKind, LockRange};
use std::collections::{BTreeMap, HashMap, HashSet};

/// A call that asks for a lock or gives one up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LockCall {
    object: ObjectRef,
    owner: u64,
    range: LockRange,
    kind: Option<LockKind>,
    pid: u32,
    /// It is answered when the lock is free, whenever that is.
    pub waits: bool,
}

/// The locks of a file, and their proofs.
pub type HeldFile = (ObjectRef, FileLocks<u64>, FileProofs<u64>);

/// A file and an owner.
type Key = (Gfid, u64);

impl LockCall {
    /// The file has got another home.
    pub fn set_home(&mut self, home: SetId) {
        self.object.home = home;
    }

    /// The call of an operation on locks.
    pub fn of(fop: &Fop) -> Option<LockCall> {
        match *fop {
            Fop::Lock { object, owner, range, kind, pid, waits } => {
                Some(LockCall { object, owner, range, kind, pid, waits })
            }
            _ => None,
        }
    }

    fn key(&self) -> Key {
        (self.object.gfid, self.owner)
    }
}

/// See the file's head.
#[derive(Default)]
pub struct HeldLocks {
    files: BTreeMap<Gfid, HeldFile>,
    /// Calls on their way, by file and owner.
    asking: HashMap<Key, usize>,
    /// Those of them that unlock, or ask for a lock for reading. A greeting has to count on their being granted.
    weakening: Vec<LockCall>,
    /// Calls that were given up, until their answers come.
    abandoned: BTreeMap<u64, LockCall>,
    /// Whom the server may have given more than is known here.
    in_doubt: HashSet<Key>,
    records: Records,
}

impl HeldLocks {
    /// No locks. Later ones are copied to `records`.
    pub fn new(records: Records) -> HeldLocks {
        HeldLocks { records, ..HeldLocks::default() }
    }

    /// Whether no lock is held or asked for.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.asking.is_empty()
    }

    /// A call is made.
    pub fn asked(&mut self, call: &LockCall) {
        self.comes(call);
        if call.kind.is_none() {
            self.weaken(call);
        }
    }

    /// The server refuses to leave two locks of one where there are too many.
    fn splits_too_far(&self, call: &LockCall) -> bool {
        let splits = |(_, locks, _): &HeldFile| locks.splits(call.owner, call.range);
        self.files.get(&call.object.gfid).is_some_and(splits)
            && self.files.values().map(|(_, locks, _)| locks.len()).sum::<usize>() >= LOCKS_OF_CLIENT_MAX
    }

    /// Gives up what an unlock or a downgrade gives up, without waiting for its answer.
    fn weaken(&mut self, call: &LockCall) {
        if call.kind.is_none() {
            if !self.splits_too_far(call) {
                self.set(call, None);
            }
            return;
        }
        let Some(file) = self.files.get_mut(&call.object.gfid) else { return };
        let strong = file.1.of(call.owner).iter().filter(|lock| lock.kind == LockKind::Exclusive);
        let ranges: Vec<LockRange> = strong.filter_map(|lock| lock.range.common(&call.range)).collect();
        for range in ranges {
            saved::change(&self.records, file, (call.owner, range), |(_, locks, _)| {
                // Too many are refused before.
                locks.set(call.owner, range, Some(LockKind::Shared), call.pid).ok();
            });
        }
    }

    /// Nothing of a file is open any more, so nothing of it is locked.
    pub fn forget_file(&mut self, gfid: &Gfid) {
        if let Some(file) = self.files.remove(gfid) {
            saved::erase(&self.records, &file);
        }
    }

    /// It was answered. Answers what is to be asked now.
    pub fn answered(&mut self, call: &LockCall, reply: &FopReply) -> Vec<Fop> {
        // An unlock too: a lock that was asked for before it may have been answered since.
        match &reply.result {
            Ok(Answer::Data(proof)) => self.set(call, LockProof::decode(proof)),
            Ok(_) => self.set(call, None),
            Err(_) => {}
        }
        self.is_over(call)
    }

    /// Nobody waits for it any more; `was_sent`: the server may have it. Answers what is to be asked now.
    pub fn abandon(&mut self, request: u64, call: &LockCall, was_sent: bool) -> Vec<Fop> {
        if !was_sent {
            if call.kind.is_none() {
                // Given up here, and still to be given up there.
                self.in_doubt.insert(call.key());
            }
            return self.is_over(call);
        }
        self.abandoned.insert(request, *call);
        vec![Fop::CancelLock { object: call.object, request }]
    }

    /// An answer came that nobody waits for. Answers what is to be asked now.
    pub fn answered_late(&mut self, reply: &FopReply) -> Vec<Fop> {
        let Some(call) = self.abandoned.remove(&reply.request) else { return Vec::new() };
        if is_retry(reply) {
            // It may have run or not, and nobody asks again.
            self.in_doubt.insert(call.key());
        }
        if reply.result.is_ok() && call.kind.is_some() {
            if call.kind == Some(LockKind::Shared) {
                self.weaken(&call);
            }
            self.in_doubt.insert(call.key());
        }
        self.is_over(&call)
    }

    fn set(&mut self, call: &LockCall, proof: Option<LockProof>) {
        let empty = || (call.object, FileLocks::default(), FileProofs::default());
        let file = self.files.entry(call.object.gfid).or_insert_with(empty);
        let proven = proof.map_or(call.range, |proof| proof.range);
        saved::change(&self.records, file, (call.owner, proven), |(_, locks, proofs)| {
            proofs.set(call.owner, proven, proof);
            // The server refuses what is too much before it is known here.
            locks.set(call.owner, call.range, call.kind, call.pid).ok();
        });
        if file.1.is_empty() {
            self.files.remove(&call.object.gfid);
        }
    }

    fn is_over(&mut self, call: &LockCall) -> Vec<Fop> {
        if let Some(at) = self.weakening.iter().position(|other| other == call) {
            self.weakening.swap_remove(at);
        }
        saved::end_call(&self.records, call);
        let key = call.key();
        if let Some(count) = self.asking.get_mut(&key) {
            *count -= 1;
            if *count > 0 {
                return Vec::new();
            }
            self.asking.remove(&key);
        }
        if self.in_doubt.remove(&key) { self.tell(call.object, call.owner) } else { Vec::new() }
    }

    /// What makes the server's view of an owner that of this client; none of it can be refused, for it only gives back.
    fn tell(&self, object: ObjectRef, owner: u64) -> Vec<Fop> {
        let set = |range, kind, pid| Fop::Lock { object, owner, range, kind, pid, waits: false };
        let mut fops = Vec::new();
        let mut at = Some(0);
        let held = self.files.get(&object.gfid).map_or(&[][..], |(_, locks, _)| locks.of(owner));
        for lock in held {
            if let Some(first) = at.filter(|first| *first < lock.range.first())
                && let Ok(gap) = LockRange::new(first, lock.range.first() - 1)
            {
                fops.push(set(gap, None, 0));
            }
            fops.push(set(lock.range, Some(lock.kind), lock.pid));
            at = lock.range.last().checked_add(1).filter(|next| *next <= LockRange::END);
        }
        if let Some(Ok(rest)) = at.map(|first| LockRange::new(first, LockRange::END)) {
            fops.push(set(rest, None, 0));
        }
        fops
    }

    /// Takes what is held of these sets, which another node is told of from now on. The calls that were given up are left
    /// to the next greeting; for those that go there as well see `leaves` and `comes`.
    pub fn take_of(&mut self, is_of: impl Fn(SetId) -> bool) -> Vec<HeldFile> {
        let given_up: Vec<_> = self.weakening.extract_if(.., |call| is_of(call.object.home)).collect();
        given_up.iter().for_each(|call| self.weaken(call));
        let taken: Vec<Gfid> = self.files.values().filter(|file| is_of(file.0.home)).map(|file| file.0.gfid).collect();
        taken.iter().filter_map(|gfid| self.files.remove(gfid)).collect()
    }

    /// Takes the locks of a file that has got another home, as `take_of` does for a set.
    pub fn take_file(&mut self, gfid: &Gfid) -> Option<HeldFile> {
        let given_up: Vec<_> = self.weakening.extract_if(.., |call| call.object.gfid == *gfid).collect();
        given_up.iter().for_each(|call| self.weaken(call));
        self.files.remove(gfid)
    }

    /// Adds what another node was told of before.
    pub fn add(&mut self, held: HeldFile) {
        saved::write(&self.records, &held);
        // Nothing of this file was held here: its set is led from here only now.
        self.files.insert(held.0.gfid, held);
    }

    /// A call goes to another node.
    pub fn leaves(&mut self, call: &LockCall) {
        // What was in doubt of its owner the greeting there puts right.
        self.is_over(call);
    }

    /// A call comes that was another node's.
    pub fn comes(&mut self, call: &LockCall) {
        saved::begin_call(&self.records, call);
        self.weakening.extend(Some(*call).filter(|call| call.kind != Some(LockKind::Exclusive)));
        *self.asking.entry(call.key()).or_default() += 1;
    }

    /// What a greeting announces. It tells the server of no call that was given up.
    pub fn announce(&mut self) -> Vec<OwnedLock> {
        std::mem::take(&mut self.weakening).iter().for_each(|call| self.weaken(call));
        for call in std::mem::take(&mut self.abandoned).into_values() {
            self.is_over(&call);
        }
        self.in_doubt.clear();
        let mut all = Vec::new();
        for (&gfid, (_, locks, proofs)) in &self.files {
            for (owner, lock) in locks.all() {
                let pieces = proofs.split(owner, lock).into_iter();
                all.extend(pieces.map(|(lock, proof)| OwnedLock { gfid, owner, lock, proof }));
            }
        }
        all
    }

    /// All locks were lost; answers the files.
    pub fn lose_all(&mut self) -> Vec<ObjectRef> {
        self.in_doubt.clear();
        std::mem::take(&mut self.files).into_values().map(|file| self.lose(&file)).collect()
    }

    /// Records that locks which were taken from this table are lost. Returns their file.
    pub fn lose(&self, file: &HeldFile) -> ObjectRef {
        saved::lose(&self.records, file);
        file.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use LockKind::{Exclusive, Shared};
    use brickfs_common::errno::Errno;

    const OBJECT: ObjectRef = ObjectRef { gfid: Gfid([1; 16]), home: SetId(0) };

    fn lock(first: u64, last: u64, kind: Option<LockKind>) -> LockCall {
        let range = LockRange::new(first, last).unwrap();
        LockCall { object: OBJECT, owner: 1, range, kind, pid: 9, waits: true }
    }

    fn fop(first: u64, last: u64, kind: Option<LockKind>, pid: u32) -> Fop {
        let range = LockRange::new(first, last).unwrap();
        Fop::Lock { object: OBJECT, owner: 1, range, kind, pid, waits: false }
    }

    fn done(request: u64) -> FopReply {
        FopReply::done(request)
    }

    fn announced(held: &mut HeldLocks) -> Vec<(u64, u64, LockKind)> {
        let all = held.announce();
        all.iter().map(|owned| (owned.lock.range.first(), owned.lock.range.last(), owned.lock.kind)).collect()
    }

    #[test] // PROTOCOL 16
    fn a_lock_counts_from_its_answer_until_it_is_given_up() {
        let mut held = HeldLocks::default();
        let (take, give) = (lock(0, 9, Some(Exclusive)), lock(5, 9, None));
        held.asked(&take);
        assert!(announced(&mut held).is_empty());
        held.answered(&take, &done(1));
        assert_eq!(announced(&mut held), [(0, 9, Exclusive)]);
        held.asked(&give);
        assert_eq!(announced(&mut held), [(0, 4, Exclusive)], "before its answer");
        held.answered(&give, &done(2));
        held.asked(&take);
        held.answered(&take, &FopReply::failed(3, Errno::EAGAIN));
        assert_eq!(announced(&mut held), [(0, 4, Exclusive)]);
        assert_eq!(held.lose_all(), [OBJECT]);
        assert!(announced(&mut held).is_empty() && held.asking.is_empty());
    }

    #[test]
    fn what_a_call_given_up_has_got_is_given_back() {
        let mut held = HeldLocks::default();
        let read = lock(10, 19, Some(Shared));
        held.asked(&read);
        held.answered(&read, &done(1));
        let write = lock(0, 29, Some(Exclusive));
        held.asked(&write);
        assert_eq!(held.abandon(2, &write, true), [Fop::CancelLock { object: OBJECT, request: 2 }]);
        // The same owner asks again before the answer comes.
        let again = lock(0, 4, Some(Shared));
        held.asked(&again);
        assert!(held.answered_late(&done(2)).is_empty(), "another call is on its way");
        let told = held.answered(&again, &done(3));
        assert_eq!(
            told,
            [
                fop(0, 4, Some(Shared), 9),
                fop(5, 9, None, 0),
                fop(10, 19, Some(Shared), 9),
                fop(20, LockRange::END, None, 0),
            ]
        );
        assert!(held.in_doubt.is_empty() && held.asking.is_empty());
    }

    #[test] // PROTOCOL 16
    fn what_is_held_and_asked_for_goes_with_its_set() {
        let (mut from, mut to) = (HeldLocks::default(), HeldLocks::default());
        let (take, more) = (lock(0, 9, Some(Exclusive)), lock(20, 29, Some(Exclusive)));
        from.asked(&take);
        from.answered(&take, &done(1));
        from.asked(&more);
        assert!(from.take_of(|set| set != SetId(0)).is_empty());
        from.take_of(|set| set == SetId(0)).into_iter().for_each(|held| to.add(held));
        from.leaves(&more);
        to.comes(&more);
        assert!(announced(&mut from).is_empty() && from.asking.is_empty());
        assert_eq!(announced(&mut to), [(0, 9, Exclusive)]);
        to.answered(&more, &done(2));
        assert_eq!(announced(&mut to).len(), 2);
        assert!(to.asking.is_empty());
    }

    #[test]
    fn a_call_given_up_that_got_nothing_leaves_nothing_to_do() {
        let mut held = HeldLocks::default();
        let call = lock(0, LockRange::END, Some(Exclusive));
        held.asked(&call);
        held.abandon(1, &call, true);
        assert!(held.answered_late(&FopReply::failed(1, Errno::EINTR)).is_empty());
        held.asked(&call);
        assert!(held.abandon(2, &call, false).is_empty(), "it was never sent");
        held.asked(&call);
        held.abandon(3, &call, true);
        assert!(announced(&mut held).is_empty());
        assert!(held.answered_late(&done(3)).is_empty(), "a greeting has said what is held");
        assert!(held.asking.is_empty() && held.abandoned.is_empty());
        // A lock to the end of the file leaves no rest behind it.
        held.asked(&call);
        held.answered(&call, &done(4));
        assert_eq!(held.tell(OBJECT, 1), [fop(0, LockRange::END, Some(Exclusive), 9)]);
    }

    #[test] // PROTOCOL 16
    fn a_lock_for_reading_in_place_of_one_for_writing_counts_from_the_call_on() {
        let mut held = HeldLocks::default();
        let write = lock(0, 9, Some(Exclusive));
        held.asked(&write);
        held.answered(&write, &done(1));
        let read = lock(5, 19, Some(Shared));
        held.asked(&read);
        assert_eq!(announced(&mut held), [(0, 4, Exclusive), (5, 9, Shared)], "others may read there by now");
        held.answered(&read, &done(2));
        assert_eq!(announced(&mut held), [(0, 4, Exclusive), (5, 19, Shared)]);
    }

    #[test]
    fn an_unlock_that_overtakes_the_answer_to_a_lock_leaves_nothing() {
        let mut held = HeldLocks::default();
        let (take, give) = (lock(0, 9, Some(Exclusive)), lock(0, 9, None));
        held.asked(&take);
        held.asked(&give);
        held.answered(&take, &done(1));
        assert!(announced(&mut held).is_empty(), "another client may have the lock by now");
        held.answered(&give, &done(2));
        assert!(announced(&mut held).is_empty());
        held.asked(&take);
        held.answered(&take, &done(3));
        held.forget_file(&OBJECT.gfid);
        assert!(announced(&mut held).is_empty());
    }

    #[test]
    fn an_unlock_that_was_never_sent_is_told_all_the_same() {
        let mut held = HeldLocks::default();
        let (take, give) = (lock(0, 9, Some(Exclusive)), lock(0, 4, None));
        held.asked(&take);
        held.answered(&take, &done(1));
        held.asked(&give);
        let told = held.abandon(2, &give, false);
        let expected = [fop(0, 4, None, 0), fop(5, 9, Some(Exclusive), 9), fop(10, LockRange::END, None, 0)];
        assert_eq!(told, expected);
        held.asked(&give);
        held.abandon(3, &give, true);
        assert_eq!(held.answered_late(&FopReply::failed(3, Errno::EHOSTDOWN)), expected, "or was sent back");
    }
}
