//! `brickctl volume heal`: what a hand has changed in a brick is found, named and healed; nothing is told that is only in flight;
//! a member that was away shows what is left until nothing is (PROTOCOL 17, 18, 39).

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{Need, is_soak};
use brickfs_tests::nodes::{Nodes, VOLUME, brick_on, name_of};
use brickfs_tests::run::shell;
use brickfs_tests::scrub::Scrub;
use brickfs_tests::tree::{Detail, Tree, make_tree};
use brickfs_tests::workers::{Workers, all_is_there, stage_files};
use serde_json::Value;
use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const NEEDS: &[Need] = &[Need::Root, Need::Fuse];
const HEALED_WITHIN: Duration = Duration::from_secs(30);
/// What a member lacks after an absence is there again within this, while programs go on.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(60);

/// Three nodes and a volume of so many sets; members of a set lie on neighbours.
struct Site {
    nodes: Nodes,
    dir: PathBuf,
    bricks: Vec<(usize, PathBuf)>,
}

impl Site {
    fn start(case: &Case, sets: usize, replica: usize) -> anyhow::Result<Site> {
        let dir = case.in_memory()?;
        let nodes = Nodes::cluster(&dir, 3)?;
        let brick = |at: usize| {
            let (set, member) = (at / replica, at % replica);
            ((set + member) % 3 + 1, dir.join(format!("brick-{set}-{member}")))
        };
        let bricks: Vec<(usize, PathBuf)> = (0..sets * replica).map(brick).collect();
        let typed: Vec<String> = bricks.iter().map(|(node, path)| brick_on(*node, path)).collect();
        let count = replica.to_string();
        let mut args = vec!["volume", "create", VOLUME, "--force", "--replica", &count];
        args.extend(typed.iter().map(String::as_str));
        nodes.brickctl(1, &args)?.ok()?;
        nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        Ok(Site { nodes, dir, bricks })
    }

    fn mount(&self, node: usize) -> anyhow::Result<Mount> {
        let source = format!("{}:/{VOLUME}", name_of(node));
        Mount::start(&self.nodes.socket(node), &source, &self.dir.join(format!("m{node}")), &["-o", "strict"])
    }

    /// What `heal` says as JSON, which has to end with this code.
    fn heal(&self, node: usize, what: &str, code: i32) -> anyhow::Result<Value> {
        let ran = self.nodes.brickctl(node, &["volume", "heal", VOLUME, what, "-o", "json"])?;
        ensure!(ran.code == Some(code), "{what} ended with {:?}, not {code}: {}{}", ran.code, ran.stdout, ran.stderr);
        serde_json::from_str(&ran.stdout).with_context(|| ran.stdout.clone())
    }

    /// The brick that leads a set, and another one of it.
    fn primary_and_backup(&self, set: usize) -> anyhow::Result<(&Path, &Path)> {
        let status = self.nodes.json(1, &["volume", "status", VOLUME])?;
        let primary = status["sets"][set]["primary"].as_str().context("no primary")?.to_owned();
        let of_set =
            || self.bricks.iter().filter(|(_, path)| path.display().to_string().contains(&format!("brick-{set}-")));
        let leads = |(node, path): &&(usize, PathBuf)| brick_on(*node, path) == primary;
        let leading = of_set().find(leads).context("an unknown primary")?;
        let backup = of_set().find(|brick| !leads(brick)).context("no backup")?;
        Ok((&leading.1, &backup.1))
    }

    fn wait_healthy(&self, node: usize) -> anyhow::Result<Value> {
        eventually_ok("nothing is left to be healed", HEALED_WITHIN, || {
            let info = self.heal(node, "info", 0)?;
            ensure!(info["healthy"] == true, "{info:#}");
            Ok(info)
        })
    }
}

/// The differences of all sets: path, what, and how many members have what the first one has.
fn differences(report: &Value) -> Vec<(String, String)> {
    let sets = report["sets"].as_array().into_iter().flatten();
    let of = sets.flat_map(|set| set["differences"].as_array().into_iter().flatten());
    let text = |value: &Value| value.as_str().unwrap_or("none").to_owned();
    let mut found: Vec<(String, String)> = of.map(|one| (text(&one["path"]), text(&one["what"]))).collect();
    found.sort_unstable();
    found
}

/// Changes a brick behind brickd's back in every way; gives what is to be found.
fn edit(brick: &Path) -> anyhow::Result<Vec<(String, String)>> {
    let file = |name: &str| brick.join("dir-1").join(name);
    let (changed, cut, closed, marked, gone) =
        (file("file-5"), file("file-6"), file("file-7"), file("file-8"), file("file-9"));
    let open = |path: &Path| fs::File::options().write(true).open(path).at(path);
    open(&changed)?.write_all_at(b"EDITED", 100).at(&changed)?;
    open(&cut)?.set_len(5).at(&cut)?;
    fs::set_permissions(&closed, Permissions::from_mode(0o600)).at(&closed)?;
    rustix::fs::lsetxattr(&marked, "trusted.hand", b"1", rustix::fs::XattrFlags::empty())?;
    fs::remove_file(&gone).at(&gone)?;
    fs::write(file("extra"), "nobody asked for this").at(brick)?;
    // As an editor saves: another file under the name.
    let (saved, new) = (file("file-10"), file("new"));
    fs::write(&new, "saved").at(&new)?;
    fs::rename(&new, &saved).at(&saved)?;
    let expected = [
        ("extra", "name"),
        ("file-10", "name"),
        ("file-5", "data at 0"),
        ("file-6", "data at 0"),
        ("file-6", "size"),
        ("file-7", "mode"),
        ("file-8", "xattr trusted.hand"),
        ("file-9", "name"),
    ];
    let mut expected: Vec<_> =
        expected.iter().map(|(name, what)| (format!("/dir-1/{name}"), (*what).to_owned())).collect();
    expected.sort_unstable();
    Ok(expected)
}

#[test]
fn what_a_hand_has_changed_in_a_brick_is_found_named_and_healed() {
    case(NEEDS, |case| {
        let site = Site::start(case, 1, 2)?;
        let mount = site.mount(1)?;
        make_tree(mount.path())?;
        let before = Tree::of(mount.path(), Detail::Contents)?;
        let clean = site.heal(3, "check", 0)?;
        ensure!(clean["equal"] == true && clean["sets"][0]["objects_count"].as_u64() >= Some(250), "{clean:#}");
        let (primary, backup) = site.primary_and_backup(0)?;
        Scrub::new(site.nodes.socket(1), VOLUME).wait_covered()?;
        let expected = edit(backup)?;
        let report = site.heal(3, "check", 3)?;
        ensure!(differences(&report) == expected, "expected {expected:#?}, not {report:#}");
        let text = site.nodes.brickctl(1, &["volume", "heal", VOLUME, "check"])?;
        ensure!(text.stdout.contains("/dir-1/file-7: mode: 0644 on"), "{}", text.stdout);
        let healed = site.heal(2, "full", 0)?;
        ensure!(healed["sets"][0]["healed_count"].as_u64() == Some(expected.len() as u64), "{healed:#}");
        site.heal(1, "check", 0)?;
        Tree::of_brick(primary)?.must_equal(&Tree::of_brick(backup)?)?;
        before.must_equal(&Tree::of(mount.path(), Detail::Contents)?)?;
        let kept = fs::read_dir(backup.join(".brickfs/aside")).at(backup)?.count();
        ensure!(kept == 2, "what lay in the way is kept: {kept}");
        mount.unmount()
    });
}

#[test]
fn names_that_a_hand_has_taken_out_of_a_link_group_or_put_into_it_are_found_and_healed() {
    case(NEEDS, |case| {
        let site = Site::start(case, 1, 2)?;
        let mount = site.mount(1)?;
        shell(r#"cd "$1" && echo text > one && ln one two && echo text > other"#, &[&mount.path()])?.ok()?;
        let (primary, backup) = site.primary_and_backup(0)?;
        // A copy has the same bytes, times and record.
        shell(r#"cd "$1" && cp -a two new && mv new two && ln -f one other"#, &[&backup])?.ok()?;
        let found = differences(&site.heal(3, "check", 3)?);
        ensure!(["/two", "/other"].iter().all(|name| found.iter().any(|(path, _)| path == name)), "{found:?}");
        site.heal(2, "full", 0)?;
        Tree::of_brick(primary)?.must_equal(&Tree::of_brick(backup)?)?;
        shell(r#"cd "$1" && test one -ef two && ! test one -ef other"#, &[&backup])?.ok()?;
        mount.unmount()
    });
}

#[test]
fn nothing_that_is_in_flight_is_taken_for_a_difference() {
    case(NEEDS, |case| {
        let site = Site::start(case, 3, 2)?;
        let mount = site.mount(1)?;
        make_tree(mount.path())?;
        let workers = Workers::start_unpaced(mount.path(), 3);
        let rounds = if is_soak() { 200 } else { 2 };
        let run = (0..rounds).try_for_each(|round| {
            workers.go_on(stage_files())?;
            let begun = Instant::now();
            let report = site.heal(round % 3 + 1, "check", 0)?;
            ensure!(report["equal"] == true, "{report:#}");
            say(&format!("compared under load in {:.1?}", begun.elapsed()));
            Ok(())
        });
        let edited = run.and_then(|()| {
            // With work going on, what was changed by hand is healed.
            let (_, backup) = site.primary_and_backup(0)?;
            let path =
                fs::read_dir(backup.join("dir-3")).at(backup)?.next().context("an empty directory")?.at(backup)?;
            fs::set_permissions(path.path(), Permissions::from_mode(0o640)).at(backup)?;
            let healed = site.heal(2, "full", 0)?;
            ensure!(differences(&healed).len() == 1, "{healed:#}");
            workers.go_on(stage_files())
        });
        let counts = workers.end(edited)?;
        all_is_there(mount.path(), &counts)?;
        site.heal(1, "check", 0)?;
        mount.unmount()
    });
}

#[test]
fn a_member_that_was_away_shows_what_is_left_and_then_nothing() {
    case(NEEDS, |case| {
        let mut site = Site::start(case, 1, 2)?;
        let refused = |args: &[&str], word: &str| -> anyhow::Result<()> {
            let line = site.nodes.brickctl(1, args)?.refused(1)?;
            ensure!(line.contains(word), "{line}");
            Ok(())
        };
        refused(&["volume", "heal", "nothing"], "there is no volume")?;
        site.nodes.make_volume(1, "single")?;
        refused(&["volume", "heal", "single", "check"], "is not replicated")?;
        site.nodes.brickctl(1, &["volume", "heal", VOLUME, "all"])?.code.filter(|code| *code == 2).context("usage")?;
        let mount = site.mount(1)?;
        fs::write(mount.path().join("before"), "x").at(mount.path())?;
        site.wait_healthy(1)?;
        site.nodes.kill(2)?;
        for number in 0..200 {
            let path = mount.path().join(format!("missed-{number}"));
            fs::write(&path, "missed").at(&path)?;
        }
        let info = site.heal(3, "info", 0)?;
        let member = &info["sets"][0]["members"][1];
        ensure!(member["state"] == "out" && member["reason"] == "lost", "{info:#}");
        ensure!(member["left"]["names"].as_u64() >= Some(200) && member["since_ms"].is_u64(), "{info:#}");
        let report = site.heal(3, "check", 3)?;
        ensure!(report["sets"][0]["notes"][0].as_str().is_some_and(|note| note.contains("out of sync")), "{report:#}");
        site.nodes.start(2)?;
        let info = site.wait_healthy(3)?;
        ensure!(info["sets"][0]["members"][1]["left"].is_null(), "{info:#}");
        site.heal(2, "check", 0)?;
        mount.unmount()?;
        site.nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok()?;
        let line = site.nodes.brickctl(1, &["volume", "heal", VOLUME, "check"])?.refused(1)?;
        ensure!(line.contains("is stopped"), "{line}");
        Ok(())
    });
}

impl Site {
    /// Bytes that all bricks have sent to heal others.
    fn healed_bytes(&self) -> anyhow::Result<u64> {
        let status = self.nodes.json(1, &["volume", "status", VOLUME])?;
        let bricks = status["bricks"].as_array().context("no bricks")?;
        Ok(bricks.iter().filter_map(|brick| brick["heal_sent_bytes"].as_u64()).sum())
    }

    /// What is sent to heal a node of what changes while it is away, and how long it takes.
    fn catch_up(
        &mut self,
        node: usize,
        change: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<(u64, Duration)> {
        let before = self.healed_bytes()?;
        self.nodes.kill(node)?;
        change()?;
        self.nodes.start(node)?;
        let begun = Instant::now();
        self.nodes.json(1, &["volume", "status", VOLUME])?;
        eventually_ok("the member has caught up", CAUGHT_UP_WITHIN, || {
            let info = self.heal(1, "info", 0)?;
            ensure!(info["healthy"] == true, "{info:#}");
            Ok(())
        })?;
        Ok((self.healed_bytes()? - before, begun.elapsed()))
    }
}

#[test] // PROTOCOL 2, 17
fn a_catch_up_moves_what_has_changed_and_little_more() {
    case(NEEDS, |case| {
        let mut site = Site::start(case, 3, 2)?;
        let mount = site.mount(1)?;
        let (files, image_mib) = if is_soak() { (10_000, 1024) } else { (300, 16) };
        let (dir, path) = (mount.path().join("many"), mount.path().join("image"));
        fs::create_dir(&dir).at(&dir)?;
        let image = fs::File::create(&path).at(&path)?;
        (0..image_mib).try_for_each(|mib| image.write_all_at(&vec![1; 1 << 20], mib << 20)).at(&path)?;
        let write = |number: u32, byte: u8| {
            let path = dir.join(format!("file-{number}"));
            fs::write(&path, [byte; 16 << 10]).at(&path)
        };
        // The members know of all before the last one that it is acked.
        image.sync_all().and_then(|()| image.write_all_at(&[1], 0)).and_then(|()| image.sync_all()).at(&path)?;

        // Whoever of nodes 2 and 3 has a copy; the mount goes on by the others.
        let has_image = |(node, brick): &&(usize, PathBuf)| *node != 1 && brick.join("image").exists();
        let node = site.bricks.iter().find(has_image).context("node 1 has both copies")?.0;
        let change_block = || image.write_all_at(&[2; 4096], 5 << 20).and_then(|()| image.sync_data()).at(&path);
        let (bytes, time) = site.catch_up(node, change_block)?;
        say(&format!("4 KiB changed of {image_mib} MiB: {bytes} bytes in {time:.1?}"));
        ensure!((4096..2 << 20).contains(&bytes), "{bytes} bytes for a block of 4096");

        (0..files).try_for_each(|number| write(number, 1))?;
        let workers = Workers::start_unpaced(mount.path(), 2);
        let caught_up = site.catch_up(3, || {
            let (left, away) = (Instant::now(), Duration::from_secs(if is_soak() { 60 } else { 0 }));
            (0..files).try_for_each(|number| write(number, 2))?;
            eventually("it has been away", away + HEALED_WITHIN, || left.elapsed() >= away)
        });
        let counts = workers.end(caught_up.as_ref().map(drop).map_err(|error| anyhow::anyhow!("{error:#}")))?;
        let (bytes, time) = caught_up?;
        let written: u64 = counts.iter().sum();
        say(&format!("{files} files of 16 KiB changed, and {written} written beside: {bytes} bytes in {time:.1?}"));
        let its_own = site.bricks.iter().filter(|(node, _)| *node == 3).map(|(_, brick)| brick.join("many"));
        let changed = its_own.map(|dir| fs::read_dir(dir).map_or(0, Iterator::count) as u64).sum::<u64>() * (16 << 10);
        // Every file beside costs a name, an inode and its directory.
        ensure!(bytes <= changed * 12 / 10 + written * 1024, "{bytes} bytes for {changed}");
        all_is_there(mount.path(), &counts)?;
        drop(image);
        mount.unmount()
    });
}
