//! Stores a replica's `History` in `.brickfs/history`: a CRC-32C, a version byte and the postcard encoding, padded with zeros.
//! The file is overwritten in place, so saving needs no free space. A missing or damaged file is an empty history.

use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_replication::history::{History, Unsaved};
use brickfs_replication::member::Member;
use brickfs_store::fs::{self, File};
use rustix::fs::OFlags;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

const VERSION: u8 = 1;
/// One sector, which holds the history of the largest set.
const FILE_BYTES: usize = 512;

/// The file of one brick.
pub struct HistoryFile {
    path: PathBuf,
    cluster_version: Arc<AtomicU32>,
    exists: bool,
}

fn encode(history: &History) -> io::Result<Vec<u8>> {
    let mut body = postcard::to_vec(&(VERSION, history)).map_err(io::Error::other)?;
    body.resize(body.len().max(FILE_BYTES - 4), 0);
    Ok([&crc32c::crc32c(&body).to_le_bytes()[..], &body].concat())
}

fn decode(bytes: &[u8]) -> Option<History> {
    let (crc, body) = bytes.split_first_chunk()?;
    let (version, history): (u8, History) = postcard::from_bytes(body).ok()?;
    (u32::from_le_bytes(*crc) == crc32c::crc32c(body) && version == VERSION).then_some(history)
}

impl HistoryFile {
    /// Reads the history of a brick.
    pub fn open(dot_dir: &Path, cluster_version: Arc<AtomicU32>) -> io::Result<(HistoryFile, History)> {
        let path = dot_dir.join("history");
        let history = match fs::read(&path) {
            Ok(bytes) => decode(&bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        Ok((HistoryFile { path, cluster_version, exists: history.is_some() }, history.unwrap_or_default()))
    }

    /// The cluster's current version.
    pub fn cluster_version(&self) -> u32 {
        self.cluster_version.load(Ordering::Relaxed)
    }

    /// Saves the member's history if it has changed.
    pub fn save(&mut self, member: &mut Member) {
        // Until the upgrade has finished, an older release could run the brick again and leave the file outdated.
        if !self.exists && self.cluster_version.load(Ordering::Relaxed) < CLUSTER_VERSION_0_3 {
            return;
        }
        let unsaved = member.take_unsaved_history();
        if unsaved != Unsaved::Nothing
            && let Err(error) = self.write(member.history(), unsaved)
        {
            // An outdated bound would make the next start take this brick for a restored one.
            let is_removed = unsaved == Unsaved::Sync && fs::remove_file(&self.path).is_ok();
            tracing::warn!(path = %self.path.display(), is_removed, "cannot save the replica's history: {error}");
        }
    }

    fn write(&mut self, history: &History, unsaved: Unsaved) -> io::Result<()> {
        let file = File::open_with(&self.path, OFlags::WRONLY | OFlags::CREATE)?;
        self.exists = true;
        file.write_all_at(&encode(history)?, 0)?;
        if unsaved == Unsaved::Sync { file.sync_data() } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_stable_and_a_damaged_file_is_ignored() {
        let stored = [&[1][..], &[7; 16], &[1, 0, 2, 9], &[1, 1, 2, 5], &[1], &[7; 16], &[3, 2, 4], &[1]].concat();
        let history: History = postcard::from_bytes(&[&stored[..], &[0; 8]].concat()).unwrap();
        assert!(history.is_diverged());
        let mut bytes = encode(&history).unwrap();
        assert_eq!((bytes.len(), &bytes[5..5 + stored.len()]), (FILE_BYTES, &stored[..]));
        assert_eq!(decode(&bytes), Some(history));
        bytes[9] ^= 1;
        assert_eq!((decode(&bytes), decode(&[])), (None, None));
    }
}
