//! Replicated volumes: a node that dies is a pause for programs, nothing that was acknowledged is lost, and a node that
//! comes back is made equal while the load goes on (R1 to R9; PROTOCOL 1-4, 15-18).

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{Case, case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::locks::{self, Lock, is_refused};
use brickfs_tests::loop_fs::{Kind, LoopFs, write_back_pages};
use brickfs_tests::needs::{LOOP_MOUNT, Need, is_soak};
use brickfs_tests::nodes::{Nodes, name_of};
use brickfs_tests::polling;
use brickfs_tests::scrub::Scrub;
use brickfs_tests::tree::{Detail, Tree, change_tree, make_tree};
use brickfs_tests::workers::{Workers, all_is_there, stage_files};
use rustix::fs::{Advice, fadvise};
use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const NEEDS: &[Need] = &[Need::Root, Need::Fuse];
const SEEN_WITHIN: Duration = Duration::from_secs(30);
/// How long programs may stand still when a node dies: half of the times, and each time.
const PAUSES_MAX: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(6));

/// Three sets of two copies, on disks: that of node N is number N - 1.
fn start_on_disks(case: &Case) -> anyhow::Result<(Copies, [LoopFs; 3])> {
    let dir = case.in_memory()?;
    let disk = |node| LoopFs::make(&dir, &format!("disk-{node}"), Kind::Xfs, 320);
    let disks = [disk(1)?, disk(2)?, disk(3)?];
    Ok((Copies::start_in(dir, 3, 2)?, disks))
}

/// Waits until the brick of the first set on a node is out, and says why.
fn wait_out(safe: &Copies, node: usize, out: usize) -> anyhow::Result<()> {
    eventually_ok("the member with the failed disk is out", SEEN_WITHIN, || {
        let status = safe.status(node)?;
        let gone = &status["sets"][0]["out"][0];
        let is_it = gone["brick"].as_str().is_some_and(|brick| brick.starts_with(&name_of(out)));
        ensure!(is_it && gone["reason"] == "failed", "{status:#}");
        Ok(())
    })
}

/// So many nodes die, one after the other.
fn rounds(case: &Case, replica: usize, deaths: usize) -> anyhow::Result<()> {
    let mut safe = Copies::start(case, 3, replica)?;
    let mount = safe.mount(1, "m")?;
    let workers = Workers::start(mount.path(), 3);
    let mut pauses = Vec::new();
    let run = (0..deaths).try_for_each(|round| {
        workers.go_on(stage_files())?;
        // The third one is mounted through: its mount goes on by the others.
        let node = [2, 3, 1][round % 3];
        let other = node % 3 + 1;
        let killed = Instant::now();
        safe.nodes.kill(node)?;
        workers.go_on(1)?;
        pauses.push(killed.elapsed());
        workers.go_on(stage_files())?;
        safe.nodes.start(node)?;
        workers.go_on(stage_files())?;
        safe.wait_whole(other)
    });
    let counts = workers.end(run)?;
    pauses.sort_unstable();
    say(&format!("pauses: {pauses:.1?}"));
    let (median, longest) = (pauses[pauses.len() / 2], pauses[pauses.len() - 1]);
    ensure!(!is_soak() || (median <= PAUSES_MAX.0 && longest <= PAUSES_MAX.1), "{median:.1?}, {longest:.1?} at most");
    all_is_there(mount.path(), &counts)?;
    mount.unmount()?;
    safe.wait_whole(1)?;
    safe.members_are_equal()?;
    let again = safe.mount(2, "again")?;
    all_is_there(again.path(), &counts)?;
    again.unmount()
}

#[test]
fn a_node_of_three_with_two_copies_dies_and_comes_back_under_load() {
    polling::keep_default();
    case(NEEDS, |case| rounds(case, 2, if is_soak() { 100 } else { 3 }));
}

#[test]
fn a_node_of_three_with_three_copies_dies_and_comes_back_under_load() {
    polling::keep_default();
    case(NEEDS, |case| rounds(case, 3, if is_soak() { 100 } else { 2 }));
}

#[test]
fn four_copies_go_on_without_who_led_and_five_without_the_next_one_as_well() {
    case(NEEDS, |case| {
        for (replica, deaths) in [(4, 1), (5, 2)] {
            let dir = case.in_memory()?.join(replica.to_string());
            let mut safe = Copies::start_on(Nodes::cluster(&dir, replica)?, dir, 1, replica)?;
            eventually_ok("the votes are handed out", SEEN_WITHIN, || {
                ensure!(safe.nodes.voters(1)?.len() == 2 * deaths + 1);
                Ok(())
            })?;
            let mount = safe.mount(replica, "m")?;
            let (workers, mut dead) = (Workers::start(mount.path(), 2), Vec::new());
            let run = (|| {
                for _ in 0..deaths {
                    workers.go_on(10)?;
                    let node = safe.primary(0, safe.nodes.running()[0])?.0;
                    safe.nodes.kill(node)?;
                    dead.push(node);
                }
                workers.go_on(10)?;
                dead.iter().try_for_each(|node| safe.nodes.start(*node))?;
                safe.wait_whole(1)
            })();
            all_is_there(mount.path(), &workers.end(run)?)?;
            mount.unmount()?;
            safe.members_are_equal()?;
        }
        Ok(())
    });
}

#[test]
fn a_node_that_came_back_leads_again_and_programs_go_on_meanwhile() {
    case(NEEDS, |case| {
        let mut safe = Copies::start(case, 3, 2)?;
        let mount = safe.mount(1, "m")?;
        let workers = Workers::start(mount.path(), 1);
        let leaders = |safe: &Copies| -> anyhow::Result<BTreeSet<usize>> {
            (0..3).map(|set| Ok(safe.primary(set, 1)?.0)).collect()
        };
        let run = workers.go_on(5).and_then(|()| {
            safe.nodes.kill(2)?;
            workers.go_on(5)?;
            safe.nodes.start(2)?;
            ensure!(!leaders(&safe)?.contains(&2));
            eventually_ok("each node leads a set", 4 * SEEN_WITHIN, || {
                ensure!(leaders(&safe)?.len() == 3);
                Ok(())
            })?;
            let spread = Instant::now();
            workers.go_on(5)?;
            say(&format!("5 files {:.1?} after the lead has moved", spread.elapsed()));
            Ok(())
        });
        all_is_there(mount.path(), &workers.end(run)?)?;
        mount.unmount()?;
        safe.heal(1, "check", 0).map(drop)
    });
}

#[test] // PROTOCOL 15
fn a_longer_lease_is_a_longer_pause() {
    case(NEEDS, |case| {
        let mut safe = Copies::start(case, 1, 2)?;
        let volume = |args: &[&str]| safe.nodes.brickctl(3, &[&["volume"], args].concat());
        let refused = volume(&["set", VOLUME, "lease", "6000ms"])?.refused(1)?;
        ensure!(refused.contains("stop"), "{refused}");
        volume(&["stop", VOLUME])?.ok()?;
        volume(&["set", VOLUME, "lease", "6000ms"])?.ok()?;
        volume(&["start", VOLUME])?.ok()?;
        let mount = safe.mount(3, "m")?;
        let write = |name: &str| fs::write(mount.path().join(name), name).at(name);
        write("before")?;
        let (killed, node) = (Instant::now(), safe.primary(0, 3)?.0);
        safe.nodes.kill(node)?;
        write("after")?;
        let pause = killed.elapsed();
        say(&format!("with a lease of 6 s the pause is {pause:.1?}"));
        // The other one has granted that much at most half a second before.
        ensure!(pause > Duration::from_secs(6) && pause < Duration::from_secs(12), "{pause:?}");
        mount.unmount()
    });
}

#[test]
fn what_was_changed_while_a_node_was_away_it_has_when_it_is_back() {
    case(NEEDS, |case| {
        let mut safe = Copies::start(case, 3, 2)?;
        let mount = safe.mount(1, "m")?;
        let local = safe.dir.join("local");
        fs::create_dir(&local).at(&local)?;
        for root in [mount.path(), &local] {
            make_tree(root)?;
        }
        safe.nodes.kill(3)?;
        for root in [mount.path(), &local] {
            change_tree(root)?;
        }
        safe.nodes.start(3)?;
        safe.wait_whole(1)?;
        let expected = Tree::of(&local, Detail::Contents)?;
        expected.must_equal(&Tree::of(mount.path(), Detail::Contents)?)?;
        safe.members_are_equal()?;
        // From the one that was away.
        safe.nodes.kill(2)?;
        let other = safe.mount(3, "other")?;
        expected.must_equal(&Tree::of(other.path(), Detail::Contents)?)?;
        other.unmount()?;
        mount.unmount()
    });
}

#[test] // R8
fn a_disk_that_fails_is_a_pause_whoever_leads() {
    case(NEEDS, |case| {
        let (mut safe, disks) = start_on_disks(case)?;
        let mount = safe.mount(3, "m")?;
        let workers = Workers::start(mount.path(), 3);
        let run = [true, false].into_iter().try_for_each(|leads| {
            workers.go_on(stage_files())?;
            let primary = safe.primary(0, 3)?.0;
            let node = if leads { primary } else { 3 - primary };
            let failed = Instant::now();
            disks[node - 1].lose_power()?;
            workers.go_on(stage_files())?;
            say(&format!("the disk of who leads: {leads}; {} files after {:.1?}", stage_files(), failed.elapsed()));
            wait_out(&safe, 3, node)?;
            safe.nodes.stop(node)?;
            disks[node - 1].mount_again()?;
            safe.nodes.start(node)?;
            workers.go_on(stage_files())?;
            safe.wait_whole(3)
        });
        let counts = workers.end(run)?;
        all_is_there(mount.path(), &counts)?;
        mount.unmount()?;
        safe.wait_whole(1)?;
        safe.members_are_equal()
    });
}

/// A set of two copies, each on a small ext4: that of node N is number N - 1.
fn start_on_ext4(case: &Case) -> anyhow::Result<(Copies, [LoopFs; 2])> {
    let dir = case.in_memory()?;
    let disk = |node| LoopFs::make(&dir, &format!("disk-{node}"), Kind::Ext4, 64);
    let disks = [disk(1)?, disk(2)?];
    Ok((Copies::start_in(dir, 1, 2)?, disks))
}

/// Something happens to the disk of who leads, under load.
fn is_a_pause(case: &Case, fault: impl Fn(&LoopFs) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let (safe, disks) = start_on_ext4(case)?;
    let mount = safe.mount(3, "m")?;
    let workers = Workers::start(mount.path(), 3);
    let run = workers.go_on(stage_files()).and_then(|()| {
        let node = safe.primary(0, 3)?.0;
        let failed = Instant::now();
        fault(&disks[node - 1])?;
        workers.go_on(stage_files())?;
        say(&format!("{} files after {:.1?}", stage_files(), failed.elapsed()));
        wait_out(&safe, 3, node)
    });
    let counts = workers.end(run)?;
    all_is_there(mount.path(), &counts)?;
    mount.unmount()
}

#[test] // R8
fn a_disk_that_turns_read_only_is_a_pause() {
    case(LOOP_MOUNT, |case| is_a_pause(case, LoopFs::turn_read_only));
}

#[test] // R8
fn a_device_that_takes_no_writes_any_more_is_a_pause() {
    case(LOOP_MOUNT, |case| is_a_pause(case, |disk| disk.lose_end(1)));
}

#[test] // PROTOCOL 22
fn members_that_fill_up_together_stay_in_sync() {
    case(LOOP_MOUNT, |case| {
        let (safe, _disks) = start_on_ext4(case)?;
        let mount = safe.mount(3, "m")?;
        let (path, epoch) = (mount.path().join("filler"), safe.status(3)?["sets"][0]["epoch"].take());
        let mut file = File::create(&path).at(&path)?;
        let written = (0..256).try_for_each(|_| file.write_all(&[1; 256 << 10]).and_then(|()| file.sync_data()));
        ensure!(written.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::ENOSPC)), "{written:?}");
        drop(file);
        safe.heal(3, "check", 0)?;
        fs::remove_file(&path).at(&path)?;
        eventually_ok("there is room again", SEEN_WITHIN, || fs::write(&path, "fits").at(&path))?;
        let status = safe.status(3)?;
        ensure!(status["healthy"] == true && status["sets"][0]["epoch"] == epoch, "{status:#}");
        mount.unmount()
    });
}

#[test] // R8
fn what_a_disk_cannot_read_any_more_is_read_from_another() {
    case(LOOP_MOUNT, |case| {
        let (safe, disks) = start_on_ext4(case)?;
        // Otherwise the backup may serve the whole file, and nothing reads the failed disk.
        safe.nodes.brickctl(3, &["volume", "set", VOLUME, "replica-reads", "off"])?.ok()?;
        let mount = safe.mount(3, "m")?;
        Scrub::new(safe.nodes.socket(3), VOLUME).wait_covered()?;
        // As much as the half of the disk that will be left, where other things are as well.
        let data = (0..32).map(|mib| vec![mib; 1 << 20]).collect::<Vec<Vec<u8>>>().concat();
        let path = mount.path().join("file");
        fs::write(&path, &data).and_then(|()| File::open(&path)?.sync_all()).at(&path)?;
        let (node, brick) = safe.primary(0, 3)?;
        let file = File::open(brick.join("file")).at(brick)?;
        file.sync_all().at(brick)?;
        fadvise(&file, 0, None, Advice::DontNeed).at(brick)?;
        disks[node - 1].lose_end(32)?;
        let other = safe.mount(3, "other")?;
        let read = fs::read(other.path().join("file")).at(other.path())?;
        ensure!(read == data, "it reads {} bytes, and others than were written", read.len());
        wait_out(&safe, 3, *node)?;
        other.unmount()?;
        mount.unmount()
    });
}

#[test] // PROTOCOL 16
fn locks_and_open_files_outlive_who_led() {
    case(NEEDS, |case| {
        let mut safe = Copies::start(case, 1, 2)?;
        let (mount, other) = (safe.mount(3, "m")?, safe.mount(3, "other")?);
        let open = |path: PathBuf| {
            OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path).at(&path)
        };
        let (ours, theirs) = (open(mount.path().join("locked"))?, open(other.path().join("locked"))?);
        let gone = mount.path().join("gone");
        let nameless = open(gone.clone())?;
        nameless.write_all_at(b"before", 0).and_then(|()| fs::remove_file(&gone)).at(&gone)?;
        locks::set(&ours, Lock::Exclusive, (0, 10))?;
        let node = safe.primary(0, 3)?.0;
        safe.nodes.kill(node)?;
        ours.write_all_at(b"after", 0).and_then(|()| ours.sync_all())?;
        ensure!(is_refused(&locks::set(&theirs, Lock::Exclusive, (9, 1))), "somebody else has got the lock");
        let mut bytes = [0; 6];
        nameless.read_exact_at(&mut bytes, 0).at(&gone)?;
        ensure!(&bytes == b"before", "{}", bytes.escape_ascii());
        nameless.write_all_at(b"more", 0).and_then(|()| nameless.sync_all()).at(&gone)?;
        locks::set(&ours, Lock::None, (0, 0))?;
        locks::wait(&theirs, Lock::Exclusive, (0, 0))?;
        let mut bytes = [0; 5];
        theirs.read_exact_at(&mut bytes, 0)?;
        ensure!(&bytes == b"after", "{}", bytes.escape_ascii());
        drop((ours, theirs, nameless));
        other.unmount()?;
        mount.unmount()
    });
}

#[test] // PROTOCOL 16
fn a_lock_whose_lease_has_ended_does_not_come_back_with_the_next_primary() {
    case(NEEDS, |case| {
        let mut safe = Copies::start(case, 1, 2)?;
        let (mount, other) = (safe.mount(3, "m")?, safe.mount(3, "other")?);
        let node = safe.primary(0, 3)?.0;
        let (ours, theirs) = (File::create(mount.path().join("file"))?, File::create(other.path().join("file"))?);
        locks::set(&ours, Lock::Exclusive, (0, 0))?;
        mount.process()?.signal(rustix::process::Signal::STOP)?;
        let taken = locks::wait(&theirs, Lock::Exclusive, (0, 0)).at(other.path()).and_then(|()| safe.nodes.kill(node));
        mount.process()?.signal(rustix::process::Signal::CONT)?;
        taken?;
        ensure!(
            ours.write_all_at(b"not ours any more", 0).and_then(|()| ours.sync_all()).is_err(),
            "two hold the lock"
        );
        theirs.write_all_at(b"theirs", 0).and_then(|()| theirs.sync_all())?;
        ensure!(fs::read(other.path().join("file"))? == b"theirs");
        drop((ours, theirs));
        other.unmount()?;
        mount.unmount()
    });
}

#[test]
fn a_client_that_is_killed_in_mid_write_leaves_equal_copies() {
    const BLOCK_BYTES: usize = 64 << 10;
    case(NEEDS, |case| {
        let safe = Copies::start(case, 3, 2)?;
        let (mount, other) = (safe.mount(1, "m")?, safe.mount(2, "other")?);
        let path = mount.path().join("file");
        let (file, synced) = (File::create(&path).at(&path)?, AtomicU64::new(0));
        let block = |number: u64| vec![number as u8; BLOCK_BYTES];
        let write = |number: u64| -> std::io::Result<()> {
            file.write_all_at(&block(number), number * BLOCK_BYTES as u64)?;
            if number % 16 == 15 {
                file.sync_all()?;
                synced.store(number + 1, Ordering::Relaxed);
            }
            Ok(())
        };
        thread::scope(|scope| {
            // Until the mount is gone.
            scope.spawn(|| (0..).try_for_each(write));
            let written = eventually("it writes", SEEN_WITHIN, || synced.load(Ordering::Relaxed) >= 160);
            mount.kill().and(written)
        })?;
        let read = fs::read(other.path().join("file")).at(other.path())?;
        for number in 0..synced.load(Ordering::Relaxed) {
            let found = read.chunks(BLOCK_BYTES).nth(number as usize);
            ensure!(found == Some(&block(number)[..]), "block {number} was synced and is lost");
        }
        safe.heal(3, "check", 0)?;
        other.unmount()
    });
}

#[test] // PROTOCOL 15
fn two_nodes_and_a_witness_go_on_without_any_one_of_them() {
    case(NEEDS, |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::apart(&dir, 2)?;
        nodes.add(&["--witness"])?;
        nodes.join_all()?;
        go_on_without(Copies::start_on(nodes, dir, 1, 2)?, &[2, 3, 1])
    });
}

#[test]
fn two_nodes_alone_go_on_without_the_one_that_has_no_vote() {
    case(NEEDS, |case| {
        let dir = case.in_memory()?;
        let nodes = Nodes::cluster(&dir, 2)?;
        ensure!(nodes.voters(1)? == [name_of(1)]);
        go_on_without(Copies::start_on(nodes, dir, 1, 2)?, &[2])
    });
}

/// Each of these nodes dies under load, and comes back.
fn go_on_without(mut safe: Copies, deaths: &[usize]) -> anyhow::Result<()> {
    let mount = safe.mount(1, "m")?;
    let workers = Workers::start(mount.path(), 3);
    let run = deaths.iter().try_for_each(|node| {
        workers.go_on(5)?;
        safe.nodes.kill(*node)?;
        workers.go_on(5)?;
        safe.nodes.start(*node)?;
        safe.wait_whole(*node)
    });
    let counts = workers.end(run)?;
    all_is_there(mount.path(), &counts)?;
    mount.unmount()
}

/// Nodes lose power: their processes die, and their disks keep what was written to them.
fn lose_power(safe: &mut Copies, disks: &[LoopFs; 3], nodes: &[usize]) -> anyhow::Result<()> {
    for node in nodes {
        safe.nodes.kill(*node)?;
        disks[node - 1].lose_power()?;
    }
    for node in nodes {
        disks[node - 1].mount_again()?;
        safe.nodes.start(*node)?;
    }
    Ok(())
}

#[test] // PROTOCOL 19
fn what_was_flushed_outlives_a_loss_of_power_of_any_members() {
    case(NEEDS, |case| {
        let (mut safe, disks) = start_on_disks(case)?;
        let mount = safe.mount(3, "m")?;
        let workers = Workers::start(mount.path(), 3);
        let run = [1, 2].into_iter().try_for_each(|node| {
            workers.go_on(stage_files())?;
            lose_power(&mut safe, &disks, &[node])?;
            workers.go_on(stage_files())?;
            safe.wait_whole(3)
        });
        let counts = workers.end(run)?;
        // Both: what was not flushed may be gone, so nobody is at work.
        lose_power(&mut safe, &disks, &[1, 2])?;
        all_is_there(mount.path(), &counts)?;
        mount.unmount()?;
        safe.wait_whole(3)?;
        safe.members_are_equal()
    });
}

#[test] // PROTOCOL 35
#[ignore = "measures speed: make bench"]
fn speed_of_a_flush_that_another_node_asks_for() {
    case(NEEDS, |case| {
        let safe = Copies::start(case, 3, 2)?;
        let mount = safe.mount(1, "m")?;
        let dir = File::open(mount.path()).at(mount.path())?;
        let sync = |_| {
            let begun = Instant::now();
            dir.sync_all().map(|()| begun.elapsed())
        };
        let mut times = (0..41).map(sync).collect::<Result<Vec<_>, _>>()?;
        times.sort_unstable();
        // About 2 ms; ticks are 100 ms apart.
        ensure!(times[20] < Duration::from_millis(40), "{times:.1?}");
        drop(dir);
        mount.unmount()
    });
}

#[test] // PROTOCOL 19
fn a_primary_that_only_writes_passes_barriers_too() {
    case(NEEDS, |case| {
        let dir = case.in_memory()?;
        // Of one size, or the larger set would get all files.
        let disk = |node| LoopFs::make(&dir, &format!("disk-{node}"), Kind::Ext4, 64);
        let _disks = [disk(1)?, disk(2)?, disk(3)?];
        // Node 1 leads the first set, and has nothing of the other.
        let safe = Copies::start_in(dir, 2, 2)?;
        let mount = safe.mount(3, "m")?;
        let names: Vec<String> = (0..24).map(|number| format!("file{number}")).collect();
        names.iter().try_for_each(|name| fs::write(mount.path().join(name), ""))?;
        let (node, brick) = safe.primary(0, 3)?;
        let name = names.iter().find(|name| brick.join(name).exists()).context("the first set has no file")?;
        // No barrier is due after the second flush.
        (0..2).try_for_each(|_| safe.nodes.brickctl(3, &["volume", "sync", VOLUME])?.ok().map(drop))?;
        let (path, text) = (mount.path().join(name), b"written, and synced by nobody");
        File::options().write(true).open(&path).and_then(|mut file| file.write_all(text)).at(&path)?;
        let image = safe.dir.join(format!("disk-{node}.img"));
        // The kernel by itself writes pages after 30 s.
        eventually_ok("it is on the disk", SEEN_WITHIN / 2, || {
            ensure!(fs::read(&image).at(&image)?.chunks(1024).any(|block| block.starts_with(text)));
            Ok(())
        })?;
        mount.unmount()
    });
}

#[test] // PROTOCOL 19
fn pages_that_reached_one_disk_before_all_lost_power_make_no_difference() {
    case(NEEDS, |case| {
        let (mut safe, disks) = start_on_disks(case)?;
        let mount = safe.mount(3, "m")?;
        let names: Vec<String> = (0..24).map(|number| format!("file{number}")).collect();
        let write_all = |byte: u8| {
            names.iter().try_for_each(|name| {
                let path = mount.path().join(name);
                let mut file = OpenOptions::new().write(true).create(true).truncate(false).open(&path).at(&path)?;
                file.write_all(&[byte; 8192]).at(&path)
            })
        };
        write_all(b'a')?;
        // Old files are those that a barrier of another second has passed.
        let made = Instant::now();
        while made.elapsed() < Duration::from_millis(2_100) {
            safe.nodes.brickctl(3, &["volume", "sync", VOLUME])?.ok()?;
        }
        write_all(b'b')?;
        let first = safe.members(0)[0].1.clone();
        let on_it: Vec<PathBuf> = names.iter().map(|name| first.join(name)).filter(|path| path.exists()).collect();
        ensure!(on_it.len() > 2, "the first set has {} files", on_it.len());
        on_it.iter().try_for_each(|path| write_back_pages(path))?;
        lose_power(&mut safe, &disks, &[1, 2, 3])?;
        safe.wait_whole(3)?;
        safe.members_are_equal()?;
        for name in &names {
            let data = fs::read(mount.path().join(name)).at(mount.path())?;
            ensure!(data == [b'a'; 8192] || data == [b'b'; 8192], "{name} has neither the old nor the new bytes");
        }
        mount.unmount()
    });
}
