//! NFS-Ganesha and Samba export a replicated volume, with the files in `deploy/export` and their real clients.

use crate::snapshot_directory::{set_option, take, wait_for};
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::copies::{self, Copies};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::file_handles::evict_inodes;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::net::Net;
use brickfs_tests::process::Process;
use brickfs_tests::run::{project_dir, run};
use brickfs_tests::site::errno;
use brickfs_tests::tree::{Detail, Tree};
use std::fs::{self, File, Permissions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const NEEDS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::NetNamespaces,
    Need::Overlay,
    Need::Program("ip"),
    Need::Program("python3"),
    Need::Program("nfs-ls"),
    Need::Program("smbclient"),
    Need::Path(concat!(env!("CARGO_MANIFEST_DIR"), "/../target/tools/gateways")),
];
const OPTIONS: &[&str] = &["-o", "gateway,timeout=0"];
const SCRIPTS: &str = "tests/tests/mount/gateways";
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A child that is killed with the value.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        // A gateway is the child of `unshare`, and its ports are free only when it has ended.
        let children = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.0.id())).unwrap_or_default();
        for pid in children.split_whitespace().flat_map(str::parse) {
            Process::open(pid).and_then(|process| process.kill()).ok();
        }
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

impl Running {
    /// Sends a command to `nfs_client.py`. The answer must contain `expected`.
    fn expect(&mut self, command: &str, expected: &str) -> anyhow::Result<()> {
        writeln!(self.0.stdin.as_ref().context("no input")?, "{command}")?;
        let mut answer = String::new();
        BufReader::new(self.0.stdout.as_mut().context("no output")?).read_line(&mut answer)?;
        ensure!(answer.contains(expected), "{command}: {answer:?} instead of {expected:?}");
        Ok(())
    }
}

/// The network namespace of a gateway and its clients.
struct Host(Net);

impl Host {
    fn new(volume: &Copies) -> anyhow::Result<Host> {
        Net::make(&volume.dir, 1).map(Host)
    }

    fn command(&self, words: &[&str]) -> Command {
        let enter = self.0.place(1).words_before;
        let mut command = Command::new(&enter[0]);
        command.args(&enter[1..]).args(words);
        command
    }

    fn serve(&self, protocol: &str, mount: &Mount) -> anyhow::Result<Running> {
        let mut command = self.command(&["unshare", "--mount", "--pid", "--kill-child"]);
        command.arg(project_dir().join(SCRIPTS).join("serve.sh")).arg(protocol).arg(mount.path());
        let gateway = Running(command.stdin(Stdio::null()).spawn()?);
        eventually_ok("the gateway answers", START_TIMEOUT, || match protocol {
            "nfs" => run(&mut self.command(&["nfs-ls", "nfs://127.0.0.1/mnt/data"]))?.ok(),
            _ => self.smbclient(Path::new("/"), "ls"),
        })?;
        Ok(gateway)
    }

    fn open(&self, version: &str, path: &str) -> anyhow::Result<Running> {
        let mut command = self.command(&["python3"]);
        command.arg(project_dir().join(SCRIPTS).join("nfs_client.py")).args([version, path]);
        Ok(Running(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?))
    }

    fn smbclient(&self, dir: &Path, commands: &str) -> anyhow::Result<String> {
        let words = ["smbclient", "-s", "/dev/null", "//127.0.0.1/data", "-U", "daemon%secret", "-c", commands];
        run(self.command(&words).current_dir(dir))?.ok()
    }
}

/// A volume with `dir/file`, and two mounts of it.
fn start(case: &Case) -> anyhow::Result<(Copies, [Mount; 2])> {
    let volume = Copies::start(case, 2, 3)?;
    let mounts = [volume.mount_with(3, "first", OPTIONS)?, volume.mount_with(3, "second", OPTIONS)?];
    let dir = mounts[0].path().join("dir");
    fs::create_dir(&dir)?;
    fs::write(dir.join("file"), "start")?;
    for path in [dir.join("file"), dir] {
        fs::set_permissions(path, Permissions::from_mode(0o777))?;
    }
    Ok((volume, mounts))
}

#[test]
fn a_file_that_is_open_over_nfs_survives_dropped_caches_a_killed_server_and_a_new_gateway() {
    case(NEEDS, |case| {
        let (mut volume, [first, second]) = start(case)?;
        let host = Host::new(&volume)?;
        let gateway = host.serve("nfs", &first)?;
        let (mut v3, mut v4) = (host.open("3", "/dir/file")?, host.open("4", "/dir/file")?);
        v3.expect("write 5 -a", "ok")?;
        v4.expect("write 7 -b", "ok")?;

        let home = usize::from(volume.members(1)[0].1.join("dir/file").exists());
        let primary = volume.primary(home, 3)?.0;
        evict_inodes(first.path())?;
        volume.nodes.kill(primary)?;
        v3.expect("write 9 -c", "ok")?;
        v4.expect("write 11 -d", "ok")?;
        v3.expect("read", "start-a-b-c-d\n")?;
        v4.expect("read", "start-a-b-c-d\n")?;

        // Ganesha has kept the file open so far. A new one, on a mount that has never seen the file, has only the handle.
        drop((v4, gateway));
        fs::rename(first.path().join("dir/file"), first.path().join("dir/renamed"))?;
        let _gateway = host.serve("nfs", &second)?;
        v3.expect("write 13 -e", "ok")?;
        v3.expect("read", "start-a-b-c-d-e\n")?;
        let cold = volume.mount(primary % 3 + 1, "cold")?;
        ensure!(fs::read(cold.path().join("dir/renamed"))? == b"start-a-b-c-d-e");
        Ok(())
    });
}

#[test]
fn an_nfs_client_sees_an_overwrite_of_the_same_size_and_needs_a_privileged_port() {
    case(NEEDS, |case| {
        let (volume, [first, second]) = start(case)?;
        let host = Host::new(&volume)?;
        let _gateway = host.serve("nfs", &first)?;
        let mut client = host.open("3", "/dir/file")?;
        for text in ["first", "other", "third"] {
            File::options().write(true).open(second.path().join("dir/file"))?.write_all(text.as_bytes())?;
            client.expect("read", text)?;
        }
        let listed = run(&mut host.command(&["setpriv", "--reuid=1234", "nfs-ls", "nfs://127.0.0.1/mnt/data"]))?;
        ensure!(listed.code != Some(0) && listed.stderr.contains("Failed to mount"), "{listed:?}");
        Ok(())
    });
}

#[test]
fn a_file_that_was_read_over_nfs_is_freed_when_another_mount_deletes_it() {
    case(NEEDS, |case| {
        let (volume, [first, second]) = start(case)?;
        let host = Host::new(&volume)?;
        let _gateway = host.serve("nfs", &first)?;
        host.open("3", "/dir/file")?.expect("read", "start\n")?;
        let stored = (0..2).find_map(|set| File::open(volume.members(set)[0].1.join("dir/file")).ok());
        let stored = stored.context("no brick has the file")?;
        fs::remove_file(second.path().join("dir/file"))?;
        eventually_ok("the brick has deleted the file", START_TIMEOUT, || {
            ensure!(stored.metadata()?.nlink() == 0);
            Ok(())
        })
    });
}

/// Reads a small file as the kernel's NFS server does.
fn splice(file: &File) -> anyhow::Result<String> {
    let (output, input) = std::io::pipe()?;
    rustix::fs::sendfile(input, file, Some(&mut 0), 4096)?;
    Ok(std::io::read_to_string(output)?)
}

#[test]
fn a_gateway_mount_splices_an_overwrite_of_the_same_size_and_time() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let gateway = cluster.second_mount("gateway", OPTIONS)?;
        for leases in ["on", "off"] {
            cluster.brickctl(&["volume", "set", VOLUME, "cache-leases", leases])?.ok()?;
            let overwrite = |text: &str| {
                let mut file =
                    File::options().write(true).create(true).truncate(false).open(cluster.mount().join(leases))?;
                file.write_all(text.as_bytes())?;
                file.set_modified(std::time::UNIX_EPOCH)
            };
            overwrite("old")?;
            let mut file = File::options().read(true).write(true).open(gateway.path().join(leases))?;
            ensure!(splice(&file)? == "old");
            for text in ["one", "two", "six"] {
                overwrite(text)?;
                file.metadata()?;
                ensure!(splice(&file)? == text, "old data instead of {text:?} with leases {leases}");
            }
            file.write_all(b"own")?;
            ensure!(splice(&file)? == "own");
            overwrite("new")?;
            eventually_ok("a reader that asks for no attributes gets the new data", START_TIMEOUT, || {
                ensure!(splice(&file)? == "new");
                Ok(())
            })?;
        }
        Ok(())
    });
}

#[test]
fn a_splice_from_an_unavailable_set_holds_up_no_other_file() {
    case(MOUNT, |case| {
        let volume = Copies::start(case, 2, 1)?;
        let gateway = volume.mount_with(3, "gateway", OPTIONS)?;
        let names = Vec::from_iter((0..40).map(|number: u32| number.to_string()));
        names.iter().try_for_each(|name| fs::write(gateway.path().join(name), "data"))?;
        let open_on = |set: usize| {
            let name = names.iter().find(|name| volume.members(set)[0].1.join(name).exists());
            anyhow::Ok(File::open(gateway.path().join(name.context("the set is empty")?))?)
        };
        let (healthy, unavailable) = (open_on(0)?, open_on(1)?);
        volume.nodes.pause(2)?;
        let waiting = std::thread::spawn(move || splice(&unavailable));
        let (sender, ended) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            // The pages of both files expire meanwhile.
            let end = Instant::now() + Duration::from_secs(3);
            let mut rounds = std::iter::repeat(()).take_while(|()| Instant::now() < end);
            sender.send(rounds.try_for_each(|()| splice(&healthy).and_then(|_| Ok(healthy.metadata().map(drop)?))))
        });
        let ended = ended.recv_timeout(Duration::from_secs(15));
        volume.nodes.resume(2)?;
        ensure!(waiting.join().ok().context("the reader panicked")?? == "data");
        ended.context("the healthy file hangs")?
    });
}

#[test]
fn a_gateway_mount_reports_a_refused_write_at_once() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let mount = cluster.second_mount("gateway", OPTIONS)?;
        let path = mount.path().join("file");
        let files = [File::create(&path)?, File::options().write(true).open(&path)?];
        cluster.brickctl(&["volume", "set", VOLUME, "read-only", "on"])?.ok()?;
        for mut file in files {
            ensure!(errno(file.write(b"data")) == Some(libc::EROFS));
        }
        Ok(())
    });
}

#[test]
fn an_nfs_lock_excludes_a_second_gateway_and_a_mount() {
    case(NEEDS, |case| {
        let (volume, [first, second]) = start(case)?;
        let hosts = [Host::new(&volume)?, Host::new(&volume)?];
        let _gateways = [hosts[0].serve("nfs", &first)?, hosts[1].serve("nfs", &second)?];
        let (mut one, mut other) = (hosts[0].open("4", "/dir/file")?, hosts[1].open("4", "/dir/file")?);
        other.expect("read", "start\n")?;
        one.expect("lock", "ok")?;
        // Ganesha repeats a denial to the same libnfs client without asking the mount, so this is a third one.
        hosts[1].open("4", "/dir/file")?.expect("lock", "NFS4ERR_DENIED")?;
        let direct = File::open(second.path().join("dir/file"))?;
        ensure!(locks::is_refused(&locks::set(&direct, Lock::Shared, (0, 100))));
        one.expect("write 0 changed", "ok")?;
        one.expect("unlock", "ok")?;
        other.expect("lock", "ok")?;
        other.expect("read", "changed\n")
    });
}

#[test]
fn a_tree_is_copied_through_samba_and_back() {
    case(NEEDS, |case| {
        let (volume, [first, second]) = start(case)?;
        let (host, source, copy) = (Host::new(&volume)?, case.in_memory()?, case.in_memory()?);
        let _gateway = host.serve("smb", &first)?;
        for number in 0..24 {
            let dir = source.join(format!("dir-{}/below-{}", number % 2, number % 3));
            fs::create_dir_all(dir.join("empty"))?;
            fs::write(dir.join(format!("file-{number}")), format!("{number}\n").repeat(number * 400))?;
        }
        let large: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
        fs::write(source.join("dir-0/größere Datei"), &large)?;
        host.smbclient(&source, "cd dir; mkdir new; cd new; recurse; prompt; mput *; cd ..; rename new tree")?;
        let stored = second.path().join("dir/tree/dir-0/größere Datei");
        ensure!(fs::read(&stored)? == large && fs::metadata(&stored)?.uid() != 0);
        evict_inodes(first.path())?;
        host.smbclient(&copy, "cd dir/tree; recurse; prompt; mget *")?;
        Tree::of(&source, Detail::Contents)?.must_equal(&Tree::of(&copy, Detail::Contents)?)
    });
}

#[test]
fn samba_offers_snapshots_as_previous_versions() {
    case(NEEDS, |case| {
        let (volume, [mount, other]) = start(case)?;
        let (host, local) = (Host::new(&volume)?, case.in_memory()?);
        set_option(&volume.nodes, copies::VOLUME, "on")?;
        let names = ["daily-20260301-0000", "hourly-20260301-1400", "other"];
        for name in names {
            fs::write(other.path().join("dir/file"), name)?;
            take(&volume.nodes, copies::VOLUME, name)?;
        }
        wait_for(&mount, &names)?;
        let _gateway = host.serve("smb", &mount)?;
        let listed = host.smbclient(&local, "allinfo dir/file")?;
        let versions = ["@GMT-2026.03.01-00.00.00", "@GMT-2026.03.01-14.00.00"];
        ensure!(listed.matches("@GMT").count() == 2 && versions.iter().all(|it| listed.contains(it)), "{listed}");
        fs::remove_file(other.path().join("dir/file"))?;
        for (version, name) in versions.into_iter().zip(names) {
            host.smbclient(&local, &format!("get {version}/dir/file copy"))?;
            ensure!(fs::read_to_string(local.join("copy"))? == name);
        }
        Ok(())
    });
}
