//! Makes the file systems for bricks, with the options that `docs/install.md` recommends.

use super::system;
use crate::args::FileSystem;
use anyhow::Context as _;
use clap::ValueEnum as _;
use std::path::Path;
use std::process::Command;

impl FileSystem {
    /// The type as `mount` and libblkid spell it.
    pub fn name(self) -> &'static str {
        match self {
            FileSystem::Xfs => "xfs",
            FileSystem::Btrfs => "btrfs",
            FileSystem::Ext4 => "ext4",
        }
    }

    /// The reverse of [`FileSystem::name`].
    pub fn named(name: &str) -> Option<FileSystem> {
        FileSystem::value_variants().iter().copied().find(|it| it.name() == name)
    }

    /// The mount option that only this type needs.
    pub fn mount_option(self) -> Option<&'static str> {
        (self == FileSystem::Btrfs).then_some("noatime")
    }

    /// Fails unless its mkfs runs.
    pub fn check_installed(self) -> anyhow::Result<()> {
        let package = match self {
            FileSystem::Xfs => "xfsprogs",
            FileSystem::Btrfs => "btrfs-progs",
            FileSystem::Ext4 => "e2fsprogs",
        };
        system::run(self.mkfs().arg("-V")).map(drop).with_context(|| format!("install the package {package}"))
    }

    /// Formats a device. mkfs is never forced, so its own checks apply as well.
    pub fn make(self, device: &Path) -> anyhow::Result<()> {
        // Larger inodes keep the extended attributes of a file out of an extra block.
        let options: &[&str] = if self == FileSystem::Ext4 { &["-I", "512"] } else { &[] };
        system::run(self.mkfs().arg("-q").args(options).arg(device)).map(drop)
    }

    fn mkfs(self) -> Command {
        system::command(&format!("mkfs.{}", self.name()))
    }
}
