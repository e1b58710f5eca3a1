//! `brickctl recover` restores files from the bricks of stopped or killed servers.

use super::volume::{
    CELL, Coded, MIB, ROW, SMALL_SEGMENTS, WITHIN, contents, data_ranges, must_hold, open_to_write, write_synced,
};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::loop_fs::Kind;
use brickfs_tests::needs::{LOOP_MOUNT, MOUNT};
use brickfs_tests::run::{Ran, program, run, shell};
use brickfs_tests::tree::{Detail, Tree, change_tree, make_tree};
use rustix::fs::{XattrFlags, removexattr, setxattr};
use rustix::mount::{MountFlags, mount_remount};
use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

/// An ACL that gives the user 7 read access, in the kernel's format.
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x06\0\xff\xff\xff\xff\x02\0\x04\0\x07\0\0\0\x04\0\x04\0\xff\xff\xff\xff\
    \x10\0\x04\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

/// Recovers into a new directory, and checks the exit code.
fn recover(case: &Case, bricks: &[impl AsRef<Path>], options: &[&str], code: i32) -> anyhow::Result<(PathBuf, Ran)> {
    let to = case.in_memory()?.join("out");
    let ran = recover_into(&to, bricks, options)?;
    ensure!(ran.code == Some(code), "{} ended with {:?}:\n{}{}", ran.command, ran.code, ran.stderr, ran.stdout);
    Ok((to, ran))
}

fn recover_into(to: &Path, bricks: &[impl AsRef<Path>], options: &[&str]) -> anyhow::Result<Ran> {
    let mut command = Command::new(program("brickctl")?);
    run(command.args(["recover", "--to"]).arg(to).args(options).args(bricks.iter().map(AsRef::as_ref)))
}

fn must_say(ran: &Ran, text: &str) -> anyhow::Result<()> {
    ensure!(ran.stderr.contains(text) || ran.stdout.contains(text), "no '{text}' in:\n{}{}", ran.stderr, ran.stdout);
    Ok(())
}

/// Ends all servers at once, so that no replica goes on without the others. Returns the bricks.
fn kill_all(volume: &mut Coded) -> anyhow::Result<Vec<PathBuf>> {
    let nodes = &mut volume.copies.nodes;
    nodes.numbers().try_for_each(|node| nodes.pause(node))?;
    nodes.numbers().try_for_each(|node| nodes.kill(node))?;
    Ok(volume.bricks().into_iter().map(Path::to_owned).collect())
}

/// Every inode of the bricks with its change time, which any write would move.
fn inodes(bricks: &[PathBuf]) -> anyhow::Result<Vec<String>> {
    bricks.iter().map(|brick| shell(r#"find "$1" -printf '%p %i %s %C@\n' | sort"#, &[brick])?.ok()).collect()
}

/// Checks that only fragments have the data of a brick's large files, which may be at former paths there.
fn check_punched(brick: &Path) -> anyhow::Result<()> {
    let blocks = shell(r#"find "$1/.brickfs/handles" -size +1024k -printf '%b\n'"#, &[&brick])?.ok()?;
    ensure!(blocks.lines().all(|count| count.len() < 3), "the files have these blocks: {blocks}");
    Ok(())
}

fn count_files(root: &Path) -> anyhow::Result<usize> {
    Ok(shell(r#"find "$1" -type f"#, &[&root])?.ok()?.lines().count())
}

fn spoil(path: &Path, offset: u64) -> anyhow::Result<()> {
    open_to_write(path)?.write_all_at(&[0; 16], offset).at(path)
}

/// Fills a volume with every kind of object. The large files are in renamed directories on both sets.
fn populate(case: &Case, root: &Path) -> anyhow::Result<()> {
    for number in 0..6 {
        let dir = root.join(format!("dir-{number}"));
        fs::create_dir(&dir).and_then(|()| fs::write(dir.join("small"), "small")).at(&dir)?;
        write_synced(&dir.join("large"), &contents(case, number, MIB + 1000))?;
        fs::rename(&dir, root.join(format!("renamed-{number}"))).at(&dir)?;
    }
    let script = r#"cd "$1" && mkdir -m 2750 special && mv renamed-5 special/moved && mkdir renamed-5 && cd special &&
        ln ../renamed-0/large link && ln -s ../nowhere symlink && mkfifo fifo && mknod device c 300 70000 &&
        touch empty && chown -h 12:34 empty symlink . && chmod 4711 empty && truncate -s 9M sparse &&
        dd if=link of=sparse bs=1M count=1 seek=4 conv=notrunc status=none && touch -d 2001-02-03 link"#;
    shell(script, &[&root])?.ok()?;
    setxattr(root.join("special/link"), "user.colour", b"blue", XattrFlags::empty())?;
    setxattr(root.join("special/link"), "system.posix_acl_access", ACL, XattrFlags::empty())?;
    Ok(setxattr(root.join("special"), "system.posix_acl_default", ACL, XattrFlags::empty())?)
}

/// gluster/glusterfs 441
#[test]
fn any_four_of_six_bricks_give_the_whole_tree_and_stay_unchanged() {
    case(MOUNT, |case| {
        let mut volume = Coded::start(case, 6, None)?;
        volume.code("4+2")?;
        volume.on_new_mount(|root| populate(case, root))?;
        let wanted = volume.on_new_mount(|root| Tree::of(root, Detail::Everything))?;
        eventually_ok("all large files are coded", WITHIN, || volume.bricks().into_iter().try_for_each(check_punched))?;
        let bricks = kill_all(&mut volume)?;
        let before = inodes(&bricks)?;
        for lost in [[0, 1], [4, 5], [2, 3], [0, 5]] {
            let given = Vec::from_iter((0..6).rev().filter(|it| !lost.contains(it)).map(|it| &bricks[it]));
            let (to, ran) = recover(case, &given, &[], 3)?;
            wanted.must_equal(&Tree::of(&to, Detail::Everything)?)?;
            ensure!(data_ranges(&to.join("special/sparse"))? == vec![4 * MIB..5 * MIB; 1], "the holes are filled");
            must_say(&ran, "Without checksums:  0")?;
        }

        let (to, _) = recover(case, &bricks[1..5], &["--path", "/special/moved/large"], 3)?;
        must_hold(&to.join("special/moved/large"), &contents(case, 5, MIB + 1000))?;
        ensure!(Tree::of(&to, Detail::Contents)?.0.len() == 3, "more than the path was restored");

        // Three bricks have all names and small files, but too few fragments.
        let (to, ran) = recover(case, &bricks[1..4], &[], 1)?;
        must_say(&ran, &format!("not restored: {}: 1048576 bytes have too few", to.join("special/link").display()))?;
        ensure!(
            !to.join("special/link").exists() && !to.join("renamed-0/large").exists(),
            "a partial file has its name"
        );
        must_hold(&to.join("renamed-1/small"), b"small")?;
        must_say(&recover(case, &bricks[..3], &[], 1)?.1, "set 1: none of its bricks was given")?;
        must_say(&recover(case, &bricks[3..], &[], 1)?.1, "set 0: none of its bricks was given")?;
        ensure!(inodes(&bricks)? == before, "a brick has changed");
        Ok(())
    });
}

#[test]
fn damage_is_repaired_from_other_bricks_or_reported() {
    case(MOUNT, |case| {
        let mut volume = Coded::start(case, 3, None)?;
        volume.code(SMALL_SEGMENTS)?;
        let (coded, plain) = (contents(case, 0, MIB), contents(case, 1, CELL));
        volume.on_new_mount(|root| {
            write_synced(&root.join("coded"), &coded)?;
            ["rotten", "cut", "nameless"].iter().try_for_each(|name| write_synced(&root.join(name), &plain))
        })?;
        volume.wait_coded("coded", 0..MIB)?;
        volume.copies.nodes.brickctl(1, &["volume", "stop", VOLUME])?.ok()?;
        volume.copies.nodes.numbers().try_for_each(|node| volume.copies.nodes.stop(node))?;
        let (bricks, fragments) = (volume.bricks(), Vec::from_iter(volume.fragments()?));

        // The first brick is the one that gets read. Its last cell is damaged, which may be data or parity.
        spoil(&fragments[0], fs::metadata(&fragments[0])?.len() - 16)?;
        spoil(&bricks[0].join("rotten"), 5000)?;
        open_to_write(&bricks[0].join("cut"))?.set_len(4096)?;
        removexattr(bricks[0].join("nameless"), "trusted.brickfs.meta")?;
        let (to, ran) = recover(case, &bricks, &[], 0)?;
        must_hold(&to.join("coded"), &coded)?;
        ["rotten", "cut", "nameless"].iter().try_for_each(|name| must_hold(&to.join(name), &plain))?;
        must_say(&ran, "has a damaged fragment")?;
        must_say(&ran, "4096 bytes were taken from another replica")?;

        spoil(&bricks[1].join("rotten"), 5000)?;
        let (to, ran) = recover(case, &bricks[..2], &[], 1)?;
        must_say(&ran, "4096 are damaged, from offset 4096 on")?;
        must_say(&ran, "Not restored:       2")?;
        must_say(&recover(case, &bricks[2..], &[], 1)?.1, "give at least 1 more of its group's bricks")?;
        ensure!(!to.join("coded").exists() && !to.join("rotten").exists(), "a partial file has its name");
        let is_partial = |path: &PathBuf| path.to_string_lossy().contains("/coded.incomplete-");
        let partial = fs::read_dir(&to)?.flatten().map(|it| it.path()).find(is_partial).context("nothing was kept")?;
        must_hold(&partial, &[&coded[..MIB - ROW], &[0; ROW]].concat())?;

        // A heal sets a file aside with its attributes. The rows beyond the end of a file are void.
        let aside = bricks[2].join(".brickfs/aside/lost");
        fs::create_dir_all(&aside).and_then(|()| fs::rename(bricks[2].join("coded"), aside.join("coded")))?;
        open_to_write(&aside.join("coded"))?.set_len(3 * ROW as u64)?;
        let (to, _) = recover(case, &bricks, &["--from", &aside.to_string_lossy()], 0)?;
        must_hold(&to.join("lost/coded"), &coded[..3 * ROW])
    });
}

#[test]
fn synced_changes_of_a_coded_file_are_restored_from_read_only_disks_after_a_power_loss() {
    case(LOOP_MOUNT, |case| {
        let mut volume = Coded::start(case, 3, Some((Kind::Xfs, 400)))?;
        volume.code(SMALL_SEGMENTS)?;
        let mut data = contents(case, 0, MIB + 1000);
        volume.on_new_mount(|root| write_synced(&root.join("file"), &data))?;
        volume.wait_coded("file", 0..MIB)?;
        volume.copies.nodes.brickctl(1, &["volume", "sync", VOLUME])?.ok()?;
        data[ROW + 5] = 0;
        data.extend(contents(case, 1, CELL));
        volume.on_new_mount(|root| {
            let file = open_to_write(&root.join("file"))?;
            file.write_all_at(&[0], ROW as u64 + 5)?;
            file.write_all_at(&data[MIB + 1000..], MIB as u64 + 1000).and_then(|()| file.sync_all()).at(root)
        })?;
        let bricks = kill_all(&mut volume)?;
        for disk in &volume.disks {
            disk.lose_power()?;
            eventually_ok("the killed server has released the disk", WITHIN, || disk.mount_again())?;
            mount_remount(disk.path(), MountFlags::RDONLY, "").at(disk.path())?;
        }
        for given in [&bricks[..2], &bricks[1..]] {
            let (to, ran) = recover(case, given, &[], 3)?;
            must_hold(&to.join("file"), &data)?;
            must_say(&ran, "was not shut down cleanly")?;
            must_say(&ran, "Without checksums:  0")?;
        }
        Ok(())
    });
}

#[test]
fn the_most_recent_replica_is_read_and_a_stale_one_lends_only_verified_data() {
    case(MOUNT, |case| {
        let mut volume = Coded::start(case, 3, None)?;
        let (old, new) = (contents(case, 0, CELL), contents(case, 1, CELL));
        let names = ["changed", "deleted", "same"];
        volume.on_new_mount(|root| names.iter().try_for_each(|name| write_synced(&root.join(name), &old)))?;
        volume.copies.nodes.kill(1)?;
        volume.on_new_mount(|root| {
            write_synced(&root.join("changed"), &new)?;
            fs::remove_file(root.join("deleted")).at(root)
        })?;
        volume.copies.nodes.brickctl(2, &["volume", "stop", VOLUME])?.ok()?;
        [2, 3].into_iter().try_for_each(|node| volume.copies.nodes.stop(node))?;
        let bricks = volume.bricks();

        let (to, ran) = recover(case, &bricks, &[], 0)?;
        must_hold(&to.join("changed"), &new)?;
        must_say(&ran, &format!("{} is older", bricks[0].display()))?;
        ensure!(!to.join("deleted").exists() && !ran.stderr.contains("stale"), "{}", ran.stderr);
        let (to, ran) = recover(case, &bricks[..1], &[], 3)?;
        must_hold(&to.join("changed"), &old)?;
        must_say(&ran, "set 0 may be stale")?;
        // A replica that has stopped cleanly does not know either whether the other one went on.
        must_say(&recover(case, &bricks[1..2], &[], 3)?.1, "set 0 may be stale")?;

        ["changed", "same"].iter().try_for_each(|name| spoil(&bricks[1].join(name), 0))?;
        let (to, ran) = recover(case, &bricks[..2], &[], 1)?;
        must_hold(&to.join("same"), &old)?;
        ensure!(!to.join("changed").exists(), "the stale replica has filled the gap: {}", ran.stderr);
        Ok(())
    });
}

#[test]
fn an_old_copy_of_a_disk_gives_a_warning_for_each_name_that_has_changed_since() {
    case(MOUNT, |case| {
        let mut volume = Coded::start(case, 3, None)?;
        let data = contents(case, 0, CELL);
        volume
            .on_new_mount(|root| ["deleted", "same"].iter().try_for_each(|it| write_synced(&root.join(it), &data)))?;
        volume.copies.nodes.brickctl(1, &["volume", "sync", VOLUME])?.ok()?;
        let copy = volume.copies.dir.join("old-copy");
        volume.copies.nodes.pause(3)?;
        shell(r#"cp -a "$1" "$2""#, &[&volume.bricks()[2], &copy])?.ok()?;
        volume.copies.nodes.resume(3)?;
        volume.on_new_mount(|root| fs::remove_file(root.join("deleted")).at(root))?;
        let bricks = kill_all(&mut volume)?;
        // On a slow machine, the pause may have started another epoch.
        fs::copy(bricks[0].join(".brickfs/past"), copy.join(".brickfs/past")).at(&copy)?;

        let (to, ran) = recover(case, &[&bricks[0], &copy], &[], 3)?;
        must_say(&ran, &format!("deleted: {} has it, but {} does not", copy.display(), bricks[0].display()))?;
        must_hold(&to.join("same"), &data)
    });
}

#[test]
fn a_distributed_volume_and_its_snapshot_are_restored_and_bad_input_is_refused() {
    case(MOUNT, |case| {
        let mut copies = Copies::start(case, 2, 1)?;
        let mount = copies.mount(1, "m")?;
        make_tree(mount.path())?;
        let earlier = Tree::of(mount.path(), Detail::Times)?;
        copies.nodes.brickctl(1, &["snapshot", "create", VOLUME, "earlier", "--copy"])?.ok()?;
        copies.nodes.brickctl(1, &["volume", "sync", VOLUME])?.ok()?;
        change_tree(mount.path())?;
        fs::write(mount.path().join("young"), "young")?;
        let wanted = Tree::of(mount.path(), Detail::Contents)?;
        mount.unmount()?;
        // The stored checksums of the changed files are outdated.
        copies.nodes.numbers().try_for_each(|node| copies.nodes.kill(node))?;
        let bricks = [0, 1].map(|set| copies.members(set)[0].1.clone());
        let image = |brick| shell(r#"printf %s "$1"/.brickfs/snapshots/[0-9]*"#, &[brick])?.ok().map(PathBuf::from);
        let images = [image(&bricks[0])?, image(&bricks[1])?];

        // A claim can outlast its name, and the set to which it points.
        let leave_claims = r#"find "$1/.brickfs/claims" -type l -lname '*@1' | while read -r claim; do
            ln -s "$(readlink "$claim" | sed 's/@1$/@7/')" "$claim-leftover" && echo "$claim"; done"#;
        ensure!(!shell(leave_claims, &[&bricks[0]])?.ok()?.is_empty(), "the brick has no claims");

        let (full, _) = recover(case, &bricks, &[], 0)?;
        wanted.must_equal(&Tree::of(&full, Detail::Contents)?)?;
        let (to, ran) = recover(case, &images, &[], 0)?;
        earlier.must_equal(&Tree::of(&to, Detail::Times)?)?;
        must_say(&ran, "Without checksums:  0")?;

        // Each set alone gives all its files, although it may not know the present names of their directories.
        let halves = [recover(case, &bricks[..1], &[], 1)?, recover(case, &bricks[1..], &[], 1)?];
        must_say(&halves[0].1, "it is stored on set 1")?;
        ensure!(count_files(&halves[0].0)? + count_files(&halves[1].0)? == count_files(&full)?, "files are missing");
        for former in (0..6).map(|number| format!("dir-{number}")) {
            must_say(&recover(case, &bricks, &["--path", &former], 1)?.1, "no such file or directory")?;
        }

        let (new, before) = (case.in_memory()?.join("new"), inodes(&bricks)?);
        for (to, given, options, reason) in [
            (&new, [&bricks[0], &images[1]], &[][..], "belong to different volumes"),
            (&new, [&bricks[0], &full], &[], "is not a brick"),
            (&new, [&bricks[0], &bricks[1]], &["--path", "a/../b"], "without '..'"),
            (&new, [&bricks[0], &bricks[1]], &["--from", &full.to_string_lossy()], "not inside any"),
            (&full, [&bricks[0], &bricks[1]], &[], "is not empty"),
            (&bricks[1].join("out"), [&bricks[0], &bricks[1]], &[], "is inside the brick"),
        ] {
            let line = recover_into(to, &given, options)?.refused(1)?;
            ensure!(line.contains(reason) && !new.exists(), "{line}");
        }
        ensure!(inodes(&bricks)? == before, "a brick has changed");
        wanted.must_equal(&Tree::of(&full, Detail::Contents)?)?;

        // This is either in doubt or damaged, depending on whether a checkpoint came before the kill.
        fs::write(bricks.iter().map(|brick| brick.join("young")).find(|it| it.exists()).context("no file")?, "wrong")?;
        let ran = recover_into(&new, &bricks, &["--path", "young"])?;
        ensure!(matches!(ran.code, Some(1 | 3)), "the damage is not reported: {}", ran.stderr);
        must_say(&ran, "/young: ")
    });
}
