//! What `volume adopt` refuses.

use super::bench::{Bench, NEEDS, census, must_equal};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::run::{program, shell};
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

/// `--check` and the adoption must both list exactly these problems, and leave even the ctimes as they are.
pub fn must_refuse(bench: &Bench, tree: &Path, args: &[&str], problems: &[&str]) -> anyhow::Result<()> {
    let ctimes = || shell(r#"find "$1" -printf '%p %C@\n' | sort | cksum"#, &[&tree])?.ok();
    let before = ctimes()?;
    for (mode, code) in [(&["--check"][..], 3), (&[], 1)] {
        let ran = bench.adopt(tree, &[args, mode].concat())?;
        let listed: Vec<&str> = ran.stdout.lines().filter(|line| line.starts_with("- ")).collect();
        let is_expected =
            listed.len() == problems.len() && listed.iter().zip(problems).all(|(line, it)| line.contains(it));
        ensure!(is_expected && ran.code == Some(code), "{}: expected {problems:?}: {ran:#?}", tree.display());
    }
    ensure!(ctimes()? == before, "a refusal has changed {}", tree.display());
    bench.volume(&["info"])?.refused(1).map(drop)
}

#[test]
fn a_refusal_lists_every_obstacle_and_changes_nothing() {
    case(NEEDS, |case| {
        let mut bench = Bench::new(case, Kind::Xfs, 1)?;
        let tree = bench.filled("tree")?;
        let spoil = r#"set -e; cd "$1"; mkdir .brickfs mounted project odd/brick; mkdir -p odd/brick/.brickfs/handles
            mount -t tmpfs tmpfs mounted; touch fixed; chattr +i fixed; chattr +P -p 7 project; ln odd/sparse ../outside
            truncate -s 17T "$(printf 'huge\nfile')"; setfattr -n trusted.brickfs.stripe -v 1 odd/data
            mkdir "$2/lib/nfs"; printf '%s\t*(rw)\n' "$1/odd" >"$2/lib/nfs/etab""#;
        shell(spoil, &[&tree, &bench.dir])?.ok()?;
        // The node has a mount namespace of its own.
        bench.nodes.stop(1)?;
        bench.nodes.start(1)?;
        let open = File::open(tree.join("odd/data"))?;
        let hard = [
            "mount points",
            "are bricks",
            "reserves",
            "immutable",
            "project quotas",
            "links outside",
            "exceed the limits",
        ];
        must_refuse(&bench, &tree, &[], &[&hard[..], &["files open", "exports it", "on a BrickFS brick"]].concat())?;
        must_refuse(&bench, &tree, &["--force"], &hard)?;
        let said = bench.adopt(&tree, &["--check"])?.stdout;
        ensure!(said.contains("    ./odd/sparse\n") && said.contains("./huge?file: larger than 16 TiB"), "{said}");
        let said = bench.adopt(&tree, &["--check", "--force"])?.stdout;
        ensure!(said.contains("--force has accepted this. The NFS server exports it (1 in all): /"), "{said}");
        drop(open);
        let in_cwd = r#"cd "$1/odd/empty" && "$2" --socket "$3" volume adopt data "node-1:$PWD" --check"#;
        let said = shell(in_cwd, &[&tree, &program("brickctl")?, &bench.nodes.socket(1)])?.stdout;
        ensure!(said.contains("work in it"), "{said}");
        let former = bench.disk.path().join("former-glusterfs");
        shell(r#"mkdir "$1" && echo part >"$1/file" && setfattr -n trusted.ec.size -v 1 "$1/file""#, &[&former])?
            .ok()?;
        must_refuse(&bench, &former, &["--force"], &["dispersed"])?;
        ensure!(bench.adopt(&tree.join("nothing"), &[])?.refused(1)?.contains("does not exist"));
        Ok(())
    });
}

#[test]
fn a_full_disk_is_refused_and_a_forced_adoption_leaves_the_tree_as_it_was() {
    case(NEEDS, |case| {
        let bench = Bench::new(case, Kind::Xfs, 1)?;
        let tree = bench.filled("tree")?;
        let (before, filler) = (census(&tree)?, bench.disk.fill()?);
        must_refuse(&bench, &tree, &[], &["too full"])?;
        shell(r#"truncate -s -2M "$1" && sync -f "$1""#, &[&filler])?.ok()?;
        let failed = bench.adopt(&tree, &["--force"])?;
        ensure!(failed.stderr.contains("No space left"), "{failed:?}");
        must_equal(&before, &census(&tree)?)?;

        std::fs::remove_file(filler)?;
        bench.disk.sync()?;
        bench.adopt(&tree, &[])?.ok().context("with room")?;
        bench.volume(&["start"])?.ok()?;
        bench.must_serve(&before)?;

        // The brick of a deleted volume can be one of many, and has its snapshots.
        bench.volume(&["stop"])?.ok()?;
        bench.volume(&["delete"])?.ok()?;
        must_refuse(&bench, &tree, &["--force"], &["brick of another volume"])?;
        shell(r#"rm -r "$1/.brickfs""#, &[&tree])?.ok()?;
        must_refuse(&bench, &tree, &[], &["on a BrickFS brick"])?;
        bench.adopt(&tree, &["--force"])?.ok()?;
        bench.volume(&["start"])?.ok()?;
        let without_root =
            |text: &str| text.lines().filter(|line| !line.starts_with(". ")).collect::<Vec<_>>().join("\n");
        must_equal(&without_root(&before), &without_root(&census(bench.mount()?.path())?))
    });
}

#[test]
fn a_container_that_has_the_directory_is_an_obstacle() {
    case(NEEDS, |case| {
        let bench = Bench::new(case, Kind::Xfs, 1)?;
        let (tree, inside) = (bench.filled("tree")?, bench.dir.join("inside"));
        std::fs::create_dir(&inside)?;
        for (commands, problems) in [
            (r#"exec 3<>"$2/data""#, &["files open", "also mounted"][..]),
            (r#"exec 3<>"$2/data"; umount -l "$2""#, &["files open"]),
            ("true", &["also mounted"]),
        ] {
            // It ends when its input closes.
            let script = format!(r#"mount --bind "$1/odd" "$2"; {commands}; echo ready; exec cat"#);
            let mut command = Command::new("unshare");
            command.args(["--mount", "sh", "-ec", &script, "sh"]).args([&tree, &inside]);
            let mut container = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            BufReader::new(container.stdout.take().context("no output")?).read_line(&mut String::new())?;
            let refused = must_refuse(&bench, &tree, &[], problems);
            container.wait()?;
            refused.context(commands)?;
        }
        let _neighbour = File::create(bench.disk.path().join("neighbour"))?;
        bench.adopt(&tree, &[])?.ok().map(drop)
    });
}
