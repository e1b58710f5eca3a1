//! `brickctl`: the command line of BrickFS. It talks to `brickd` over its Unix socket, or with `--host` from elsewhere; `playground` runs a
//! whole cluster on one machine. Exit codes: 0 ok, 1 failed, 2 usage, 3 degraded (`--check` and `doctor`).

mod activity_text;
mod args;
mod cmd;
mod command_line;
mod discovery;
mod doctor;
mod gluster;
mod heal_text;
mod manual;
mod members;
mod node;
mod output;
mod path_text;
mod playground;
mod problem_text;
mod progress;
mod raft_table;
mod resize_text;
mod scrub_text;
mod snapshot_text;
mod ssh;
mod status_text;
mod volume_text;

use args::{Args, Group};
use brickfs_admin::{UsageError, notice};
use std::process::ExitCode;

/// How a command ended that has no error left to print.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// All is well.
    Fine,
    /// Asked with `--check`, and something is not as it should be. For `recover`, something that was restored may be wrong.
    Degraded,
    /// A part of the work failed, and the command has said why.
    Failed,
}

fn main() -> ExitCode {
    brickfs_packaging::write_manual_if_asked::<Args>(8);
    notice::set_handler(|line| eprintln!("brickctl: {line}"));
    let mut args = match command_line::parse() {
        Ok(args) => args,
        Err(code) => return code,
    };
    match gluster::respell_operands(&args.global, &mut args.group).and_then(|()| run(&args)) {
        Ok(Outcome::Fine) => ExitCode::SUCCESS,
        Ok(Outcome::Degraded) => ExitCode::from(3),
        Ok(Outcome::Failed) => ExitCode::FAILURE,
        Err(error) => {
            let code = if error.is::<UsageError>() { 2 } else { 1 };
            output::print_error(args.global.output, &format!("{error:#}"), code)
        }
    }
}

fn run(args: &Args) -> anyhow::Result<Outcome> {
    match &args.group {
        Group::Status(command) => cmd::status::run(&args.global, command),
        Group::Volume(command) => cmd::volume::run(&args.global, command),
        Group::Snapshot(command) => cmd::snapshot::run(&args.global, command),
        Group::Mirror(command) => cmd::mirror::run(&args.global, command),
        Group::Cluster(command) => cmd::cluster::run(&args.global, command),
        Group::Node(command) => node::run(&args.global, command),
        Group::Peer(command) => cmd::peer::run(&args.global, command),
        Group::Spare(command) => cmd::spare::run(&args.global, command),
        Group::Client(command) => cmd::client::run(&args.global, command),
        Group::Doctor(command) => doctor::run(&args.global, command),
        Group::Recover(command) => cmd::recover::run(&args.global, command),
        Group::Image(command) => cmd::image::run(&args.global, command),
        Group::Container(command) => cmd::container::run(&args.global, command),
        Group::Csi(command) => cmd::csi::run(&args.global, command),
        Group::Playground(command) => playground::run(&args.global, command),
    }
}
