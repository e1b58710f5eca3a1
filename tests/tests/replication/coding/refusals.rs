//! What coding does not support yet: bricks on ext4, and commands that would lose fragments. The options are hidden.

use super::volume::{Coded, MIB, SMALL_SEGMENTS, WITHIN, contents, must_hold, open_to_write, write_synced};
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::eventually::eventually;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT};
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::{program, shell};
use std::os::unix::fs::FileExt as _;

#[test]
fn files_on_ext4_bricks_stay_plain_and_usable() {
    case(LOOP_MOUNT, |case| {
        let volume = Coded::start(case, 3, Some((Kind::Ext4, 64)))?;
        volume.code(SMALL_SEGMENTS)?;
        let (mut data, epoch, nodes) = (contents(case, 0, 3 * MIB), volume.epoch()?, &volume.copies.nodes);
        volume.on_new_mount(|root| write_synced(&root.join("file"), &data))?;
        let is_refusal = |line: &str| line.contains("erasure coding") && line.contains("EOPNOTSUPP");
        eventually("the primary has tried to code the file", WITHIN, || {
            nodes.numbers().any(|node| nodes.log(node).lines().any(is_refusal))
        })?;

        data[MIB..][..3].copy_from_slice(b"new");
        volume.on_new_mount(|root| open_to_write(&root.join("file"))?.write_all_at(b"new", MIB as u64).at(root))?;
        volume.on_new_mount(|root| must_hold(&root.join("file"), &data))?;
        volume.wait_plain("file", &data)?;
        let fragments = volume.fragments()?;
        ensure!(fragments.is_empty(), "{fragments:#?}");
        volume.copies.wait_whole(1)?;
        ensure!(volume.epoch()? == epoch, "a brick has left the set");
        Ok(())
    });
}

#[test]
fn snapshots_and_brick_changes_are_refused_in_one_line_and_change_nothing() {
    case(MOUNT, |case| {
        let (volume, data) = (Coded::start(case, 3, None)?, contents(case, 0, MIB));
        volume.code(SMALL_SEGMENTS)?;
        volume.on_new_mount(|root| write_synced(&root.join("file"), &data))?;
        volume.wait_coded("file", 0..MIB)?;
        let (nodes, old) = (&volume.copies.nodes, brick_on(1, volume.bricks()[0]));
        let paths = [1, 2, 3].map(|node| volume.copies.dir.join(format!("added-{node}")));
        let new = [1, 2, 3].map(|node| brick_on(node, &paths[node - 1]));
        let commands: [&[&str]; 4] = [
            &["snapshot", "create", VOLUME, "first"],
            &["volume", "replace-brick", VOLUME, &old, &new[0], "--force"],
            &["volume", "reset-brick", VOLUME, &old],
            &["volume", "add-brick", VOLUME, &new[0], &new[1], &new[2], "--force"],
        ];
        let (state, fragments) = (nodes.wait_equal()?["volumes"].take(), volume.fragments()?);
        ensure!(!state.is_null(), "the cluster state has no volumes");
        for command in commands {
            let line = nodes.brickctl(2, command)?.refused(1)?;
            ensure!(line.contains("erasure-coded data, which does not support"), "{command:?}: {line}");
            ensure!(nodes.wait_equal()?["volumes"] == state, "{command:?} has changed the volume");
            ensure!(!paths.iter().any(|path| path.exists()), "{command:?} has left a directory");
        }
        ensure!(volume.fragments()? == fragments, "the fragments have changed");
        volume.on_new_mount(|root| must_hold(&root.join("file"), &data))
    });
}

#[test]
fn no_help_text_names_the_coding_options() {
    case(MOUNT, |case| {
        let volume = Coded::start(case, 3, None)?;
        let brickctl = |args: &[&str]| volume.copies.nodes.brickctl(1, args);
        // The manual pages have the help of every command.
        let script = r#""$1" --write-manual "$2" && find "$2" -type f -exec cat {} +"#;
        let texts = [
            shell(script, &[&program("brickctl")?, &case.in_memory()?])?.ok()?,
            brickctl(&["volume", "set", "--help"])?.ok()?,
            brickctl(&["volume", "get", VOLUME, "all"])?.ok()?,
            brickctl(&["volume", "set", VOLUME, "codin", "2+1"])?.stderr,
        ];
        ensure!(texts[2].contains("min-in-sync"), "this is no list of options: {}", texts[2]);
        for text in texts {
            ensure!(!text.is_empty());
            let names_it = |line: &&str| line.split(|c: char| !c.is_alphabetic()).any(|word| word == "coding");
            let lines = Vec::from_iter(text.lines().filter(names_it));
            ensure!(lines.is_empty(), "{lines:#?}");
        }
        Ok(())
    });
}
