//! The census: thousands of files are read, listed, renamed and written through remote mounts while sets are added,
//! rebalanced and removed and nodes are killed. No program may see an error, and no file may be missing, doubled or wrong.

mod workers;

use crate::pool::{PATIENCE, Pool, moved};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::eventually::eventually;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::nodes::VOLUME;
use brickfs_tests::run::shell;
use brickfs_tests::site::Machine;
use rand::Rng as _;
use rand::rngs::StdRng;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;
use workers::{Appender, Files, Lister, Reader, Renamer, Residents, Worker, Writer};

/// The pause of a worker between two steps, which leaves the nodes some CPU on a small machine.
const PACE: Duration = Duration::from_millis(5);

/// What the operator's thread shares with the workers' threads.
#[derive(Default)]
struct Crew {
    steps: [AtomicU64; 5],
    /// Set when the operator is done or a worker has failed.
    is_over: AtomicBool,
}

impl Crew {
    fn run(&self, index: usize, worker: &mut dyn Worker, mut rng: StdRng) -> anyhow::Result<()> {
        while !self.is_over.load(Ordering::Relaxed) {
            worker.step(&mut rng).inspect_err(|_| self.is_over.store(true, Ordering::Relaxed))?;
            self.steps[index].fetch_add(1, Ordering::Relaxed);
            thread::sleep(PACE);
        }
        Ok(())
    }

    fn counts(&self) -> Vec<u64> {
        self.steps.iter().map(|steps| steps.load(Ordering::Relaxed)).collect()
    }

    /// Waits until every worker has made further steps.
    fn must_advance(&self) -> anyhow::Result<()> {
        let before = self.counts();
        let has_advanced = || self.counts().iter().zip(&before).all(|(now, before)| *now > before + 2);
        eventually("every worker advances", PATIENCE, || self.is_over.load(Ordering::Relaxed) || has_advanced())?;
        ensure!(!self.is_over.load(Ordering::Relaxed), "a worker has failed");
        Ok(())
    }
}

/// Kills a node and starts it again. With replicas, the workers must carry on without it.
fn crash(pool: &mut Pool, crew: &Crew, node: usize, replica: usize) -> anyhow::Result<()> {
    pool.nodes.kill(node)?;
    if replica > 1 {
        crew.must_advance().with_context(|| format!("without node {node}"))?;
    }
    pool.nodes.start(node)?;
    crew.must_advance()?;
    pool.wait_healthy()
}

/// One round: grow and rebalance, then remove the oldest set. Nodes die among the moves and in a layout change.
fn resize(pool: &mut Pool, crew: &Crew, replica: usize, rng: &mut StdRng) -> anyhow::Result<u64> {
    crew.must_advance()?;
    let added = pool.add_set()?;
    pool.throttle("lazy")?;
    pool.volume("rebalance", &["start"])?.ok()?;
    pool.wait_for_first_moves()?;
    crash(pool, crew, pool.node_of(added, rng.random_range(0..replica)), replica)?;
    pool.throttle("aggressive")?;
    let rebalanced = moved(&pool.wait_for_end("completed")?);

    let oldest = pool.sets[0];
    pool.throttle("lazy")?;
    pool.remove(oldest, "start")?;
    crash(pool, crew, rng.random_range(pool.nodes.numbers()), replica)?;
    pool.wait_for_first_moves()?;
    crash(pool, crew, pool.node_of(oldest, rng.random_range(0..replica)), replica)?;
    pool.throttle("aggressive")?;
    let drained = moved(&pool.wait_for_end("completed")?);
    pool.commit(oldest)?;
    crew.must_advance()?;
    Ok(rebalanced + drained)
}

/// Mounts as a machine outside the cluster does, over TLS.
fn mount_remotely(pool: &Pool, name: &str, options: &str) -> anyhow::Result<Mount> {
    let machine = Machine { config: pool.dir.join(format!("{name}-etc/client.toml")) };
    let bundle = pool.dir.join(format!("{name}.bundle"));
    pool.nodes.brickctl(1, &["client", "add", name, "--out", &bundle.display().to_string()])?.ok()?;
    machine.install(&bundle)?.ok()?;
    let addresses: Vec<&str> = pool.nodes.numbers().map(|node| pool.nodes.address(node)).collect();
    let source = format!("{}:/{VOLUME}", addresses.join(","));
    Mount::of_client(&machine.config, Some(&source), &pool.dir.join(name), &["-o", options])
}

/// A new mount must list exactly the residents and the workers' files, each once, with the right contents.
fn count_heads(pool: &Pool, residents: &Residents, others: &Files) -> anyhow::Result<()> {
    let mount = mount_remotely(pool, "counter", "timeout=120")?;
    let listing = shell(r#"cd "$1" && find . ! -type d -printf '%P\n'"#, &[&mount.path()])?.ok()?;
    let mut expected: BTreeSet<&Path> = residents.paths().chain(others.keys().map(PathBuf::as_path)).collect();
    for path in listing.lines() {
        ensure!(expected.remove(Path::new(path)), "{path} is listed twice, or nobody has made it");
    }
    ensure!(expected.is_empty(), "not listed: {expected:?}");
    residents.check_all(mount.path())?;
    for (path, content) in others {
        ensure!(fs::read(mount.path().join(path)).at(path)? == *content, "{} is wrong", path.display());
    }
    mount.unmount()
}

fn census(case: &Case, stripe: usize, replica: usize) -> anyhow::Result<()> {
    let (count, rounds) = if is_soak() { (20_000, 4) } else { (2500, 1) };
    // In a striped volume the large residents and the rewritten files cross several blocks.
    let (mut pool, large_bytes) =
        (Pool::start_striped(case, 3, 2, (stripe, replica))?, if stripe > 1 { 300_000 } else { 0 });
    let (caching, strict) =
        (mount_remotely(&pool, "caching", "timeout=120")?, mount_remotely(&pool, "strict", "strict,timeout=120")?);
    let residents = Residents::create(caching.path(), count, large_bytes)?;
    let mut workers: [Box<dyn Worker + '_>; 5] = [
        Box::new(Reader { residents: &residents, roots: [caching.path(), strict.path()] }),
        Box::new(Lister { residents: &residents, roots: [caching.path(), strict.path()] }),
        Box::new(Renamer::create(caching.path(), strict.path())?),
        Box::new(Writer::create(caching.path(), strict.path(), large_bytes.max(60_000))?),
        Box::new(Appender::create(caching.path(), strict.path())?),
    ];
    let (crew, mut rng) = (Crew::default(), case.rng(0));
    let moves = thread::scope(|scope| {
        let start = |(index, worker): (usize, _)| {
            let (crew, rng, worker): (_, _, &mut Box<dyn Worker + '_>) = (&crew, case.rng(1 + index as u64), worker);
            scope.spawn(move || crew.run(index, worker.as_mut(), rng))
        };
        let threads: Vec<_> = workers.iter_mut().enumerate().map(start).collect();
        let moves: anyhow::Result<u64> = (0..rounds).map(|_| resize(&mut pool, &crew, replica, &mut rng)).sum();
        crew.is_over.store(true, Ordering::Relaxed);
        // What a worker has met explains the rest.
        let ended = threads.into_iter().try_for_each(|thread| thread.join().expect("a worker has panicked"));
        ended.with_context(|| format!("the operator's side: {moves:?}")).and(moves)
    })?;
    say(&format!("{}: {moves} moves; steps of the workers: {:?}", case.name(), crew.counts()));
    let others: Files = workers.into_iter().flat_map(|worker| worker.files()).collect();
    caching.unmount()?;
    strict.unmount()?;
    count_heads(&pool, &residents, &others)?;
    pool.check_bricks(count + others.len())
}

#[test]
fn no_file_is_missing_doubled_or_wrong_on_a_distributed_replicate_volume() {
    case(MOUNT, |case| census(case, 1, 2));
}

#[test]
fn no_file_is_missing_doubled_or_wrong_on_a_distribute_volume() {
    case(MOUNT, |case| census(case, 1, 1));
}

#[test]
fn no_file_is_missing_doubled_or_wrong_on_a_distributed_striped_replicate_volume() {
    case(MOUNT, |case| census(case, 2, 2));
}
