//! Blocking file operations on a volume or a snapshot. They address objects directly, so the mirror needs no mount, follows no
//! symbolic link, and has no limit on the length of a path.

use brickfs_client::volume::{Caller, Volume};
use brickfs_common::attr::{Attr, SetAttr};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, Fop, FopReply, Making, ObjectRef, RenameFlags};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::name::Name;
use brickfs_common::stripes::is_partial;
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

/// A failed operation.
#[derive(Debug, thiserror::Error)]
#[error("{volume}: {}", std::io::Error::from_raw_os_error(errno.0))]
pub struct FileError {
    volume: Arc<str>,
    /// Why.
    pub errno: Errno,
    /// Whether a replica set does not answer. Like damage, that gives `EIO`.
    pub is_outage: bool,
}

/// The result of an operation.
pub type FileResult<T> = Result<T, FileError>;

/// Turns an expected error into `None`.
pub fn unless<T>(expected: &[Errno], result: FileResult<T>) -> FileResult<Option<T>> {
    match result {
        Err(error) if expected.contains(&error.errno) => Ok(None),
        other => other.map(Some),
    }
}

/// Separates the errors that concern one object, which is damaged or exceeds a limit of the target's file system, from those
/// that end the attempt. The latter are the outer error.
pub fn catch_damage<T>(result: Result<T, impl Into<anyhow::Error>>) -> anyhow::Result<anyhow::Result<T>> {
    const EUCLEAN: Errno = Errno(117);
    const EBADMSG: Errno = Errno(74);
    const OF_OBJECT: [Errno; 6] = [Errno::EIO, EUCLEAN, EBADMSG, Errno::EFBIG, Errno::EMLINK, Errno::ENAMETOOLONG];
    let is_of_object = |error: &FileError| !error.is_outage && OF_OBJECT.contains(&error.errno);
    let result: anyhow::Result<T> = result.map_err(Into::into);
    match result {
        Err(error) if !error.downcast_ref::<FileError>().is_some_and(is_of_object) => Err(error),
        result => Ok(result),
    }
}

/// The object that these attributes describe.
pub fn object_of(attr: &Attr) -> ObjectRef {
    ObjectRef { gfid: attr.gfid, home: attr.home }
}

/// A connected volume. Dropping it ends its sessions.
pub struct Files {
    volume: Volume,
    /// What error messages call it.
    label: Arc<str>,
    has_lost_locks: Arc<AtomicBool>,
}

impl Drop for Files {
    fn drop(&mut self) {
        self.volume.shutdown();
    }
}

fn root_user() -> Caller {
    Caller { uid: 0, gid: 0, pid: std::process::id() }
}

impl Files {
    /// After the volume has lost a lock, all operations fail with `ENOLCK`.
    pub fn new(volume: Volume, label: &str) -> Files {
        let has_lost_locks = Arc::<AtomicBool>::default();
        let flag = has_lost_locks.clone();
        volume.on_locks_lost(move |_| flag.store(true, Ordering::Relaxed));
        Files { volume, label: label.into(), has_lost_locks }
    }

    /// The newest map.
    pub fn map(&self) -> Arc<VolumeMap> {
        self.volume.map()
    }

    /// The root directory.
    pub fn root(&self) -> ObjectRef {
        self.volume.root()
    }

    /// See [`Volume::losses_count`].
    pub fn losses_count(&self) -> u64 {
        self.volume.losses_count()
    }

    /// An error of this volume.
    pub fn error(&self, errno: Errno) -> FileError {
        FileError { volume: self.label.clone(), errno, is_outage: false }
    }

    /// Fails if the target's files may have moved between sets since its layout had this generation. A listing can miss those.
    pub fn check_layout(&self, generation: u64) -> anyhow::Result<()> {
        let map = self.map();
        anyhow::ensure!(
            !map.is_moving() && map.layout.generation == generation,
            "the target cannot be compared while it is rebalanced: try again afterwards"
        );
        Ok(())
    }

    /// Runs operations at once, each on the given set or else where it belongs. The replies are in the same order.
    pub fn call_all(&self, calls: impl IntoIterator<Item = (Option<SetId>, Fop)>) -> Vec<FileResult<FopReply>> {
        let mut replies = self.exchange(calls);
        if replies.iter().any(|reply| reply.as_ref().is_err_and(|error| error.errno == Errno::EIO))
            && !self.is_reachable()
        {
            replies.iter_mut().filter_map(|reply| reply.as_mut().err()).for_each(|error| error.is_outage = true);
        }
        replies
    }

    fn is_reachable(&self) -> bool {
        let probe = Fop::ReadDir { directory: self.root(), after: u64::MAX, limit: 1, plus: false };
        self.exchange(self.map().sets_in_use().map(|set| (Some(set), probe.clone()))).iter().all(Result::is_ok)
    }

    fn exchange(&self, calls: impl IntoIterator<Item = (Option<SetId>, Fop)>) -> Vec<FileResult<FopReply>> {
        let submit = |(set, fop): (Option<SetId>, Fop)| {
            let (sender, reply) = mpsc::channel();
            let done = Box::new(move |reply| _ = sender.send(reply));
            match set {
                _ if self.has_lost_locks.load(Ordering::Relaxed) => done(FopReply::failed(0, Errno::ENOLCK)),
                Some(set) => self.volume.submit_to(set, root_user(), fop, done),
                None => self.volume.submit(root_user(), fop, done),
            }
            reply
        };
        let replies: Vec<mpsc::Receiver<FopReply>> = calls.into_iter().map(submit).collect();
        self.volume.drive();
        let receive = |reply: mpsc::Receiver<FopReply>| match reply.recv() {
            Ok(FopReply { result: Err(errno), .. }) => Err(self.error(errno)),
            reply => reply.map_err(|_| self.error(Errno::EIO)),
        };
        replies.into_iter().map(receive).collect()
    }

    /// Runs one operation.
    pub fn call(&self, fop: Fop) -> FileResult<FopReply> {
        self.call_all([(None, fop)]).pop().unwrap_or_else(|| Err(self.error(Errno::EIO)))
    }

    /// Runs an operation that answers with attributes.
    fn attr_after(&self, fop: Fop) -> FileResult<Attr> {
        match self.call(fop)?.attr {
            // A part of a striped file has not answered in time.
            Some(attr) if is_partial(&attr) => {
                let attr = self.call(Fop::GetAttr { object: object_of(&attr) })?.attr;
                let error = || FileError { is_outage: !self.is_reachable(), ..self.error(Errno::EIO) };
                attr.filter(|attr| !is_partial(attr)).ok_or_else(error)
            }
            attr => attr.ok_or_else(|| self.error(Errno::EIO)),
        }
    }

    /// Runs an operation that answers with bytes.
    pub fn data(&self, fop: Fop) -> FileResult<Bytes> {
        match self.call(fop)?.result {
            Ok(Answer::Data(data)) => Ok(data),
            _ => Err(self.error(Errno::EPROTO)),
        }
    }

    /// An object's attributes.
    pub fn stat(&self, object: ObjectRef) -> FileResult<Attr> {
        self.attr_after(Fop::GetAttr { object })
    }

    /// `None` if there is no such name.
    pub fn lookup(&self, parent: ObjectRef, name: &Name) -> FileResult<Option<Attr>> {
        unless(&[Errno::ENOENT], self.attr_after(Fop::Lookup { parent, name: name.clone() }))
    }

    /// Finds an object of another snapshot in this one, where it may have another home.
    pub fn find(&self, ObjectRef { gfid, home }: ObjectRef) -> FileResult<Option<Attr>> {
        let map = self.map();
        let (likely, others): (Vec<SetId>, Vec<SetId>) = map.sets_in_use().partition(|set| *set == home);
        match self.find_on(gfid, &likely)? {
            None => self.find_on(gfid, &others),
            found => Ok(found),
        }
    }

    fn find_on(&self, gfid: Gfid, sets: &[SetId]) -> FileResult<Option<Attr>> {
        const MISSING: [Errno; 2] = [Errno::ESTALE, Errno::ENOENT];
        let replies = self.call_all(sets.iter().map(|&home| (None, Fop::GetAttr { object: ObjectRef { gfid, home } })));
        for (set, reply) in sets.iter().zip(replies) {
            let found = match unless(&MISSING, reply)?.and_then(|reply| reply.attr) {
                // Only the home's attributes count.
                Some(attr) if attr.home != *set || is_partial(&attr) => unless(&MISSING, self.stat(object_of(&attr)))?,
                found => found,
            };
            if let Some(attr) = found.filter(|attr| attr.nlink > 0) {
                return Ok(Some(attr));
            }
        }
        Ok(None)
    }

    /// Creates an object that only root may use.
    pub fn make(&self, parent: ObjectRef, name: &Name, making: Making) -> FileResult<Attr> {
        let perm = if making == Making::Directory { 0o700 } else { 0o600 };
        self.attr_after(Fop::Make { parent, name: name.clone(), making, perm, umask: 0 })
    }

    /// Changes attributes.
    pub fn set_attr(&self, object: ObjectRef, set: SetAttr) -> FileResult<()> {
        self.call(Fop::SetAttr { object, set }).map(drop)
    }

    /// Adds a name. Returns false if the name exists.
    pub fn link(&self, object: ObjectRef, new_parent: ObjectRef, name: &Name) -> FileResult<bool> {
        Ok(unless(&[Errno::EEXIST], self.call(Fop::Link { object, new_parent, new_name: name.clone() }))?.is_some())
    }

    /// Renames without replacing anything.
    pub fn rename(&self, from: (ObjectRef, &Name), to: (ObjectRef, &Name)) -> FileResult<()> {
        let (name, new_name) = (from.1.clone(), to.1.clone());
        let flags = RenameFlags { no_replace: true, ..RenameFlags::default() };
        self.call(Fop::Rename { parent: from.0, name, new_parent: to.0, new_name, flags }).map(drop)
    }

    /// Removes a name if it exists.
    pub fn unlink(&self, parent: ObjectRef, name: &Name) -> FileResult<()> {
        unless(&[Errno::ENOENT], self.call(Fop::Unlink { parent, name: name.clone() })).map(drop)
    }

    /// Removes a directory if it exists. Returns false if it is not empty.
    pub fn rmdir(&self, parent: ObjectRef, name: &Name) -> FileResult<bool> {
        let removed = unless(&[Errno::ENOENT], self.call(Fop::Rmdir { parent, name: name.clone() }));
        Ok(unless(&[Errno::ENOTEMPTY], removed)?.is_some())
    }
}
