//! `volume create`, `info` and `locate` for striped volumes, and what is refused.

use crate::striped::{BLOCK, Striped, file_of, pattern};
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, VOLUME, brick_on};
use brickfs_tests::wire::{Session, block_on, hello};
use std::fs;

#[test]
fn each_type_is_named_and_a_bad_shape_is_refused_without_a_trace() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let nodes = Nodes::cluster(&dir, 2)?;
        let create = |name: &str, count: usize, args: &[&str]| {
            let bricks: Vec<String> =
                (0..count).map(|at| brick_on(at % 2 + 1, &dir.join(format!("{name}{at}")))).collect();
            let bricks: Vec<&str> = bricks.iter().map(String::as_str).collect();
            nodes.brickctl(1, &[&["volume", "create", name, "--force"], args, &bricks].concat())
        };
        let refusals: [(usize, &[&str], &str); 4] = [
            (3, &["--stripe=2"], "not a multiple"),
            (6, &["--stripe=2", "--replica=2"], "not a multiple"),
            (33, &["--stripe=33"], "at most 32"),
            (2, &["--block-size=1M"], "add --stripe"),
        ];
        for (count, args, words) in refusals {
            let line = create("bad", count, args)?.refused(1)?;
            ensure!(line.contains(words), "{args:?}: {line}");
        }
        for size in ["32K", "100K", "128M", "big"] {
            let ran = create("bad", 2, &["--stripe=2", "--block-size", size])?;
            ensure!(ran.code != Some(0) && ran.stderr.contains("from 64KiB to 64MiB"), "{size}: {}", ran.stderr);
        }
        ensure!(!dir.join("bad0").exists() && nodes.brickctl(1, &["volume", "info", "bad"])?.refused(1).is_ok());
        let types: [(&str, usize, &[&str], [&str; 3]); 4] = [
            ("a", 2, &["--stripe=2"], ["Type: Stripe\n", "1 x 2 x 1 = 2", "Block Size: 1.0 MiB"]),
            ("b", 4, &["--stripe=2", "--replica=2"], ["Type: Striped-Replicate\n", "1 x 2 x 2", "(group 0, set 1)"]),
            ("c", 4, &["--stripe=2", "--block-size=3M"], ["Type: Distributed-Stripe\n", "2 x 2 x 1", "3.0 MiB"]),
            (
                "d",
                8,
                &["--stripe=2", "--replica=2"],
                ["Distributed-Striped-Replicate", "2 x 2 x 2", "(group 1, set 3)"],
            ),
        ];
        for (name, count, args, lines) in types {
            create(name, count, args)?.ok()?;
            let info = nodes.brickctl(2, &["volume", "info", name])?.ok()?;
            ensure!(lines.iter().all(|line| info.contains(line)), "{info}");
        }
        let line = nodes.brickctl(1, &["volume", "add-brick", "a", "--force", &brick_on(1, &dir.join("more"))])?;
        ensure!(line.refused(1)?.contains("multiple of 2 bricks") && !dir.join("more").exists());
        nodes.brickctl(1, &["volume", "start", "c"])?.ok()?;
        let line = nodes.brickctl(1, &["volume", "remove-brick", "c", &brick_on(1, &dir.join("c0")), "start"])?;
        ensure!(line.refused(1)?.contains(&brick_on(2, &dir.join("c1"))), "the rest of the group is not named");
        Ok(())
    });
}

#[test]
fn locate_names_the_files_that_hold_the_blocks() {
    case(MOUNT, |case| {
        let volume = Striped::start(case, 3, 1)?;
        let (mount, data) = (volume.mount("m")?, pattern(1, 7 * BLOCK + 5));
        fs::create_dir(mount.path().join("dir")).at(mount.path())?;
        fs::write(mount.path().join("dir/large"), &data).at(mount.path())?;
        fs::write(mount.path().join("dir/small"), &data[..BLOCK]).at(mount.path())?;
        let pieces = volume.pieces("/dir/large")?;
        let blocks: Vec<&[u8]> = data.chunks(BLOCK).collect();
        for (piece, held) in pieces.iter().zip([&[0][..], &[1, 4, 7], &[2, 5], &[3, 6]]) {
            let expected = held.iter().map(|block| blocks[*block]).collect::<Vec<_>>().concat();
            ensure!(fs::read(file_of(piece)?)? == expected, "{piece}");
        }
        let mut sets: Vec<_> = pieces[1..].iter().map(|piece| piece["set"].as_u64()).collect();
        sets.sort_unstable();
        ensure!(sets == [Some(0), Some(1), Some(2)], "{pieces:?}");
        let small = volume.pieces("dir/small")?;
        ensure!(small.len() == 1 && fs::read(file_of(&small[0])?)? == data[..BLOCK], "{small:?}");
        ensure!(volume.command("locate", &["/dir/large"])?.ok()?.contains("striped over 3 sets"));
        ensure!(file_of(&volume.pieces("/dir")?[0])?.is_dir() && file_of(&volume.pieces("/")?[0])?.is_dir());
        for (path, words) in [("/dir/none", "has no"), ("/dir/small/x", "has no"), ("/dir/../dir", "not a valid")] {
            let line = volume.command("locate", &[path])?.refused(1)?;
            ensure!(line.contains(words), "{path}: {line}");
        }
        mount.unmount()
    });
}

#[test]
fn an_older_mount_is_refused_for_a_striped_volume_only() {
    case(MOUNT, |case| {
        let volume = Striped::start(case, 2, 1)?;
        volume.nodes.make_volume_over(1, "plain", 1, &[volume.dir.join("plain-brick")])?;
        let open = |name: &str| {
            let mut greeting = hello(name, [7; 16]);
            greeting.hello.iter_mut().for_each(|hello| hello.features = 0);
            block_on(Session::open(&volume.nodes.socket(1), &greeting)).map(drop)
        };
        let refusal = open(VOLUME).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(refusal.contains("is striped") && refusal.contains("upgrade"), "{refusal:?}");
        let format = fs::read_to_string(volume.sets[0][0].join(".brickfs/format"))?;
        ensure!(format.contains("\"stripes\""), "an older brickd would delete the parts: {format}");
        open("plain")
    });
}
