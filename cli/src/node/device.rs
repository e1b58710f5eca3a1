//! Inspects a block device: its size, its signatures, and what uses it.

use super::system;
use crate::output::size;
use anyhow::{Context as _, bail, ensure};
use brickfs_client::mount_table::Entry as Mount;
use rustix::fs::{Mode, OFlags, major, minor};
use rustix::io::Errno;
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

/// The unit of sizes in sysfs, whatever the device's own sector size.
const SECTOR_BYTES: u64 = 512;

/// A disk, a partition or a logical volume.
#[derive(PartialEq, Eq, Debug)]
pub struct Device {
    /// Without symbolic links.
    pub path: PathBuf,
    pub bytes: u64,
    number: u64,
    /// Differs when another disk has taken over the device number. Linux has it since 5.15.
    sequence: Option<String>,
}

/// The mark of a file system, a partition table, a RAID member or the like.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct Signature {
    pub kind: String,
    pub uuid: Option<String>,
}

impl Device {
    /// Fails unless `typed` leads to a block device.
    pub fn inspect(typed: &Path) -> anyhow::Result<Device> {
        let path = typed.canonicalize().with_context(|| format!("cannot find the disk {typed:?}"))?;
        let number = number_of(&path).with_context(|| format!("{typed:?} is not a block device"))?;
        let sectors = attribute(number, "size").and_then(|text| text.parse::<u64>().ok());
        let sectors = sectors.with_context(|| format!("cannot inspect {}: /sys does not list it", path.display()))?;
        Ok(Device { path, bytes: sectors.saturating_mul(SECTOR_BYTES), number, sequence: attribute(number, "diskseq") })
    }

    /// The size and the model, by which an operator recognises it.
    pub fn describe(&self) -> String {
        let facts = [Some(size(self.bytes)), attribute(self.number, "device/model")];
        facts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }

    /// Whether `path` is a name of this device.
    pub fn is_at(&self, path: &Path) -> bool {
        path.is_absolute() && number_of(path) == Some(self.number)
    }

    /// btrfs mounts have a device number of their own, so only their source tells.
    pub fn is_source_of(&self, mount: &Mount) -> bool {
        mount.device == number_text(self.number) || self.is_at(Path::new(&mount.source))
    }

    /// Every signature that libblkid knows, each once.
    pub fn signatures(&self) -> anyhow::Result<Vec<Signature>> {
        let mut wipefs = system::command("wipefs");
        let listing = system::run(wipefs.args(["--no-act", "--noheadings", "--output", "TYPE,UUID"]).arg(&self.path))?;
        let parse = |line: &str| {
            let mut words = line.split_whitespace().map(str::to_owned);
            Some(Signature { kind: words.next()?, uuid: words.next() })
        };
        let mut signatures: Vec<Signature> = listing.lines().filter_map(parse).collect();
        signatures.sort();
        signatures.dedup();
        Ok(signatures)
    }

    /// Fails with the reason if the device is in use or read-only.
    pub fn check_unused(&self, mounts: &[Mount]) -> anyhow::Result<()> {
        let (disk, sysfs) = (self.path.display(), sysfs_of(self.number));
        if let Some(mount) = mounts.iter().find(|mount| self.is_source_of(mount)) {
            bail!("{disk} is in use: it is mounted at {}", mount.point.display());
        }
        let swaps = fs::read_to_string("/proc/swaps").unwrap_or_default();
        let is_swap = swaps.lines().filter_map(|line| line.split(' ').next()).any(|name| self.is_at(Path::new(name)));
        ensure!(!is_swap, "{disk} is in use: it is active swap space");
        let holders = names_in(&sysfs.join("holders"));
        ensure!(
            holders.is_empty(),
            "{disk} is in use: LVM, RAID or the device mapper holds it ({})",
            holders.join(", ")
        );
        let mut partitions = names_in(&sysfs);
        partitions.retain(|name| sysfs.join(name).join("partition").exists());
        ensure!(partitions.is_empty(), "{disk} is in use: it has partitions ({})", partitions.join(", "));
        ensure!(attribute(self.number, "ro").as_deref() != Some("1"), "{disk} is read-only");
        // The kernel refuses this for every exclusive user, including mounts in other namespaces.
        match rustix::fs::open(&self.path, OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()) {
            Err(Errno::BUSY) => bail!("{disk} is in use: a program or a container has opened it exclusively"),
            result => result.map(drop).with_context(|| format!("cannot open {disk}")),
        }
    }
}

fn number_of(path: &Path) -> Option<u64> {
    fs::metadata(path).ok().filter(|it| it.file_type().is_block_device()).map(|it| it.rdev())
}

fn number_text(number: u64) -> String {
    format!("{}:{}", major(number), minor(number))
}

fn sysfs_of(number: u64) -> PathBuf {
    Path::new("/sys/dev/block").join(number_text(number))
}

fn attribute(number: u64, name: &str) -> Option<String> {
    fs::read_to_string(sysfs_of(number).join(name)).ok().map(|text| text.trim().to_owned())
}

fn names_in(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
    names.sort();
    names
}
