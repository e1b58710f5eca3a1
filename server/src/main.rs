//! `brickd`, the daemon of a node: see the library, which is it.

use std::process::ExitCode;

#[cfg(feature = "simulated")]
compile_error!("the feature 'simulated' is only for sim/server: brickd would keep its bricks in memory");

fn main() -> ExitCode {
    brickfs_server::run()
}
