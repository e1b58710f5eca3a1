//! A small JSON record in the node's state directory, at `STATE/bricks/<kind>/<name>`.
//!
//! Such records say what is known or due, and have to survive a restart. They are not on a brick, where a repair could drop
//! them and a full disk could refuse them. Only a missing file means that there is no record.

use crate::fs::{self, File};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

/// The place of one record. Its user keeps changes from overlapping.
#[derive(Clone)]
pub struct StateFile {
    dir: PathBuf,
    path: PathBuf,
}

impl StateFile {
    /// `notes` is `STATE/bricks`. This does not use the disk.
    pub fn new(notes: &Path, kind: &str, name: impl Display) -> StateFile {
        let dir = notes.join(kind);
        StateFile { path: dir.join(name.to_string()), dir }
    }

    /// Where the record is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the record. One that cannot be decoded gives `ErrorKind::InvalidData`.
    pub fn read<T: DeserializeOwned>(&self) -> io::Result<Option<T>> {
        let invalid = |error| io::Error::new(ErrorKind::InvalidData, error);
        match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => serde_json::from_slice(&read?).map(Some).map_err(invalid),
        }
    }

    /// Replaces the record atomically and durably.
    pub fn write(&self, record: &impl Serialize) -> io::Result<()> {
        if !fs::exists(&self.dir)? {
            fs::create_dir_all(&self.dir)?;
            File::open(self.dir.parent().unwrap_or(&self.dir))?.sync_all()?;
        }
        fs::replace(&self.path, serde_json::to_vec(record)?)
    }

    /// Deletes the record durably, if there is one.
    pub fn remove(&self) -> io::Result<()> {
        match fs::remove_file(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.and_then(|()| File::open(&self.dir)?.sync_all()),
        }
    }
}
