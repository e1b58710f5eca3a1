//! Scrubs a volume with `brickctl`, and corrupts the files on its bricks.

use crate::at::At as _;
use crate::eventually::eventually_ok;
use crate::run::{Ran, program, run};
use anyhow::{Context as _, ensure};
use serde_json::Value;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(60);

/// The commands of one volume, sent to one node.
pub struct Scrub {
    socket: PathBuf,
    volume: String,
}

impl Scrub {
    /// For the node with this socket.
    pub fn new(socket: PathBuf, volume: &str) -> Scrub {
        Scrub { socket, volume: volume.to_owned() }
    }

    /// Runs `brickctl volume COMMAND VOLUME ARGS...`.
    pub fn volume(&self, command: &str, args: &[&str]) -> anyhow::Result<Ran> {
        let mut brickctl = Command::new(program("brickctl")?);
        brickctl.env_remove("BRICKFS_PLAYGROUND").arg("--socket").arg(&self.socket);
        run(brickctl.args(["-y", "volume", command, &self.volume]).args(args))
    }

    /// The JSON of a subcommand of `volume scrub`.
    pub fn json(&self, action: &str) -> anyhow::Result<Value> {
        Ok(serde_json::from_str(&self.volume("scrub", &[action, "-o", "json"])?.ok()?)?)
    }

    /// Waits for a status that meets a condition.
    pub fn wait(&self, what: &str, holds: impl Fn(&Value) -> bool) -> anyhow::Result<Value> {
        eventually_ok(what, WITHIN, || {
            let status = self.json("status")?;
            ensure!(holds(&status), "{status:#}");
            Ok(status)
        })
    }

    /// Waits until all data has checksums. A direct edit of a file that has none yet becomes its valid content.
    pub fn wait_covered(&self) -> anyhow::Result<()> {
        self.wait("all data has checksums", is_covered).map(drop)
    }

    /// Runs a whole pass.
    pub fn pass(&self) -> anyhow::Result<Value> {
        self.json("start")?;
        self.wait("the scrub completes", |status| status["state"] == "completed")
    }

    /// Checks that all data has checksums, and that neither a pass nor an earlier read has found anything wrong.
    pub fn must_find_nothing(&self) -> anyhow::Result<()> {
        self.wait_covered()?;
        let status = self.pass()?;
        ensure!(total(&status, "/scrubbed_bytes") > 0, "there was no data to verify: {status:#}");
        ensure!(status["damage_count"] == 0 && total(&status, "/ledger/repaired_bytes") == 0, "{status:#}");
        Ok(())
    }
}

/// The sum over all bricks of the figure at a JSON pointer.
pub fn total(status: &Value, pointer: &str) -> u64 {
    status["bricks"].as_array().into_iter().flatten().filter_map(|brick| brick.pointer(pointer)?.as_u64()).sum()
}

/// Whether every brick has checksums for all its data.
pub fn is_covered(status: &Value) -> bool {
    let is_complete =
        |ledger: &Value| ledger["building"] == false && ledger["checksummed_bytes"] == ledger["data_bytes"];
    status["bricks"].as_array().is_some_and(|bricks| bricks.iter().all(|brick| is_complete(&brick["ledger"])))
}

/// Inverts one byte of a file on a brick, and keeps its modification time.
pub fn flip(path: &Path, offset: u64) -> anyhow::Result<()> {
    let (file, mut byte) = (File::options().read(true).write(true).open(path).at(path)?, [0]);
    let modified = file.metadata()?.modified()?;
    file.read_exact_at(&mut byte, offset).context("no such byte")?;
    file.write_all_at(&[!byte[0]], offset)?;
    file.set_modified(modified).at(path)
}

/// Waits until a brick has deleted its checksums, which it does a moment after the option is turned off.
pub fn wait_without_ledger(brick: &Path) -> anyhow::Result<()> {
    eventually_ok("the ledger is deleted", WITHIN, || {
        ensure!(!brick.join(".brickfs/ledger").exists(), "{} has one", brick.display());
        Ok(())
    })
}

/// The start of a brick's ledger stamp, which changes when the ledger is given up and built again.
pub fn ledger_id(brick: &Path) -> anyhow::Result<Vec<u8>> {
    let stamp = crate::tree::xattrs_of(&brick.join(".brickfs"))?.remove("trusted.brickfs.ledger");
    Ok(stamp.with_context(|| format!("{} has no ledger", brick.display()))?[..7].to_vec())
}
