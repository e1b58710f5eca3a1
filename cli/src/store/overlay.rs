//! Overlay mounts. Each starts out detached and vanishes with its descriptor, so a killed command leaves none behind.

use crate::tree::path_of;
use anyhow::Context as _;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount, fsopen};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::Path;

/// These features make a layer refer to inodes or paths of its image. Without them, a layer is plain files, whiteouts
/// and opaque directories: it can be copied, and it means the same on hosts with different kernel defaults.
const DISABLED_FEATURES: [&str; 4] = ["index", "metacopy", "redirect_dir", "xino"];

/// A writable overlay of `image` and a layer directory that holds `upper` and `work`.
pub fn writable(image: &Path, layer: &Path) -> anyhow::Result<OwnedFd> {
    mount(&[("lowerdir", &[image]), ("upperdir", &[&layer.join("upper")]), ("workdir", &[&layer.join("work")])])
}

/// A read-only overlay of at least two directories, the topmost first.
pub fn read_only(directories: &[&Path]) -> anyhow::Result<OwnedFd> {
    mount(&[("lowerdir", directories)])
}

fn mount(options: &[(&str, &[&Path])]) -> anyhow::Result<OwnedFd> {
    let context = fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC).context("this kernel provides no overlayfs")?;
    // Directories are passed as /proc/self/fd/N, which needs no escaping and fits the 256-byte limit for values.
    let mut open = Vec::new();
    for (key, paths) in options {
        let mut names = Vec::new();
        for path in *paths {
            let directory = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
            names.push(path_of(&directory).display().to_string());
            open.push(directory);
        }
        fsconfig_set_string(&context, *key, names.join(":")).with_context(|| format!("overlayfs refuses its {key}"))?;
    }
    let finish = || {
        DISABLED_FEATURES.iter().try_for_each(|feature| fsconfig_set_string(&context, *feature, "off"))?;
        fsconfig_create(&context)?;
        fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
    };
    finish().context("cannot mount the overlay (dmesg has the reason)")
}
