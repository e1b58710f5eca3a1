//! Building a first root file system in a local temporary directory, from BusyBox or with debootstrap.

use crate::kernel::process::find_program;
use anyhow::{Context as _, bail, ensure};
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;
use std::process::{Command, Stdio};

const DIRECTORIES: [&str; 17] = [
    "bin",
    "dev",
    "etc/init.d",
    "home",
    "mnt",
    "opt",
    "proc",
    "root",
    "run",
    "sbin",
    "srv",
    "sys",
    "tmp",
    "usr/bin",
    "usr/sbin",
    "var/log",
    "var/tmp",
];

const START_SCRIPT: &str = "\
#!/bin/sh
# Runs the scripts /etc/init.d/S* in order.
for script in /etc/init.d/S*; do
    if [ -x \"$script\" ]; then \"$script\" start; fi
done
";

const FILES: [(&str, u32, &str); 6] = [
    ("etc/inittab", 0o644, "::sysinit:/etc/init.d/rcS\n::ctrlaltdel:/sbin/reboot\n"),
    ("etc/init.d/rcS", 0o755, START_SCRIPT),
    ("etc/passwd", 0o644, "root:*:0:0:root:/root:/bin/sh\nnobody:*:65534:65534:nobody:/:/bin/false\n"),
    ("etc/group", 0o644, "root:x:0:\nnogroup:x:65534:\n"),
    ("etc/hosts", 0o644, "127.0.0.1 localhost\n::1 localhost\n"),
    ("etc/hostname", 0o644, "busybox\n"),
];

/// Fills `root` with this host's BusyBox and an init that runs /etc/init.d/S*.
pub fn busybox(root: &Path) -> anyhow::Result<()> {
    let program = find_program("busybox", "busybox-static")?;
    let set_mode = |path: &Path, mode| fs::set_permissions(root.join(path), fs::Permissions::from_mode(mode));
    for directory in DIRECTORIES {
        fs::create_dir_all(root.join(directory))?;
        Path::new(directory).ancestors().try_for_each(|path| set_mode(path, 0o755))?;
    }
    for (directory, mode) in [("root", 0o700), ("tmp", 0o1777), ("var/tmp", 0o1777)] {
        set_mode(Path::new(directory), mode)?;
    }
    for (path, mode, text) in FILES {
        fs::write(root.join(path), text)?;
        set_mode(Path::new(path), mode)?;
    }
    fs::copy(&program, root.join("bin/busybox"))?;
    // Inside the new root, this also proves that the program needs no libraries.
    let mut chroot = Command::new(find_program("chroot", "coreutils")?);
    let listed = chroot.arg(root).args(["/bin/busybox", "--list-full"]).output()?;
    ensure!(listed.status.success(), "{} is not statically linked; install busybox-static", program.display());
    for applet in String::from_utf8_lossy(&listed.stdout).lines() {
        if applet.contains('/') && applet != "bin/busybox" {
            symlink("/bin/busybox", root.join(applet)).with_context(|| format!("cannot link {applet}"))?;
        }
    }
    Ok(())
}

/// Installs a Debian release into `root`. debootstrap reports its progress on standard error.
pub fn debian(root: &Path, suite: &str, mirror: Option<&str>) -> anyhow::Result<()> {
    ensure!(crate::store::is_name(suite), "{suite:?} is not the name of a release; try bookworm");
    if let Some(mirror) = mirror.filter(|mirror| mirror.starts_with('-') || !mirror.contains(":/")) {
        bail!("--mirror {mirror:?} is not a URL");
    }
    let debootstrap = find_program("debootstrap", "debootstrap")?;
    // debootstrap mounts /proc and /sys in the target. In a namespace of its own, those mounts end with it.
    let mut command = Command::new(find_program("unshare", "util-linux")?);
    command.arg("--mount").arg(debootstrap).arg(suite).arg(root).args(mirror);
    let status = command.stdin(Stdio::null()).stdout(std::io::stderr()).status()?;
    ensure!(status.success(), "debootstrap failed ({status}); its messages are above");
    // With an empty file, systemd gives each container a machine ID of its own.
    let machine_id = root.join("etc/machine-id");
    if machine_id.symlink_metadata().is_ok_and(|meta| meta.is_file()) {
        fs::write(machine_id, "")?;
    }
    for entry in fs::read_dir(root.join("var/cache/apt/archives"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "deb") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}
