//! Backups pass bulk data on to each other, and a cut between two of them costs only speed.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::CUTS;
use brickfs_tests::net::Net;
use brickfs_tests::nodes::{Nodes, name_of};
use rand::Rng as _;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;
const FILE_MIB: usize = 24;
const STALL: &str = "sending directly";

/// One set with a replica on each node.
fn start(case: &Case, replica: usize) -> anyhow::Result<(Net, Copies)> {
    let dir = case.in_memory()?;
    let net = Net::make(&dir, replica)?;
    let volume = Copies::start_on(Nodes::cluster_in(&dir, &net, replica)?, dir, 1, replica)?;
    volume.wait_whole(1)?;
    Ok((net, volume))
}

fn mount_on(net: &Net, volume: &Copies, node: usize) -> anyhow::Result<Mount> {
    let (source, point) = (format!("{}:/{VOLUME}", name_of(node)), volume.dir.join(format!("mount-{node}")));
    Mount::start_at(&net.place(node), &volume.nodes.socket(node), &source, &point)
}

/// The bytes that have left each node, as the kernel counts them for its interface.
fn sent_bytes(nodes: &Nodes) -> anyhow::Result<Vec<usize>> {
    let of = |node| {
        let devices = fs::read_to_string(format!("/proc/{}/net/dev", nodes.process(node)?.pid()))?;
        let counters = devices.lines().find_map(|line| line.trim().strip_prefix("lan:")).context("no interface")?;
        Ok(counters.split_whitespace().nth(8).context("too few counters")?.parse()?)
    };
    nodes.numbers().map(of).collect()
}

fn random(case: &Case, stream: u64) -> Vec<u8> {
    let mut data = vec![0; FILE_MIB * MIB];
    case.rng(stream).fill_bytes(&mut data);
    data
}

#[test]
fn a_large_write_leaves_each_node_at_most_once() {
    case(CUTS, |case| {
        for replica in [3, 5] {
            let ((net, volume), data) = (start(case, replica)?, random(case, 0));
            // The mount is on the primary's node, and then on that of the first backup.
            let primary = volume.primary(0, 1)?.0;
            for node in [primary, primary % replica + 1] {
                let (mount, before) = (mount_on(&net, &volume, node)?, sent_bytes(&volume.nodes)?);
                fs::write(mount.path().join("large"), &data)?;
                mount.unmount()?;
                let after = sent_bytes(&volume.nodes)?;
                let percent = Vec::from_iter(after.iter().zip(before).map(|(to, from)| (to - from) * 100 / data.len()));
                say(&format!("replica {replica}, mount on node {node}: the nodes have sent {percent:?}% of the data"));
                let is_once = percent[primary - 1] >= 100 && percent.iter().all(|percent| *percent < 125);
                ensure!(is_once, "the nodes have sent {percent:?}% of the data:\n{}", volume.nodes.log(primary));
                volume.members_are_equal()?;
            }
        }
        Ok(())
    });
}

#[test]
fn a_cut_between_the_backups_under_a_large_write_loses_nothing_and_removes_no_replica() {
    case(CUTS, |case| {
        let (net, volume) = start(case, 3)?;
        let primary = volume.primary(0, 1)?.0;
        let (first, second) = (primary % 3 + 1, (primary + 1) % 3 + 1);
        let (mount, epoch) = (mount_on(&net, &volume, primary)?, volume.status(primary)?["sets"][0]["epoch"].clone());
        ensure!(epoch.is_u64());
        let (file, deadline) = (File::create(mount.path().join("large"))?, Instant::now() + Duration::from_secs(90));
        let stalls = || volume.nodes.log(primary).matches(STALL).count();
        // The second stall shows that the primary has tried the chain again. That is later than any removal would be.
        for round in 0.. {
            let data = random(case, round);
            for (number, piece) in data.chunks(MIB).enumerate() {
                if (round, number) == (0, FILE_MIB / 2) {
                    net.lose(&[(first, second), (second, first)])?;
                }
                file.write_all_at(piece, (number * MIB) as u64)?;
            }
            file.sync_all()?;
            for (_, brick) in volume.members(0) {
                ensure!(fs::read(brick.join("large"))? == data, "round {round}: {} differs", brick.display());
            }
            if stalls() >= 2 {
                break;
            }
            ensure!(Instant::now() < deadline, "the chain has stalled {} times", stalls());
        }
        let status = volume.status(primary)?;
        ensure!(status["sets"][0]["epoch"] == epoch, "the replicas have changed: {status:#}");
        drop(file);
        mount.unmount()
    });
}
