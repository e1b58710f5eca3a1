//! What the kernel keeps of a mount, and what it is told to drop: no name that is gone comes back, no page from before a write,
//! and nothing goes that is still needed.

use anyhow::{anyhow, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::Cluster;
use brickfs_tests::copies::Copies;
use brickfs_tests::locks::{self, Lock};
use brickfs_tests::mapping::Mapping;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::{MOUNT, Need};
use brickfs_tests::run::{run, shell};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const USER: u32 = 1_000;

fn open(path: &Path) -> anyhow::Result<File> {
    File::options().read(true).write(true).create(true).truncate(false).open(path).at(path)
}

fn number_at(file: &File, offset: u64) -> anyhow::Result<u64> {
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(u64::from_le_bytes(bytes))
}

#[test]
fn a_listing_that_was_read_ahead_brings_no_name_back() {
    const FILES: usize = 600;
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let (listed, fresh) = (cluster.mount().join("listed"), cluster.mount().join("fresh"));
        fs::create_dir(&listed)?;
        (0..FILES).try_for_each(|number| fs::write(listed.join(number.to_string()), "old"))?;
        let paths: Vec<_> = fs::read_dir(&listed)?.map(|entry| Ok(entry?.path())).collect::<anyhow::Result<_>>()?;
        let (removed, replaced) = (&paths[FILES - 20..FILES - 10], &paths[FILES - 10..]);
        let mut listing = fs::read_dir(&listed)?;
        listing.next().transpose()?;
        removed.iter().try_for_each(fs::remove_file)?;
        replaced.iter().try_for_each(|path| fs::write(&fresh, "newer").and_then(|()| fs::rename(&fresh, path)))?;
        // Who looks at each entry is given attributes with the next ones, as `ls -l` is.
        for entry in listing {
            let path = entry?.path();
            let size = fs::symlink_metadata(&path).map(|meta| meta.len()).ok();
            let expected = (!removed.contains(&path)).then(|| if replaced.contains(&path) { 5 } else { 3 });
            ensure!(size == expected, "{}: {size:?} bytes, not {expected:?}", path.display());
        }
        Ok(())
    });
}

#[test]
fn a_writer_reads_what_it_wrote_while_others_open_and_lock_the_file() {
    const WRITES: u64 = 100_000;
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let path = cluster.mount().join("file");
        // The second open does not ask the brick.
        drop(open(&path)?);
        let (file, is_over) = (open(&path)?, AtomicBool::new(false));
        file.write_all_at(&[0; 8192], 0)?;
        let disturb = |locks: bool| -> anyhow::Result<()> {
            while !is_over.load(Ordering::Relaxed) {
                let other = File::open(&path)?;
                if locks {
                    other.lock_shared()?;
                }
                number_at(&other, 0)?;
            }
            Ok(())
        };
        let write = |number: u64| {
            file.write_all_at(&number.to_le_bytes(), 512)?;
            let read = number_at(&file, 512)?;
            ensure!(read == number, "{number} was written, and {read} is read");
            Ok(())
        };
        std::thread::scope(|scope| {
            let others = [false, true].map(|locks| scope.spawn(move || disturb(locks)));
            let written = (1..=WRITES).try_for_each(write);
            is_over.store(true, Ordering::Relaxed);
            others.into_iter().try_for_each(|other| other.join().map_err(|_| anyhow!("a thread panicked"))?)?;
            written
        })
    });
}

#[test]
fn an_open_and_a_lock_beside_a_writer_see_what_another_mount_wrote() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let second = cluster.second_mount("second", &[])?;
        let (here, there) = (cluster.mount().join("file"), second.path().join("file"));
        let writer = open(&here)?;
        writer.write_all_at(&[0; 8192], 0)?;
        writer.sync_all()?;
        for round in 1..=40u64 {
            ensure!(number_at(&writer, 0)? == round - 1);
            open(&there)?.write_all_at(&round.to_le_bytes(), 0)?;
            // The last change is this mount's own, and the size stays.
            writer.write_all_at(&round.to_le_bytes(), 4096)?;
            writer.sync_all()?;
            match round % 2 {
                0 => drop(File::open(&here)?),
                _ => locks::wait(&writer, Lock::Exclusive, (0, 1))?,
            }
            ensure!(number_at(&writer, 0)? == round, "round {round}: the old page is read");
        }
        drop(writer);
        second.unmount()
    });
}

#[test]
fn a_lock_leaves_what_was_written_to_a_mapping_of_the_end_that_another_mount_has_made() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let second = cluster.second_mount("second", &[])?;
        let (here, there) = (cluster.mount().join("file"), second.path().join("file"));
        let file = open(&here)?;
        file.write_all_at(&[1; 100], 0).and_then(|()| file.sync_all())?;
        open(&there)?.write_all_at(&[2; 100], 100)?;
        drop(File::open(&here)?);
        ensure!(file.metadata()?.len() == 200);
        let mut mapping = Mapping::of(&file, 200, true)?;
        mapping.set(199, 3);
        locks::wait(&file, Lock::Exclusive, (0, 1))?;
        drop((mapping, file));
        ensure!(fs::read(&there)?.last() == Some(&3), "the write is lost");
        second.unmount()
    });
}

#[test]
#[ignore = "measures speed: make bench"]
fn speed_of_a_lock_on_a_file_that_has_grown_elsewhere() {
    const TURNS: u64 = 40;
    /// A fifth of the 250 ms after which a call is sent that nobody drives.
    const MEDIAN_MAX: Duration = Duration::from_millis(50);
    case(MOUNT, |case| {
        let safe = Copies::start(case, 1, 2)?;
        let mounts =
            [safe.mount_with(1, "one", &["-o", "poll=off"])?, safe.mount_with(1, "other", &["-o", "poll=off"])?];
        let files = [open(&mounts[0].path().join("file"))?, open(&mounts[1].path().join("file"))?];
        let mut times = Vec::new();
        for (turn, file) in (0..TURNS).zip(files.iter().cycle()) {
            let asked = Instant::now();
            file.lock()?;
            times.push(asked.elapsed());
            file.write_all_at(&turn.to_le_bytes(), 8 * turn)?;
            file.unlock()?;
        }
        times.sort_unstable();
        ensure!(times[times.len() / 2] < MEDIAN_MAX, "{times:.1?}");
        drop(files);
        mounts.into_iter().try_for_each(Mount::unmount)
    });
}

#[test]
fn more_direct_writes_than_the_kernel_sends_at_once_go_on_beside_a_reader() {
    case(&[Need::Root, Need::Fuse, Need::Program("fio")], |case| {
        let cluster = Cluster::in_memory(case)?;
        let mount = cluster.second_mount("deep", &["-o", "async_dio"])?;
        let line = r#"cd "$1" && head -c 8M /dev/zero > file && exec 3< file &&
            timeout -s KILL 30 fio --filename=file --size=8M --runtime=3 --time_based --name=reader --rw=read --bs=128k \
            --name=writer --rw=randwrite --bs=4k --ioengine=libaio --direct=1 --iodepth=512"#;
        shell(line, &[&mount.path()])?.ok()?;
        mount.unmount()
    });
}

#[test]
fn reads_of_libaio_go_into_a_mapping_of_the_same_mount_while_its_pages_are_dropped() {
    case(&[Need::Root, Need::Fuse, Need::Program("fio")], |case| {
        let cluster = Cluster::in_memory(case)?;
        // Each open drops the pages, and writes back what was read into them.
        let line = r#"cd "$1" && head -c 8M /dev/urandom > file && head -c 4M /dev/zero > buffers || exit 1
            while [ ! -e done ]; do : < buffers; done &
            timeout -s KILL 30 fio --name=reader --filename=file --size=8M --runtime=3 --time_based --rw=randread \
                --bs=64k --ioengine=libaio --direct=1 --iodepth=32 --iomem=mmapshared:buffers
            result=$?; : > done; wait; exit $result"#;
        shell(line, &[&cluster.mount()])?.ok().map(drop)
    });
}

#[test]
fn a_lock_takes_nothing_away_that_is_mounted_beside_its_file() {
    case(&[Need::Root, Need::Fuse, Need::Program("flock")], |case| {
        let cluster = Cluster::in_memory(case)?;
        let line = r#"cd "$1" && echo hidden > covered && : > locked && mount --bind /dev/null covered || exit 1
            flock -s locked true; cat covered; umount covered"#;
        let seen = shell(line, &[&cluster.mount()])?.ok()?;
        ensure!(seen.is_empty(), "{seen}");
        Ok(())
    });
}

#[test]
fn a_fifo_that_is_open_outlives_its_name() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let line = r#"cd "$1" && mkfifo fifo && exec 3<> fifo && rm fifo && stat -L --cached=never -c '%F %h' /proc/self/fd/3"#;
        let seen = shell(line, &[&cluster.mount()])?.ok()?;
        ensure!(seen.trim() == "fifo 0", "{seen}");
        Ok(())
    });
}

#[test]
fn who_has_a_lock_finds_the_end_of_the_file_while_a_bystander_locks_another_byte() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let second = cluster.second_mount("second", &[])?;
        let (here, is_over) = (cluster.mount().join("file"), AtomicBool::new(false));
        let (reader, writer) = (open(&here)?, open(&second.path().join("file"))?);
        let stand_by = || -> anyhow::Result<()> {
            while !is_over.load(Ordering::Relaxed) {
                locks::wait(&reader, Lock::Shared, (9, 1))?;
            }
            Ok(())
        };
        let round = |number: u64| {
            locks::wait(&writer, Lock::Exclusive, (0, 1))?;
            writer.write_all_at(&number.to_le_bytes(), number * 8)?;
            locks::set(&writer, Lock::None, (0, 1))?;
            locks::wait(&reader, Lock::Shared, (0, 1))?;
            let read = number_at(&reader, number * 8).map_err(|error| anyhow!("record {number}: {error}"))?;
            ensure!(read == number, "record {number} is {read}");
            Ok(locks::set(&reader, Lock::None, (0, 1))?)
        };
        std::thread::scope(|scope| {
            let bystander = scope.spawn(stand_by);
            let read = (0..1_000).try_for_each(round);
            is_over.store(true, Ordering::Relaxed);
            bystander.join().map_err(|_| anyhow!("a thread panicked"))?.and(read)
        })?;
        drop(writer);
        second.unmount()
    });
}

#[test]
fn a_former_owner_makes_no_program_of_root_s() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let second = cluster.second_mount("second", &[])?;
        let here = cluster.mount().join("file");
        fs::write(&here, "")?;
        chown(&here, Some(USER), Some(USER))?;
        chown(second.path().join("file"), Some(0), Some(0))?;
        let ran = run(Command::new("chmod").arg("4777").arg(&here).uid(USER).gid(USER))?;
        ensure!(ran.code == Some(1) && ran.stderr.contains("not permitted"), "{:?}: {}", ran.code, ran.stderr);
        second.unmount()
    });
}

#[test]
fn who_gets_a_lock_writes_into_what_the_file_has_grown_by_without_asking_for_its_size() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let second = cluster.second_mount("second", &[])?;
        let there = second.path().join("file");
        let here = open(&cluster.mount().join("file"))?;
        here.write_all_at(b"aaaa", 0).and_then(|()| here.sync_all())?;
        let mut mapping = Mapping::of(&here, 4096, true)?;
        ensure!(mapping.get(0) == b'a');
        open(&there)?.write_all_at(b"bbbb", 4)?;
        locks::wait(&here, Lock::Exclusive, (0, 0))?;
        mapping.set(5, b'X');
        mapping.sync()?;
        here.write_all_at(b"cccc", 8)?;
        ensure!(number_at(&here, 4)?.to_le_bytes() == *b"bXbbcccc");
        drop((mapping, here));
        let found = fs::read_to_string(&there).at(&there)?;
        ensure!(found.starts_with("aaaabXbb"), "{found:?}");
        second.unmount()
    });
}
