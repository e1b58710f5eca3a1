//! Makes the file systems for bricks, with the options that `docs/install.md` recommends.

use super::system;
use crate::args::FileSystem;
use anyhow::Context as _;
use brickfs_client::host_facts::{is_older, kernel_release};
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
        let options: &[&str] = match self {
            // Larger inodes keep the extended attributes of a file out of an extra block.
            FileSystem::Ext4 => &["-I", "512"],
            // Dates after 2038 are the default only since xfsprogs 5.15.
            FileSystem::Xfs if self.supports_bigtime()? => &["-m", "bigtime=1"],
            FileSystem::Xfs | FileSystem::Btrfs => &[],
        };
        system::run(self.mkfs().arg("-q").args(options).arg(device)).map(drop)
    }

    fn supports_bigtime(self) -> anyhow::Result<bool> {
        let banner = system::run(self.mkfs().arg("-V"))?;
        let version = banner.split_whitespace().next_back().unwrap_or_default();
        Ok(!is_older(version, (5, 10)) && !is_older(&kernel_release(), (5, 10)))
    }

    fn mkfs(self) -> Command {
        system::command(&format!("mkfs.{}", self.name()))
    }
}
