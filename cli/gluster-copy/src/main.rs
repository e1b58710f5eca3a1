//! `brickfs-gluster-copy` copies a GlusterFS volume to a BrickFS volume or back, or compares the two (`docs/migration.md`).
//!
//! It uses ordinary system calls on two mounts. Start reading at `migration`. `walk` visits the names, `copy` and `compare`
//! handle each, and `contents` decides with the help of `records` what has to be read.

mod args;
mod attributes;
mod blocks;
mod compare;
mod contents;
mod copy;
mod gluster;
mod links;
mod marker;
mod migration;
mod mounts;
mod node;
mod pool;
mod records;
mod report;
mod shards;
mod survey;
mod throttle;
mod walk;
mod watch;
mod xattrs;

use args::{Action, Args};
use clap::error::ErrorKind;
use clap::{CommandFactory as _, Parser as _};
use report::{Counts, Report, counted};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io::Write as _;
use std::process::ExitCode;

const FAILED: u8 = 1;
/// The code that rsync has for it.
const VANISHED: u8 = 24;

fn main() -> ExitCode {
    brickfs_packaging::write_manual_if_asked::<Args>(8);
    let args = Args::parse();
    let is_comparison = args.action == Action::Compare;
    if args.changed && !is_comparison {
        Args::command().error(ErrorKind::ArgumentConflict, "--changed is only for 'compare'").exit();
    }
    // The other threads would wait for ever for the task of one that has panicked.
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        std::process::exit(FAILED.into());
    }));
    // Each job holds the directories above it open. If the limit stays low, the names that exceed it are reported.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).ok();

    let report = Report::new(is_comparison);
    let result = migration::run(&args, &report);
    if result.is_ok() || report.counts().checked > 0 {
        report.summary();
    }
    let (code, reason) = match (result, report.counts()) {
        (Err(error), _) => (FAILED, format!("{error:#}")),
        (_, Counts { failed: failed @ 1.., .. }) => {
            (FAILED, format!("{} failed: correct the errors above, and run it again", counted(failed, "name")))
        }
        (_, Counts { differences: 1.., .. }) => (FAILED, "the volumes differ".to_owned()),
        (_, Counts { vanished: vanished @ 1.., .. }) => {
            (VANISHED, format!("{} vanished or shrank meanwhile: run it again", counted(vanished, "name")))
        }
        _ if is_comparison && writeln!(std::io::stdout(), "equal").is_err() => return FAILED.into(),
        _ => return ExitCode::SUCCESS,
    };
    report.say(&reason);
    code.into()
}
