//! What makes a new container a machine of its own: its host name and its machine ID.

use anyhow::Context as _;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::OwnedFd;

use crate::tree::path_of;

/// systemd gives the container an ID if this file is empty.
pub const MACHINE_ID: &str = "etc/machine-id";
/// systemd copies the ID from here, if there is one.
const DBUS_MACHINE_ID: &str = "var/lib/dbus/machine-id";
const HOSTS: &str = "etc/hosts";
/// Debian's address for the machine's own name.
const OWN_ADDRESS: &str = "127.0.1.1";
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Rewrites the files that identify the machine in the root file system `root`.
pub fn assign(root: &OwnedFd, name: &str) -> anyhow::Result<()> {
    let mut old_name = String::new();
    edit(root, "etc/hostname", |old| {
        old_name = old.trim().to_owned();
        format!("{name}\n")
    })?;
    // A minimal Debian has a resolver but no hosts file.
    if find(root, "etc/nsswitch.conf").is_some() && path_of(root).join(HOSTS).symlink_metadata().is_err() {
        let mut hosts = File::create_new(path_of(root).join(HOSTS)).context("cannot create /etc/hosts")?;
        rustix::fs::fchmod(&hosts, Mode::from_raw_mode(0o644))?;
        hosts.write_all(b"127.0.0.1\tlocalhost\n::1\tlocalhost\n")?;
    }
    edit(root, HOSTS, |old| rename_host(old, &old_name, name))?;
    let id = format!("{:032x}\n", rand::random::<u128>());
    edit(root, DBUS_MACHINE_ID, |_| id.clone())?;
    edit(root, MACHINE_ID, |old| match old.trim() {
        "uninitialized" => old.to_owned(), // asks systemd for its first-boot setup
        old if old.len() == 32 => id,
        _ => String::new(),
    })
}

/// Finds a regular file. An image's symbolic links are never followed.
fn find(root: &OwnedFd, path: &str) -> Option<File> {
    let found =
        rustix::fs::openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::NO_SYMLINKS);
    found
        .ok()
        .map(File::from)
        .filter(|file| file.metadata().is_ok_and(|meta| meta.is_file() && meta.len() < FILE_BYTES_MAX))
}

fn edit(root: &OwnedFd, path: &str, change: impl FnOnce(&str) -> String) -> anyhow::Result<()> {
    let Some(file) = find(root, path) else { return Ok(()) };
    let rewrite = |old: Vec<u8>| {
        let new = change(&String::from_utf8_lossy(&old));
        if new.as_bytes() == old { Ok(()) } else { fs::write(path_of(&file), new) }
    };
    fs::read(path_of(&file)).and_then(rewrite).with_context(|| format!("cannot change the container's /{path}"))
}

/// Makes `name` resolve. It takes the place of the old name, whose domain and aliases stay.
fn rename_host(hosts: &str, old_name: &str, name: &str) -> String {
    let rename = |word: &str| match word.strip_prefix(old_name) {
        Some(domain) if word != OWN_ADDRESS && (domain.is_empty() || domain.starts_with('.')) => {
            format!("{name}{domain}")
        }
        _ => word.to_owned(),
    };
    let mut lines: Vec<String> = hosts.lines().map(str::to_owned).collect();
    for line in lines.iter_mut().filter(|line| line.split_whitespace().next() == Some(OWN_ADDRESS)) {
        *line = line.split_whitespace().map(rename).collect::<Vec<_>>().join(" ");
    }
    let mut words = lines.iter().filter_map(|line| line.split('#').next()).flat_map(str::split_whitespace);
    if !words.any(|word| word == name) {
        lines.push(format!("{OWN_ADDRESS} {name}"));
    }
    lines.join("\n") + "\n"
}
