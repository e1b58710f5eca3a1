//! A cluster and two container hosts. Each host has its own network, mount and UTS namespaces, its own client bundle,
//! its own mount point for the volume and its own LXC directory.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::Case;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::needs::{Need, find_program};
use brickfs_tests::net::Net;
use brickfs_tests::nodes::{Nodes, VOLUME, brick_on};
use brickfs_tests::process::{Process, find_processes, worker_of};
use brickfs_tests::run::{Ran, program, run};
use brickfs_tests::site::Machine;
use rustix::process::Signal;
use serde_json::Value;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// What a test with containers needs.
pub const LXC: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::NetNamespaces,
    Need::Program("ip"),
    Need::Program("nsenter"),
    Need::Program("lxc-start"),
    Need::Program("busybox"),
    Need::Loop,
    Need::Erofs,
    Need::Program("mkfs.erofs"),
    Need::Program("e2fsck"),
];
/// Long enough for a lease to expire on a busy machine.
pub const WITHIN: Duration = Duration::from_secs(45);

/// Runs in a host's new namespaces. It lets go of other tests' volumes, mounts a /sys in which LXC finds the host's
/// bridges, and lives until the test closes its input.
const BOOT: &str = "hostname \"$0\"; umount -a -l -c -t fuse.brickfs 2>/dev/null || true
    cd /sys/fs/cgroup; mount -t sysfs sysfs /sys; mount -c --rbind . /sys/fs/cgroup
    mkdir -p /run/brickfs-lxc; mount -t tmpfs tmpfs /run/brickfs-lxc; echo ready; exec cat";

/// The fields are dropped in this order.
pub struct World {
    /// The host `alpha`.
    pub alpha: Host,
    /// The host `beta`.
    pub beta: Host,
    /// The servers.
    pub nodes: Nodes,
    /// Its places are those of the servers, then alpha, then beta.
    pub net: Net,
    /// The volume's bricks.
    pub bricks: Vec<PathBuf>,
}

impl World {
    /// A volume of two sets, with replica 2 if there are several servers, and with the image `base`.
    pub fn start(case: &Case, servers: usize, mount_options: &str) -> anyhow::Result<World> {
        World::with_volume(case, servers, mount_options, &[], None)
    }

    /// The same with more options for `volume create`, and with the bricks on the file system `disk`.
    pub fn with_volume(
        case: &Case,
        servers: usize,
        mount_options: &str,
        volume_options: &[&str],
        disk: Option<&Path>,
    ) -> anyhow::Result<World> {
        World::build(case, (servers, 2), mount_options, volume_options, disk)
    }

    /// A volume of one brick, so that `df` shows exactly what a file can take.
    pub fn with_one_set(case: &Case, disk: &Path) -> anyhow::Result<World> {
        World::build(case, (1, 1), "rw", &[], Some(disk))
    }

    fn build(
        case: &Case,
        (servers, sets): (usize, usize),
        mount_options: &str,
        volume_options: &[&str],
        disk: Option<&Path>,
    ) -> anyhow::Result<World> {
        let dir = case.in_memory()?;
        let net = Net::make(&dir, servers + 2)?;
        let nodes = Nodes::cluster_in(&dir, &net, servers)?;
        let replica = servers.min(2);
        let parent = disk.unwrap_or(&dir).join("bricks");
        let bricks: Vec<PathBuf> = (0..sets * replica).map(|index| parent.join(index.to_string())).collect();
        fs::create_dir(parent)?;
        let typed: Vec<String> = bricks.iter().enumerate().map(|(i, path)| brick_on(i % servers + 1, path)).collect();
        let replica = replica.to_string();
        let mut create = vec!["volume", "create", VOLUME, "--force", "--replica", &replica];
        create.extend(volume_options);
        create.extend(typed.iter().map(String::as_str));
        nodes.brickctl(1, &create)?.ok()?;
        nodes.brickctl(1, &["volume", "start", VOLUME])?.ok()?;
        let host = |name, place| Host::start(&dir.join(name), name, (&net, place), &nodes, mount_options);
        let (alpha, beta) = (host("alpha", servers + 1)?, host("beta", servers + 2)?);
        if let Some(disk) = disk {
            // Their copies of its mount would keep it from being mounted again.
            [&alpha, &beta]
                .iter()
                .try_for_each(|host| host.sh(&format!("umount {}", disk.display()))?.ok().map(drop))?;
        }
        alpha.sh("brickctl image bootstrap base --busybox")?.ok()?;
        eventually_ok("beta sees the store", WITHIN, || beta.sh("test -e $BRICKFS_STORE/store.json")?.ok())?;
        Ok(World { alpha, beta, nodes, net, bricks })
    }
}

/// A machine that runs containers.
pub struct Host {
    /// Its directory, `$DIR` in [`Host::sh`].
    pub dir: PathBuf,
    /// Its mount of the volume, `$VOLUME` in [`Host::sh`].
    pub volume: PathBuf,
    namespaces: Child,
    mount: Option<Child>,
}

impl Host {
    fn start(
        dir: &Path,
        name: &str,
        (net, place): (&Net, usize),
        nodes: &Nodes,
        options: &str,
    ) -> anyhow::Result<Host> {
        let volume = dir.join(format!("mnt-{name}"));
        fs::create_dir_all(&volume)?;
        fs::create_dir(dir.join("lxc"))?;
        fs::create_dir(dir.join("tmp"))?;
        let enter = net.place(place).words_before;
        let mut command = Command::new(&enter[0]);
        command.args(&enter[1..]).args(["unshare", "--mount", "--uts", "sh", "-ec", BOOT, name]);
        let mut namespaces = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let mut line = String::new();
        BufReader::new(namespaces.stdout.take().context("no pipe")?).read_line(&mut line)?;
        ensure!(line == "ready\n", "cannot set up the namespaces of {name}");
        let mut host = Host { dir: dir.to_owned(), volume, namespaces, mount: None };

        let (bundle, machine) = (dir.join("bundle"), Machine { config: dir.join("etc/client.toml") });
        nodes.brickctl(1, &["client", "add", name, "--out", &bundle.display().to_string()])?.ok()?;
        machine.install(&bundle)?.ok()?;
        let servers: Vec<&str> = nodes.numbers().map(|number| nodes.address(number)).collect();
        let line = format!(
            "exec brickfs -f --config $DIR/etc/client.toml -o {options} {}:/{VOLUME} $VOLUME",
            servers.join(",")
        );
        host.mount = Some(host.command(&line)?.stderr(File::create(dir.join("brickfs.log"))?).spawn()?);
        eventually_ok("the volume is mounted", WITHIN, || host.sh("mountpoint -q $VOLUME")?.ok())?;
        Ok(host)
    }

    /// A shell line that runs on this host, with the programs under test in its PATH.
    pub fn command(&self, line: &str) -> anyhow::Result<Command> {
        let programs = program("brickctl")?.parent().context("no directory")?.display().to_string();
        // With an absolute path, Rust spawns without fork. A forked child would block on a mapping of a stopped mount.
        let mut command = Command::new(find_program("nsenter").context("nsenter is missing")?);
        command.args(["--target", &self.namespaces.id().to_string(), "--mount", "--uts", "--net", "sh", "-ec", line]);
        command.env("PATH", format!("{programs}:/usr/sbin:/usr/bin:/sbin:/bin")).stdin(Stdio::null());
        command.envs(brickfs_tests::lease::environment());
        command.env("DIR", &self.dir).env("VOLUME", &self.volume).env("BRICKFS_STORE", self.volume.join("lxc"));
        command.env("BRICKFS_LXCPATH", self.dir.join("lxc")).env("TMPDIR", self.dir.join("tmp"));
        Ok(command)
    }

    /// Runs a shell line on this host.
    pub fn sh(&self, line: &str) -> anyhow::Result<Ran> {
        run(&mut self.command(line)?)
    }

    /// Runs one of LXC's tools, such as `start`, on a container.
    pub fn lxc(&self, tool: &str, name: &str, args: &str) -> anyhow::Result<Ran> {
        self.sh(&format!("lxc-{tool} -P $BRICKFS_LXCPATH -n {name} {args}"))
    }

    /// Runs a shell script in a container.
    pub fn inside(&self, name: &str, script: &str) -> anyhow::Result<Ran> {
        let line = format!("lxc-attach -P $BRICKFS_LXCPATH -n {name} --clear-env -- /bin/sh -ec \"$SCRIPT\"");
        run(self.command(&line)?.env("SCRIPT", script))
    }

    /// Creates a container from the image `base` and starts it.
    pub fn launch(&self, name: &str, options: &str) -> anyhow::Result<()> {
        let line = format!("brickctl container create {name} --image base {options}; brickctl container start {name}");
        self.sh(&line)?.ok().map(drop)
    }

    /// Kills a container, and requires a clean stop and a consistent layer file.
    pub fn stop_and_check(&self, name: &str) -> anyhow::Result<()> {
        must_contain(&self.sh(&format!("brickctl container stop {name} --timeout 0"))?.ok()?, "is stopped")?;
        let report = self.sh(&format!("e2fsck -fn $BRICKFS_STORE/containers/{name}/layer-*"))?.ok()?;
        ensure!(!report.contains("Fix?") && !report.contains("journal recovery"), "{report}");
        Ok(())
    }

    /// Makes this line the host's /etc/subuid and /etc/subgid.
    pub fn allow_ids(&self, line: &str) -> anyhow::Result<()> {
        self.sh(&format!("echo {line} >$DIR/ids; for kind in u g; do mount --bind $DIR/ids /etc/sub${{kind}}id; done"))?
            .ok()
            .map(drop)
    }

    /// The root of a running container, as the test's process reaches it.
    pub fn root_of(&self, name: &str) -> anyhow::Result<String> {
        Ok(format!("/proc/{}/root", self.lxc("info", name, "-p -H")?.ok()?.trim()))
    }

    /// Waits until LXC reports a container as stopped.
    pub fn wait_until_exited(&self, name: &str) -> anyhow::Result<()> {
        eventually_ok(&format!("{name} has exited"), WITHIN, || {
            let state = self.lxc("info", name, "-s -H")?.ok()?;
            ensure!(state.trim() == "STOPPED", "it is {state}");
            Ok(())
        })
    }

    /// A container's entry in `container list -o json`.
    pub fn listed(&self, name: &str) -> anyhow::Result<Value> {
        let all: Vec<Value> = serde_json::from_str(&self.sh("brickctl container list -o json")?.ok()?)?;
        all.into_iter().find(|container| container["name"] == name).with_context(|| format!("{name} is not listed"))
    }

    /// Waits until the store reports a state.
    pub fn wait_for_state(&self, name: &str, state: &str) -> anyhow::Result<()> {
        let has_state = || self.listed(name).is_ok_and(|container| container["state"] == state);
        eventually(&format!("{name} is {state}"), WITHIN, has_state)
    }

    /// Waits until the store reports a container as running with this problem.
    pub fn wait_for_problem(&self, name: &str, problem: Option<&str>) -> anyhow::Result<()> {
        eventually_ok(&format!("the problem of {name} is {problem:?}"), WITHIN, || {
            let listed = self.listed(name)?;
            ensure!(listed["state"] == "running" && listed["problem"].as_str() == problem, "{listed}");
            Ok(())
        })
    }

    /// The names of a container's layers.
    pub fn layers(&self, name: &str) -> anyhow::Result<String> {
        self.sh(&format!("cd $BRICKFS_STORE/containers/{name}; ls -d layer-*"))?.ok()
    }

    /// How the test's own process reaches a path of this host.
    pub fn seen_from_outside(&self, path: &Path) -> PathBuf {
        format!("/proc/{}/root{}", self.namespaces.id(), path.display()).into()
    }

    /// Sends a signal to the process that serves this host's mount. After SIGKILL the mount restarts.
    pub fn signal_mount(&self, signal: Signal) -> anyhow::Result<()> {
        let main = self.mount.as_ref().context("not mounted")?.id();
        Process::open(worker_of(main).context("no process serves the mount")?)?.signal(signal)
    }

    /// Leaves this host with a dead mount.
    pub fn kill_mount(&self) -> anyhow::Result<()> {
        Process::open(self.mount.as_ref().context("not mounted")?.id())?.kill()
    }

    /// The `supervise`, `hold` or `disk` process of a running container.
    pub fn helper(&self, role: &str, name: &str) -> anyhow::Result<Process> {
        let is_meant = |pid: &u32| {
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            [role, name].iter().all(|word| line.split(['\0', '/']).any(|argument| argument == *word))
        };
        let pid = find_processes("brickctl", &self.dir).into_iter().find(is_meant);
        Process::open(pid.with_context(|| format!("{name} has no process '{role}'"))?)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // The mount goes first, because a container cannot exit while it waits for a mount that is stopped.
        if let Some(mount) = &mut self.mount {
            let _ = mount.kill();
        }
        let stop_all = "for name in $(ls $BRICKFS_LXCPATH); do lxc-stop -P $BRICKFS_LXCPATH -n $name -k || true; done";
        for pid in find_processes("brickctl", &self.dir) {
            let _ = Process::open(pid).and_then(|process| process.signal(Signal::CONT));
        }
        let _ = self.sh(stop_all);
        let _ = self.namespaces.kill();
        self.mount.iter_mut().chain([&mut self.namespaces]).for_each(|child| drop(child.wait()));
    }
}

/// Fails unless `text` contains `part`.
#[track_caller]
pub fn must_contain(text: &str, part: &str) -> anyhow::Result<()> {
    ensure!(text.contains(part), "{}: expected {part:?} in {text:?}", std::panic::Location::caller());
    Ok(())
}

/// Fails unless a command succeeded and printed exactly these lines.
#[track_caller]
pub fn must_print(ran: Ran, lines: &[&str]) -> anyhow::Result<()> {
    let (caller, output) = (std::panic::Location::caller(), ran.ok()?);
    ensure!(output.lines().map(str::trim).eq(lines.iter().copied()), "{caller}: expected {lines:?}, got {output:?}");
    Ok(())
}
