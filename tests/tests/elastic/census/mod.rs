//! The census: thousands of files are read, listed, renamed and written through remote mounts while sets are added,
//! rebalanced and removed and nodes are killed. No program may see an error, and no file may be missing, doubled or wrong.

mod workers;

use crate::crew::{Crew, Step, mount_remotely, resize};
use crate::pool::Pool;
use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::needs::{MOUNT, is_soak};
use brickfs_tests::run::shell;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use workers::{Appender, Files, Lister, Reader, Renamer, Residents, Worker, Writer};

/// A new mount must list exactly the residents and the workers' files, each once, with the right contents.
fn count_heads(pool: &Pool, residents: &Residents, others: &Files) -> anyhow::Result<()> {
    let mount = mount_remotely(pool, None, "counter", "timeout=120")?;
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
    census_of(case, (stripe, replica), count, rounds)
}

/// Moving a third of the `count` residents at the `lazy` throttle must take longer than a node's crash and recovery.
fn census_of(case: &Case, (stripe, replica): (usize, usize), count: usize, rounds: usize) -> anyhow::Result<()> {
    // In a striped volume the large residents and the rewritten files cross several blocks.
    let (mut pool, large_bytes) =
        (Pool::start_striped(case, 3, 2, (stripe, replica))?, if stripe > 1 { 300_000 } else { 0 });
    let (caching, strict) = (
        mount_remotely(&pool, None, "caching", "timeout=120")?,
        mount_remotely(&pool, None, "strict", "strict,timeout=120")?,
    );
    let residents = Residents::create(caching.path(), count, large_bytes)?;
    let mut workers: [Box<dyn Worker + '_>; 5] = [
        Box::new(Reader { residents: &residents, roots: [caching.path(), strict.path()] }),
        Box::new(Lister { residents: &residents, roots: [caching.path(), strict.path()] }),
        Box::new(Renamer::create(caching.path(), strict.path())?),
        Box::new(Writer::create(caching.path(), strict.path(), large_bytes.max(60_000))?),
        Box::new(Appender::create(caching.path(), strict.path())?),
    ];
    let (crew, mut rng) = (Crew::default(), case.rng(0));
    let steps = workers.iter_mut().zip(1..).map(|(worker, stream)| {
        let mut rng = case.rng(stream);
        Box::new(move || worker.step(&mut rng)) as Step<'_>
    });
    let moves = crew.work_during(steps, || (0..rounds).map(|_| resize(&mut pool, &crew, replica, &mut rng)).sum())?;
    say(&format!("{}: {moves} moves; steps of the workers: {:?}", case.name(), crew.counts()));
    let others: Files = workers.into_iter().flat_map(|worker| worker.files()).collect();
    caching.unmount()?;
    strict.unmount()?;
    count_heads(&pool, &residents, &others)?;
    pool.check_bricks(count + others.len())
}

#[test]
fn soak_no_file_is_missing_doubled_or_wrong_on_a_distributed_replicate_volume() {
    case(MOUNT, |case| census(case, 1, 2));
}

#[test]
fn soak_no_file_is_missing_doubled_or_wrong_on_a_distribute_volume() {
    case(MOUNT, |case| census(case, 1, 1));
}

#[test]
fn no_file_is_missing_doubled_or_wrong_on_a_small_distributed_striped_replicate_volume() {
    case(MOUNT, |case| census_of(case, (2, 2), 2000, 1));
}

#[test]
fn soak_no_file_is_missing_doubled_or_wrong_on_a_distributed_striped_replicate_volume() {
    case(MOUNT, |case| census(case, 2, 2));
}
