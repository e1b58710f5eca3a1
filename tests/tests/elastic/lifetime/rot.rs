//! Damages blocks of the archive on a device, unknown to its file system.

use super::checks::drop_cached_archive;
use super::events::detail;
use super::programs::{ARCHIVE, FILM};
use super::volume::Disk;
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rustix::fs::{SeekFrom, seek};
use std::fs::{self, DirEntry, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

pub const BLOCK_BYTES: usize = 4_096;

/// The files of the archive on a disk that are too small to be coded.
fn plain_files(disk: &Disk) -> Vec<DirEntry> {
    let files = fs::read_dir(disk.path().join(ARCHIVE)).into_iter().flatten().flatten();
    files.filter(|file| !file.file_name().to_string_lossy().starts_with(FILM)).collect()
}

pub fn has_archive(disk: &Disk) -> bool {
    !plain_files(disk).is_empty()
}

fn open_device(disk: &Disk) -> anyhow::Result<File> {
    let image = disk.fs.path().with_extension("img");
    File::options().read(true).write(true).open(&image).at(&image)
}

/// One block of a file in the archive.
#[derive(Clone)]
pub struct Block {
    /// The file's path in the volume.
    path: PathBuf,
    content: Vec<u8>,
    offset: usize,
}

impl Block {
    pub fn choose(disk: &Disk, rng: &mut StdRng) -> anyhow::Result<Block> {
        let file = plain_files(disk).into_iter().choose(rng).context("no file")?;
        let content = fs::read(file.path()).at(file.path())?;
        let offset = (0..content.len()).step_by(BLOCK_BYTES).choose(rng).context("no block")?;
        Ok(Block { path: Path::new(ARCHIVE).join(file.file_name()), content, offset })
    }

    /// The next block of the same file, or its first.
    pub fn following(&self) -> Block {
        Block { offset: (self.offset + BLOCK_BYTES) % self.content.len(), ..self.clone() }
    }

    /// The offsets of its copies on a device. It is an error if there are none.
    pub fn places_on(&self, disk: &Disk) -> anyhow::Result<Vec<u64>> {
        disk.fs.sync()?;
        let (device, block) = (open_device(disk)?, &self.content[self.offset..][..BLOCK_BYTES]);
        let (mut chunk, mut places, mut end) = (vec![0; 1 << 20], Vec::new(), 0);
        while let Ok(start) = seek(&device, SeekFrom::Data(end)) {
            let length = device.read_at(&mut chunk, start)?;
            let blocks = (start..).step_by(BLOCK_BYTES).zip(chunk[..length].chunks(BLOCK_BYTES));
            places.extend(blocks.filter(|(_, found)| *found == block).map(|(place, _)| place));
            end = start + length as u64;
        }
        ensure!(!places.is_empty(), "{} is not on the device of {}", self.path.display(), disk.brick());
        Ok(places)
    }

    /// Damages it on a brick, and in the images there.
    pub fn damage(&self, disk: &Disk) -> anyhow::Result<()> {
        let (places, device) = (self.places_on(disk)?, open_device(disk)?);
        detail(&format!("byte {} of {} rots at {places:?} on node {}", self.offset, self.path.display(), disk.node));
        places.iter().try_for_each(|place| device.write_all_at(&[!self.content[self.offset]], *place))?;
        drop_cached_archive(&disk.path())
    }

    /// Changes a block of the file through a mount, neither this one nor the following, and changes it back. No snapshot may
    /// be taken meanwhile.
    pub fn rewrite_neighbour(&self, mount: &Path, rng: &mut StdRng) -> anyhow::Result<()> {
        let distance = rng.random_range(2..self.content.len() / BLOCK_BYTES) * BLOCK_BYTES;
        let (offset, path) = ((self.offset + distance) % self.content.len(), mount.join(&self.path));
        detail(&format!("the block at {offset} is written"));
        let file = File::options().write(true).open(&path).at(&path)?;
        for data in [&[0xa5; BLOCK_BYTES], &self.content[offset..][..BLOCK_BYTES]] {
            file.write_all_at(data, offset as u64).and_then(|()| file.sync_all()).at(&path)?;
        }
        Ok(())
    }
}
