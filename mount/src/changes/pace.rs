//! Limits the write buffer of a file by time, if its writer is faster than the servers.
//!
//! A `stat` or a read has to show the writes before it (PROTOCOL 32), and only the servers know their times and results. So
//! it waits for the buffer, and one `ls -l` or `tail` does so about ten times. A short buffer keeps these waits short.
//!
//! | A file | Its window |
//! |---|---|
//! | whose writer the servers keep up with | `WINDOW_BYTES` |
//! | that is *paced*: its queue has exceeded `PACED_BYTES` | what the servers take of it in `PERIOD` |
//! | the same, while programs look at a paced file | an eighth of that |
//!
//! What the network holds is added. The last row applies to all paced files, because their writes share connections. On a
//! slow link it leaves one write in flight, which costs the writer a round trip for each.

use super::Operation;
use brickfs_client::write_behind::{Answered, WINDOW_BYTES, Write};
use brickfs_common::fop::PIECE_BYTES;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The length of a measurement.
const PERIOD: Duration = Duration::from_millis(250);
/// Also the smallest window of a file while no program looks.
const PACED_BYTES: usize = 512 << 10;
const WATCHED_DIVISOR: usize = 8;
/// A program that has looked at a file probably does so again within this time.
const WATCHED_FOR: Duration = Duration::from_secs(1);
/// A file is paced until its writer has not had to wait for this long. That limits the number of such files.
const PACED_FOR: Duration = Duration::from_secs(2);

/// Measures how fast the queue of a file drains.
struct Meter {
    /// The start of this measurement.
    since: Instant,
    /// The bytes that were queued then, and all that have come since.
    entered: usize,
    /// The result of the last measurement, in bytes per `PERIOD`.
    last_rate: Option<usize>,
    /// The window of the last write.
    window: usize,
    /// When the queue last exceeded it.
    full_at: Instant,
}

impl Meter {
    fn new(queued: usize, now: Instant) -> Meter {
        Meter { since: now, entered: queued, last_rate: None, window: WINDOW_BYTES, full_at: now }
    }

    /// Bytes per `PERIOD`, or `None` during the first measurement. A higher rate counts at once. A measurement does not end
    /// before anything has drained, so that a slow writer can use its whole buffer during a failover.
    fn rate(&mut self, queued: usize, now: Instant) -> Option<usize> {
        let (drained, elapsed) = (self.entered.saturating_sub(queued), now.saturating_duration_since(self.since));
        if elapsed < PERIOD || drained == 0 {
            return self.last_rate.map(|rate| rate.max(drained));
        }
        (self.since, self.entered) = (now, queued);
        self.last_rate = Some((drained as u128 * PERIOD.as_micros() / elapsed.as_micros()) as usize);
        self.last_rate
    }

    fn note_queue(&mut self, queued: usize, now: Instant) {
        if queued > self.window {
            self.full_at = now;
        }
    }
}

/// See the module.
#[derive(Default)]
pub struct Pace {
    /// The paced files, by inode.
    meters: BTreeMap<u64, Meter>,
    watched_until: Option<Instant>,
}

impl Pace {
    /// Counts a write that finds `queued` bytes in its file's queue, and returns the file's window.
    pub fn window<W>(&mut self, write: &Write<W>, queued: usize, path_bytes: usize, now: Instant) -> usize {
        if queued > PACED_BYTES && write.answered != Answered::Done {
            self.meters.entry(write.ino).or_insert_with(|| Meter::new(queued, now));
        }
        let Some(meter) = self.meters.get_mut(&write.ino) else { return WINDOW_BYTES + path_bytes };
        meter.window = match meter.rate(queued, now) {
            None => WINDOW_BYTES + path_bytes,
            // The path estimate includes a few spare pieces. On a slow link they are all of it, and only wait in a queue.
            Some(rate) if self.watched_until.is_some_and(|until| now < until) => {
                (rate / WATCHED_DIVISOR).min(WINDOW_BYTES) + path_bytes.saturating_sub(PIECE_BYTES)
            }
            Some(rate) => rate.clamp(PACED_BYTES, WINDOW_BYTES) + path_bytes,
        };
        meter.entered = meter.entered.saturating_add(write.data.len());
        meter.note_queue(queued + write.data.len(), now);
        meter.window
    }

    /// Notes whether an operation looks at a paced file.
    pub fn observe(&mut self, operation: Operation<'_>, now: impl FnOnce() -> Instant) {
        if let Operation::Lookup(ino) | Operation::Stat(ino) | Operation::Read(ino, _) = operation
            && self.meters.contains_key(&ino)
        {
            self.watched_until = Some(now() + WATCHED_FOR);
        }
    }

    /// Stops pacing the files whose writers no longer wait.
    pub fn expire(&mut self, now: Instant, queued_bytes: impl Fn(u64) -> usize) {
        self.meters.retain(|ino, meter| {
            let queued = queued_bytes(*ino);
            meter.note_queue(queued, now);
            queued > PACED_BYTES || now.saturating_duration_since(meter.full_at) < PACED_FOR
        });
    }
}
