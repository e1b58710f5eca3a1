//! LXC on this host, through its command-line tools.

use super::store;
use anyhow::{Context as _, ensure};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// How a config that brickctl wrote begins.
pub const HEADER: &str = "# BrickFS container ";
/// What the holder logs when it has flushed a stopped container.
pub const FLUSHED: &str = "its data is on disk";
const DEFAULT_LXCPATH: &str = "/var/lib/lxc";
/// Not below /run/brickfs, which systemd deletes when brickd stops.
const RUNTIME_DIRECTORY: &str = "/run/brickfs-lxc";

/// One of LXC's container directories.
#[derive(Clone)]
pub struct Lxc {
    /// The lxcpath, absolute.
    pub path: PathBuf,
}

/// Where a container's files are while it runs on this host.
#[derive(Clone)]
pub struct Runtime(PathBuf);

impl Runtime {
    /// Where the overlay is attached until LXC has made it the container's root.
    pub fn rootfs(&self) -> PathBuf {
        self.0.join("rootfs")
    }

    /// Messages of the supervisor and the holder, from the last start on.
    pub fn log(&self) -> PathBuf {
        self.0.join("log")
    }

    /// The error with which the holder or the supervisor refused the last start.
    pub fn last_error(&self) -> Option<String> {
        let log = std::fs::read_to_string(self.log()).ok()?;
        let error = log.lines().rev().find_map(|line| line.strip_prefix("brickctl: "))?;
        (!error.starts_with("warning: ")).then(|| error.to_owned())
    }

    /// LXC's errors from the last `brickctl container start`.
    pub fn lxc_log(&self) -> PathBuf {
        self.0.join("lxc.log")
    }

    /// Where the supervisor for the LXC monitor with this PID listens.
    pub fn socket(&self, monitor: i32) -> PathBuf {
        self.0.join(format!("{monitor}.sock"))
    }

    /// The FIFO of the run's tripwire.
    pub fn tripwire(&self, monitor: i32) -> PathBuf {
        self.0.join(format!("{monitor}.fifo"))
    }

    /// A file that the holder of that monitor's run keeps locked until it exits.
    pub fn holder_lock(&self, monitor: i32) -> PathBuf {
        self.0.join(format!("{monitor}.lock"))
    }

    /// Lets the group of an unprivileged container's root user reach the root file system.
    pub fn admit_group(&self, gid: u32) -> std::io::Result<()> {
        use std::os::unix::fs::PermissionsExt as _;
        std::os::unix::fs::chown(&self.0, None, Some(gid))?;
        std::fs::set_permissions(&self.0, std::fs::Permissions::from_mode(0o710))?;
        std::fs::set_permissions(RUNTIME_DIRECTORY, std::fs::Permissions::from_mode(0o711))
    }

    /// Creates the directory, for root alone.
    pub fn create(&self) -> anyhow::Result<()> {
        use std::os::unix::fs::DirBuilderExt as _;
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        created.with_context(|| format!("cannot create {}", self.0.display()))
    }

    /// Detaches the overlay from the host. Removing the mount point also detaches its copies in other mount namespaces.
    pub fn detach_rootfs(&self) {
        // Both fail if there is nothing to do. If the overlay stays, the run is not recorded as cleanly stopped.
        let _ = rustix::mount::unmount(self.rootfs(), rustix::mount::UnmountFlags::DETACH);
        let _ = std::fs::remove_dir(self.rootfs());
    }

    /// Deletes the directory with its files, but never a root file system.
    pub fn remove(&self) {
        // They are on a tmpfs and harmless.
        for entry in std::fs::read_dir(&self.0).into_iter().flatten().flatten() {
            let _ = std::fs::remove_file(entry.path());
        }
        let _ = std::fs::remove_dir(&self.0);
    }
}

impl Lxc {
    /// The directory that was typed, or else the one that LXC is configured to use.
    pub fn new(typed: Option<&Path>) -> anyhow::Result<Lxc> {
        let configured = || {
            let output = Command::new("lxc-config").arg("lxc.lxcpath").output().ok()?;
            Some(PathBuf::from(String::from_utf8(output.stdout).ok()?.trim())).filter(|path| path.is_absolute())
        };
        let path = typed.map(Path::to_owned).or_else(configured).unwrap_or_else(|| DEFAULT_LXCPATH.into());
        // LXC finds a running container by this string, so symbolic links are kept as they were typed.
        let path: PathBuf = std::path::absolute(path).context("--lxcpath")?.components().collect();
        check_path(&path)?;
        Ok(Lxc { path })
    }

    /// A container's config.
    pub fn config_path(&self, name: &str) -> PathBuf {
        self.path.join(name).join("config")
    }

    /// The text of a container's config, if it has one.
    pub fn read_config(&self, name: &str) -> anyhow::Result<Option<String>> {
        let path = self.config_path(name);
        match std::fs::read(&path) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
        }
    }

    /// The container for which brickctl wrote this config, if it did.
    pub fn owner_of_config(&self, name: &str) -> anyhow::Result<Option<ConfigOwner>> {
        Ok(self.read_config(name)?.as_deref().and_then(owner_of))
    }

    /// The runtime directory of the container with this ID.
    pub fn runtime(&self, id: &str) -> Runtime {
        let lxcpath = xxhash_rust::xxh3::xxh3_64(self.path.as_os_str().as_encoded_bytes());
        Runtime(Path::new(RUNTIME_DIRECTORY).join(format!("{id}-{lxcpath:016x}")))
    }

    /// A command line of one of LXC's tools for a container.
    pub fn command(&self, tool: &str, name: &str) -> Command {
        let mut command = Command::new(tool);
        command.arg("-P").arg(&self.path).args(["-n", name]).stdin(Stdio::null()).current_dir("/");
        command
    }

    /// Runs a tool and returns its output.
    pub fn run(&self, tool: &str, name: &str, args: &[&str]) -> anyhow::Result<String> {
        let output = self.command(tool, name).args(args).output();
        let output = output.with_context(|| format!("cannot run {tool}; is the package lxc installed?"))?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{tool} failed: {}", errors.lines().next().unwrap_or("it gave no reason"));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Whether a container of this name is running, frozen, starting or stopping on this host.
    pub fn is_running(&self, name: &str) -> anyhow::Result<bool> {
        Ok(self.config_path(name).exists() && self.run("lxc-info", name, &["-s", "-H"])?.trim() != "STOPPED")
    }

    /// The value of a key, with includes resolved. Several values are on separate lines.
    pub fn config_value(&self, name: &str, key: &str) -> anyhow::Result<String> {
        let output = self.run("lxc-info", name, &["-c", key])?;
        Ok(output.strip_prefix(key).unwrap_or(&output).trim_start_matches([' ', '=']).trim().to_owned())
    }
}

/// Whether this host has a network interface of that name.
pub fn has_interface(name: &str) -> bool {
    // Unlike /sys/class/net, this file always describes the caller's network namespace.
    let table = std::fs::read_to_string("/proc/self/net/dev").unwrap_or_default();
    table.lines().any(|line| line.split_once(':').is_some_and(|(interface, _)| interface.trim() == name))
}

/// Whom a generated config belongs to.
pub struct ConfigOwner {
    /// ID of the container.
    pub container: String,
    /// ID of its store.
    pub store: String,
}

/// Reads the first line of a config that brickctl wrote.
pub fn owner_of(config: &str) -> Option<ConfigOwner> {
    let (container, store) = config.lines().next()?.strip_prefix(HEADER)?.split_once(" in store ")?;
    store::is_id(container).then(|| ConfigOwner { container: container.to_owned(), store: store.to_owned() })
}

/// Refuses a path that could end a line of an LXC config.
pub fn check_path(path: &Path) -> anyhow::Result<&str> {
    let text = path.to_str().filter(|text| !text.chars().any(char::is_control));
    text.with_context(|| format!("{path:?} cannot be used in an LXC config: it has control characters or is not UTF-8"))
}
