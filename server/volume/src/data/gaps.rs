//! Keeps a file from growing past a write that found no space. The mount has sent further writes by the time it hears of the
//! error. If one of them fitted, the size would cover data that was never stored. Striped volumes handle this in the client.

use brickfs_common::errno::Errno;
use brickfs_common::ids::{ClientId, Gfid};
use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;
use tokio::time::Instant;

/// How long the queued writes of a mount may take to arrive.
const REFUSE_FOR: Duration = Duration::from_secs(2);
const GAPS_MAX: usize = 4096;

/// The range, error and time of the latest failed write that would have extended a file, for each client and file.
#[derive(Default)]
pub struct Gaps(HashMap<(ClientId, Gfid), (Range<u64>, Errno, Instant)>);

impl Gaps {
    /// Remembers a write that found no space.
    pub fn note(&mut self, writer: (ClientId, Gfid), range: Range<u64>, error: Errno) {
        self.0.retain(|_, (.., since)| since.elapsed() < REFUSE_FOR);
        if self.0.len() < GAPS_MAX {
            self.0.insert(writer, (range, error, Instant::now()));
        }
    }

    /// The end and the error of the failed write that this one skips, if any. Repeating the failed write forgets it.
    pub fn skipped_by(&mut self, writer: (ClientId, Gfid), range: &Range<u64>) -> Option<(u64, Errno)> {
        let (gap, error, since) = self.0.get(&writer)?.clone();
        if since.elapsed() >= REFUSE_FOR || range.contains(&gap.start) {
            self.0.remove(&writer);
            return None;
        }
        (range.start > gap.start).then_some((gap.end, error))
    }
}
