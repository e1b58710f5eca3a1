//! The bandwidth limit, which all threads share.

use crate::pool::lock;
use std::sync::Mutex;
use std::time::{Duration, Instant};

pub struct Throttle {
    bytes_per_second: Option<u64>,
    /// When the bytes that were granted so far are paid for. Idle time earns no credit.
    paid_until: Mutex<Instant>,
}

impl Throttle {
    pub fn new(bytes_per_second: Option<u64>) -> Throttle {
        Throttle { bytes_per_second, paid_until: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` more may be transferred.
    pub fn wait(&self, bytes: u64) {
        let Some(rate) = self.bytes_per_second else { return };
        let now = Instant::now();
        let mut paid_until = lock(&self.paid_until);
        let start = now.max(*paid_until);
        *paid_until = start + Duration::from_secs_f64(bytes as f64 / rate as f64);
        drop(paid_until);
        std::thread::sleep(start - now);
    }
}
