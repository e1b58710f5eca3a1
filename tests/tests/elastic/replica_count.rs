//! `add-brick --replica` and `remove-brick --replica`.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::needs::{LOOP_MOUNT, Need};
use brickfs_tests::nodes::{Nodes, brick_on};
use brickfs_tests::run::{Ran, shell};
use brickfs_tests::tree::{Detail, Tree};
use brickfs_tests::workers::{Workers, all_is_there};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const NEEDS: &[Need] = &[Need::Root, Need::Fuse];

/// A brick: its node and its directory.
type Brick = (usize, PathBuf);

/// A started volume of two sets on three nodes. Member `m` of set `s` is on node `(s + m) % 3 + 1`.
struct Site(Copies);

impl Site {
    fn start(case: &Case, replica: usize) -> anyhow::Result<Site> {
        Copies::start(case, 2, replica).map(Site)
    }

    /// One brick for each set. Numbers that differ by three are on the same node.
    fn column(&self, member: usize) -> [Brick; 2] {
        [0, 1].map(|set| ((set + member) % 3 + 1, self.0.dir.join(format!("brick-{set}-{member}"))))
    }

    fn volume(&self, words: &[&str]) -> anyhow::Result<Ran> {
        self.0.nodes.brickctl(1, &[&["volume", words[0], VOLUME], &words[1..]].concat())
    }

    fn change(&self, command: &str, replica: usize, bricks: &[Brick], last: &[&str]) -> anyhow::Result<Ran> {
        let bricks: Vec<String> = bricks.iter().map(|(node, path)| brick_on(*node, path)).collect();
        let bricks: Vec<&str> = bricks.iter().map(String::as_str).collect();
        self.volume(&[&[command, "--replica", &replica.to_string()], &bricks[..], last].concat())
    }

    fn add(&self, replica: usize, bricks: &[Brick]) -> anyhow::Result<Ran> {
        self.change("add-brick", replica, bricks, &["--force"])
    }

    fn remove(&self, replica: usize, bricks: &[Brick]) -> anyhow::Result<Ran> {
        self.change("remove-brick", replica, bricks, &["force"])
    }

    fn while_stopped(&self, change: impl FnOnce() -> anyhow::Result<Ran>) -> anyhow::Result<()> {
        self.volume(&["stop"])?.ok()?;
        change()?.ok()?;
        self.volume(&["start"])?.ok().map(drop)
    }

    /// These columns are the volume's members, all in sync and equal.
    fn check_replicas(&self, members: &[usize]) -> anyhow::Result<()> {
        self.0.wait_whole(1)?;
        let info = self.0.nodes.json(1, &["volume", "info", VOLUME])?;
        let bricks = info["bricks"].as_array().map(Vec::len);
        ensure!(info["replica"] == members.len() && bricks == Some(2 * members.len()), "{info:#}");
        self.0.heal(1, "check", 0)?;
        for member in &members[1..] {
            for ((_, first), (_, other)) in self.column(members[0]).iter().zip(&self.column(*member)) {
                Tree::of_brick(first)?
                    .must_equal(&Tree::of_brick(other)?)
                    .with_context(|| other.display().to_string())?;
            }
        }
        Ok(())
    }
}

fn refused(ran: anyhow::Result<Ran>, why: &str) -> anyhow::Result<()> {
    let line = ran?.refused(1)?;
    ensure!(line.contains(why) && line.trim().lines().count() == 1, "expected '{why}': {line}");
    Ok(())
}

/// Creates a tree with renames and hard links across sets. Nothing is empty, because the modification time of a file or
/// directory that has never changed differs between replicas.
fn fill(root: &Path, name: &str) -> anyhow::Result<()> {
    let (made, moved) = (root.join(name).join("made"), root.join(name).join("moved"));
    [&made, &moved].into_iter().try_for_each(|dir| fs::create_dir_all(dir).at(dir))?;
    for number in 1..=24 {
        let (path, other) = (made.join(format!("file-{number}")), moved.join(format!("other-{number}")));
        fs::write(&path, format!("{name} {number}\n").repeat(number * 400)).at(&path)?;
        match number % 4 {
            0 => fs::rename(&path, &other).at(&path)?,
            1 => fs::hard_link(&path, &other).at(&path)?,
            2 => fs::remove_file(&path).at(&path)?,
            _ => fs::create_dir(&other).and_then(|()| fs::write(other.join("inner"), name)).at(&other)?,
        }
    }
    fs::rename(&made, root.join(name).join("renamed")).at(&made)
}

/// Makes a closed brick look as if its host had rebooted while the brick was in use.
fn mark_power_loss((_, brick): &Brick) -> anyhow::Result<()> {
    fs::write(brick.join(".brickfs/mounted"), "another-boot 7\n").at(brick)
}

#[test]
fn a_volume_in_use_goes_from_two_replicas_to_three_and_back_while_nodes_die() {
    case(NEEDS, |case| {
        let mut site = Site::start(case, 2)?;
        let mount = site.0.mount(1, "m")?;
        fill(mount.path(), "before")?;
        let before = Tree::of(&mount.path().join("before"), Detail::Everything)?;
        let workers = Workers::start(mount.path(), 2);
        let done = (|| {
            workers.go_on(10)?;
            site.add(3, &site.column(2))?.ok()?;
            // Node 3 has a new brick of set 0 and an old one of set 1.
            site.0.nodes.kill(3)?;
            workers.go_on(10)?;
            site.0.nodes.start(3)?;
            site.0.wait_whole(1)?;
            ensure!(site.0.status(1)?["sets"][0]["min_in_sync"] == 2, "the quorum has not grown");
            // These were the first primaries.
            site.remove(2, &site.column(0))?.ok()?;
            workers.go_on(10)
        })();
        let counts = workers.end(done)?;
        site.check_replicas(&[1, 2])?;
        // Only the added brick is left of set 0.
        site.0.nodes.kill(2)?;
        let other = site.0.mount(3, "other")?;
        all_is_there(other.path(), &counts)?;
        before.must_equal(&Tree::of(&other.path().join("before"), Detail::Everything)?)?;
        other.unmount()?;
        mount.unmount()
    });
}

#[test]
fn soak_a_volume_goes_from_one_replica_to_two_then_to_one_then_to_three() {
    case(NEEDS, |case| {
        let mut site = Site::start(case, 1)?;
        let mount = site.0.mount(1, "m")?;
        fill(mount.path(), "one")?;
        // Its brick is converted without having been closed.
        site.0.nodes.kill(2)?;
        site.volume(&["stop"])?.ok()?;
        site.0.nodes.start(2)?;
        site.0.nodes.wait_healthy()?;
        mark_power_loss(&site.column(0)[0])?;
        site.add(2, &site.column(1))?.ok()?;
        let status = site.0.status(1)?;
        ensure!(status["sets"][0]["out"][0]["reason"] == "added", "{status:#}");
        site.volume(&["start"])?.ok()?;
        site.0.nodes.kill(2)?;
        site.0.nodes.start(2)?;
        fill(mount.path(), "two")?;
        site.check_replicas(&[0, 1])?;

        let expected = Tree::of(mount.path(), Detail::Everything)?;
        site.volume(&["set", "read-without-lease", "off"])?.ok()?;
        refused(site.remove(1, &site.column(0)), "must be stopped")?;
        site.while_stopped(|| site.change("remove-brick", 1, &site.column(0), &[]))?;
        let fresh = site.0.mount(3, "fresh")?;
        expected.must_equal(&Tree::of(fresh.path(), Detail::Everything)?)?;
        fresh.unmount()?;
        fill(mount.path(), "alone")?;
        site.0.nodes.kill(2)?;
        site.0.nodes.start(2)?;
        site.0.nodes.wait_healthy()?;

        let expected = Tree::of(mount.path(), Detail::Everything)?;
        let ([a0, a1], [b0, b1]) = (site.column(2), site.column(3));
        site.while_stopped(|| site.add(3, &[a0, b0, a1, b1]))?;
        site.check_replicas(&[1, 2, 3])?;
        site.0.nodes.kill(2)?;
        let fresh = site.0.mount(3, "last")?;
        expected.must_equal(&Tree::of(fresh.path(), Detail::Everything)?)?;
        fill(fresh.path(), "three")?;
        fresh.unmount()?;
        mount.unmount()
    });
}

/// Runs `change` while programs create, rename and append. None of them may get an error, or lose a lock or an unlinked file.
fn under_load(site: &Site, change: impl FnOnce() -> anyhow::Result<()> + Send) -> anyhow::Result<()> {
    let (mount, other) = (site.0.mount(1, "m")?, site.0.mount(3, "other")?);
    let open = |name: &str| fs::File::options().append(true).create(true).open(mount.path().join(name));
    let (mut log, mut unlinked, mut written) = (open("log")?, open("unlinked")?, vec![7; 200_000]);
    fs::remove_file(mount.path().join("unlinked"))?;
    locks::set(&log, Lock::Exclusive, (0, 0))?;
    log.write_all(&written)?;
    let workers = Workers::start(other.path(), 3);
    let done = std::thread::scope(|scope| {
        workers.go_on(3)?;
        let changing = scope.spawn(change);
        while !changing.is_finished() {
            let line = format!("{:999}\n", written.len());
            log.write_all(line.as_bytes())?;
            written.extend(line.bytes());
        }
        changing.join().ok().context("the change has panicked")??;
        workers.go_on(3)
    });
    all_is_there(mount.path(), &workers.end(done)?)?;
    log.sync_all()?;
    unlinked.write_all(b"still here").and_then(|()| unlinked.sync_all())?;
    ensure!(fs::read(other.path().join("log"))? == written, "an append was lost or ran twice");
    ensure!(locks::is_refused(&locks::set(&fs::File::open(other.path().join("log"))?, Lock::Shared, (0, 0))));
    drop((log, unlinked));
    other.unmount()?;
    mount.unmount()?;
    site.0.heal(1, "check", 0).map(drop)
}

#[test]
fn programs_get_no_error_while_a_second_replica_is_added_and_the_first_is_replaced() {
    case(NEEDS, |case| {
        let site = Site::start(case, 1)?;
        under_load(&site, || {
            site.add(2, &site.column(1))?.ok()?;
            site.0.wait_whole(1)?;
            // The set has no brick to spare during the replacement.
            site.volume(&["set", "min-in-sync", "2"])?.ok()?;
            let [old, new] = [0, 2].map(|member| site.column(member)).map(|[(node, path), _]| brick_on(node, &path));
            site.volume(&["replace-brick", &old, &new, "--force"])?.ok()?;
            site.0.wait_whole(1)
        })
    });
}

#[test]
fn programs_get_no_error_while_a_striped_volume_goes_from_one_replica_to_three() {
    case(NEEDS, |case| {
        let dir = case.in_memory()?;
        let site = Site(Copies::start_with(Nodes::cluster(&dir, 3)?, dir, 2, 1, &["--stripe=2", "--block-size=64K"])?);
        let ([a0, a1], [b0, b1]) = (site.column(1), site.column(2));
        under_load(&site, || site.add(3, &[a0, b0, a1, b1])?.ok().and_then(|_| site.0.wait_whole(1)))
    });
}

#[test]
fn a_lone_brick_in_use_gets_no_replica_without_room_for_its_new_log() {
    case(LOOP_MOUNT, |case| {
        let dir = case.in_memory()?;
        let disk = LoopFs::make(&dir, "disk-1", Kind::Ext4, 128)?;
        let site = Site(Copies::start_in(dir, 2, 1)?);
        let filler = disk.path().join("filler");
        shell(r#"cat /dev/zero >"$1"; truncate -s -4M "$1""#, &[&filler])?.ok()?;
        refused(site.add(2, &site.column(1)), "needs 16 MiB free")?;
        shell(r#"truncate -s 0 "$1" && sync -f "$1""#, &[&filler])?.ok()?;
        site.add(2, &site.column(1))?.ok()?;
        site.0.wait_whole(1)
    });
}

#[test]
fn the_first_replica_needs_a_stopped_volume_until_the_cluster_is_upgraded() {
    case(&[Need::Root], |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        (0..2).try_for_each(|_| nodes.add(&["--max-protocol", "2"]).map(drop))?;
        nodes.join_all()?;
        let site = Site(Copies::start_on(nodes, dir, 1, 1)?);
        refused(site.add(2, &site.column(1)[..1]), "must be stopped")
    });
}

#[test]
fn a_wrong_change_is_refused_and_changes_nothing() {
    case(NEEDS, |case| {
        let site = Site::start(case, 2)?;
        let before = site.0.nodes.json(1, &["volume", "info", VOLUME])?;
        let (old, new) = (site.column(0), site.column(2));
        refused(site.add(3, &new[..1]), "1 brick(s) for each of 2")?;
        refused(site.add(3, &site.column(3)), "share a node")?;
        refused(site.add(3, &[new[0].clone(), (1, site.0.dir.join("no/such/parent"))]), "no/such")?;
        refused(site.add(6, &new), "6")?;
        refused(site.add(1, &new), "can only raise")?;
        refused(site.remove(3, &old), "can only lower")?;
        refused(site.remove(0, &old), "at least 1")?;
        refused(site.remove(1, &new), "is not a brick of volume")?;
        site.change("remove-brick", 1, &old, &["status"])?.refused(2)?;
        site.volume(&["stop"])?.ok()?;
        refused(site.remove(1, &[old[0].clone(), site.column(1)[0].clone()]), "of every replica set")?;
        site.volume(&["set", "min-in-sync", "2"])?.ok()?;
        refused(site.remove(1, &old), "min-in-sync")?;
        ensure!(new.iter().chain(&site.column(3)).all(|(_, path)| !path.exists()), "a brick was created");
        let after = site.0.nodes.json(1, &["volume", "info", VOLUME])?;
        ensure!(after["bricks"] == before["bricks"] && after["replica"] == 2, "{after:#}");
        Ok(())
    });
}

#[test]
fn the_only_good_replica_is_never_removed() {
    case(NEEDS, |case| {
        let mut site = Site::start(case, 2)?;
        let mount = site.0.mount(1, "m")?;
        fill(mount.path(), "first")?;
        // Node 3 has only member 1 of set 1, which misses the second tree.
        site.0.nodes.kill(3)?;
        fill(mount.path(), "second")?;
        site.volume(&["stop"])?.ok()?;
        refused(site.remove(1, &site.column(0)), "no good replica would be left")?;
        site.0.nodes.start(3)?;
        let (brick, older) = (site.column(1)[0].1.clone(), site.0.dir.join("older"));
        shell(r#"cp -a "$1" "$2""#, &[&brick, &older])?.ok()?;
        site.volume(&["start"])?.ok()?;
        fill(mount.path(), "third")?;
        site.check_replicas(&[0, 1])?;
        let expected = Tree::of(mount.path(), Detail::Everything)?;

        // The map lists every brick as in sync from here on.
        site.volume(&["stop"])?.ok()?;
        shell(r#"mv "$1" "$1.away""#, &[&brick])?.ok()?;
        refused(site.remove(1, &site.column(0)), "is its disk mounted")?;
        shell(r#"cp -a "$2" "$1""#, &[&brick, &older])?.ok()?;
        refused(site.remove(1, &site.column(0)), "older copy")?;
        shell(r#"rm -rf "$1" && mv "$1.away" "$1""#, &[&brick])?.ok()?;
        mark_power_loss(&site.column(1)[0])?;
        refused(site.remove(1, &site.column(0)), "power loss")?;
        site.0.nodes.kill(3)?;
        eventually_ok("the dead node is noticed", Duration::from_secs(20), || {
            refused(site.remove(1, &site.column(0)), "cannot be reached")
        })?;

        // The damaged and the dead brick can go.
        site.change("remove-brick", 1, &site.column(1), &["start"])?.ok()?;
        site.volume(&["start"])?.ok()?;
        let fresh = site.0.mount(2, "fresh")?;
        expected.must_equal(&Tree::of(fresh.path(), Detail::Everything)?)?;
        fresh.unmount()?;
        mount.unmount()
    });
}
