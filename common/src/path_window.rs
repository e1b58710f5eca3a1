//! Estimates how many bytes a sender must keep in flight to fill a path: its bandwidth-delay product.
//!
//! The *base latency* is the shortest time in which a piece of data was acknowledged. It includes every hop, such as
//! the one from a primary to its backups. The bytes acknowledged within one base latency are what the path holds
//! without queueing. The estimate is twice that, so it doubles each round trip while the window is the bottleneck.
//! Once something else is, latency rises and the estimate stops growing, with about one base latency of data queued.
//!
//! A sender adds the estimate to a fixed window of its own, which alone applies on a short path. A sender that keeps
//! a queue cannot observe the base latency, so the estimate periodically drops to zero and is measured again, as in
//! TCP BBR. That costs a few round trips at a reduced rate.

use std::collections::VecDeque;
use std::time::Duration;

/// The largest estimate: 800 MB/s at a base latency of 20 ms.
pub const PATH_BYTES_MAX: usize = 16 << 20;
/// A shorter base latency is the hosts' processing time. More data in flight would only wait in their queues.
const SHORT_PATH: Duration = Duration::from_micros(500);
/// How long one measurement of the base latency is used.
const PERIOD: Duration = Duration::from_secs(10);
/// Acknowledgements that are remembered: enough for the largest estimate in pieces of 64 KiB.
const ACKS_MAX: usize = 256;
/// The estimate shrinks by at most this fraction of the acknowledged bytes, so that one late burst does not collapse it.
const DECAY_DIVISOR: usize = 4;

/// The estimate for one path. All times count from one origin, which the caller chooses.
#[derive(Clone, Debug, Default)]
pub struct PathWindow {
    /// When the current measurement began. Pieces sent earlier may have waited in the sender's own queue.
    began: Duration,
    base: Option<Base>,
    /// Time and size of the acknowledgements within the last base latency.
    acks: VecDeque<(Duration, usize)>,
    bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct Base {
    latency: Duration,
    /// The size of the first piece of this measurement.
    piece_bytes: usize,
}

impl PathWindow {
    /// Bytes to keep in flight in addition to the sender's fixed window.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that a piece has been acknowledged. Refusals must be left out, because they take a shorter path.
    pub fn acknowledged(&mut self, piece_bytes: usize, sent: Duration, now: Duration) {
        // On a slow link the latency is mostly transmission time, so that of large pieces is too high for small ones.
        let is_outdated = |base: Base| now.saturating_sub(self.began) > PERIOD || piece_bytes * 2 < base.piece_bytes;
        if now < self.began || self.base.is_some_and(is_outdated) {
            *self = PathWindow { began: now, ..PathWindow::default() };
            return;
        }
        if sent < self.began {
            return;
        }
        let latency = now.saturating_sub(sent);
        if self.base.is_none() {
            self.began = sent;
        }
        let base = self.base.get_or_insert(Base { latency, piece_bytes });
        base.latency = base.latency.min(latency);
        if base.latency < SHORT_PATH {
            self.bytes = 0;
            return;
        }
        while self.acks.len() >= ACKS_MAX || self.acks.front().is_some_and(|(at, _)| *at + base.latency <= now) {
            self.acks.pop_front();
        }
        // This piece counts once: a link that carries one piece per base latency is full with one more.
        let measured = 2 * self.acks.iter().map(|(_, bytes)| bytes).sum::<usize>() + piece_bytes;
        self.acks.push_back((now, piece_bytes));
        self.bytes = measured.max(self.bytes.saturating_sub(piece_bytes / DECAY_DIVISOR)).min(PATH_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: usize = 128 << 10;
    const MS: Duration = Duration::from_millis(1);

    /// A sender with a fixed window of one piece, on a link with a queue in front of it.
    #[derive(Default)]
    struct Link {
        window: PathWindow,
        now: Duration,
        busy_until: Duration,
        /// Size, time of sending and time of the acknowledgement.
        in_flight: VecDeque<(usize, Duration, Duration)>,
    }

    impl Link {
        /// Sends for a while. Returns the share of the link's rate that was used, and the most bytes in flight.
        fn run(&mut self, piece: usize, bytes_per_s: f64, delay: Duration, length: Duration) -> (f64, usize) {
            let (end, mut delivered, mut most) = (self.now + length, 0, 0);
            while self.now < end {
                while self.in_flight.len() * piece <= self.window.bytes() {
                    let transmission = Duration::from_secs_f64(piece as f64 / bytes_per_s);
                    self.busy_until = self.busy_until.max(self.now) + transmission;
                    self.in_flight.push_back((piece, self.now, self.busy_until + delay));
                }
                most = most.max(self.in_flight.iter().map(|(bytes, ..)| bytes).sum());
                let (bytes, sent, acknowledged) = self.in_flight.pop_front().unwrap();
                self.now = self.now.max(acknowledged);
                self.window.acknowledged(bytes, sent, self.now);
                delivered += bytes;
            }
            (delivered as f64 / length.as_secs_f64() / bytes_per_s, most)
        }
    }

    #[test]
    fn a_path_is_filled_and_its_queue_does_not_grow_over_time() {
        for (rate, delay) in
            [(1e6, 30 * MS), (12e6, MS), (125e6, MS), (125e6, 20 * MS), (12e6, 100 * MS), (5e8, 20 * MS)]
        {
            let (used, most) = Link::default().run(PIECE, rate, delay, 6 * PERIOD);
            let product = (rate * delay.as_secs_f64()) as usize;
            assert!(used > 0.9, "{used} of {rate} B/s at {delay:?}");
            assert!(most <= 2 * product + 4 * PIECE, "{most} bytes in flight for {rate} B/s at {delay:?}");
        }
    }

    #[test]
    fn a_short_path_gets_nothing_and_a_long_one_no_more_than_the_limit() {
        assert_eq!(Link::default().run(PIECE, 2e9, MS / 10, 100 * MS).1, PIECE);
        assert_eq!(Link::default().run(PIECE, 2e9, 100 * MS, PERIOD).1, PIECE + PATH_BYTES_MAX);
    }

    #[test]
    fn the_estimate_follows_a_path_that_gets_longer_or_slower() {
        let mut link = Link::default();
        link.run(PIECE, 125e6, MS, PERIOD / 2);
        link.run(PIECE, 125e6, 40 * MS, PERIOD);
        assert!(link.run(PIECE, 125e6, 40 * MS, PERIOD).0 > 0.9);
        link.run(PIECE, 12e6, 40 * MS, PERIOD / 2);
        assert!(link.run(PIECE, 12e6, 40 * MS, PERIOD).1 < 2 << 20);
    }

    #[test]
    fn small_pieces_do_not_inherit_the_latency_of_large_ones() {
        let mut link = Link::default();
        link.run(4 * PIECE, 12e6, MS, 1000 * MS);
        link.run(PIECE, 12e6, MS, 1000 * MS);
        assert!(link.run(PIECE, 12e6, MS, 1000 * MS).1 <= 4 * PIECE);
    }

    #[test]
    fn a_clock_that_is_set_back_starts_a_new_measurement() {
        let mut window = PathWindow::default();
        window.acknowledged(PIECE, 1000 * MS, 1020 * MS);
        window.acknowledged(PIECE, 1020 * MS, 10 * MS);
        assert_eq!(window.bytes(), 0);
        window.acknowledged(PIECE, 10 * MS, 30 * MS);
        assert_eq!(window.bytes(), PIECE);
    }
}
