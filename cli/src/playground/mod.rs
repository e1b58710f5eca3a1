//! `brickctl playground`: a whole cluster on one machine. Everything lies in one state directory:
//! `node-I/{state,brickd.sock,brickd.log,brickd.pid}`, `bricks/bN`, `brickfs.log`, `playground.json`. The one
//! that runs is remembered, so that other commands talk to it without `--dir`.

mod cut;
mod mounts;
mod nodes;
mod process;
mod raft;
mod start;
mod status;
mod stop;
mod volume;
mod wait;

use crate::Outcome;
use crate::args::{Global, PlaygroundCommand};
use crate::discovery::record::{Playground, node_name};
use crate::discovery::{absolute, remembered, require_record};
use crate::output::print_done;
use anyhow::{Context as _, bail};
use std::path::{Path, PathBuf};

const DEFAULT_DIR: &str = "/var/tmp/brickfs-playground";

/// Runs a command of the group.
pub fn run(global: &Global, command: &PlaygroundCommand) -> anyhow::Result<Outcome> {
    match command {
        PlaygroundCommand::Start(options) => {
            let dir = absolute(global.dir.as_deref().unwrap_or(Path::new(DEFAULT_DIR)))?;
            start::start(global, &dir, options)?;
        }
        PlaygroundCommand::Status => status::status(global, &dir_in_use(global)?)?,
        PlaygroundCommand::Remount => remount(global, &dir_in_use(global)?)?,
        PlaygroundCommand::Stop => stop::stop(global, &dir_in_use(global)?)?,
        PlaygroundCommand::Raft => raft::raft(global)?,
        PlaygroundCommand::KillNode { node } => {
            nodes::kill(&dir_in_use(global)?, *node)?;
            print_done(
                global,
                &format!("{0} is killed; 'brickctl playground start-node {0}' starts it again.", node_name(*node)),
            )?;
        }
        PlaygroundCommand::StartNode { node } => {
            let pid = nodes::start(&dir_in_use(global)?, *node)?;
            print_done(global, &format!("{} runs, pid {pid}.", node_name(*node)))?;
        }
        PlaygroundCommand::PauseNode { node } => {
            nodes::pause(&dir_in_use(global)?, *node)?;
            let name = node_name(*node);
            print_done(global, &format!("{name} is paused; 'brickctl playground resume-node {name}' resumes it."))?;
        }
        PlaygroundCommand::ResumeNode { node } => {
            nodes::resume(&dir_in_use(global)?, *node)?;
            print_done(global, &format!("{} is resumed.", node_name(*node)))?;
        }
        PlaygroundCommand::CutNode { node, from, one_way } => {
            let cut_from = nodes::cut_off(&dir_in_use(global)?, *node, *from, *one_way)?;
            let (name, which) = (
                node_name(*node),
                if *one_way { "its outgoing packets are" } else { "packets in both directions are" },
            );
            let others = cut_from.join(", ");
            let text = format!(
                "{name} is partitioned from {others}: {which} dropped; 'brickctl playground heal-node {name}' \
                 reconnects it."
            );
            print_done(global, &text)?;
        }
        PlaygroundCommand::HealNode { node } => {
            let name = node_name(*node);
            let text = match nodes::heal(&dir_in_use(global)?, *node)?.as_slice() {
                [] => format!("{name} is not partitioned."),
                left => format!("{name} is reconnected; {} are still partitioned.", left.join(", ")),
            };
            print_done(global, &text)?;
        }
        PlaygroundCommand::JoinNode { node } => {
            let joined = nodes::join_new(&dir_in_use(global)?, *node)?;
            print_done(global, &format!("{} runs and is a member: {}.", joined.name, joined.nodes.join(", ")))?;
        }
    }
    Ok(Outcome::Fine)
}

fn dir_in_use(global: &Global) -> anyhow::Result<PathBuf> {
    let dir = match &global.dir {
        Some(dir) => absolute(dir)?,
        None => remembered().unwrap_or_else(|| DEFAULT_DIR.into()),
    };
    if Playground::load(&dir)?.is_none() {
        bail!("there is no playground in {}: start one with 'brickctl playground start', or give --dir", dir.display());
    }
    Ok(dir)
}

fn remount(global: &Global, dir: &Path) -> anyhow::Result<()> {
    let record = require_record(dir)?;
    let Some(mount) = &record.mount else { bail!("this playground was started with --no-mount") };
    if mounts::find_mount(mount).is_some() {
        mounts::unmount(mount).with_context(|| {
            format!("cannot unmount {}; 'fuser -vm {}' shows who uses it", mount.display(), mount.display())
        })?;
    }
    volume::mount(dir, &record.volume, mount)?;
    print_done(global, &format!("{} is mounted again.", mount.display()))
}
