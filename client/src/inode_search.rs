//! Finds an object by its inode number. The number does not say where the object is, so all sets are asked at once.
//!
//! The home's answer ends the search, whatever the other sets do. The object is missing only if every set says so.

use crate::task;
use crate::volume::{Caller, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::file_handles::{self, Located};
use brickfs_common::fop::FopReply;
use brickfs_common::ids::SetId;
use futures::channel::oneshot;
use futures::stream::{FuturesUnordered, StreamExt as _};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A set with this many unanswered queries is asked only when the others lack the object. Otherwise every search would
/// leave one more request waiting for a set that is down.
const BACKLOG_MAX: usize = 64;
/// A search fails if the layout changes during this many rounds.
const ROUNDS_MAX: usize = 16;

/// The object, `None` if it does not exist, or the error of a set that may have it.
pub type Found = Result<Option<Located>, Errno>;

/// Searches one volume. Clones share their state.
#[derive(Clone)]
pub struct InodeFinder {
    volume: Volume,
    /// The number of unanswered queries of each set. No other lock is taken under this one.
    backlogs: Arc<Mutex<HashMap<SetId, usize>>>,
}

impl InodeFinder {
    /// `None` if the server is older than release 0.3.0, or if this client's rights forbid searches.
    pub fn new(volume: &Volume) -> Option<InodeFinder> {
        volume.has_file_handles().then(|| InodeFinder { volume: volume.clone(), backlogs: Arc::default() })
    }

    /// Starts a search for an object other than the root. The rules of `Volume::submit` apply to `done`.
    pub fn find(&self, caller: Caller, ino: u64, done: impl FnOnce(Found) + Send + 'static) {
        let finder = self.clone();
        task::spawn(async move { done(finder.search(caller, ino).await) });
    }

    async fn search(&self, caller: Caller, ino: u64) -> Found {
        let mut has_missed = false;
        for _ in 0..ROUNDS_MAX {
            let before = self.volume.map();
            let found = self.ask_all(caller, ino, before.sets_in_use().collect()).await;
            // The sets answer only under the client's generation, which the start and the end of a rebalance raise.
            let map = self.volume.map();
            let is_same =
                map.layout.generation == before.layout.generation && map.sets_in_use().eq(before.sets_in_use());
            match found {
                Ok(Some(_)) | Err(Errno::EINTR) => return found,
                _ if !is_same => has_missed = false,
                // One round can ask the destination before a move and the source after it.
                Ok(None) if map.has_moves() && !has_missed => has_missed = true,
                _ => return found,
            }
        }
        Err(Errno::EIO)
    }

    async fn ask_all(&self, caller: Caller, ino: u64, sets: Vec<SetId>) -> Found {
        let is_responsive = |set: &SetId| self.backlogs().get(set).is_none_or(|count| *count < BACKLOG_MAX);
        let (responsive, stalled): (Vec<SetId>, Vec<SetId>) = sets.into_iter().partition(is_responsive);
        let mut found = Ok(None);
        for group in [responsive, stalled] {
            let mut answers: FuturesUnordered<_> = group.into_iter().map(|set| self.ask(caller, ino, set)).collect();
            while let Some(answer) = answers.next().await {
                match answer.unwrap_or(Err(Errno::EIO)) {
                    Ok(None) => {}
                    last @ (Ok(Some(_)) | Err(Errno::EINTR)) => return last,
                    failed => found = failed,
                }
            }
        }
        found
    }

    fn ask(&self, caller: Caller, ino: u64, set: SetId) -> oneshot::Receiver<Found> {
        let (finder, (sender, answer)) = (self.clone(), oneshot::channel());
        *self.backlogs().entry(set).or_default() += 1;
        let done = move |reply: FopReply| {
            finder.backlogs().entry(set).and_modify(|count| *count -= 1);
            sender.send(reply.result.and_then(file_handles::decode)).ok();
        };
        self.volume.submit_to(set, caller, file_handles::query(set, ino), Box::new(done));
        answer
    }

    fn backlogs(&self) -> MutexGuard<'_, HashMap<SetId, usize>> {
        self.backlogs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
