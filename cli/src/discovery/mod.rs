//! Finds the `brickd` that a command is for. A running playground takes precedence over this machine's own server, so
//! the files by which a playground announces itself are defined here.

pub mod liveness;
pub mod record;

use crate::args::Global;
use crate::members::Member;
use anyhow::{Context as _, bail};
use brickfs_admin::{Door, UsageError};
use liveness::Life;
use record::{NodePaths, Playground};
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// Where `brickd` listens unless it is configured otherwise.
pub const DEFAULT_SOCKET: &str = "/run/brickfs/brickd.sock";
const REMEMBERED: &str = "/run/brickfs/playground";

/// The `brickd` that a command is for: `--host`, `--socket`, else a living node of the playground of `--dir` or the one
/// that is running, else this machine's own `brickd`.
pub fn door_of(global: &Global) -> anyhow::Result<Door> {
    if let Some(host) = &global.via_host {
        return Door::of_host(host, global.admin_bundle.as_deref());
    }
    if let Some(socket) = &global.socket {
        return Ok(Door::Socket(socket.clone()));
    }
    let Some(dir) = dir_of(global)? else { return Ok(Door::Socket(DEFAULT_SOCKET.into())) };
    let record = require_record(&dir)?;
    let Some(node) = record.living_node(&dir) else {
        bail!("no node of the playground in {} runs: see 'brickctl playground status'", dir.display());
    };
    Ok(Door::Socket(NodePaths::of(&dir, &node.name).socket))
}

/// The playground that a command is for, if it is for one.
pub fn dir_of(global: &Global) -> anyhow::Result<Option<PathBuf>> {
    if global.socket.is_some() || global.via_host.is_some() {
        return Ok(None);
    }
    let Some(dir) = &global.dir else { return Ok(remembered()) };
    let dir = absolute(dir)?;
    if Playground::load(&dir)?.is_none() {
        bail!("there is no playground in {}: see 'brickctl playground start --help'", dir.display());
    }
    Ok(Some(dir))
}

/// The nodes of a playground, to be asked each by itself.
pub fn members(dir: &Path) -> anyhow::Result<Vec<Member>> {
    let record = require_record(dir)?;
    let member = |node: &record::PlaygroundNode| {
        let is_running = record.life_of(dir, node) == Life::Running;
        Member { name: node.name.clone(), socket: is_running.then(|| NodePaths::of(dir, &node.name).socket) }
    };
    Ok(record.nodes.iter().map(member).collect())
}

/// The playground that was remembered, if it is running.
pub fn remembered() -> Option<PathBuf> {
    let text = fs::read_to_string(REMEMBERED).ok()?;
    let dir = PathBuf::from(text.trim_end_matches('\n'));
    let record = Playground::load(&dir).ok()??;
    (dir.is_absolute() && record.is_running(&dir)).then_some(dir)
}

pub fn remember(dir: &Path) -> anyhow::Result<()> {
    let path = Path::new(REMEMBERED);
    if let Some(parent) = path.parent() {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    }
    fs::write(path, format!("{}\n", dir.display())).with_context(|| format!("cannot write {REMEMBERED}"))
}

pub fn forget(dir: &Path) {
    let is_ours = fs::read_to_string(REMEMBERED).is_ok_and(|text| Path::new(text.trim_end_matches('\n')) == dir);
    if is_ours {
        // A remembered playground that does not run is not used, so a failure here does no harm.
        let _ = fs::remove_file(REMEMBERED);
    }
}

pub fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    let path = std::path::absolute(path).with_context(|| format!("'{}' is not a path", path.display()))?;
    let is_plain = path.to_str().is_some_and(|text| !text.chars().any(char::is_control));
    if !is_plain || path.components().any(|part| part == std::path::Component::ParentDir) {
        return Err(UsageError(format!("'{}': give a plain path without '..'", path.display())).into());
    }
    Ok(path.components().collect())
}

pub fn require_record(dir: &Path) -> anyhow::Result<Playground> {
    Playground::load(dir)?.with_context(|| format!("there is no playground in {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_made_absolute_and_plain() {
        assert_eq!(absolute(Path::new("/a//b/./c/")).unwrap(), Path::new("/a/b/c"));
        assert!(absolute(Path::new("/a/../b")).is_err() && absolute(Path::new("/a\nb")).is_err());
        assert!(absolute(Path::new("x")).unwrap().is_absolute());
    }
}
