//! A mount of a volume whose `brickfs` is a child of the test: it can be killed, paused and unmounted.

use crate::at::At as _;
use crate::eventually::eventually_ok;
use crate::kernel_mounts;
use crate::nodes::Place;
use crate::process::{Process, worker_of};
use crate::run::program;
use anyhow::{Context as _, bail, ensure};
use rustix::mount::UnmountFlags;
use std::ffi::OsString;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

const MOUNT_TIMEOUT: Duration = Duration::from_secs(20);
const END_TIMEOUT: Duration = Duration::from_secs(30);

/// A mount in the foreground.
pub struct Mount {
    child: Child,
    point: PathBuf,
    log: PathBuf,
}

impl Mount {
    /// Mounts `source` (`HOST:/VOLUME`) on `point`, which is made, with further arguments of `brickfs`, and waits
    /// until it answers.
    pub fn start(socket: &Path, source: &str, point: &Path, args: &[&str]) -> anyhow::Result<Mount> {
        let socket = socket.display().to_string();
        Mount::launch(&[], &[&["--socket", &socket], args].concat(), Some(source), point)
    }

    /// The same with one more environment variable, given as `NAME=VALUE`.
    pub fn start_with_env(variable: &str, socket: &Path, source: &str, point: &Path) -> anyhow::Result<Mount> {
        let socket = socket.display().to_string();
        Mount::launch(&["env".to_owned(), variable.to_owned()], &["--socket", &socket], Some(source), point)
    }

    /// The same at a place in a net, which no node need have.
    pub fn start_at(place: &Place, socket: &Path, source: &str, point: &Path) -> anyhow::Result<Mount> {
        let socket = socket.display().to_string();
        Mount::launch(&place.words_before, &["--socket", &socket, "-o", "strict"], Some(source), point)
    }

    /// The same as a machine that is no node does, with the bundles beside a `client.toml`; without a source, what that
    /// stands for.
    pub fn of_client(config: &Path, source: Option<&str>, point: &Path, args: &[&str]) -> anyhow::Result<Mount> {
        let config = config.display().to_string();
        Mount::launch(&[], &[&["--config", &config], args].concat(), source, point)
    }

    /// Starts `brickfs` with these arguments, behind a command such as `nsenter`.
    pub fn launch(before: &[String], args: &[&str], source: Option<&str>, point: &Path) -> anyhow::Result<Mount> {
        fs::create_dir_all(point).at(point)?;
        let log = point.with_extension("brickfs.log");
        let stderr = File::options().create(true).append(true).open(&log).at(&log)?;
        // `nsenter` and its like become what they start.
        let line = before.iter().map(OsString::from).chain([program("brickfs")?.into()]).collect::<Vec<_>>();
        let child = Command::new(&line[0])
            .args(&line[1..])
            .arg("--foreground")
            .args(crate::polling::mount_args())
            .args(args)
            .args(source)
            .arg(point)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(stderr)
            .current_dir("/")
            .spawn()
            .context("cannot start brickfs")?;
        let mut mount = Mount { child, point: point.to_owned(), log };
        mount.wait_until_up()?;
        Ok(mount)
    }

    fn wait_until_up(&mut self) -> anyhow::Result<()> {
        let (point, log, child) = (&self.point, &self.log, &mut self.child);
        eventually_ok("the mount answers", MOUNT_TIMEOUT, || {
            if let Some(status) = child.try_wait()? {
                bail!("brickfs ended: {status}: {}", fs::read_to_string(log).unwrap_or_default());
            }
            ensure!(kernel_mounts::find(point).is_some(), "{} is not mounted", point.display());
            fs::metadata(point).at(point)?;
            Ok(())
        })
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.point
    }

    /// The process that serves it. If that is killed, the mount restarts.
    pub fn process(&self) -> anyhow::Result<Process> {
        Process::open(worker_of(self.child.id()).unwrap_or(self.child.id()))
    }

    /// The `brickfs` that was started. If that is killed, the mount is dead.
    pub fn main_process(&self) -> anyhow::Result<Process> {
        Process::open(self.child.id())
    }

    /// What its `brickfs` logged.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// SIGKILL of its `brickfs`. What is left of the mount is taken away.
    pub fn kill(mut self) -> anyhow::Result<()> {
        let worker = self.process();
        self.child.kill()?;
        self.child.wait()?;
        worker.map_or(Ok(()), |worker| worker.kill())?;
        kernel_mounts::detach_below(&self.point);
        Ok(())
    }

    /// Waits until `brickfs` has ended by itself.
    pub fn wait(mut self) -> anyhow::Result<ExitStatus> {
        ensure!(self.main_process()?.has_ended_within(END_TIMEOUT)?, "brickfs does not end: {}", self.log());
        Ok(self.child.wait()?)
    }

    /// Unmounts as umount(8) does; `brickfs` must then end by itself and without an error.
    pub fn unmount(mut self) -> anyhow::Result<()> {
        rustix::mount::unmount(&self.point, UnmountFlags::NOFOLLOW).at(&self.point)?;
        ensure!(self.main_process()?.has_ended_within(END_TIMEOUT)?, "brickfs does not end after its mount");
        let status = self.child.wait()?;
        ensure!(status.success(), "brickfs ended with {status}: {}", self.log());
        Ok(())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            // Unmounting writes dirty pages back, which a stuck mount would never finish.
            kernel_mounts::abort_below(&self.point);
            kernel_mounts::detach_below(&self.point);
            let _ = self.child.kill(); // it may have ended with its mount
            let _ = self.child.wait();
        }
    }
}
