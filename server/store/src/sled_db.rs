//! Opens a sled database: the cluster store, or the change index that releases up to 0.3.0 kept on a brick.

use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

/// What sled may hold in memory.
const CACHE_BYTES: u64 = 8 << 20;
/// sled's unit of space. Values above a quarter of it become files of their own, which sled removes only
/// when the segment that names them is reused: with its default of 512 KiB a state of 1 MB left 323 MB
/// behind after 400 commands. With this one the states that are expected stay in the log (60 MB).
/// A database keeps the size that it was made with and does not open with another.
pub const SEGMENT_BYTES: usize = 8 << 20;
/// How long to wait for the lock of a database that is being closed.
const LOCK_PATIENCE: Duration = Duration::from_secs(5);

/// Opens a database, waiting a moment for who had it before: sled lets go of the lock only after its own
/// threads have ended, and nothing tells when that is.
pub fn open(path: &Path) -> sled::Result<sled::Db> {
    let config = sled::Config::new().path(path).cache_capacity(CACHE_BYTES).flush_every_ms(None);
    let config = config.segment_size(SEGMENT_BYTES);
    let give_up = Instant::now() + LOCK_PATIENCE;
    loop {
        match config.open() {
            Err(error) if error.to_string().contains("could not acquire lock") && Instant::now() < give_up => {
                thread::sleep(Duration::from_millis(20));
            }
            result => return result,
        }
    }
}
