//! `brickfs-gluster-copy` between a real GlusterFS and one BrickFS node. Each test is a function of `scenarios.sh`.
//! `manual/migration.rs` has the guards of the mounts, and the manual's commands on several machines.

use anyhow::Context as _;
use brickfs_tests::case::{Case, case, long_case, say};
use brickfs_tests::needs::Need;
use brickfs_tests::run::{programs_dir, project_dir, run};
use std::process::Command;
use std::time::Duration;

const NEEDS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Loop,
    Need::NetNamespaces,
    Need::Overlay,
    Need::Program("mkfs.xfs"),
    Need::Program("python3"),
    Need::Program("setfacl"),
    Need::Program("setfattr"),
    Need::Program("strace"),
    Need::Path(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools/glusterfs")),
];

/// Runs a function of `scenarios.sh` in namespaces of its own, with which all its processes and mounts end.
fn scenario(case: &Case, call: &str) -> anyhow::Result<String> {
    let tests = project_dir().join("tests/tests");
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child"]);
    command.arg(tests.join("elastic/adoption/glusterfs.sh")).arg(case.in_memory()?);
    command.arg(format!(r#"PATH="$PROGRAMS:$PATH"; . "$SCRIPTS/bench.sh"; . "$SCRIPTS/scenarios.sh"; {call}"#));
    run(command.env("PROGRAMS", programs_dir()?).env("SCRIPTS", tests.join("project/gluster_copy")))?.ok()
}

#[test]
fn writes_to_shards_arrive_despite_caches_and_only_changed_blocks_are_written() {
    case(NEEDS, |case| scenario(case, "sharded_writes").map(drop));
}

#[test]
fn files_that_look_short_because_sharding_is_off_are_refused() {
    case(NEEDS, |case| scenario(case, "sharding_turned_off").map(drop));
}

#[test]
fn changes_that_keep_the_size_and_the_modification_time_arrive() {
    case(NEEDS, |case| scenario(case, "hidden_changes").map(drop));
}

#[test]
fn a_killed_copy_resumes_and_a_vanished_file_or_brick_is_reported() {
    case(NEEDS, |case| scenario(case, "interruptions").map(drop));
}

#[test]
fn a_private_mount_that_has_missed_a_running_brick_is_replaced() {
    case(NEEDS, |case| scenario(case, "late_brick").map(drop));
}

#[test]
fn a_listing_that_fails_or_is_silently_empty_deletes_nothing() {
    case(NEEDS, |case| scenario(case, "failed_listings").map(drop));
}

#[test]
fn a_target_with_data_from_elsewhere_is_refused_unless_forced() {
    case(NEEDS, |case| scenario(case, "foreign_targets").map(drop));
}

#[test]
fn every_kind_of_object_moves_in_and_the_way_back_ends_with_equal() {
    case(NEEDS, |case| scenario(case, "there_and_back").map(drop));
}

#[test]
fn the_first_removals_and_shards_of_a_volume_do_not_race_to_create_its_shard_directories() {
    case(NEEDS, |case| scenario(case, "first_sharded_changes").map(drop));
}

#[test]
fn data_is_written_in_large_blocks_and_synced() {
    case(NEEDS, |case| scenario(case, "large_synced_writes").map(drop));
}

#[test]
fn a_comparison_of_changes_reads_only_what_was_not_found_equal_before() {
    case(NEEDS, |case| scenario(case, "changed_comparison").map(drop));
}

#[test]
fn a_mount_that_would_take_shards_for_holes_is_refused() {
    case(NEEDS, |case| scenario(case, "subdirectory_shards").map(drop));
}

#[test]
fn replicas_with_different_times_compare_equal_in_every_run() {
    case(NEEDS, |case| scenario(case, "differing_replica_times").map(drop));
}

#[test]
fn shards_are_trusted_only_after_a_second_read_and_while_they_stay_on_their_bricks() {
    case(NEEDS, |case| scenario(case, "moved_shards").map(drop));
}

#[test]
fn shards_that_move_before_the_copy_reaches_them_are_found() {
    case(NEEDS, |case| scenario(case, "rebalance_during_copy").map(drop));
}

#[test]
fn a_sharded_file_on_a_dispersed_volume_is_copied() {
    case(NEEDS, |case| scenario(case, "dispersed_shards").map(drop));
}

/// `MIGRATION_FILES=20000` gives the long form.
#[test]
fn a_sharded_volume_that_changes_during_the_copy_is_equal_after_the_switch() {
    long_case(NEEDS, None, Duration::from_secs(1200), |case| {
        let files = std::env::var("MIGRATION_FILES").map_or(Ok(200), |text| text.parse::<u32>());
        say(&scenario(case, &format!("live_volume {}", files.context("MIGRATION_FILES")?))?);
        Ok(())
    });
}
