//! Root file systems as people exchange them: tar archives, squashfs files, and LXD, OCI and Docker images.

pub mod compression;
mod oci;
pub mod pack;
mod platform;
mod sparse;
mod unpack;

use crate::kernel::process::{find_program, run_tool};
use crate::tree::{Scratch, Sink, open_inside, read_tree};
use anyhow::{Context as _, bail};
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The unit of a tar archive.
const BLOCK_BYTES: usize = 512;
/// Prefix of the pax records that hold extended attributes.
const XATTR_PREFIX: &str = "SCHILY.xattr.";
/// How much of an LXD image's `metadata.yaml` is searched for the architecture.
const METADATA_BYTES_MAX: u64 = 1 << 20;
/// A directory that has one of these is a root file system.
const SYSTEM_DIRECTORIES: [&str; 4] = ["bin", "etc", "sbin", "usr"];
/// These are part of a root file system, and not a folder around one.
const DATA_DIRECTORIES: [&str; 6] = ["app", "home", "lib", "opt", "srv", "var"];

/// Passes the files of a tar archive or a squashfs file to `sink`.
pub fn read(input: impl Read, sink: Sink<'_>) -> anyhow::Result<()> {
    let (start, mut input) = compression::peek(input, 32)?;
    if !start.starts_with(b"hsqs") || !start.ends_with(&[4, 0, 0, 0]) {
        return unpack::read_archive(&mut compression::decompress(input)?, unpack::EndMarker::Required, sink);
    }
    let mut unsquashfs = Command::new(find_program("unsquashfs", "squashfs-tools")?);
    let scratch = Scratch::local()?;
    let (file, tree) = (scratch.path().join("squashfs"), scratch.path().join("tree"));
    io::copy(&mut input, &mut File::create_new(&file)?)?;
    run_tool(unsquashfs.args(["-no-progress", "-strict-errors", "-dest"]).arg(&tree).arg(&file), &[0])
        .context("the squashfs file cannot be unpacked")?;
    read_tree(&tree, sink)
}

fn check_lxd_platform(folder: &Path) -> anyhow::Result<()> {
    let mut bytes = Vec::new();
    open_inside(folder, "metadata.yaml")
        .and_then(|file| file.take(METADATA_BYTES_MAX).read_to_end(&mut bytes))
        .context("cannot read its metadata.yaml")?;
    let text = String::from_utf8_lossy(&bytes);
    let value = text.lines().find_map(|line| line.strip_prefix("architecture:")?.split_whitespace().next());
    platform::check("linux", value.unwrap_or_default().trim_matches(['"', '\'']))
}

/// Finds the root file system in an unpacked tree. The layers of an OCI image are merged into the new directory `spare`.
pub fn find_root(tree: &Path, spare: &Path) -> anyhow::Result<PathBuf> {
    let mut folder = tree.to_owned();
    loop {
        let kind_of = |name: &str| folder.join(name).symlink_metadata().ok().map(|meta| meta.file_type());
        let has = |name: &str| kind_of(name).is_some();
        if SYSTEM_DIRECTORIES.into_iter().any(has) {
            return Ok(folder);
        }
        if let Some(layers) = oci::layers(&folder)? {
            return oci::merge(&folder, &layers, spare).map(|()| spare.to_owned());
        }
        if has("metadata.yaml") {
            match kind_of("rootfs") {
                Some(kind) if kind.is_dir() => return check_lxd_platform(&folder).map(|()| folder.join("rootfs")),
                _ if has("rootfs.img") => bail!("it is the image of a virtual machine; use a container image"),
                _ => bail!("it has only the metadata of an LXD image; import its rootfs.squashfs or rootfs.tar.xz"),
            }
        }
        match &fs::read_dir(&folder)?.take(2).collect::<io::Result<Vec<_>>>()?[..] {
            [only] if only.file_type()?.is_dir() && !DATA_DIRECTORIES.into_iter().any(has) => folder = only.path(),
            _ => return Ok(tree.to_owned()),
        }
    }
}
