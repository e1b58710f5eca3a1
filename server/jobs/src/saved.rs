//! A job's position in `.brickfs/job-KIND[-SUBJECT]`: an XXH3 checksum, then the run, the counts and the position in postcard.
//!
//! A position only saves time. If it is missing or damaged, or a full disk refuses it, the job repeats some work.

use super::Job;
use brickfs_store::format::DOT_DIR;
use brickfs_store::fs;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::path::PathBuf;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

impl Job {
    fn file(&self) -> PathBuf {
        let name = format!("job-{} {}", self.key.0.name(), self.key.1);
        self.jobs.brick.join(DOT_DIR).join(name.trim_end().replace([' ', '/'], "-"))
    }

    /// The position that was saved for this `run`, a number that differs whenever the work has to start again.
    pub fn load<P: DeserializeOwned>(&self, run: u64) -> Option<P> {
        self.decode(&fs::read(self.file()).ok()?, run)
    }

    fn decode<P: DeserializeOwned>(&self, file: &[u8], run: u64) -> Option<P> {
        let (_, body) = file.split_first_chunk().filter(|(sum, body)| u64::from_le_bytes(**sum) == xxh3_64(body))?;
        let (_, counts, position) = postcard::from_bytes::<(u64, _, P)>(body).ok().filter(|saved| saved.0 == run)?;
        self.with(|entry| entry.meter.restore(counts, Instant::now()));
        Some(position)
    }

    /// Deletes the position of a run durably, for work that must not continue there. A file that cannot be read now may hold
    /// that position, so it is deleted too.
    pub fn delete_position<P: DeserializeOwned>(&self, run: u64) -> io::Result<()> {
        match fs::read(self.file()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Ok(file) if self.decode::<P>(&file, run).is_none() => Ok(()),
            _ => fs::remove_file(self.file()).and_then(|()| fs::File::open(self.jobs.brick.join(DOT_DIR))?.sync_all()),
        }
    }

    /// Saves a position durably. The work before it must be durable already.
    pub fn save(&self, run: u64, position: &impl Serialize) {
        let body = postcard::to_vec(&(run, self.with(|entry| entry.meter.counts()), position));
        let write = |body: Vec<u8>| fs::replace(&self.file(), [&xxh3_64(&body).to_le_bytes(), &body[..]].concat());
        if let Err(error) = body.map_err(io::Error::other).and_then(write) {
            tracing::debug!(file = %self.file().display(), "cannot save the position of a job: {error}");
        }
    }

    /// Deletes the saved position. A power loss can bring it back, so the next run needs another number.
    pub fn forget_position(&self) {
        fs::remove_file(self.file()).ok();
    }
}
