//! The pause that programs see when a primary's node dies, with the default lease, Raft timing and polling.

use anyhow::{Context as _, ensure};
use brickfs_tests::case::{case, say};
use brickfs_tests::copies::Copies;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::polling;
use brickfs_tests::workers::{Workers, all_is_there};
use std::time::{Duration, Instant};

const SETS: usize = 3;
/// The default `lease`. docs/configuration.md says that I/O pauses for about this long.
const LEASE: Duration = Duration::from_secs(2);
/// docs/monitoring.md says that a new Raft leader is elected within this time.
const ELECTION: Duration = Duration::from_secs(2);
/// For the files that end the pause, and for other tests that share two cores with this one.
const MARGIN: Duration = Duration::from_secs(3);

/// Kills a node under load, and returns how long it took until every worker had made a whole file again.
fn pause_after_killing(volume: &mut Copies, workers: &Workers, node: usize) -> anyhow::Result<Duration> {
    workers.go_on(3)?;
    let killed = Instant::now();
    volume.nodes.kill(node)?;
    // A worker's first file may have been all but finished.
    workers.go_on(2)?;
    Ok(killed.elapsed())
}

#[test]
fn io_resumes_within_seconds_when_a_primary_dies_with_or_without_the_raft_leader() {
    polling::keep_default();
    case(MOUNT, |case| {
        for (kills_leader, limit) in [(false, LEASE + MARGIN), (true, LEASE + ELECTION + MARGIN)] {
            let mut volume = Copies::start(case, SETS, 3)?;
            volume.wait_whole(1)?;
            let leader = volume.nodes.leader()?;
            let primaries = (0..SETS).map(|set| Ok(volume.primary(set, leader)?.0));
            let primaries = primaries.collect::<anyhow::Result<Vec<_>>>()?;
            let victim = primaries.into_iter().find(|node| (*node == leader) == kills_leader);
            let victim = victim.context("no suitable node has a primary")?;
            let mount = volume.mount(victim % 3 + 1, "mnt")?;
            let workers = Workers::start(mount.path(), 3);
            let outcome = pause_after_killing(&mut volume, &workers, victim).and_then(|pause| {
                say(&format!("node {victim} has died and node {leader} was the leader: I/O paused for {pause:.1?}"));
                ensure!(pause <= limit, "I/O paused for {pause:.1?}, and the limit is {limit:?}");
                Ok(())
            });
            all_is_there(mount.path(), &workers.end(outcome)?)?;
            mount.unmount()?;
        }
        Ok(())
    });
}
