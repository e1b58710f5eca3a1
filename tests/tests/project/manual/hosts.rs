//! The machines that the manual talks about. Each has its own network, mount and UTS namespaces (`host.sh`) and two
//! empty loop devices. `bin/` has stand-ins for ssh and systemctl; every other program is the real one.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::needs::Need;
use brickfs_tests::net::Net;
use brickfs_tests::run::{Ran, program, project_dir, run};
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

pub const NAMES: [&str; 5] = ["node1", "node2", "node3", "node4", "client1"];
pub const NEEDS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Loop,
    Need::NetNamespaces,
    Need::Program("ip"),
    Need::Program("nsenter"),
    Need::Program("losetup"),
    Need::Program("mkfs.xfs"),
    Need::Program("xfs_io"),
];
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// XFS needs at least 300 MiB. The images are sparse.
const DISK_BYTES: u64 = 320 << 20;
const COMMAND_TIMEOUT_S: &str = "90";

/// Running machines. Dropping them kills all their processes.
pub struct Hosts {
    site: PathBuf,
    holders: Vec<Child>,
    net: Net,
}

impl Hosts {
    /// Starts the machines, with their files in `site`, a test's scratch directory. It detaches the loop devices.
    pub fn start(site: &Path) -> anyhow::Result<Hosts> {
        let scripts = project_dir().join("tests/tests/project/manual");
        run(Command::new("cp").arg("-r").arg(scripts.join("bin")).arg(site))?.ok()?;
        let mut hosts = Hosts { site: site.to_owned(), holders: Vec::new(), net: Net::make(site, NAMES.len())? };
        let mut table = "127.0.0.1 localhost\n".to_owned();
        for (number, name) in (1..).zip(NAMES) {
            let address = hosts.net.place(number).address;
            table += &format!("{} {name}\n", address.split_once(':').context("no port")?.0);
        }
        fs::write(site.join("hosts"), table)?;
        let programs = program("brickd")?.parent().context("no directory")?.to_owned();
        for (number, name) in (1..).zip(NAMES) {
            add_disks(&site.join(name))?;
            let mut holder = Command::new("env");
            holder.args(hosts.net.place(number).words_before).args(["unshare", "--mount", "--uts"]);
            holder.arg(scripts.join("host.sh")).arg(site).arg(name).arg(project_dir()).arg(&programs);
            let mut holder = holder.env("PATH", SYSTEM_PATH).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            let stdout = holder.stdout.take().context("no output")?;
            hosts.holders.push(holder);
            let first_line = BufReader::new(stdout).lines().next().transpose()?;
            ensure!(first_line.as_deref() == Some("ready"), "{name} did not start");
        }
        Ok(hosts)
    }

    /// Runs a shell command on one machine.
    pub fn run(&self, name: &str, line: &str) -> anyhow::Result<Ran> {
        let path = format!("{}/bin:{SYSTEM_PATH}", self.site.display());
        let mut command = Command::new("timeout");
        command.args([COMMAND_TIMEOUT_S, "ssh", name, line]);
        run(command.env_clear().env("PATH", path).env("SITE", &self.site))
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for holder in &mut self.holders {
            // Waiting closes the holder's standard input, which is its signal to power off.
            if let Err(error) = holder.wait() {
                eprintln!("cannot stop a host: {error}");
            }
        }
    }
}

/// Attaches the disks, and writes each one's device name to the file from which `bin/ssh` sets its variable.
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
