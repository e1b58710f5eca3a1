//! Keeps an SQLite connection that has lost its locks away from its rollback journal.
//!
//! SQLite locks only the database. A mount that returns from a network partition could therefore still write `NAME-journal`,
//! with pages from before the partition. The next reader would play them back, and so undo the commits of other mounts.
//!
//! Before its first write, a descriptor of a journal takes a shared lock on the last possible byte, and checks that the
//! database's locks still hold. The loss of that lock then fails its writes, including those that wait for a server. Each
//! transaction waits for one more round trip, or for two if the files have different homes.

use crate::changes::Operation;
use crate::fs::Fs;
use crate::state::State;
use crate::tables::databases::database_of_journal;
use crate::tables::lock_owners::{GUARD, Role};
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::locks::{LockKind, LockRange};
use std::sync::Arc;

/// The owner of a descriptor's lock. Like that of an OFD lock, it ends when the descriptor is released.
fn owner_of(handle: u64) -> u64 {
    (GUARD - 1).wrapping_sub(handle)
}

fn file_named(state: &State, (directory, name): (u64, &[u8])) -> Option<ObjectRef> {
    state.tables.object(state.tables.find(state.tables.key(directory, name))?)
}

fn database_of(state: &State, journal: u64) -> Option<ObjectRef> {
    file_named(state, state.tables.databases.journal(journal)?)
}

/// Fails if a connection has lost its locks, unless a newer one has become the database's writer and needs the journal.
fn check_connections(state: &State, ObjectRef { gfid, .. }: ObjectRef) -> Result<(), Errno> {
    let is_writer = |(owner, _): (u64, u64)| owner != GUARD && state.lock_owners.role(gfid, owner) == Role::Holder;
    let is_stale = state.changes.has_lost_locks(gfid) && !state.lock_owners.of(gfid).any(is_writer);
    if is_stale { Err(Errno::EIO) } else { Ok(()) }
}

/// The database, if this descriptor of its journal has no lock yet, and the mount has or had locks on the database.
pub(super) fn needs_lock(state: &State, (ino, handle): (u64, u64)) -> Option<ObjectRef> {
    let (database, journal) = (database_of(state, ino)?, state.tables.object(ino)?);
    let is_used = state.lock_owners.of(database.gfid).next().is_some() || state.changes.has_lost_locks(database.gfid);
    (is_used && state.lock_owners.handle_of(journal.gfid, owner_of(handle)).is_none()).then_some(database)
}

/// Refuses to remove a journal that may be another mount's by now.
pub(super) fn check_removal(state: &State, (directory, name): (u64, &[u8])) -> Result<(), Errno> {
    let database = database_of_journal(name).and_then(|name| file_named(state, (directory, name)));
    database.map_or(Ok(()), |database| check_connections(state, database))
}

/// Fails the open journals of databases whose locks are lost. Their own locks may be on a node that is still reachable.
pub(super) fn fail_journals(state: &mut State, lost: &[ObjectRef]) {
    let is_lost = |ino: &u64| database_of(state, *ino).is_some_and(|it| lost.iter().any(|file| file.gfid == it.gfid));
    let journals = state.tables.databases.journals().filter(is_lost).filter_map(|ino| state.tables.object(ino));
    for journal in Vec::from_iter(journals) {
        state.changes.lose_locks(journal.gfid);
    }
}

impl Fs {
    /// Prepares the first write to a journal. After a failure, its open descriptors fail all I/O.
    pub(super) async fn lock_journal(
        self: &Arc<Self>,
        caller: Caller,
        (ino, handle): (u64, u64),
        database: ObjectRef,
    ) -> Result<(), Errno> {
        let (owner, kind) = (owner_of(handle), Some(LockKind::Shared));
        let range = LockRange::new(LockRange::END, LockRange::END)?;
        let object = self.with(|state| state.usable_file(handle))?.object;
        self.with(|state| state.lock_owners.add(object.gfid, owner, handle));
        let locked = async {
            self.barrier(caller, Operation::Lock(ino, kind)).await?;
            match self
                .call(caller, Fop::Lock { object, owner, range, kind, pid: caller.pid, waits: false })
                .await?
                .done()
            {
                // Another program has locked the whole file, or the server has no room for locks.
                Ok(()) | Err(Errno::EAGAIN | Errno::ENOLCK) => {}
                Err(errno) => return Err(errno),
            }
            if database.home != object.home {
                // A session learns that its locks are lost before it gets any answer.
                self.call(caller, Fop::GetAttr { object: database }).await?.attr()?;
            }
            self.with(|state| check_connections(state, database))
        };
        locked.await.inspect_err(|_| self.with(|state| state.changes.lose_locks(object.gfid)))
    }
}
