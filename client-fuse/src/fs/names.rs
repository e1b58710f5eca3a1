//! Namespace operations: lookup, create, link, unlink, rmdir and rename.
//!
//! The object's home runs unlink, rmdir and rename, so these are sent there if it is known. After a rename, the home may
//! differ from the set that stores the name.

use super::{Fs, Reply, Told, caching, contents, lock, prefetch, retries};
use crate::prefetch::Action;
use crate::tables::{Asked, DentryKey};
use brickfs_client::volume::Caller;
use brickfs_client::write_behind::Range;
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, FopReply, Making, ObjectRef, RenameFlags};
use brickfs_common::name::Name;
use std::sync::Arc;

/// The continuation of a wait for writes. It is boxed because it is handed from one wait to the next.
type Then = Box<dyn FnOnce(&Arc<Fs>, Result<(), Errno>) + Send>;

impl Fs {
    /// Finds the object of a name.
    pub fn look_up(self: &Arc<Self>, caller: Caller, parent: u64, name: &[u8], done: Reply<Told>) {
        let (object, name) = match self.named(parent, name) {
            Ok(named) => named,
            Err(errno) => return done(Err(errno)),
        };
        let attempt = (caller, retries::TRIES);
        caching::consult(self, None, &Fop::Lookup { parent: object, name: name.clone() }, move |fs, found| {
            let is_miss = found.is_none();
            match found {
                Some(found) => fs.looked_up(attempt, (parent, name), found, done),
                None => fs.try_look_up(attempt, parent, name.as_bytes(), done),
            }
            prefetch::observe(fs, caller, (Action::Lookup, object), is_miss);
        });
    }

    /// Sends a lookup, which may start again `tries` times.
    pub(super) fn try_look_up(
        self: &Arc<Self>,
        (caller, tries): (Caller, u32),
        parent: u64,
        name: &[u8],
        done: Reply<Told>,
    ) {
        let (object, wire_name) = match self.named(parent, name) {
            Ok(named) => named,
            Err(errno) => return done(Err(errno)),
        };
        let (expects_open, may_fetch_ahead) = {
            let mut tables = lock(&self.tables);
            (tables.expects_open(parent), tables.may_fetch_ahead(parent))
        };
        let (parent_ref, name) = (object, wire_name);
        let wants_content = may_fetch_ahead && lock(&self.contents).are_wanted;
        let lookup = Fop::Lookup { parent: parent_ref, name: name.clone() };
        let fop = match expects_open && lock(&self.holds).has_room() {
            true => Fop::LookupOpen { parent: parent_ref, name: name.clone(), wants_content },
            false => lookup.clone(),
        };
        self.submit(caller, fop, move |fs, mut reply, asked| {
            fs.opened_ahead(&mut reply, asked);
            contents::keep_content(fs, caller, &reply, asked);
            caching::lease_at_home(fs, caller, lookup, (&reply, asked));
            fs.learn(reply.parent.as_ref(), asked);
            if let Some(attr) = reply.attr.as_ref().filter(|attr| attr.kind == Kind::File) {
                lock(&fs.tables).found_file(parent, attr.gfid);
            }
            fs.looked_up((caller, tries), (parent, name), (reply, asked), done);
        });
    }

    /// Gives the kernel the reply to a lookup.
    fn looked_up(
        self: &Arc<Self>,
        (caller, tries): (Caller, u32),
        (parent, name): (u64, Name),
        found: (FopReply, Asked),
        done: Reply<Told>,
    ) {
        let old = found.0.attr.as_ref().and_then(|attr| lock(&self.tables).moved_from(attr, parent));
        let fs = self.clone();
        self.moved_dirs.wait(caller.pid, old, move || {
            let is_retrying = lock(&fs.retries).is_retrying(caller.pid);
            match is_retrying {
                true => retries::enter_pinned(&fs, (caller, tries), (parent, name.as_bytes()), found, done),
                false => fs.enter(caller, (parent, name.as_bytes()), found, done),
            }
        });
    }

    /// Makes a file, a directory, a symbolic link or a record.
    pub fn make(self: &Arc<Self>, caller: Caller, name: (u64, &[u8]), making: (Making, u32, u32), done: Reply<Told>) {
        let parent = name.0;
        self.make_with(caller, name, making, move |fs, name, reply, asked| {
            fs.enter(caller, (parent, name), (reply, asked), done);
        });
    }

    /// Submits a make and keeps the books of its directory; `then` gets the name and the reply.
    pub(super) fn make_with(
        self: &Arc<Self>,
        caller: Caller,
        (parent, name): (u64, &[u8]),
        (making, perm, umask): (Making, u32, u32),
        then: impl FnOnce(&Arc<Fs>, &[u8], FopReply, Asked) + Send + 'static,
    ) {
        let (object, wire_name) = match self.named(parent, name) {
            Ok(named) => named,
            Err(errno) => return then(self, name, FopReply::failed(0, errno), self.asked()),
        };
        let fop = Fop::Make { parent: object, name: wire_name.clone(), making, perm, umask };
        self.submit(caller, fop, move |fs, reply, asked| {
            fs.learn(reply.parent.as_ref(), asked);
            then(fs, wire_name.as_bytes(), reply, asked);
        });
    }

    /// Gives a file another name. The reply's attributes are those of the file: its writes come first.
    pub fn link(self: &Arc<Self>, caller: Caller, ino: u64, new_name: (u64, &[u8]), done: Reply<Told>) {
        let (parent, name) = (new_name.0, new_name.1.to_vec());
        self.after_writes(ino, Range::ALL, caller.pid, move |fs, waited| {
            let objects = waited.and_then(|()| Ok((fs.object(ino)?, fs.named(parent, &name)?)));
            let (object, (new_parent, new_name)) = match objects {
                Ok(objects) => objects,
                Err(errno) => return done(Err(errno)),
            };
            lock(&fs.tables).changed(ino);
            fs.submit(caller, Fop::Link { object, new_parent, new_name }, move |fs, reply, asked| {
                fs.learn(reply.parent.as_ref(), asked);
                fs.enter(caller, (parent, &name), (reply, asked), done);
            });
        });
    }

    /// Removes a name of what is not a directory.
    pub fn unlink(self: &Arc<Self>, caller: Caller, parent: u64, name: &[u8], done: Reply<()>) {
        match self.named(parent, name) {
            Ok((object, name)) => {
                let fop = Fop::Unlink { parent: object, name: name.clone() };
                self.remove(caller, (parent, name.as_bytes()), fop, done);
            }
            Err(errno) => done(Err(errno)),
        }
    }

    /// Removes an empty directory.
    pub fn rmdir(self: &Arc<Self>, caller: Caller, parent: u64, name: &[u8], done: Reply<()>) {
        match self.named(parent, name) {
            Ok((object, name)) => {
                let fop = Fop::Rmdir { parent: object, name: name.clone() };
                self.remove(caller, (parent, name.as_bytes()), fop, done);
            }
            Err(errno) => done(Err(errno)),
        }
    }

    fn remove(self: &Arc<Self>, caller: Caller, (parent, name): (u64, &[u8]), fop: Fop, done: Reply<()>) {
        let (key, target, object) = {
            let mut tables = lock(&self.tables);
            let key = tables.key(parent, name);
            let target = tables.find(key);
            if let Some(ino) = target {
                tables.changed(ino);
            }
            tables.takes_name(parent);
            (key, target, target.and_then(|ino| tables.object(ino)))
        };
        self.end_holds(&[object]);
        self.submit_at(object.map(|object| object.home), caller, fop, move |fs, reply, asked| {
            fs.removed(key, target, &reply, asked);
            done(reply.result.map(|_| ()));
        });
    }

    fn removed(&self, key: DentryKey, target: Option<u64>, reply: &FopReply, asked: Asked) {
        {
            let mut tables = lock(&self.tables);
            if reply.result.is_ok() {
                tables.unname(key);
                reply.attr.iter().for_each(|attr| tables.unlinked(attr));
            }
            if let Some(attr) = &reply.parent {
                tables.learn(attr, asked);
            }
            if let Some(ino) = target.filter(|_| reply.result.is_ok() && reply.attr.is_none()) {
                tables.changed(ino); // gone, or nobody knows
            }
        }
        self.learn(reply.attr.as_ref(), asked);
    }

    /// Releases objects that are about to lose a name and are only held; all that are held where one of
    /// them is not known.
    fn end_holds(&self, objects: &[Option<ObjectRef>]) {
        objects.iter().flatten().for_each(|object| retries::unpin(self, *object));
        let releases = {
            let mut holds = lock(&self.holds);
            match objects.iter().all(Option::is_some) {
                true => objects.iter().flatten().flat_map(|object| holds.take_idle_object(&object.gfid)).collect(),
                false => holds.take_idle(),
            }
        };
        self.send_releases(releases);
    }

    /// Renames. The writes of the object that moves come first, so that nobody finds the new name short of
    /// data, and those of what it replaces, whose last descriptor may report them.
    pub fn rename(
        self: &Arc<Self>,
        caller: Caller,
        (parent, name): (u64, &[u8]),
        (new_parent, new_name): (u64, &[u8]),
        flags: RenameFlags,
        done: Reply<()>,
    ) {
        let named = self.named(parent, name).and_then(|old| Ok((old, self.named(new_parent, new_name)?)));
        let (old, new) = match named {
            Ok(named) => named,
            Err(errno) => return done(Err(errno)),
        };
        let (old_key, new_key, source, target) = {
            let tables = lock(&self.tables);
            let (old_key, new_key) = (tables.key(parent, name), tables.key(new_parent, new_name));
            (old_key, new_key, tables.find(old_key), tables.find(new_key))
        };
        let fop = Fop::Rename { parent: old.0, name: old.1, new_parent: new.0, new_name: new.1, flags };
        self.after_all_writes(caller, self.busy_among(source, target), move |fs, waited| match waited {
            Ok(()) => fs.rename_now(caller, (old_key, new_key), (fop, flags), done),
            Err(errno) => done(Err(errno)),
        });
    }

    /// The inodes whose writes a rename waits for: those of the two names, and busy ones that may have names
    /// which are not known here.
    fn busy_among(&self, source: Option<u64>, target: Option<u64>) -> Vec<u64> {
        let busy: Vec<u64> = lock(&self.writes).busy().collect();
        if busy.is_empty() {
            return busy;
        }
        let tables = lock(&self.tables);
        let is_meant = |ino: &u64| Some(*ino) == source || Some(*ino) == target || tables.is_linked(*ino);
        busy.into_iter().filter(is_meant).collect()
    }

    fn after_all_writes(
        self: &Arc<Self>,
        caller: Caller,
        mut inos: Vec<u64>,
        then: impl FnOnce(&Arc<Fs>, Result<(), Errno>) + Send + 'static,
    ) {
        let Some(ino) = inos.pop() else { return then(self, Ok(())) };
        let then: Then = Box::new(then);
        self.after_writes(ino, Range::ALL, caller.pid, move |fs, waited| match waited {
            Ok(()) => fs.after_all_writes(caller, inos, then),
            Err(errno) => then(fs, Err(errno)),
        });
    }

    fn rename_now(
        self: &Arc<Self>,
        caller: Caller,
        (old_key, new_key): (DentryKey, DentryKey),
        (fop, flags): (Fop, RenameFlags),
        done: Reply<()>,
    ) {
        let (moved, targets) = {
            let mut tables = lock(&self.tables);
            let (source, target) = (tables.find(old_key), tables.find(new_key));
            for ino in [source, target].into_iter().flatten() {
                tables.changed(ino);
            }
            tables.takes_name(old_key.parent);
            tables.takes_name(new_key.parent);
            (source.and_then(|ino| tables.object(ino)), target.map(|ino| tables.object(ino)))
        };
        self.end_holds(targets.as_slice());
        let names = match &fop {
            Fop::Rename { name, new_name, .. } => vec![(old_key, name.clone()), (new_key, new_name.clone())],
            _ => Vec::new(),
        };
        self.submit_at(moved.map(|object| object.home), caller, fop, move |fs, reply, asked| {
            fs.renamed((old_key, new_key), flags, &reply, asked);
            names.iter().for_each(|(key, name)| lock(&fs.tables).spell(*key, name.as_bytes()));
            done(reply.result.map(|_| ()));
        });
    }

    fn renamed(&self, (old, new): (DentryKey, DentryKey), flags: RenameFlags, reply: &FopReply, asked: Asked) {
        {
            let mut tables = lock(&self.tables);
            // What took part may have changed since the attributes that were kept meanwhile.
            for ino in [tables.find(old), tables.find(new)].into_iter().flatten() {
                if reply.attr.as_ref().is_none_or(|attr| tables.ino(&attr.gfid) != ino) {
                    tables.changed(ino);
                }
            }
            if reply.result.is_ok() {
                tables.renamed(old, new, flags.exchange);
            }
            for attr in [&reply.parent, &reply.new_parent].into_iter().flatten() {
                tables.learn(attr, asked);
            }
        }
        self.learn(reply.attr.as_ref(), asked);
    }
}
