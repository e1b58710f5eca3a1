//! POSIX locks, whose owner is a process, and flock and OFD locks, whose owner is an open file. All go to the file's home,
//! where they share one table, as on NFS.
//!
//! FLUSH carries the owner whose POSIX locks end. What is left at the last close belonged to the open file. A program that
//! gets a lock sees everything that was written under it elsewhere, because the kernel's outdated pages are dropped first.
//! From the first lock on, the kernel caches no names and no unleased attributes of the directory's other files (`tables`).

use super::databases::{keeps_memory, release_guards};
use crate::changes::{Operation, Origin};
use crate::fs::Fs;
use crate::kernel::Locking;
use crate::promise::wait_for;
use crate::state::{Answered, Order, State};
use crate::tables::appends::LastByte;
use crate::tables::vouched::Due;
use brickfs_client::task::spawn;
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, ObjectRef};
use brickfs_common::ids::Gfid;
use brickfs_common::locks::{HeldLock, LockKind, LockRange};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Instant;

pub(super) fn unlock_all(object: ObjectRef, owner: u64) -> Fop {
    Fop::Lock { object, owner, range: LockRange::ALL, kind: None, pid: 0, waits: false }
}

/// Releases the locks that are left at the last close of a descriptor, without waiting.
pub fn release_remaining(state: &mut State, handle: u64) {
    let Ok(file) = state.file(handle) else { return };
    // The next lock comes through this inode, even if the descriptor has a retired one.
    let ino = state.tables.ino(&file.object.gfid);
    for owner in state.lock_owners.take(file.object.gfid, Some(handle)) {
        drop(state.call_from(Origin::Unlock { ino, owner }, None, Caller::default(), unlock_all(file.object, owner)));
    }
    drop(release_guards(state, file.object));
}

/// The file on which a lock may be taken.
fn file_to_lock(state: &mut State, Locking { ino, handle, range, waits, .. }: Locking) -> Result<ObjectRef, Errno> {
    let object = state.usable_file(handle)?.object;
    if state.is_retired(ino) {
        return Err(Errno::EIO);
    }
    if state.refuses_range(object.gfid, range) {
        // A program that had waited would go on to trust the shared memory.
        return Err(if waits { Errno::ENOLCK } else { Errno::EAGAIN });
    }
    Ok(object)
}

impl Fs {
    /// Sets or removes a lock, whatever it means to a database.
    pub(super) async fn set_plain_lock(self: &Arc<Self>, caller: Caller, locking: Locking) -> Result<(), Errno> {
        let Locking { ino, handle, owner, range, kind, pid, waits } = locking;
        self.barrier(caller, Operation::UseLockOwner(ino, owner)).await?;
        let find = |state: &mut State| match kind {
            Some(_) => file_to_lock(state, locking),
            None if state.is_inherited(handle) => state.object(ino),
            None => state.usable_file(handle).map(|file| file.object),
        };
        let object = match self.with(find) {
            // Its locks are lost, so there is nothing to release.
            Err(Errno::EIO) if kind.is_none() => return Ok(()),
            object => object?,
        };
        match kind {
            // Before the owner is recorded, whose close would wait to release the lock.
            Some(_) if self.backend.is_read_without_lease() => return Err(Errno::ENOLCK),
            Some(_) => self.with(|state| state.lock_owners.add(object.gfid, owner, handle)),
            None if !self.with(|state| state.may_unlock((ino, object.gfid), owner)) => return Ok(()),
            None => {}
        }
        self.barrier(caller, Operation::Lock(ino, kind)).await?;
        let remove_owner = |state: &mut State| {
            state.lock_owners.remove(object.gfid, owner);
            release_guards(state, object)
        };
        let guards = if kind.is_none() && range == LockRange::ALL { self.with(remove_owner) } else { Vec::new() };
        let answered = self.call(caller, Fop::Lock { object, owner, range, kind, pid, waits }).await?;
        join_all(guards).await;
        if kind.is_some() && answered.reply.result.is_ok() {
            self.refresh_for_lock(caller, (locking, object), &answered).await;
        }
        answered.done()
    }

    /// flock(2). Linux gives up a shared lock before it waits for the exclusive one, so two upgrades cannot deadlock.
    pub async fn flock(self: &Arc<Self>, caller: Caller, locking: Locking) -> Result<(), Errno> {
        let result = self.set_lock(caller, locking).await;
        if result != Err(Errno::EDEADLK) {
            return result;
        }
        self.set_lock(caller, Locking { kind: None, waits: false, ..locking }).await?;
        self.set_lock(caller, locking).await
    }

    /// Drops what the mount and the kernel have cached from before a lock was granted.
    pub(super) async fn refresh_for_lock(
        self: &Arc<Self>,
        caller: Caller,
        (locking, object): (Locking, ObjectRef),
        granted: &Answered,
    ) {
        let Locking { ino, owner, handle, .. } = locking;
        let (heard, expired) = self.with(|state| {
            let now = state.now();
            // Another thread of the process may have released all its locks meanwhile.
            state.lock_owners.add(object.gfid, owner, handle);
            state.vouched.granted(object.home, granted.asked.at, now);
            state.tables.expire_attributes(ino);
            let others = state.tables.locked(ino, now);
            state.learn(granted.reply.attr.as_ref(), granted.asked);
            let expired = (!others.is_empty()).then(|| {
                // A file that is held only for its next open may have been replaced elsewhere.
                state.release_idle();
                state.order(ino, Order::Expire(others))
            });
            (state.hear(granted), expired)
        });
        wait_for(expired).await;
        wait_for(self.with(|state| state.refresh((ino, object.gfid), heard))).await;
        let size = granted.reply.attr.as_ref().map_or(0, |attr| attr.size);
        self.tell_end(caller, (ino, handle), (object.gfid, size)).await;
    }

    /// Makes the kernel know that a file has grown. It asks before a read, but not before a write, a sendfile or the use of a
    /// mapping, and has zeros or SIGBUS beyond the end that it knows. The only way to give it a size is to store the last byte.
    async fn tell_end(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, u64),
        (gfid, size): (Gfid, u64),
    ) -> Option<()> {
        // It starts again if this mount changes the file meanwhile, because the byte may then be old.
        loop {
            let (known, offset) = (self.with(|state| state.outgrown_size(gfid, size))?, size - 1);
            // If the kernel does know the size, the byte may be newer in a mapping. A drop writes it back.
            self.with(|state| state.order(ino, Order::Drop((offset, 1)))).await.ok()?;
            let value = *self.read(caller, (ino, handle), (offset, 1)).await.ok()?.first()?;
            self.with(|state| state.order(ino, Order::StoreEnd(gfid, known, LastByte { offset, value }))).await.ok()?;
        }
    }

    /// The first lock that conflicts with this one.
    pub async fn test_lock(self: &Arc<Self>, caller: Caller, locking: Locking) -> Result<Option<HeldLock>, Errno> {
        let Locking { handle, owner, range, kind, .. } = locking;
        let (object, kind) = (self.with(|state| state.usable_file(handle))?.object, kind.ok_or(Errno::EINVAL)?);
        if self.with(|state| state.refuses_range(object.gfid, range)) {
            return Ok(Some(HeldLock { range: LockRange::ALL, kind: LockKind::Exclusive, pid: 0 }));
        }
        match self.call(caller, Fop::TestLock { object, owner, range, kind }).await?.reply.result? {
            Answer::InTheWay(lock) => Ok(lock),
            Answer::Done => Ok(None),
            _ => Err(Errno::EIO),
        }
    }

    /// Releases the locks of a process that has closed a descriptor of the file.
    pub(super) async fn release_locks(self: &Arc<Self>, caller: Caller, (ino, object): (u64, ObjectRef), owner: u64) {
        let file = object.gfid;
        let is_broken = |state: &State| state.lock_owners.handle_of(file, owner).is_some_and(|it| state.is_broken(it));
        // The owner of a broken descriptor stays until the server has answered, for `State::refuses_range`.
        if self.with(|state| {
            state.may_unlock((ino, file), owner)
                && (is_broken(&*state)
                    || keeps_memory(state, (ino, file), owner)
                    || state.lock_owners.remove(file, owner))
        }) {
            // An error means that the server or the lease is gone, and the locks with it.
            self.call(caller.unattended(), unlock_all(object, owner)).await.ok();
            self.with(|state| is_broken(&*state) && state.lock_owners.remove(file, owner));
            join_all(self.with(|state| release_guards(state, object))).await;
        }
    }

    /// Drops the pages of locked files before the lease at a silent set ends. The kernel would otherwise serve data that the
    /// next holder has overwritten (PROTOCOL 16). Reads then wait for the set, which says whether the locks still hold.
    pub(super) fn watch_locks(self: &Arc<Self>, now: Instant) {
        let lease = self.backend.lease();
        for (set, due) in self.with(|state| state.vouched.take_due(now, lease)) {
            let to_ask = self.with(|state| {
                let inodes = state.lock_owners.files().into_iter().map(|file| state.tables.ino(&file));
                let locked = inodes.filter_map(|ino| Some((ino, state.tables.object(ino)?)));
                let locked: Vec<(u64, ObjectRef)> = locked.filter(|(_, object)| object.home == set).collect();
                match (due, &locked[..]) {
                    (_, []) => state.vouched.forget(set),
                    (Due::Ask, [(_, object), ..]) => return Some(*object),
                    (Due::Distrust, _) => locked.iter().for_each(|(ino, _)| state.invalidate(*ino)),
                }
                None
            });
            to_ask.into_iter().for_each(|object| spawn(self.clone().confirm_lease(object)));
        }
    }

    /// Any request will do that only a primary with its lease answers (R5), even if the file is gone.
    async fn confirm_lease(self: Arc<Self>, object: ObjectRef) {
        let answered = self.call(Caller::default(), Fop::GetAttr { object }).await.ok();
        let is_confirmed = |it: &Answered| {
            matches!(it.reply.result, Ok(_) | Err(Errno::ESTALE)) && !self.backend.is_read_without_lease()
        };
        self.with(|state| state.vouched.answered(object.home, answered.filter(is_confirmed).map(|it| it.asked.at)));
    }

    /// Other mounts may hold the locks on these files now, so their open descriptors become unusable.
    pub(crate) fn lose_locks(self: &Arc<Self>, objects: &[ObjectRef]) {
        self.with(|state| {
            super::journals::fail_journals(state, objects);
            for object in objects {
                let ino = state.tables.ino(&object.gfid);
                state.changes.lose_locks(object.gfid);
                state.lock_owners.take(object.gfid, None);
                state.invalidate(ino);
            }
        });
        self.lock_fence.raise();
    }
}
