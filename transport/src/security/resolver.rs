//! Name lookups that outlive the connection attempt that started them.
//!
//! The system resolver waits 5 s for a name server before it tries the next one, longer than most callers wait for a
//! connection. A lookup therefore runs on its own thread, callers share it, and a slow result is kept for the next attempt.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Addresses are kept for this many times the duration of their lookup, so a healthy resolver is asked every time.
const KEEP_FACTOR: u32 = 10;
const KEEP_MAX: Duration = Duration::from_secs(60);
/// Names that are being looked up or kept.
const NAMES_MAX: usize = 1024;

/// The resolver of this process.
pub(super) static SYSTEM: Resolver = Resolver::new(|address| Ok(address.to_socket_addrs()?.collect()));

struct Finished {
    result: Result<Vec<SocketAddr>, String>,
    keep_until: Instant,
}

/// Runs at most one lookup per name at a time.
pub(super) struct Resolver {
    look_up: fn(&str) -> io::Result<Vec<SocketAddr>>,
    lookups: Mutex<BTreeMap<String, watch::Receiver<Option<Finished>>>>,
}

impl Resolver {
    const fn new(look_up: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Resolver {
        Resolver { look_up, lookups: Mutex::new(BTreeMap::new()) }
    }

    /// Resolves `host:port`. Dropping the future does not cancel the lookup.
    pub(super) async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(numeric) = address.parse() {
            return Ok(vec![numeric]);
        }
        let mut lookup = self.join_or_start(address)?;
        let finished = lookup.wait_for(Option::is_some).await.map_err(io::Error::other)?;
        finished.as_ref().map_or(Ok(Vec::new()), |finished| finished.result.clone().map_err(io::Error::other))
    }

    fn join_or_start(&self, address: &str) -> io::Result<watch::Receiver<Option<Finished>>> {
        let mut lookups = self.lookups.lock().unwrap_or_else(PoisonError::into_inner);
        let started = Instant::now();
        lookups.retain(|_, lookup| lookup.borrow().as_ref().is_none_or(|finished| started < finished.keep_until));
        if let Some(lookup) = lookups.get(address) {
            return Ok(lookup.clone());
        }
        if lookups.len() >= NAMES_MAX {
            return Err(io::Error::other("too many name lookups are pending"));
        }
        let (sender, lookup) = watch::channel(None);
        let (look_up, name) = (self.look_up, address.to_owned());
        std::thread::Builder::new().name("brickfs-resolve".into()).spawn(move || {
            let result = look_up(&name).map_err(|error| error.to_string());
            let keep = if result.is_ok() { (started.elapsed() * KEEP_FACTOR).min(KEEP_MAX) } else { Duration::ZERO };
            sender.send_replace(Some(Finished { result, keep_until: Instant::now() + keep }));
        })?;
        lookups.insert(address.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU32, Ordering};
    use tokio::time::timeout;

    #[tokio::test]
    async fn callers_that_give_up_early_still_get_the_result_of_a_slow_lookup() {
        static LOOKUPS: AtomicU32 = AtomicU32::new(0);
        let resolver = Resolver::new(|_| {
            LOOKUPS.fetch_add(1, Ordering::Relaxed);
            std::thread::sleep(Duration::from_millis(500));
            Ok(vec![SocketAddr::from(([127, 0, 0, 7], 1))])
        });
        let found = loop {
            if let Ok(found) = timeout(Duration::from_millis(10), resolver.resolve("slow:1")).await {
                break found.unwrap();
            }
            assert!(LOOKUPS.load(Ordering::Relaxed) <= 1, "each attempt starts a new lookup");
        };
        assert_eq!(resolver.resolve("slow:1").await.unwrap(), found);
        assert_eq!(LOOKUPS.load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn a_failed_lookup_is_not_kept() {
        static LOOKUPS: AtomicU32 = AtomicU32::new(0);
        let resolver = Resolver::new(|_| match LOOKUPS.fetch_add(1, Ordering::Relaxed) {
            0 => Err(io::Error::other("no name server")),
            _ => Ok(vec![SocketAddr::from(([127, 0, 0, 7], 1))]),
        });
        assert_eq!(resolver.resolve("node:1").await.unwrap_err().to_string(), "no name server");
        assert_eq!(resolver.resolve("node:1").await.unwrap().len(), 1);
    }
}
