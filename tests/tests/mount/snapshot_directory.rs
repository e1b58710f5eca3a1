//! The `.snapshots` directory of a mount: what users can do in it, and what they cannot.

use crate::restarts::restart;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::eventually::eventually;
use brickfs_tests::file_handles::{Handle, evict_inodes};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::{Nodes, brick_on};
use brickfs_tests::run::{Ran, program, run, shell};
use brickfs_tests::site::{Site, VOLUME, WITHIN, errno};
use brickfs_tests::tree::{Detail, Tree};
use std::fs::{self, File};
use std::io::read_to_string;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::process::Command;

const TOOLS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Program("setpriv"),
    Need::Program("setfacl"),
    Need::Program("setfattr"),
    Need::Program("sqlite3"),
];

pub fn set_option(nodes: &Nodes, volume: &str, value: &str) -> anyhow::Result<()> {
    nodes.brickctl(1, &["volume", "set", volume, "snapshot-directory", value])?.ok().map(drop)
}

pub fn take(nodes: &Nodes, volume: &str, name: &str) -> anyhow::Result<()> {
    nodes.brickctl(1, &["snapshot", "create", volume, name, "--copy"])?.ok().map(drop)
}

/// Waits until a mount has heard of exactly these snapshots.
pub fn wait_for(mount: &Mount, names: &[&str]) -> anyhow::Result<()> {
    let listed = || fs::read_dir(mount.path().join(".snapshots")).map(|it| it.flatten().map(|it| it.file_name()));
    eventually(&format!("the mount lists {names:?}"), WITHIN, || listed().is_ok_and(|it| it.eq(names.iter().copied())))
}

/// Runs a script in a mount.
pub fn sh(mount: &Mount, script: &str) -> anyhow::Result<Ran> {
    shell(r#"cd "$1" && LC_ALL=C sh -ec "$2""#, &[&mount.path(), &script])
}

fn as_user(mount: &Mount, uid: u32, script: &str) -> anyhow::Result<Ran> {
    let line = r#"cd "$1" && LC_ALL=C setpriv --reuid "$2" --regid "$2" --clear-groups sh -ec "$3""#;
    shell(line, &[&mount.path(), &uid.to_string(), &script])
}

fn must_fail(ran: Ran, words: &str) -> anyhow::Result<()> {
    ensure!(ran.code != Some(0) && ran.stderr.contains(words), "no failure with {words:?}: {ran:?}");
    Ok(())
}

fn mount_locally(site: &Site, path: &str, name: &str, args: &[&str]) -> anyhow::Result<Mount> {
    Mount::start(&site.nodes.socket(1), &format!("localhost:/{VOLUME}{path}"), &site.dir.join(name), args)
}

/// A node with two sets, and a mount in which `script` has run before the snapshot `monday`.
fn start(case: &Case, script: &str) -> anyhow::Result<(Site, Mount)> {
    let site = Site::start(case, 1, 1)?;
    let mount = mount_locally(&site, "", "mount", &[])?;
    sh(&mount, script)?.ok()?;
    take(&site.nodes, VOLUME, "monday")?;
    ensure!(errno(fs::metadata(mount.path().join(".snapshots"))) == Some(libc::ENOENT), "it is on by default");
    set_option(&site.nodes, VOLUME, "on")?;
    wait_for(&mount, &["monday"])?;
    Ok((site, mount))
}

#[test]
fn a_user_restores_a_deleted_tree_and_cannot_read_private_files() {
    case(TOOLS, |case| {
        let script = "mkdir -p many alice/tree/empty bob/closed; seq 300 | (cd many; xargs touch); cd alice/tree
            seq 300000 >large; ln large linked; ln -s large symlink; mkfifo fifo
            truncate -s 8M sparse; echo end >>sparse; setfattr -n user.note -v kept large; setfacl -m u:7:r large
            cd ../../bob; echo secret | tee private shared closed/file >/dev/null; chmod 600 private shared
            chmod 700 closed; setfacl -m u:1001:r shared; chown -hR 1002:1002 .; chown -hR 1001:1001 ../alice";
        let (_site, mount) = start(case, script)?;
        let tree = mount.path().join("alice/tree");
        let expected = Tree::of(&tree, Detail::Everything)?;
        as_user(&mount, 1001, "echo new >>alice/tree/large")?.ok()?;
        let differences =
            as_user(&mount, 1001, "diff -rq --no-dereference -x fifo .snapshots/monday/alice alice | wc -l")?.ok()?;
        ensure!(differences.trim() == "2", "{differences}");
        as_user(&mount, 1001, "rm -r alice/tree; cp -a .snapshots/monday/alice/tree alice/")?.ok()?;
        expected.must_equal(&Tree::of(&tree, Detail::Everything)?)?;
        ensure!(fs::metadata(tree.join("sparse"))?.blocks() < 1_000, "the holes were filled");
        ensure!(sh(&mount, "ls -f many")?.ok()? == sh(&mount, "ls -f .snapshots/monday/many")?.ok()?);

        // The permissions of the snapshot count, even for data that the kernel has cached for the owner.
        sh(&mount, "chmod -R a+rX bob; setfacl -b bob/shared; chmod 600 bob/shared")?.ok()?;
        as_user(&mount, 1002, "cd .snapshots/monday/bob; cat private closed/file")?.ok()?;
        for line in ["cat private", "cat closed/file", "ls closed"] {
            must_fail(as_user(&mount, 1001, &format!("cd .snapshots/monday/bob; {line}"))?, "Permission denied")?;
        }
        ensure!(as_user(&mount, 1001, "cat .snapshots/monday/bob/shared")?.ok()? == "secret\n");
        mount.unmount()
    });
}

#[test]
fn nothing_in_a_snapshot_can_be_changed_and_nothing_grants_privileges() {
    case(TOOLS, |case| {
        let script = "mkdir dir; echo old >file; cp /usr/bin/id plain; cp plain setuid; chmod 4755 setuid
            mknod -m 666 null c 1 3; sqlite3 db 'create table t(x); insert into t values (42)'";
        let (_site, mount) = start(case, script)?;
        let inside = |line: &str| sh(&mount, &format!("cd .snapshots/monday; {line}"));
        let changes = "echo >file,echo >>file,touch new,touch file,mkdir new,mkdir ../new,mkfifo new,ln -s a new,rm file,\
            rmdir dir,rmdir ../monday,chmod 0 file,chown 1 file,mv file new,ln file new,ln ../../file new,\
            mv ../../file new,setfattr -n user.a file,setfattr -x user.a file,setfacl -m u:1:r file";
        changes.split(',').try_for_each(|line| must_fail(inside(line)?, "Read-only file system"))?;
        must_fail(inside("ln file ../../new")?, "cross-device")?;

        let old = mount.path().join(".snapshots/monday");
        ensure!(inside("/bin/pwd -P")?.ok()?.trim() == old.display().to_string());
        ensure!(inside("flock file cat file; sync file .; stat -f . >/dev/null")?.ok()? == "old\n");
        ensure!(inside("sqlite3 db 'select x from t'")?.ok()? == "42\n");
        ensure!(as_user(&mount, 1001, "./setuid -u; echo >null; .snapshots/monday/plain -u")?.ok()? == "0\n1001\n");
        must_fail(as_user(&mount, 1001, ".snapshots/monday/setuid -u")?, "Permission denied")?;
        must_fail(as_user(&mount, 1001, "echo >.snapshots/monday/null")?, "Permission denied")?;
        ensure!(inside("cp -a setuid ../../copy; stat -c %a ../../copy")?.ok()? == "4755\n");

        let handle = Handle::of(&old.join("file"))?;
        ensure!(read_to_string(handle.open(mount.path(), libc::O_RDONLY)?)? == "old\n");
        // The kernel keeps the inode until its release is answered.
        let is_stale = || errno(handle.open(mount.path(), libc::O_RDONLY)) == Some(libc::ESTALE);
        eventually("the handle is stale", WITHIN, || evict_inodes(mount.path()).is_ok() && is_stale())?;
        mount.unmount()
    });
}

#[test]
fn the_directory_is_unlisted_follows_the_snapshots_and_yields_to_a_real_one() {
    case(MOUNT, |case| {
        let (site, mount) = start(case, "echo first >file")?;
        let (top, nodes) = (mount.path().join(".snapshots"), &site.nodes);
        ensure!(sh(&mount, "find . | sort")?.ok()? == ".\n./file\n");
        let first = File::open(top.join("monday/file"))?;
        ensure!(nodes.json(1, &["snapshot", "list", VOLUME])?["snapshots"][0]["mounted"] == false);
        nodes.brickctl(1, &["snapshot", "delete", VOLUME, "monday"])?.ok()?;
        sh(&mount, "echo second >file")?.ok()?;
        ["monday", "tuesday"].iter().try_for_each(|name| take(nodes, VOLUME, name))?;
        wait_for(&mount, &["monday", "tuesday"])?;
        ensure!(fs::read_to_string(top.join("monday/file"))? == "second\n");
        ensure!(errno(first.read_at(&mut [0], 0)) == Some(libc::ESTALE));
        let numbers =
            sh(&mount, "stat -c %i . file .snapshots .snapshots/* .snapshots/*/file | sort -u | wc -l")?.ok()?;
        ensure!(numbers.trim() == "7", "{numbers}");
        let images = site.dir.join(format!("brick-{VOLUME}-0/.brickfs/snapshots"));
        eventually("the deleted image is freed", WITHIN, || fs::read_dir(&images).is_ok_and(|it| it.count() == 2))?;

        let unread = File::open(top.join("tuesday/file"))?;
        ensure!(errno(fs::create_dir(&top)) == Some(libc::EEXIST));
        set_option(nodes, VOLUME, "off")?;
        eventually("the directory is gone", WITHIN, || !top.exists())?;
        ensure!(errno(unread.read_at(&mut [0], 0)) == Some(libc::ESTALE));
        sh(&mount, "mkdir .snapshots; touch .snapshots/real")?.ok()?;
        set_option(nodes, VOLUME, "on")?;
        let other = mount_locally(&site, "", "other", &[])?;
        ensure!(sh(&other, "ls .snapshots; rm -r .snapshots; ls .snapshots")?.ok()? == "real\nmonday\ntuesday\n");
        wait_for(&mount, &["monday", "tuesday"])?;
        drop((first, unread));
        other.unmount().and(mount.unmount())
    });
}

#[test]
fn subdirectory_mounts_and_restricted_clients_see_only_their_own_part() {
    case(MOUNT, |case| {
        let script = "mkdir a b b/closed; echo a >a/owner; echo b | tee b/owner b/private b/closed/file
            chmod 600 b/private; chmod 700 b/closed; chown -R 1001 b";
        let (site, mount) = start(case, script)?;
        sh(&mount, "mv a gone; mv b a; mkdir b")?.ok()?;
        // The directories move to a set that the snapshot does not have.
        let brickctl =
            |args: &[&str]| site.nodes.brickctl(1, &[&["volume", args[0], VOLUME], &args[1..]].concat())?.ok();
        let brick = |number: usize| brick_on(1, &site.dir.join(format!("brick-{VOLUME}-{number}")));
        brickctl(&["add-brick", &brick(2), "--force"])?;
        let status = || site.nodes.json(1, &["volume", "rebalance", VOLUME, "status"]);
        eventually("the layout has changed", WITHIN, || status().is_ok_and(|it| it["layout_change"].is_null()))?;
        brickctl(&["remove-brick", &brick(0), &brick(1), "start"])?;
        eventually("the sets are drained", WITHIN, || status().is_ok_and(|it| it["state"] == "completed"))?;

        for (dir, expected) in [("a", "closed\nowner\nprivate\nb\n"), ("b", "")] {
            let machine = site.add(1, dir, &["--volume", VOLUME, "--subdir", &format!("/{dir}")])?;
            let confined = site.mount(&machine, Some(&site.source(&[1], VOLUME)), "confined")?;
            for part in [confined, mount_locally(&site, &format!("/{dir}"), "part", &["-o", "enable-ino32"])?] {
                let seen = sh(&part, "cd .snapshots/monday; ls; [ ! -e owner ] || cat owner")?.ok()?;
                ensure!(seen == expected, "{dir}: {seen}");
                let ino = fs::metadata(part.path().join(".snapshots/monday"))?.ino();
                ensure!(part.path().ends_with("confined") || ino <= u32::MAX.into());
                part.unmount()?;
            }
        }

        let machine = site.add(1, "squashed", &["--squash-root"])?;
        let squashed = site.mount(&machine, Some(&site.source(&[1], VOLUME)), "squashed")?;
        for name in ["private", "closed/file"] {
            let line = format!("cat .snapshots/monday/b/{name}");
            as_user(&squashed, 1001, &line)?.ok()?;
            must_fail(sh(&squashed, &line)?, "Permission denied")?;
        }
        let frozen = mount_locally(&site, "@monday", "frozen", &[])?;
        ensure!(!frozen.path().join(".snapshots").exists());
        ensure!(site.nodes.json(1, &["snapshot", "list", VOLUME])?["snapshots"][0]["mounted"] == true);
        frozen.unmount().and(squashed.unmount()).and(mount.unmount())
    });
}

#[test]
fn after_a_crash_of_the_mount_old_descriptors_fail_and_paths_work() {
    case(MOUNT, |case| {
        let (_site, mount) = start(case, "mkdir dir; echo old >dir/file")?;
        sh(&mount, "echo new >dir/file")?.ok()?;
        let dir = mount.path().join(".snapshots/monday/dir");
        let (file, mut listing) = (File::open(dir.join("file"))?, fs::read_dir(&dir)?);
        for _ in 0..4 {
            restart(&mount)?;
            ensure!(sh(&mount, "ls .snapshots/monday/dir; cat .snapshots/monday/dir/file")?.ok()? == "file\nold\n");
        }
        ensure!(matches!(errno(file.read_at(&mut [0], 0)), Some(libc::ESTALE | libc::EIO)));
        ensure!(errno(listing.next().context("the directory seems empty")?) == Some(libc::ESTALE));
        drop((file, listing));
        mount.unmount()
    });
}

#[test]
fn nosnapdir_hides_the_directory_on_one_mount() {
    case(MOUNT, |case| {
        let (site, mount) = start(case, "echo secret >file")?;
        let hidden = mount_locally(&site, "", "hidden", &["-o", "nosnapdir"])?;
        for _ in 0..2 {
            must_fail(sh(&hidden, "cat .snapshots/monday/file")?, "No such file or directory")?;
            restart(&hidden)?;
        }
        for command in ["mkdir", "mkfifo", "touch", "ln file", "ln -s file", "mv file"] {
            must_fail(sh(&hidden, &format!("{command} .snapshots"))?, "Operation not permitted")?;
        }
        ensure!(sh(&mount, "cat .snapshots/monday/file")?.ok()? == "secret\n");
        let remounted = run(Command::new(program("brickfs")?).arg(mount.path()).args(["-o", "remount,nosnapdir"]))?;
        ensure!(remounted.stderr.contains("does not apply nosnapdir"), "{remounted:?}");
        Ok(())
    });
}
