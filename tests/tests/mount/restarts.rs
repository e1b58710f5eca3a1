//! A mount restarts by itself when its serving process dies.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::case;
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::copies::Copies;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mapping::Mapping;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::process::{Process, sleeping_in, worker_of};
use brickfs_tests::run::{program, run, shell};
use brickfs_tests::site::{self, Site, errno};
use brickfs_tests::{kernel_mounts, lease};
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const SOON: Duration = Duration::from_secs(20);
const EIO: Option<i32> = Some(libc::EIO);

fn open(path: &Path) -> std::io::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path)
}

pub fn wait_for_log(mount: &Mount, words: &str, count: usize) -> anyhow::Result<()> {
    eventually(words, SOON, || mount.log().matches(words).count() >= count).with_context(|| mount.log())
}

/// Kills the serving process, and waits until the next one serves.
pub fn restart(mount: &Mount) -> anyhow::Result<()> {
    let before = mount.log().matches("restarted").count();
    mount.process()?.kill()?;
    wait_for_log(mount, "restarted", before + 1)
}

/// The threads of a process, each with its name.
pub fn threads_of(process: &Process) -> Vec<(u32, String)> {
    let threads = fs::read_dir(format!("/proc/{}/task", process.pid())).into_iter().flatten().flatten();
    let describe = |thread: fs::DirEntry| {
        let name = fs::read_to_string(thread.path().join("comm")).ok()?;
        Some((thread.file_name().to_str()?.parse().ok()?, name.trim().to_owned()))
    };
    threads.filter_map(describe).collect()
}

/// A volume of one brick, and a mount of it with these options.
pub fn one_brick(dir: &Path, options: &str) -> anyhow::Result<(Cluster, Mount)> {
    let mut cluster = Cluster::empty(dir)?;
    cluster.add_started_volume(VOLUME, &[dir.join("brick")])?;
    let mount = Mount::start(&cluster.socket(), &format!("localhost:/{VOLUME}"), &dir.join("mnt"), &["-o", options])?;
    Ok((cluster, mount))
}

/// `restart` ends the serving process and waits for the next.
fn check_paths_and_descriptors(mount: &Mount, restart: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (root, bound) = (mount.path(), mount.path().with_extension("bound"));
    fs::create_dir_all(root.join("a/b/c"))?;
    fs::write(root.join("a/b/c/file"), "deep")?;
    shell("mkdir $2 && mount --bind $1/a/b $2", &[&root, &bound])?.ok()?;
    // Like a working directory, it holds an inode and nothing else.
    let held = rustix::fs::open(root.join("a/b/c"), OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let working = PathBuf::from(format!("/proc/self/fd/{}", held.as_raw_fd()));
    let ino = working.join("file").metadata()?.ino();
    for round in 0..2 {
        let append = |name| File::options().append(true).create(true).open(root.join(name));
        let (mut old, mut listing, directory) = (append("old")?, fs::read_dir(root)?, File::open(root)?);
        restart()?;
        ensure!(fs::read(working.join("file"))? == b"deep" && fs::read(bound.join("c/file"))? == b"deep");
        ensure!(bound.join("c/file").metadata()?.ino() == ino);
        fs::write(bound.join(format!("new{round}")), "new")?;
        ensure!(fs::read(working.join(format!("../new{round}")))? == b"new");
        // One of these would get the old descriptor's number, if numbers began anew.
        let others = (0..16).map(|_| append("other")).collect::<Result<Vec<_>, _>>()?;
        ensure!(errno(old.write_all(b"late")) == EIO && errno(old.sync_all()) == EIO);
        ensure!(errno(locks::set(&old, Lock::Exclusive, (0, 0))) == EIO);
        ensure!(listing.next().context("an empty listing")?.is_ok() && errno(directory.sync_all()) == EIO);
        ensure!(others[0].metadata()?.len() == 0 && root.join("old").metadata()?.len() == 0);
    }
    shell("umount $1 && rm -r $2/*", &[&bound, &root])?.ok().map(drop)
}

#[test]
fn bind_mounts_and_working_directories_work_again_and_old_writers_fail() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let modes = [("plain", "rw"), ("short", "loose,enable-ino32"), ("gateway", "gateway")];
        for (name, options) in modes {
            let mount = cluster.second_mount(name, &["-o", options])?;
            check_paths_and_descriptors(&mount, || restart(&mount)).context(options)?;
            mount.unmount()?;
        }
        Ok(())
    });
}

/// As in a pod. The client is confined, so it cannot ask a server for an inode by its number.
#[test]
fn the_first_process_of_a_pid_namespace_restarts_with_a_read_only_bundle_and_obeys_sigterm() {
    case(&[MOUNT, &[Need::Program("unshare")]].concat(), |case| {
        let (site, dir) = (Site::start(case, 1, 1)?, case.in_memory()?);
        let whole = site.mount(&site.add(1, "whole", &[])?, None, "whole")?;
        fs::create_dir(whole.path().join("part"))?;
        let (bundle, secret) =
            (site.bundle(1, "pod", &["--volume", site::VOLUME, "--subdir", "/part"])?, dir.join("secret"));
        shell("mkdir $2; cp -p $1 $2/bundle; mount --bind -o ro $2 $2", &[&bundle, &secret])?.ok()?;
        let before = ["unshare", "--pid", "--kill-child"].map(str::to_owned);
        let option = format!("bundle={}/bundle", secret.display());
        let mount = Mount::launch(&before, &["-o", &option], None, &dir.join("pod"))?;
        wait_for_log(&mount, "client add --shared", 1)?;
        let first = worker_of(mount.main_process()?.pid()).context("unshare has no child")?;
        check_paths_and_descriptors(&mount, || {
            let before = mount.log().matches("restarted").count();
            Process::open(worker_of(first).context("no worker")?)?.kill()?;
            wait_for_log(&mount, "restarted", before + 1)
        })?;
        Process::open(first)?.signal(Signal::TERM)?;
        ensure!(mount.wait()?.success() && kernel_mounts::find(&dir.join("pod")).is_none());
        Ok(())
    });
}

#[test]
fn cached_pages_are_dropped_and_fsync_reports_what_died_with_the_process() {
    case(MOUNT, |case| {
        let (cluster, mount) = one_brick(&case.in_memory()?, "rw")?;
        let [read, mapped, queued, synced] = ["read", "mapped", "queued", "synced"].map(|name| mount.path().join(name));
        [&read, &mapped, &queued].into_iter().try_for_each(|path| fs::write(path, [1; 8192]))?;
        let (reader, mapper, writer, syncer) = (open(&read)?, open(&mapped)?, open(&queued)?, open(&synced)?);
        syncer.write_all_at(b"safe", 0).and_then(|()| syncer.sync_all())?;
        reader.read_exact_at(&mut [0; 10], 0)?;
        let mut mapping = Mapping::of(&mapper, 4096, true)?;
        mapping.set(0, 2);
        // The first write fetches what later ones need.
        writer.write_all_at(b"x", 0).and_then(|()| writer.sync_all())?;
        cluster.brickd()?.signal(Signal::STOP)?;
        let killed = writer.write_all_at(b"queued", 0).map_err(Into::into).and_then(|()| mount.process()?.kill());
        cluster.brickd()?.signal(Signal::CONT)?;
        killed?;
        wait_for_log(&mount, "restarted", 1)?;

        eventually("the cached page is gone", SOON, || errno(reader.read_at(&mut [0; 10], 0)) == EIO)?;
        ensure!(errno(mapping.sync()) == EIO && fs::read(&mapped)? == [1; 8192]);
        let anew = open(&queued)?;
        ensure!(errno(anew.sync_all()) == EIO, "the loss is not reported");
        anew.sync_all()?;
        ensure!(errno(writer.sync_all()) == EIO && errno(writer.sync_all()) == EIO);
        open(&synced)?.sync_all()?;
        Ok(())
    });
}

fn flock(file: &File) -> std::io::Result<()> {
    Ok(rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive)?)
}

#[test]
fn readers_and_locks_survive_and_an_old_writer_shares_no_pages() {
    case(MOUNT, |case| {
        let (cluster, mount) = one_brick(&case.in_memory()?, "loose")?;
        let other = cluster.second_mount("other", &[])?;
        let [removed, shared] = ["removed", "shared"].map(|name| mount.path().join(name));
        [&removed, &shared].into_iter().try_for_each(|path| fs::write(path, [1; 4096]))?;
        let (reader, writer) = (File::open(&removed)?, open(&shared)?);
        fs::remove_file(&removed)?;
        flock(&writer)?;
        restart(&mount)?;

        rustix::fs::fadvise(&reader, 0, None, rustix::fs::Advice::DontNeed)?;
        reader.read_exact_at(&mut [0; 4096], 0)?;
        let (new, remote) = (open(&shared)?, open(&other.path().join("shared"))?);
        let mapping = Mapping::of(&new, 4096, true)?;
        ensure!(mapping.get(0) == 1 && errno(writer.write_at(&[2], 0)) == EIO && mapping.get(0) == 1);
        ensure!(locks::is_refused(&flock(&new)) && locks::is_refused(&flock(&remote)));
        rustix::fs::flock(&writer, FlockOperation::Unlock)?;
        Ok(flock(&remote)?)
    });
}

#[test]
fn a_file_that_is_closed_while_requests_are_refused_loses_its_lock() {
    case(MOUNT, |case| {
        let (mut cluster, mount) = one_brick(&case.in_memory()?, "timeout=1")?;
        let path = mount.path().join("lock");
        fs::write(&path, "")?;
        let holder = File::open(&path)?;
        flock(&holder)?;
        cluster.kill_brickd()?;
        mount.process()?.kill()?;
        drop(holder);
        // The kernel queues this behind the release.
        ensure!(errno(fs::read_dir(mount.path())) == EIO);
        cluster.start_brickd()?;
        eventually_ok("the lock is free", SOON, || Ok(flock(&File::open(&path)?)?))
    });
}

#[test]
fn a_mount_on_a_server_restarts_while_its_own_node_is_down() {
    case(MOUNT, |case| {
        let mut copies = Copies::start(case, 1, 3)?;
        let own = copies.primary(0, 1)?.0 % 3 + 1;
        let mount = copies.mount(own, "killed")?;
        fs::write(mount.path().join("file"), "kept")?;
        copies.nodes.kill(own)?;
        restart(&mount)?;
        ensure!(fs::read(mount.path().join("file"))? == b"kept");
        Ok(())
    });
}

#[test]
fn a_mount_restarts_without_the_file_of_its_bundle() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let machine = site.add(1, "host", &[])?;
        let mount = site.mount(&machine, None, "mnt")?;
        machine.bundles()?.into_iter().try_for_each(fs::remove_file)?;
        restart(&mount)?;
        Ok(fs::write(mount.path().join("file"), "text")?)
    });
}

#[test]
fn a_lost_backlog_fails_fsync_the_unmount_helper_and_the_exit_code() {
    case(MOUNT, |case| {
        // The new directory stays private to the dead process until its lease ends.
        lease::shorten_to(Duration::from_secs(6));
        let (cluster, mount) = one_brick(&case.in_memory()?, "writeback")?;
        let helper = || run(Command::new(program("brickfs")?).arg("--finish-writeback").arg(mount.path()));
        fs::create_dir_all(mount.path().join("delivered/sub"))?;
        helper()?.ok()?;
        restart(&mount)?;
        helper()?.ok()?;

        let new = mount.path().join("new");
        fs::create_dir(&new)?;
        let directory = File::open(&new)?;
        cluster.brickd()?.signal(Signal::STOP)?;
        let made = rustix::fs::mkdirat(&directory, "queued", Mode::RWXU);
        let killed = mount.process().and_then(|process| process.kill());
        cluster.brickd()?.signal(Signal::CONT)?;
        made.map_err(Into::into).and(killed)?;
        drop(directory);
        ensure!(errno(File::open(&new)?.sync_all()) == EIO);
        ensure!(helper()?.refused(32)?.contains("queued changes have failed"));
        ensure!(mount.log().contains("an unknown number of changes"), "{}", mount.log());
        mount.main_process()?.signal(Signal::TERM)?;
        ensure!(mount.wait()?.code() == Some(32));
        Ok(())
    });
}

#[test]
fn without_a_server_operations_time_out_and_the_mount_recovers_or_unmounts() {
    case(MOUNT, |case| {
        let (mut cluster, mount) = one_brick(&case.in_memory()?, "timeout=1")?;
        let path = mount.path().join("file");
        fs::write(&path, "kept")?;
        cluster.kill_brickd()?;
        mount.process()?.kill()?;
        ensure!(errno(fs::read_dir(mount.path())) == EIO);
        cluster.start_brickd()?;
        ensure!(eventually_ok("the mount works", SOON, || Ok(fs::read(&path)?))? == b"kept");

        cluster.kill_brickd()?;
        mount.process()?.kill()?;
        mount.main_process()?.signal(Signal::TERM)?;
        ensure!(mount.wait()?.success() && kernel_mounts::find(path.parent().context("no parent")?).is_none());
        Ok(())
    });
}

#[test]
fn killing_the_main_process_ends_the_mount() {
    case(MOUNT, |case| {
        let (_cluster, mount) = one_brick(&case.in_memory()?, "rw")?;
        let worker = mount.process()?;
        mount.main_process()?.kill()?;
        ensure!(worker.has_ended_within(SOON)?, "the serving process is left");
        ensure!(errno(fs::read_dir(mount.path())) == Some(libc::ENOTCONN));
        Ok(())
    });
}

/// A traced thread lasts until its tracer has waited for it, which makes the exit as slow as the test wants.
#[test]
#[allow(unsafe_code)]
fn a_slow_exit_fails_no_requests() {
    case(MOUNT, |case| {
        let (_cluster, mount) = one_brick(&case.in_memory()?, "rw")?;
        let (worker, null) = (mount.process()?, std::ptr::null_mut::<libc::c_void>());
        wait_for_log(&mount, "mounted", 1)?;
        let thread = threads_of(&worker).into_iter().find(|(_, name)| name == "brickfs-signals");
        let thread = thread.context("no signal thread")?.0.cast_signed();
        // SAFETY: this request reads and writes no memory.
        ensure!(unsafe { libc::ptrace(libc::PTRACE_SEIZE, thread, null, null) } == 0);
        worker.signal(Signal::KILL)?;
        let has_ended = worker.has_ended_within(Duration::from_secs(2));
        // SAFETY: the status pointer may be null.
        ensure!(unsafe { libc::waitpid(thread, null.cast(), libc::__WALL) } == thread && !has_ended?);
        wait_for_log(&mount, "restarted", 1)?;
        ensure!(!mount.log().contains("failing them"), "{}", mount.log());
        Ok(())
    });
}

#[test]
fn a_refused_lookup_keeps_the_mounts_inside_the_volume() {
    case(MOUNT, |case| {
        let (mut cluster, mount) = one_brick(&case.in_memory()?, "loose,timeout=1")?;
        let (inner, worker) = (mount.path().join("inner"), mount.process()?);
        shell("mkdir $1 && mount -t tmpfs none $1", &[&inner])?.ok()?;
        // The kernel asks for a name only after it has expired, and only once it has the parent's attributes.
        std::thread::sleep(Duration::from_millis(1_100));
        let refreshed = Instant::now();
        fs::read_dir(mount.path()).and_then(|_| mount.path().metadata())?;
        worker.signal(Signal::STOP)?;
        let stat = Command::new("stat").arg(&inner).env("LC_ALL", "C").stderr(Stdio::piped()).spawn()?;
        let asked = eventually("the lookup waits", SOON, || sleeping_in(stat.id()) == "request_wait_answer");
        let is_lookup = refreshed.elapsed() < Duration::from_millis(900);
        asked.and(cluster.kill_brickd()).and(worker.kill())?;
        let error = String::from_utf8(stat.wait_with_output()?.stderr)?;
        ensure!(error.contains("Cannot allocate memory") || !is_lookup, "{error}");
        cluster.start_brickd()?;
        wait_for_log(&mount, "restarted", 1)?;
        shell("umount $1", &[&inner])?.ok().map(drop).context("the inner mount is gone")
    });
}

#[test]
fn without_a_timeout_a_stopped_or_replaced_volume_fails_operations_after_a_restart() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let mount =
            site.mount_with(&site.add(1, "host", &[])?, Some(&site.source(&[1], site::VOLUME)), "mnt", "timeout=0")?;
        let volume = |verb| site.nodes.brickctl(1, &["volume", verb, site::VOLUME])?.ok();
        let fails = || {
            let ran = shell("LC_ALL=C timeout -s KILL 20 stat -f $1", &[&mount.path()])?;
            ensure!(format!("{ran:?}").contains("Input/output error"), "{ran:?}");
            Ok(())
        };
        volume("stop")?;
        mount.process()?.kill()?;
        fails()?;
        volume("start")?;
        wait_for_log(&mount, "restarted", 1)?;
        fs::write(mount.path().join("file"), "text")?;

        volume("stop").and_then(|_| volume("delete"))?;
        site.nodes.make_volume_over(1, site::VOLUME, 1, &[site.dir.join("another-brick")])?;
        mount.process()?.kill()?;
        fails()
    });
}

#[test]
fn the_mount_command_warns_of_a_bundle_that_cannot_be_renewed() {
    case(MOUNT, |case| {
        let site = Site::start(case, 1, 1)?;
        let (secret, point) = (site.dir.join("secret"), site.dir.join("mnt"));
        let [plain, shared] =
            [("plain", &[][..]), ("shared", &["--shared"])].map(|(name, args)| site.bundle(1, name, args));
        let plain = plain?;
        shell("mkdir $3 $4; cp -p $1 $2 $3; mount --bind -o ro $3 $3", &[&plain, &shared?, &secret, &point])?.ok()?;
        for (bundle, warns) in
            [(secret.join("plain.bundle"), true), (secret.join("shared.bundle"), false), (plain, false)]
        {
            let source = site.source(&[1], site::VOLUME);
            let line = "$1 --bundle $2 $3 $4 2>&1 && umount $4";
            let said = shell(line, &[&program("brickfs")?, &bundle, &source, &point])?.ok()?;
            ensure!(said.lines().count() == usize::from(warns) && said.contains("add --shared") == warns, "{said}");
        }
        Ok(())
    });
}
