//! Records which claim each target has, for `recovery`. The mount table cannot tell: two installations may have volumes of
//! one name, and a target has no mount while it is being replaced.
//!
//! Each target has a file in a directory beside the node's mount point. Mounts end with the kernel, so a record is valid for
//! one boot and needs no sync. Only the holder of a target's `Reservation` changes its record.

use super::request::VolumeId;
use rustix::mount::MountAttrFlags;
use sha2::{Digest as _, Sha256};
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// A claim that a pod has.
#[derive(PartialEq)]
pub struct Publication {
    /// The target, as the kubelet spells it.
    pub path: String,
    /// The claim.
    pub id: VolumeId,
    /// The flags of the bind mount.
    pub flags: MountAttrFlags,
}

/// The records of one node.
#[derive(Clone)]
pub struct Publications {
    directory: PathBuf,
    boot_id: String,
}

impl Publications {
    /// Deletes incomplete records, and those of earlier boots.
    pub fn open(mount_point: &Path) -> io::Result<Publications> {
        let mut directory = mount_point.as_os_str().to_owned();
        directory.push(".targets");
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned();
        let records = Publications { directory: directory.into(), boot_id };
        for file in records.files().filter(|file| matches!(records.read(file), Ok(None))) {
            fs::remove_file(file)?;
        }
        Ok(records)
    }

    /// Stores a record. If the process dies meanwhile, the kubelet repeats its call.
    pub fn add(&self, publication: &Publication) -> io::Result<()> {
        if self.contains(publication) {
            return Ok(());
        }
        let Publication { path, id, flags } = publication;
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        fs::write(self.file_of(path), format!("{}\0{path}\0{}\0{}\0", self.boot_id, id.path(), flags.bits()))
    }

    /// Deletes the record of a target, if it has one.
    pub fn remove(&self, path: &str) -> io::Result<()> {
        match fs::remove_file(self.file_of(path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    /// Whether this is the current record of its target.
    pub fn contains(&self, publication: &Publication) -> bool {
        self.read(&self.file_of(&publication.path)).is_ok_and(|found| found.as_ref() == Some(publication))
    }

    /// The records that can be read now.
    pub fn list(&self) -> Vec<Publication> {
        self.files().filter_map(|file| self.read(&file).ok().flatten()).collect()
    }

    fn files(&self) -> impl Iterator<Item = PathBuf> {
        fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path())
    }

    fn file_of(&self, path: &str) -> PathBuf {
        self.directory.join(hex::encode(Sha256::digest(path)))
    }

    fn read(&self, file: &Path) -> io::Result<Option<Publication>> {
        Ok(parse(&fs::read(file)?, &self.boot_id))
    }
}

fn parse(record: &[u8], this_boot: &str) -> Option<Publication> {
    let fields: Vec<&str> = std::str::from_utf8(record).ok()?.split('\0').collect();
    let &[boot_id, path, id, flags, ""] = fields.as_slice() else { return None };
    let (id, flags) = (VolumeId::parse(id).ok()?, MountAttrFlags::from_bits_retain(flags.parse().ok()?));
    (boot_id == this_boot).then(|| Publication { path: path.to_owned(), id, flags })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_record_of_this_boot_counts() {
        let record = ["boot", "/pods/a b", "/csi/a", "11", ""].join("\0").into_bytes();
        let found = parse(&record, "boot").unwrap();
        assert_eq!((found.path.as_str(), found.id.path(), found.flags.bits()), ("/pods/a b", "/csi/a", 11));
        assert!(parse(&record, "next boot").is_none());
        assert!((0..record.len()).all(|length| parse(&record[..length], "boot").is_none()));
    }
}
