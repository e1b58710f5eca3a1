//! Bricks that a real GlusterFS has written.

use super::bench::{Bench, NEEDS, census, must_equal, script};
use super::power_loss;
use super::refusals::must_refuse;
use anyhow::ensure;
use brickfs_tests::case::{case, long_case, say};
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::brick_on;
use brickfs_tests::run::{run, shell};
use std::process::Command;
use std::time::Duration;

const GLUSTERFS: &[Need] = &[
    Need::NetNamespaces,
    Need::Overlay,
    Need::Path(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools/glusterfs")),
];

/// Runs commands with the functions of `glusterfs.sh`. `$at` is the place for bricks.
fn glusterfs(bench: &Bench, commands: &str) -> anyhow::Result<String> {
    let mut command = Command::new("unshare");
    command.args(["--mount", "--net", "--uts", "--pid", "--fork", "--mount-proc", "--kill-child"]);
    command.arg(script("glusterfs.sh")).arg(&bench.dir).arg(format!(r#"at="$host:$dir/disk"; {commands}"#));
    run(&mut command)?.ok()
}

/// Creates and stops the volume `old`, with the bricks `g0` and `g1`. Returns the census of its mount.
fn replicated(bench: &Bench, files: usize) -> anyhow::Result<String> {
    let commands = format!(
        r#"g volume create old replica 2 "$at"/g{{0,1}} force; start old
        many() {{ mkdir "$1/many"; for n in $(seq {files}); do echo $n >"$1/many/$n.new"; mv "$1"/many/$n{{.new,}}; done; }}
        on_mount old many; on_mount old "$here/fill.sh"; on_mount old "$here/census.sh"
        is_healed() {{ [ "$(gluster volume heal old info | grep -c 'entries: 0')" = 2 ]; }}
        wait_for is_healed; g volume stop old"#
    );
    glusterfs(bench, &commands)
}

#[test]
fn a_glusterfs_brick_is_equal_after_power_losses_adoption_replication_and_a_rebalance() {
    case(&[NEEDS, GLUSTERFS].concat(), |case| {
        let mut bench = Bench::new(case, Kind::Xfs, 2)?;
        let (before, brick) = (replicated(&bench, 100)?, bench.disk.path().join("g1"));
        // GlusterFS shows the time in its attribute, whatever a heal has left on the brick.
        shell(r#"touch "$1/odd/data""#, &[&brick])?.ok()?;
        must_refuse(&bench, &brick.join("odd"), &[], &["inside a GlusterFS brick", "hard links outside"])?;
        let inside = bench.volume(&["create", &brick_on(1, &brick.join("new"))])?.refused(1)?;
        ensure!(inside.contains("a brick of GlusterFS"), "{inside}");
        power_loss::in_each_phase(&mut bench, &brick)?;
        bench.adopt(&brick, &[])?.ok()?;
        bench.must_serve_and_grow(&before)
    });
}

#[test]
fn glusterfs_refuses_an_adopted_brick_and_continues_with_its_other_replica() {
    case(&[NEEDS, GLUSTERFS].concat(), |case| {
        let bench = Bench::new(case, Kind::Xfs, 1)?;
        let (before, brick) = (replicated(&bench, 3)?, bench.disk.path().join("g1"));
        ensure!(bench.adopt(&brick, &[])?.ok()?.contains("a GlusterFS brick"));
        let way_back = r#"if g volume start old force; then exit 1; fi
            g volume remove-brick old replica 1 "$at/g1" force; start old; on_mount old "$here/census.sh""#;
        // Without a second replica, GlusterFS no longer hides the state of its heals.
        let is_data =
            |line: &&str| !(line.starts_with(". ") || line.contains(".glusterfs-") || line.contains("trusted.afr."));
        let data = |census: &str| census.lines().filter(is_data).collect::<Vec<_>>().join("\n");
        must_equal(&data(&before), &data(&glusterfs(&bench, way_back)?))?;
        bench.volume(&["start"])?.ok()?;
        bench.must_serve(&before)
    });
}

#[test]
fn glusterfs_bricks_without_all_the_data_are_refused() {
    case(&[NEEDS, GLUSTERFS].concat(), |case| {
        let bench = Bench::new(case, Kind::Xfs, 1)?;
        let volumes = r#"write() { head -c "$([ "$1" = shards ] && echo 9M || echo 256K)" /dev/urandom >"$2/file"; }
            make() { g volume create "$@" force; [ "$1" != shards ] || g volume set shards features.shard on features.shard-block-size 4MB; start "$1"; on_mount "$1" write "$1"; }
            make spread "$at"/spread{0,1}; make coded disperse 3 "$at"/coded{0,1,2}; make shards "$at/shards"
            make arbiter replica 3 arbiter 1 "$at"/arbiter{0,1,2}; make behind replica 2 "$at"/behind{0,1}
            g volume reset-brick behind "$at/behind0" start; on_mount behind write behind
            for volume in spread coded shards arbiter behind; do g volume stop $volume; done
            make running "$at/running""#;
        glusterfs(&bench, volumes)?;
        let refuse = |name: &str, args: &[&str], problem: &str| {
            must_refuse(&bench, &bench.disk.path().join(name), args, &[problem])
        };
        for (brick, problem) in
            [("spread0", "distributed"), ("coded0", "dispersed"), ("shards", "shards"), ("arbiter2", "arbiter")]
        {
            refuse(brick, &["--force"], problem)?;
        }
        shell(r#"echo stray >"$1/arbiter2/stray""#, &[&bench.disk.path()])?.ok()?;
        refuse("arbiter2", &["--force"], "arbiter")?;
        std::fs::remove_file(bench.disk.path().join("arbiter2/stray"))?;
        refuse("behind1", &[], "heals pending")?;
        refuse("running", &[], "is started")?;
        bench.adopt(&bench.disk.path().join("arbiter0"), &["--check"])?.ok()?;

        // The bricks themselves show the same.
        shell(r#"rm -r "$1/lib/glusterd""#, &[&bench.dir])?.ok()?;
        for (brick, problem) in [("spread0", "distributed"), ("coded0", "dispersed"), ("arbiter2", "arbiter")] {
            refuse(brick, &["--force"], problem)?;
        }
        refuse("arbiter0", &[], "is not in /var/lib/glusterd")
    });
}

#[test]
fn a_sharded_volume_is_adopted_only_if_its_files_are_whole() {
    case(&[NEEDS, GLUSTERFS].concat(), |case| {
        let bench = Bench::new(case, Kind::Xfs, 1)?;
        // Extending a file changes only the size in its attribute.
        let volumes = r#"holed() { echo data >"$1/file"; truncate -s 1M "$1/file"; }
            whole() { head -c 4M /dev/urandom >"$1/full"; head -c 9M /dev/urandom >"$1/cut"; truncate -s 10 "$1/cut"
                mkdir "$1/dir"; touch "$1/dir/empty"; ln "$1/full" "$1/dir/link"; }
            for volume in holed whole; do
                g volume create $volume "$at/$volume" force
                g volume set $volume features.shard on features.shard-block-size 4MB
                start $volume; on_mount $volume $volume
            done
            on_mount whole "$here/census.sh"; g volume stop whole; g volume stop holed"#;
        let before = glusterfs(&bench, volumes)?;
        must_refuse(&bench, &bench.disk.path().join("holed"), &["--force"], &["shards"])?;
        let brick = bench.disk.path().join("whole");
        std::fs::write(brick.join(".shard/left.1"), "left")?;
        ensure!(bench.adopt(&brick, &["--check"])?.ok()?.contains("the files in .shard belong to no file"));
        std::fs::remove_file(brick.join(".shard/left.1"))?;
        bench.adopt(&brick, &[])?.ok()?;
        bench.volume(&["start"])?.ok()?;
        bench.must_serve(&before)
    });
}

#[test]
fn the_protections_of_glusterfs_that_end_are_named() {
    case(&[NEEDS, GLUSTERFS].concat(), |case| {
        let bench = Bench::new(case, Kind::Xfs, 1)?;
        let volume = r#"g volume create old "$at/g0" force
            g volume set old features.worm-file-level on server.root-squash off cluster.min-free-disk 7%
            start old; retain() { mkdir "$1/limited"; echo record >"$1/record"; chmod 444 "$1/record"; }; on_mount old retain
            limit() { setfattr -n trusted.glusterfs.quota.limit-set -v 0x0000000000100000ffffffffffffffff "$1/limited"; }
            on_mount old limit; g volume stop old; g volume set old auth.allow 192.0.2.9"#;
        glusterfs(&bench, volume)?;
        let brick = bench.disk.path().join("g0");
        must_refuse(&bench, &brick, &[], &["WORM and retention"])?;
        let said = bench.adopt(&brick, &["--force"])?.ok()?;
        for text in [
            "(2 in all): features.worm-file-level=on, ./record",
            "auth.allow=192.0.2.9 is not carried over: give each client a bundle",
            "are not carried over: cluster.min-free-disk=7%, server.root-squash=off.",
            "are not carried over (1 in all): ./limited",
        ] {
            ensure!(said.contains(text), "'{text}' is missing: {said}");
        }
        Ok(())
    });
}

#[test]
fn a_glusterfs_volume_with_an_arbiter_continues_with_its_other_data_brick() {
    case(&[NEEDS, GLUSTERFS].concat(), |case| {
        let bench = Bench::new(case, Kind::Xfs, 1)?;
        let volume = r#"g volume create old replica 3 arbiter 1 "$at"/g{0,1,2} force; start old
            write() { echo kept >"$1/file"; sync "$1/file"; }; on_mount old write
            is_healed() { [ "$(gluster volume heal old info | grep -c 'entries: 0')" = 3 ]; }
            wait_for is_healed; g volume stop old"#;
        glusterfs(&bench, volume)?;
        bench.adopt(&bench.disk.path().join("g0"), &[])?.ok()?;
        let way_back = r#"g volume remove-brick old replica 1 "$at"/g{0,2} force; start old
            show() { cat "$1/file"; }; on_mount old show"#;
        ensure!(glusterfs(&bench, way_back)? == "kept\n");
        Ok(())
    });
}

#[test]
fn soak_the_adoption_of_a_glusterfs_brick_resumes_after_a_power_loss_before_any_call() {
    long_case(&[NEEDS, GLUSTERFS].concat(), None, Duration::from_secs(1800), |case| {
        let mut bench = Bench::new(case, Kind::Xfs, 1)?;
        let before = replicated(&bench, 1)?;
        // GlusterFS has made 256 empty directories, whose removal would add as many equal steps.
        shell(r#"find "$1/g1/.glusterfs" -type d -empty -delete"#, &[&bench.disk.path()])?.ok()?;
        ensure!(census(&bench.disk.path().join("g1"))?.contains("trusted.gfid"));
        let losses = power_loss::before_calls(&mut bench, power_loss::all_calls(), |bench| {
            shell(r#"cp -a "$1/g1" "$1/copy""#, &[&bench.disk.path()])?.ok()?;
            Ok((bench.disk.path().join("copy"), before.clone()))
        })?;
        say(&format!("{losses} power losses"));
        ensure!(losses > 100, "only {losses} calls were found");
        Ok(())
    });
}
