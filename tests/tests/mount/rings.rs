//! The rings beside the session of a mount on its node's machine (`docs/internals/transport.md`): small calls take them, and one that is
//! spoiled costs a session and no byte.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::cluster::Cluster;
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::mount::Mount;
use brickfs_tests::needs::MOUNT;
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

/// Waits for a moment in which nobody else wants the CPUs: polling pauses where somebody does.
fn must_use_rings(cluster: &Cluster, mount: &Mount) -> anyhow::Result<()> {
    let memory = lent_memory(mount)?;
    let taken_of_calls = || {
        let mut word = [0; 8];
        memory.read_exact_at(&mut word, RING_OFFSETS[0] + HEAD_OFFSET).map(|()| u64::from_ne_bytes(word))
    };
    eventually_ok("calls and replies go by the rings", Duration::from_secs(60), || {
        let before = taken_of_calls()?;
        let writes = writes_for_lookups(cluster, mount)?;
        let taken = taken_of_calls()? - before;
        ensure!(taken > LOOKUPS / 2 * LOOKUP_BYTES, "{taken} bytes of {LOOKUPS} lookups went by the ring");
        ensure!(writes < LOOKUPS / 2, "{writes} writes for {LOOKUPS} lookups");
        Ok(())
    })
}

#[test]
fn a_mount_that_polls_is_answered_without_the_socket() {
    case(MOUNT, |case| {
        let cluster = Cluster::in_memory(case)?;
        let sleeping = cluster.second_mount("sleeping", &["-o", "strict,poll=off"])?;
        let writes = writes_for_lookups(&cluster, &sleeping)?;
        ensure!(writes >= LOOKUPS, "a mount that sleeps is woken for each reply, not {writes} times");
        let polling = cluster.second_mount("polling", &["-o", "strict"])?;
        must_use_rings(&cluster, &polling)?;
        [sleeping, polling].into_iter().try_for_each(Mount::unmount)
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
