//! What a node notes of each of its bricks elsewhere than on it: how far the brick had come. One that says less is an older
//! copy, which somebody has put back (R7): a backup, a snapshot, a disk of before.
//!
//! ```text
//! STATE/bricks/<brick>-<incarnation>     28 bytes, little endian, written in one piece:
//!   0 version, 1   4 number of the last process   12 flushed: epoch   16 flushed: sequence number   24 crc32c
//! ```
//!
//! What is noted is behind what the brick says of itself, never before it: the number after the brick has it on its disk,
//! a barrier when another one has passed what the brick's log says of it. So a loss of power makes no brick an older copy.
//! Where nothing can be read, or the node has another state directory, nothing is known and the brick is believed.
//!
//! A copy of a running brick that is younger than two barriers, and put back before its process was started again, cannot be
//! told from the brick.

use crate::fs::{self, File};
use brickfs_common::ids::BrickId;
use brickfs_common::replicate::position::Position;
use rustix::fs::OFlags;
use std::io;
use std::path::Path;

const VERSION: u32 = 1;
const LEN: usize = 28;

/// How far a brick had come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Noted {
    /// The number of its last process.
    pub run: u64,
    /// A barrier that it has on its disk.
    pub flushed: Position,
}

/// The note of one brick.
#[derive(Debug)]
pub struct BrickNote {
    file: File,
    noted: Noted,
}

impl Noted {
    fn encode(self) -> [u8; LEN] {
        let mut bytes = [0; LEN];
        bytes[..4].copy_from_slice(&VERSION.to_le_bytes());
        bytes[4..12].copy_from_slice(&self.run.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.flushed.epoch.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.flushed.seq.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..24]);
        bytes[24..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; LEN]) -> Option<Noted> {
        let word = |at: usize| u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
        let long = |at: usize| u64::from(word(at)) | u64::from(word(at + 4)) << 32;
        let is_whole = word(0) == VERSION && word(24) == crc32c::crc32c(&bytes[..24]);
        is_whole.then(|| Noted { run: long(4), flushed: Position { epoch: word(12), seq: long(16) } })
    }

    /// Whether a brick that says this much of itself is an older copy.
    pub fn tells_older(self, run: u64, flushed: Position) -> bool {
        run < self.run || flushed < self.flushed
    }
}

impl BrickNote {
    /// Opens the note of a brick, or begins one; `dir` is made where it is missing.
    pub fn open(dir: &Path, brick: BrickId, incarnation: u64) -> io::Result<BrickNote> {
        fs::create_dir_all(dir)?;
        let path = dir.join(format!("{brick}-{incarnation}"));
        let file = File::open_with(path, OFlags::RDWR | OFlags::CREATE)?;
        let mut bytes = [0; LEN];
        let noted = match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => Noted::decode(&bytes).unwrap_or_default(),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Noted::default(),
            Err(error) => return Err(error),
        };
        Ok(BrickNote { file, noted })
    }

    /// What is noted.
    pub fn noted(&self) -> Noted {
        self.noted
    }

    /// A process of the brick has begun; on the disk when it returns.
    pub fn note_run(&mut self, run: u64) -> io::Result<()> {
        self.write(Noted { run, ..self.noted })?;
        self.file.sync_all()
    }

    /// The brick has this barrier on its disk. Not on this one yet: what is lost is noted again.
    pub fn note_flushed(&mut self, flushed: Position) -> io::Result<()> {
        match flushed > self.noted.flushed {
            true => self.write(Noted { flushed, ..self.noted }),
            false => Ok(()),
        }
    }

    fn write(&mut self, noted: Noted) -> io::Result<()> {
        self.file.write_all_at(&noted.encode(), 0)?;
        self.noted = noted;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRICK: BrickId = BrickId([3; 16]);

    #[test]
    fn a_note_keeps_its_golden_bytes_and_a_damaged_one_says_nothing() {
        let noted = Noted { run: 5, flushed: Position { epoch: 2, seq: 258 } };
        let hex: String = noted.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(&hex[..48], "010000000500000000000000020000000201000000000000");
        assert_eq!(Noted::decode(&noted.encode()), Some(noted));
        let mut damaged = noted.encode();
        damaged[5] ^= 1;
        assert_eq!(Noted::decode(&damaged), None);
    }

    #[test] // R7
    fn an_older_copy_says_less_than_is_noted() {
        let dir = tempfile::tempdir().unwrap();
        let at = |seq| Position { epoch: 1, seq };
        let mut note = BrickNote::open(dir.path(), BRICK, 1).unwrap();
        assert!(!note.noted().tells_older(0, at(0)), "nothing is known");
        note.note_run(2).unwrap();
        note.note_flushed(at(7)).unwrap();
        note.note_flushed(at(5)).unwrap();
        let noted = BrickNote::open(dir.path(), BRICK, 1).unwrap().noted();
        assert!(noted.tells_older(1, at(9)) && noted.tells_older(2, at(6)) && !noted.tells_older(2, at(7)));
        assert_eq!(BrickNote::open(dir.path(), BRICK, 2).unwrap().noted(), Noted::default(), "another disk");
    }
}
