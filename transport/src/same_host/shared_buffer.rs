//! The shared-memory buffer that carries the data of large reads and writes between `brickd` and a client on the same host.
//!
//! For a write, the client copies the data into a slot and sends the slot's offset. For a read, it names an empty slot, and
//! `brickd` fills it before replying. The socket would copy the same data four more times: into the message, into the
//! kernel, out of the kernel, and during reassembly.
//!
//! ```text
//!   brickd: sealed memfd ──(with the handshake, SCM_RIGHTS)──▶ client: maps it
//!   write:  slot free ──fill, send request──▶ slot used ──reply──▶ slot free
//!   read:   slot free ──send request────────▶ slot used ──reply──▶ data in use ──dropped──▶ slot free
//! ```
//!
//! A request owns its slot until the reply arrives, even if the caller has given up, and until the data that was read is
//! dropped. The buffer belongs to one session. The client keeps the data of unanswered writes, and copies it into the next
//! session's buffer when it resends them. A client that modifies a slot during a write corrupts only its own data.
//!
//! If both sides support rings, the request ring and the reply ring (`ring`) follow the slots in the same memory.

#![allow(unsafe_code)] // memory that is shared with another process

use crate::same_host::mapping::Mapping;
use crate::same_host::ring::{Inlet, Outlet, RING_BYTES, Ring};
use brickfs_common::fop::PIECE_BYTES;
use bytes::Bytes;
use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Pieces of which there is room at once. The kernel reads four ahead of each program, and what finds no room takes the
/// socket. The slot that was used last is used next, so the others take no memory until they are needed.
const SLOTS: u32 = 32;
/// Bytes of the slots of a session.
const LENT_BYTES: usize = PIECE_BYTES * SLOTS as usize;
/// The same with the rings.
const WITH_RINGS_BYTES: usize = LENT_BYTES + 2 * RING_BYTES;
/// Less goes with the message: it costs more to look after than to copy.
const LENT_MIN_BYTES: usize = 64 << 10;

/// Whether a piece can be there.
fn fits(offset: u32, length: u32) -> bool {
    let (start, length) = (offset as usize, length as usize);
    length <= PIECE_BYTES && start.checked_add(length).is_some_and(|end| end <= LENT_BYTES)
}

/// The ring of the calls and that of the replies, if the memory has them.
fn rings_of(mapping: &Arc<Mapping>) -> Option<[Ring; 2]> {
    let ring_at = |start| Ring::at(mapping.clone(), start);
    (mapping.len() == WITH_RINGS_BYTES).then(|| [LENT_BYTES, LENT_BYTES + RING_BYTES].map(ring_at))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing in these sections can leave the tables half changed.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// `brickd`'s side of a loan.
pub struct Lender {
    mapping: Arc<Mapping>,
    /// Where there is room for what calls read, and how much, by request.
    rooms: Mutex<HashMap<u64, (u32, u32)>>,
}

impl Lender {
    /// Makes memory to lend, and what to pass to the client.
    pub fn lend(has_rings: bool) -> io::Result<(Lender, OwnedFd)> {
        let (mapping, memory) = Mapping::make(if has_rings { WITH_RINGS_BYTES } else { LENT_BYTES })?;
        Ok((Lender { mapping: Arc::new(mapping), rooms: Mutex::default() }, memory))
    }

    /// Where replies go and where calls come, if there are rings. To be asked for once.
    pub fn ring_ends(&self) -> Option<(Outlet, Inlet)> {
        rings_of(&self.mapping).map(|[calls, replies]| (Outlet::new(replies), Inlet::new(calls)))
    }

    /// The bytes that a call says are there; `None` if they cannot be.
    pub fn bytes(&self, offset: u32, length: u32) -> Option<Bytes> {
        fits(offset, length).then(|| {
            let (mapping, start, length) = (self.mapping.clone(), offset as usize, length as usize);
            Bytes::from_owner(LentBytes { mapping, start, length })
        })
    }

    /// A call says that there is room for what it reads. False: there cannot be.
    pub fn note_room(&self, request: u64, offset: u32, length: u32) -> bool {
        let can_be = fits(offset, length);
        if can_be {
            lock(&self.rooms).insert(request, (offset, length));
        }
        can_be
    }

    /// A call is about to be answered: what it has read is put where it has room for that. Answers how many bytes were; 0
    /// where they go with the answer.
    pub fn put(&self, request: u64, data: &[u8]) -> u32 {
        let Some((offset, length)) = lock(&self.rooms).remove(&request) else { return 0 };
        if data.len() > length as usize {
            return 0;
        }
        // SAFETY: the range is within the mapping (`Lender::note_room`). The client reads the slot only once it has the answer,
        // and gives it to one call at a time; one that does otherwise spoils its own data, see `LentBytes`.
        unsafe {
            let start = self.mapping.at(offset as usize);
            std::ptr::copy_nonoverlapping(data.as_ptr(), start, data.len());
        }
        data.len() as u32
    }
}

struct LentBytes {
    mapping: Arc<Mapping>,
    start: usize,
    length: usize,
}

impl AsRef<[u8]> for LentBytes {
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the range is within the mapping (`Lender::bytes`), which lives as long as this and cannot shrink. The
        // client does not touch the slot before it has the answer; one that does so in spite of it changes what is
        // written for it, and nothing here decides by these bytes: they go to the disk as they are.
        unsafe { std::slice::from_raw_parts(self.mapping.at(self.start), self.length) }
    }
}

/// What a call has read, in its slot.
struct ReadBytes {
    bytes: LentBytes,
    slot: u32,
    free: Arc<Mutex<Vec<u32>>>,
}

impl AsRef<[u8]> for ReadBytes {
    fn as_ref(&self) -> &[u8] {
        self.bytes.as_ref()
    }
}

impl Drop for ReadBytes {
    fn drop(&mut self) {
        lock(&self.free).push(self.slot);
    }
}

/// A client's side of a loan.
pub struct Borrowed {
    mapping: Arc<Mapping>,
    /// Guards itself alone.
    free: Arc<Mutex<Vec<u32>>>,
    /// Slots by request.
    used: HashMap<u64, u32>,
}

/// A slot for the data of a call that is about to be sent.
pub struct Slot {
    mapping: Arc<Mapping>,
    /// Where it begins.
    pub offset: u32,
}

impl Borrowed {
    /// Maps what has come beside the greeting.
    pub fn map(memory: OwnedFd) -> io::Result<Borrowed> {
        let mapping = Arc::new(Mapping::of(&memory)?);
        if ![LENT_BYTES, WITH_RINGS_BYTES].contains(&mapping.len()) {
            return Err(ErrorKind::InvalidData.into());
        }
        Ok(Borrowed { mapping, free: Arc::new(Mutex::new((0..SLOTS).collect())), used: HashMap::new() })
    }

    /// Where calls go and where replies come, if there are rings. To be asked for once.
    pub fn ring_ends(&self) -> Option<(Outlet, Inlet)> {
        rings_of(&self.mapping).map(|[calls, replies]| (Outlet::new(calls), Inlet::new(replies)))
    }

    /// A slot for the data of a call, written or to be read, if they are enough to be worth one and one is free.
    pub fn take_slot(&mut self, request: u64, length: usize) -> Option<Slot> {
        if !(LENT_MIN_BYTES..=PIECE_BYTES).contains(&length) || self.used.contains_key(&request) {
            return None;
        }
        let slot = lock(&self.free).pop()?;
        self.used.insert(request, slot);
        Some(Slot { mapping: self.mapping.clone(), offset: slot * PIECE_BYTES as u32 })
    }

    /// The call was answered.
    pub fn give_back(&mut self, request: u64) {
        if let Some(slot) = self.used.remove(&request) {
            lock(&self.free).push(slot);
        }
    }

    /// What a call has read into its slot, which is free once nobody needs them any more. `None` if it has none.
    pub fn take_data(&mut self, request: u64, length: u32) -> Option<Bytes> {
        let length = Some(length as usize).filter(|length| *length <= PIECE_BYTES)?;
        let slot = self.used.remove(&request)?;
        let bytes = LentBytes { mapping: self.mapping.clone(), start: slot as usize * PIECE_BYTES, length };
        Some(Bytes::from_owner(ReadBytes { bytes, slot, free: self.free.clone() }))
    }
}

impl Slot {
    /// Puts the data in.
    pub fn fill(&self, data: &[u8]) {
        assert!(data.len() <= PIECE_BYTES, "a slot has room for a piece");
        // SAFETY: the slot is within the mapping and belongs to one call; `brickd` reads it only once it has that call.
        unsafe {
            let start = self.mapping.at(self.offset as usize);
            std::ptr::copy_nonoverlapping(data.as_ptr(), start, data.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{MemfdFlags, SealFlags};

    fn loan() -> (Lender, Borrowed) {
        let (lender, memory) = Lender::lend(true).unwrap();
        (lender, Borrowed::map(memory).unwrap())
    }

    #[test]
    fn what_is_put_in_is_there_and_slots_are_used_again() {
        let (lender, mut borrowed) = loan();
        let data: Vec<u8> = (0..LENT_MIN_BYTES).map(|n| n as u8).collect();
        let slots: Vec<Slot> = (1..=u64::from(SLOTS)).map(|n| borrowed.take_slot(n, data.len()).unwrap()).collect();
        assert!(borrowed.take_slot(100, data.len()).is_none(), "all are used");
        slots[3].fill(&data);
        let seen = lender.bytes(slots[3].offset, data.len() as u32).unwrap();
        assert_eq!(seen, data);
        borrowed.give_back(4);
        borrowed.give_back(4);
        let again = borrowed.take_slot(101, PIECE_BYTES).unwrap();
        assert_eq!(again.offset, slots[3].offset);
        drop((lender, borrowed));
        assert_eq!(seen, data, "it stays for who reads it");
    }

    #[test]
    fn what_was_read_keeps_its_slot_until_nobody_needs_it() {
        let (lender, mut borrowed) = loan();
        let data = vec![7; LENT_MIN_BYTES];
        let slot = borrowed.take_slot(1, PIECE_BYTES).unwrap();
        assert!(lender.note_room(1, slot.offset, PIECE_BYTES as u32) && !lender.note_room(2, slot.offset, u32::MAX));
        assert_eq!((lender.put(1, &data), lender.put(1, &data), lender.put(2, &data)), (data.len() as u32, 0, 0));
        let read = borrowed.take_data(1, data.len() as u32).unwrap();
        assert!(read == data && borrowed.take_data(1, 1).is_none());
        borrowed.give_back(1);
        let others = (2..=u64::from(SLOTS)).filter(|request| borrowed.take_slot(*request, PIECE_BYTES).is_some());
        assert_eq!(others.count(), SLOTS as usize - 1);
        assert!(borrowed.take_slot(100, PIECE_BYTES).is_none());
        drop(read);
        assert_eq!(borrowed.take_slot(100, PIECE_BYTES).map(|again| again.offset), Some(slot.offset));
    }

    #[test]
    fn there_are_rings_on_both_sides_or_on_neither() {
        for has_rings in [false, true] {
            let (lender, memory) = Lender::lend(has_rings).unwrap();
            assert_eq!(lender.ring_ends().is_some(), has_rings);
            assert_eq!(Borrowed::map(memory).unwrap().ring_ends().is_some(), has_rings);
        }
    }

    #[test]
    fn small_writes_and_calls_that_have_a_slot_get_none() {
        let (_lender, mut borrowed) = loan();
        assert!(borrowed.take_slot(1, LENT_MIN_BYTES - 1).is_none());
        assert!(borrowed.take_slot(1, PIECE_BYTES + 1).is_none());
        assert!(borrowed.take_slot(1, PIECE_BYTES).is_some() && borrowed.take_slot(1, PIECE_BYTES).is_none());
    }

    #[test]
    fn what_lies_outside_is_not_read() {
        let (lender, _borrowed) = loan();
        let (piece, all) = (PIECE_BYTES as u32, LENT_BYTES as u32);
        assert!(lender.bytes(all - piece, piece).is_some() && lender.bytes(0, piece + 1).is_none());
        assert!(lender.bytes(all - piece + 1, piece).is_none() && lender.bytes(u32::MAX, 1).is_none());
        assert!(lender.bytes(u32::MAX, u32::MAX).is_none());
    }

    #[test]
    fn memory_that_could_shrink_under_the_reader_is_not_taken() {
        let (_lender, memory) = Lender::lend(true).unwrap();
        assert!(rustix::fs::ftruncate(&memory, 0).is_err(), "sealed");
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let other = rustix::fs::memfd_create("test", flags).unwrap();
        rustix::fs::ftruncate(&other, LENT_BYTES as u64).unwrap();
        assert!(Borrowed::map(other.try_clone().unwrap()).is_err());
        rustix::fs::fcntl_add_seals(&other, SealFlags::SHRINK).unwrap();
        assert!(Borrowed::map(other).is_ok());
        let file = std::fs::File::open("/").unwrap();
        assert!(Borrowed::map(file.into()).is_err());
    }
}
