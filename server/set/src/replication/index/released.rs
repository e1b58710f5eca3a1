//! Reads and removes the sled database in which releases up to 0.3.0 kept the change index.

use anyhow::{Context as _, ensure};
use brickfs_common::replicate::position::Position;
use brickfs_replication::change_index::{Batch, ChangeIndex};
use brickfs_store::{fs, sled_db};
use rustix::fs::FileType;
use std::io;
use std::path::Path;

/// Whether the directory has such a database.
pub fn exists(dir: &Path) -> io::Result<bool> {
    fs::exists(dir.join("db"))
}

fn decode(bytes: &[u8]) -> Option<Position> {
    let (epoch, seq) = bytes.split_first_chunk()?;
    Some(Position { epoch: u32::from_be_bytes(*epoch), seq: u64::from_be_bytes(seq.try_into().ok()?) })
}

/// The floor, and the position up to which the index is complete.
fn decode_header(bytes: &[u8]) -> Option<(Position, Position)> {
    let (floor, fed_to) = bytes.strip_prefix(&[1])?.split_at_checked(12)?;
    decode(floor).zip(decode(fed_to))
}

/// Adds its rows to an index. After an error, the index knows nothing of the time that they cover.
pub fn read_into(dir: &Path, index: &mut ChangeIndex) -> anyhow::Result<()> {
    fs::anchors::follow(dir, |dir| read_database(dir, index))?
}

fn read_database(dir: &Path, index: &mut ChangeIndex) -> anyhow::Result<()> {
    let db = sled_db::open(dir)?;
    let tree = db.open_tree("changes")?;
    let Some(header) = tree.get([0])? else { return Ok(()) };
    let (floor, fed_to) = decode_header(&header).context("its header is damaged")?;
    let mut restore = |rows| -> anyhow::Result<()> {
        ensure!(index.restore(&Batch { floor, fed_to, rows }), "it contains an invalid key");
        Ok(())
    };
    restore(Vec::new())?;
    let read = tree.range([1]..).try_for_each(|row| {
        let (key, value) = row?;
        restore(vec![(key.to_vec(), decode(&value).unwrap_or(fed_to))])
    });
    read.inspect_err(|_| index.trim(fed_to))
}

/// Deletes its files, once the name of the file that replaces them is durable.
pub fn remove(dir: &Path) -> io::Result<()> {
    fs::File::open(dir)?.sync_all()?;
    fs::remove_file(dir.join("db"))?;
    fs::read_dir(dir.to_owned())?.try_for_each(|entry| match entry? {
        (path, _) if path.ends_with("changes") => Ok(()),
        (path, FileType::Directory) => Ok(fs::remove_tree(&path)?),
        (path, _) => fs::remove_file(path),
    })
}
