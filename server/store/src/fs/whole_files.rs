//! Helpers for the log and the small record files. Those without a comment work like their namesakes in `std::fs`.

#![allow(missing_docs)]

use crate::fs::{self, File};
use rustix::fs::{FileType, Mode, OFlags, RenameFlags};
use rustix::io::{Errno, retry_on_intr};
use std::ffi::OsStr;
use std::io::{Error, ErrorKind, Result};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

impl File {
    pub fn open(path: impl AsRef<Path>) -> Result<File> {
        File::open_with(path, OFlags::RDONLY)
    }

    pub fn create(path: impl AsRef<Path>) -> Result<File> {
        File::open_with(path, OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC)
    }

    /// Opens a file with the flags of open(2).
    pub fn open_with(path: impl AsRef<Path>, flags: OFlags) -> Result<File> {
        Ok(retry_on_intr(|| fs::open(path.as_ref(), flags | OFlags::CLOEXEC, Mode::from_raw_mode(0o666)))?)
    }

    pub fn try_clone(&self) -> Result<File> {
        Ok(fs::dup(self)?)
    }

    pub fn lock(&self) -> Result<()> {
        Ok(fs::flock(self)?)
    }

    pub fn write_all_at(&self, mut data: &[u8], mut offset: u64) -> Result<()> {
        while !data.is_empty() {
            match retry_on_intr(|| fs::pwrite(self, data, offset))? {
                0 => return Err(Errno::IO.into()),
                count => (data, offset) = (&data[count..], offset + count as u64),
            }
        }
        Ok(())
    }

    /// Fills a buffer unless the file ends first, and returns the number of bytes.
    pub fn read_up_to(&self, buffer: &mut [u8], offset: u64) -> Result<usize> {
        let mut filled = 0;
        while filled < buffer.len() {
            match retry_on_intr(|| fs::pread(self, &mut buffer[filled..], offset + filled as u64))? {
                0 => break,
                count => filled += count,
            }
        }
        Ok(filled)
    }

    pub fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> Result<()> {
        if self.read_up_to(buffer, offset)? == buffer.len() { Ok(()) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }

    /// The whole content.
    pub fn read_all(&self) -> Result<Vec<u8>> {
        let mut data = Vec::with_capacity(fs::fstat(self)?.st_size as usize + 1);
        loop {
            let offset = data.len() as u64;
            data.reserve(1);
            if retry_on_intr(|| fs::pread_spare(self, &mut data, offset))? == 0 {
                return Ok(data);
            }
        }
    }
}

pub fn read(path: impl AsRef<Path>) -> Result<Vec<u8>> {
    File::open(path)?.read_all()
}

pub fn read_to_string(path: impl AsRef<Path>) -> Result<String> {
    String::from_utf8(read(path)?).map_err(|error| Error::new(ErrorKind::InvalidData, error))
}

/// Creates or replaces a file atomically and durably, by way of `PATH.new`.
pub fn replace(path: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    let new = path.with_extension("new");
    let file = File::create(&new)?;
    file.write_all_at(content.as_ref(), 0)?;
    file.sync_all()?;
    rename(new, path)?;
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

pub fn exists(path: impl AsRef<Path>) -> Result<bool> {
    match fs::stat(path.as_ref()) {
        Err(Errno::NOENT) => Ok(false),
        found => Ok(found.map(|_| true)?),
    }
}

pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<()> {
    Ok(fs::rename_with(from.as_ref(), to.as_ref(), RenameFlags::empty())?)
}

pub fn remove_file(path: impl AsRef<Path>) -> Result<()> {
    Ok(fs::unlink(path.as_ref())?)
}

pub fn create_dir(path: impl AsRef<Path>) -> Result<()> {
    Ok(fs::mkdir(path.as_ref(), Mode::from_raw_mode(0o777))?)
}

pub fn create_dir_all(path: &Path) -> Result<()> {
    let created = match (create_dir(path), path.parent()) {
        (Err(error), Some(parent)) if error.kind() == ErrorKind::NotFound => {
            create_dir_all(parent).and_then(|()| create_dir(path))
        }
        (created, _) => created,
    };
    let is_dir = || fs::stat(path).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_dir());
    created.or_else(|error| if is_dir() { Ok(()) } else { Err(error) })
}

/// The path and the type of each entry of a directory.
pub fn read_dir(dir: PathBuf) -> Result<impl Iterator<Item = Result<(PathBuf, FileType)>>> {
    Ok(fs::entries(File::open_with(&dir, OFlags::DIRECTORY)?)?.map(move |entry| {
        let entry = entry?;
        let path = dir.join(OsStr::from_bytes(&entry.name));
        let kind = match entry.kind {
            FileType::Unknown => FileType::from_raw_mode(fs::lstat(&path)?.st_mode),
            kind => kind,
        };
        Ok((path, kind))
    }))
}
