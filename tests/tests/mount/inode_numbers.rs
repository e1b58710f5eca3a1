//! How objects are identified to programs: 32-bit numbers with `enable-ino32`.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::Cluster;
use brickfs_tests::needs::MOUNT;
use rustix::fs::{RawDir, SeekFrom};
use std::collections::HashSet;
use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::os::unix::fs::MetadataExt as _;

/// The name, inode number and offset of each entry from `offset` on.
fn list_from(dir: &File, offset: u64) -> anyhow::Result<Vec<(String, u64, u64)>> {
    rustix::fs::seek(dir, SeekFrom::Start(offset))?;
    let (mut buffer, mut entries) = ([MaybeUninit::uninit(); 2048], Vec::new());
    let mut listing = RawDir::new(dir, &mut buffer);
    while let Some(entry) = listing.next().transpose()? {
        entries.push((entry.file_name().to_str()?.to_owned(), entry.ino(), entry.next_entry_cookie()));
    }
    Ok(entries)
}

#[test]
fn with_enable_ino32_inode_numbers_and_directory_offsets_fit_32_bits() {
    const FILES: usize = 300;
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        (0..FILES).try_for_each(|number| File::create(cluster.mount().join(format!("f{number}"))).map(drop))?;
        let mount = cluster.second_mount("ino32", &["-o", "enable-ino32"])?;
        let dir = File::open(mount.path()).at(mount.path())?;
        let entries = list_from(&dir, 0)?;
        let numbers: HashSet<u64> = entries[2..].iter().map(|(_, ino, _)| *ino).collect();
        ensure!(entries.len() == FILES + 2 && numbers.len() == FILES, "{} entries", entries.len());
        for (name, ino, offset) in &entries[2..] {
            ensure!(u32::try_from(*ino).is_ok() && i32::try_from(*offset).is_ok(), "{name}: {ino}, {offset}");
            ensure!(fs::metadata(mount.path().join(name))?.ino() == *ino, "{name}");
        }
        ensure!(list_from(&dir, entries[99].2)? == entries[100..], "a listing does not resume at its offset");
        drop(dir);
        mount.unmount()
    });
}
