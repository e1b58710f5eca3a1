//! Programs that write down what they do, through two mounts, while nodes die, stand still, are cut off or run full. Each
//! numbers its records. A record is appended to one file that all share, and written to a file of its own that is flushed,
//! renamed and linked. What is counted was acknowledged: it has to be there once, whole, and in its order.

use crate::at::At as _;
use crate::case::say;
use crate::eventually::{eventually, eventually_ok};
use crate::pace::Pace;
use crate::watchdog::Failure;
use anyhow::{Context as _, bail, ensure};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// How long one record may take, a pause included.
const GOES_ON_WITHIN: Duration = Duration::from_secs(30);
/// How long a disk may be full.
const ROOM_WITHIN: Duration = Duration::from_secs(120);
/// The file to which all programs append.
pub const SHARED: &str = "records";
/// Records between two looks at an earlier one.
const LOOKS_EACH: u64 = 4;

/// What all programs of a volume know.
#[derive(Default)]
struct Common {
    stop: AtomicBool,
    pace: Pace,
    /// How often a disk was full.
    refused: AtomicU64,
}

/// Programs at work.
pub struct Recorders {
    common: Arc<Common>,
    counts: Vec<Arc<AtomicU64>>,
    threads: Vec<thread::JoinHandle<anyhow::Result<()>>>,
}

/// 256 bytes, so that the shared file soon needs a new block, and no record spans two.
fn record(who: usize, number: u64) -> String {
    format!("{who:04} {number:0250}\n")
}

/// Does something again that a full disk has refused, once there is room.
fn with_room<R>(common: &Common, mut work: impl FnMut() -> io::Result<R>) -> io::Result<R> {
    let mut done = None;
    eventually("there is room", ROOM_WITHIN, || match work() {
        Err(error) if error.kind() == ErrorKind::StorageFull => {
            common.refused.fetch_add(1, Ordering::Relaxed);
            false
        }
        result => {
            done = Some(result);
            true
        }
    })
    .map_err(|_| io::Error::from(ErrorKind::StorageFull))?;
    done.unwrap_or_else(|| Err(ErrorKind::StorageFull.into()))
}

/// The paths of a record: while it is written, when it is kept, its other name.
fn paths(root: &Path, who: usize, number: u64) -> [PathBuf; 3] {
    let dir = root.join(format!("recorder-{who}"));
    [dir.join("new"), dir.join(format!("{number}")), root.join("links").join(format!("{who}-{number}"))]
}

fn work(root: &Path, who: usize, common: &Common, count: &AtomicU64) -> anyhow::Result<()> {
    let shared = root.join(SHARED);
    // An append that is answered is on the disks, so that one which is refused is known.
    let mut log = File::options().append(true).custom_flags(libc::O_DSYNC).open(&shared).at(&shared)?;
    for number in 0.. {
        if common.stop.load(Ordering::Relaxed) {
            break;
        }
        let begun = Instant::now();
        let (text, [new, kept, link]) = (record(who, number), paths(root, who, number));
        with_room(common, || log.write_all(text.as_bytes())).at(&shared)?;
        with_room(common, || {
            let mut file = File::create(&new)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()
        })
        .at(&new)?;
        // What a full disk refuses has not happened: the same can be asked for again.
        with_room(common, || fs::rename(&new, &kept)).at(&kept)?;
        with_room(common, || fs::hard_link(&kept, &link)).at(&link)?;
        count.store(number + 1, Ordering::Relaxed);
        check(root, who, number)?;
        if number % LOOKS_EACH == 0 {
            check(root, who, number / 2)?;
        }
        common.pace.rest(begun.elapsed());
    }
    Ok(())
}

fn check(root: &Path, who: usize, number: u64) -> anyhow::Result<()> {
    let [_, kept, link] = paths(root, who, number);
    for path in [kept, link] {
        let read = fs::read_to_string(&path).at(&path)?;
        if read != record(who, number) {
            // Whether it is lost, or was not seen for a moment.
            let again = fs::read_to_string(&path).at(&path)?;
            bail!("{}: {read:?}, and then {again:?}", path.display());
        }
    }
    Ok(())
}

impl Recorders {
    /// Starts so many; they take turns at the mounts of the volume.
    pub fn start(roots: &[&Path], count: usize) -> anyhow::Result<Recorders> {
        let root = roots.first().context("no mount")?;
        File::create_new(root.join(SHARED)).at(root)?;
        fs::create_dir(root.join("links")).at(root)?;
        (0..count).try_for_each(|who| fs::create_dir(root.join(format!("recorder-{who}"))).at(root))?;
        let common = Arc::new(Common::default());
        let counts: Vec<Arc<AtomicU64>> = (0..count).map(|_| Arc::default()).collect();
        let start = |who: usize| {
            let (root, common, count) = (roots[who % roots.len()].to_owned(), common.clone(), counts[who].clone());
            thread::spawn(move || work(&root, who, &common, &count))
        };
        let threads = (0..count).map(start).collect();
        Ok(Recorders { common, counts, threads })
    }

    fn counted(&self) -> Vec<u64> {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Runs them at full speed for a moment: see [`Pace`].
    pub fn hurry(&self) {
        self.common.pace.hurry();
    }

    /// Waits until each has written so many records more.
    pub fn go_on(&self, more: u64) -> anyhow::Result<()> {
        let before = self.counted();
        eventually_ok("all recorders go on", GOES_ON_WITHIN, || {
            self.hurry();
            ensure!(!self.threads.iter().any(|thread| thread.is_finished()), "one has ended");
            let now = self.counted();
            ensure!(now.iter().zip(&before).all(|(now, before)| *now >= before + more), "{now:?}, {before:?} before");
            Ok(())
        })
    }

    /// How often a full disk has refused something.
    pub fn refused(&self) -> u64 {
        self.common.refused.load(Ordering::Relaxed)
    }

    /// Ends them; none may have met an error, which comes before `outcome`. Then everything acknowledged is there, seen
    /// through a mount.
    pub fn end(self, outcome: anyhow::Result<()>, root: &Path) -> anyhow::Result<()> {
        let _failure = Failure::of(&outcome);
        self.common.stop.store(true, Ordering::Relaxed);
        let counts = self.counts.clone();
        let ended: Vec<anyhow::Result<()>> =
            self.threads.into_iter().map(|thread| thread.join().expect("a recorder panicked")).collect();
        ended.into_iter().collect::<anyhow::Result<()>>()?;
        outcome?;
        let counts: Vec<u64> = counts.iter().map(|count| count.load(Ordering::Relaxed)).collect();
        say(&format!("records: {counts:?}"));
        for (who, count) in counts.iter().enumerate() {
            (0..*count).try_for_each(|number| check(root, who, number))?;
        }
        check_shared(&fs::read_to_string(root.join(SHARED)).at(root)?, &counts)
    }
}

/// Every record is there once, and those of each program in their order.
fn check_shared(text: &str, counts: &[u64]) -> anyhow::Result<()> {
    let mut next = vec![0; counts.len()];
    for line in text.lines() {
        let number = line.split_once(' ').and_then(|(who, number)| Some((who.parse().ok()?, number.parse().ok()?)));
        let (who, number): (usize, u64) = number.with_context(|| format!("no record: {line:?}"))?;
        let expected = next.get_mut(who).with_context(|| format!("nobody's record: {line:?}"))?;
        ensure!(number == *expected, "{line:?} where {expected} of {who} has to be");
        *expected += 1;
    }
    ensure!(next == counts, "{next:?} records, and {counts:?} were acknowledged");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_that_are_missing_twice_there_or_out_of_order_are_noticed() {
        check_shared("0 0\n1 0\n0 1\n", &[2, 1]).unwrap();
        for wrong in ["0 0\n1 0\n", "0 0\n1 0\n0 1\n0 1\n", "0 1\n1 0\n0 0\n", "0 0\n1 0\n0 1\n2 0\n", "0 01 0\n"] {
            assert!(check_shared(wrong, &[2, 1]).is_err(), "{wrong:?}");
        }
    }
}
