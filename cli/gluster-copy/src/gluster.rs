//! Mounts a GlusterFS volume privately, and checks that the mount shows everything.
//!
//! A GlusterFS client caches attributes and pages, and validates them by times that sharded files do not keep. No system call
//! empties those caches. So each run starts a client of its own, with the server and volume of the user's mount. The new mount
//! is detached at once. Its client then ends when the last descriptor is closed, even if this program is killed.

use crate::mounts::no_answer;
use crate::node::{Node, SHARD_DIRECTORY_INODE, SUBDIRECTORY_ADVICE, Side};
use anyhow::{Context as _, anyhow, ensure};
use rustix::fs::{Mode, OFlags};
use rustix::mount::{UnmountFlags, unmount};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const LOG: &str = "/var/log/glusterfs/brickfs-gluster-copy.log";
const MOUNT_ATTEMPTS: usize = 3;
/// The options that say which volume to mount and how to reach it. Each takes a value.
const ADDRESS_OPTIONS: [&str; 7] = [
    "--volfile",
    "--volfile-id",
    "--volfile-server",
    "--volfile-server-port",
    "--volfile-server-transport",
    "--subdir-mount",
    "--xlator-option",
];
const KEPT_FLAGS: [&str; 3] = ["--selinux", "--read-only", "--secure-mgmt"];
const SUBDIRECTORY_OPTION: &str = "--subdir-mount=";
const SHOW_SHARDS: [&str; 2] = ["--client-pid=-1", "--read-only"];
/// The replicas of a file that was written without `features.ctime` have different times. With these options, the same
/// replica answers in every run, unless it needs a heal.
const ONE_REPLICA: [&str; 3] = [
    "--xlator-option=*-replicate-*.read-subvolume-index=0",
    "--xlator-option=*-replicate-*.choose-local=off",
    "--xlator-option=*-replicate-*.consistent-metadata=on",
];
/// A client that remembers the layout from before a rebalance would miss the files and shards that have moved since.
const SEARCH_ALL_BRICKS: [&str; 2] =
    ["--xlator-option=*-dht.lookup-optimize=off", "--xlator-option=*-dht.lookup-unhashed=on"];

/// The volume behind the user's mount point.
#[derive(Clone)]
pub struct Volume {
    point: PathBuf,
    options: Vec<String>,
    is_sharded: bool,
    bricks: BTreeSet<String>,
}

impl Volume {
    pub fn behind(point: &Path) -> anyhow::Result<Volume> {
        let Graph { is_sharded, bricks, .. } = check_client(point, point)?;
        let line = fs::read_to_string(point.join(".meta/cmdline")).with_context(|| no_answer(point))?;
        Ok(Volume { point: point.to_owned(), options: kept_options(&line), is_sharded, bricks })
    }

    /// The name of the volume, with the subdirectory if only that is mounted.
    pub fn name(&self) -> String {
        let value = |option: &str| self.options.iter().rev().find_map(|word| word.strip_prefix(option));
        let parts = [value("--volfile-id=").or(value("--volfile=")), value(SUBDIRECTORY_OPTION)];
        parts.into_iter().flatten().map(|part| part.trim_matches('/')).collect::<Vec<_>>().join("/")
    }

    pub fn mount(&self, side: Side) -> anyhow::Result<Node> {
        let root = self.start_client(&[], side)?;
        if !self.is_sharded {
            let has_shards = shows_shards(&root.path()).with_context(|| no_answer(&self.point))?;
            ensure!(
                !has_shards,
                "{} has shards but sharding is off, so files look too short: turn features.shard on",
                self.point.display()
            );
        }
        Ok(root)
    }

    /// If the volume is sharded, mounts it as geo-replication does, which shows each shard as a file.
    pub fn mount_shards(&self, side: Side) -> anyhow::Result<Option<Node>> {
        if !self.is_sharded {
            return Ok(None);
        }
        let subdirectory = self.options.iter().rev().find_map(|word| word.strip_prefix(SUBDIRECTORY_OPTION));
        if let Some(subdirectory) = subdirectory.map(|it| it.trim_matches('/')).filter(|it| !it.is_empty()) {
            self.check_owns_shards(subdirectory, side)?;
        }
        self.start_client(&SHOW_SHARDS, side).map(Some)
    }

    /// A mount of a subdirectory reads zeros unless all shards were written through such a mount.
    fn check_owns_shards(&self, subdirectory: &str, side: Side) -> anyhow::Result<()> {
        let options = self.options.iter().filter(|word| !word.starts_with(SUBDIRECTORY_OPTION)).cloned().collect();
        let root = Volume { options, ..self.clone() }.start_client(&SHOW_SHARDS, side)?;
        for (level, directory) in Path::new(subdirectory).ancestors().enumerate() {
            let shards = root.descend(directory).and_then(|it| it.child(".shard".as_ref()));
            ensure!(
                shards.with_context(|| no_answer(&self.point))?.is_some() == (level == 0),
                "{} is a subdirectory of a sharded volume, and may show zeros instead of data: {SUBDIRECTORY_ADVICE}",
                self.point.display()
            );
        }
        Ok(())
    }

    /// Fails if one of this volume's private mounts may hide files or data.
    pub fn check(&self, root: &Node) -> anyhow::Result<()> {
        let Graph { is_sharded, bricks, .. } = check_client(&root.path(), &self.point)?;
        // A client that was started with other bricks takes the shards that have moved for holes.
        ensure!(bricks == self.bricks, "the bricks of {} have changed: run this again", self.point.display());
        ensure!(
            is_sharded == self.is_sharded,
            "features.shard of {} has changed: mount it again",
            self.point.display()
        );
        Ok(())
    }

    /// GlusterFS can finish a mount although a running brick has answered that it is not ready. Such a client has cached a
    /// wrong layout by the time it reconnects, so another one replaces it.
    fn start_client(&self, more: &[&str], side: Side) -> anyhow::Result<Node> {
        let mut root = self.mount_once(more, side)?;
        for _ in 1..MOUNT_ATTEMPTS {
            if !Graph::read(&root.path()).with_context(|| no_answer(&self.point))?.lacks_brick {
                break;
            }
            root = self.mount_once(more, side)?;
        }
        self.check(&root)?;
        Ok(root)
    }

    fn mount_once(&self, more: &[&str], side: Side) -> anyhow::Result<Node> {
        let failed = |error: io::Error| {
            anyhow!("cannot mount the volume of {} once more ({error}): see {LOG}", self.point.display())
        };
        // Not a `TempDir`, whose removal would descend into a mount that is still attached.
        let dir = tempfile::Builder::new().prefix("brickfs-gluster-copy.").tempdir_in("/run").map_err(failed)?.keep();
        let opened = run_client(&self.options, more, &dir)
            .and_then(|()| Ok(rustix::fs::open(&dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?));
        let detached = unmount(&dir, UnmountFlags::DETACH).map_err(io::Error::from);
        let removed = fs::remove_dir(&dir);
        opened.and_then(|fd| detached.and(removed).and_then(|()| Node::root(fd, side))).map_err(failed)
    }
}

fn run_client(options: &[String], more: &[&str], dir: &Path) -> io::Result<()> {
    let run = |program: &str| {
        let mut command = Command::new(program);
        command
            .args(["--acl", "--capability", "--log-file", LOG])
            .args(ONE_REPLICA)
            .args(SEARCH_ALL_BRICKS)
            .args(options)
            .args(more)
            .arg(dir);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status()
    };
    let status = match run("glusterfs") {
        // The search path of cron lacks this directory.
        Err(error) if error.kind() == ErrorKind::NotFound => run("/usr/sbin/glusterfs"),
        result => result,
    }?;
    if status.success() { Ok(()) } else { Err(io::Error::other(format!("glusterfs ended with {status}"))) }
}

/// The options in `.meta/cmdline` that a private mount needs, each as one word.
fn kept_options(cmdline: &str) -> Vec<String> {
    let mut words = cmdline.split_whitespace().map(|word| word.trim_matches('"'));
    let mut kept = Vec::new();
    while let Some(word) = words.next() {
        let (name, value) = match word.split_at_checked(2) {
            Some(("-s", value)) => ("--volfile-server", value),
            Some(("-f", value)) => ("--volfile", value),
            _ => word.split_once('=').unwrap_or((word, "")),
        };
        if ADDRESS_OPTIONS.contains(&name) {
            let value = if value.is_empty() { words.next() } else { Some(value) };
            kept.extend(value.map(|value| format!("{name}={value}")));
        } else if KEPT_FLAGS.contains(&name) {
            kept.push(word.to_owned());
        }
    }
    kept
}

/// What a client says about its translators.
#[derive(Default)]
struct Graph {
    /// The names of the translators that connect to bricks.
    bricks: BTreeSet<String>,
    lacks_brick: bool,
    has_acls: bool,
    has_parallel_readdir: bool,
    is_sharded: bool,
}

impl Graph {
    fn read(root: &Path) -> io::Result<Graph> {
        let mut graph = Graph::default();
        for entry in fs::read_dir(root.join(".meta/graphs/active"))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
            if name.contains("-client-") {
                let state = fs::read(entry.path().join("private"))?;
                for value in state.split(|byte| *byte == b'\n').filter_map(|line| line.strip_prefix(b"connected = ")) {
                    graph.bricks.insert(name.clone());
                    graph.lacks_brick |= value == b"0";
                }
            }
            graph.has_acls |= name == "posix-acl-autoload";
            graph.has_parallel_readdir |= stem.ends_with("-readdir-ahead-");
            if name.ends_with("-shard") {
                graph.is_sharded |= fs::read_to_string(entry.path().join("type"))?.trim() == "features/shard";
            }
        }
        Ok(graph)
    }
}

/// Checks the client at `root`, and names it `point` in errors.
fn check_client(root: &Path, point: &Path) -> anyhow::Result<Graph> {
    let graph = Graph::read(root).with_context(|| no_answer(point))?;
    ensure!(!graph.bricks.is_empty(), no_answer(point));
    let point = point.display();
    ensure!(!graph.lacks_brick, "{point} lacks a brick, so files may be hidden: see 'gluster volume status'");
    ensure!(graph.has_acls, "{point} hides ACLs: mount it with 'glusterfs --acl --capability'");
    // That option makes sharded files look as short as their first shard.
    ensure!(
        !graph.has_parallel_readdir,
        "{point} may report wrong sizes: turn performance.parallel-readdir off, and mount it again"
    );
    Ok(graph)
}

/// Whether a mount without sharding shows shards from an earlier time.
fn shows_shards(root: &Path) -> io::Result<bool> {
    let dir = root.join(".shard");
    match fs::symlink_metadata(&dir) {
        Ok(stat) if stat.ino() == SHARD_DIRECTORY_INODE => {}
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => return Ok(false),
    }
    for entry in fs::read_dir(dir)? {
        if entry?.file_name() != ".remove_me" {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volume(line: &str) -> Volume {
        let options = kept_options(&format!("{{ \n  \"Cmdlinestr\": \"{line}\"\n}}"));
        Volume { point: PathBuf::new(), options, is_sharded: false, bricks: BTreeSet::new() }
    }

    #[test]
    fn a_private_mount_takes_the_address_but_not_the_caching_of_the_user_s_mount() {
        let typed = volume("glusterfs --acl -s a -sb --enable-ino32 --attribute-timeout=600 /mnt/old --volfile-id old");
        assert_eq!(typed.options, ["--volfile-server=a", "--volfile-server=b", "--volfile-id=old"]);
        assert_eq!(typed.name(), "old");
        let helper =
            volume("/usr/sbin/glusterfs --selinux --volfile-server=a --volfile-id=/old --subdir-mount=/sub /m");
        assert_eq!(helper.options[0], "--selinux");
        assert_eq!(helper.name(), "old/sub");
    }
}
