//! A cluster that machines from elsewhere mount: a volume over its nodes, clients that are let in, their machines (each a
//! directory with its settings), and sessions that keep no rules.

use crate::at::At as _;
use crate::case::Case;
use crate::eventually::eventually_ok;
use crate::impostor::{Shown, connect};
use crate::mount::Mount;
use crate::nodes::Nodes;
use crate::run::{Ran, program, run};
use crate::wire::{Session, hello};
use anyhow::{Context as _, ensure};
use brickfs_proto::v1::{Call, Op, Welcome};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The volume that each site has.
pub const VOLUME: &str = "data";
/// The gfid of a volume's root.
pub const ROOT: [u8; 16] = 1u128.to_be_bytes();
/// How long something may take to be seen.
pub const WITHIN: Duration = Duration::from_secs(20);

/// A cluster with a started volume of two bricks on each of its first nodes.
pub struct Site {
    /// The nodes.
    pub nodes: Nodes,
    /// A directory for bundles and mounts.
    pub dir: PathBuf,
}

/// A machine that is no node: a directory with its settings.
pub struct Machine {
    /// Its `client.toml`, which need not be there.
    pub config: PathBuf,
}

impl Site {
    /// `with_bricks` of `count` nodes have bricks.
    pub fn start(case: &Case, count: usize, with_bricks: usize) -> anyhow::Result<Site> {
        let dir = case.in_memory()?;
        let nodes = Nodes::cluster(&dir, count)?;
        let site = Site { nodes, dir };
        site.make_volume(VOLUME, with_bricks)?;
        Ok(site)
    }

    /// Makes and starts a volume with bricks on so many nodes.
    pub fn make_volume(&self, volume: &str, with_bricks: usize) -> anyhow::Result<()> {
        let bricks: Vec<_> = (0..2 * with_bricks).map(|n| self.dir.join(format!("brick-{volume}-{n}"))).collect();
        self.nodes.make_volume_over(1, volume, with_bricks, &bricks)
    }

    /// Lets a client in, through a node, and installs its bundle on a machine.
    pub fn add(&self, node: usize, name: &str, args: &[&str]) -> anyhow::Result<Machine> {
        let machine = Machine { config: self.dir.join(format!("{name}-etc/client.toml")) };
        let bundle = self.bundle(node, name, args)?;
        machine.install(&bundle)?.ok()?;
        Ok(machine)
    }

    /// Lets a client in, through a node; its bundle.
    pub fn bundle(&self, node: usize, name: &str, args: &[&str]) -> anyhow::Result<PathBuf> {
        let bundle = self.dir.join(format!("{name}.bundle"));
        let out = bundle.display().to_string();
        self.nodes.brickctl(node, &[&["client", "add", name, "--out", &out], args].concat())?.ok()?;
        Ok(bundle)
    }

    /// `HOST:PORT,...:/VOLUME` by these nodes.
    pub fn source(&self, nodes: &[usize], path: &str) -> String {
        let addresses: Vec<&str> = nodes.iter().map(|node| self.nodes.address(*node)).collect();
        format!("{}:/{path}", addresses.join(","))
    }

    /// Mounts as a machine does; without a source, what that stands for.
    pub fn mount(&self, machine: &Machine, source: Option<&str>, name: &str) -> anyhow::Result<Mount> {
        self.mount_with(machine, source, name, "strict,timeout=60")
    }

    /// The same with other options.
    pub fn mount_with(
        &self,
        machine: &Machine,
        source: Option<&str>,
        name: &str,
        options: &str,
    ) -> anyhow::Result<Mount> {
        Mount::of_client(&machine.config, source, &self.dir.join(name), &["-o", options])
    }

    /// A mount that must fail with one line.
    pub fn mount_refused(&self, machine: &Machine, source: Option<&str>) -> anyhow::Result<String> {
        let point = self.dir.join("refused");
        fs::create_dir_all(&point).at(&point)?;
        let mut brickfs = Command::new(program("brickfs")?);
        brickfs.args(["--timeout=2", "--config"]).arg(&machine.config).args(source).arg(&point);
        run(&mut brickfs)?.refused(32)
    }

    /// The lines of a node's audit log.
    pub fn audit(&self, node: usize) -> anyhow::Result<Vec<Value>> {
        let path = self.nodes.state_dir(node).join("audit.log");
        let text = fs::read_to_string(&path).at(&path)?;
        text.lines().map(|line| serde_json::from_str(line).with_context(|| line.to_owned())).collect()
    }

    /// Waits for a line of a node's audit log that has these words.
    pub fn audited(&self, node: usize, what: &str, result: &str) -> anyhow::Result<()> {
        let has = |line: &Value, key: &str, text: &str| line[key].as_str().is_some_and(|found| found.contains(text));
        eventually_ok(&format!("the audit log says of '{what}': {result}"), WITHIN, || {
            let lines = self.audit(node)?;
            ensure!(lines.iter().any(|line| has(line, "what", what) && has(line, "result", result)), "{lines:?}");
            Ok(())
        })
    }
}

impl Machine {
    /// `brickctl client install`.
    pub fn install(&self, bundle: &Path) -> anyhow::Result<Ran> {
        let mut brickctl = Command::new(program("brickctl")?);
        brickctl.args(["client", "install"]).arg(bundle).arg("--config").arg(&self.config);
        run(&mut brickctl)
    }

    /// The files of its bundles.
    pub fn bundles(&self) -> anyhow::Result<Vec<PathBuf>> {
        let dir = self.config.with_file_name("clients");
        let mut files: Vec<PathBuf> = fs::read_dir(&dir).at(&dir)?.flatten().map(|entry| entry.path()).collect();
        files.sort();
        Ok(files)
    }
}

/// Greets a node with what is shown.
pub async fn greet(site: &Site, node: usize, shown: &Shown, volume: &str) -> anyhow::Result<(Session, Welcome)> {
    let connection = connect(site.nodes.address(node), Some(shown)).await?;
    Session::over(connection, &hello(volume, rand::random())).await
}

/// Looks a name up.
pub fn lookup(parent: &[u8], name: &str) -> Call {
    let mut call = Call { gfid: parent.to_vec().into(), name: name.to_owned().into(), ..Call::default() };
    call.set_op(Op::Lookup);
    call
}

/// The number of an error.
pub fn errno(result: std::io::Result<impl Sized>) -> Option<i32> {
    result.err().and_then(|error| error.raw_os_error())
}
