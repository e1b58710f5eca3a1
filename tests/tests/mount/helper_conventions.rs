//! The conventions of mount(8): `-f`, `-s`, `-N`, generic options, a second mount, the log, and SIGTERM without root.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::kernel_mounts;
use brickfs_tests::needs::Need;
use brickfs_tests::process::{Process, find_processes};
use brickfs_tests::run::{Ran, program, project_dir, run};
use brickfs_tests::site::Site;
use rustix::process::Signal;
use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const NEEDS: &[Need] =
    &[Need::Root, Need::Fuse, Need::Program("unshare"), Need::Program("nsenter"), Need::Program("fusermount3")];
const SOON: Duration = Duration::from_secs(20);
const UNMOUNT_ALL: &str = "umount -a -c -l -t fuse.brickfs";
/// Defines `pause PID`. `kill` alone returns while the threads of the process still run.
const PAUSE: &str = "pause() { kill -STOP $1 && until grep -q '^State:.T' /proc/$1/status; do sleep 0.01; done; }";

/// A mount namespace in which the helpers are installed, everybody may open /dev/fuse, and /dev/log is `DIR/syslog`.
struct Sandbox {
    keeper: Child,
    dir: PathBuf,
}

impl Sandbox {
    fn new(case: &Case) -> anyhow::Result<Sandbox> {
        let dir = case.in_memory()?;
        for name in ["sbin", "dev", "point"] {
            fs::create_dir(dir.join(name)).at(&dir)?;
        }
        let programs = program("brickfs")?.parent().context("no parent")?.display().to_string();
        for name in ["sbin/mount.brickfs", "sbin/umount.fuse.brickfs"] {
            let (script, helper) = (fs::read_to_string(project_dir().join("deploy").join(name))?, dir.join(name));
            fs::write(&helper, script.replace("\nPATH=\"", &format!("\nPATH=\"{programs}:"))).at(&helper)?;
            fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).at(&helper)?;
        }
        let setup = format!(
            "{UNMOUNT_ALL}; set -e; ln -s {programs}/brickfs sbin
             mount -t overlay overlay -o lowerdir=$PWD/sbin:/sbin/ /sbin/
             mount -t tmpfs -o mode=755 tmpfs dev; cp -a /dev/null /dev/urandom /dev/fuse dev; chmod 666 dev/fuse
             mkdir dev/shm; mount --rbind /dev/shm dev/shm; ln -s $PWD/syslog dev/log; mount --move dev /dev
             echo ready; exec cat"
        );
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--propagation", "private", "sh", "-c", &setup]).current_dir(&dir);
        let mut sandbox = Sandbox { keeper: unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?, dir };
        let mut line = String::new();
        BufReader::new(sandbox.keeper.stdout.take().context("no pipe")?).read_line(&mut line)?;
        ensure!(line == "ready\n", "cannot set up the mount namespace");
        Ok(sandbox)
    }

    /// Also starts a server with a volume, and writes an fstab with a line for it.
    fn with_volume(case: &Case) -> anyhow::Result<(Cluster, Sandbox)> {
        let dir = case.in_memory()?;
        let mut cluster = Cluster::empty(&dir)?;
        cluster.add_started_volume(VOLUME, &[dir.join("brick")])?;
        let sandbox = Sandbox::new(case)?;
        let (point, socket) = (sandbox.point(), cluster.socket());
        let line = format!("localhost:/{VOLUME} {} brickfs socket={} 0 0\n", point.display(), socket.display());
        fs::write(sandbox.dir.join("fstab"), line)?;
        Ok((cluster, sandbox))
    }

    fn point(&self) -> PathBuf {
        self.dir.join("point")
    }

    /// Runs a line of shell inside, in the sandbox's directory.
    fn shell(&self, line: &str) -> anyhow::Result<Ran> {
        let mut nsenter = Command::new("nsenter");
        nsenter.args(["--mount", "--target", &self.keeper.id().to_string(), "timeout", "20", "sh", "-c"]);
        run(nsenter.arg(format!("{PAUSE}; cd \"$0\" && {line}")).arg(&self.dir))
    }

    /// The lines of the mount table for the mount point.
    fn mounts(&self) -> Vec<String> {
        let table = fs::read_to_string(format!("/proc/{}/mounts", self.keeper.id())).unwrap_or_default();
        let point = format!(" {} ", self.point().display());
        table.lines().filter(|line| line.contains(&point)).map(str::to_owned).collect()
    }

    /// Sends SIGTERM to the mount's process, which must unmount and exit.
    fn terminate_mount(&self) -> anyhow::Result<()> {
        let pids = find_processes("brickfs", &self.point());
        let process = Process::open(*pids.first().context("the mount has no process")?)?;
        process.signal(Signal::TERM)?;
        ensure!(process.has_ended_within(SOON)?, "brickfs ignores SIGTERM");
        ensure!(self.mounts().is_empty(), "still mounted: {:?}", self.mounts());
        Ok(())
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        self.shell(UNMOUNT_ALL).ok();
        self.keeper.kill().ok();
        self.keeper.wait().ok();
    }
}

#[test]
fn a_fake_mount_checks_the_options_and_mounts_nothing() {
    case(NEEDS, |case| {
        let (_cluster, sandbox) = Sandbox::with_volume(case)?;
        sandbox.shell("mount -fav -T fstab")?.ok()?;
        sandbox.shell("/sbin/mount.brickfs localhost:/vol point -f -o rw")?.ok()?;
        ensure!(sandbox.shell("mount -f -T fstab -o colour=red $PWD/point")?.refused(1)?.contains("colour"));
        ensure!(sandbox.mounts().is_empty(), "{:?}", sandbox.mounts());
        Ok(())
    });
}

#[test]
fn a_plain_umount_reports_a_queued_change_that_has_failed() {
    case(NEEDS, |case| {
        let (cluster, sandbox) = Sandbox::with_volume(case)?;
        let (brickd, brick) = (cluster.brickd()?.pid(), cluster.bricks()[0].display());
        let line = format!(
            "mkdir -p /run/mount && mount -t tmpfs tmpfs /run/mount || exit
             mount -T fstab -o writeback $PWD/point && mkdir point/new || exit
             (cd point/new; pause {brickd}; mkdir sub; mkdir {brick}/new/sub; kill -CONT {brickd})
             umount $PWD/point; echo $?; cat /run/mount/utab"
        );
        let output = sandbox.shell(&line)?.ok()?;
        ensure!(output.trim() == "32" && sandbox.mounts().is_empty(), "{output}: {:?}", sandbox.mounts());
        Ok(())
    });
}

#[test]
fn umount_waits_for_queued_changes_and_for_nothing_else() {
    case(NEEDS, |case| {
        let (cluster, sandbox) = Sandbox::with_volume(case)?;
        let (brickd, brick) = (cluster.brickd()?.pid(), cluster.bricks()[0].display());
        let socket = cluster.socket().display().to_string();
        // -c is how systemd calls it.
        let queued = format!(
            "mount -T fstab -o writeback $PWD/point && mkdir point/new || exit
             (cd point/new; pause {brickd}; mkdir sub; echo text >sub/file)
             (sleep 1; kill -CONT {brickd}) & umount -c $PWD/point && cat {brick}/new/sub/file"
        );
        let ordinary = format!(
            "true; brickfs -f --socket {socket} point & until mountpoint -q point; do sleep 0.1; done
             kill -STOP $! && timeout 10 umount -c $PWD/point; echo $?; kill -CONT $!"
        );
        for (line, expected) in [(queued, "text"), (ordinary, "0")] {
            let output = sandbox.shell(&line)?.ok()?;
            ensure!(output.trim() == expected && sandbox.mounts().is_empty(), "{output}: {:?}", sandbox.mounts());
        }
        Ok(())
    });
}

#[test]
fn a_second_mount_of_the_same_volume_on_a_directory_is_refused() {
    case(NEEDS, |case| {
        let (_cluster, sandbox) = Sandbox::with_volume(case)?;
        sandbox.shell("mount -T fstab $PWD/point")?.ok()?;
        let line = sandbox.shell("mount -T fstab $PWD/point")?.refused(32)?;
        ensure!(line.contains("already mounted") && sandbox.mounts().len() == 1, "{line}: {:?}", sandbox.mounts());
        Ok(())
    });
}

#[test]
fn generic_options_reach_the_kernel_and_sloppy_ignores_unknown_ones() {
    case(NEEDS, |case| {
        let (_cluster, sandbox) = Sandbox::with_volume(case)?;
        sandbox.shell("mount -s -T fstab -o lazytime,nosymfollow,colour=red $PWD/point")?.ok()?;
        let shown = sandbox.mounts().concat();
        ensure!(shown.contains("lazytime") && shown.contains("nosymfollow"), "{shown}");
        sandbox.shell("echo text > point/file && ln -s file point/link && ! cat point/link")?.ok()?;
        sandbox.shell("mount -o remount,symfollow $PWD/point && cat point/link")?.ok()?;
        // mount(8) itself removes SELinux options where SELinux is off.
        let context = r#"'context="system_u:object_r:fusefs_t:s0:c1,c2"'"#;
        sandbox.shell(&format!("/sbin/mount.brickfs localhost:/vol point -f -o {context}"))?.ok()?;
        Ok(())
    });
}

#[test]
fn a_mount_into_another_namespace_shows_only_there() {
    case(NEEDS, |case| {
        let ((_cluster, outer), inner) = (Sandbox::with_volume(case)?, Sandbox::new(case)?);
        let options = fs::read_to_string(outer.dir.join("fstab"))?;
        let options = options.split(' ').nth(3).context("no options")?;
        let (pid, point) = (inner.keeper.id(), inner.point());
        outer.shell(&format!("mount -N {pid} -t brickfs -o {options} localhost:/vol {}", point.display()))?.ok()?;
        ensure!(inner.mounts().len() == 1 && kernel_mounts::find(&point).is_none(), "{:?}", inner.mounts());
        inner.shell("echo text > point/file")?.ok()?;
        outer.shell(&format!("test ! -e {}/file", point.display()))?.ok()?;
        inner.terminate_mount()
    });
}

#[test]
fn a_background_mount_logs_to_syslog_unless_a_file_is_named() {
    case(NEEDS, |case| {
        let (_cluster, sandbox) = Sandbox::with_volume(case)?;
        let syslog = UnixDatagram::bind(sandbox.dir.join("syslog"))?;
        syslog.set_read_timeout(Some(SOON))?;
        sandbox.shell("mount -T fstab $PWD/point && umount point")?.ok()?;
        let mut message = [0; 4096];
        loop {
            let length = syslog.recv(&mut message).context("the mount was not logged")?;
            let message = String::from_utf8_lossy(&message[..length]);
            if message.contains(" mounted") {
                let names_point = message.contains(&sandbox.point().display().to_string());
                ensure!(message.starts_with("<30>brickfs[") && names_point, "{message}");
                break;
            }
        }
        for (level, has_info) in [("INFO", true), ("WARNING", false)] {
            let options = format!("log-file=$PWD/{level}.log,log-level={level}");
            sandbox.shell(&format!("mount -T fstab -o {options} $PWD/point && umount point"))?.ok()?;
            let log = fs::read_to_string(sandbox.dir.join(format!("{level}.log")))?;
            ensure!(log.contains(" mounted") == has_info, "{level}: {log}");
        }
        let line = sandbox.shell("mount -T fstab -o log-level=LOUD $PWD/point")?.refused(1)?;
        ensure!(line.contains("'LOUD' is not a log level"), "{line}");
        Ok(())
    });
}

#[test]
fn a_mount_of_an_ordinary_user_ends_on_sigterm() {
    case(NEEDS, |case| {
        let site = Site::start(case, 1, 1)?;
        let (bundle, sandbox) = (site.bundle(1, "user", &[])?, Sandbox::new(case)?);
        let copy = |from: &Path, name: &str| fs::copy(from, sandbox.dir.join(name)).at(from);
        copy(&bundle, "bundle")?;
        copy(&program("brickfs")?, "brickfs")?;
        let mount = format!("./brickfs --bundle $PWD/bundle {} $PWD/point", site.source(&[1], "data"));
        let as_nobody = "setpriv --reuid 65534 --regid 65534 --clear-groups";
        sandbox.shell(&format!("chown 65534 point bundle && {as_nobody} {mount}"))?.ok()?;
        ensure!(sandbox.mounts().concat().contains("user_id=65534"), "{:?}", sandbox.mounts());
        sandbox.terminate_mount()
    });
}
