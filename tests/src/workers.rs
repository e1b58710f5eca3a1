//! Programs at work on a mount while nodes die, stand still or move: each makes, fills, renames and reads files, and none
//! may meet an error.

use crate::at::At as _;
use crate::case::say;
use crate::eventually::eventually_ok;
use crate::needs::is_soak;
use crate::pace::Pace;
use crate::watchdog::Failure;
use anyhow::{anyhow, ensure};
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// How long one file may take, a pause included.
const GOES_ON_WITHIN: Duration = Duration::from_secs(20);

/// How many files each worker makes between two events of a test.
pub fn stage_files() -> u64 {
    if is_soak() { 20 } else { 8 }
}

/// Makes, fills, flushes, renames and looks at files until it is told to stop. No step may fail; what is counted is on the
/// disks.
fn work(root: &Path, who: usize, stop: &AtomicBool, done: &AtomicU64, pace: &Pace) -> anyhow::Result<()> {
    let dir = root.join(format!("worker-{who}"));
    fs::create_dir(&dir).at(&dir)?;
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let begun = Instant::now();
        let (made, kept) = (dir.join(format!("made-{number}")), dir.join(format!("kept-{number}")));
        let text = format!("{who} {number}\n");
        let mut file = File::create_new(&made).at(&made)?;
        file.write_all(text.as_bytes()).at(&made)?;
        file.sync_all().at(&made)?;
        drop(file);
        fs::rename(&made, &kept).at(&made)?;
        File::open(&dir).and_then(|dir| dir.sync_all()).at(&dir)?;
        let read = fs::read_to_string(&kept).at(&kept)?;
        ensure!(read == text, "{}: {read:?}", kept.display());
        done.fetch_add(1, Ordering::Relaxed);
        pace.rest(begun.elapsed());
    }
    Ok(())
}

/// Programs at work on one mount.
pub struct Workers {
    stop: Arc<AtomicBool>,
    pace: Arc<Pace>,
    counts: Vec<Arc<AtomicU64>>,
    threads: Vec<thread::JoinHandle<anyhow::Result<()>>>,
}

impl Workers {
    /// Starts so many, each in a directory of its own that it makes. They slow down outside `go_on`: see [`Pace`].
    pub fn start(root: &Path, count: usize) -> Workers {
        Workers::start_at(root, count, Arc::default())
    }

    /// The same, always at full speed.
    pub fn start_unpaced(root: &Path, count: usize) -> Workers {
        Workers::start_at(root, count, Arc::new(Pace::unlimited()))
    }

    fn start_at(root: &Path, count: usize, pace: Arc<Pace>) -> Workers {
        let (stop, counts): (_, Vec<Arc<AtomicU64>>) = (Arc::default(), (0..count).map(|_| Arc::default()).collect());
        let start = |who: usize| {
            let (stop, done, root) = (Arc::clone(&stop), counts[who].clone(), root.to_owned());
            let pace = Arc::clone(&pace);
            thread::spawn(move || work(&root, who, &stop, &done, &pace))
        };
        let threads = (0..count).map(start).collect();
        Workers { stop, pace, counts, threads }
    }

    /// Waits until each has done so many more.
    pub fn go_on(&self, more: u64) -> anyhow::Result<()> {
        let before: Vec<u64> = self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        (1..=more).try_for_each(|done| self.wait_for(&before, done))
    }

    fn wait_for(&self, before: &[u64], more: u64) -> anyhow::Result<()> {
        eventually_ok("all workers go on", GOES_ON_WITHIN, || {
            self.pace.hurry();
            if self.threads.iter().any(|worker| worker.is_finished()) {
                return Ok(Err(anyhow!("a worker has ended")));
            }
            for (count, before) in self.counts.iter().zip(before) {
                let now = count.load(Ordering::Relaxed);
                ensure!(now >= before + more, "{now} files, {before} before");
            }
            Ok(Ok(()))
        })?
    }

    /// Ends them; none may have met an error. That comes before `outcome`, the test's own, which it may explain. Gives how
    /// many files each has made.
    pub fn end(self, outcome: anyhow::Result<()>) -> anyhow::Result<Vec<u64>> {
        let _failure = Failure::of(&outcome);
        self.stop.store(true, Ordering::Relaxed);
        let ended: Vec<anyhow::Result<()>> =
            self.threads.into_iter().map(|worker| worker.join().expect("a worker panicked")).collect();
        let ended = ended.into_iter().collect::<anyhow::Result<()>>();
        match (ended, outcome) {
            (Err(worker), Err(test)) => return Err(worker.context(format!("the test met: {test:#}; a worker"))),
            (ended, outcome) => ended.and(outcome)?,
        }
        Ok(self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect())
    }
}

/// Everything that the workers made is there.
pub fn all_is_there(root: &Path, counts: &[u64]) -> anyhow::Result<()> {
    for (who, count) in counts.iter().enumerate() {
        for number in 0..*count {
            let path = root.join(format!("worker-{who}/kept-{number}"));
            let read = fs::read_to_string(&path).at(&path)?;
            ensure!(read == format!("{who} {number}\n"), "{}: {read:?}", path.display());
        }
        say(&format!("worker {who}: {count} files"));
    }
    Ok(())
}
