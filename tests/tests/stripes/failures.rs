//! Striped files when a part is lost, a node is down, or a client is cut off.

use crate::striped::{BLOCK, PATIENCE, Striped, file_of, is_eio, must_contain, pattern};
use anyhow::ensure;
use brickfs_tests::case::case;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::lease;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{CUTS, MOUNT};
use brickfs_tests::net::Net;
use brickfs_tests::nodes::{Nodes, VOLUME, name_of};
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;

const B: u64 = BLOCK as u64;

#[test]
fn a_missing_part_gives_eio_for_its_blocks_and_is_reported() {
    case(MOUNT, |case| {
        let mut volume = Striped::start(case, 3, 1)?;
        let (mount, data) = (volume.mount("m")?, pattern(1, 9 * BLOCK));
        let name = volume.create_on(mount.path(), 0, &data)?;
        // Part 2 has blocks 2, 5 and 8, and so the end of the file.
        let lost = file_of(&volume.pieces(&name)?[2])?;
        volume.nodes.stop(3)?;
        fs::remove_file(lost)?;
        volume.nodes.start(3)?;
        let path = mount.path().join(&name);
        let file = File::options().read(true).write(true).open(&path)?;
        let mut block = vec![0; BLOCK];
        for number in 0..9 {
            let read = file.read_exact_at(&mut block, number as u64 * B);
            let is_right =
                if number % 3 == 2 { is_eio(&read) } else { read.is_ok() && block == data[number * BLOCK..][..BLOCK] };
            ensure!(is_right, "block {number}: {read:?}");
        }
        ensure!(is_eio(&fs::read(&path)) && is_eio(&file.set_len(4 * B)));
        ensure!(is_eio(&file.write_all_at(b"x", 2 * B).and_then(|()| file.sync_all())));
        let check = volume.command("heal", &["check"])?;
        ensure!(
            check.code != Some(0) && check.stdout.contains(&format!("/{name}: part 2 is missing")),
            "{}",
            check.stdout
        );
        let status = volume.command("status", &["--check"])?;
        ensure!(
            status.code == Some(3) && status.stdout.contains("set 2: a check found that it lacks parts"),
            "{status:?}"
        );
        let located = volume.command("locate", &[&name])?;
        ensure!(located.code != Some(0) && located.stdout.contains("missing"), "{}", located.stdout);
        drop(file);
        // Restoring it from a backup truncates it first.
        fs::write(&path, &data)?;
        must_contain(&path, &data)?;
        volume.command("heal", &["check"])?.ok()?;
        mount.unmount()?;
        volume.must_hold(1)
    });
}

#[test]
fn a_part_without_a_file_is_reported_and_freed_by_a_rebalance() {
    case(MOUNT, |case| {
        let mut volume = Striped::start(case, 3, 1)?;
        let (mount, data) = (volume.mount("m")?, pattern(1, 5 * BLOCK));
        let kept = volume.create_on(mount.path(), 1, &data)?;
        let name = volume.create_on(mount.path(), 1, &data[1..])?;
        let handle = file_of(&volume.pieces(&name)?[0])?;
        volume.nodes.stop(2)?;
        fs::remove_file(handle).and_then(|()| fs::remove_file(volume.sets[1][0].join(&name)))?;
        volume.nodes.start(2)?;
        eventually_ok("all three parts are reported", PATIENCE, || {
            let check = volume.command("heal", &["check"])?;
            ensure!(
                check.code != Some(0) && check.stdout.matches("belongs to no file").count() == 3,
                "{}",
                check.stdout
            );
            Ok(())
        })?;
        volume.command("rebalance", &["start"])?.ok()?;
        volume.command("rebalance", &["status", "--watch"])?.ok()?;
        must_contain(&mount.path().join(kept), &data)?;
        mount.unmount()?;
        volume.must_hold(1)
    });
}

#[test]
fn a_file_is_deleted_while_a_node_is_down_and_freed_after_its_home_has_died_too() {
    case(MOUNT, |case| {
        let mut volume = Striped::start(case, 3, 1)?;
        let (mount, data) = (volume.mount_as("m", &[], "strict,timeout=8")?, pattern(1, 9 * BLOCK));
        let deleted = volume.create_on(mount.path(), 0, &data)?;
        let kept = mount.path().join(volume.create_on(mount.path(), 0, &data[..6 * BLOCK])?);
        volume.nodes.kill(3)?;
        brickfs_tests::run::shell(r#"rm "$1""#, &[&mount.path().join(&deleted)])?.ok()?;
        ensure!(is_eio(&fs::metadata(&kept)), "a size was reported without one part");
        volume.nodes.kill(1)?;
        volume.nodes.launch(1).and_then(|()| volume.nodes.launch(3))?;
        volume.nodes.wait_ready(1).and_then(|()| volume.nodes.wait_ready(3))?;
        volume.must_hold(1)?;
        must_contain(&kept, &data[..6 * BLOCK])?;
        mount.unmount()
    });
}

#[test]
fn a_replica_that_was_away_gets_the_parts_and_serves_them() {
    case(MOUNT, |case| {
        let mut volume = Striped::start(case, 2, 2)?;
        let (mount, data) = (volume.mount("m")?, pattern(1, 9 * BLOCK + 1));
        let path = |name: &str| mount.path().join(name);
        ["truncated", "deleted"].iter().try_for_each(|name| fs::write(path(name), &data))?;
        // Node 2 has a brick of both sets.
        volume.nodes.kill(2)?;
        fs::write(path("new"), &data)?;
        File::options().write(true).open(path("truncated"))?.set_len(3 * B + 1)?;
        fs::remove_file(path("deleted"))?;
        volume.nodes.start(2)?;
        volume.must_hold(2)?;
        for node in [3, 1] {
            volume.nodes.kill(node)?;
            must_contain(&path("new"), &data)?;
            must_contain(&path("truncated"), &data[..3 * BLOCK + 1])?;
            volume.nodes.start(node)?;
            volume.must_hold(2)?;
        }
        mount.unmount()
    });
}

#[test]
fn a_client_that_has_lost_its_lock_cannot_write_to_the_parts() {
    lease::shorten();
    case(CUTS, |case| {
        let dir = case.in_memory()?;
        let net = Net::make(&dir, 5)?;
        let volume = Striped::start_on(Nodes::cluster_in(&dir, &net, 3)?, dir, (3, 1), &["--block-size=64K"])?;
        let mount_at = |node: usize, name: &str| {
            let source = format!("{}:/{VOLUME}", name_of(node));
            Mount::start_at(&net.place(node + 2), &volume.nodes.socket(node), &source, &volume.dir.join(name))
        };
        // The first one keeps its session with node 2, which has part 1, and loses the home on node 1.
        let (former, next) = (mount_at(2, "former")?, mount_at(3, "next")?);
        let name = volume.create_on(next.path(), 0, &pattern(1, 4 * BLOCK))?;
        let open = |mount: &Mount| File::options().read(true).write(true).open(mount.path().join(&name));
        let (cut_off, holder) = (open(&former)?, open(&next)?);
        locks::set(&cut_off, Lock::Exclusive, (0, 0))?;
        cut_off.write_all_at(b"first", B).and_then(|()| cut_off.sync_all())?;
        net.lose(&[(4, 1), (1, 4)])?;
        locks::wait(&holder, Lock::Exclusive, (0, 0))?;
        holder.write_all_at(b"next!", B).and_then(|()| holder.sync_all())?;
        let late = std::thread::scope(|scope| {
            let late = scope.spawn(|| cut_off.write_all_at(b"late!", B).and_then(|()| cut_off.sync_all()));
            // The write is under way when the network comes back.
            std::thread::sleep(std::time::Duration::from_secs(1));
            net.heal().map(|()| late.join().expect("the writer has panicked"))
        })?;
        let stored = fs::read(file_of(&volume.pieces(&name)?[1])?)?;
        ensure!(is_eio(&late) && stored.starts_with(b"next!"), "{late:?}, {}", stored[..5].escape_ascii());
        drop((cut_off, holder));
        former.unmount().and(next.unmount())
    });
}

#[test]
fn a_lock_holder_repeats_a_write_that_a_part_refuses_for_its_token() {
    case(MOUNT, |case| {
        let mut volume = Striped::start(case, 3, 1)?;
        let mount = volume.mount("m")?;
        let name = volume.create_on(mount.path(), 0, &pattern(1, 4 * BLOCK))?;
        // Node 2 has part 1.
        volume
            .nodes
            .place_mut(2)
            .args
            .extend(["--log", "info,brickfs_server::brick::volume::stripes=debug"].map(Into::into));
        volume.nodes.kill(2).and_then(|()| volume.nodes.start(2))?;
        let file = File::options().write(true).open(mount.path().join(&name))?;
        locks::set(&file, Lock::Exclusive, (0, 0))?;
        file.write_all_at(b"first", B).and_then(|()| file.sync_all())?;
        // The home draws a new token.
        volume.nodes.kill(1).and_then(|()| volume.nodes.start(1))?;
        file.write_all_at(b"again", B).and_then(|()| file.sync_all())?;
        ensure!(volume.nodes.log(2).contains("another fencing token"), "the write had no token");
        ensure!(fs::read(file_of(&volume.pieces(&name)?[1])?)?.starts_with(b"again"));
        drop(file);
        mount.unmount()
    });
}
