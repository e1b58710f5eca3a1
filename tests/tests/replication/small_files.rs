//! Small files on a volume with copies, by mounts without `-o strict`: these keep the writes of a new file back for its close,
//! get a file with its open, and send renames and unlinks to where they believe that it lies.

use anyhow::ensure;
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::close::close;
use brickfs_tests::copies::Copies;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::{MOUNT, is_soak};
use rand::RngExt as _;
use rand::rngs::StdRng;
use std::fs::{self, File, FileTimes};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, UNIX_EPOCH};

/// A few ticks of a mount.
const SOON: Duration = Duration::from_secs(3);
const LONG_AGO_S: i64 = 1_000;

fn long_ago() -> FileTimes {
    let time = UNIX_EPOCH + Duration::from_secs(LONG_AGO_S as u64);
    FileTimes::new().set_accessed(time).set_modified(time)
}

/// One mount unpacks a file; the other one opens it, may write to it by another descriptor, and reads it.
fn live_a_life([ours, theirs]: [&Path; 2], number: usize, rng: &mut StdRng) -> anyhow::Result<()> {
    let mut data = vec![0; rng.random_range(1..80_000)];
    rng.fill(&mut data[..]);
    let (new, name) = (ours.join(format!("new{number}")), format!("file{number}"));
    let mut file = File::create_new(&new).at(&new)?;
    data.chunks(10_240).try_for_each(|part| file.write_all(part)).at(&new)?;
    file.set_times(long_ago()).at(&new)?;
    close(file).at(&new)?;
    fs::rename(&new, ours.join(&name)).at(&new)?;
    let path = theirs.join(&name);
    let (mut reader, mut read) = (File::open(&path).at(&path)?, Vec::new());
    ensure!(reader.metadata().at(&path)?.mtime() == LONG_AGO_S, "{name} has not the time that it was given");
    if rng.random_bool(0.3) {
        data[0] = !data[0];
        File::options().write(true).open(&path).at(&path)?.write_all_at(&data[..1], 0).at(&path)?;
    }
    reader.read_to_end(&mut read).at(&path)?;
    ensure!(read == data, "{name}: {} bytes were read that are not the {} written", read.len(), data.len());
    fs::remove_file(ours.join(&name)).at(&path)
}

#[test]
fn they_are_made_read_and_removed_while_nodes_are_killed() {
    case(MOUNT, |case| {
        let mut copies = Copies::start(case, 3, 2)?;
        let (one, two) = (copies.mount_with(1, "one", &[])?, copies.mount_with(2, "two", &[])?);
        let (dirs, mut rng) = ([one.path(), two.path()], case.rng(0));
        std::thread::scope(|scope| {
            let (lived, lives) = mpsc::channel();
            let program = scope.spawn(move || {
                (0..).take_while(|_| lived.send(()).is_ok()).try_for_each(|number| live_a_life(dirs, number, &mut rng))
            });
            let wait_for_more = || {
                lives.try_iter().for_each(drop);
                let count = if is_soak() { 50 } else { 20 };
                ensure!(lives.iter().take(count).count() == count, "the program has ended");
                Ok(())
            };
            let killed = [3, 1, 2].into_iter().cycle().take(if is_soak() { 30 } else { 2 }).try_for_each(|node| {
                wait_for_more()?;
                copies.nodes.kill(node)?;
                wait_for_more()?;
                copies.nodes.start(node)?;
                copies.wait_whole(node)
            });
            drop(lives);
            program.join().expect("the program panicked").and(killed)
        })?;
        ensure!(fs::read_dir(one.path())?.count() == 0, "something is left");
        copies.heal(1, "check", 0).map(drop)
    });
}

#[test]
fn what_waits_for_the_next_call_reaches_the_brick_without_one() {
    case(MOUNT, |case| {
        let copies = Copies::start(case, 1, 2)?;
        let (usual, strict) = (copies.mount_with(1, "usual", &[])?, copies.mount(2, "strict")?);
        let mut log = File::create_new(usual.path().join("log"))?;
        log.write_all(b"begun")?;
        eventually_ok("a write shows without a close", SOON, || {
            ensure!(fs::read(strict.path().join("log"))? == b"begun");
            Ok(())
        })?;
        for name in ["opened", "read"] {
            fs::write(strict.path().join(name), name)?;
            File::open(strict.path().join(name))?.set_times(long_ago())?;
        }
        File::open(usual.path().join("opened"))?;
        ensure!(fs::read(usual.path().join("read"))? == b"read");
        let was_read = |name| fs::metadata(strict.path().join(name)).map(|meta| meta.atime() != LONG_AGO_S);
        eventually_ok("a read moves the access time", SOON, || {
            ensure!(was_read("read")?);
            Ok(())
        })?;
        ensure!(!was_read("opened")?, "an open has moved the access time");
        Ok(())
    });
}
