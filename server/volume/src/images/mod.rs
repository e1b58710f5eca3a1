//! Access to the sealed images of all bricks. It needs no open brick, so it also works for stopped volumes and removed sets.
//!
//! | module | job |
//! |---|---|
//! | this one | finds an image, and takes a call to it on this node or another |
//! | `calls` | the calls and their answers |
//! | `repair` | reads and repairs a damaged range with the help of the other images |
//! | `exports` | the images that other bricks are copying |
//! | `damage` | the known damage in this node's images |

pub mod calls;
pub mod damage;
pub mod exports;
pub mod repair;

use crate::{AskNode, BoxFuture, PeerCall, PeerReply};
use brickfs_cluster::state::VolumeState;
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid, NodeId, SetId, VolumeId};
use brickfs_common::snapshot::Snapshot;
use brickfs_common::versions::CLUSTER_VERSION_0_4;
use brickfs_set::Stop;
use brickfs_store::checksums::samples::Merged;
use brickfs_store::format::DOT_DIR;
use brickfs_store::fs;
use brickfs_store::images::path_of;
pub use calls::{Ask, Call, Reply};
use damage::KnownDamage;
use exports::Exports;
use std::collections::HashMap;
use std::future::ready;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::{Semaphore, oneshot};

/// The threads that answer the calls to one brick, and the calls that may wait or run.
const THREADS: usize = 4;
const CALLS_MAX: usize = 256;

/// One brick's image of a snapshot.
#[derive(Clone)]
pub struct ImageAt {
    /// The volume, with its drained sets.
    pub volume: Arc<VolumeState>,
    /// The brick's set.
    pub set: SetId,
    /// The brick.
    pub member: MemberMap,
    /// The snapshot's number.
    pub number: u64,
}

impl ImageAt {
    /// The images that a brick holds, oldest first.
    pub fn all_on(volume: &VolumeState, brick: BrickId) -> Vec<ImageAt> {
        let volume = Arc::new(volume.with_drained().into_owned());
        let Some(set) = volume.map.sets.iter().find(|set| set.member(brick).is_some()) else { return Vec::new() };
        let image = |snapshot: &Snapshot| {
            let member = snapshot.copies(&volume.map, set.id).find(|it| it.brick == brick)?.clone();
            Some(ImageAt { volume: volume.clone(), set: set.id, member, number: snapshot.number })
        };
        volume.snapshots.all.iter().filter_map(image).collect()
    }

    /// Its directory.
    pub fn path(&self) -> PathBuf {
        path_of(Path::new(&self.member.path), self.number)
    }

    /// Whether a file was deleted before the snapshot, but not freed yet. No program can reach it, so its damage is harmless.
    pub fn has_deleted(&self, gfid: Gfid) -> bool {
        let orphan = self.path().join(DOT_DIR).join("orphans").join(gfid.hex());
        !self.volume.map.is_part(gfid) && fs::lstat(orphan.as_path()).is_ok()
    }

    fn snapshot(&self) -> Option<&Snapshot> {
        self.volume.snapshots.all.iter().find(|snapshot| snapshot.number == self.number)
    }

    /// The snapshot's name.
    pub fn name(&self) -> &str {
        self.snapshot().map_or("", |snapshot| &snapshot.name)
    }

    /// The snapshot's other images of a set.
    pub fn others(&self, set: SetId) -> Vec<ImageAt> {
        let copies = self.snapshot().into_iter().flat_map(|snapshot| snapshot.copies(&self.volume.map, set));
        let others = copies.filter(|member| member.brick != self.member.brick);
        others.map(|member| ImageAt { set, member: member.clone(), ..self.clone() }).collect()
    }
}

/// Queues a blocking job for a limited number of threads.
pub type Lane = Box<dyn Fn(Box<dyn FnOnce() + Send>) + Send>;

/// What `Images` needs from the node that it runs on.
pub struct Node {
    /// The node's ID.
    pub id: NodeId,
    /// Calls another node.
    pub ask: AskNode,
    /// See `World::volume_state`.
    pub volumes: Arc<Mutex<HashMap<VolumeId, Arc<VolumeState>>>>,
    /// See `World::cluster_version`.
    pub cluster_version: Arc<AtomicU32>,
    /// Creates a lane with at most this many threads.
    pub new_lane: Box<dyn Fn(usize) -> Lane + Send + Sync>,
}

/// These locks guard plain values that no panic can leave half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// See the module.
pub struct Images {
    /// What reads and scrubs have found.
    pub damage: Arc<KnownDamage>,
    /// See `Exports`.
    pub exports: Exports,
    node: Node,
    /// For each brick with calls under way, so that a disk that hangs delays no other.
    lanes: Mutex<HashMap<BrickId, (Lane, Arc<Semaphore>)>>,
}

impl Images {
    /// Loads the known damage from the node's `notes` directory.
    pub fn new(node: Node, notes: &Path) -> Arc<Images> {
        Arc::new(Images {
            damage: Arc::new(KnownDamage::load(notes)),
            exports: Exports::default(),
            node,
            lanes: Mutex::default(),
        })
    }

    fn find_local(&self, is_it: impl Fn(&Snapshot) -> bool, is_on: impl Fn(SetId, BrickId) -> bool) -> Option<ImageAt> {
        let volumes: Vec<_> = lock(&self.node.volumes).values().cloned().collect();
        volumes.iter().find_map(|volume| {
            let snapshot = volume.snapshots.all.iter().find(|snapshot| is_it(snapshot))?;
            let has_drained = !volume.drained_sets.is_empty();
            let volume = if has_drained { Arc::new(volume.with_drained().into_owned()) } else { volume.clone() };
            snapshot.sets().find_map(|set| {
                let member =
                    snapshot.copies(&volume.map, set).find(|it| it.node == self.node.id && is_on(set, it.brick))?;
                Some(ImageAt { volume: volume.clone(), set, member: member.clone(), number: snapshot.number })
            })
        })
    }

    /// A brick of this node, whether or not it has its image of a snapshot.
    fn find_brick(&self, brick: BrickId, number: u64) -> Option<ImageAt> {
        let volumes: Vec<_> = lock(&self.node.volumes).values().cloned().collect();
        volumes.into_iter().find_map(|volume| {
            let mut sets = volume.map.sets.iter().chain(&volume.drained_sets);
            let (set, member) = sets.find_map(|set| Some((set.id, set.member(brick)?.clone())))?;
            (member.node == self.node.id).then_some(ImageAt { volume, set, member, number })
        })
    }

    /// This node's image of a set in the snapshot with this ID.
    pub fn of_snapshot(&self, id: VolumeId, set: SetId) -> Option<ImageAt> {
        self.find_local(|snapshot| snapshot.id == id, |other, _| other == set)
    }

    /// Queues a call to an image on this node. This never blocks.
    pub fn serve(&self, Call { brick, number, ask }: Call) -> BoxFuture<Result<Reply, Stop>> {
        let image = match ask {
            Ask::Cells(..) => self.find_brick(brick, number),
            _ => self.find_local(|snapshot| snapshot.number == number, |_, other| other == brick),
        };
        let mut lanes = lock(&self.lanes);
        lanes.retain(|_, (_, places)| places.available_permits() < CALLS_MAX);
        let new_lane = || ((self.node.new_lane)(THREADS), Arc::new(Semaphore::new(CALLS_MAX)));
        let (lane, places) = lanes.entry(brick).or_insert_with(new_lane);
        let (Some(image), Ok(place)) = (image, places.clone().try_acquire_owned()) else {
            return Box::pin(ready(Err(Stop::UNAVAILABLE)));
        };
        let (exports, damage) = (self.exports.clone(), self.damage.clone());
        let (sender, answer) = oneshot::channel();
        lane(Box::new(move || {
            let sampled = if let Ask::Sample(gfid, pieces) = &ask { Some((*gfid, pieces.clone())) } else { None };
            let reply = calls::answer(&image, ask, &exports);
            // The image that asks may have got its damage from this one, and may leave before a good copy returns.
            // A deleted file gets no entry: each brick would drop its own after it has caused one on the other, for ever.
            if let (Some((gfid, pieces)), Ok(Reply::Sample(sample))) = (sampled, &reply)
                && let Some(damaged) = Merged::of(std::slice::from_ref(sample), pieces).missing()
                && !image.has_deleted(gfid)
            {
                damage.note(&image.member, image.number, gfid, damaged);
            }
            drop(place);
            drop(sender.send(reply));
        }));
        Box::pin(async move { answer.await.unwrap_or(Err(Errno::EIO)).map_err(Stop::from) })
    }

    /// Calls an image on any node.
    pub async fn ask(&self, image: &ImageAt, ask: Ask) -> Result<Reply, Stop> {
        let call = Call { brick: image.member.brick, number: image.number, ask };
        if image.member.node == self.node.id {
            return self.serve(call).await;
        } else if self.node.cluster_version.load(Ordering::Relaxed) < CLUSTER_VERSION_0_4 {
            return Err(Errno::EOPNOTSUPP.into());
        }
        match (self.node.ask)(image.member.node, image.volume.map.id, image.set, PeerCall::Image(call)).await? {
            PeerReply::Image(reply) => Ok(reply),
            _ => Err(Errno::EPROTO.into()),
        }
    }
}
