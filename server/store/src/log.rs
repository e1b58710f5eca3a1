//! The effect log of a brick: two preallocated segments used in turn, one record for each effect, written
//! before the effect is applied (PROTOCOL 1). A plain `pwrite` survives SIGKILL; space is taken when the
//! brick is made, so a full disk cannot keep an effect from being logged. On btrfs that takes `on_full_disk`.
//!
//! Segment: 32 bytes of header (magic, version, generation), then records of
//! (length u32, crc32c u32, postcard bytes); a zero length ends the segment.
//!
//! A power loss can keep a record and lose the end mark on the next page, which then has records of the segment's previous
//! use. So from cluster version 9 on, checksums are *chained*: each also covers the generation and the previous checksum.
//!
//! The newest synced records may be only in the attributes of the file `tail` (see `crate::tail`). Opening the log moves them
//! into their segment.

use crate::fs::{self, File};
use crate::tail::{self, Carried, Tail};
use anyhow::Context as _;
use brickfs_common::errno::Errno;
use brickfs_records::effect::Effect;
use rustix::fs::OFlags;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Bytes of one segment.
pub const SEGMENT_BYTES: u64 = 4 << 20;
const MAGIC: &[u8; 8] = b"BFSLOG01";
/// Bytes before the first record of a segment.
pub const HEADER_BYTES: u64 = 32;
/// Where the header has 16 bytes for `commit_stamp`.
pub(crate) const STAMP_OFFSET: u64 = 16;
/// Longest record: an xattr of 64 KiB with names, with room.
pub const RECORD_MAX_BYTES: u64 = 512 << 10;
/// The rest of a segment is only read if its end mark is not within this many bytes.
const FIRST_READ_BYTES: usize = 256 << 10;
/// The empty file whose attributes hold the tail.
const TAIL: &str = "tail";

/// What a commit needs of the log.
pub(crate) struct LogFiles {
    /// The older one first.
    pub segments: [Arc<File>; 2],
    pub tail: Arc<Tail>,
    /// The file `tail`. Without it, every commit writes the segments.
    pub holder: Option<Arc<File>>,
}

/// The open effect log of one brick.
pub struct EffectLog {
    segments: [Arc<File>; 2],
    current: usize,
    generation: u64,
    end: End,
    buffer: Vec<u8>,
    tail: Arc<Tail>,
    /// Where `start_tail` creates the holder. `None` once it has tried.
    holder_path: Option<PathBuf>,
    holder: Option<Arc<File>>,
    make_room: Box<dyn Fn() -> bool + Send + Sync>,
    /// What the current segment began with is on the disk, or nobody has to rely on it.
    is_head_flushed: Arc<AtomicBool>,
    /// That could not be written. The kernel says so once: what a later flush says of the same pages is nothing.
    has_failed: Arc<AtomicBool>,
    /// The records that were appended since the last rotation or the start, and how many fill a segment.
    #[cfg(any(test, feature = "simulated"))]
    pub(super) record_limit: (usize, Option<usize>),
}

/// The end of a segment's records.
#[derive(Clone, Copy, PartialEq)]
struct End {
    offset: u64,
    /// The checksum of the last record, or 0.
    crc: u32,
    /// The next record needs a chained checksum. Once one record has it, a plain one can only be a stale one.
    is_chained: bool,
}

impl End {
    const EMPTY: End = End { offset: HEADER_BYTES, crc: 0, is_chained: false };

    /// The end after one more record.
    fn after(self, generation: u64, body: &[u8]) -> End {
        let seed = if self.is_chained { self.crc ^ generation as u32 } else { 0 };
        End { offset: self.offset + 8 + body.len() as u64, crc: crc32c::crc32c_append(seed, body), ..self }
    }

    /// The same for a record that was read. `None` if it is torn or stale.
    fn after_stored(self, generation: u64, body: &[u8], crc: u32) -> Option<End> {
        let forms = [self, End { is_chained: true, ..self }];
        forms.into_iter().map(|end| end.after(generation, body)).find(|end| end.crc == crc)
    }
}

fn header(generation: u64) -> [u8; HEADER_BYTES as usize] {
    let mut bytes = [0u8; HEADER_BYTES as usize];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..16].copy_from_slice(&generation.to_le_bytes());
    bytes
}

impl EffectLog {
    /// Makes the two segments in `dir` (a brick's `.brickfs/log`).
    pub fn create(dir: &Path) -> anyhow::Result<()> {
        fs::create_dir(dir)?;
        for (index, name) in ["0", "1"].iter().enumerate() {
            let file = File::open_with(dir.join(name), OFlags::RDWR | OFlags::CREATE | OFlags::EXCL)?;
            if fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, SEGMENT_BYTES).is_err() {
                file.write_all_at(&vec![0u8; SEGMENT_BYTES as usize], 0)
                    .context("no space for the effect log (2 x 4 MiB)")?;
            }
            file.write_all_at(&header(1 - index as u64), 0)?;
            file.sync_all()?;
        }
        Ok(())
    }

    /// Opens the log and reads every record, oldest first.
    pub fn open(dir: &Path) -> anyhow::Result<(EffectLog, Vec<Effect>)> {
        EffectLog::open_with(dir, OFlags::RDWR)
    }

    /// The same with this access mode. `RDONLY` is for sealed images, which have no tail.
    pub fn open_with(dir: &Path, access: OFlags) -> anyhow::Result<(EffectLog, Vec<Effect>)> {
        let open = |name: &str| {
            File::open_with(dir.join(name), access)
                .with_context(|| format!("effect log segment {} is missing", dir.join(name).display()))
        };
        let segments = [open("0")?, open("1")?].map(Arc::new);
        let mut generations = [0u64; 2];
        for (file, generation) in segments.iter().zip(generations.iter_mut()) {
            let mut head = [0u8; HEADER_BYTES as usize];
            file.read_exact_at(&mut head, 0).context("effect log segment is truncated")?;
            anyhow::ensure!(
                &head[..8] == MAGIC,
                "effect log segment has the format '{}', this brickd reads '{}'",
                head[..8].escape_ascii(),
                MAGIC.escape_ascii()
            );
            *generation = u64::from_le_bytes(head[8..16].try_into().expect("eight bytes"));
        }
        if access != OFlags::RDONLY {
            take_over_tail(dir, &segments, generations)
                .with_context(|| format!("cannot recover the effect log from {}", dir.join(TAIL).display()))?;
        }
        let current = usize::from(generations[1] > generations[0]);
        let mut effects = Vec::new();
        let older = read_records(&segments[1 - current], &mut effects).context("cannot read the effect log")?;
        let mut end = read_records(&segments[current], &mut effects).context("cannot read the effect log")?;
        end.is_chained |= older.is_chained;
        let generation = generations[current];
        let (buffer, is_head_flushed) = (Vec::with_capacity(4096), Arc::new(AtomicBool::new(true)));
        let has_failed = Arc::default();
        Ok((
            EffectLog {
                segments,
                current,
                generation,
                end,
                buffer,
                tail: Arc::default(),
                holder_path: Some(dir.join(TAIL)),
                holder: None,
                make_room: Box::new(|| false),
                is_head_flushed,
                has_failed,
                #[cfg(any(test, feature = "simulated"))]
                record_limit: (0, None),
            },
            effects,
        ))
    }

    /// A write that fails with ENOSPC is repeated as long as `make_room` frees some space.
    pub fn on_full_disk(&mut self, make_room: impl Fn() -> bool + Send + Sync + 'static) {
        self.make_room = Box::new(make_room);
    }

    /// Chains the checksums of all further records. Releases before 0.5.0 would take the first of them for the log's end.
    pub(crate) fn start_chain(&mut self) {
        self.end.is_chained = true;
    }

    /// Lets commits use a tail, which releases before 0.5.0 would overlook. Only the first call counts.
    pub(crate) fn start_tail(&mut self) {
        let Some(path) = self.holder_path.take() else { return };
        match File::open_with(&path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL) {
            Ok(holder) => self.holder = Some(Arc::new(holder)),
            Err(error) => {
                tracing::info!(
                    "syncs are slower until the brick opens again: cannot create {}: {error}",
                    path.display()
                );
            }
        }
    }

    fn write(&self, segment: usize, bytes: &[u8], offset: u64) -> Result<(), Errno> {
        loop {
            match self.segments[segment].write_all_at(bytes, offset).map_err(Errno::from) {
                Err(Errno::ENOSPC) if (self.make_room)() => {}
                written => return written,
            }
        }
    }

    /// Every record, oldest first.
    pub fn records(&self) -> Vec<Effect> {
        let mut effects = Vec::new();
        for segment in [1 - self.current, self.current] {
            if let Err(error) = read_records(&self.segments[segment], &mut effects) {
                tracing::error!("cannot read the effect log: {error}");
            }
        }
        effects
    }

    /// Work that flushes what the log begins with since it was turned; may sleep. The next turn waits for it, and after an
    /// error nothing more is written.
    pub fn head_flusher(&mut self) -> Result<impl FnOnce() -> Result<(), Errno> + Send + use<>, Errno> {
        let (file, is_flushed) = (self.file()?, Arc::new(AtomicBool::new(false)));
        self.is_head_flushed = is_flushed.clone();
        let has_failed = self.has_failed.clone();
        Ok(move || {
            let synced = file.sync_data();
            has_failed.fetch_or(synced.is_err(), Ordering::Release);
            is_flushed.store(synced.is_ok(), Ordering::Release);
            Ok(synced?)
        })
    }

    /// Whether a sync of the log's head has failed.
    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// The segment that is written now.
    pub fn file(&self) -> Result<File, Errno> {
        Ok(self.segments[self.current].try_clone()?)
    }

    /// Both segments, the older one first.
    pub fn segments(&self) -> [Arc<File>; 2] {
        [1 - self.current, self.current].map(|segment| self.segments[segment].clone())
    }

    pub(crate) fn files(&self) -> LogFiles {
        LogFiles { segments: self.segments(), tail: self.tail.clone(), holder: self.holder.clone() }
    }

    /// Whether the current segment has no room for one more record of any size.
    pub fn is_full(&self) -> bool {
        #[cfg(any(test, feature = "simulated"))]
        if matches!(self.record_limit, (count, Some(most)) if count >= most) {
            return true;
        }
        self.end.offset + RECORD_MAX_BYTES + 8 > SEGMENT_BYTES
    }

    /// Turns to the other segment, which loses its old records; `kept` are written at its head: the
    /// results that clients have not acknowledged yet, the first ones if there are too many (PROTOCOL 13).
    pub fn turn(&mut self, kept: &[Effect]) -> Result<(), Errno> {
        if !self.is_head_flushed.load(Ordering::Acquire) {
            // What the other segment has on the disk would go before this one has it there.
            let synced = self.segments[self.current].sync_data();
            self.has_failed.fetch_or(synced.is_err(), Ordering::Release);
            synced?;
        }
        if self.has_failed() {
            return Err(Errno::EIO);
        }
        let next = 1 - self.current;
        // The end mark first: a crash before the header leaves the old generation with no records.
        self.write(next, &[0u8; 8], HEADER_BYTES)?;
        self.write(next, &header(self.generation + 1), 0)?;
        self.generation += 1;
        self.current = next;
        self.end = End { is_chained: self.end.is_chained, ..End::EMPTY };
        for (index, effect) in kept.iter().enumerate() {
            // Half is for what comes.
            if self.end.offset > SEGMENT_BYTES / 2 {
                tracing::warn!(
                    left_out = kept.len() - index,
                    "the effect log has no room for all unacknowledged results"
                );
                break;
            }
            self.append(effect)?;
        }
        #[cfg(any(test, feature = "simulated"))]
        {
            self.record_limit.0 = 0;
        }
        Ok(())
    }

    /// Writes one record. It survives the death of this process from here on.
    pub fn append(&mut self, effect: &Effect) -> Result<(), Errno> {
        if self.has_failed() {
            return Err(Errno::EIO);
        }
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.clear();
        buffer.extend_from_slice(&[0u8; 8]);
        postcard::to_extend(effect, &mut buffer).map_err(|_| Errno::EIO)?;
        let length = (buffer.len() - 8) as u32;
        let end = self.end.after(self.generation, &buffer[8..]);
        buffer[..4].copy_from_slice(&length.to_le_bytes());
        buffer[4..8].copy_from_slice(&end.crc.to_le_bytes());
        buffer.extend_from_slice(&[0u8; 8]); // the end mark moves with the record
        if u64::from(length) > RECORD_MAX_BYTES || self.end.offset + buffer.len() as u64 > SEGMENT_BYTES {
            self.buffer = buffer;
            return Err(Errno::EFBIG);
        }
        self.write(self.current, &buffer, self.end.offset)?;
        self.tail.note_append(self.generation, self.end.offset, &buffer[..length as usize + 8]);
        self.end = end;
        #[cfg(any(test, feature = "simulated"))]
        if crate::sim::switch::is_on() {
            tracing::debug!("logs {effect:?}");
            self.record_limit.0 += 1;
        }
        self.buffer = buffer;
        Ok(())
    }
}

/// Makes the last process's tail durable in its segment, and then deletes it. After a crash at any point, this can run again.
///
/// Even an empty holder is deleted, because a commit that has outlived its closed brick may still change it.
fn take_over_tail(dir: &Path, segments: &[Arc<File>; 2], generations: [u64; 2]) -> std::io::Result<()> {
    let carried = match File::open(dir.join(TAIL)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        holder => tail::read(&holder?)?,
    };
    let Some(carried) = carried else { return fs::remove_file(dir.join(TAIL)) };
    // After a rotation, the tail belongs to the older segment until the next commit.
    if let Some(index) = generations.iter().position(|generation| *generation == carried.generation) {
        complete_segment(&segments[index], &carried)?;
    }
    fs::remove_file(dir.join(TAIL))?;
    File::open(dir)?.sync_all()
}

fn complete_segment(segment: &File, carried: &Carried) -> std::io::Result<()> {
    if read_records(segment, &mut Vec::new())?.offset < carried.offset {
        // The segment is damaged before the tail, or a rotation has begun to reuse it.
        return Ok(());
    }
    let mut found = vec![0; carried.bytes.len()];
    segment.read_exact_at(&mut found, carried.offset)?;
    // After a kill the page cache has these bytes, and later records that must stay.
    if found != carried.bytes {
        segment.write_all_at(&[0; 8], carried.end())?;
    }
    // Equal bytes are written too, because a failed sync leaves pages in the cache that the disk does not have.
    segment.write_all_at(&carried.bytes, carried.offset)?;
    segment.sync_data()
}

/// Reads the records of a segment into `effects`, up to the last good one.
fn read_records(file: &File, effects: &mut Vec<Effect>) -> std::io::Result<End> {
    let (known, mut bytes) = (effects.len(), Vec::with_capacity(FIRST_READ_BYTES));
    // A read stops short of a bad sector, which does no harm if it lies beyond the end mark.
    loop {
        let offset = bytes.len() as u64;
        let count = rustix::io::retry_on_intr(|| fs::pread_spare(file, &mut bytes, offset))?;
        let end = parse_segment(&bytes, effects);
        let has_end_mark = bytes.get(end.offset as usize..).is_some_and(|rest| rest.starts_with(&[0; 8]));
        if has_end_mark || count == 0 || bytes.len() as u64 >= SEGMENT_BYTES {
            return Ok(end);
        }
        effects.truncate(known);
        bytes.reserve_exact(SEGMENT_BYTES as usize - bytes.len());
    }
}

/// The same of the bytes of a segment. Returns the offset behind the last good record.
pub fn parse_records(bytes: &[u8], effects: &mut Vec<Effect>) -> u64 {
    parse_segment(bytes, effects).offset
}

fn parse_segment(bytes: &[u8], effects: &mut Vec<Effect>) -> End {
    let generation = bytes.get(8..).and_then(<[u8]>::first_chunk).map_or(0, |it| u64::from_le_bytes(*it));
    let mut end = End::EMPTY;
    while end.offset + 8 <= bytes.len() as u64 {
        let at = end.offset as usize;
        let word = |i: usize| u32::from_le_bytes([bytes[i], bytes[i + 1], bytes[i + 2], bytes[i + 3]]);
        let (length, crc) = (word(at) as usize, word(at + 4));
        if length == 0 || length as u64 > RECORD_MAX_BYTES || at + 8 + length > bytes.len() {
            break;
        }
        let body = &bytes[at + 8..at + 8 + length];
        let Some(next) = end.after_stored(generation, body, crc) else { break };
        let Ok(effect) = postcard::from_bytes(body) else { break };
        effects.push(effect);
        end = next;
    }
    end
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::attr::Timestamp;
    use brickfs_records::effect::{Outcome, Step};
    use brickfs_records::meta::Position;

    fn effect(stamp: u64) -> Effect {
        let step = Step::TouchDir { gfid: [1; 16], subdirs: None };
        Effect {
            position: Position { epoch: 1, seq: stamp },
            time: Timestamp { sec: 5, nsec: 6 },
            client: [7; 16],
            request: stamp,
            steps: vec![step],
            outcome: Outcome::default(),
        }
    }

    #[test]
    fn segments_and_records_keep_their_golden_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        EffectLog::create(&path).unwrap();
        EffectLog::open(&path).unwrap().0.append(&effect(300)).unwrap();
        let hex = |bytes: &[u8]| bytes.iter().map(|b| format!("{b:02x}")).collect::<String>();
        let segment = std::fs::read(path.join("0")).unwrap();
        assert_eq!(segment.len() as u64, SEGMENT_BYTES);
        assert_eq!(hex(&segment[..32]), format!("{:0<64}", "4246534c4f47303101"));
        let golden = "2f00000036c6ce5201ac020a0607070707070707070707070707070707ac02010a01010101010101010101010101010101\
                      000000000000";
        assert_eq!(hex(&segment[32..32 + 8 + 0x2f]), golden);
        assert!(segment[32 + 8 + 0x2f..].iter().all(|b| *b == 0));
    }

    #[test]
    fn chained_checksums_keep_their_golden_values_and_continue_after_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        EffectLog::create(&path).unwrap();
        for index in 0..3 {
            let (mut log, _) = EffectLog::open(&path).unwrap();
            if index == 1 {
                log.start_chain();
            }
            log.append(&effect(300)).unwrap();
        }
        let segment = std::fs::read(path.join("0")).unwrap();
        let crc = |index: usize| u32::from_le_bytes(*segment[32 + index * (8 + 0x2f) + 4..].first_chunk().unwrap());
        assert_eq!([0, 1, 2].map(crc), [0x52ce_c636, 0x3102_101b, 0xd83c_878b]);
        assert_eq!(EffectLog::open(&path).unwrap().1, vec![effect(300); 3]);
    }

    #[test]
    fn a_log_of_another_version_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        EffectLog::create(&path).unwrap();
        File::open_with(path.join("0"), OFlags::WRONLY).unwrap().write_all_at(b"BFSLOG02", 0).unwrap();
        let error = EffectLog::open(&path).err().unwrap().to_string();
        assert!(error.contains("02") && error.contains("01"), "{error}");
    }

    #[test] // PROTOCOL 1, 13
    fn records_survive_reopening_and_a_turn_keeps_what_is_asked() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        EffectLog::create(&path).unwrap();
        let (mut log, before) = EffectLog::open(&path).unwrap();
        assert!(before.is_empty());
        for stamp in 1..=3 {
            log.append(&effect(stamp)).unwrap();
        }
        let (mut log, read) = EffectLog::open(&path).unwrap();
        assert_eq!(read, [effect(1), effect(2), effect(3)]);
        log.turn(&[effect(2)]).unwrap();
        log.append(&effect(4)).unwrap();
        let (mut log, read) = EffectLog::open(&path).unwrap();
        assert_eq!(read.iter().map(|e| e.position.seq).collect::<Vec<_>>(), [1, 2, 3, 2, 4]);
        log.turn(&[]).unwrap();
        let (_, read) = EffectLog::open(&path).unwrap();
        assert_eq!(read.iter().map(|e| e.position.seq).collect::<Vec<_>>(), [2, 4]);
    }

    #[test]
    fn a_full_segment_is_read_to_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        EffectLog::create(&path).unwrap();
        let (mut log, mut written) = EffectLog::open(&path).unwrap();
        while !log.is_full() {
            let next = effect(written.len() as u64);
            written.push(Effect { steps: vec![next.steps[0].clone(); 100], ..next });
            log.append(written.last().unwrap()).unwrap();
        }
        let (reopened, read) = EffectLog::open(&path).unwrap();
        assert!(read == written && reopened.end == log.end);
    }

    #[test]
    fn a_torn_record_ends_the_log_and_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        EffectLog::create(&path).unwrap();
        let (mut log, _) = EffectLog::open(&path).unwrap();
        log.append(&effect(1)).unwrap();
        let end = log.end.offset;
        log.append(&effect(2)).unwrap();
        log.segments[log.current].write_all_at(&[0xff], end + 12).unwrap();
        let (mut log, read) = EffectLog::open(&path).unwrap();
        assert_eq!(read, [effect(1)]);
        log.append(&effect(3)).unwrap();
        assert_eq!(EffectLog::open(&path).unwrap().1, [effect(1), effect(3)]);
    }
}
