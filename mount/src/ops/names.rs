//! Lookup, create, link, unlink, rmdir and rename.
//!
//! The object's home runs unlink, rmdir and rename, so these are sent there if it is known. After a rename, the home may
//! differ from the set that stores the name.

use crate::changes::{Operation, Origin, Reporter};
use crate::fs::Fs;
use crate::kernel::Told;
use crate::prefetch::Action;
use crate::promise::wait_for;
use crate::state::{Answered, plain_open};
use crate::tables::Asked;
use crate::tables::object_of;
use brickfs_client::volume::Caller;
use brickfs_common::attr::{Attr, Kind};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, Making, ObjectRef, RenameFlags};
use brickfs_common::name::Name;
use futures::future::join;
use std::sync::Arc;

/// How often one lookup starts again because its object was gone before it could be pinned.
const PIN_TRIES: u32 = 100;

impl Fs {
    /// Finds the object of a name.
    pub async fn look_up(self: &Arc<Self>, caller: Caller, (parent, name): (u64, &[u8])) -> Result<Told, Errno> {
        let (directory, wire_name) = self.named(parent, name)?;
        let cached = self.consult(None, &Fop::Lookup { parent: directory, name: wire_name }).await;
        let is_miss = cached.is_none();
        // The program's own request goes out before any prefetch.
        let prefetch = async { self.observe(caller, (Action::Lookup, directory), is_miss) };
        join(self.find(caller, (parent, name), cached), prefetch).await.0
    }

    /// Whether the kernel may have cached a name. Only then can something be mounted on or below it.
    pub fn may_be_cached(self: &Arc<Self>, (parent, name): (u64, &[u8])) -> bool {
        self.with(|state| {
            state.tables.find(state.tables.key(parent, name)).is_some()
                || state.tables.inodes().get(parent).is_some_and(|directory| directory.has_untracked_names)
        })
    }

    /// The relative path of a name, or as much of its end as the mount knows.
    pub fn known_path(self: &Arc<Self>, (parent, name): (u64, &[u8])) -> Vec<u8> {
        let directory = self.with(|state| state.object(parent).map(|it| state.tables.path_of(it.gfid).0));
        let directory = directory.unwrap_or_default();
        [directory.splitn(2, |byte| *byte == b'/').nth(1).unwrap_or_default(), name].concat()
    }

    async fn find(
        self: &Arc<Self>,
        caller: Caller,
        (parent, name): (u64, &[u8]),
        mut cached: Option<Answered>,
    ) -> Result<Told, Errno> {
        let mut tries = PIN_TRIES;
        loop {
            let mut found = match cached.take() {
                Some(found) => found,
                None => self.send_lookup(caller, (parent, name)).await?,
            };
            let attr = found.reply.attr.as_ref();
            let (moved, pinned) = self.with(|state| {
                let may_pin =
                    |attr: &&Attr| attr.kind == Kind::Symlink || attr.kind == Kind::File && state.holds.has_room();
                let pinned = attr.filter(|_| state.pins.is_retrying(caller.pid)).filter(may_pin).cloned();
                (state.after_moved_dirs(caller.pid, parent, attr), pinned)
            });
            wait_for(moved).await;
            let (asked, is_pinned) = (found.asked, pinned.is_some());
            if let Some(attr) = pinned {
                match Box::pin(self.pin(caller, attr)).await {
                    Ok(newer) => found = newer.unwrap_or(found),
                    Err(Errno::ESTALE | Errno::ENOENT) if tries > 0 => {
                        tries -= 1;
                        continue;
                    }
                    Err(errno @ (Errno::EINTR | Errno::EIO)) => return Err(errno),
                    // A client with `--squash-root` may look up a file that it may not open.
                    Err(_) => {}
                }
            }
            let told = self.enter(caller, (parent, name), found).await?;
            return Ok(if is_pinned { self.no_longer_than(asked, told) } else { told });
        }
    }

    /// Newer attributes do not show that a name still leads to their object, so it expires by the time of its own request.
    fn no_longer_than(self: &Arc<Self>, asked: Asked, told: Told) -> Told {
        Told { ttl: told.ttl.min(self.with(|state| state.tables.remaining(asked, state.now()))), ..told }
    }

    /// Asks the servers for a name. If programs open what they look up in the directory, the request opens the file too.
    async fn send_lookup(self: &Arc<Self>, caller: Caller, (parent, name): (u64, &[u8])) -> Result<Answered, Errno> {
        let (directory, name) = self.named(parent, name)?;
        let reply = self.with(|state| {
            let (wants_content, name) = (state.opens_for_reading && state.tables.may_fetch_ahead(parent), name.clone());
            let fop = match state.tables.expects_open(parent) && state.holds.has_room() {
                true => Fop::LookupOpen { parent: directory, name, wants_content },
                false => Fop::Lookup { parent: directory, name },
            };
            state.call(caller, fop)
        });
        let found = reply.await?;
        self.with(|state| {
            state.hold_ahead(&found);
            state.keep_content(caller, &found);
            state.learn(found.reply.parent.as_ref(), found.asked);
            let Some(attr) = &found.reply.attr else { return };
            if attr.kind == Kind::File {
                state.tables.found_file(parent, attr.gfid);
            }
            // Only an object's home grants a lease on it. So the lookup is repeated there, in the background.
            let is_elsewhere = found.reply.answered_by.is_some_and(|set| set != attr.home);
            if is_elsewhere && found.asked.lease.is_none() && state.tables.cache().has_terms() {
                let lookup = Fop::Lookup { parent: directory, name };
                drop(state.call_from(Origin::Direct(None), Some(attr.home), caller.unattended(), lookup));
            }
        });
        Ok(found)
    }

    /// Pins a file or a symbolic link (`tables::pins`). Returns a file's newer attributes.
    async fn pin(self: &Arc<Self>, caller: Caller, attr: Attr) -> Result<Option<Answered>, Errno> {
        let (object, is_file) = (object_of(&attr), attr.kind == Kind::File);
        let answered = self.call(caller, if is_file { plain_open(object) } else { Fop::ReadLink { object } }).await?;
        answered.reply.result.clone()?;
        Ok(self.with(|state| {
            let (target, newer) =
                if is_file { (None, Some(answered)) } else { (Some(answered.data().unwrap_or_default()), None) };
            newer.iter().for_each(|opened| state.hold_with_entry(object, opened));
            let now = state.now();
            state.pins.add(attr, target, now);
            state.expire_pins(now);
            newer
        }))
    }

    /// Gives the kernel the object that a name has led to, with newer attributes if those in the reply will not do.
    pub(super) async fn enter(
        self: &Arc<Self>,
        caller: Caller,
        name: (u64, &[u8]),
        found: Answered,
    ) -> Result<Told, Errno> {
        let (attr, asked) = (found.attr()?, found.asked);
        let told = match self.with(|state| state.may_enter(attr, asked).then(|| state.enter(name, attr, asked))) {
            Some(told) => told,
            None => {
                self.barrier(caller, Operation::Lookup(self.with(|state| state.tables.ino(&attr.gfid)))).await?;
                let newer = self.call(caller, Fop::GetAttr { object: object_of(attr) }).await?;
                let told = newer.attr().map(|attr| self.with(|state| state.enter(name, attr, newer.asked)))?;
                self.no_longer_than(asked, told)
            }
        };
        wait_for(self.with(|state| state.after_drops(told.ino))).await;
        Ok(told)
    }

    /// Creates a file, a directory, a symbolic link or a special file, with a mode and a umask.
    pub async fn make(
        self: &Arc<Self>,
        caller: Caller,
        name: (u64, &[u8]),
        making: (Making, u32, u32),
    ) -> Result<Told, Errno> {
        let made = self.send_make(caller, name, making).await?;
        self.enter(caller, name, made).await
    }

    pub(super) async fn send_make(
        self: &Arc<Self>,
        caller: Caller,
        (parent, name): (u64, &[u8]),
        (making, perm, umask): (Making, u32, u32),
    ) -> Result<Answered, Errno> {
        let (directory, name) = self.named(parent, name)?;
        let fop = Fop::Make { parent: directory, name, making, perm, umask };
        let made = match self.has_writeback() {
            true => Box::pin(self.make_with_writeback(caller, parent, fop)).await?,
            false => self.call(caller, fop).await?,
        };
        self.with(|state| state.learn(made.reply.parent.as_ref(), made.asked));
        Ok(made)
    }

    /// Gives a file another name.
    pub async fn link(self: &Arc<Self>, caller: Caller, ino: u64, name: (u64, &[u8])) -> Result<Told, Errno> {
        self.barrier(caller, Operation::Link(ino)).await?;
        let (object, (new_parent, new_name)) = (self.object(ino)?, self.named(name.0, name.1)?);
        self.with(|state| {
            state.changes.take_late_failure(object.gfid, Reporter::NewName).and(state.report_incomplete(ino))
        })?;
        let linked = self.change(caller, (ino, None), Fop::Link { object, new_parent, new_name }).await?;
        self.with(|state| state.learn(linked.reply.parent.as_ref(), linked.asked));
        self.enter(caller, name, linked).await
    }

    /// Removes a name of anything but a directory.
    pub async fn unlink(self: &Arc<Self>, caller: Caller, name: (u64, &[u8])) -> Result<(), Errno> {
        self.with(|state| super::journals::check_removal(state, name))?;
        self.remove(caller, name, |parent, name| Fop::Unlink { parent, name }).await
    }

    /// Removes an empty directory.
    pub async fn rmdir(self: &Arc<Self>, caller: Caller, name: (u64, &[u8])) -> Result<(), Errno> {
        self.remove(caller, name, |parent, name| Fop::Rmdir { parent, name }).await
    }

    async fn remove(
        self: &Arc<Self>,
        caller: Caller,
        (parent, name): (u64, &[u8]),
        fop: fn(ObjectRef, Name) -> Fop,
    ) -> Result<(), Errno> {
        let (directory, wire_name) = self.named(parent, name)?;
        let fop = fop(directory, wire_name);
        if self.has_writeback() {
            if Box::pin(self.queue_removal(caller, &fop)).await? {
                return Ok(());
            }
            if matches!(fop, Fop::Unlink { .. }) {
                Box::pin(self.check_removal(caller, (parent, name))).await?;
            }
        }
        let (key, target, reply) = self.with(|state| {
            let key = state.tables.key(parent, name);
            let (target, home) = state.begin_removal(key);
            (key, target, state.call_from(Origin::Direct(None), home, caller, fop))
        });
        let removed = reply.await?;
        self.with(|state| state.end_removal(key, target, &removed));
        removed.done()
    }

    /// The object of a name in a rename. The kernel may have cached a name that the tables lack, as it has just after a
    /// restart. If the mount has lost any change, such a name costs a lookup.
    async fn object_to_check(
        self: &Arc<Self>,
        caller: Caller,
        (parent, name): (u64, &[u8]),
        known: Option<u64>,
    ) -> Result<Option<ObjectRef>, Errno> {
        if let Some(ino) = known {
            return Ok(self.object(ino).ok());
        }
        let has_losses = self.with(|state| {
            !state.changes.incomplete.is_empty() || state.changes.late_failures().first_error().is_some()
        });
        if !has_losses || !self.may_be_cached((parent, name)) {
            return Ok(None);
        }
        let (parent, name) = self.named(parent, name)?;
        let reply = self.call(caller, Fop::Lookup { parent, name }).await?.reply;
        match reply.result {
            Ok(_) => Ok(reply.attr.as_ref().map(object_of)),
            Err(Errno::ENOENT) => Ok(None),
            Err(errno) => Err(errno),
        }
    }

    /// Renames.
    pub async fn rename(
        self: &Arc<Self>,
        caller: Caller,
        old: (u64, &[u8]),
        new: (u64, &[u8]),
        flags: RenameFlags,
    ) -> Result<(), Errno> {
        let ((parent, name), (new_parent, new_name)) = (self.named(old.0, old.1)?, self.named(new.0, new.1)?);
        let fop = Fop::Rename { parent, name, new_parent, new_name: new_name.clone(), flags };
        let (keys, known, has_queued_target) = self.with(|state| {
            if state.writeback.is_on {
                // This queues the times of a file that is still open, so the barrier covers them.
                state.make_altered_ordinary(&fop);
            }
            let keys = [old, new].map(|(parent, name)| state.tables.key(parent, name));
            (keys, keys.map(|key| state.tables.find(key)), state.changes.has_queued_name(new_parent.gfid, &new_name))
        });
        let has_unknown_object = known[0].is_none() || known[1].is_none() && self.may_be_cached(new);
        self.barrier(caller, Operation::Rename(known, has_unknown_object)).await?;
        let moved = self.object_to_check(caller, old, known[0]).await?;
        if let Some(moved) = moved {
            self.with(|state| {
                let ino = known[0].unwrap_or_else(|| state.tables.ino(&moved.gfid));
                state.changes.take_late_failure(moved.gfid, Reporter::NewName).and(state.report_incomplete(ino))
            })?;
        }
        let replaced = self.object_to_check(caller, new, known[1]).await?;
        if let Some(replaced) = replaced {
            let moved = [moved, flags.exchange.then_some(replaced)];
            self.with(|state| moved.iter().flatten().try_for_each(|it| state.changes.incomplete.check(it.gfid)))?;
        }
        // A queued removal of the new name is dropped if a copy fails, and the file is then still there.
        if (replaced.is_some() || has_queued_target) && !flags.exchange && self.has_writeback() {
            Box::pin(self.check_removal(caller, new)).await?;
        }
        let reply = self.with(|state| {
            let home = state.begin_rename(keys);
            state.call_from(Origin::Direct(None), home, caller, fop)
        });
        let renamed = reply.await?;
        self.with(|state| {
            state.end_rename(keys, flags.exchange, &renamed);
            keys.into_iter().zip([old.1, new.1]).for_each(|(key, name)| state.tables.spell(key, name));
        });
        renamed.done()
    }
}
