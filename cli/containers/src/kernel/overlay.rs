//! Overlay mounts, which start out detached.

use super::mount::{self, Root};
use crate::tree::path_of;
use anyhow::{Context as _, anyhow, ensure};
use rustix::fs::StatVfsMountFlags;
use rustix::mount::{MountAttrFlags, MountPropagationFlags};
use rustix::thread::UnshareFlags;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// The directory of a layer that holds the container's changes.
pub const UPPER: &str = "upper";
/// The directory of a layer in which overlayfs prepares files.
pub const WORK: &str = "work";
/// These features make a layer refer to inodes or paths of its image. Without them, a layer is plain files, whiteouts
/// and opaque directories: it can be copied, and it means the same on hosts with different kernel defaults.
const DISABLED_FEATURES: [&str; 3] = ["index=off", "metacopy=off", "redirect_dir=off"];

/// A container's root file system.
pub fn writable(image: &Root, layer: &Root) -> anyhow::Result<OwnedFd> {
    // xino gives all files one device number, as when image and layer share a disk. It needs spare bits in inode numbers,
    // which a volume does not have.
    let xino = if matches!((image, layer), (Root::Detached(_), Root::Detached(_))) { "xino=on" } else { "xino=off" };
    let directories = [
        ("lowerdir", &[image.path()][..]),
        ("upperdir", &[layer.path().join(UPPER)]),
        ("workdir", &[layer.path().join(WORK)]),
    ];
    let overlay = while_attached([image, layer], || stack(&directories, xino, MountAttrFlags::empty()))?;
    let is_read_only = rustix::fs::fstatvfs(&overlay)?.f_flag.contains(StatVfsMountFlags::RDONLY);
    ensure!(!is_read_only, "overlayfs cannot write to the container's layer; is the layer or the volume full?");
    Ok(overlay)
}

/// A read-only view of a container's root file system.
pub fn merged(image: &Root, layer: &Root) -> anyhow::Result<OwnedFd> {
    while_attached([image, layer], || read_only(&[layer.path().join(UPPER), image.path()]))
}

/// A read-only overlay of at least two directories, the topmost first.
pub fn read_only(directories: &[PathBuf]) -> anyhow::Result<OwnedFd> {
    let harmless = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    stack(&[("lowerdir", directories)], "xino=off", harmless)
}

/// Before Linux 6.15, overlayfs takes only mounts of the caller's namespace. So a thread attaches them in a namespace of
/// its own, which ends with it.
#[allow(unsafe_code)]
fn while_attached(roots: [&Root; 2], work: impl FnOnce() -> anyhow::Result<OwnedFd> + Send) -> anyhow::Result<OwnedFd> {
    let in_namespace = || {
        // SAFETY: the descriptor table stays shared with the other threads.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }.context("cannot create a mount namespace")?;
        rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
        let parent = Path::new("/sys"); // it always exists, and never holds a store
        mount::attach(&mount::detached("tmpfs", &[], MountAttrFlags::empty())?, parent)?;
        for (index, root) in roots.into_iter().enumerate() {
            if let Root::Detached(mount) = root {
                let point = parent.join(index.to_string());
                std::fs::create_dir(&point).and_then(|()| mount::attach(mount, &point))?;
            }
        }
        work()
    };
    std::thread::scope(|scope| scope.spawn(in_namespace).join()).map_err(|_| anyhow!("the mounting thread panicked"))?
}

fn stack(directories: &[(&str, &[PathBuf])], xino: &str, attributes: MountAttrFlags) -> anyhow::Result<OwnedFd> {
    // Directories are passed as /proc/self/fd/N, which needs no escaping and fits the 256-byte limit for values.
    let (mut open, mut options) = (Vec::new(), Vec::new());
    for (key, paths) in directories {
        let mut names = Vec::new();
        for path in *paths {
            let directory = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
            names.push(path_of(&directory).display().to_string());
            open.push(directory);
        }
        options.push(format!("{key}={}", names.join(":")));
    }
    let options: Vec<&str> = options.iter().map(String::as_str).chain(DISABLED_FEATURES).chain([xino]).collect();
    mount::detached("overlay", &options, attributes)
}
