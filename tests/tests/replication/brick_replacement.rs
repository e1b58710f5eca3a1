//! Bricks of replicated volumes that are replaced, lose their disk, or get an older copy of themselves (R3, R4, R7; PROTOCOL
//! 18): never fewer copies than before, and nothing but a member in sync is ever copied from.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{Need, is_soak};
use brickfs_tests::nodes::{Nodes, brick_on, name_of};
use brickfs_tests::run::{run, shell};
use brickfs_tests::tree::{Detail, Tree, change_tree, make_tree};
use brickfs_tests::workers::{Workers, all_is_there, stage_files};
use rand::RngExt as _;
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const NEEDS: &[Need] = &[Need::Root, Need::Fuse];
const VOLUME: &str = "safe";
const SEEN_WITHIN: Duration = Duration::from_secs(40);
/// A round of writes beside a heal takes no longer.
const LONGEST_ROUND: Duration = Duration::from_secs(5);

/// A node that is to get a copy dies before each program has made so many more files.
const DIES_WITHIN_FILES: u64 = 60;

/// Three nodes and a started volume with one set of two: brick 1 on node 1, which leads, and brick 2 on node 2.
struct Site {
    nodes: Nodes,
    dir: PathBuf,
}

impl Site {
    fn start(case: &Case) -> anyhow::Result<Site> {
        let dir = case.in_memory()?;
        let site = Site { nodes: Nodes::cluster(&dir, 3)?, dir };
        let (one, two) = (site.named(1, 1), site.named(2, 2));
        let args = ["volume", "create", VOLUME, "--force", "--replica", "2", &one, &two];
        site.nodes.brickctl(1, &args)?.ok()?;
        site.nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        Ok(site)
    }

    fn brick(&self, number: usize) -> PathBuf {
        self.dir.join(format!("brick-{number}"))
    }

    /// `NODE:/PATH` of a brick with this number on a node.
    fn named(&self, node: usize, number: usize) -> String {
        brick_on(node, &self.brick(number))
    }

    fn mount(&self, node: usize, name: &str) -> anyhow::Result<Mount> {
        let source = format!("{}:/{VOLUME}", name_of(node));
        Mount::start(&self.nodes.socket(node), &source, &self.dir.join(name), &["-o", "strict"])
    }

    fn status(&self, node: usize) -> anyhow::Result<Value> {
        self.nodes.json(node, &["volume", "status", VOLUME])
    }

    fn wait_whole(&self, node: usize) -> anyhow::Result<()> {
        eventually_ok("every member is in sync", SEEN_WITHIN, || {
            let status = self.status(node)?;
            ensure!(status["healthy"] == true, "{status:#}");
            Ok(())
        })
    }

    /// Two bricks hold the same. Nothing changes meanwhile.
    fn are_equal(&self, one: usize, other: usize) -> anyhow::Result<()> {
        let tree = |number| Tree::of_brick(&self.brick(number));
        tree(one)?.must_equal(&tree(other)?).with_context(|| format!("bricks {one} and {other}"))
    }
}

/// As an operator copies a brick.
fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    run(Command::new("cp").arg("-a").arg(from).arg(to))?.ok().map(drop)
}

#[test] // R3, R4, PROTOCOL 18
fn a_brick_is_replaced_under_load_and_a_node_dies_meanwhile() {
    case(NEEDS, |case| {
        let mut site = Site::start(case)?;
        let (old, new) = (site.named(1, 1), site.named(3, 3));
        let replace =
            |nodes: &Nodes, more: &[&str]| nodes.brickctl(2, &[&["volume", "replace-brick", VOLUME], more].concat());
        // Refused with one line, and nothing is made.
        for (args, why) in [
            ([site.named(1, 9), new.clone()], "is not part of volume"),
            ([site.named(1, 9), site.named(2, 2)], "is not part of volume"),
            ([old.clone(), site.named(2, 3)], "has no brick of this set"),
            ([old.clone(), old.clone()], "reset-brick"),
            ([old.clone(), brick_on(3, &site.dir)], "not empty"),
        ] {
            let refused = replace(&site.nodes, &[&args[0], &args[1], "--force"])?.refused(1)?;
            ensure!(refused.contains(why) && refused.trim().lines().count() == 1, "{why}: {refused}");
        }
        ensure!(!site.brick(3).exists() && !site.brick(9).exists(), "something was made");

        let mount = site.mount(2, "m")?;
        make_tree(mount.path())?;
        let workers = Workers::start(mount.path(), 3);
        let done = (|| {
            workers.go_on(stage_files())?;
            replace(&site.nodes, &[&old, &new, "--force", "--no-wait"])?.ok()?;
            let status = site.status(1)?;
            let in_sync = status["sets"][0]["in_sync"].as_array().map(Vec::len);
            ensure!(in_sync == Some(2), "a copy is missing: {status:#}");
            // Before it has joined, at that moment, or after it.
            workers.go_on(case.rng(0).random_range(0..DIES_WITHIN_FILES))?;
            site.nodes.kill(3)?;
            workers.go_on(stage_files())?;
            site.nodes.start(3)?;
            // The same order again waits until it is done, unless it is done already.
            let again = replace(&site.nodes, &[&old, &new, "--force"])?;
            let is_waited_for = again.code == Some(0) && again.stdout.contains("has replaced");
            ensure!(is_waited_for || again.refused(1)?.contains("is a brick of the volume already"));
            workers.go_on(stage_files())
        })();
        let counts = workers.end(done)?;
        site.wait_whole(1)?;
        let info = site.nodes.json(1, &["volume", "info", VOLUME])?;
        ensure!(info["bricks"][0]["node"] == name_of(3) && info["bricks"][1]["node"] == name_of(2), "{info:#}");
        all_is_there(mount.path(), &counts)?;
        site.are_equal(2, 3)?;
        // The new copy is worth what the old one was.
        site.nodes.kill(2)?;
        let other = site.mount(3, "other")?;
        all_is_there(other.path(), &counts)?;
        fs::write(other.path().join("goes-on"), "yes").at(other.path())?;
        other.unmount()?;
        mount.unmount()
    });
}

#[test]
fn a_mount_keeps_its_lock_when_a_new_brick_leads_before_the_mount_has_reached_its_node() {
    case(NEEDS, |case| {
        let site = Site::start(case)?;
        let (holder, other) = (site.mount(2, "holder")?, site.mount(2, "other")?);
        fs::write(other.path().join("file"), "data\n").at(other.path())?;
        // The holder changes nothing, so no log names it. A child has the file open, because this process could start no
        // program while it had a file on a stopped mount.
        let script = r#"exec 3<"$0" && flock -s 3 && echo locked && read go && cat <&3 && read end"#;
        let mut child = Command::new("sh");
        child.args(["-c", script]).arg(holder.path().join("file")).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = child.spawn()?;
        let mut lines = BufReader::new(child.stdout.take().context("no output")?).lines();
        ensure!(lines.next().transpose()?.as_deref() == Some("locked"), "the file was not locked");
        holder.process()?.signal(Signal::STOP)?;
        let (old, new) = (site.named(1, 1), site.named(3, 3));
        let replaced = site.nodes.brickctl(2, &["volume", "replace-brick", VOLUME, &old, &new, "--force"]);
        let written = fs::write(other.path().join("new-primary"), "serves");
        holder.process()?.signal(Signal::CONT)?;
        replaced?.ok()?;
        written.at(other.path())?;
        ensure!(site.status(2)?["sets"][0]["primary"] == new.as_str(), "the new brick does not lead");
        child.stdin.as_mut().context("no input")?.write_all(b"go\n")?;
        let read = lines.next().transpose()?;
        let rival = shell(r#"flock -n -x -E 9 "$1" true"#, &[&other.path().join("file")])?;
        child.wait()?;
        ensure!(read.as_deref() == Some("data") && rival.code == Some(9), "the lock is gone: {read:?}, {rival:?}");
        other.unmount()?;
        holder.unmount()
    });
}

/// Bytes that are written into an image at once.
const BLOCK_BYTES: u64 = 4096;

/// Writes to a large file while its brick is replaced; returns the number of writes and the longest round of 16.
fn write_during_replacement(case: &Case) -> anyhow::Result<(u64, Duration)> {
    let site = Site::start(case)?;
    let mount = site.mount(2, "m")?;
    let image_mib: u64 = if is_soak() { 256 } else { 128 };
    let blocks = (image_mib << 20) / BLOCK_BYTES;
    let path = mount.path().join("image");
    let image = File::options().read(true).write(true).create_new(true).open(&path).at(&path)?;
    let piece = vec![1; 1 << 20];
    (0..image_mib).try_for_each(|mib| image.write_all_at(&piece, mib << 20)).at(&path)?;
    image.sync_all().at(&path)?;
    let (old, new) = (site.named(1, 1), site.named(3, 3));
    site.nodes.brickctl(2, &["volume", "replace-brick", VOLUME, &old, &new, "--force", "--no-wait"])?.ok()?;
    let (mut rng, mut longest, mut rounds) = (case.rng(0), Duration::ZERO, 0u64);
    let mut written = BTreeMap::new();
    while site.nodes.json(1, &["volume", "info", VOLUME])?["bricks"][0]["node"] != name_of(3) {
        let began = Instant::now();
        for _ in 0..16 {
            let block = rng.random_range(0..blocks);
            rounds += 1;
            image.write_all_at(&rounds.to_le_bytes(), block * BLOCK_BYTES).at(&path)?;
            written.insert(block, rounds);
        }
        // What concerns the whole file waits for a piece of it, too.
        image.set_permissions(Permissions::from_mode(0o600 | (rounds as u32 / 16 % 8))).at(&path)?;
        image.sync_data().at(&path)?;
        fs::write(mount.path().join("other"), rounds.to_string()).at(mount.path())?;
        longest = longest.max(began.elapsed());
    }
    say(&format!("{image_mib} MiB copied beside {rounds} writes; the longest of 16 took {longest:.1?}"));
    // Writes that were blocked until the end of the copy would make one round of 16.
    ensure!(rounds > 16, "only {rounds} writes were done during the copy");
    site.wait_whole(1)?;
    site.are_equal(2, 3)?;
    for (block, round) in written {
        let mut bytes = [0; 8];
        image.read_exact_at(&mut bytes, block * BLOCK_BYTES).at(&path)?;
        ensure!(u64::from_le_bytes(bytes) == round, "block {block} has lost a write");
    }
    drop(image);
    mount.unmount()?;
    Ok((rounds, longest))
}

#[test] // PROTOCOL 17
fn programs_go_on_in_a_large_file_while_it_is_copied_to_a_new_brick() {
    case(NEEDS, |case| write_during_replacement(case).map(drop));
}

#[test]
#[ignore = "measures speed: make bench"]
fn speed_of_writes_to_a_file_that_is_copied_to_a_new_brick() {
    case(NEEDS, |case| {
        let (writes, longest) = write_during_replacement(case)?;
        ensure!(writes > 100 && longest < LONGEST_ROUND, "{writes} writes, the longest round took {longest:?}");
        Ok(())
    });
}

#[test] // R7
fn a_disk_that_is_not_mounted_is_waited_for_and_a_new_one_is_filled_by_an_operators_word() {
    case(NEEDS, |case| {
        let mut site = Site::start(case)?;
        let mount = site.mount(1, "m")?;
        make_tree(mount.path())?;
        // The disk of node 2 is not mounted when it starts: there is an empty directory.
        site.nodes.kill(2)?;
        let (brick, away) = (site.brick(2), site.dir.join("disk-2"));
        fs::rename(&brick, &away).at(&brick)?;
        fs::create_dir(&brick).at(&brick)?;
        site.nodes.start(2)?;
        change_tree(mount.path())?;
        eventually_ok("the set goes on without the brick, and says why", SEEN_WITHIN, || {
            let text = site.nodes.brickctl(1, &["volume", "status", VOLUME])?.ok()?;
            ensure!(text.contains("is its disk mounted?") && text.contains("is out since"), "{text}");
            Ok(())
        })?;
        let epoch =
            |site: &Site| -> anyhow::Result<u64> { site.status(1)?["sets"][0]["epoch"].as_u64().context("no epoch") };
        let before = epoch(&site)?;
        fs::write(mount.path().join("meanwhile"), "more").at(mount.path())?;
        ensure!(fs::read_dir(&brick).at(&brick)?.next().is_none(), "something was made in it");
        // It is mounted: nobody has to say anything.
        fs::remove_dir(&brick).at(&brick)?;
        fs::rename(&away, &brick).at(&brick)?;
        site.wait_whole(1)?;
        ensure!(epoch(&site)? <= before + 3, "the set had no rest: {before}, now {}", epoch(&site)?);
        site.are_equal(1, 2)?;

        // The disk is another one, and empty.
        site.nodes.kill(2)?;
        fs::remove_dir_all(&brick).at(&brick)?;
        fs::create_dir(&brick).at(&brick)?;
        site.nodes.start(2)?;
        let reset =
            |site: &Site, brick: &str| site.nodes.brickctl(3, &["volume", "reset-brick", VOLUME, brick, "--force"]);
        eventually_ok("the set goes on without the brick", SEEN_WITHIN, || {
            let status = site.status(1)?;
            ensure!(status["sets"][0]["in_sync"].as_array().map(Vec::len) == Some(1), "{status:#}");
            Ok(())
        })?;
        let refused = reset(&site, &site.named(1, 1))?.refused(1)?;
        ensure!(refused.contains("cannot be dropped") && refused.contains(&site.named(1, 1)), "{refused}");
        ensure!(fs::read_dir(&brick).at(&brick)?.next().is_none(), "something was made in it");
        reset(&site, &site.named(2, 2))?.ok()?;
        site.wait_whole(1)?;
        site.are_equal(1, 2)?;

        // A brick that is served starts again empty, too; what it had is set aside.
        reset(&site, &site.named(1, 1))?.ok()?;
        site.wait_whole(2)?;
        site.are_equal(1, 2)?;
        ensure!(site.brick(1).join(".brickfs/former/meanwhile").exists(), "what it had is gone");
        let read = fs::read_to_string(mount.path().join("meanwhile")).at(mount.path())?;
        ensure!(read == "more", "{read}");
        mount.unmount()
    });
}

#[test] // R7
fn bricks_that_are_swapped_are_not_served_until_they_are_swapped_back() {
    case(NEEDS, |case| {
        let site = Site::start(case)?;
        let mount = site.mount(3, "m")?;
        make_tree(mount.path())?;
        let expected = Tree::of(mount.path(), Detail::Contents)?;
        let swap =
            || shell(r#"mv "$1" "$1.x" && mv "$2" "$1" && mv "$1.x" "$2""#, &[&site.brick(1), &site.brick(2)])?.ok();
        site.nodes.brickctl(3, &["volume", "stop", VOLUME])?.ok()?;
        swap()?;
        let started = site.nodes.brickctl(3, &["volume", "start", VOLUME])?;
        ensure!(started.code == Some(1) && started.stderr.contains("none of its bricks is served"), "{started:?}");
        swap()?;
        site.wait_whole(3)?;
        expected.must_equal(&Tree::of(mount.path(), Detail::Contents)?)?;
        site.are_equal(1, 2)?;
        mount.unmount()
    });
}

#[test] // R7
fn an_older_copy_of_a_brick_is_nobodys_source() {
    case(NEEDS, |case| {
        let site = Site::start(case)?;
        let stop = || site.nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok();
        let start = || site.nodes.brickctl(1, &["volume", "start", VOLUME])?.ok();
        let fill = |name: &str| -> anyhow::Result<()> {
            let mount = site.mount(3, name)?;
            let dir = mount.path().join(name);
            fs::create_dir(&dir).at(&dir)?;
            make_tree(&dir)?;
            mount.unmount()
        };
        fill("first")?;
        stop()?;
        // The brick that leads: by the map it is in sync when the volume starts again, and nothing else speaks against it.
        let (brick, older) = (site.brick(1), site.dir.join("older"));
        copy(&brick, &older)?;
        start()?;
        fill("second")?;
        stop()?;
        fs::remove_dir_all(&brick).at(&brick)?;
        copy(&older, &brick)?;
        start()?;
        let mount = site.mount(3, "m")?;
        for name in ["first", "second"] {
            let dir = mount.path().join(name);
            let count = Tree::of(&dir, Detail::Contents).with_context(|| format!("{name} is lost"))?.0.len();
            say(&format!("{name}: {count} names"));
            ensure!(count == 12 * 21, "{name} has {count} names");
        }
        site.wait_whole(1)?;
        ensure!(site.nodes.log(1).contains("restored from an older copy"), "it was not noticed");
        site.are_equal(1, 2)?;
        ensure!(!site.brick(1).join(".brickfs/older").exists(), "it counts as an older copy still");
        mount.unmount()
    });
}

#[test] // R7
fn a_brick_that_is_wiped_while_it_leads_is_nobodys_source() {
    case(NEEDS, |case| {
        let mut site = Site::start(case)?;
        let mount = site.mount(3, "m")?;
        make_tree(mount.path())?;
        let expected = Tree::of(mount.path(), Detail::Contents)?;
        let full = |site: &Site| site.nodes.brickctl(3, &["volume", "heal", VOLUME, "full"]);
        // Nearly all its names first.
        shell(r#"cd "$1" && ls | tail -n +2 | xargs rm -rf"#, &[&site.brick(1)])?.ok()?;
        full(&site)?.ok()?;
        site.are_equal(1, 2)?;
        // The repair has moved the primary role, and a planned restart moves it back.
        site.nodes.stop(2).and_then(|()| site.nodes.start(2))?;
        site.wait_whole(1)?;
        // It is written to meanwhile, so a directory may not be empty when its turn comes.
        eventually_ok("it is wiped", SEEN_WITHIN, || shell(r#"rm -rf "$1/.brickfs" "$1"/*"#, &[&site.brick(1)])?.ok())?;
        full(&site)?;
        eventually_ok("the other brick leads alone", SEEN_WITHIN, || {
            let set = site.status(3)?["sets"][0].take();
            ensure!(set["in_sync"] == serde_json::json!([site.named(2, 2)]), "{set:#}");
            Ok(())
        })?;
        expected.must_equal(&Tree::of(mount.path(), Detail::Contents)?)?;
        site.nodes.brickctl(3, &["volume", "reset-brick", VOLUME, &site.named(2, 2), "--force"])?.refused(1)?;
        site.nodes.brickctl(3, &["volume", "reset-brick", VOLUME, &site.named(1, 1), "--force"])?.ok()?;
        site.wait_whole(3)?;
        site.are_equal(1, 2)?;
        mount.unmount()
    });
}

#[test] // R7
fn a_brick_that_has_lost_all_its_names_gets_them_back_by_itself() {
    case(NEEDS, |case| {
        let mut site = Site::start(case)?;
        let mount = site.mount(3, "m")?;
        make_tree(mount.path())?;
        fs::write(mount.path().join(".stays"), "no star matches it").at(mount.path())?;
        let expected = Tree::of(mount.path(), Detail::Contents)?;
        let empty = |site: &Site, number| shell(r#"rm -rf "$1"/*"#, &[&site.brick(number)])?.ok();
        let is_filled = |site: &Site| {
            eventually_ok("it is filled", SEEN_WITHIN, || site.are_equal(1, 2))?;
            site.wait_whole(3)?;
            site.nodes.brickctl(3, &["volume", "heal", VOLUME, "check"])?.ok()?;
            expected.must_equal(&Tree::of(mount.path(), Detail::Contents)?)
        };
        empty(&site, 1)?;
        is_filled(&site).context("while it leads")?;
        site.nodes.kill(2)?;
        empty(&site, 2)?;
        site.nodes.start(2)?;
        is_filled(&site).context("while its node is away")?;

        // Nobody has the names: the set waits for an operator, and goes on with what is left.
        site.nodes.brickctl(3, &["volume", "stop", VOLUME])?.ok()?;
        [1, 2].into_iter().try_for_each(|number| empty(&site, number).map(drop))?;
        site.nodes.brickctl(3, &["volume", "start", VOLUME])?.ok()?;
        let reset = ["volume", "reset-set", VOLUME, "0", "--from", &site.named(1, 1), "--accept-loss"];
        eventually_ok("the set is reset", SEEN_WITHIN, || site.nodes.brickctl(3, &reset)?.ok())?;
        site.wait_whole(3)?;
        eventually_ok("the files without names go to lost+found", SEEN_WITHIN, || {
            let left = shell(r#"LC_ALL=C ls -A "$1""#, &[&mount.path()])?.ok()?;
            ensure!(left.lines().eq([".stays", "lost+found"]), "{left}");
            Ok(())
        })?;
        for order in ["stop", "start"] {
            site.nodes.brickctl(3, &["volume", order, VOLUME])?.ok()?;
        }
        site.wait_whole(3).context("it is not taken for emptied again")?;
        fs::write(mount.path().join("goes-on"), "yes").at(mount.path())?;
        mount.unmount()
    });
}

#[test] // PROTOCOL 16
fn a_brick_that_takes_a_place_knows_the_clients_that_have_greeted_its_node_before() {
    case(NEEDS, |case| {
        let site = Site::start(case)?;
        let mount = site.mount(3, "m")?;
        let file = File::create(mount.path().join("locked"))?;
        file.lock()?;
        let replace = ["volume", "replace-brick", VOLUME, &site.named(1, 1), &site.named(3, 3), "--force"];
        site.nodes.brickctl(2, &replace)?.ok()?;
        file.write_all_at(b"under the lock", 0).and_then(|()| file.sync_all())?;
        let noted = fs::read_dir(site.brick(3).join(".brickfs/clients"))?.count();
        ensure!(noted == 1, "a restart would wait for {noted} clients");
        drop(file);
        mount.unmount()
    });
}
