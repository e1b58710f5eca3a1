//! Detached mounts. Each vanishes with its descriptor, so a killed command leaves none behind.

use crate::tree::path_of;
use anyhow::Context as _;
use rustix::fs::{CWD, inotify};
use rustix::mount::{self, FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// A directory that can be part of an overlay.
pub enum Root {
    /// A directory of a mounted file system.
    Directory(PathBuf),
    /// The root of a detached mount. It can be part of only one overlay.
    Detached(OwnedFd),
}

impl Root {
    /// Where this process can reach it.
    pub fn path(&self) -> PathBuf {
        match self {
            Root::Directory(path) => path.clone(),
            Root::Detached(mount) => path_of(mount),
        }
    }
}

/// Whether the kernel has this file system, or can load it.
pub fn is_supported(file_system: &str) -> bool {
    mount::fsopen(file_system, FsOpenFlags::FSOPEN_CLOEXEC).is_ok()
}

/// Mounts a file system. Each option is `KEY=VALUE` or a flag.
pub fn detached(file_system: &str, options: &[&str], attributes: MountAttrFlags) -> anyhow::Result<OwnedFd> {
    let context = mount::fsopen(file_system, FsOpenFlags::FSOPEN_CLOEXEC)
        .with_context(|| format!("this kernel does not provide the file system {file_system}"))?;
    for option in options {
        let accepted = match option.split_once('=') {
            Some((key, value)) => mount::fsconfig_set_string(&context, key, value),
            None => mount::fsconfig_set_flag(&context, *option),
        };
        accepted.with_context(|| format!("{file_system} refuses the option {option}"))?;
    }
    mount::fsconfig_create(&context)
        .and_then(|()| mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes))
        .with_context(|| format!("cannot mount {file_system} (dmesg has the reason)"))
}

/// Attaches a detached mount to a directory.
pub fn attach(mount: &OwnedFd, directory: &Path) -> io::Result<()> {
    Ok(mount::move_mount(mount, "", CWD, directory, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Lets go of a mount. The result becomes readable when the file system has ceased to exist in all namespaces. By then
/// its last file is closed and unmapped.
pub fn watch_unmount(mount: OwnedFd) -> anyhow::Result<OwnedFd> {
    let watch = inotify::init(inotify::CreateFlags::CLOEXEC).context("inotify (see fs.inotify.max_user_instances)")?;
    // IN_UNMOUNT is always reported, and the root is never deleted.
    inotify::add_watch(&watch, path_of(&mount), inotify::WatchFlags::DELETE_SELF)?;
    Ok(watch)
}
