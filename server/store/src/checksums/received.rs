//! The data of large writes that have arrived over the network. A session registers it on its own thread, which saves the
//! shard's worker two passes over it: the checksums are ready, and replication can keep the buffer instead of a copy.
//!
//! The worker finds an entry by the data's address and length, because `Fop::Write` is a released type that cannot carry more.
//! The buffer is immutable and owns its entry, so an entry never describes other bytes. That also bounds the table. Data without
//! an entry, such as part of a write, is hashed and copied by the worker.

use super::lock;
use super::pieces::{PIECE, PIECE_BYTES, Sum, sum_at, sum_of};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Mutex;

/// Less data is not worth an entry.
const MIN_BYTES: usize = 64 << 10;

/// No other lock is taken under this one.
static BUFFERS: Mutex<BTreeMap<Key, Option<Hashed>>> = Mutex::new(BTreeMap::new());

type Key = (usize, usize);

struct Hashed {
    /// Where the data begins in its first piece. An append may end up elsewhere than its client expected.
    skipped: usize,
    sums: Vec<Sum>,
}

struct Registered(Bytes);

impl AsRef<[u8]> for Registered {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        if let Some(key) = key_of(&self.0) {
            lock(&BUFFERS).remove(&key);
        }
    }
}

fn key_of(data: &[u8]) -> Option<Key> {
    (data.len() >= MIN_BYTES).then_some((data.as_ptr().addr(), data.len()))
}

/// Registers the data of a write at `offset`, if it is large. It must not be in memory that is shared with a client.
pub fn register(data: &mut Bytes, offset: u64, has_checksums: impl FnOnce() -> bool) {
    let Some(key) = key_of(data) else { return };
    let skipped = (offset % PIECE_BYTES) as usize;
    let hashed = has_checksums().then(|| Hashed { skipped, sums: hash(skipped, data) });
    *data = Bytes::from_owner(Registered(std::mem::take(data)));
    lock(&BUFFERS).insert(key, hashed);
}

/// Whether the data is known to stay the same after its request is answered. A local mount reuses its shared memory then.
pub fn can_be_kept(data: &[u8]) -> bool {
    key_of(data).is_some_and(|key| lock(&BUFFERS).contains_key(&key))
}

/// The checksums of the pieces that a write touches, with zeros around the data.
pub(super) fn written_sums(offset: u64, data: &[u8]) -> Vec<Sum> {
    let skipped = (offset % PIECE_BYTES) as usize;
    take_sums(skipped, data).unwrap_or_else(|| hash(skipped, data))
}

fn take_sums(skipped: usize, data: &[u8]) -> Option<Vec<Sum>> {
    let key = key_of(data)?;
    lock(&BUFFERS).get_mut(&key)?.take_if(|hashed| hashed.skipped == skipped).map(|hashed| hashed.sums)
}

fn hash(skipped: usize, data: &[u8]) -> Vec<Sum> {
    let (first, rest) = data.split_at(((PIECE - skipped) % PIECE).min(data.len()));
    (skipped > 0).then(|| sum_at(skipped, first)).into_iter().chain(rest.chunks(PIECE).map(sum_of)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> Bytes {
        (0..2 * MIN_BYTES).map(|at| (at % 251) as u8).collect()
    }

    #[test]
    fn early_checksums_serve_only_the_same_bytes_at_the_same_alignment() {
        let mut data = sample();
        register(&mut data, PIECE_BYTES + 5, || true);
        assert_eq!(written_sums(6, &data), hash(6, &data));
        assert_eq!(written_sums(5, &data[..MIN_BYTES]), hash(5, &data[..MIN_BYTES]));
        assert_eq!(take_sums(5, &data), Some(hash(5, &data)));
    }

    #[test]
    fn an_entry_ends_with_the_last_user_of_its_buffer() {
        let memory = sample();
        let mut data = memory.clone();
        register(&mut data, 0, || true);
        let queued = data.clone();
        drop(data);
        assert!(can_be_kept(&queued));
        drop(queued);
        assert!(!can_be_kept(&memory) && take_sums(0, &memory).is_none());
    }
}
