//! `brickfs`: mounts a BrickFS volume. `brickfs [SOURCE] MOUNTPOINT [-o OPTIONS]`.

mod adapter;
mod attributes;
mod backup_servers;
mod cli;
mod daemon;
mod device;
mod feed;
mod hosts;
mod keeper;
mod kernel_mount;
mod lanes;
mod launch;
mod ledger;
mod linux;
mod logging;
mod messages;
mod mount_command;
mod mount_options;
mod namespace;
mod reach;
mod readahead;
mod record_log;
mod relay;
mod restart;
mod serving;
mod shifts;
mod snapshots;
mod unmount_helper;
mod upgrade;
mod waiting;
mod worker;

use brickfs_client::stderr_log::print_error;
use std::process::ExitCode;

/// Exit code of mount(8) for "mount failure".
const EXIT_MOUNT_FAILURE: u8 = 32;
/// Exit code of mount(8) for "incorrect invocation".
const EXIT_USAGE: u8 = 1;

fn main() -> ExitCode {
    if let Some(launched) = launch::inherited() {
        return exit_code(launched.and_then(|(worker, point)| daemon::run_launched(worker, point)));
    }
    if let [_, first, mountpoint] = &Vec::from_iter(std::env::args_os())[..]
        && first == unmount_helper::ARGUMENT
    {
        return exit_code(unmount_helper::finish_writeback(mountpoint.as_ref()));
    }
    let plan = match cli::read_arguments(std::env::args_os()) {
        Ok(cli::Task::Mount(plan)) => *plan,
        Ok(cli::Task::Upgrade(mountpoint)) => return exit_code(upgrade::command::run(&mountpoint)),
        Err(cli::ArgumentError::Shown(code)) => return ExitCode::from(code),
        Err(cli::ArgumentError::Bad(line)) => {
            print_error(&format!("brickfs: {line}"));
            return ExitCode::from(EXIT_USAGE);
        }
    };
    // A loop device can lie on the volume, and memory reclaim in this process must not wait for its file system. This
    // needs CAP_SYS_RESOURCE. Threads inherit it.
    let _ = rustix::process::configure_io_flusher_behavior(true);
    exit_code(match &plan {
        plan if plan.fake => Ok(()),
        plan if plan.remount => daemon::remount(plan),
        plan if plan.foreground => daemon::run_foreground(plan),
        plan => daemon::run_background(plan),
    })
}

fn exit_code(outcome: anyhow::Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&format!("brickfs: {error:#}"));
            ExitCode::from(EXIT_MOUNT_FAILURE)
        }
    }
}
