//! What replication needs from the shard that owns a set: its lock, its threads and its clients' results.

use crate::commit::Results;
use crate::{SetEngine, Stop};
use brickfs_common::attr::Timestamp;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::ids::{ClientId, Gfid, SetId};
use brickfs_common::replicate::position::Position;
use brickfs_records::effect::Effect;
use brickfs_records::findings::Finding;
use std::sync::MutexGuard;
use tokio::sync::oneshot;

/// Something that the owner of a set has to act on, before it releases the lock.
pub enum Event {
    /// This replica decides from now on. It has read its transaction records.
    TermBegan {
        /// The first epoch of the term.
        since_epoch: u64,
        /// All replicas have lost power and are not equal yet. `ScanDue` follows when they are.
        is_healing: bool,
    },
    /// The replicas of a set have changed, or their roles.
    EpochChanged,
    /// The primary has to run a recovery scan.
    ScanDue,
}

/// A handle to the sets that share one lock.
pub trait Shard: Clone + Send + Sync + 'static {
    /// What the lock guards.
    type State: ShardState;

    /// Takes the lock.
    fn lock(&self) -> MutexGuard<'_, Self::State>;
    /// Acts on an event of a set.
    fn notify(&self, state: &mut Self::State, set: SetId, event: Event);
    /// Runs a task on the shard's worker.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static);
    /// Starts work that waits for a disk on another thread.
    fn run_blocking(&self, work: impl FnOnce(&Self) + Send + 'static);
    /// Makes the volume unhealthy until a comparison clears the finding. It may be called under the lock.
    fn note_finding(&self, set: SetId, finding: &Finding);
    /// Has the replicas of one file, or of the whole set, compared and restored. The receiver learns whether they are equal
    /// afterwards. It may be called under the lock.
    fn restore(&self, set: SetId, file: Option<Gfid>) -> oneshot::Receiver<bool>;

    /// Starts blocking work for its result. The receiver fails if the work was dropped or has panicked.
    fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> oneshot::Receiver<T> {
        let (sender, receiver) = oneshot::channel();
        self.run_blocking(move |_| drop(sender.send(work())));
        receiver
    }
}

/// A shard while it is locked.
pub trait ShardState {
    /// The volume's map.
    fn map(&self) -> &VolumeMap;
    /// The sets that have an open brick here.
    fn bricks(&mut self) -> impl Iterator<Item = &mut SetEngine>;
    /// One of them.
    fn brick(&mut self, set: SetId) -> Option<&mut SetEngine>;
    /// A set for which this node decides.
    fn set(&mut self, set: SetId) -> Result<&mut SetEngine, Stop>;
    /// The time of a decision.
    fn now(&mut self) -> Timestamp;
    /// Rotates the log of a set if it is full.
    fn make_log_room(&mut self, set: SetId);
    /// The stored results of requests.
    fn results(&mut self) -> &mut dyn ReplicatedResults;
}

/// The stored results as replicas exchange them, so that a retry finds its result on the next primary (R6).
pub trait ReplicatedResults: Results {
    /// Whether the result of this effect is stored.
    fn contains(&self, effect: &Effect) -> bool;
    /// The results of a set, as records without steps.
    fn of_set(&self, set: SetId) -> Vec<Effect>;
    /// Drops the results of these effects; with `None`, of all effects of the set.
    fn forget(&mut self, set: SetId, positions: Option<&[Position]>);
    /// The clients that hold a lease.
    fn leased_clients(&self) -> Vec<ClientId>;
    /// Notes a client that holds a lease on the primary.
    fn add_leased_client(&mut self, client: ClientId);
}
