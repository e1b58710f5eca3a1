//! A message queue in shared memory, alongside one direction of a session's stream. It carries small messages while the
//! receiver is polling (`polling`), which saves HTTP/2 and socket processing on both sides. All other messages use the
//! stream, which wakes the receiver. Neither side ever blocks on a ring, and a session also works without rings.
//!
//! ```text
//!                 the receiver polls and there is room ──▶ ring ────┐
//!   message ──┤                                                     ├──▶ delivered in the order of sending
//!                 otherwise ─────────────────────────────▶ stream ──┘
//! ```
//!
//! **Order.** Each record counts the messages that used the stream before it, and is due once that many have arrived. The
//! receiver takes all due records before it handles a message from the stream.
//!
//! **No lost wake-up.** The tail word includes a bit that says whether the receiver is polling, and the sender publishes a
//! record with one compare-and-swap of that word. Either the sender sees that polling has stopped and uses the stream, or
//! the receiver's last check finds the record.
//!
//! **Trust.** Each side keeps a private copy of its position, validates what it reads, and copies a record before decoding it.

#![allow(unsafe_code)] // memory that is shared with another process

use crate::same_host::mapping::Mapping;
use bytes::Bytes;
use prost::Message;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Bytes for records: a few of the longest, or some thousand ordinary ones.
const ROOM_BYTES: usize = 256 << 10;
/// The longest message: all that is too small for a slot of `shared_buffer`, with its names.
const MESSAGE_MAX_BYTES: usize = 68 << 10;
/// Before each message: its length, and the messages that took the stream before it; little-endian `u32`, the count wraps.
const HEADER_BYTES: usize = 8;
/// Bytes of a ring: a page with its words, and the room.
pub(crate) const RING_BYTES: usize = 4096 + ROOM_BYTES;
/// The bit of `Word::Tail` that says that the receiver looks.
const LOOKING: u64 = 1 << 63;

/// The words of a ring, by offset. What the receiver writes for each message has a cache line of its own.
#[derive(Clone, Copy)]
enum Word {
    /// Bytes that were ever put, and `LOOKING`.
    Tail = 0,
    /// Messages that took the stream.
    Streamed = 8,
    /// Bytes that were ever taken.
    Head = 128,
    /// Messages that have come over the stream.
    Arrived = 136,
}

/// The other side has written what is no record: the session has to end.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the shared-memory ring holds an invalid message")]
pub struct Spoiled;

/// A ring's place in shared memory, which is all zero at first.
pub(crate) struct Ring {
    mapping: Arc<Mapping>,
    start: usize,
}

impl Ring {
    /// The ring that begins so many bytes into the mapping.
    pub(crate) fn at(mapping: Arc<Mapping>, start: usize) -> Ring {
        assert!(start.is_multiple_of(8) && start + RING_BYTES <= mapping.len(), "a ring lies within its memory");
        Ring { mapping, start }
    }

    fn word(&self, word: Word) -> &AtomicU64 {
        // SAFETY: within the mapping and aligned (`Ring::at`); both sides use it as an atomic alone.
        unsafe { AtomicU64::from_ptr(self.mapping.at(self.start + word as usize).cast()) }
    }

    /// Where so many bytes from a position on lie: up to the end of the room, and the rest at its beginning.
    fn parts(&self, position: u64, length: usize) -> [(*mut u8, usize); 2] {
        assert!(length <= ROOM_BYTES, "no record is longer than the room");
        let (room, offset) = (self.start + RING_BYTES - ROOM_BYTES, (position % ROOM_BYTES as u64) as usize);
        let first = length.min(ROOM_BYTES - offset);
        [(self.mapping.at(room + offset), first), (self.mapping.at(room), length - first)]
    }

    fn write(&self, position: u64, mut bytes: &[u8]) {
        for (start, length) in self.parts(position, bytes.len()) {
            // SAFETY: the part is within the mapping, and beyond the tail, where the receiver does not read.
            unsafe { std::ptr::copy_nonoverlapping(bytes.as_ptr(), start, length) };
            bytes = &bytes[length..];
        }
    }

    fn read(&self, position: u64, mut bytes: &mut [u8]) {
        for (start, length) in self.parts(position, bytes.len()) {
            // SAFETY: the part is within the mapping, and between head and tail, where the sender does not write. One that does
            // spoils its own message: only the copy is looked at.
            unsafe { std::ptr::copy_nonoverlapping(start, bytes.as_mut_ptr(), length) };
            bytes = &mut bytes[length..];
        }
    }
}

/// The sending end. It has to be offered every message after the greeting, in the order in which the stream gets the declined ones.
pub struct Outlet {
    ring: Ring,
    tail: u64,
    streamed_count: u32,
    /// The record that is being made.
    record: Vec<u8>,
}

impl Outlet {
    pub(crate) fn new(ring: Ring) -> Outlet {
        Outlet { ring, tail: 0, streamed_count: 0, record: Vec::new() }
    }

    /// Sends a message by the ring. False: it has to take the stream, and was counted as one that does.
    pub fn offer(&mut self, message: &impl Message) -> bool {
        let is_put = self.put(message);
        if !is_put {
            self.pass_by();
        }
        is_put
    }

    /// A message takes the stream in any case.
    pub fn pass_by(&mut self) {
        self.streamed_count = self.streamed_count.wrapping_add(1);
        self.ring.word(Word::Streamed).store(self.streamed_count.into(), Ordering::Release);
    }

    /// Whether messages are on their way over the stream.
    pub fn is_streaming(&self) -> bool {
        self.ring.word(Word::Arrived).load(Ordering::Acquire) != u64::from(self.streamed_count)
    }

    fn put(&mut self, message: &impl Message) -> bool {
        let (tail, looked_at) = (self.ring.word(Word::Tail), self.tail | LOOKING);
        if tail.load(Ordering::Relaxed) != looked_at {
            return false;
        }
        let length = message.encoded_len();
        let end = self.tail + (HEADER_BYTES + length) as u64;
        let used = end.wrapping_sub(self.ring.word(Word::Head).load(Ordering::Acquire));
        if length > MESSAGE_MAX_BYTES || used > ROOM_BYTES as u64 {
            return false;
        }
        self.record.clear();
        self.record.extend((length as u32).to_le_bytes());
        self.record.extend(self.streamed_count.to_le_bytes());
        message.encode(&mut self.record).expect("a vector grows");
        self.ring.write(self.tail, &self.record);
        let is_put = tail.compare_exchange(looked_at, end | LOOKING, Ordering::AcqRel, Ordering::Relaxed).is_ok();
        if is_put {
            self.tail = end;
        }
        is_put
    }
}

/// The receiving end.
pub struct Inlet {
    ring: Ring,
    head: u64,
    streamed_count: u32,
    is_looking: bool,
}

impl Inlet {
    pub(crate) fn new(ring: Ring) -> Inlet {
        Inlet { ring, head: 0, streamed_count: 0, is_looking: false }
    }

    /// Says whether the ring is looked at. Who stops takes what is due once more.
    pub fn set_looking(&mut self, is_looking: bool) {
        let tail = self.ring.word(Word::Tail);
        match (std::mem::replace(&mut self.is_looking, is_looking), is_looking) {
            (false, true) => drop(tail.fetch_or(LOOKING, Ordering::AcqRel)),
            (true, false) => drop(tail.fetch_and(!LOOKING, Ordering::AcqRel)),
            _ => (),
        }
    }

    /// What was said last.
    pub fn is_looking(&self) -> bool {
        self.is_looking
    }

    fn filled_bytes(&self) -> u64 {
        (self.ring.word(Word::Tail).load(Ordering::Acquire) & !LOOKING).wrapping_sub(self.head)
    }

    /// Whether no record is there, due or not.
    pub fn is_empty(&self) -> bool {
        self.filled_bytes() == 0
    }

    /// The next message, unless there is none or one from the stream comes first.
    pub fn take<M: Message + Default>(&mut self) -> Result<Option<M>, Spoiled> {
        let filled = self.filled_bytes();
        if filled == 0 {
            return Ok(None);
        }
        let mut header = [0; HEADER_BYTES];
        self.ring.read(self.head, &mut header);
        let header = u64::from_le_bytes(header);
        let (length, streamed_count) = (header as u32 as usize, (header >> 32) as u32);
        let record_bytes = (HEADER_BYTES + length) as u64;
        if length > MESSAGE_MAX_BYTES || !(record_bytes..=ROOM_BYTES as u64).contains(&filled) {
            return Err(Spoiled);
        }
        if streamed_count != self.streamed_count {
            return Ok(None);
        }
        let mut message = vec![0; length];
        self.ring.read(self.head + HEADER_BYTES as u64, &mut message);
        let message = M::decode(Bytes::from(message)).map_err(|_| Spoiled)?;
        self.head += record_bytes;
        self.ring.word(Word::Head).store(self.head, Ordering::Release);
        Ok(Some(message))
    }

    /// A message from the stream has its turn: `take` had none since it came.
    pub fn note_streamed(&mut self) {
        self.streamed_count = self.streamed_count.wrapping_add(1);
        self.ring.word(Word::Arrived).store(self.streamed_count.into(), Ordering::Release);
    }

    /// Whether messages are on their way over the stream.
    pub fn expects_streamed(&self) -> bool {
        self.ring.word(Word::Streamed).load(Ordering::Acquire) != u64::from(self.streamed_count)
    }
}

#[cfg(test)]
mod tests;
