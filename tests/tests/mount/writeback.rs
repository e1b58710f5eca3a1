//! `-o writeback` with real programs: the trees that they leave, their errors, and the reports of late failures.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::{self, Cluster};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually;
use brickfs_tests::fsx::Load;
use brickfs_tests::loop_fs::{Kind, LoopFs};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{BTRFS, LOOP_MOUNT, MOUNT, Need, is_soak};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::pjdfstest::{Part, Suite, TESTS_WITHOUT_REMOUNT_MIN};
use brickfs_tests::run::shell;
use brickfs_tests::tree::{Detail, Tree};
use brickfs_tests::watchdog;
use rustix::process::Signal;
use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const WRITEBACK: &[&str] = &["-o", "writeback"];
const PROGRAMS: &[Need] =
    &[Need::Root, Need::Fuse, Need::Program("git"), Need::Program("rsync"), Need::Program("setfacl")];
const SOON: Duration = Duration::from_secs(60);

/// Makes a git repository `source` with most kinds of file, and `source.tar`.
const MAKE_SOURCE: &str = r#"set -e; cd "$1"; mkdir source; cd source
    if [ "$SOAK" = 1 ]; then files=$(seq 12); else files="1 2 12"; export GIT_TEMPLATE_DIR=; fi
    for dir in 1 2 3 4 5 6; do
        mkdir -p d$dir/sub; ln -s ../f1 d$dir/sub/link; : >d$dir/empty
        for file in $files; do head -c $((dir * file * 331)) /dev/urandom >d$dir/f$file; done
    done
    head -c 700000 /dev/urandom >d1/medium; yes | head -c 4300000 >d2/large; chmod 755 d3/f1
    git init -q; git add .; git -c user.name=test -c user.email=test@example.org commit -qm tree; git gc -q
    ln d4/f1 d4/sub/hard; mkfifo d4/fifo; chown -R 7:8 d5; chmod 4711 d5/f2; chmod 2550 d5/sub; truncate -s 1M d6/sparse
    find . -exec touch -h -d "2020-02-02 02:02:02.123456789" {} +
    tar cf ../source.tar --format=posix ."#;

/// Runs all programs at once in the directories that `PREPARE` has made.
const PREPARE: &str = r#"cd "$2" && cp -a "$1/source" removed && mkdir tar cp rsync git"#;
const WORK: &str = r#"cd "$2"; jobs=""
    tar xf "$1/source.tar" -C tar & jobs="$jobs $!"
    cp -a "$1/source/." cp & jobs="$jobs $!"
    rsync -aH "$1/source/" rsync & jobs="$jobs $!"
    git clone -q "file://$1/source" git & jobs="$jobs $!"
    rm -rf removed & jobs="$jobs $!"
    for job in $jobs; do wait $job || exit; done"#;

fn must_match(root: &Path, expected: &Path) -> anyhow::Result<()> {
    for name in ["tar", "cp", "rsync"] {
        Tree::of(&root.join(name), Detail::Everything)?
            .must_equal(&Tree::of(&expected.join(name), Detail::Everything)?)?;
    }
    shell(r#"diff -r --no-dereference -x .git "$1/git" "$2/git" && git -C "$1/git" fsck"#, &[&root, &expected])?
        .ok()?;
    ensure!(!root.join("removed").exists());
    Ok(())
}

fn programs_leave_the_same_trees(case: &Case, sets: usize, replica: usize) -> anyhow::Result<()> {
    let (local, mut copies) = (case.in_memory()?, Copies::start(case, sets, replica)?);
    [MAKE_SOURCE, PREPARE, WORK].iter().try_for_each(|script| shell(script, &[&local, &local])?.ok().map(drop))?;
    let (mount, other) = (copies.mount_with(3, "queueing", WRITEBACK)?, copies.mount_with(3, "other", &[])?);
    let (victim, brick) = copies.members(0)[0].clone();
    shell(PREPARE, &[&local, &mount.path()])?.ok()?;
    watchdog::scope(|scope| {
        let work = scope.spawn(|| shell(WORK, &[&local, &mount.path()])?.ok());
        let has_begun =
            || ["tar", "cp"].iter().any(|name| fs::read_dir(brick.join(name)).is_ok_and(|it| it.count() > 0));
        eventually("the programs have begun", SOON, has_begun)?;
        copies.nodes.kill(victim)?;
        if replica == 1 {
            copies.nodes.start(victim)?;
        }
        work.join().expect("the programs' thread panicked")
    })?;
    must_match(other.path(), &local).context("on the other mount")?;
    must_match(mount.path(), &local).context("on the mount itself")?;
    // It fails if any queued change has.
    mount.unmount()
}

#[test]
fn soak_programs_leave_the_same_trees_on_one_set_that_fails_over() {
    case(PROGRAMS, |case| programs_leave_the_same_trees(case, 1, 3));
}

#[test]
fn soak_programs_leave_the_same_trees_on_several_sets_of_which_one_restarts() {
    case(PROGRAMS, |case| programs_leave_the_same_trees(case, 3, 1));
}

#[test]
fn programs_leave_the_same_trees_on_several_sets_of_which_one_fails_over() {
    case(PROGRAMS, |case| programs_leave_the_same_trees(case, 3, 2));
}

#[test]
fn the_posix_suites_pass() {
    case(MOUNT, |case| {
        let (dir, mut suite, cluster) = (case.in_memory()?, Suite::default(), Cluster::in_memory(case)?);
        let mount = cluster.second_mount("queueing", WRITEBACK)?;
        suite.run(&dir, mount.path(), Part::All)?;
        suite.must_have_passed(TESTS_WITHOUT_REMOUNT_MIN)?;
        fs::create_dir(mount.path().join("private"))?;
        Load { file_mib: 1, seeds: 4, operations: 500 }.run(case, &dir, &mount.path().join("private"))?;
        mount.unmount()
    });
}

#[test]
fn files_keep_the_attributes_that_programs_have_seen() {
    case(PROGRAMS, |case| {
        let (local, cluster) = (case.in_memory()?, Cluster::in_memory(case)?);
        let mount = cluster.second_mount("queueing", WRITEBACK)?;
        shell(MAKE_SOURCE, &[&local])?.ok()?;
        let list = r#"cd "$1/shared/new"; stat -c '%n %i %f %u %g %h' . sub; stat -c '%n %i %f %u %g %s %y %z' sub/*"#;
        let make = r#"set -e; cd "$1"; mkdir shared; chgrp 9 shared; chmod g+s shared; setfacl -d -m u:7:rw shared
            git clone -q "file://$2/source" clone; mkdir -p shared/new/sub; cd shared/new/sub
            echo text >file; ln -s file link; touch empty; chown 7 empty; "#;
        let predicted = shell(&format!("{make}{list}"), &[&mount.path(), &local])?.ok()?;
        let times = r#"cd "$1/shared/new"; stat -c '%y %z' . sub"#;
        let predicted_times = shell(times, &[&mount.path()])?.ok()?;
        ensure!(shell(list, &[&cluster.mount()])?.ok()? == predicted, "{predicted}");
        ensure!(shell(times, &[&mount.path()])?.ok()? == predicted_times, "the times of directories have changed");
        // Unlike `git status`, it lists every file whose times or inode differ from the index.
        let differing = shell(r#"git -C "$1/clone" diff-files --name-only"#, &[&cluster.mount()])?.ok()?;
        ensure!(differing.is_empty(), "{differing}");
        mount.unmount()
    });
}

/// Makes a new directory. Its path needs no lookup, which would wait for a server that is away.
fn new_directory(mount: &Mount, name: &str) -> anyhow::Result<(File, PathBuf)> {
    fs::create_dir(mount.path().join(name))?;
    let directory = File::open(mount.path().join(name))?;
    let path = format!("/proc/self/fd/{}", directory.as_raw_fd()).into();
    Ok((directory, path))
}

#[test]
fn right_after_mounting_files_are_written_without_a_server() {
    case(MOUNT, |case| {
        let copies = Copies::start(case, 1, 3)?;
        copies.wait_whole(1)?;
        let mount = copies.mount_with(1, "queueing", &["-o", "writeback,timeout=5"])?;
        let (directory, path) = new_directory(&mount, "first")?;
        copies.nodes.numbers().try_for_each(|node| copies.nodes.pause(node))?;
        let written = (0..10).try_for_each(|number| fs::write(path.join(number.to_string()), "text"));
        copies.nodes.numbers().try_for_each(|node| copies.nodes.resume(node))?;
        written.context("a call has waited for the servers")?;
        drop(directory);
        mount.unmount()?;
        ensure!(fs::read(copies.members(0)[0].1.join("first/9"))? == b"text");
        Ok(())
    });
}

#[test]
fn a_sync_and_a_snapshot_wait_for_changes_that_were_answered_without_a_server() {
    case(MOUNT, |case| {
        let copies = Copies::start(case, 1, 1)?;
        let mount = copies.mount_with(1, "queueing", WRITEBACK)?;
        let snapshot = ["snapshot", "create", VOLUME, "first", "--copy"];
        for (name, command) in [("synced", &["volume", "sync", VOLUME][..]), ("snapped", &snapshot)] {
            let (_open, path) = new_directory(&mount, name)?;
            copies.nodes.pause(1)?;
            let made = fs::create_dir(path.join("sub")).and_then(|()| fs::write(path.join("sub/file"), "text"));
            // The write can be sent only when the mount has heard of the create.
            mount.process()?.signal(Signal::STOP)?;
            copies.nodes.resume(1)?;
            watchdog::scope(|scope| {
                let waiting = scope.spawn(|| copies.nodes.brickctl(1, command)?.ok());
                let has_returned = eventually("", Duration::from_secs(1), || waiting.is_finished()).is_ok();
                mount.process()?.signal(Signal::CONT)?;
                ensure!(!has_returned, "{command:?} has not waited for the mount");
                waiting.join().expect("brickctl's thread panicked")
            })?;
            made?;
            ensure!(fs::read(copies.members(0)[0].1.join(name).join("sub/file"))? == b"text");
        }
        mount.unmount()
    });
}

/// One set without replicas on a small disk.
fn on_small_disk(case: &Case, kind: Kind) -> anyhow::Result<(Copies, LoopFs, Mount)> {
    let dir = case.in_memory()?;
    let disk = LoopFs::make(&dir, "disk-1", kind, 320)?;
    let copies = Copies::start_on(Nodes::cluster(&dir, 2)?, dir, 1, 1)?;
    let mount = copies.mount_with(1, "queueing", WRITEBACK)?;
    Ok((copies, disk, mount))
}

#[test]
fn a_late_failure_is_reported_everywhere_and_makes_the_mount_synchronous() {
    case(LOOP_MOUNT, |case| {
        let (mut copies, disk, mount) = on_small_disk(case, Kind::Xfs)?;
        let (directory, path) = new_directory(&mount, "new")?;
        copies.nodes.pause(1)?;
        fs::write(path.join("lost"), "text")?;
        copies.nodes.kill(1)?;
        let filler = disk.fill()?;
        copies.nodes.start(1)?;
        let line = copies.nodes.brickctl(1, &["volume", "sync", VOLUME])?.refused(1)?;
        let clients = copies.nodes.brickctl(2, &["volume", "clients", VOLUME])?.ok()?;
        for report in [line, clients, mount.log()] {
            ensure!(report.contains(r#"create "/new/lost": ENOSPC"#), "{report}");
        }
        let listed = copies.nodes.json(2, &["volume", "clients", VOLUME])?;
        ensure!(listed.to_string().contains(r#""writeback_failures":{"count":3"#), "{listed}");
        let refused = [fs::rename(mount.path().join("new"), mount.path().join("good")), directory.sync_all()];
        ensure!(refused.iter().all(|it| it.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ENOSPC))));
        fs::remove_file(filler)?;
        eventually("there is room again", SOON, || fs::create_dir(path.join("later")).is_ok())?;
        fs::write(path.join("later/file"), "text")?;
        ensure!(fs::read(copies.members(0)[0].1.join("new/later/file"))? == b"text");
        directory.sync_all()?;
        copies.nodes.brickctl(1, &["volume", "sync", VOLUME])?.ok()?;
        drop(directory);
        ensure!(mount.unmount().is_err(), "brickfs exits without an error");
        Ok(())
    });
}

/// Unpacks so many files of 1 MB, and requires that tar itself gets this error.
fn tar_fails_with(case: &Case, mount: Mount, count: &str, error: &str) -> anyhow::Result<()> {
    let unpack = r#"cd "$1"; mkdir tree; seq -f tree/%g $3 | xargs truncate -s 1000000; mkdir -p "$2/limited"
        tar c -b $4 tree | LC_ALL=C tar x -B -b $4 -C "$2/limited""#;
    // tar writes this many blocks of 512 bytes at a time. Its default is 20.
    let blocks = if is_soak() { "20" } else { "128" };
    let ran = shell(unpack, &[&case.in_memory()?, &mount.path(), &count, &blocks])?;
    ensure!(ran.code == Some(2) && ran.stderr.contains(error), "{ran:?}");
    mount.unmount()
}

#[test]
fn near_a_full_disk_tar_gets_the_error() {
    case(&[LOOP_MOUNT, BTRFS].concat(), |case| {
        let (_copies, _disk, mount) = on_small_disk(case, Kind::Btrfs)?;
        tar_fails_with(case, mount, "320", "No space left on device")
    });
}

#[test]
fn a_new_quota_on_a_private_directory_applies_at_once() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let mount = cluster.second_mount("queueing", WRITEBACK)?;
        fs::create_dir_all(mount.path().join("limited/tree"))?;
        cluster.brickctl(&["volume", "quota", cluster::VOLUME, "set", "/limited/tree", "--bytes", "1MiB"])?.ok()?;
        tar_fails_with(case, mount, "8", "Disk quota exceeded")
    });
}

#[test]
fn near_a_quota_tar_gets_the_error() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        fs::create_dir(cluster.mount().join("limited"))?;
        cluster.brickctl(&["volume", "quota", cluster::VOLUME, "set", "/limited", "--bytes", "64MiB"])?.ok()?;
        tar_fails_with(case, cluster.second_mount("queueing", WRITEBACK)?, "80", "Disk quota exceeded")
    });
}
