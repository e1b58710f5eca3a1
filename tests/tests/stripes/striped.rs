//! A started striped volume of one group, on real nodes.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::bricks::Bricks;
use brickfs_tests::case::Case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::nodes::{Nodes, VOLUME, brick_on};
use brickfs_tests::pattern::repeated;
use brickfs_tests::run::Ran;
use brickfs_tests::site::Machine;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const PATIENCE: Duration = Duration::from_secs(60);
/// The block size of most tests: the smallest, so that small files cross many blocks.
pub const BLOCK: usize = 64 << 10;

/// Member `m` of set `s` is on node `(s + m) % nodes + 1`, and on `disk-NODE` in the directory if that exists.
pub struct Striped {
    pub nodes: Nodes,
    pub dir: PathBuf,
    /// The bricks of each set.
    pub sets: Vec<Vec<PathBuf>>,
}

impl Striped {
    /// On three nodes, with blocks of `BLOCK` bytes.
    pub fn start(case: &Case, stripe: usize, replica: usize) -> anyhow::Result<Striped> {
        let dir = case.in_memory()?;
        Striped::start_on(Nodes::cluster(&dir, 3)?, dir, (stripe, replica), &["--block-size", "64KiB"])
    }

    pub fn start_on(nodes: Nodes, dir: PathBuf, shape: (usize, usize), args: &[&str]) -> anyhow::Result<Striped> {
        let (stripe, replica) = shape;
        let mut volume = Striped { nodes, dir, sets: vec![Vec::new(); stripe] };
        let mut create = vec![format!("--stripe={stripe}"), format!("--replica={replica}"), "--force".to_owned()];
        for (set, member) in (0..stripe).flat_map(|set| (0..replica).map(move |member| (set, member))) {
            let node = volume.node_of(set + member);
            let disk = Some(volume.dir.join(format!("disk-{node}"))).filter(|disk| disk.exists());
            let path = disk.unwrap_or_else(|| volume.dir.clone()).join(format!("brick-{set}-{member}"));
            create.push(brick_on(node, &path));
            volume.sets[set].push(path);
        }
        let create: Vec<&str> = create.iter().map(String::as_str).chain(args.iter().copied()).collect();
        volume.command("create", &create)?.ok()?;
        volume.command("start", &[])?.ok()?;
        Ok(volume)
    }

    /// The node of a set's first brick.
    pub fn node_of(&self, set: usize) -> usize {
        set % self.nodes.count() + 1
    }

    /// `brickctl -y volume COMMAND vol ARGS...` on the first node that runs.
    pub fn command(&self, command: &str, args: &[&str]) -> anyhow::Result<Ran> {
        let node = *self.nodes.running().first().context("no node runs")?;
        self.nodes.brickctl(node, &[&["volume", command, VOLUME], args].concat())
    }

    /// Mounts as a machine outside the cluster does, over TLS. `rights` are options of `client add`.
    pub fn mount_as(&self, name: &str, rights: &[&str], options: &str) -> anyhow::Result<Mount> {
        let machine = Machine { config: self.dir.join(format!("{name}-etc/client.toml")) };
        let bundle = self.dir.join(format!("{name}.bundle"));
        if !bundle.exists() {
            let out = bundle.display().to_string();
            self.nodes.brickctl(1, &[&["client", "add", name, "--out", &out], rights].concat())?.ok()?;
            machine.install(&bundle)?.ok()?;
        }
        let addresses: Vec<&str> = self.nodes.numbers().map(|node| self.nodes.address(node)).collect();
        let source = format!("{}:/{VOLUME}", addresses.join(","));
        Mount::of_client(&machine.config, Some(&source), &self.dir.join(name), &["-o", options])
    }

    /// A remote mount that caches nothing.
    pub fn mount(&self, name: &str) -> anyhow::Result<Mount> {
        self.mount_as(name, &[], "strict,timeout=120")
    }

    /// The pieces of a file, as `volume locate` prints them.
    pub fn pieces(&self, path: &str) -> anyhow::Result<Vec<Value>> {
        let location: Value = serde_json::from_str(&self.command("locate", &[path, "-o", "json"])?.ok()?)?;
        location["pieces"].as_array().cloned().context("no pieces")
    }

    /// Creates a file whose home is `set`, and returns its name.
    pub fn create_on(&self, mount: &Path, set: usize, data: &[u8]) -> anyhow::Result<String> {
        for number in 0..1000 {
            let name = format!("file-{}-{number}", data.len());
            let path = mount.join(&name);
            if !path.exists() {
                fs::write(&path, "").at(&path)?;
                if self.pieces(&name)?[0]["set"] == set {
                    return fs::write(&path, data).at(&path).map(|()| name);
                }
                fs::remove_file(&path).at(&path)?;
            }
        }
        anyhow::bail!("no name belongs to set {set}")
    }

    /// Waits until the volume is healthy, holds the parts of so many striped files and no others, and passes `heal check`.
    pub fn must_hold(&self, striped_files: usize) -> anyhow::Result<()> {
        eventually_ok("the volume is healthy", PATIENCE, || self.command("status", &["--check"])?.ok())?;
        eventually_ok("only the parts of existing files are left", PATIENCE, || {
            for brick in self.sets.iter().flatten() {
                let seen = Bricks::look(std::slice::from_ref(brick))?;
                seen.check_settled()?;
                ensure!(seen.parts.len() == striped_files, "{} has {:#?}", brick.display(), seen.parts);
            }
            Ok(())
        })?;
        self.command("heal", &["check"])?.ok().map(drop)
    }
}

/// The file on the first brick of a piece that `Striped::pieces` has returned.
pub fn file_of(piece: &Value) -> anyhow::Result<PathBuf> {
    Ok(piece["files"][0].as_str().and_then(|file| file.split_once(':')).context("the piece has no file")?.1.into())
}

/// Bytes that are never zero, and differ from block to block and from seed to seed.
pub fn pattern(seed: usize, length: usize) -> Vec<u8> {
    let period = Vec::from_iter(1..=251);
    let block = |at: usize| repeated(&period, at + at / BLOCK * 7 + seed * 13, BLOCK.min(length - at));
    Vec::from_iter((0..length).step_by(BLOCK).map(block)).concat()
}

pub fn must_contain(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    let read = fs::read(path).at(path)?;
    ensure!(
        read == content,
        "{}: {} bytes for {}, first wrong at {:?}",
        path.display(),
        read.len(),
        content.len(),
        read.iter().zip(content).position(|(read, expected)| read != expected)
    );
    Ok(())
}

pub fn is_eio<T>(result: &std::io::Result<T>) -> bool {
    result.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EIO))
}
