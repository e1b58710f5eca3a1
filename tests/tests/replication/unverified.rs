//! Rot that meets a power loss while no other replica can be asked.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::power::Powered as _;
use brickfs_tests::powered_nodes::PoweredNodes;
use brickfs_tests::scrub::{flip, total};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

/// A file rots on node 1, and is written elsewhere just before that node loses power. The `absent` nodes stop before
/// the write. Returns the file's name.
fn rot_and_lose_power(powered: &mut PoweredNodes, absent: &[usize]) -> anyhow::Result<String> {
    let (mount, brick) = (powered.mount()?, powered.bricks().remove(0));
    let is_on_brick =
        |name: &String| fs::write(mount.path().join(name), [7; 16_384]).is_ok() && brick.join(name).exists();
    let name = (0..100).map(|number| format!("file-{number}")).find(is_on_brick).context("node 1 gets no file")?;
    powered.scrub().volume("sync", &[])?.ok()?;
    powered.scrub().wait_covered()?;
    powered.stop(absent)?;
    flip(&brick.join(&name), 9_000)?;
    let file = File::options().write(true).open(mount.path().join(&name))?;
    file.write_all_at(&[7; 4096], 0).and_then(|()| file.sync_all())?;
    drop(file);
    powered.lose_power(mount, &[0])?;
    powered.boot(&[1]).map(|()| name)
}

fn must_be_listed_until_accepted(powered: &PoweredNodes, name: &str) -> anyhow::Result<()> {
    let (scrub, mount) = (powered.scrub(), powered.mount()?);
    ensure!(fs::read(mount.path().join(name))?[9_000] == !7);
    let text = scrub.volume("scrub", &["status"])?.stdout;
    ensure!(text.contains(&format!("accepted unverified: /{name}: bytes 8192-12287\n")), "{text}");
    scrub.volume("scrub", &["accept", &format!("/{name}")])?.ok()?;
    scrub.wait("the list is empty", |status| total(status, "/ledger/unverified_bytes") == 0)?;
    mount.unmount()
}

#[test]
fn a_volume_without_replicas_lists_what_it_has_accepted_after_a_power_loss() {
    case(LOOP_MOUNT, |case| {
        let mut powered = PoweredNodes::with_volume(case, Kind::Xfs)?;
        let name = rot_and_lose_power(&mut powered, &[])?;
        must_be_listed_until_accepted(&powered, &name)
    });
}

#[test]
fn the_operator_can_accept_a_piece_that_waits_for_an_absent_replica() {
    case(LOOP_MOUNT, |case| {
        let mut powered = PoweredNodes::with_copies(case, Kind::Xfs)?;
        let name = rot_and_lose_power(&mut powered, &[2])?;
        let mount = powered.mount()?;
        ensure!(fs::metadata(mount.path().join(&name))?.len() == 16_384, "the set does not serve the file");
        mount.unmount()?;
        powered.scrub().wait("the piece is refused", |status| status["damage"][0]["unreadable"] == true)?;
        powered.scrub().volume("scrub", &["accept", &format!("/{name}")])?.ok()?;
        must_be_listed_until_accepted(&powered, &name)
    });
}
