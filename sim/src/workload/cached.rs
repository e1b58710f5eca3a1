//! Programs that watch a few things through caching mounts, while those mounts and a plain client change them in turn.
//!
//! Each change makes the next version of its subject. What a mount shows must fit a version that is at least as new as any
//! that was acknowledged or seen when the read began, or one timeout before that.

use super::object_of;
use crate::client::Client;
use crate::cluster::Cluster;
use crate::fops::{NEW_FILE, create, link, mkdir, name, rename, rmdir, unlink, write};
use crate::mount::Mount;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use std::cell::{Cell, RefCell};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

const SUBJECTS: usize = 3;
const XATTR: &str = "user.version";

/// How a subject shows its version `v`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    /// The file has `v` bytes.
    Data,
    /// Its extended attribute has.
    Xattr,
    /// The file has `v` bytes of the value `v`. It is read with O_DIRECT, which can go to a backup.
    Overwritten,
    /// Its name is `v`.
    Renamed,
    /// The name `0` leads to a file with the mode `v`.
    Replaced,
    /// The name `1` exists if `v` is odd: as a file, a directory or a hard link.
    Toggled,
}

/// What a read has shown.
#[derive(Clone, Copy, Debug)]
enum Seen {
    Version(usize),
    /// Whether the name with this number exists.
    Name(usize, bool),
}

struct Subject<'a> {
    cluster: &'a Cluster,
    kind: Kind,
    dir: ObjectRef,
    file: ObjectRef,
    /// The newest version whose change has begun.
    begun: Cell<usize>,
    /// Stays set if a mount is killed during a change.
    is_changing: Cell<bool>,
    /// When versions were acknowledged or seen.
    known: RefCell<Vec<(Instant, usize)>>,
    /// Makes the mounts read just before and after a change.
    look: Notify,
}

fn with_mode(parent: ObjectRef, text: &str, mode: usize) -> Fop {
    Fop::Make { parent, name: name(text), making: NEW_FILE, perm: mode as u32, umask: 0 }
}

impl Subject<'_> {
    fn calls_for(&self, version: usize) -> Vec<Fop> {
        let (dir, file, bytes) = (self.dir, self.file, vec![1; version]);
        let [old, new] = [version - 1, version].map(|it| it.to_string());
        match self.kind {
            Kind::Data => vec![write(file, 0, &bytes)],
            Kind::Overwritten => vec![write(file, 0, &vec![version as u8; version])],
            Kind::Xattr => vec![Fop::SetXattr { object: file, name: XATTR.into(), value: bytes.into(), flags: 0 }],
            Kind::Renamed => vec![rename((dir, &old), (dir, &new))],
            Kind::Replaced => vec![with_mode(dir, &new, version), rename((dir, &new), (dir, "0"))],
            Kind::Toggled => vec![match version % 6 {
                1 => link(file, (dir, "1")),
                3 => mkdir((dir, "1")),
                4 => rmdir((dir, "1")),
                5 => create((dir, "1")),
                _ => unlink((dir, "1")),
            }],
        }
    }

    /// A power loss on all replicas takes unsynced versions back, so the programs stop once one may have happened.
    fn is_watched(&self) -> bool {
        !self.cluster.manager.any_may_lose()
    }

    fn fail(&self, finding: String) {
        if self.is_watched() {
            self.cluster.fail(format!("{:?} in {}: {finding}", self.kind, self.dir.gfid));
        }
    }

    /// The pauses are long, because a recalled key gets no lease for 2 s.
    async fn keep_changing(&self, end: Instant, call: impl AsyncFn(Fop) -> Result<(), Errno>) {
        while let Some(pause) = Some(self.cluster.up_to(9_000)).filter(|pause| Instant::now() + *pause < end) {
            sleep(pause).await;
            if !self.is_watched() || self.is_changing.replace(true) {
                continue;
            }
            self.look.notify_waiters();
            sleep(self.cluster.up_to(if self.cluster.is_one_in(2) { 3 } else { 30 })).await;
            let version = self.begun.get() + 1;
            self.begun.set(version);
            for fop in self.calls_for(version) {
                let mut result = call(fop.clone()).await;
                // A set has been below its minimum size for long.
                while result == Err(Errno::EROFS) {
                    sleep(self.cluster.up_to(250)).await;
                    result = call(fop.clone()).await;
                }
                if let Err(errno) = result {
                    return self.fail(format!("{fop:?} fails: {errno}"));
                }
            }
            self.known.borrow_mut().push((Instant::now(), version));
            self.is_changing.set(false);
            self.look.notify_waiters();
        }
    }

    async fn keep_reading(&self, end: Instant, mount: &Mount) {
        let mut races = 0;
        while Instant::now() < end && self.is_watched() {
            // A backup is ahead of the lease only while the recall is on its way.
            races = if self.kind == Kind::Overwritten && self.is_changing.get() { races + 1 } else { 0 };
            let pause_ms = if (1..=6).contains(&races) { 15 } else { 1_200 };
            timeout(self.cluster.up_to(pause_ms), self.look.notified()).await.ok();
            let is_due = |(since, _): &&(Instant, usize)| since.elapsed() >= mount.staleness;
            let least = self.known.borrow().iter().filter(is_due).map(|(_, version)| *version).max().unwrap_or(0);
            let seen = match self.read(mount, least).await {
                Ok(seen) => seen,
                Err(errno) => return self.fail(format!("a read fails: {errno}")),
            };
            let Some(version) = (least..=self.begun.get()).find(|version| self.fits(seen, *version)) else {
                let mount = if mount.staleness.is_zero() { "coherent" } else { "loose" };
                return self.fail(format!("the {mount} mount is stale: it shows {seen:?} after version {least}"));
            };
            self.known.borrow_mut().extend((version > least).then(|| (Instant::now(), version)));
        }
    }

    fn fits(&self, seen: Seen, version: usize) -> bool {
        match seen {
            Seen::Version(shown) => shown == version,
            Seen::Name(_, exists) if self.kind == Kind::Toggled => exists == (version % 2 == 1),
            Seen::Name(number, exists) => exists == (number == version),
        }
    }

    async fn read(&self, mount: &Mount, least: usize) -> Result<Seen, Errno> {
        Ok(Seen::Version(match self.kind {
            Kind::Data if self.cluster.is_one_in(2) => {
                // The mount opens a file locally only if it knows the name.
                mount.look_up((self.dir, "0")).await?;
                mount.read_file(self.file, libc::O_RDONLY, 512).await?.len()
            }
            Kind::Data => self.size(mount).await? as usize,
            Kind::Xattr => match mount.get_xattr(self.file, XATTR).await {
                Err(Errno::ENODATA) => 0,
                value => value?.len(),
            },
            Kind::Replaced => retry_if_stale(|| mount.look_up((self.dir, "0"))).await?.perm as usize,
            Kind::Overwritten => self.read_first_byte(mount).await?,
            Kind::Renamed => return self.find(mount, (least + self.cluster.below(3)).saturating_sub(1)).await,
            Kind::Toggled => return self.find(mount, 1).await,
        }))
    }

    /// The smallest of a few sizes in a row. The kernel caches only attributes that it gets repeatedly.
    async fn size(&self, mount: &Mount) -> Result<u64, Errno> {
        let mut size = u64::MAX;
        for _ in 0..=self.cluster.below(5) {
            size = size.min(mount.stat(self.file).await?.size);
        }
        Ok(size)
    }

    /// The stat fetches the lease for the next read. It also shows if this one was ahead of the mount's cache.
    async fn read_first_byte(&self, mount: &Mount) -> Result<usize, Errno> {
        let version =
            mount.read_file(self.file, libc::O_RDONLY | libc::O_DIRECT, 1).await?.first().copied().unwrap_or(0);
        let size = self.size(mount).await?;
        if mount.staleness.is_zero() && size < u64::from(version) {
            self.fail(format!("the coherent mount goes back in time: it shows version {size} after reading {version}"));
        }
        Ok(version.into())
    }

    /// Looks for a name with a lookup or a listing.
    async fn find(&self, mount: &Mount, number: usize) -> Result<Seen, Errno> {
        let text = number.to_string();
        if self.cluster.is_one_in(2) {
            return Ok(Seen::Name(number, mount.list(self.dir, self.cluster.is_one_in(2)).await?.contains(&text)));
        }
        match retry_if_stale(|| mount.look_up((self.dir, &text))).await {
            Err(Errno::ENOENT) => Ok(Seen::Name(number, false)),
            found => found.map(|_| Seen::Name(number, true)),
        }
    }
}

/// The kernel repeats a system call once after ESTALE.
async fn retry_if_stale<T, F: Future<Output = Result<T, Errno>>>(call: impl Fn() -> F) -> Result<T, Errno> {
    match call().await {
        Err(Errno::ESTALE) => call().await,
        result => result,
    }
}

/// See the file's header.
pub struct Watchers<'a>(Vec<Subject<'a>>);

impl<'a> Watchers<'a> {
    pub async fn set_up(cluster: &'a Cluster, client: &Client, root: ObjectRef) -> Result<Watchers<'a>, Errno> {
        let mut subjects = Vec::new();
        for index in 0..SUBJECTS + usize::from(cluster.scenario.replicas > 1) {
            let kind = cluster.rng().pick(&[Kind::Data, Kind::Xattr, Kind::Renamed, Kind::Replaced, Kind::Toggled]);
            let kind = if index < SUBJECTS { kind } else { Kind::Overwritten };
            let dir = object_of(client.call(mkdir((root, &format!("cached{index}")))).await?)?;
            let file = object_of(client.call(with_mode(dir, "0", 0)).await?)?;
            let (begun, is_changing, known, look) = Default::default();
            subjects.push(Subject { cluster, kind, dir, file, begun, is_changing, known, look });
        }
        Ok(Watchers(subjects))
    }

    /// Changes the subjects through a plain client.
    pub async fn change(&self, end: Instant, client: &Client) {
        let programs = self.0.iter().map(|it| it.keep_changing(end, async |fop| client.call(fop).await.map(drop)));
        FuturesUnordered::from_iter(programs).count().await;
    }

    /// Reads and changes them through a mount.
    pub async fn watch(&self, end: Instant, mount: &Mount) {
        let programs = FuturesUnordered::new();
        for subject in &self.0 {
            programs.push(subject.keep_reading(end, mount).boxed_local());
            programs.push(subject.keep_changing(end, async |fop| mount.change(fop).await).boxed_local());
        }
        programs.count().await;
    }
}
