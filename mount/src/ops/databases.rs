//! Lets one mount at a time use a database that shares memory through a mapped file: SQLite in WAL mode, and LMDB.
//!
//! Each host has its own copy of the mapped pages, so two hosts would overwrite each other's commits. Both libraries follow
//! one protocol on a *presence byte* of that file. A process that gets it exclusively is alone: it initialises the memory,
//! and downgrades its lock. Any other takes a shared lock, and trusts the memory.
//!
//! Before the downgrade, the mount takes its *guard*, an exclusive lock of its own on the last possible byte. A shared lock on
//! the presence byte is kept only on the mount that has the guard. So a process trusts only memory that was initialised on
//! its own mount, even if another host has just crashed. A guard ends with the last other lock owner of its file. The
//! guard of the memory lasts longer, until the descriptors that were locked are released.
//!
//! | Guarded file | Purpose |
//! |---|---|
//! | the shared memory | The rule above. |
//! | the file that commits are written to | A mount that has lost its locks cannot finish a write to it. |
//! | an SQLite database | Other mounts refuse a connection's first lock, so it gets "database is locked" and its busy handler runs. A refusal of the presence byte would end with "locking protocol" after 10 s. |
//!
//! Guards are ordinary locks, so they need nothing from the servers, and survive failovers and restarts.

use crate::changes::Origin;
use crate::fs::Fs;
use crate::kernel::Locking;
use crate::promise::Pending;
use crate::state::{Answered, State};
use crate::tables::databases::{Engine, Memory, is_sqlite_shared_range, is_sqlite_writer_range};
use crate::tables::lock_owners::{GUARD, Role};
use brickfs_client::volume::Caller;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::ids::Gfid;
use brickfs_common::locks::{LockKind, LockRange};
use std::sync::Arc;
use std::time::Duration;

/// For how long LMDB's first lock asks again while another mount guards memory that nobody has locked.
const RELEASE_TIME: Duration = Duration::from_millis(500);

/// What a lock means to a database.
enum Step {
    /// An SQLite connection begins to read.
    Connect,
    /// An SQLite connection begins to write. `ops::journals` needs to know that it has succeeded.
    Write(Gfid),
    /// A process tries to become the only user of this memory.
    Claim(Gfid, Engine),
    /// A process is about to use this memory.
    Join(Gfid, Memory),
    /// A process shares the first byte of a file that may be LMDB's memory. It is another program, or an upgrade of the mount
    /// has come between LMDB's two locks.
    Visit,
    /// A process unlocks the presence byte.
    Leave(Gfid),
}

fn step_of(state: &State, Locking { ino, handle, owner, range, kind, waits, .. }: Locking) -> Option<Step> {
    let databases = &state.tables.databases;
    if kind == Some(LockKind::Shared) && is_sqlite_shared_range(range) {
        return (!databases.is_admitted(handle)).then_some(Step::Connect);
    }
    if kind == Some(LockKind::Exclusive) && is_sqlite_writer_range(range) {
        return Some(Step::Write(state.tables.object(ino)?.gfid));
    }
    let memory = databases.memory(ino).filter(|memory| memory.is_presence_byte(range))?;
    let file = state.tables.object(ino)?.gfid;
    // Other programs also lock the first byte of a file named `*-lock`. LMDB asks for it exclusively first, and waits for a
    // shared lock if that fails.
    let role = state.lock_owners.role(file, owner);
    let is_database = memory.engine == Engine::Sqlite || role == Role::Holder || role == Role::Contender && waits;
    match kind {
        Some(LockKind::Exclusive) => Some(Step::Claim(file, memory.engine)),
        Some(LockKind::Shared) => Some(if is_database { Step::Join(file, memory.clone()) } else { Step::Visit }),
        None => Some(Step::Leave(file)),
    }
}

/// Another file in the directory of a database's shared memory, and its inode.
fn sibling(state: &State, memory: &Memory, name: &[u8]) -> Option<(ObjectRef, u64)> {
    let ino = state.tables.find(state.tables.key(memory.directory, name))?;
    Some((state.tables.object(ino)?, ino))
}

fn sqlite_database(state: &State, memory: &Memory) -> Option<(ObjectRef, u64)> {
    sibling(state, memory, &memory.database).filter(|_| memory.engine == Engine::Sqlite)
}

/// The request for the guard of an open file.
fn guard((ino, handle): (u64, u64), pid: u32) -> Result<Locking, Errno> {
    let range = LockRange::new(LockRange::END, LockRange::END)?;
    Ok(Locking { ino, handle, owner: GUARD, range, kind: Some(LockKind::Exclusive), pid, waits: false })
}

fn is_guarded(state: &State, file: Gfid) -> bool {
    state.lock_owners.role(file, GUARD) == Role::Holder
}

/// Makes a process a user of a database's files. Returns those whose guards the mount has to take, each with an inode and
/// a descriptor. It takes none unless one of its processes has the presence byte.
fn files_to_guard(state: &mut State, locking: Locking, file: Gfid, memory: &Memory) -> Vec<(Gfid, (u64, u64))> {
    if !state.lock_owners.of(file).any(|(owner, _)| state.lock_owners.role(file, owner) == Role::Holder) {
        return Vec::new();
    }
    // With OFD locks, a process is another owner on each file.
    let database = sqlite_database(state, memory).and_then(|(ObjectRef { gfid, .. }, ino)| {
        let owners = state.lock_owners.of(gfid).filter(|(owner, _)| *owner != GUARD);
        let (_, handle) = owners.max_by_key(|(owner, handle)| (*owner == locking.owner, *handle))?;
        Some((gfid, (ino, handle)))
    });
    // The process has just opened it. If the descriptor is another's after all, the guard can end early.
    let written = sibling(state, memory, &memory.written_name()).and_then(|(ObjectRef { gfid, .. }, ino)| {
        let descriptors = state.files.numbered().filter(|(_, open)| open.object.gfid == gfid && !open.is_read_only);
        Some((gfid, (ino, descriptors.map(|(handle, _)| handle).max()?)))
    });
    written.into_iter().for_each(|(gfid, (_, handle))| state.lock_owners.add(gfid, locking.owner, handle));
    let all = [database, written, Some((file, (locking.ino, locking.handle)))];
    all.into_iter().flatten().filter(|(gfid, _)| !is_guarded(state, *gfid)).collect()
}

/// Whether a process that closes a descriptor stays an owner, because the file is guarded memory. It loses its locks, as on any
/// file system. But the memory can still be in use: by the child of a daemon, or by a process that has copied its own database.
/// So other mounts stay out until the descriptor that was locked is released, which the kernel does after its last mapping.
pub(super) fn keeps_memory(state: &mut State, (ino, file): (u64, Gfid), owner: u64) -> bool {
    let keeps = state.tables.databases.memory(ino).is_some() && is_guarded(state, file);
    if keeps {
        state.lock_owners.demote(file, owner);
    }
    keeps
}

/// Releases the guard of a file that has no other lock owner left. That of an SQLite database ends with that of its memory,
/// because a connection that was refused earlier can stay an owner.
pub(super) fn release_guards(state: &mut State, object: ObjectRef) -> Vec<Pending<Answered>> {
    if !state.lock_owners.take_unused_guard(object.gfid) {
        return Vec::new();
    }
    let ino = state.tables.ino(&object.gfid);
    let database = state.tables.databases.memory(ino).and_then(|memory| sqlite_database(state, memory));
    let database = database.filter(|(database, _)| state.lock_owners.remove(database.gfid, GUARD));
    let release = |(object, ino)| {
        let origin = Origin::Unlock { ino, owner: GUARD };
        state.call_from(origin, None, Caller::default(), super::locks::unlock_all(object, GUARD))
    };
    [(object, ino)].into_iter().chain(database).map(release).collect()
}

impl Fs {
    /// Sets or removes a lock.
    pub async fn set_lock(self: &Arc<Self>, caller: Caller, locking: Locking) -> Result<(), Errno> {
        match self.with(|state| step_of(state, locking)) {
            None => self.set_plain_lock(caller, locking).await,
            Some(Step::Connect) => Box::pin(self.connect(caller, locking)).await,
            Some(Step::Write(file)) => {
                Box::pin(self.set_plain_lock(caller, locking)).await?;
                self.with(|state| state.lock_owners.promote(file, locking.owner, Role::Holder));
                Ok(())
            }
            Some(Step::Claim(file, engine)) => {
                let result = Box::pin(self.claim(caller, locking, (file, engine))).await;
                let role = if result.is_ok() { Role::Holder } else { Role::Contender };
                self.with(|state| state.lock_owners.promote(file, locking.owner, role));
                result
            }
            Some(Step::Join(file, memory)) => Box::pin(self.join(caller, locking, file, memory)).await,
            Some(Step::Visit) => Box::pin(self.visit(caller, locking)).await,
            Some(Step::Leave(file)) => {
                self.with(|state| state.lock_owners.demote(file, locking.owner));
                self.set_plain_lock(caller, locking).await
            }
        }
    }

    async fn connect(self: &Arc<Self>, caller: Caller, locking: Locking) -> Result<(), Errno> {
        if self.has_foreign_guard(caller, (locking.ino, locking.handle)).await? {
            return Err(self.refuse(locking, Engine::Sqlite));
        }
        self.set_plain_lock(caller, locking).await?;
        self.with(|state| state.tables.databases.admit(locking.handle));
        Ok(())
    }

    /// A process that gets the presence byte initialises the memory. That would destroy it for a process on another mount
    /// that has lost its own lock (`keeps_memory`).
    async fn claim(
        self: &Arc<Self>,
        caller: Caller,
        locking: Locking,
        (file, engine): (Gfid, Engine),
    ) -> Result<(), Errno> {
        if !locking.waits && self.has_lasting_guard(caller, locking, engine).await? {
            // Only an owner can have the role of a contender.
            self.with(|state| state.lock_owners.add(file, locking.owner, locking.handle));
            return Err(self.refuse(locking, engine));
        }
        self.set_plain_lock(caller, locking).await
    }

    /// Whether another mount has the guard of a database's memory, and is not about to release it. That happens just after its
    /// last user's `close` has returned. SQLite tries again by itself, but LMDB asks only once.
    async fn has_lasting_guard(
        self: &Arc<Self>,
        caller: Caller,
        locking: Locking,
        engine: Engine,
    ) -> Result<bool, Errno> {
        let deadline = self.host.now() + RELEASE_TIME;
        while self.has_foreign_guard(caller, (locking.ino, locking.handle)).await? {
            if engine == Engine::Sqlite
                || self.host.now() >= deadline
                || self.test_lock(caller, locking).await?.is_some()
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn join(self: &Arc<Self>, caller: Caller, locking: Locking, file: Gfid, memory: Memory) -> Result<(), Errno> {
        for (gfid, open) in self.with(|state| files_to_guard(state, locking, file, &memory)) {
            match self.set_plain_lock(caller, guard(open, locking.pid)?).await {
                Ok(()) => self.with(|state| state.lock_owners.promote(gfid, GUARD, Role::Holder)),
                Err(Errno::EAGAIN) if gfid == file || self.has_foreign_guard(caller, open).await? => {
                    return Err(self.refuse(locking, memory.engine));
                }
                // A program has locked the whole file. Another mount may have changed it since this process locked it.
                Err(Errno::EAGAIN) => {
                    let object = self.object(open.0)?;
                    let answered = self.call(caller, Fop::GetAttr { object }).await?;
                    answered.attr()?;
                    self.refresh_for_lock(caller, (guard(open, 0)?, object), &answered).await;
                }
                Err(errno) => return Err(errno),
            }
        }
        // A process that waits here for another one of this mount to initialise the memory finds the guard only afterwards.
        self.set_plain_lock(caller, locking).await?;
        if self.with(|state| is_guarded(state, file)) {
            self.with(|state| state.lock_owners.promote(file, locking.owner, Role::Holder));
            return Ok(());
        }
        self.set_plain_lock(caller, Locking { kind: None, waits: false, ..locking }).await?;
        // SQLite also gets here if the last other connection has just closed, and tries again.
        if memory.engine == Engine::Sqlite && !self.has_foreign_guard(caller, (locking.ino, locking.handle)).await? {
            return Err(Errno::EAGAIN);
        }
        Err(self.refuse(locking, memory.engine))
    }

    /// The guard is looked for afterwards, because another mount takes it just before a waiting lock is granted.
    async fn visit(self: &Arc<Self>, caller: Caller, locking: Locking) -> Result<(), Errno> {
        self.set_plain_lock(caller, locking).await?;
        if !self.has_foreign_guard(caller, (locking.ino, locking.handle)).await? {
            return Ok(());
        }
        self.set_plain_lock(caller, Locking { kind: None, waits: false, ..locking }).await?;
        Err(self.refuse(locking, Engine::Lmdb))
    }

    /// Whether another mount has the guard of an open file.
    async fn has_foreign_guard(self: &Arc<Self>, caller: Caller, open: (u64, u64)) -> Result<bool, Errno> {
        let guard = guard(open, 0)?;
        let conflict = self.test_lock(caller, Locking { kind: Some(LockKind::Shared), ..guard }).await?;
        Ok(conflict.is_some_and(|lock| lock.range == guard.range))
    }

    /// Logs why a lock is refused, and returns the error for the program.
    fn refuse(self: &Arc<Self>, Locking { ino, pid, waits, .. }: Locking, engine: Engine) -> Errno {
        let directory = self.with(|state| {
            let (now, parent) = (state.now(), state.tables.parent_object(ino));
            let path = |parent: ObjectRef| state.tables.path_of(parent.gfid).0;
            let path = parent.map_or_else(|| b".../".to_vec(), path);
            state.tables.databases.may_log(now).then_some(path)
        });
        let (what, advice) = match engine {
            Engine::Sqlite => ("an SQLite database in WAL mode", ", or use 'PRAGMA journal_mode=DELETE'"),
            Engine::Lmdb => ("an LMDB database", ""),
        };
        if let Some(directory) = directory {
            tracing::warn!(
                pid,
                "refusing a lock: {what} in '{}' is open on another mount, and two mounts would lose commits because they \
                 cannot share its memory; close it there{advice}",
                directory.escape_ascii()
            );
        }
        if waits { Errno::ENOLCK } else { Errno::EAGAIN }
    }
}
