//! Stores the trail in `.brickfs/trail`, as extended attributes of empty files (`docs/internals/formats.md`).

use brickfs_common::errno::Errno;
use brickfs_replication::key::Key;
use brickfs_store::fs::{self, File};
use brickfs_store::limit::Limit;
use brickfs_store::posix::errno;
use rustix::fs::{AtFlags, Mode, OFlags};
use std::path::Path;
use std::sync::Arc;

const DIRECTORY: &str = "trail";
const VERSION: u8 = 1;
/// ext4 keeps all attributes of a file in one block.
const FILE_BYTES: Limit<usize> = Limit { real: 3_900, small: 1_000 };
/// What a file system needs for an attribute besides its value.
const OVERHEAD_BYTES: usize = 32;
/// A record ends with the key that reaches this size. XFS would write a value of over 3 KiB synchronously.
const RECORD_BYTES: Limit<usize> = Limit { real: 512, small: 128 };

/// The file that takes the next record.
struct OpenFile {
    file: File,
    records: usize,
    bytes: usize,
}

/// The directory of the trail.
pub struct TrailFiles {
    dir: Arc<File>,
    run: u64,
    created: u64,
    open: Option<OpenFile>,
    written: Vec<String>,
    is_complete: bool,
}

/// The marker names its process, so it expires when a release that keeps no trail opens the brick.
fn marker(run: u64) -> String {
    format!("complete-{run}")
}

fn attribute(number: usize) -> String {
    format!("trusted.brickfs.{number}")
}

impl TrailFiles {
    /// Opens or creates the directory, and returns the files of earlier processes too.
    pub fn open(dot_dir: &Path, previous: u64, run: u64) -> Result<(TrailFiles, Vec<String>), Errno> {
        let path = dot_dir.join(DIRECTORY);
        if !fs::exists(&path)? {
            fs::create_dir(&path)?;
        }
        let (dir, mut found) = (Arc::new(File::open(&path)?), Vec::new());
        for entry in fs::entries(File::open(&path)?).map_err(errno)? {
            found.extend(String::from_utf8(entry.map_err(errno)?.name));
        }
        let is_complete = found.extract_if(.., |name| *name == marker(previous)).count() > 0;
        let mut files = TrailFiles { dir, run, created: 0, open: None, written: Vec::new(), is_complete };
        if is_complete {
            fs::renameat(&files.dir, marker(previous), &files.dir, marker(run)).map_err(errno)?;
        } else if previous == 0 {
            files.mark_complete();
        }
        files.dir.sync_all()?;
        Ok((files, found))
    }

    /// Whether the disk may say that the trail has every recent change.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Says so, unless the disk is full.
    pub fn mark_complete(&mut self) {
        self.is_complete = self.is_complete || fs::mknodat(&self.dir, marker(self.run), Mode::RUSR).is_ok();
    }

    /// Durably withdraws that. It needs no space.
    pub fn mark_incomplete(&mut self) -> Result<(), Errno> {
        if self.is_complete {
            match fs::unlinkat(&self.dir, marker(self.run), AtFlags::empty()) {
                Ok(()) | Err(rustix::io::Errno::NOENT) => self.dir.sync_all()?,
                Err(error) => return Err(errno(error)),
            }
            self.is_complete = false;
        }
        Ok(())
    }

    /// Stores keys.
    pub fn append(&mut self, mut keys: &[Key]) -> Result<(), Errno> {
        while !keys.is_empty() {
            let mut record = vec![VERSION];
            while let Some((key, rest)) = keys.split_first().filter(|_| record.len() < RECORD_BYTES.get()) {
                postcard::to_extend(key, &mut record).map_err(|_| Errno::EINVAL)?;
                keys = rest;
            }
            match self.write(&record) {
                // With small blocks a file is full sooner. The second attempt gets a new one.
                Err(Errno::ENOSPC) => self.write(&record)?,
                written => written?,
            }
        }
        Ok(())
    }

    fn write(&mut self, record: &[u8]) -> Result<(), Errno> {
        let needed = record.len() + OVERHEAD_BYTES;
        let with_room = self.open.take().filter(|open| open.bytes + needed <= FILE_BYTES.get());
        let OpenFile { file, records, bytes } = with_room.map_or_else(|| self.create(), Ok)?;
        fs::fsetxattr(&file, attribute(records), record).map_err(errno)?;
        self.open = Some(OpenFile { file, records: records + 1, bytes: bytes + needed });
        Ok(())
    }

    fn create(&mut self) -> Result<OpenFile, Errno> {
        self.created += 1;
        let name = format!("{}-{}", self.run, self.created);
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = fs::openat(&self.dir, &name, flags, Mode::RUSR | Mode::WUSR).map_err(errno)?;
        self.written.push(name);
        Ok(OpenFile { file, records: 0, bytes: 0 })
    }

    /// The files that were written since the last call. They get no more records.
    pub fn take_written(&mut self) -> Vec<String> {
        self.open = None;
        std::mem::take(&mut self.written)
    }

    /// The keys in a file.
    pub fn read(&self, name: &str) -> Result<Vec<Key>, Errno> {
        let (mut keys, mut buffer) = (Vec::new(), vec![0; FILE_BYTES.get()]);
        for number in 0.. {
            let length = match fs::getxattrat(&self.dir, name.as_bytes(), &attribute(number), &mut buffer) {
                Err(rustix::io::Errno::NODATA) => break,
                length => length.map_err(errno)?,
            };
            let mut rest = buffer[..length].strip_prefix(&[VERSION]).ok_or(Errno::EPROTO)?;
            while !rest.is_empty() {
                let (key, after) = postcard::take_from_bytes(rest).map_err(|_| Errno::EPROTO)?;
                keys.push(key);
                rest = after;
            }
        }
        Ok(keys)
    }

    /// Work that deletes files. One that stays only adds to the doubt, and the next process deletes it.
    pub fn deleter(&self, names: Vec<String>) -> impl FnOnce() + Send + use<> {
        let dir = self.dir.clone();
        move || {
            for name in names {
                if let Err(error) = fs::unlinkat(&dir, &name, AtFlags::empty()) {
                    tracing::debug!("cannot delete .brickfs/trail/{name}: {error}");
                }
            }
        }
    }
}
