//! The machines that the manual talks about. Each is a Debian container with systemd and an SSH server (`host.sh`), in a
//! network namespace of its own and with two empty loop devices.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::eventually::eventually;
use brickfs_tests::needs::Need;
use brickfs_tests::net::Net;
use brickfs_tests::process::Process;
use brickfs_tests::run::{Ran, programs_dir, project_dir, run};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

pub const NAMES: [&str; 6] = ["node1", "node2", "node3", "node4", "client1", "far1"];
pub const NEEDS: &[Need] = &[
    Need::Path(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools/machine")),
    Need::Root,
    Need::Fuse,
    Need::Loop,
    Need::NetNamespaces,
    Need::Program("ip"),
    Need::Program("nsenter"),
    Need::Program("losetup"),
    Need::Overlay,
];
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// XFS needs at least 300 MiB. The images are sparse.
const DISK_BYTES: u64 = 320 << 20;
const COMMAND_TIMEOUT_S: &str = "90";
/// For a boot or a shutdown. It is shorter than the 90 s after which systemd gives up on a unit.
pub const WITHIN: Duration = Duration::from_secs(80);
const ENVIRONMENT: [(&str, &str); 6] = [
    ("PATH", SYSTEM_PATH),
    ("HOME", "/root"),
    ("SITE", "/site"),
    ("INSTALL_FROM", "/programs"),
    ("DISK", "/disks/first"),
    ("NEW_DISK", "/disks/new"),
];

/// The machines. Dropping them kills all their processes.
pub struct Hosts {
    site: PathBuf,
    working_dir: PathBuf,
    running: BTreeMap<&'static str, Running>,
    net: Net,
}

struct Running {
    script: Child,
    init: Process,
}

impl Hosts {
    /// Boots the machines `names`, with their files in `site`, a test's scratch directory, which detaches the loop devices.
    /// Commands run in `working_dir`, which is read-only for them.
    pub fn start(site: &Path, working_dir: &Path, names: &[&'static str]) -> anyhow::Result<Hosts> {
        let net = Net::make(site, NAMES.len())?;
        let mut table = "127.0.0.1 localhost\n".to_owned();
        for (number, name) in (1..).zip(NAMES) {
            let address = net.place(number).address;
            table += &format!("{} {name}\n", address.split_once(':').context("no port")?.0);
        }
        fs::write(site.join("hosts"), table)?;
        names.iter().try_for_each(|name| add_disks(&site.join(name)))?;
        let mut hosts =
            Hosts { site: site.to_owned(), working_dir: working_dir.to_owned(), running: BTreeMap::new(), net };
        hosts.power_on(names)?;
        hosts.wait_for_boot(names)?;
        Ok(hosts)
    }

    /// The directory that all machines see as `$SITE`.
    pub fn site(&self) -> &Path {
        &self.site
    }

    /// Starts machines. Returns when `systemctl` works on them.
    pub fn power_on(&mut self, names: &[&'static str]) -> anyhow::Result<()> {
        let image = project_dir().join("target/tools/machine");
        ensure!(image.exists(), "{} is missing: 'make system-tools' builds it", image.display());
        for name in names {
            let mut command = self.in_network_of(name)?;
            command.arg(project_dir().join("tests/tests/project/manual/host.sh")).arg(&self.site).arg(name);
            command.arg(&image).arg(&self.working_dir).arg(programs_dir()?);
            let mut script = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let mut pid = String::new();
            BufReader::new(script.stdout.take().context("no output")?).read_line(&mut pid)?;
            let init = Process::open(pid.trim().parse().with_context(|| format!("{name} did not start"))?)?;
            self.running.insert(name, Running { script, init });
        }
        // The journal is started after systemd has begun to listen.
        let is_up =
            |it: &Running| Path::new(&format!("/proc/{}/root/run/systemd/journal/flushed", it.init.pid())).exists();
        eventually("systemd has started", WITHIN, || self.running.values().all(is_up))
    }

    /// Waits until these machines have started all their units, none of which may fail.
    pub fn wait_for_boot(&self, names: &[&str]) -> anyhow::Result<()> {
        let line = "systemctl is-system-running --wait || { systemctl --failed >&2; false; }";
        names.iter().try_for_each(|name| self.on(name, line).map(drop))
    }

    /// Shuts these machines down cleanly, all at once.
    pub fn power_off(&mut self, names: &[&str]) -> anyhow::Result<()> {
        for name in names {
            // The signal for poweroff.target. The shutdown may kill the shell, so its exit code says nothing.
            self.run(name, "kill -RTMIN+4 1")?;
        }
        for name in names {
            ensure!(self.running[name].init.has_ended_within(WITHIN)?, "{name} does not shut down");
            self.running.remove(*name);
        }
        Ok(())
    }

    /// A command that runs its arguments outside the container, but in its network namespace.
    pub fn in_network_of(&self, name: &str) -> anyhow::Result<Command> {
        let index = NAMES.iter().position(|known| *known == name).context("no such host")?;
        let mut command = Command::new("env");
        command.args(self.net.place(index + 1).words_before).env_clear().env("PATH", SYSTEM_PATH);
        Ok(command)
    }

    /// Runs a shell command on one machine.
    pub fn run(&self, name: &str, line: &str) -> anyhow::Result<Ran> {
        let init = self.running.get(name).with_context(|| format!("{name} is not running"))?.init.pid().to_string();
        let mut command = Command::new("nsenter");
        command.args(["--target", &init, "--mount", "--uts", "--ipc", "--net", "--pid", "env", "--chdir=/source"]);
        command.args(["timeout", COMMAND_TIMEOUT_S, "bash", "-o", "pipefail", "-c", line]);
        run(command.env_clear().envs(ENVIRONMENT))
    }

    /// The output of a shell command that must succeed.
    pub fn on(&self, name: &str, line: &str) -> anyhow::Result<String> {
        self.run(name, line)?.ok().with_context(|| format!("on {name}"))
    }
}

impl Drop for Hosts {
    /// A failed test prints the end of each log.
    fn drop(&mut self) {
        for name in self.running.keys() {
            self.run(name, &format!("journalctl --lines 500 >$SITE/{name}.log")).ok();
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Waiting closes the script's standard input, which makes it clean up.
        if let Err(error) = self.init.kill().and_then(|()| Ok(self.script.wait()?)) {
            eprintln!("cannot stop a host: {error:#}");
        }
    }
}

/// Attaches the disks, and writes each one's device name to a file for `host.sh`.
fn add_disks(dir: &Path) -> anyhow::Result<()> {
    fs::create_dir(dir).at(dir)?;
    for variable in ["DISK", "NEW_DISK"] {
        let image = dir.join(format!("{variable}.img"));
        File::create(&image).and_then(|file| file.set_len(DISK_BYTES)).at(&image)?;
        let device = run(Command::new("losetup").args(["--find", "--show"]).arg(&image).env("PATH", SYSTEM_PATH))?;
        fs::write(dir.join(variable), device.ok()?)?;
    }
    Ok(())
}
