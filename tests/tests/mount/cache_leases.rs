//! Cache leases: the requests that they save, and what their holders cost other mounts and the servers.

use crate::counted::{Counted, FILES, GIT_STATUS, GREP, PROGRAMS, run_in};
use anyhow::{Context as _, ensure};
use brickfs_common::leases::TERM;
use brickfs_tests::case::{case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::memory::{Taken, bytes_refaulted};
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::nodes::{Nodes, Place, free_port};
use rustix::process::Signal;
use std::fs;
use std::time::{Duration, Instant};

const WITHIN: Duration = Duration::from_secs(60);

#[test]
fn a_repeated_git_status_and_grep_send_only_renewals_and_access_times() {
    case(PROGRAMS, |case| {
        let counted = Counted::start(case, 3)?;
        let local = counted.fill()?;
        let commands = format!("{GIT_STATUS} && {GREP}");
        let mounts = [counted.mount("default", "rw")?, counted.mount("strict", "strict")?];
        for mount in &mounts {
            let (_, first) = counted.count(mount, &commands)?;
            ensure!(first.of(&["read"]) >= FILES / 2, "requests are not counted");
            // The terms and the kernel's timeouts run out.
            std::thread::sleep(3 * TERM);
            let refaulted = bytes_refaulted()?;
            let (output, requests) = counted.count(mount, &commands)?;
            // The counter includes other programs, so it excuses less than the small files or the large one would cost.
            let reclaimed = (bytes_refaulted()? - refaulted).min(first.read_bytes / 4);
            ensure!(output == run_in(&local, &commands)?, "{output}");
            // grep asks once for the type of the file system, and no lease covers the free space that comes with it.
            ensure!(requests.other_than(&["read", "statfs"]) == 0 && requests.of(&["statfs"]) <= 3, "{requests:?}");
            ensure!(
                requests.read_bytes <= requests.of(&["read"]) + reclaimed,
                "an access time takes one byte: {requests:?}"
            );
        }

        let changes = "cd tree && echo line >>dir-1/file-1 && rm dir-2/file-2 && echo line >dir-3/new && \
                       chmod +x dir-4/file-4 && mv dir-5 moved";
        run_in(&local, changes)?;
        run_in(mounts[0].path(), changes)?;
        for mount in mounts.iter().rev() {
            ensure!(run_in(mount.path(), &commands)? == run_in(&local, &commands)?, "{:?} is stale", mount.path());
        }
        Ok(())
    });
}

#[test]
fn copying_cloning_and_removing_a_tree_send_little_but_the_changes() {
    const QUESTIONS: &[&str] = &["lookup", "getattr", "getxattr", "listxattr", "removexattr", "readdir", "open"];
    case(PROGRAMS, |case| {
        let counted = Counted::start(case, 1)?;
        counted.make_source()?;
        // For each file: create, write and release, and for cp also the times and the mode.
        let commands = [
            ("cp -a ../local/tree copy", 5),
            ("git clone -q --template= --no-local ../local/tree clone", 3),
            ("rm -rf copy", 1),
        ];
        for (command, per_file) in commands {
            let mount = counted.mount("mount", "rw")?;
            let (_, requests) = counted.count(&mount, command)?;
            // The directories and `.git` make up the remainder.
            ensure!(requests.of(QUESTIONS) < FILES / 4, "{command}: {requests:?}");
            ensure!(
                requests.other_than(&["read"]) - requests.of(QUESTIONS) < (per_file + 1) * FILES,
                "{command}: {requests:?}"
            );
            mount.unmount()?;
        }
        Ok(())
    });
}

#[test]
fn the_volume_option_turns_leases_off_and_on_for_running_mounts() {
    const STAT: &str = "stat -c %s file file file file file";
    case(MOUNT, |case| {
        let counted = Counted::start(case, 1)?;
        let (reader, writer) = (counted.mount("reader", "strict")?, counted.mount("writer", "strict")?);
        for (size, value) in ["on", "off", "on"].into_iter().enumerate() {
            counted.volume.nodes.brickctl(1, &["volume", "set", VOLUME, "cache-leases", value])?.ok()?;
            fs::write(writer.path().join("file"), vec![0; size])?;
            ensure!(fs::read(reader.path().join("file"))?.len() == size, "stale after '{value}'");
            eventually_ok(&format!("leases are {value}"), WITHIN, || {
                let (requests, held) = (counted.count(&reader, STAT)?.1, counted.leases(&reader, "held")?);
                let sent = requests.other_than(&[]);
                ensure!(if value == "on" { sent == 0 && held > 0 } else { sent >= 5 && held == 0 }, "{held} are held");
                Ok(())
            })?;
        }
        Ok(())
    });
}

#[test]
fn a_stopped_mount_delays_changes_once_for_about_its_term() {
    const CHANGES: u32 = 20;
    case(MOUNT, |case| {
        let counted = Counted::start(case, 1)?;
        let (holder, writer) = (counted.mount("holder", "strict")?, counted.mount("writer", "rw")?);
        let write = |number: u32, text: &str| fs::write(writer.path().join(number.to_string()), text);
        let read = |number: u32| fs::read_to_string(holder.path().join(number.to_string()));
        (0..CHANGES).try_for_each(|number| write(number, "old"))?;
        (1..CHANGES).try_for_each(|number| read(number).map(drop))?;
        ensure!(counted.leases(&holder, "held")? >= u64::from(CHANGES) - 1);

        let (process, last_use) = (holder.process()?, Instant::now());
        // A renewal is due when half of the term is left.
        let term_lasts_until = last_use + TERM / 4;
        ensure!(read(0)? == "old");
        process.signal(Signal::STOP)?;
        let stopped = Instant::now();
        write(0, "new")?;
        let first = Instant::now();
        (1..CHANGES).try_for_each(|number| write(number, "new"))?;
        let (delay, others) = (first - stopped, first.elapsed());
        say(&format!("the first change took {delay:?}, and all others {others:?}"));
        ensure!(first >= term_lasts_until, "the change did not wait for the holder's term");
        // Loose enough for a busy machine, and well below the client's lease or a term for each change.
        ensure!(delay < 5 * TERM && others < 5 * TERM);
        ensure!(counted.leases(&holder, "timed_out")? <= 1);

        process.signal(Signal::CONT)?;
        for number in 0..CHANGES {
            ensure!(read(number)? == "new", "file {number} is stale");
        }
        Ok(())
    });
}

#[test]
fn two_mounts_that_change_one_directory_do_not_wait_for_each_other() {
    const ROUNDS: u64 = 30;
    case(MOUNT, |case| {
        let counted = Counted::start(case, 2)?;
        let mounts = [counted.mount("first", "rw")?, counted.mount("second", "rw")?];
        // A recalled lease is not granted again for a while, so each round has its own directory.
        run_in(mounts[0].path(), &format!("for n in $(seq {ROUNDS}); do mkdir $n && : >$n/a && : >$n/b; done"))?;
        for round in 1..=ROUNDS {
            let directories = mounts.each_ref().map(|mount| mount.path().join(round.to_string()));
            for directory in &directories {
                fs::read_dir(directory)?.try_for_each(|entry| entry?.metadata().map(drop))?;
            }
            // Each kernel holds the directory's lock while the other mount's leases are recalled.
            let together = std::sync::Barrier::new(2);
            let change = |side: usize, name: &str| {
                let (old, new) = (directories[side].join(name), directories[side].join(name.repeat(2)));
                together.wait();
                fs::remove_file(&old).and_then(|()| fs::create_dir(&old)).and_then(|()| fs::rename(&old, new))
            };
            std::thread::scope(|scope| {
                let other = scope.spawn(|| change(1, "b"));
                change(0, "a")?;
                anyhow::Ok(other.join().ok().context("a thread panicked")??)
            })?;
        }
        for mount in &mounts {
            ensure!(run_in(mount.path(), "ls -d */* | cut -d/ -f2 | sort -u")? == "aa\nbb\n");
            ensure!(counted.leases(mount, "recalled")? >= ROUNDS, "the mount had no leases");
            // A deadlock would last until a term has run out. So may a stall of a busy machine, but not in round after round.
            ensure!(counted.leases(mount, "timed_out")? <= 1);
        }
        Ok(())
    });
}

#[test]
fn a_walk_over_more_files_than_the_lease_limit_keeps_memory_bounded() {
    const LIMIT: u64 = 25;
    /// Each file has an attribute of this size, so that a mount that kept them all would grow by 8 MiB.
    const XATTR_BYTES: usize = 16_384;
    /// This cannot show the server's small entries. Their count does, and so do the unit tests of its table.
    const GROWTH_KIB_MAX: u64 = 6 << 10;
    case(MOUNT, |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        for _ in 0..2 {
            let words_before = vec!["env".to_owned(), format!("BRICKFS_TEST_LEASES_MAX={LIMIT}")];
            nodes.add_at(
                Place { address: format!("127.0.0.1:{}", free_port()?), words_before, args: Vec::new() },
                None,
            )?;
        }
        nodes.join_all()?;
        let counted = Counted { volume: Copies::start_on(nodes, dir, 1, 1)? };
        let [writer, walker] = ["writer", "walker"].map(|name| counted.volume.mount(1, name));
        let (writer, walker) = (writer?, walker?);
        let path = |mount: &Mount, number: u64| mount.path().join(format!("{}/{number}", number / 10));
        let set = |number, byte| {
            rustix::fs::setxattr(
                path(&writer, number),
                "user.tag",
                &[byte; XATTR_BYTES],
                rustix::fs::XattrFlags::empty(),
            )
        };
        let walk = |numbers: std::ops::Range<u64>, byte: u8| {
            for number in numbers {
                let mut value = [0; XATTR_BYTES];
                rustix::fs::getxattr(path(&walker, number), "user.tag", &mut value[..])?;
                ensure!(value == [byte; XATTR_BYTES], "file {number} is stale");
            }
            let held = counted.leases(&walker, "held")?;
            ensure!((1..=2 * LIMIT).contains(&held), "{held} leases are held");
            let pids = [walker.process()?.pid(), counted.volume.nodes.process(1)?.pid()];
            Ok([Taken::by(pids[0])?.kib, Taken::by(pids[1])?.kib])
        };
        for number in 0..25 * LIMIT {
            if number % 10 == 0 {
                fs::create_dir(writer.path().join((number / 10).to_string()))?;
            }
            fs::write(path(&writer, number), "")?;
            set(number, 1)?;
        }

        let (early, late) = (walk(0..5 * LIMIT, 1)?, walk(5 * LIMIT..25 * LIMIT, 1)?);
        say(&format!("the mount and the server grew from {early:?} to {late:?} KiB"));
        ensure!(early.into_iter().zip(late).all(|(early, late)| late < early + GROWTH_KIB_MAX));
        ensure!(counted.leases(&walker, "granted")? >= 10 * LIMIT, "the walk did not go on getting leases");
        // The server has forgotten these leases, so the mount must have too.
        (0..LIMIT).try_for_each(|number| set(number, 2))?;
        walk(0..LIMIT, 2).map(drop)
    });
}
