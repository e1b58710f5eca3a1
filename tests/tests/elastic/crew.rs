//! Five workers use remote mounts while an operator resizes the volume and kills its nodes.

use crate::pool::{PATIENCE, Pool, moved};
use anyhow::{Context as _, ensure};
use brickfs_tests::eventually::eventually;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::is_soak;
use brickfs_tests::nodes::{Place, VOLUME};
use brickfs_tests::site::Machine;
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

/// The pause of a worker between two steps, which leaves the nodes some CPU on a small machine.
fn pace() -> Duration {
    Duration::from_millis(if is_soak() { 5 } else { 60 })
}

/// What the operator's thread shares with the workers' threads.
#[derive(Default)]
pub struct Crew {
    steps: [AtomicU64; 5],
    /// Set when the operator is done or a worker has failed.
    is_over: AtomicBool,
    spared: Option<usize>,
}

/// One step of a worker.
pub type Step<'a> = Box<dyn FnMut() -> anyhow::Result<()> + Send + 'a>;

impl Crew {
    /// A crew whose operator kills the next node instead of this one.
    pub fn sparing(node: usize) -> Crew {
        Crew { spared: Some(node), ..Crew::default() }
    }

    /// Repeats each step on a thread of its own while `operator` runs.
    pub fn work_during<'a>(
        &self,
        steps: impl IntoIterator<Item = Step<'a>>,
        operator: impl FnOnce() -> anyhow::Result<u64>,
    ) -> anyhow::Result<u64> {
        thread::scope(|scope| {
            let start = |(index, step)| scope.spawn(move || self.run(index, step));
            let threads: Vec<_> = steps.into_iter().enumerate().map(start).collect();
            let moves = operator();
            self.is_over.store(true, Ordering::Relaxed);
            // A worker's error explains the operator's.
            let ended = threads.into_iter().try_for_each(|thread| thread.join().expect("a worker has panicked"));
            ended.with_context(|| format!("the operator's side: {moves:?}")).and(moves)
        })
    }

    fn run(&self, index: usize, mut step: Step<'_>) -> anyhow::Result<()> {
        while !self.is_over.load(Ordering::Relaxed) {
            step().inspect_err(|_| self.is_over.store(true, Ordering::Relaxed))?;
            self.steps[index].fetch_add(1, Ordering::Relaxed);
            thread::sleep(pace());
        }
        Ok(())
    }

    pub fn counts(&self) -> Vec<u64> {
        self.steps.iter().map(|steps| steps.load(Ordering::Relaxed)).collect()
    }

    /// Waits until every worker has made further steps.
    fn must_advance(&self) -> anyhow::Result<()> {
        let before = self.counts();
        let has_advanced = || self.counts().iter().zip(&before).all(|(now, before)| *now > before + 2);
        // One step can be a whole `git gc`.
        eventually("every worker advances", 3 * PATIENCE, || self.is_over.load(Ordering::Relaxed) || has_advanced())
            .with_context(|| format!("the steps went from {before:?} to {:?}", self.counts()))?;
        ensure!(!self.is_over.load(Ordering::Relaxed), "a worker has failed");
        Ok(())
    }
}

/// Kills a node and starts it again. With replicas, the workers must carry on without it.
fn crash(pool: &mut Pool, crew: &Crew, node: usize, replica: usize) -> anyhow::Result<()> {
    let node = node + usize::from(crew.spared == Some(node));
    pool.nodes.kill(node)?;
    if replica > 1 {
        crew.must_advance().with_context(|| format!("without node {node}"))?;
    }
    pool.nodes.start(node)?;
    crew.must_advance()?;
    pool.wait_healthy()
}

/// One round: grow and rebalance, then remove the oldest set. Nodes die among the moves and in a layout change.
pub fn resize(pool: &mut Pool, crew: &Crew, replica: usize, rng: &mut StdRng) -> anyhow::Result<u64> {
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
pub fn mount_remotely(pool: &Pool, place: Option<&Place>, name: &str, options: &str) -> anyhow::Result<Mount> {
    let machine = Machine { config: pool.dir.join(format!("{name}-etc/client.toml")) };
    let bundle = pool.dir.join(format!("{name}.bundle"));
    pool.nodes.brickctl(1, &["client", "add", name, "--out", &bundle.display().to_string()])?.ok()?;
    machine.install(&bundle)?.ok()?;
    let addresses: Vec<&str> = pool.nodes.numbers().map(|node| pool.nodes.address(node)).collect();
    let source = format!("{}:/{VOLUME}", addresses.join(","));
    let (config, before) = (machine.config.display().to_string(), place.map_or(&[][..], |place| &place.words_before));
    Mount::launch(before, &["--config", &config, "-o", options], Some(&source), &pool.dir.join(name))
}
