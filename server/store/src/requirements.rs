//! Tests that the file system of a new brick has every feature that BrickFS uses. Otherwise a missing feature would only
//! show when a program needs it, as an I/O error or as a replica that drops out.

use crate::fs::{self, File};
use anyhow::{Context as _, bail};
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, Timespec, Timestamps};
use rustix::io::Errno;
use std::path::Path;

/// A test in a directory that holds the files `a` and `b`. An error means that the feature is missing.
type Probe = fn(&File, &Path) -> Result<(), Errno>;

const XATTRS: &str = "trusted.* extended attributes";
const SYMLINK_XATTRS: &str = "symbolic links with extended attributes";
const ACLS: &str = "POSIX ACLs";
const CASE: &str = "case-sensitive names";
const BYTES: &str = "names of 255 arbitrary bytes";

const PROBES: [(&str, Probe); 9] = [
    (XATTRS, |_, path| set_xattr(&path.join("a"))),
    ("hard links", |dir, _| fs::linkat(dir, "a", dir, "link")),
    (SYMLINK_XATTRS, |dir, path| fs::symlinkat(dir, "symlink", b"a").and_then(|()| set_xattr(&path.join("symlink")))),
    (ACLS, |_, path| fs::lsetxattr(path.join("a"), "system.posix_acl_access", &acl())),
    (CASE, |dir, _| create(dir, b"A")),
    (BYTES, |dir, _| create(dir, &[0xff; 255])),
    ("timestamps in nanoseconds", keeps_nanoseconds),
    ("the flags of renameat2", |dir, _| {
        fs::renameat_with(dir, "a", dir, "b", RenameFlags::EXCHANGE)?;
        fs::renameat_with(dir, "b", dir, "c", RenameFlags::NOREPLACE)
    }),
    ("openat2", |dir, _| fs::open_beneath(dir, "a", OFlags::RDONLY).map(drop)),
];

/// Runs the tests in a subdirectory of `tmp`, and names every feature that is missing.
pub fn check(tmp: &Path) -> anyhow::Result<()> {
    let path = tmp.join("probe");
    let cannot_write = || format!("cannot write to {}", tmp.display());
    let dir = fs::create_dir(&path).and_then(|()| File::open(&path)).with_context(cannot_write)?;
    create(&dir, b"a").and_then(|()| create(&dir, b"b")).with_context(cannot_write)?;
    let (mut missing, dir_is_on_zfs) = (Vec::new(), dir.is_on_zfs());
    for (feature, probe) in PROBES {
        match probe(&dir, &path) {
            Ok(()) => {}
            // With utf8only, ZFS answers EILSEQ, which `fs` takes for an error of the disk.
            Err(Errno::IO) if dir_is_on_zfs && feature == BYTES => missing.push(feature),
            Err(error @ (Errno::NOSPC | Errno::DQUOT | Errno::IO | Errno::ROFS)) => {
                return Err(error).with_context(cannot_write);
            }
            Err(_) => missing.push(feature),
        }
    }
    fs::remove_tree(&path).with_context(cannot_write)?;
    if !missing.is_empty() && dir_is_on_zfs {
        let advice = Vec::from_iter(missing.iter().map(|feature| format!("{feature} ({})", zfs_remedy(feature))));
        bail!("the ZFS dataset does not support {}", advice.join(", "));
    }
    if !missing.is_empty() {
        bail!(
            "the file system does not support {}: run brickd as root, and use XFS, ext4 or btrfs with default options",
            missing.join(", ")
        );
    }
    Ok(())
}

fn zfs_remedy(feature: &str) -> &'static str {
    match feature {
        ACLS => "set acltype=posixacl",
        CASE => "create a dataset with casesensitivity=sensitive",
        BYTES => "create a dataset with utf8only=off and normalization=none",
        XATTRS | SYMLINK_XATTRS => "set xattr=sa, and run brickd as root",
        _ => "use OpenZFS 2.2 or later, and Linux 5.6 or later",
    }
}

fn create(dir: &File, name: &[u8]) -> Result<(), Errno> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR).map(drop)
}

fn set_xattr(path: &Path) -> Result<(), Errno> {
    fs::lsetxattr(path, "trusted.brickfs.probe", b"1")
}

/// An access ACL in the kernel's format. It has a mask entry, so that mode bits alone cannot express it.
fn acl() -> Vec<u8> {
    const VERSION: u32 = 2;
    const READ: u8 = 4;
    let (owner, group, mask, other) = (0x01, 0x04, 0x10, 0x20);
    let entries = [owner, group, mask, other].map(|tag| [tag, 0, READ, 0, 0xff, 0xff, 0xff, 0xff]);
    [&VERSION.to_le_bytes(), entries.as_flattened()].concat()
}

fn keeps_nanoseconds(dir: &File, path: &Path) -> Result<(), Errno> {
    let time = Timespec { tv_sec: 1_000_000_000, tv_nsec: 123_456_789 };
    fs::lutimens(path.join("a"), &Timestamps { last_access: time, last_modification: time })?;
    let kept = fs::statat(dir, "a", AtFlags::empty())?.st_mtime_nsec;
    if kept == 123_456_789 { Ok(()) } else { Err(Errno::OPNOTSUPP) }
}
