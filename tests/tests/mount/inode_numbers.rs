//! How objects are identified to programs: 32-bit numbers with `enable-ino32`, and no file handles for NFS.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::Cluster;
use brickfs_tests::needs::{MOUNT, Need};
use rustix::fs::{RawDir, SeekFrom};
use std::collections::HashSet;
use std::ffi::CString;
use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt as _;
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

#[test]
#[allow(unsafe_code)]
fn file_handles_for_an_nfs_export_are_refused() {
    case(&[Need::Root, Need::Fuse, Need::Linux(6, 9)], |case| {
        let cluster = Cluster::in_memory(case)?;
        let path = CString::new(cluster.mount().as_os_str().as_bytes())?;
        // `struct file_handle`: the size of the handle in bytes, its type, and the handle.
        let (mut handle, mut mount_id) = ([0u32; 34], 0i32);
        handle[0] = 128;
        // SAFETY: the path ends in NUL, and both buffers are as large as the call is told.
        let result = unsafe {
            libc::syscall(
                libc::SYS_name_to_handle_at,
                libc::AT_FDCWD,
                path.as_ptr(),
                &raw mut handle,
                &raw mut mount_id,
                0,
            )
        };
        let error = std::io::Error::last_os_error();
        ensure!(result == -1 && error.raw_os_error() == Some(libc::EOPNOTSUPP), "{result}: {error}");
        Ok(())
    });
}
