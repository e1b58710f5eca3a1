//! Snapshots of erasure-coded volumes share the fragments with the live files.

use super::volume::{Coded, MIB, SMALL_SEGMENTS, WITHIN, contents, must_equal, must_hold, write_synced};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT, Need};
use brickfs_tests::nodes::{brick_on, name_of};
use brickfs_tests::scrub::{Scrub, flip};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

const CODED: usize = 2 * MIB;
/// The tail stays plain.
const SIZE: usize = CODED + 10_000;

fn run(volume: &Coded, noun: &str, verb: &str, args: &[&str]) -> anyhow::Result<String> {
    volume.copies.nodes.brickctl(1, &[&[noun, verb, VOLUME], args].concat())?.ok()
}

/// Writes a file, and returns its fragments.
fn write_coded(volume: &Coded, name: &str, data: &[u8]) -> anyhow::Result<BTreeSet<PathBuf>> {
    let before = volume.fragments()?;
    volume.on_new_mount(|root| write_synced(&root.join(name), data))?;
    volume.wait_coded(name, 0..CODED)?;
    Ok(&volume.fragments()? - &before)
}

fn remove(volume: &Coded, names: &[&str]) -> anyhow::Result<()> {
    volume.on_new_mount(|root| names.iter().try_for_each(|name| fs::remove_file(root.join(name)).at(root)))
}

/// Reads a file through a new mount of the snapshot `s`.
fn snapshot_must_hold(volume: &Coded, name: &str, data: &[u8]) -> anyhow::Result<()> {
    let (source, path) = (format!("{}:/{VOLUME}@s", name_of(1)), volume.copies.dir.join("frozen"));
    let mount = Mount::start(&volume.copies.nodes.socket(1), &source, &path, &["-o", "timeout=90"])?;
    let (file, mut border) = (mount.path().join(name), [0; 8192]);
    // This is one request for coded and plain rows.
    File::open(&file).and_then(|it| it.read_exact_at(&mut border, CODED as u64 - 4096)).at(&file)?;
    must_equal(&border, &data[CODED - 4096..][..border.len()])?;
    must_hold(&file, data).and(mount.unmount())
}

/// The only image of a brick.
fn image_on(brick: &Path) -> anyhow::Result<PathBuf> {
    let mut images = fs::read_dir(brick.join(".brickfs/snapshots")).at(brick)?.flatten().map(|entry| entry.path());
    images.find(|image| image.join(".brickfs").exists()).context("no image")
}

fn must_have_feature(tree: &Path) -> anyhow::Result<()> {
    let format = fs::read_to_string(tree.join(".brickfs/format")).at(tree)?;
    ensure!(format.contains("\"fragments\""), "older releases would open {}", tree.display());
    Ok(())
}

/// seaweedfs/seaweedfs 4383
#[test]
fn the_space_of_deleted_files_returns_only_with_their_snapshot_on_xfs() {
    case(LOOP_MOUNT, |case| {
        let (volume, data) = (Coded::start(case, 3, Some((Kind::Xfs, 400)))?, contents(case, 0, SIZE));
        volume.code(SMALL_SEGMENTS)?;
        volume.set("snapshot-directory", "on")?;
        let held = write_coded(&volume, "held", &data)?;
        run(&volume, "snapshot", "create", &["s"])?;
        write_coded(&volume, "later", &data)?;
        // The collector has dealt with the first file by the time that the fragments of the second are gone.
        remove(&volume, &["held", "later"])?;
        volume.wait_fragments(&held)?;
        volume.on_new_mount(|root| must_hold(&root.join(".snapshots/s/held"), &data))?;
        Scrub::new(volume.copies.nodes.socket(1), VOLUME).must_find_nothing()?;

        // The other images supply a damaged plain tail, and must not supply their holes too.
        let image = image_on(&volume.copies.primary(0, 1)?.1)?;
        flip(&image.join("held"), CODED as u64 + 1)?;
        snapshot_must_hold(&volume, "held", &data)?;
        eventually_ok("the damage that the read has met is repaired", WITHIN, || {
            must_equal(&fs::read(image.join("held")).at(&image)?[CODED..], &data[CODED..])
        })?;

        run(&volume, "snapshot", "delete", &["s"])?;
        volume.wait_fragments(&BTreeSet::new())
    });
}

#[test]
fn a_restore_on_btrfs_keeps_the_fragments_of_the_snapshot_and_of_the_previous_contents() {
    case(&[LOOP_MOUNT, &[Need::Program("mkfs.btrfs")]].concat(), |case| {
        let volume = Coded::start(case, 3, Some((Kind::Btrfs, 600)))?;
        let (old_data, new_data) = (contents(case, 0, SIZE), contents(case, 1, SIZE));
        volume.code(SMALL_SEGMENTS)?;
        let old = write_coded(&volume, "old", &old_data)?;
        run(&volume, "snapshot", "create", &["s"])?;
        for brick in volume.bricks() {
            let (image, fragments) = (image_on(brick)?, brick.join(".brickfs/fragments"));
            ensure!(fs::metadata(&fragments).at(&fragments)?.ino() == 256, "the fragments have no subvolume");
            ensure!(!image.join(".brickfs/fragments").exists(), "the image has fragments");
            must_have_feature(&image)?;
        }
        remove(&volume, &["old"])?;
        let new = write_coded(&volume, "new", &new_data)?;

        run(&volume, "volume", "stop", &[])?;
        snapshot_must_hold(&volume, "old", &old_data)?;
        run(&volume, "snapshot", "restore", &["s"])?;
        run(&volume, "volume", "start", &[])?;
        volume.copies.wait_whole(1)?;
        run(&volume, "snapshot", "delete", &["s"])?;
        volume.bricks().into_iter().try_for_each(must_have_feature)?;
        write_coded(&volume, "later", &new_data)?;
        remove(&volume, &["later"])?;
        volume.wait_fragments(&(&old | &new))?;
        run(&volume, "snapshot", "drop-previous", &[])?;
        volume.wait_fragments(&old)?;
        volume.on_new_mount(|root| must_hold(&root.join("old"), &old_data))
    });
}

#[test]
fn a_copied_snapshot_is_read_while_two_of_six_nodes_are_down() {
    case(MOUNT, |case| {
        let (mut volume, data) = (Coded::start(case, 6, None)?, contents(case, 0, SIZE));
        volume.code("4+2")?;
        volume.set("snapshot-directory", "on")?;
        write_coded(&volume, "file", &data)?;
        run(&volume, "snapshot", "create", &["s", "--copy"])?;
        remove(&volume, &["file"])?;
        for brick in volume.bricks() {
            let image = image_on(brick)?;
            ensure!(!image.join(".brickfs/fragments").exists(), "the image has fragments");
            must_have_feature(&image)?;
        }
        // One of these two has a data cell, wherever the cells begin.
        [2, 5].into_iter().try_for_each(|node| volume.copies.nodes.kill(node))?;
        eventually_ok("the cluster has a leader", WITHIN, || volume.copies.nodes.leader())?;
        snapshot_must_hold(&volume, "file", &data)?;
        volume.on_new_mount(|root| must_hold(&root.join(".snapshots/s/file"), &data))
    });
}

#[test]
fn a_snapshot_is_read_from_the_bricks_that_have_replaced_its_own() {
    case(MOUNT, |case| {
        let (volume, data) = (Coded::start(case, 3, None)?, contents(case, 0, SIZE));
        volume.code(SMALL_SEGMENTS)?;
        write_coded(&volume, "file", &data)?;
        run(&volume, "snapshot", "create", &["s", "--copy"])?;
        remove(&volume, &["file"])?;
        // Only one of the original fragments is left, and a read needs two.
        for (node, old) in &volume.copies.members(0)[1..] {
            let (old, new) = (brick_on(*node, old), brick_on(*node, &old.with_extension("new")));
            run(&volume, "volume", "replace-brick", &[&old, &new, "--force"])?;
            eventually_ok("the brick is replaced", WITHIN, || {
                let info = run(&volume, "volume", "info", &[])?;
                info.split_whitespace().all(|word| word != old).then_some(()).context(info)
            })?;
            volume.copies.wait_whole(1)?;
        }
        for old in &volume.bricks()[1..] {
            fs::remove_dir_all(old.join(".brickfs/fragments")).at(old)?;
        }
        snapshot_must_hold(&volume, "file", &data)
    });
}
