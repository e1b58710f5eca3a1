//! The programs that use the volume. Each knows what it may find, and reports anything else.
//!
//! | module | programs | promise |
//! |---|---|---|
//! | `registers` | overwrite, truncate, sync and read single bytes | reads are linearizable; synced data survives everything |
//! | `appends` | append records to a shared file | a request runs exactly once |
//! | `private_names` | create, rename and remove names that nobody else uses | each result is predictable; synced names survive |
//! | `old_trees` | remove trees that have long been synced | replicas agree on a removal that no log has kept |
//! | `rot` | read and write a file that disks damage | no wrong byte is read; no last copy is destroyed; damage is repaired; no false alarm |
//! | `shared_names` | race for a few names with every name operation | N1 to N5 |
//! | `tenants` | change a tree while quotas are set and removed | usage equals a recount |
//! | `sequence` | write numbers across sets while snapshots are taken | a snapshot holds a prefix |
//! | `cached` | read and change data and names through caching mounts | no mount is stale beyond its timeout |
//! | `journal` | write, create and sync through those mounts | a sync or a close succeeds only with its data |
//! | `listings` | list a tree whose metadata disks lose | a listing is complete or fails; no name looks deleted |
//! | `coded` | change, read and delete files while their rows are coded | coding changes no contents, holes or times |
//! | `unpacker` | build and remove trees with `-o writeback` | queued changes are seen, synced, and harm nobody |

mod appends;
mod cached;
pub mod coded;
mod file;
mod floor;
mod journal;
pub mod light;
pub mod listings;
mod old_trees;
mod private_names;
mod registers;
mod rot;
mod sequence;
mod shared_names;
mod tenants;
mod unpacker;

use super::client::{Answered, Client};
use super::cluster::Cluster;
use super::faults::{self, PHASE_MS};
use super::fops::{NEW_FILE, fsync, make, name, rename_with as rename, unlink};
use super::mount::Mount;
use super::oracle::tree::Tree;
use appends::Appends;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Making, ObjectRef};
use brickfs_common::ids::Gfid;
use cached::Watchers;
use futures::FutureExt as _;
use futures::StreamExt as _;
use futures::future::{LocalBoxFuture, OptionFuture, join, select};
use futures::stream::FuturesUnordered;
use journal::Journal;
use old_trees::Pruner;
use private_names::{Creator, Renamer};
use registers::Registers;
use rot::Rot;
use sequence::Sequence;
use shared_names::SharedNames;
use std::pin::pin;
use std::time::Duration;
use tenants::Tenants;
use tokio::time::{Instant, sleep};
use unpacker::Unpacker;

/// Programs start operations for this long, which covers the failovers and heals after the last fault.
const WORK_TIME: Duration = Duration::from_millis(PHASE_MS as u64 + 4_000);

/// The object that a reply is about. ESTALE if a repeated request finds it gone.
fn object_of(answered: Answered) -> Result<ObjectRef, Errno> {
    answered.reply.attr.map(|attr| ObjectRef { gfid: attr.gfid, home: attr.home }).ok_or(Errno::ESTALE)
}

/// All programs of a history.
pub struct Workload<'a> {
    cluster: &'a Cluster,
    clients: &'a [Client],
    registers: [Registers<'a>; 2],
    appends: Appends<'a>,
    renamer: Renamer<'a>,
    creator: Creator<'a>,
    pruner: Pruner<'a>,
    /// `None` on an erasure-coded volume, where the oracle would take a coded page for a destroyed one.
    rot: Option<Rot<'a>>,
    shared_names: SharedNames<'a>,
    tenants: Tenants<'a>,
    pub sequence: Sequence<'a>,
    /// The directory of the file that disks damage.
    outer: ObjectRef,
    watchers: Watchers<'a>,
    /// One for each mount.
    journals: [Journal<'a>; 2],
    unpacker: Unpacker<'a>,
}

impl<'a> Workload<'a> {
    /// Creates the programs' files and syncs them.
    pub async fn set_up(cluster: &'a Cluster, clients: &'a [Client]) -> Option<Workload<'a>> {
        let (client, root) = (&clients[0], ObjectRef { gfid: Gfid::ROOT, home: cluster.manager.map().1.root_home });
        let create = async |parent, text, making| object_of(client.call(make(parent, text, making)).await?);
        let workload = async {
            let outer = create(root, "outer", Making::Directory).await?;
            let dirs = [root, outer, create(outer, "inner", Making::Directory).await?];
            let (first, second) = (create(root, "roaming0", NEW_FILE).await?, create(outer, "data", NEW_FILE).await?);
            let workload = Workload {
                cluster,
                clients,
                registers: [first, second].map(|file| Registers::new(cluster, file)),
                appends: Appends::set_up(cluster, client, create(dirs[2], "log", NEW_FILE).await?).await?,
                renamer: Renamer::new(cluster, dirs, first),
                creator: Creator::new(cluster, dirs),
                pruner: Pruner::set_up(cluster, client, root).await?,
                watchers: Watchers::set_up(cluster, client, root).await?,
                journals: [
                    Journal::set_up(cluster, client, root, "journal0").await?,
                    Journal::set_up(cluster, client, root, "journal1").await?,
                ],
                rot: match cluster.scenario.coding {
                    None => Some(Rot::set_up(cluster, client, create(outer, "rotting", NEW_FILE).await?, 0).await?),
                    Some(_) => None,
                },
                tenants: Tenants::set_up(cluster, client, root).await?,
                sequence: Sequence::set_up(cluster, client, root).await?,
                unpacker: Unpacker::set_up(cluster, client, root).await?,
                outer,
                shared_names: SharedNames::set_up(cluster, client, root).await?,
            };
            client.call(fsync(root)).await.map(|_| workload)
        };
        workload.await.inspect_err(|errno| cluster.fail(format!("the setup fails: {errno}"))).ok()
    }

    /// Runs the programs until each has finished its last operation.
    pub async fn run(&self, mounts: &[Mount]) {
        let (end, [one, other]) = (Instant::now() + WORK_TIME, self.clients) else { unreachable!("two clients") };
        let [first, second] = &self.registers;
        let programs = [
            self.repeat(end, || first.change(one)),
            self.repeat(end, || first.read(other)),
            self.repeat(end, || second.change(other)),
            self.repeat(end, || second.read(one)),
            self.repeat(end, || self.appends.append(one)),
            self.repeat(end, || self.appends.append(other)),
            self.repeat(end, || self.renamer.rename(other)),
            self.repeat(end, || self.creator.create(one)),
            OptionFuture::from(self.rot.as_ref().map(|it| it.run([one, other], end, 1_500))).map(drop).boxed_local(),
            self.repeat(end, || self.pruner.prune(other)),
            self.repeat(end, || self.shared_names.change(one)),
            self.repeat(end, || self.shared_names.change(other)),
            self.repeat(end, || self.tenants.change(one)),
            self.tenants.operate(other).boxed_local(),
            self.sequence.operate(one).boxed_local(),
            self.watchers.change(end, one).boxed_local(),
        ];
        let unpack = || self.unpacker.step(&mounts[2], &mounts[0]);
        let unpacking = mounts.get(2).map(|mount| self.with_faults(mount, self.repeat(end, unpack)));
        let on_mounts = mounts.iter().zip(&self.journals).map(|(mount, it)| self.run_on(mount, it, end));
        programs.into_iter().chain(on_mounts).chain(unpacking).collect::<FuturesUnordered<_>>().count().await;
    }

    /// Runs the programs of an ordinary mount.
    fn run_on<'b>(&'b self, mount: &'b Mount, journal: &'b Journal<'a>, end: Instant) -> LocalBoxFuture<'b, ()> {
        let programs = FuturesUnordered::from_iter([
            self.watchers.watch(end, mount).boxed_local(),
            self.repeat(end, move || journal.step(mount, &self.clients[1])),
            self.repeat(end, move || self.appends.append_through(mount)),
        ]);
        self.with_faults(mount, programs.count().map(drop).boxed_local())
    }

    /// Runs programs beside the faults of their mount. They die with it.
    fn with_faults<'b>(&'b self, mount: &'b Mount, programs: LocalBoxFuture<'b, ()>) -> LocalBoxFuture<'b, ()> {
        let run = async move {
            let work = join(programs, faults::disturb_mount(self.cluster, mount));
            select(pin!(work), pin!(faults::kill_mount(self.cluster, mount))).await;
        };
        run.boxed_local()
    }

    /// Repeats an operation in bursts. The bursts of all programs begin together, so that their operations overlap.
    fn repeat<'b, F>(&'b self, end: Instant, operation: impl Fn() -> F + 'b) -> LocalBoxFuture<'b, ()>
    where
        F: Future<Output = Result<(), String>> + 'b,
    {
        const BURSTS_MS: u64 = 500;
        let program = async move {
            while Instant::now() < end {
                if let Err(finding) = operation().await {
                    return self.cluster.fail(finding);
                }
                if self.cluster.is_one_in(2) {
                    let since_burst = self.cluster.clock.elapsed().as_millis() as u64 % BURSTS_MS;
                    sleep(Duration::from_millis(BURSTS_MS - since_burst) + self.cluster.up_to(10)).await;
                }
            }
        };
        program.boxed_local()
    }

    /// Has the damage found and repaired that no read has met, once the faults are over.
    pub async fn scrub(&self) {
        let Some(rot) = &self.rot else { return };
        rot.scrub(&self.clients[0]).await.unwrap_or_else(|finding| self.cluster.fail(finding));
    }

    /// Reads everything back, once the volume is at rest.
    pub async fn check(&self) {
        let client = &self.clients[0];
        let results = [
            self.registers[0].read_all(client).await,
            self.registers[1].read_all(client).await,
            self.appends.check(client).await,
            self.creator.check(client).await,
            OptionFuture::from(self.rot.as_ref().map(|it| it.check(client))).await.unwrap_or(Ok(())),
            self.journals[0].check(client).await,
            self.journals[1].check(client).await,
        ];
        results.into_iter().filter_map(Result::err).for_each(|finding| self.cluster.fail(finding));
    }

    /// Checks a restored volume, and removes the file that may have pages without a good replica.
    pub async fn check_restored(&self) {
        let client = &self.clients[0];
        let Some(rot) = &self.rot else {
            return self.sequence.check_restored(client).await.unwrap_or_else(|finding| self.cluster.fail(finding));
        };
        rot.check_restored(client).await.unwrap_or_else(|finding| self.cluster.fail(finding));
        let removed = client.call(unlink((self.outer, "rotting"))).await.map(drop);
        let removed = removed.map_err(|errno| format!("the restored volume cannot be changed: {errno}"));
        removed.and(self.sequence.check_restored(client).await).unwrap_or_else(|finding| self.cluster.fail(finding));
    }

    /// Checks that the programs' files have the names that they were given.
    pub fn check_names(&self, tree: &Tree) {
        let results = [self.renamer.check(tree), self.shared_names.check(tree)];
        results.into_iter().filter_map(Result::err).for_each(|finding| self.cluster.fail(finding));
    }
}
