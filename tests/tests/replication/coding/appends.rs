//! Two of three nodes stop while a program appends to a file whose earlier segments are being coded.

use super::volume::{Coded, MIB, SMALL_SEGMENTS, WITHIN, must_hold};
use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::case;
use brickfs_tests::eventually::{eventually, eventually_ok};
use brickfs_tests::needs::MOUNT;
use brickfs_tests::watchdog;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

/// Lines do not end where rows do.
const LINE_BYTES: usize = 10_000;
/// This limits the file's growth to about two segments a second.
const PAUSE: Duration = Duration::from_millis(5);

fn line(number: usize) -> String {
    format!("{number:09} ").repeat(LINE_BYTES / 10 - 1) + "finished.\n"
}

fn append(path: &Path, synced: &AtomicUsize, is_done: &AtomicBool) -> anyhow::Result<()> {
    let mut file = File::options().append(true).open(path).at(path)?;
    while !is_done.load(SeqCst) {
        file.write_all(line(synced.load(SeqCst)).as_bytes()).and_then(|()| file.sync_data()).at(path)?;
        synced.fetch_add(1, SeqCst);
        std::thread::sleep(PAUSE);
    }
    Ok(())
}

/// Kills two nodes as soon as the coder begins a further segment, and starts them again.
fn interrupt(volume: &mut Coded, victims: [usize; 2], synced: &AtomicUsize) -> anyhow::Result<()> {
    volume.wait_coded("log", 0..MIB)?;
    let before = volume.fragments()?;
    eventually_ok("a further segment is being coded", WITHIN, || {
        ensure!(!volume.fragments()?.is_subset(&before), "there is no new fragment");
        Ok(())
    })?;
    let nodes = &mut volume.copies.nodes;
    victims.iter().try_for_each(|node| nodes.kill(*node))?;
    let at_kill = synced.load(SeqCst);
    victims.iter().try_for_each(|node| nodes.launch(*node))?;
    victims.iter().try_for_each(|node| nodes.wait_ready(*node))?;
    eventually("the appends continue", WITHIN, || synced.load(SeqCst) > at_kill + 10)?;
    volume.copies.wait_whole(1)
}

/// gluster/glusterfs 2285
#[test]
fn synced_lines_return_with_two_of_three_nodes() {
    case(MOUNT, |case| {
        let mut volume = Coded::start(case, 3, None)?;
        volume.code(SMALL_SEGMENTS)?;
        volume.on_new_mount(|root| File::create(root.join("log")).map(drop).at(root))?;
        let synced = AtomicUsize::new(0);
        for spares_primary in [true, false] {
            let primary = volume.copies.primary(0, 1)?.0;
            let survivor = if spares_primary { primary } else { primary % 3 + 1 };
            let (mount, is_done) = (volume.mount(survivor, "m")?, AtomicBool::new(false));
            let path = mount.path().join("log");
            watchdog::scope(|scope| {
                let writer = scope.spawn(|| append(&path, &synced, &is_done));
                let interrupted = interrupt(&mut volume, [survivor % 3 + 1, (survivor + 1) % 3 + 1], &synced);
                is_done.store(true, SeqCst);
                interrupted?;
                writer.join().ok().context("the writer has panicked")?
            })?;
            mount.unmount()?;
        }
        let lines = String::from_iter((0..synced.into_inner()).map(line));
        volume.wait_coded("log", 0..lines.len() / MIB * MIB)?;
        volume.on_new_mount(|root| must_hold(&root.join("log"), lines.as_bytes()))?;
        volume.copies.heal(1, "check", 0).map(drop)
    });
}
