//! A cluster whose first node has a disk with directories to adopt.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::Case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::{Nodes, brick_on};
use brickfs_tests::run::{Ran, project_dir, run, shell};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

pub const VOLUME: &str = "data";
pub const PATIENCE: Duration = Duration::from_secs(120);
pub const NEEDS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Loop,
    Need::Program("mkfs.xfs"),
    Need::Program("mkfs.ext4"),
    Need::Program("strace"),
    Need::Program("setfacl"),
    Need::Program("setfattr"),
    Need::Path(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools/debian.tar")),
];

/// The first node sees `lib` in the test's directory as `/var/lib`, where glusterd and the NFS server keep their state.
pub struct Bench {
    pub nodes: Nodes,
    pub disk: LoopFs,
    pub dir: PathBuf,
}

/// The path of a script in this directory.
pub fn script(name: &str) -> PathBuf {
    project_dir().join("tests/tests/elastic/adoption").join(name)
}

/// The output of `census.sh`.
pub fn census(tree: &Path) -> anyhow::Result<String> {
    run(Command::new(script("census.sh")).arg(tree))?.ok()
}

/// Fails with the first lines that only one of the texts has.
pub fn must_equal(expected: &str, found: &str) -> anyhow::Result<()> {
    let [expected, found] = [expected, found].map(|text| text.lines().collect::<BTreeSet<&str>>());
    let [missing, added] =
        [(&expected, &found), (&found, &expected)].map(|(a, b)| Vec::from_iter(a.difference(b).take(10)));
    ensure!(expected.len() > 5 && expected == found, "missing: {missing:#?}\nadded: {added:#?}");
    Ok(())
}

impl Bench {
    pub fn new(case: &Case, kind: Kind, count: usize) -> anyhow::Result<Bench> {
        let dir = case.in_memory()?;
        let (disk, lib) = (LoopFs::make(&dir, "disk", kind, 1024)?, dir.join("lib"));
        fs::create_dir(&lib).at(&lib)?;
        let mut nodes = Nodes::cluster(&dir, count)?;
        nodes.stop(1)?;
        let before = ["unshare", "--mount", "sh", "-c", r#"mount --bind "$0" /var/lib && exec "$@""#];
        nodes.place_mut(1).words_before = before.iter().map(|word| (*word).to_owned()).collect();
        nodes.place_mut(1).words_before.push(lib.display().to_string());
        nodes.start(1)?;
        nodes.wait_healthy()?;
        Ok(Bench { nodes, disk, dir })
    }

    /// A new directory on the disk, with the objects of `fill.sh`.
    pub fn filled(&self, name: &str) -> anyhow::Result<PathBuf> {
        let tree = self.disk.path().join(name);
        shell(r#"mkdir "$2" && "$1" "$2""#, &[&script("fill.sh"), &tree])?.ok()?;
        Ok(tree)
    }

    /// `volume COMMAND data ARGS...` on the last node.
    pub fn volume(&self, words: &[&str]) -> anyhow::Result<Ran> {
        self.nodes.brickctl(self.nodes.count(), &[&["volume", words[0], VOLUME], &words[1..]].concat())
    }

    pub fn adopt(&self, tree: &Path, args: &[&str]) -> anyhow::Result<Ran> {
        self.volume(&[&["adopt", &brick_on(1, tree)], args].concat())
    }

    /// The report of an adoption, whatever its exit code.
    pub fn adopt_json(&self, tree: &Path, args: &[&str]) -> anyhow::Result<Value> {
        let ran = self.adopt(tree, &[args, &["-o", "json"]].concat())?;
        serde_json::from_str(&ran.stdout).with_context(|| format!("{ran:?}"))
    }

    pub fn mount(&self) -> anyhow::Result<Mount> {
        let source = format!("localhost:/{VOLUME}");
        Mount::start(&self.nodes.socket(self.nodes.count()), &source, &self.dir.join("mnt"), &["-o", "loose"])
    }

    /// Compares a new mount with a census. Its directories and files are first looked up without a listing, which would
    /// hide names that are on an unexpected set.
    pub fn must_serve(&self, expected: &str) -> anyhow::Result<()> {
        let mount = self.mount()?;
        let names = expected.lines().filter_map(|line| line.split_once(" directory ").or(line.split_once(" f ")));
        for (name, _) in names {
            fs::symlink_metadata(mount.path().join(name)).at(Path::new(name))?;
        }
        must_equal(expected, &census(mount.path())?)?;
        mount.unmount()
    }

    /// Starts the volume, adds a replica, and then rebalances to a second set. It compares after each.
    pub fn must_serve_and_grow(&self, expected: &str) -> anyhow::Result<()> {
        let brick = |node: usize, name: &str| brick_on(node, &self.dir.join(name));
        self.volume(&["start"])?.ok()?;
        self.must_serve(expected).context("after the adoption")?;

        self.volume(&["add-brick", "--replica", "2", &brick(2, "replica")])?.ok()?;
        eventually_ok("the replica is in sync", PATIENCE, || self.volume(&["status", "--check"])?.ok())?;
        self.volume(&["heal", "check"])?.ok()?;
        self.must_serve(expected).context("after replication")?;

        self.volume(&["set", "rebalance-throttle", "aggressive"])?.ok()?;
        self.volume(&["add-brick", &brick(1, "added-1"), &brick(2, "added-2")])?.ok()?;
        eventually_ok("the rebalance starts", PATIENCE, || self.volume(&["rebalance", "start"])?.ok())?;
        self.volume(&["rebalance", "status", "--watch"])?.ok()?;
        let moved =
            shell(r#"find "$1" -name .brickfs -prune -o -type f -print"#, &[&self.dir.join("added-2")])?.ok()?;
        ensure!(!moved.is_empty(), "the rebalance has moved nothing");
        self.volume(&["heal", "check"])?.ok()?;
        self.must_serve(expected).context("after the rebalance")
    }
}
