//! deploy/lxc/reference-walk.sh: two servers and a client, each in a container.

use crate::hosts::{LXC, must_contain};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::process::find_processes;
use brickfs_tests::run::{program, project_dir, run};
use std::path::Path;
use std::process::Command;

#[test]
fn the_walk_survives_a_killed_server_and_cleans_up() {
    case(LXC, |case| {
        let (dir, brickd) = (case.in_memory()?.join("walk"), program("brickd")?);
        std::fs::create_dir(&dir)?;
        let mut walk = Command::new(project_dir().join("deploy/lxc/reference-walk.sh"));
        let output = run(walk.arg(brickd.parent().context("no directory")?).env("TMPDIR", &dir))?.ok()?;
        for address in ["172.16.1.30", "172.16.1.40", "172.16.1.50"] {
            must_contain(&output, address)?;
        }
        let (before, after) = output.split_once("== Kill server2").context("no server was killed")?;
        ensure!(before.matches("\nwritten by the client").count() == 2, "not shown on both bricks: {before}");
        must_contain(after, "STOPPED")?;
        must_contain(after, "\nwritten by the client")?;
        ensure!(std::fs::read_dir(&dir)?.next().is_none(), "the walk left files in {}", dir.display());
        ensure!(
            find_processes("brickfs", Path::new("172.16.1.30,172.16.1.40:/shared")).is_empty(),
            "the client still runs"
        );
        Ok(())
    });
}
