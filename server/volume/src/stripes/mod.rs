//! The brick's part in striped volumes. `docs/internals/stripes.md` describes the protocol, and `common::stripes` the
//! geometry. Clients read and write the parts of a file directly. The file's home does whatever needs one decision for
//! all pieces.
//!
//! | module | job |
//! |---|---|
//! | `route` | sorts the calls of clients: run as usual, refuse, or hand to one of the next two |
//! | `resize` | widens and truncates files, and completes that after a crash |
//! | `append` | appends to striped files |
//! | `creation` | creates a part, unless the call for that comes late |
//! | `unsynced` | knows which truncations need no flush |
//! | `fencing` | keeps writes to the parts in order with truncations and with the loss of locks |
//! | `discard` | removes what a client's failed write has left in a piece |
//! | `space` | answers statfs |
//! | `reaper` | frees the parts of deleted files |
//! | `filing` | moves the parts of earlier releases to their present place |
//! | `pieces` | what the home asks the sets that hold the parts |
//! | `inquiry` | answers `heal check` and `volume locate` |

mod append;
mod creation;
mod discard;
pub(super) mod fencing;
mod filing;
pub mod inquiry;
pub mod pieces;
pub(super) mod projects;
pub mod reaper;
mod resize;
pub(super) mod route;
mod space;
mod unsynced;

use super::{State, Volume};
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::Gfid;
use brickfs_common::stripes::Stripes;
use brickfs_set::Stop;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use tokio::sync::OwnedMutexGuard;
pub use unsynced::{Term, UnsyncedTails};

/// A file of a striped volume, at its home.
#[derive(Clone)]
struct Home {
    volume: Volume,
    stripes: Stripes,
    file: ObjectRef,
}

impl Home {
    /// Runs `work` under the volume's lock.
    fn with<T>(&self, work: impl FnOnce(&mut State) -> Result<T, Stop>) -> Result<T, Stop> {
        work(&mut self.volume.lock())
    }

    /// Waits until no other operation works on all pieces of the file.
    async fn turn(&self) -> OwnedMutexGuard<()> {
        self.volume.shared.stripe_turns.of(self.file.gfid).lock_owned().await
    }
}

/// One queue for each file that is being widened, truncated, appended to or deleted, and for each part that is being
/// created. A turn is taken before the volume's lock, never under it.
#[derive(Default)]
pub struct Turns(Mutex<HashMap<Gfid, Weak<tokio::sync::Mutex<()>>>>);

impl Turns {
    fn of(&self, gfid: Gfid) -> Arc<tokio::sync::Mutex<()>> {
        let mut queues = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(queue) = queues.get(&gfid).and_then(Weak::upgrade) {
            return queue;
        }
        if queues.len() == queues.capacity() {
            queues.retain(|_, queue| queue.strong_count() > 0);
        }
        let queue = Arc::default();
        queues.insert(gfid, Arc::downgrade(&queue));
        queue
    }
}
