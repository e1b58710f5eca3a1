//! The format of the change index's file: a header with the floor, followed by batches. Each of them is a frame of a
//! length (u32), a CRC-32C (u32) and postcard bytes. The header is overwritten in place.

use brickfs_common::replicate::position::Position;
use brickfs_replication::change_index::{Batch, ChangeIndex};
use brickfs_store::fs::{self, File};
use rustix::fs::OFlags;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::path::Path;
use std::sync::Arc;

const MAGIC: [u8; 8] = *b"BFSIDX02";
const HEADER_BYTES: u64 = 32;

/// An open file.
pub struct IndexFile {
    file: Arc<File>,
    /// The floor in the header.
    floor: Position,
    end: u64,
    rows: usize,
}

impl IndexFile {
    /// Opens or creates a file. One without a valid header is emptied.
    pub fn open(path: &Path) -> io::Result<IndexFile> {
        let file = Arc::new(File::open_with(path, OFlags::RDWR | OFlags::CREATE)?);
        let mut opened = IndexFile { file, floor: Position::default(), end: HEADER_BYTES, rows: 0 };
        match opened.read_frame::<([u8; 8], Position)>(0) {
            Ok(Some(((MAGIC, floor), _))) => opened.floor = floor,
            _ => {
                if opened.size()? > 0 {
                    tracing::warn!(path = %path.display(), "the change index is damaged and is being re-created");
                    opened.truncate(0)?;
                }
                opened.write_frame(&(MAGIC, opened.floor), 0)?;
            }
        }
        Ok(opened)
    }

    /// Creates a file with a new inode, because the rewrite of a brick that was closed may still write to the old one.
    pub fn create(path: &Path) -> io::Result<IndexFile> {
        match fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => IndexFile::open(path),
        }
    }

    fn size(&self) -> io::Result<u64> {
        Ok(fs::fstat(&self.file)?.st_size as u64)
    }

    /// It syncs, or a power loss could leave old frames behind new ones.
    fn truncate(&self, size: u64) -> io::Result<()> {
        fs::ftruncate(&self.file, size)?;
        self.file.sync_all()
    }

    /// The value at an offset and the end of its frame, if that is intact.
    fn read_frame<T: DeserializeOwned>(&self, offset: u64) -> io::Result<Option<(T, u64)>> {
        let mut head = [[0; 4]; 2];
        self.file.read_up_to(head.as_flattened_mut(), offset)?;
        let [length, crc] = head.map(u32::from_le_bytes);
        let end = offset + 8 + u64::from(length);
        if end > self.size()? {
            return Ok(None);
        }
        let mut bytes = vec![0; length as usize];
        self.file.read_exact_at(&mut bytes, offset + 8)?;
        let value = (crc32c::crc32c(&bytes) == crc).then(|| postcard::from_bytes(&bytes).ok()).flatten();
        Ok(value.map(|value| (value, end)))
    }

    /// Returns the end of the frame.
    fn write_frame(&self, value: &impl Serialize, offset: u64) -> io::Result<u64> {
        let mut frame = vec![0; 8];
        postcard::to_extend(value, &mut frame).map_err(io::Error::other)?;
        let head = [frame.len() as u32 - 8, crc32c::crc32c(&frame[8..])].map(u32::to_le_bytes);
        frame[..8].copy_from_slice(head.as_flattened());
        self.file.write_all_at(&frame, offset).map(|()| offset + frame.len() as u64)
    }

    /// Reads the batches up to the first damaged one, and cuts off the rest.
    pub fn read_into(&mut self, index: &mut ChangeIndex) -> io::Result<()> {
        index.trim(self.floor);
        while let Some(((floor, fed_to, rows), end)) = self.read_frame(self.end)? {
            let batch = Batch { floor, fed_to, rows };
            if !index.restore(&batch) {
                break;
            }
            (self.end, self.rows) = (end, self.rows + batch.rows.len() + 1);
        }
        if self.size()? > self.end { self.truncate(self.end) } else { Ok(()) }
    }

    /// Appends a batch. Its floor goes into the header too, so that a reader can skip trimmed rows from the start.
    pub fn append(&mut self, batch: &Batch) -> io::Result<()> {
        self.end = self.write_frame(&(batch.floor, batch.fed_to, &batch.rows), self.end)?;
        self.rows += batch.rows.len() + 1;
        self.raise_floor(batch.floor)
    }

    /// Writes a higher floor into the header.
    pub fn raise_floor(&mut self, floor: Position) -> io::Result<()> {
        if floor > self.floor {
            self.write_frame(&(MAGIC, floor), 0)?;
            self.floor = floor;
        }
        Ok(())
    }

    /// The rows in the file. A batch counts as one more, because even an empty one takes space.
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Waits until the file is durable.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// The same for another thread. After a failure a reader finds a damaged frame, and stops there.
    pub fn syncer(&self) -> impl FnOnce() + Send + use<> {
        let file = self.file.clone();
        move || {
            if let Err(error) = file.sync_data() {
                tracing::warn!("cannot sync the change index: {error}");
            }
        }
    }
}
