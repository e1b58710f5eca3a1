//! Two nodes without a witness lose the one that votes: the other one answers reads and nothing else, and only to who cannot
//! reach the voter (R5; PROTOCOL 24).

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::locks::{self, Lock, is_refused};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::Need;
use brickfs_tests::net::Net;
use brickfs_tests::nodes::{Nodes, name_of};
use brickfs_tests::tree::{Detail, Tree, change_tree, make_tree};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

const NEEDS: &[Need] = &[Need::Root, Need::Fuse];
const NEEDS_CUTS: &[Need] =
    &[Need::Root, Need::Fuse, Need::NetNamespaces, Need::Program("ip"), Need::Program("nft"), Need::Program("nsenter")];
const SEEN_WITHIN: Duration = Duration::from_secs(30);
const VOTER: usize = 1;
const OTHER: usize = 2;

fn fails_with<T: std::fmt::Debug>(result: io::Result<T>, errno: i32) -> anyhow::Result<()> {
    ensure!(result.as_ref().is_err_and(|error| error.raw_os_error() == Some(errno)), "{result:?}, not errno {errno}");
    Ok(())
}

#[test]
fn what_was_written_is_read_back_after_the_voter_was_killed() {
    case(NEEDS, |case| {
        let dir = case.in_memory()?;
        // Each node leads one set, and renames leave claims between them.
        let mut safe = Copies::start_on(Nodes::cluster(&dir, 2)?, dir, 2, 2)?;
        let mount = safe.mount(VOTER, "m")?;
        make_tree(mount.path()).and_then(|()| change_tree(mount.path()))?;
        let written = Tree::of(mount.path(), Detail::Contents)?;
        let blocks = rustix::fs::statvfs(mount.path())?.f_blocks;
        let killed = Instant::now();
        safe.nodes.kill(VOTER)?;
        written.must_equal(&Tree::of(mount.path(), Detail::Contents)?)?;
        say(&format!("all is read {:.1?} after the death of the voter", killed.elapsed()));
        ensure!((1..=blocks).contains(&rustix::fs::statvfs(mount.path())?.f_blocks), "df counts something twice");
        fails_with(fs::write(mount.path().join("refused"), "x"), libc::EROFS)?;
        ensure!(mount.log().contains("may be stale"), "{}", mount.log());
        let status = safe.nodes.brickctl(OTHER, &["volume", "status", VOLUME])?.ok()?;
        ensure!(status.contains("read-without-lease") && status.contains("start brickd on node-1"), "{status}");
        // Neither the node nor the mount has to have seen the voter.
        safe.nodes.kill(OTHER)?;
        safe.nodes.start(OTHER)?;
        let late = safe.mount(OTHER, "late")?;
        written.must_equal(&Tree::of(late.path(), Detail::Contents)?)?;
        safe.nodes.start(VOTER)?;
        for mount in [mount, late] {
            eventually_ok("it is written again", SEEN_WITHIN, || {
                fs::write(mount.path().join("taken"), "x").at("taken")
            })?;
            mount.unmount()?;
        }
        safe.wait_whole(VOTER)?;
        safe.heal(VOTER, "check", 0).map(drop)
    });
}

#[test] // PROTOCOL 16
fn locks_and_open_files_outlive_a_voter_that_stands_still() {
    case(NEEDS, |case| {
        let dir = case.in_memory()?;
        let safe = Copies::start_on(Nodes::cluster(&dir, 2)?, dir, 1, 2)?;
        let (mount, other) = (safe.mount(VOTER, "m")?, safe.mount(OTHER, "other")?);
        let path = mount.path().join("file");
        let ours = File::create_new(&path).at(&path)?;
        ours.write_all_at(b"before", 0)?;
        ours.sync_all()?;
        locks::set(&ours, Lock::Exclusive, (0, 0))?;
        safe.nodes.pause(VOTER)?;
        // Of a strict mount: answered when the other node stands in.
        ensure!(fs::metadata(&path).at(&path)?.len() == 6);
        fails_with(ours.write_all_at(b"refused", 0), libc::EROFS)?;
        let theirs = File::open(other.path().join("file")).at(other.path())?;
        fails_with(locks::set(&theirs, Lock::Shared, (0, 0)), libc::ENOLCK)?;
        let closed = Instant::now();
        drop(theirs.try_clone()?);
        ensure!(closed.elapsed() < SEEN_WITHIN / 3, "a close waits to give back a lock that was refused");
        safe.nodes.resume(VOTER)?;
        eventually_ok("it is written again", SEEN_WITHIN, || fs::write(other.path().join("taken"), "x").at("taken"))?;
        ensure!(is_refused(&locks::set(&theirs, Lock::Shared, (0, 0))), "somebody else has got the lock");
        eventually_ok("the file is removed", SEEN_WITHIN, || fs::remove_file(&path).at(&path))?;
        drop(ours);
        mount.unmount()?;
        ensure!(io::read_to_string(theirs)? == "before", "what was opened at the stand-in is open at the primary");
        other.unmount()
    });
}

#[test] // R4
fn behind_a_cut_only_the_side_of_the_voter_is_written() {
    case(NEEDS_CUTS, |case| {
        let dir = case.in_memory()?;
        let net = Net::make(&dir, 3)?;
        let safe = Copies::start_on(Nodes::cluster_in(&dir, &net, 2)?, dir, 2, 2)?;
        let mount_at = |place: usize| {
            let (source, point) = (format!("{}:/{VOLUME}", name_of(OTHER)), safe.dir.join(format!("mount-{place}")));
            Mount::start_at(&net.place(place), &safe.nodes.socket(OTHER), &source, &point)
        };
        let (behind, between) = (mount_at(OTHER)?, mount_at(3)?);
        let read = |mount: &Mount| fs::read_to_string(mount.path().join("file")).at(mount.path());
        let write = |mount: &Mount, text: &str| fs::write(mount.path().join("file"), text);
        write(&between, "old")?;
        net.lose(&[(VOTER, OTHER), (OTHER, VOTER)])?;
        // First: a change that is sent before the voter leads all may be applied on the other node too, and show there.
        eventually_ok("the voter goes on alone", SEEN_WITHIN, || {
            ensure!(between.log().contains("a set has a new primary") && behind.log().contains("may be stale"));
            Ok(())
        })?;
        write(&between, "newer")?;
        ensure!(read(&behind)? == "old");
        fails_with(write(&behind, "refused"), libc::EROFS)?;
        ensure!(read(&between)? == "newer", "who reaches both has read the stand-in");
        write(&between, "newest")?;
        net.heal()?;
        eventually_ok("the old copy is read no more", SEEN_WITHIN, || {
            ensure!(read(&behind)? == "newest");
            Ok(())
        })?;
        behind.unmount()?;
        between.unmount()?;
        safe.wait_whole(VOTER)?;
        safe.members_are_equal()
    });
}
