//! `.snapshots` when a part of a snapshot is slow or damaged.

use crate::snapshot_directory::{set_option, sh, take, wait_for};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::run::shell;
use brickfs_tests::watchdog;
use std::fs;
use std::time::Duration;

/// Longer than a lookup waits for the parts of a striped file.
const STALL: Duration = Duration::from_secs(4);

#[test]
fn a_lookup_waits_for_the_parts_of_a_striped_file() {
    case(MOUNT, |case| {
        let (dir, flags) = (case.in_memory()?, ["--stripe", "2", "--block-size", "64K"]);
        let volume = Copies::start_with(Nodes::cluster(&dir, 3)?, dir, 2, 1, &flags)?;
        let mount = volume.mount(1, "mount")?;
        sh(&mount, "for name in $(seq 12); do head -c 200000 /dev/zero >$name; done")?.ok()?;
        take(&volume.nodes, VOLUME, "monday").and_then(|()| set_option(&volume.nodes, VOLUME, "on"))?;
        wait_for(&mount, &["monday"])?;
        // Through a descriptor, the path needs no lookup in the live volume.
        let monday = fs::File::open(mount.path().join(".snapshots/monday"))?;
        let size = |name: u32| rustix::fs::statat(&monday, name.to_string(), rustix::fs::AtFlags::empty());
        size(1)?;
        volume.nodes.pause(2)?;
        watchdog::scope(|scope| {
            let lookups: Vec<_> = (2..=12).map(|name| scope.spawn(move || size(name))).collect();
            std::thread::sleep(STALL);
            volume.nodes.resume(2)?;
            lookups.into_iter().try_for_each(|lookup| {
                ensure!(lookup.join().expect("a lookup has panicked")?.st_size == 200_000);
                Ok(())
            })
        })
    });
}

#[test]
fn a_copy_of_a_directory_with_a_damaged_name_has_the_rest_and_fails() {
    case(&[MOUNT, &[Need::Program("setfattr"), Need::Program("rsync")]].concat(), |case| {
        let dir = case.in_memory()?;
        let volume = Copies::start_with(Nodes::cluster(&dir, 2)?, dir, 1, 1, &[])?;
        let mount = volume.mount(1, "writer")?;
        sh(&mount, "mkdir dir; echo 1 >dir/good; echo 2 >dir/bad")?.ok()?;
        mount.unmount()?;
        volume.nodes.brickctl(1, &["volume", "stop", VOLUME, "-y"])?.ok()?;
        shell("setfattr -n trusted.brickfs.meta -v broken $1/dir/bad", &[&volume.members(0)[0].1])?.ok()?;
        volume.nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        take(&volume.nodes, VOLUME, "monday").and_then(|()| set_option(&volume.nodes, VOLUME, "on"))?;
        let mount = volume.mount(1, "mount")?;
        wait_for(&mount, &["monday"])?;
        let copied = sh(&mount, "rsync -a .snapshots/monday/dir/ copy")?;
        ensure!(copied.code != Some(0) && copied.stderr.contains("Input/output error"), "{copied:?}");
        ensure!(fs::read(mount.path().join("copy/good"))? == b"1\n");
        Ok(())
    });
}
