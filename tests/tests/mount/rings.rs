//! The rings beside the session of a mount on its node's machine (`docs/internals/transport.md`): small calls take them, and one that is
//! spoiled costs a session and no byte.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case};
use brickfs_tests::cluster::{Cluster, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
use brickfs_tests::polling;
use brickfs_tests::process::Process;
use brickfs_tests::watchdog;
use rustix::fs::XattrFlags;
use rustix::process::Signal;
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::time::Duration;

const LOOKUPS: u64 = 200;
/// A lookup's record has at least its header, a gfid and some numbers.
const LOOKUP_BYTES: u64 = 40;
/// Where a ring says how many bytes were taken from it.
const HEAD_OFFSET: u64 = 128;
/// Where the rings of calls and of replies begin in the lent memory (`docs/internals/formats.md`).
const RING_OFFSETS: [u64; 2] = [16 << 20, (16 << 20) + (260 << 10)];
/// The top byte of a ring's tail, and its value while the receiver polls.
const POLLING_OFFSET: u64 = if cfg!(target_endian = "little") { 7 } else { 0 };
const POLLING: u8 = 0x80;
const WITHIN: Duration = Duration::from_secs(20);

/// A cluster whose strict mounts send every lookup to the server.
fn cluster_without_leases(case: &Case) -> anyhow::Result<Cluster> {
    let cluster = Cluster::in_memory(case)?;
    cluster.brickctl(&["volume", "set", VOLUME, "cache-leases", "off"])?.ok()?;
    Ok(cluster)
}

/// How often a process has written to anything.
fn writes_of(pid: u32) -> anyhow::Result<u64> {
    let figures = fs::read_to_string(format!("/proc/{pid}/io"))?;
    Ok(figures.lines().find_map(|line| line.strip_prefix("syscw: ")).context("no syscw")?.parse()?)
}

/// How often `brickd` writes while it answers lookups, which change nothing.
fn writes_for_lookups(cluster: &Cluster, mount: &Mount) -> anyhow::Result<u64> {
    let pid = cluster.brickd()?.pid();
    let before = writes_of(pid)?;
    for number in 0..LOOKUPS {
        let found = fs::metadata(mount.path().join(number.to_string()));
        ensure!(found.is_err_and(|error| error.kind() == ErrorKind::NotFound), "{number} is not absent");
    }
    Ok(writes_of(pid)? - before)
}

/// Runs `work` while all threads of a process are stopped.
fn while_stopped<T>(process: &Process, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    process.signal(Signal::STOP)?;
    let result = work();
    process.signal(Signal::CONT).and(result)
}

fn must_hold(memory: &fs::File, ring: u64, text: &str) -> anyhow::Result<()> {
    let mut bytes = vec![0; usize::try_from(RING_OFFSETS[1] - RING_OFFSETS[0])?];
    memory.read_exact_at(&mut bytes, ring)?;
    ensure!(String::from_utf8_lossy(&bytes).contains(text), "the ring does not hold {text:?}");
    Ok(())
}

/// Sends one request, and finds it and its reply in the rings. Whether a receiver is polling when a message is sent
/// depends on the machine's load. So the test stops each receiver, and sets the flag that says that it is polling.
fn must_use_rings(cluster: &Cluster, mount: &Mount) -> anyhow::Result<()> {
    // The value is too long to come with a lease, so the mount has to ask for it.
    let (name, value, [calls, replies]) = ("trusted.in-the-request", &"in the reply ".repeat(20), RING_OFFSETS);
    rustix::fs::setxattr(cluster.mount(), name, value.as_bytes(), XattrFlags::empty())?;
    let (memory, root, server) = (lent_memory(mount)?, fs::File::open(mount.path())?, cluster.brickd()?);
    let set_flag = |ring: u64, flag: u8| memory.write_all_at(&[flag], ring + POLLING_OFFSET);
    let ask = || {
        let mut bytes = [0; 512];
        rustix::fs::fgetxattr(&root, name, &mut bytes[..]).map(|length| bytes[..length].to_vec())
    };
    let answer = || {
        set_flag(replies, POLLING)?;
        server.signal(Signal::CONT)?;
        eventually_ok("brickd polls, and replies through the ring", WITHIN, || {
            let mut flag = [POLLING];
            memory.read_exact_at(&mut flag, calls + POLLING_OFFSET)?;
            // A ring wakes nobody. Another mount's requests make brickd poll.
            rustix::fs::statvfs(cluster.mount())?;
            // brickd clears the flag only after it has set it itself.
            ensure!(flag == [0], "brickd has not announced its polling");
            must_hold(&memory, replies, value)
        })?;
        Ok(set_flag(replies, 0)?)
    };
    watchdog::scope(|scope| {
        let asker = while_stopped(server, || {
            set_flag(calls, POLLING)?;
            let asker = scope.spawn(ask);
            eventually_ok("the request is in the ring", WITHIN, || must_hold(&memory, calls, name))?;
            while_stopped(&mount.process()?, answer).map(|()| asker)
        })?;
        // The next reply wakes the mount, which takes the earlier one from the ring first.
        rustix::fs::fstatvfs(&root)?;
        ensure!(asker.join().expect("the asking thread panicked")? == value.as_bytes());
        Ok(())
    })
}

#[test]
fn messages_use_the_rings_only_while_their_receiver_polls() {
    polling::keep_default();
    case(MOUNT, |case| {
        let cluster = cluster_without_leases(case)?;
        let sleeping = cluster.second_mount("sleeping", &["-o", "strict,poll=off"])?;
        let writes = writes_for_lookups(&cluster, &sleeping)?;
        ensure!(writes >= LOOKUPS, "a mount that sleeps is woken for each reply, not {writes} times");
        let polling = cluster.second_mount("polling", &["-o", "strict"])?;
        must_use_rings(&cluster, &polling)?;
        [sleeping, polling].into_iter().try_for_each(Mount::unmount)
    });
}

#[test]
#[ignore = "measures speed: make bench"]
fn speed_of_an_idle_machine_keeps_most_lookups_off_the_socket() {
    case(MOUNT, |case| {
        let cluster = cluster_without_leases(case)?;
        let (mount, rounds) = (cluster.second_mount("polling", &["-o", "strict"])?, 250);
        let writes = (0..rounds).map(|_| writes_for_lookups(&cluster, &mount)).sum::<anyhow::Result<u64>>()?;
        let mut head = [0; 8];
        lent_memory(&mount)?.read_exact_at(&mut head, RING_OFFSETS[0] + HEAD_OFFSET)?;
        let (taken, lookups) = (u64::from_ne_bytes(head), rounds * LOOKUPS);
        ensure!(taken > lookups / 2 * LOOKUP_BYTES, "{taken} bytes of {lookups} lookups went by the ring");
        ensure!(writes < lookups / 2, "{writes} writes for {lookups} lookups");
        mount.unmount()
    });
}

/// The memory that a mount has been lent.
fn lent_memory(mount: &Mount) -> anyhow::Result<fs::File> {
    let mappings = PathBuf::from(format!("/proc/{}/map_files", mount.process()?.pid()));
    let is_lent = |path: &PathBuf| fs::read_link(path).is_ok_and(|to| to.to_string_lossy().contains("brickfs-lent"));
    let mut paths = fs::read_dir(&mappings).at(&mappings)?.flatten().map(|entry| entry.path());
    let path = paths.find(is_lent).context("it has been lent none")?;
    fs::OpenOptions::new().read(true).write(true).open(&path).at(&path)
}

#[test] // R6
fn a_spoiled_ring_ends_its_session_and_each_append_runs_once() {
    polling::keep_default();
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let mount = cluster.second_mount("spoiled", &["-o", "strict"])?;
        let path = mount.path().join("file");
        let mut file = fs::OpenOptions::new().create_new(true).append(true).open(&path).at(&path)?;
        let mut expected = String::new();
        for ring in RING_OFFSETS {
            let (memory, far_tail) = (lent_memory(&mount)?, (1_u64 << 40).to_ne_bytes());
            for number in 0..100 {
                if number == 50 {
                    memory.write_all_at(&far_tail, ring)?;
                }
                let line = format!("{ring} {number}\n");
                file.write_all(line.as_bytes()).at(&path)?;
                expected += &line;
            }
            ensure!(lent_memory(&mount)?.metadata()?.ino() != memory.metadata()?.ino(), "the session has gone on");
            must_use_rings(&cluster, &mount)?;
        }
        drop(file);
        ensure!(fs::read_to_string(cluster.mount().join("file"))? == expected, "other bytes than were appended");
        mount.unmount()
    });
}
