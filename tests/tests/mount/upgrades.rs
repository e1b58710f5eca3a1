//! `brickfs --upgrade` replaces the serving program, or leaves the old one in place.

use crate::restarts::{one_brick, restart};
use crate::snapshot_directory::{set_option, take, wait_for};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{case, say};
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mapping::Mapping;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::process::{Process, sleeping_in};
use brickfs_tests::run::{Ran, program, run, shell};
use brickfs_tests::site::{self, Site, errno};
use brickfs_tests::watchdog;
use rustix::fs::FlockOperation;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(20);
const FAILED: i32 = 32;
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn open(path: &Path) -> std::io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

fn try_upgrade(point: &Path) -> anyhow::Result<Ran> {
    run(Command::new(program("brickfs")?).arg("--upgrade").arg(point))
}

pub fn upgrade(mount: &Mount) -> anyhow::Result<()> {
    let before = mount.process()?;
    let printed = try_upgrade(mount.path())?.ok().with_context(|| mount.log())?;
    say(printed.trim());
    ensure!(printed.contains(&format!("from {VERSION} to {VERSION}")), "{printed}");
    ensure!(before.has_ended_within(Duration::ZERO)?, "the old process is left");
    Ok(())
}

fn must_fail(point: &Path, words: &str) -> anyhow::Result<()> {
    let line = try_upgrade(point)?.refused(FAILED)?;
    ensure!(line.contains(words), "{words:?} is not in {line:?}");
    Ok(())
}

fn program_of(mount: &Mount) -> anyhow::Result<PathBuf> {
    Ok(fs::read_link(format!("/proc/{}/exe", mount.process()?.pid()))?)
}

fn flock(file: &File) -> std::io::Result<()> {
    Ok(rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive)?)
}

/// flock(1), once it waits in the mount.
fn wait_for_flock(path: &Path) -> anyhow::Result<Child> {
    let child = Command::new("flock").arg(path).arg("true").spawn()?;
    let call = || fs::read_to_string(format!("/proc/{}/syscall", child.id())).unwrap_or_default();
    eventually("flock waits", SOON, || call().starts_with(&format!("{} ", libc::SYS_flock)))?;
    Ok(child)
}

fn exit_code(mut child: Child) -> anyhow::Result<Option<i32>> {
    ensure!(Process::open(child.id())?.has_ended_within(SOON)?, "it sleeps in {}", sleeping_in(child.id()));
    Ok(child.wait()?.code())
}

fn check_open_files(mount: &Mount, other: &Mount, has_pages: bool) -> anyhow::Result<()> {
    let (root, remote) = (mount.path().join("dir"), other.path().join("dir"));
    fs::create_dir_all(root.join("list"))?;
    (0..150).try_for_each(|number| File::create(root.join(format!("list/{number:0240}"))).map(drop))?;
    let [written, unlinked] = ["written", "unlinked"].map(|name| open(&root.join(name)));
    let (written, unlinked, directory) = (written?, unlinked?, File::open(&root)?);
    let mut appended = File::options().append(true).create(true).open(root.join("appended"))?;
    [&written, &unlinked].into_iter().try_for_each(|file| file.write_all_at(&[1; 8192], 0))?;
    fs::remove_file(root.join("unlinked"))?;
    appended.write_all(b"one ")?;
    locks::set(&written, Lock::Exclusive, (5, 10))?;
    let mut mapping = has_pages.then(|| Mapping::of(&written, 4096, true)).transpose()?;
    mapping.iter_mut().for_each(|mapping| mapping.set(0, 2));
    let mut listing = fs::read_dir(root.join("list"))?;
    listing.next().context("an empty listing")??;

    upgrade(mount).and_then(|()| upgrade(mount))?;

    ensure!(listing.collect::<Result<Vec<_>, _>>()?.len() == 149);
    ensure!(written.metadata()?.ino() == root.join("written").metadata()?.ino());
    appended.write_all(b"two")?;
    written.write_all_at(&[3], 5000)?;
    mapping.iter().try_for_each(Mapping::sync)?;
    [&written, &unlinked, &appended, &directory].into_iter().try_for_each(File::sync_all)?;
    rustix::fs::syncfs(&directory)?;
    rustix::fs::fadvise(&unlinked, 0, None, rustix::fs::Advice::DontNeed)?;
    unlinked.read_exact_at(&mut [0; 8192], 0)?;
    let stored = fs::read(remote.join("written"))?;
    ensure!(
        (stored[0], stored[5000]) == (1 + u8::from(has_pages), 3) && fs::read(remote.join("appended"))? == b"one two"
    );
    let rival = open(&remote.join("written"))?;
    ensure!(locks::is_refused(&locks::set(&rival, Lock::Shared, (14, 1))));
    locks::set(&written, Lock::None, (0, 0))?;
    locks::set(&rival, Lock::Shared, (14, 1))?;
    Ok(fs::remove_dir_all(&root)?)
}

#[test]
fn open_files_mappings_listings_and_locks_carry_on() {
    case(MOUNT, |case| {
        let (cluster, other) = one_brick(&case.in_memory()?, "rw")?;
        for (name, options) in
            [("plain", "rw"), ("short", "loose,enable-ino32"), ("gateway", "gateway"), ("queued", "writeback")]
        {
            let mount = cluster.second_mount(name, &["-o", options])?;
            check_open_files(&mount, &other, name != "gateway").context(options)?;
            ensure!(!mount.log().contains("ERROR"), "{}", mount.log());
            mount.unmount()?;
        }
        Ok(())
    });
}

#[test]
fn a_remote_mount_keeps_its_open_files_and_directories_in_a_snapshot() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let mount = site.mount(&site.add(1, "host", &[])?, None, "mnt")?;
        fs::write(mount.path().join("file"), "old")?;
        take(&site.nodes, site::VOLUME, "monday").and_then(|()| set_option(&site.nodes, site::VOLUME, "on"))?;
        wait_for(&mount, &["monday"])?;
        fs::write(mount.path().join("file"), "new")?;
        let monday = mount.path().join(".snapshots/monday");
        let (file, listing) = (File::open(monday.join("file"))?, fs::read_dir(&monday)?);
        upgrade(&mount)?;
        ensure!(std::io::read_to_string(&file)? == "old" && listing.collect::<Result<Vec<_>, _>>()?.len() == 1);
        ensure!(file.metadata()?.ino() == monday.join("file").metadata()?.ino());
        Ok(())
    });
}

#[test]
fn a_blocked_lock_request_is_granted_later_or_ended_by_a_signal() {
    case(&[MOUNT, &[Need::Program("flock")]].concat(), |case| {
        let (cluster, mount) = one_brick(&case.in_memory()?, "rw")?;
        let other = cluster.second_mount("other", &[])?;
        let (holder, path) = (open(&other.path().join("lock"))?, mount.path().join("lock"));
        flock(&holder)?;
        let [mut patient, interrupted, killed] =
            [wait_for_flock(&path)?, wait_for_flock(&path)?, wait_for_flock(&path)?];
        upgrade(&mount).and_then(|()| upgrade(&mount))?;
        Process::open(killed.id())?.signal(Signal::KILL)?;
        Process::open(interrupted.id())?.signal(Signal::TERM)?;
        ensure!(exit_code(killed)?.is_none() && exit_code(interrupted)?.is_none());

        // Its SIGALRM may come at any step of an upgrade.
        let timed = Command::new("flock").args(["--wait", "2", "-E", "7"]).arg(&path).arg("true").spawn()?;
        while !Process::open(timed.id())?.has_ended_within(Duration::ZERO)? {
            upgrade(&mount)?;
        }
        ensure!(exit_code(timed)? == Some(7) && patient.try_wait()?.is_none());
        drop(holder);
        ensure!(exit_code(patient)? == Some(0));
        Ok(())
    });
}

#[test]
fn the_new_program_serves_after_a_crash_even_if_its_file_is_gone() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let ((_cluster, mount), new) = (one_brick(&dir, "rw")?, dir.join("new-brickfs"));
        shell("cp $1 $2; $2 --upgrade $3/", &[&program("brickfs")?, &new, &mount.path()])?.ok()?;
        ensure!(program_of(&mount)? == new);
        ensure!(fs::read(format!("/proc/{}/comm", mount.process()?.pid()))? == b"brickfs\n");
        fs::remove_file(&new)?;
        let writer = open(&mount.path().join("file"))?;
        restart(&mount)?;
        ensure!(program_of(&mount)?.to_string_lossy().contains("new-brickfs"));
        upgrade(&mount)?;
        ensure!(errno(writer.write_at(b"late", 0)) == Some(libc::EIO), "an upgrade hides the crash");
        drop(writer);
        fs::write(mount.path().join("file"), "new")?;
        mount.main_process()?.signal(Signal::TERM)?;
        ensure!(mount.wait()?.success());
        Ok(())
    });
}

/// While the server is stopped, the new program waits for it. `fault` gets its process.
fn fail_trial(cluster: &Cluster, mount: &Mount, fault: Option<Signal>, words: &str) -> anyhow::Result<()> {
    let old = mount.process()?.pid();
    cluster.brickd()?.signal(Signal::STOP)?;
    let failed = watchdog::scope(|scope| {
        let command = scope.spawn(|| must_fail(mount.path(), words));
        let main = mount.main_process()?.pid();
        let is_new = |process: &Process| ![old, main].contains(&process.pid());
        let new =
            eventually_ok("the new program starts", SOON, || mount.process().ok().filter(is_new).context("none"))?;
        fault.into_iter().try_for_each(|signal| new.signal(signal))?;
        command.join().expect("the command's thread panicked")
    });
    cluster.brickd()?.signal(Signal::CONT)?;
    failed.with_context(|| mount.log())
}

#[test]
fn the_old_program_goes_on_if_the_new_one_dies_hangs_or_reaches_no_server() {
    case(&[MOUNT, &[Need::Program("flock")]].concat(), |case| {
        let (cluster, mount) = one_brick(&case.in_memory()?, "rw")?;
        let (path, other) = (mount.path().join("file"), cluster.second_mount("other", &[])?);
        let file = open(&path)?;
        flock(&file)?;
        let mut waiter = wait_for_flock(&path)?;
        let faults = [
            (Some(Signal::KILL), "has ended"),
            (Some(Signal::STOP), "was not ready"),
            (None, "a server does not answer"),
        ];
        for (round, (fault, words)) in (0..).zip(faults) {
            file.write_all_at(b"x", round).and_then(|()| file.sync_all())?;
            fail_trial(&cluster, &mount, fault, words)?;
            // The next old program is not the keeper's own.
            upgrade(&mount)?;
        }
        ensure!(!mount.log().contains("fuser"), "{}", mount.log());
        file.write_all_at(b"y", 3).and_then(|()| file.sync_all())?;
        ensure!(fs::read(other.path().join("file"))? == b"xxxy" && waiter.try_wait()?.is_none());
        ensure!(locks::is_refused(&flock(&open(&other.path().join("file"))?)));
        drop(file);
        ensure!(exit_code(waiter)? == Some(0));
        mount.unmount()
    });
}

#[test]
fn the_mount_restarts_if_neither_program_can_read_the_state() {
    case(MOUNT, |case| {
        let (cluster, mount) = one_brick(&case.in_memory()?, "rw")?;
        fs::write(mount.path().join("file"), "kept")?;
        let held = || fs::read_dir(format!("/proc/{}/fd", mount.main_process().ok()?.pid())).ok();
        let is_state =
            |path: &PathBuf| fs::read_link(path).is_ok_and(|it| it.to_string_lossy().contains("brickfs-handover"));
        cluster.brickd()?.signal(Signal::STOP)?;
        let failed = watchdog::scope(|scope| {
            let command = scope.spawn(|| must_fail(mount.path(), "see the mount's log"));
            let find = || held().and_then(|all| all.flatten().map(|it| it.path()).find(is_state)).context("none");
            File::create(eventually_ok("the main process holds the state", SOON, find)?)?;
            eventually("the mount gives the state up", SOON, || find().is_err())?;
            cluster.brickd()?.signal(Signal::CONT).and(command.join().expect("the command's thread panicked"))
        });
        cluster.brickd()?.signal(Signal::CONT).and(failed)?;
        eventually("the mount restarts", SOON, || mount.log().contains("restarted"))?;
        ensure!(fs::read(mount.path().join("file"))? == b"kept");
        Ok(())
    });
}

#[test]
fn an_upgrade_that_cannot_drain_changes_nothing() {
    case(&[MOUNT, &[Need::Program("flock")]].concat(), |case| {
        let (cluster, mount) = one_brick(&case.in_memory()?, "rw")?;
        let (path, worker) = (mount.path().join("file"), mount.process()?);
        let file = open(&path)?;
        flock(&file)?;
        let waiter = wait_for_flock(&path)?;
        cluster.brickd()?.signal(Signal::STOP)?;
        let mut maker = Command::new("mkdir").arg(mount.path().join("made")).spawn()?;
        let failed = eventually("mkdir waits", SOON, || sleeping_in(maker.id()) == "request_wait_answer")
            .and_then(|()| must_fail(mount.path(), &format!("version {VERSION} goes on serving")));
        cluster.brickd()?.signal(Signal::CONT)?;
        failed?;
        ensure!(maker.wait()?.success() && mount.process()?.pid() == worker.pid());
        file.write_all_at(b"x", 0).and_then(|()| file.sync_all())?;
        drop(file);
        ensure!(exit_code(waiter)? == Some(0));
        Ok(())
    });
}

#[test]
fn a_mount_keeps_its_connections_if_it_could_not_open_new_ones() {
    case(MOUNT, |case| {
        let site = Site::start(case, 2, 2)?;
        let mount =
            Mount::start(&site.nodes.socket(1), &format!("localhost:/{}", site::VOLUME), &site.dir.join("mnt"), &[])?;
        let worker = mount.process()?.pid();
        // Without the first, the mount could not reconnect to its own node, and without the second not to the other.
        for needed in [site.nodes.socket(1), site.nodes.state_dir(1).join("tls/node.pem")] {
            (0..16).try_for_each(|name| fs::write(mount.path().join(name.to_string()), "before"))?;
            fs::rename(&needed, needed.with_extension("away"))?;
            must_fail(mount.path(), "takes no new connections")?;
            (0..16).try_for_each(|name| fs::write(mount.path().join(name.to_string()), "after"))?;
            fs::rename(needed.with_extension("away"), &needed)?;
        }
        ensure!(mount.process()?.pid() == worker);
        upgrade(&mount)
    });
}

#[test]
fn of_two_commands_at_once_one_upgrades_and_the_other_is_told_to_wait() {
    case(MOUNT, |case| {
        let (_cluster, mount) = one_brick(&case.in_memory()?, "rw")?;
        let worker = mount.process()?;
        worker.signal(Signal::STOP)?;
        let mut results = watchdog::scope(|scope| {
            let commands = [(); 2].map(|()| scope.spawn(|| try_upgrade(mount.path())));
            let refused = eventually("one is refused", SOON, || commands.iter().any(|it| it.is_finished()));
            worker.signal(Signal::CONT).and(refused)?;
            commands
                .into_iter()
                .map(|it| it.join().expect("a command's thread panicked"))
                .collect::<anyhow::Result<Vec<_>>>()
        })?;
        results.sort_by_key(|ran| ran.code);
        ensure!(results.remove(1).refused(FAILED)?.contains("another upgrade of it is running"));
        results.remove(0).ok().map(drop)
    });
}

#[test]
fn what_cannot_be_upgraded_is_refused_in_one_line() {
    case(&[MOUNT, &[Need::Program("setpriv")]].concat(), |case| {
        let dir = case.in_memory()?;
        let (cluster, mount) = one_brick(&dir, "rw")?;
        let (worker, inside) = (mount.process()?.pid(), mount.path().join("brickfs"));
        fs::copy(program("brickfs")?, &inside)?;
        must_fail(&dir, "not a BrickFS mount point")?;
        must_fail(&inside, "not a BrickFS mount point")?;
        must_fail(&dir.join("absent"), "No such file")?;
        let line = shell("$1 --upgrade $2", &[&inside, &mount.path()])?.refused(FAILED)?;
        ensure!(line.contains("stored on that mount"), "{line}");
        let as_user = "cd $1; setpriv --reuid 65534 --regid 65534 --clear-groups ./brickfs --upgrade .";
        ensure!(shell(as_user, &[&mount.path()])?.refused(FAILED)?.contains("only root"));

        // Earlier releases have no socket.
        let device = mount.path().metadata()?.dev();
        fs::remove_file(format!("/run/brickfs-mounts/{}:{}", rustix::fs::major(device), rustix::fs::minor(device)))?;
        must_fail(mount.path(), "a release before 0.5.0")?;
        ensure!(mount.process()?.pid() == worker);

        let before = ["prlimit", "--fsize=1000000"].map(str::to_owned);
        let (socket, source) = (cluster.socket().display().to_string(), format!("localhost:/{VOLUME}"));
        let limited = Mount::launch(&before, &["--socket", &socket], Some(&source), &dir.join("limited"))?;
        must_fail(limited.path(), "ulimit -f")
    });
}

#[test]
fn a_background_mount_is_upgraded_through_a_bind_mount_after_its_configuration_has_broken() {
    case(MOUNT, |case| {
        let (dir, brickfs) = (case.in_memory()?, program("brickfs")?);
        let (cluster, other) = one_brick(&dir, "rw")?;
        fs::create_dir(other.path().join("part"))?;
        let script = r#"set -e; cd "$1"; mkdir point bound; printf 'socket = "%s"\n' "$2" >client.toml
            "$3" -o "config=$PWD/client.toml,log-file=$PWD/background.log" point
            mount --bind point/part bound; umount point
            exec 3>bound/file; echo one >&3; echo broken >client.toml
            "$3" --upgrade bound; echo two >&3; exec 3>&-; umount bound"#;
        shell(script, &[&dir, &cluster.socket(), &brickfs])?.ok()?;
        ensure!(fs::read(other.path().join("part/file"))? == b"one\ntwo\n");
        let log = || fs::read_to_string(dir.join("background.log")).unwrap_or_default();
        eventually("the new program logs its end", SOON, || log().contains("unmounted"))
    });
}
