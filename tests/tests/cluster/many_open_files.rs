//! Mounts with more open files than one message of a handshake can name.

use anyhow::{Context as _, ensure};
use brickfs_common::open_files::{MOUNT_MAX, UNPAGED_MAX};
use brickfs_proto::v1::{Call, Op, OpenObject};
use brickfs_tests::case::case;
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::impostor::{Shown, connect};
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::nodes::Nodes;
use brickfs_tests::site::{self, ROOT, Site, WITHIN, errno, lookup};
use brickfs_tests::wire::{Session, block_on, hello};
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Below the lowest usual hard limit on descriptors.
const FILES_PER_PROCESS: usize = 4_000;

/// A process that keeps new files open until it is dropped.
struct Holder(Child);

impl Drop for Holder {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

fn hold(directory: &Path, files: usize) -> anyhow::Result<Vec<Holder>> {
    let script =
        format!("set -e; ulimit -n 4096; for n in {{1..{FILES_PER_PROCESS}}}; do exec {{fd}}<>$n; done; echo; read");
    let mut holders = Vec::new();
    for number in 0..files / FILES_PER_PROCESS {
        let own = directory.join(number.to_string());
        fs::create_dir_all(&own)?;
        let mut bash = Command::new("bash");
        bash.arg("-c").arg(&script).current_dir(own).stdin(Stdio::piped()).stdout(Stdio::piped());
        holders.push(Holder(bash.spawn()?));
    }
    for holder in &mut holders {
        holder
            .0
            .stdout
            .as_mut()
            .context("no pipe")?
            .read_exact(&mut [0])
            .context("a process could not open its files")?;
    }
    Ok(holders)
}

/// What the servers count for all mounts.
fn open_files(nodes: &Nodes, volume: &str) -> anyhow::Result<usize> {
    let report = nodes.json(1, &["volume", "clients", volume])?;
    let mounts = report["mounts"].as_array().context("no mounts")?;
    Ok(mounts.iter().filter_map(|mount| mount["open_files"].as_u64()).sum::<u64>() as usize)
}

#[test]
fn a_remote_client_announces_all_its_files_several_times_in_a_row() {
    case(&[Need::Root], |case| {
        let site = Site::start(case, 1, 1)?;
        let shown = Shown::of_bundle(&site.bundle(1, "client", &[])?)?;
        let object = |number: usize| OpenObject {
            gfid: (number as u128 + 100).to_be_bytes().to_vec().into(),
            home: 0,
            count: 1,
        };
        let mut handshake = hello(site::VOLUME, [7; 16]);
        handshake.hello.as_mut().context("no handshake")?.open_objects = (0..MOUNT_MAX).map(object).collect();
        block_on(async {
            for _ in 0..3 {
                handshake.hello.as_mut().context("no handshake")?.session += 1;
                let connection = connect(site.nodes.address(1), Some(&shown)).await?;
                let (mut session, _) = Session::over(connection, &handshake).await?;
                ensure!(open_files(&site.nodes, site::VOLUME)? == MOUNT_MAX);
                let missing = Call { op: Op::Open.into(), gfid: vec![9_u8; 16].into(), ..lookup(&ROOT, "") };
                let errno = session.ask(missing).await?.errno;
                ensure!(errno != libc::ENFILE, "the server's limit is below the mount's");
            }
            Ok(())
        })
    });
}

#[test]
fn soak_the_limit_rises_with_the_last_upgrade_and_the_files_survive_a_failover() {
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        nodes.add(&["--max-protocol", "4"])?;
        nodes.add(&[])?;
        nodes.add(&[])?;
        nodes.join_all()?;
        nodes.wait_voters()?;
        let mut copies = Copies::start_on(nodes, dir, 1, 3)?;
        let mount = copies.mount_with(3, "mount", &["-o", "strict,timeout=60"])?;
        let (path, total) = (mount.path().join("unlinked"), 200_000);
        let mut holders = hold(&mount.path().join("before"), UNPAGED_MAX)?;
        ensure!(errno(File::create_new(&path)) == Some(libc::ENFILE), "the older node could not take these files over");

        copies.nodes.stop(1)?;
        copies.nodes.place_mut(1).args.retain(|arg| arg != "--max-protocol" && arg != "4");
        copies.nodes.start(1)?;
        let file = eventually_ok("the mount has the higher limit", WITHIN, || Ok(File::create_new(&path)?))?;
        copies.wait_whole(1)?;
        holders.extend(hold(&mount.path().join("after"), total - UNPAGED_MAX)?);
        file.lock()?;
        fs::remove_file(&path)?;

        let primary = copies.primary(0, 1)?.0;
        copies.nodes.kill(primary)?;
        // These fail if the file is gone or its lock is lost.
        file.write_all_at(b"kept", 0)?;
        file.sync_all()?;
        copies.nodes.start(primary)?;
        let await_count = |wanted: usize| {
            eventually_ok("the servers count the open files", 3 * WITHIN, || {
                let found = open_files(&copies.nodes, VOLUME)?;
                ensure!(found == wanted, "{found} instead of {wanted}");
                Ok(())
            })
        };
        await_count(total + 1)?;
        drop(holders);
        fs::write(mount.path().join("another"), "text")?;
        await_count(1)
    });
}
