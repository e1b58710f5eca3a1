//! The `Store` of the client's records: a log in memory that the keeper shares with each worker.
//!
//! The log lies in one half of the memory. When it has doubled, its live entries are copied to the other half. One word
//! says where the log ends, and thus in which half it is. It is stored last, so a worker can die at any moment.

use crate::ledger::{Memory, STEP_WORDS};
use brickfs_client::records::{Key, Store};
use brickfs_common::ids::Gfid;
use rustix::time::{ClockId, clock_gettime};
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The words of the header. The second half leaves as many unused.
const END: usize = 0;
const HAS_OVERFLOWED: usize = 1;
/// `Store::origin`, in nanoseconds of the monotonic clock.
const ORIGIN: usize = 2;
const HEADER_WORDS: usize = 3;
/// An entry begins with its table, flag and length in one word, and the rest of its key in four. Its value follows.
const KEY_WORDS: usize = 5;
const HAS_VALUE: u64 = 1 << 8;
const LENGTH_SHIFT: u32 = 16;

type Entry = &'static [AtomicU64];

/// See the module. The keeper never locks it, so each worker gets it unlocked.
pub struct RecordLog {
    memory: Memory,
    origin: Instant,
    /// The words that were live at the last compaction. The lock also guards the memory.
    live_words: Mutex<usize>,
}

fn value_bytes(head: &AtomicU64) -> usize {
    (head.load(Relaxed) >> LENGTH_SHIFT) as usize
}

fn monotonic_nanoseconds() -> u64 {
    let now = clock_gettime(ClockId::Monotonic);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

impl RecordLog {
    /// An empty log that later children of this process share.
    pub fn new() -> anyhow::Result<RecordLog> {
        let memory = Memory::new()?;
        memory.words()[END].store(HEADER_WORDS as u64, Release);
        memory.words()[ORIGIN].store(monotonic_nanoseconds(), Release);
        Ok(RecordLog::open(memory))
    }

    /// The log that another program has left in this memory.
    pub fn open(memory: Memory) -> RecordLog {
        let (now, age) = (Instant::now(), monotonic_nanoseconds().saturating_sub(memory.words()[ORIGIN].load(Acquire)));
        RecordLog {
            memory,
            origin: now.checked_sub(Duration::from_nanos(age)).unwrap_or(now),
            live_words: Mutex::new(0),
        }
    }

    /// The memory that it lies in.
    pub fn memory(&self) -> Memory {
        self.memory
    }

    /// Whether a change has found no room. The records must not be used then.
    pub fn has_overflowed(&self) -> bool {
        self.memory.words()[HAS_OVERFLOWED].load(Acquire) != 0
    }

    fn half_words(&self) -> usize {
        self.memory.words().len() / 2
    }

    /// The start of the half in use, and the end of the log.
    fn bounds(&self) -> (usize, usize) {
        let end = self.memory.words()[END].load(Acquire) as usize;
        (if end > self.half_words() { self.half_words() } else { 0 }, end)
    }

    /// The newest entry of each record in one table, or in all.
    fn live(&self, table: Option<u8>) -> HashMap<Key, Entry> {
        let ((start, end), mut live) = (self.bounds(), HashMap::new());
        let mut rest = &self.memory.words()[start + HEADER_WORDS..end];
        while let Some(first) = rest.first() {
            let (entry, later) = rest.split_at(KEY_WORDS + value_bytes(first).div_ceil(8));
            rest = later;
            let [head, high, low, number, offset] = std::array::from_fn(|index| entry[index].load(Relaxed));
            let gfid = Gfid((u128::from(high) << 64 | u128::from(low)).to_be_bytes());
            let key = Key { table: head as u8, gfid, number, offset };
            if head & HAS_VALUE == 0 {
                live.remove(&key);
            } else if table.is_none_or(|table| table == key.table) {
                live.insert(key, entry);
            }
        }
        live
    }

    /// Writes words, and then makes the log end behind them. Returns their number.
    fn commit(&self, at: usize, values: impl Iterator<Item = u64>) -> usize {
        let (words, mut end) = (self.memory.words(), at);
        for value in values {
            words[end].store(value, Relaxed);
            end += 1;
        }
        words[END].store(end as u64, Release);
        end - at
    }

    /// Moves the live entries to the other half. Returns the number of their words.
    fn compact(&self) -> usize {
        let (old, half) = (self.bounds().0, self.half_words());
        let values = self.live(None).into_values().flatten().map(|word| word.load(Relaxed));
        let count = self.commit(half - old + HEADER_WORDS, values);
        self.memory.free(old + STEP_WORDS..old + half);
        count
    }
}

impl Store for RecordLog {
    fn set(&self, key: Key, value: Option<&[u8]>) {
        let mut live_words = self.live_words.lock().unwrap_or_else(PoisonError::into_inner);
        if self.has_overflowed() {
            return;
        }
        let bytes = value.unwrap_or_default();
        let needed = |(start, end): (usize, usize)| end - start + KEY_WORDS + bytes.len().div_ceil(8);
        if needed(self.bounds()) > self.half_words().min(2 * *live_words + STEP_WORDS) {
            *live_words = self.compact();
            // With less room than this, it would compact all the time.
            if needed(self.bounds()) > self.half_words() / 8 * 7 {
                tracing::warn!("too many files are open to record them: this mount ends if its serving process dies");
                return self.memory.words()[HAS_OVERFLOWED].store(1, Release);
            }
        }
        let head = u64::from(key.table) | value.map_or(0, |_| HAS_VALUE) | (bytes.len() as u64) << LENGTH_SHIFT;
        let gfid = u128::from_be_bytes(key.gfid.0);
        let data = bytes.chunks(8).map(|chunk| chunk.iter().rfold(0_u64, |word, byte| word << 8 | u64::from(*byte)));
        let values = [head, (gfid >> 64) as u64, gfid as u64, key.number, key.offset].into_iter().chain(data);
        self.commit(self.bounds().1, values);
    }

    fn load(&self, table: u8) -> BTreeMap<Key, Vec<u8>> {
        let _memory = self.live_words.lock().unwrap_or_else(PoisonError::into_inner);
        let value = |entry: Entry| -> Vec<u8> {
            let bytes = entry[KEY_WORDS..].iter().flat_map(|word| word.load(Relaxed).to_le_bytes());
            bytes.take(value_bytes(&entry[0])).collect()
        };
        self.live(Some(table)).into_iter().map(|(key, entry)| (key, value(entry))).collect()
    }

    fn origin(&self) -> Instant {
        self.origin
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_client::records::HeapStore;

    #[test]
    fn records_survive_compactions_and_the_log_stays_short() {
        let (log, model) = (RecordLog::new().unwrap(), HeapStore::default());
        for n in 0..30_000_u64 {
            let number = if n % 1000 == 0 { n } else { n % 11 };
            let key = Key { table: (n % 2) as u8, gfid: Gfid(u128::from(n % 3).to_le_bytes()), number, offset: n % 5 };
            let value = (n % 7 != 0).then(|| Vec::from_iter((0..n % 19).map(|byte| (n + byte) as u8)));
            log.set(key, value.as_deref());
            model.set(key, value.as_deref());
        }
        let (start, end) = log.bounds();
        // An append that was interrupted.
        log.memory.words()[end].store(u64::MAX, Relaxed);
        assert_eq!([log.load(0), log.load(1)], [model.load(0), model.load(1)]);
        assert!(end - start < 2 * STEP_WORDS && !log.has_overflowed());
    }
}
