//! The images that other bricks are copying from this node. A batch can be larger than a message, so it travels in chunks.

use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, SetId};
use brickfs_store::format::read_identity;
use brickfs_store::images;
use brickfs_store::limit::Limit;
use brickfs_store::posix::copies::transfer::Query;
use brickfs_store::posix::copies::transfer::export::Exporter;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

const CHUNK_BYTES: Limit<usize> = Limit { real: 1_200 << 10, small: 20_000 };
/// Further receivers have to wait.
const OPEN_MAX: usize = 64;
/// An image is closed when it has not been asked for this long.
const IDLE_FOR: Duration = Duration::from_secs(20);

/// What a receiver asks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// The first chunk of a new batch.
    Batch(Query),
    /// The chunk of the last batch that begins at this offset.
    Rest(usize),
}

/// A part of an encoded batch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Chunk {
    /// The part.
    pub bytes: Bytes,
    /// With the last part, the XXH3 of the whole.
    pub sum: Option<u64>,
}

struct Open {
    path: PathBuf,
    exporter: Exporter,
    batch: Bytes,
    used: Instant,
}

/// One open image for each receiver. It is taken out while it is read, so no disk is used under the lock.
#[derive(Clone, Default)]
pub struct Exports(Arc<Mutex<BTreeMap<BrickId, Open>>>);

impl Exports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<BrickId, Open>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Answers a receiver from the image at `path`, and waits for the disk. EIO means that the next item is damaged, and
    /// EAGAIN that the receiver should ask again.
    pub fn answer(&self, (path, set): (&Path, SetId), receiver: BrickId, request: Request) -> Result<Chunk, Errno> {
        let known = self.lock().remove(&receiver);
        let mut open = match known.filter(|open| open.path == path) {
            Some(open) => open,
            None if self.lock().len() >= OPEN_MAX => return Err(Errno::EAGAIN),
            None => {
                let store = images::open(path, set).inspect_err(|error| tracing::debug!("{error:#}"));
                let exporter = Exporter::new(store.map_err(|_| Errno::ENODEV)?);
                Open { path: path.to_owned(), exporter, batch: Bytes::new(), used: Instant::now() }
            }
        };
        let chunk = open.chunk(request);
        // What a dead disk or a deleted image fails to give must not be copied as damage, or as nothing.
        read_identity(path).ok().flatten().ok_or(Errno::ENODEV)?;
        if !open.exporter.is_at_end() || !chunk.as_ref().is_ok_and(|chunk| chunk.sum.is_some()) {
            self.lock().insert(receiver, Open { used: Instant::now(), ..open });
        }
        chunk
    }

    /// Closes the images that nobody asks for. Call it every few seconds.
    pub fn close_idle(&self) {
        self.lock().retain(|_, open| open.used.elapsed() < IDLE_FOR);
    }
}

impl Open {
    fn chunk(&mut self, request: Request) -> Result<Chunk, Errno> {
        let start = match request {
            Request::Rest(offset) if offset < self.batch.len() => offset,
            Request::Rest(_) => return Err(Errno::EAGAIN),
            Request::Batch(query) => {
                self.batch = postcard::to_vec(&self.exporter.answer(query)?).map_err(|_| Errno::EPROTO)?.into();
                0
            }
        };
        let end = self.batch.len().min(start + CHUNK_BYTES.get());
        Ok(Chunk { bytes: self.batch.slice(start..end), sum: (end == self.batch.len()).then(|| xxh3_64(&self.batch)) })
    }
}
