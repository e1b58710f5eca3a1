//! What coding does not support: bricks on ext4.

use super::volume::{Coded, SMALL_SEGMENTS};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::copies::VOLUME;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::LOOP_MOUNT;
use brickfs_tests::nodes::brick_on;

#[test]
fn bricks_on_ext4_are_refused_in_one_line_and_nothing_is_changed() {
    case(LOOP_MOUNT, |case| {
        let volume = Coded::start(case, 3, None)?;
        volume.code(SMALL_SEGMENTS)?;
        let (nodes, disk) = (&volume.copies.nodes, LoopFs::make(&volume.copies.dir, "ext4", Kind::Ext4, 64)?);
        let paths = [1, 2, 3].map(|node| disk.path().join(format!("brick-{node}")));
        let (old, new) = (brick_on(1, volume.bricks()[0]), [1, 2, 3].map(|node| brick_on(node, &paths[node - 1])));
        let must_refuse = |command: &[&str]| {
            let state = nodes.wait_equal()?["volumes"].take();
            let line = nodes.brickctl(2, command)?.refused(1)?;
            ensure!(line.contains("is on ext4") && line.contains("XFS"), "{command:?}: {line}");
            ensure!(!state.is_null() && nodes.wait_equal()?["volumes"] == state, "{command:?} has changed a volume");
            Ok(())
        };
        must_refuse(&["volume", "create", "other", "--disperse", "3", &new[0], &new[1], &new[2], "--force"])?;
        must_refuse(&["volume", "replace-brick", VOLUME, &old, &new[0], "--force"])?;
        must_refuse(&["volume", "add-brick", VOLUME, &new[0], &new[1], &new[2], "--force"])?;
        ensure!(!paths.iter().any(|path| path.exists()), "a refusal has left a directory");
        nodes
            .brickctl(
                2,
                &["volume", "create", "other", "--replica=3", &new[0], &new[1], &new[2], "--force", "--start"],
            )?
            .ok()?;
        must_refuse(&["volume", "set", "other", "coding", "2+1"])
    });
}
