//! Many programs at once: what small operations of one take beside a large copy and a `find` of others, 64 threads on
//! one mount, 16 mounts on one node. Figures are compared within one run, rounds of both sides taking turns, and the
//! middle one of the rounds counts: the machine may be slow or busy, but not for one side alone.
//! Only the `speed_` tests compare times; the others check that every program finishes with correct results.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::cluster::Cluster;
use brickfs_tests::crowd::{self, FreshNames, KINDS, Neighbour, Times};
use brickfs_tests::eventually::eventually;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, is_soak};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// Beside others the slowest in a hundred small operations take at most so many times as long as alone: 3 is what is
/// aimed at and what a quiet machine of two processors shows, half as much again is left to a noisy one.
const RISE_MAX: f64 = 4.5;
/// The same beside a copy and a `find` at once: three programs, a mount and `brickd` share the processors.
const RISE_MAX_OF_THREE: f64 = 7.0;
/// The tree that `find` lists.
const TREE_DIRECTORIES: usize = 20;
const TREE_FILES: usize = 200;

fn rounds() -> usize {
    if is_soak() { 15 } else { 7 }
}

/// Bytes that the copy copies, and names that a round looks at: twice as many as it comes to, at least.
fn sizes() -> (usize, usize) {
    if is_soak() { (1 << 30, 8000) } else { (1 << 29, 4000) }
}

/// How long a crowd is measured each time, and names for all of its rounds.
fn crowd_sizes() -> (Duration, usize) {
    if is_soak() { (Duration::from_secs(2), 60_000) } else { (Duration::from_secs(1), 30_000) }
}

fn show(what: &str, times: &Times, length: Duration) {
    let figures = |kind: usize| {
        let us = |per_mille| times.quantile(kind, per_mille).as_micros();
        format!("{} {}/{}", KINDS[kind], us(500), us(990))
    };
    let kinds: Vec<String> = (0..KINDS.len()).map(figures).collect();
    let all = |per_mille| times.quantile_of_all(per_mille).as_micros();
    let rate = times.count() as f64 / length.as_secs_f64();
    say(&format!("{what:<20} {rate:>6.0}/s p50/p99 us: all {}/{}, {}", all(500), all(990), kinds.join(", ")));
}

fn p99(times: &Times) -> f64 {
    times.quantile_of_all(990).as_secs_f64()
}

/// A cluster, a mount that makes what the others have not seen, and these names.
fn crowded_cluster(case: &Case, names: usize) -> anyhow::Result<(Cluster, Mount, FreshNames)> {
    let cluster = Cluster::in_memory(case)?;
    let maker = cluster.second_mount("maker", &[])?;
    let fresh = FreshNames::make(&maker, names)?;
    Ok((cluster, maker, fresh))
}

/// Who works beside the one that is measured.
#[derive(Clone, Copy)]
struct Beside {
    what: &'static str,
    /// A line of shell with a source outside as `$1` and the mount as `$2`; measured is until it ends.
    copy: Option<&'static str>,
    finds: bool,
}

const COPY_IN: &str = "dd if=\"$1\" of=\"$2/copy\" bs=1M status=none";
/// The kernel has the file's pages: they go first.
const COPY_OUT: &str = "dd if=\"$2/big\" iflag=nocache count=0 of=/dev/null status=none && \
                        dd if=\"$2/big\" of=/dev/null bs=1M status=none";
const ALONE: Beside = Beside { what: "alone", copy: None, finds: false };
const NEIGHBOURS: [Beside; 4] = [
    Beside { what: "beside a find", copy: None, finds: true },
    Beside { what: "beside a copy in", copy: Some(COPY_IN), finds: false },
    Beside { what: "beside a copy out", copy: Some(COPY_OUT), finds: false },
    Beside { what: "beside a copy and find", copy: Some(COPY_IN), finds: true },
];
/// How long is measured where no copy says it.
const LENGTH: Duration = Duration::from_millis(700);

fn measure(root: &Path, source: &Path, fresh: &FreshNames, beside: Beside) -> anyhow::Result<Times> {
    let mut find = match beside.finds {
        true => Some(Neighbour::start("find", "find \"$1/tree\" -ls", &[root])?),
        false => None,
    };
    let mut copy = beside.copy.map(|line| Neighbour::once("the copy", line, &[source, root])).transpose()?;
    let started = Instant::now();
    let mut ended = Ok(());
    let times = crowd::work(root, "worker", fresh, |_| match &mut copy {
        None => started.elapsed() < LENGTH,
        Some(copy) => match copy.has_ended() {
            Ok(has_ended) => !has_ended,
            Err(error) => {
                ended = Err(error);
                false
            }
        },
    })?;
    ended?;
    find.iter_mut().try_for_each(Neighbour::check)?;
    show(beside.what, &times, started.elapsed());
    if beside.copy == Some(COPY_IN) {
        fs::remove_file(root.join("copy")).at(root)?;
    }
    Ok(times)
}

#[test]
#[ignore = "measures speed: make bench"]
fn speed_of_small_operations_beside_a_large_copy_and_a_find() {
    case(MOUNT, |case| {
        let (copied_bytes, names) = sizes();
        let (cluster, maker, fresh) = crowded_cluster(case, names * rounds())?;
        let root = cluster.mount();
        for number in 0..TREE_DIRECTORIES {
            let directory = maker.path().join("tree").join(number.to_string());
            fs::create_dir_all(&directory).at(&directory)?;
            crowd::make_files(&directory, TREE_FILES)?;
        }
        let source = case.in_memory()?.join("source");
        fs::write(&source, vec![7; copied_bytes]).at(&source)?;
        fs::copy(&source, maker.path().join("big")).at(&source)?;
        let mut rises = NEIGHBOURS.map(|_| Vec::new());
        for _ in 0..rounds() {
            let alone = p99(&measure(root, &source, &fresh, ALONE)?);
            for (rises, beside) in rises.iter_mut().zip(NEIGHBOURS) {
                rises.push(p99(&measure(root, &source, &fresh, beside)?) / alone);
            }
        }
        for (rises, beside) in rises.into_iter().zip(NEIGHBOURS) {
            let rise = crowd::median(rises);
            say(&format!("{}: {} the p99 is {rise:.2} times as high", case.name(), beside.what));
            let rise_max = if beside.copy.is_some() && beside.finds { RISE_MAX_OF_THREE } else { RISE_MAX };
            ensure!(rise <= rise_max, "{}: p99 is {rise:.2} times as high, not {rise_max}", beside.what);
        }
        maker.unmount()
    });
}

/// So many workers keep all processors busy; more of them share.
const FEW: usize = 4;
/// Of what a fair share would be, what the slowest in a hundred operations may take. Who wants a processor waits for
/// others' slices on top.
const SHARE_MAX: f64 = 2.0;
/// The worker that did least did at least so much of what the one did that did most.
const LEAST_SHARE: f64 = 0.4;

/// Compares many workers with few: with `many / few` times as many, the slowest in a hundred operations of each take
/// that many times as long where all get their share.
fn compare_with_few(case: &Case, roots: &[&Path], few: &[&Path], fresh: &FreshNames) -> anyhow::Result<()> {
    let factor = roots.len() as f64 / few.len() as f64;
    let (length, _) = crowd_sizes();
    let (mut rises, mut shares) = (Vec::new(), Vec::new());
    for _ in 0..rounds().min(3) {
        let mut figures = Vec::new();
        for roots in [few, roots] {
            let each = crowd::work_together(roots, fresh, length)?;
            let mut all = Times::default();
            each.iter().for_each(|times| all.add(times));
            show(&format!("{} workers", roots.len()), &all, length);
            let counts = || each.iter().map(Times::count);
            shares.push(counts().min().unwrap_or(0) as f64 / counts().max().context("no workers")? as f64);
            figures.push(p99(&all));
        }
        rises.push(figures[1] / figures[0] / factor);
    }
    let (rise, share) = (crowd::median(rises), crowd::median(shares));
    say(&format!("{}: p99 is {rise:.2} of a fair share, least/most is {share:.2}", case.name()));
    ensure!(rise <= SHARE_MAX, "{} workers: p99 is {rise:.2} times a fair share", roots.len());
    ensure!(share >= LEAST_SHARE, "{} workers: one did {share:.2} of what another did", roots.len());
    Ok(())
}

#[test]
#[ignore = "measures speed: make bench"]
fn speed_is_shared_fairly_by_sixty_four_threads_on_one_mount() {
    case(MOUNT, |case| {
        let (cluster, maker, fresh) = crowded_cluster(case, crowd_sizes().1)?;
        let roots = vec![cluster.mount(); 64];
        compare_with_few(case, &roots, &roots[..FEW], &fresh)?;
        maker.unmount()
    });
}

#[test]
#[ignore = "measures speed: make bench"]
fn speed_is_shared_fairly_by_sixteen_mounts_on_one_node() {
    case(MOUNT, |case| {
        let (cluster, maker, fresh) = crowded_cluster(case, crowd_sizes().1)?;
        let mounts = (0..16).map(|number| cluster.second_mount(&format!("mount{number}"), &[]));
        let mounts: Vec<Mount> = mounts.collect::<anyhow::Result<_>>()?;
        let roots: Vec<&Path> = mounts.iter().map(Mount::path).collect();
        compare_with_few(case, &roots, &roots[..FEW], &fresh)?;
        mounts.into_iter().try_for_each(Mount::unmount)?;
        maker.unmount()
    });
}

/// Cycles of small operations that each worker completes in the tests that measure no time.
const CYCLES: usize = 20;

/// Runs one worker on each of `roots` at once. Each checks what it reads and lists.
fn all_finish(roots: &[&Path], fresh: &FreshNames) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let start = |(number, &root)| {
            scope.spawn(move || crowd::work(root, &format!("worker-{number}"), fresh, |done| done < CYCLES))
        };
        let workers: Vec<_> = roots.iter().enumerate().map(start).collect();
        workers
            .into_iter()
            .try_for_each(|worker| worker.join().map_err(|_| anyhow::anyhow!("a worker panicked"))?.map(drop))
    })
}

#[test]
fn small_operations_finish_beside_a_copy_and_a_find_that_never_end() {
    case(MOUNT, |case| {
        let (cluster, maker, fresh) = crowded_cluster(case, FEW * CYCLES)?;
        let (root, source) = (cluster.mount(), case.in_memory()?.join("source"));
        fs::write(&source, vec![7; 32 << 20]).at(&source)?;
        let mut neighbours = [
            Neighbour::start("the copy", COPY_IN, &[&source, root])?,
            Neighbour::start("find", "find \"$1/listed\" -ls", &[root])?,
        ];
        eventually("the copy has started", Duration::from_secs(30), || root.join("copy").exists())?;
        all_finish(&[root; FEW], &fresh)?;
        neighbours.iter_mut().try_for_each(Neighbour::check)?;
        maker.unmount()
    });
}

#[test]
fn sixty_four_threads_on_one_mount_all_finish() {
    case(MOUNT, |case| {
        let (cluster, maker, fresh) = crowded_cluster(case, 64 * CYCLES)?;
        all_finish(&[cluster.mount(); 64], &fresh)?;
        maker.unmount()
    });
}

#[test]
fn sixteen_mounts_on_one_node_all_finish() {
    case(MOUNT, |case| {
        let (cluster, maker, fresh) = crowded_cluster(case, 16 * CYCLES)?;
        let mounts = (0..16).map(|number| cluster.second_mount(&format!("mount{number}"), &[]));
        let mounts: Vec<Mount> = mounts.collect::<anyhow::Result<_>>()?;
        all_finish(&mounts.iter().map(Mount::path).collect::<Vec<_>>(), &fresh)?;
        mounts.into_iter().try_for_each(Mount::unmount)?;
        maker.unmount()
    });
}
