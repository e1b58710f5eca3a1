//! Checks that the manual is true: its procedures work, and its reference pages are complete.

mod boot;
mod hosts;
mod messages;
mod migration;
mod mirror;
mod node_init;
mod packages;
mod peer_probe;
mod procedures;
mod reference;
mod transcript;
mod witness;

use brickfs_tests::at::At as _;
use brickfs_tests::run::project_dir;

fn read_page(name: &str) -> anyhow::Result<String> {
    let path = project_dir().join("docs").join(name);
    std::fs::read_to_string(&path).at(&path)
}
