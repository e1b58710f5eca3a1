//! A volume with the largest number of bricks. Their effect logs take 2 GiB of tmpfs.

use anyhow::{Context as _, ensure};
use brickfs_tests::at::At as _;
use brickfs_tests::case::{case, say};
use brickfs_tests::copies::{Copies, VOLUME};
use brickfs_tests::eventually::eventually_ok;
use brickfs_tests::needs::{Need, is_soak};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

const BRICKS: usize = 256;
/// The record of an object on a brick. Bytes 8 to 23 are its gfid.
const META_XATTR: &str = "trusted.brickfs.meta";
const SLOTS: u64 = 16_384;
/// Each set owns at least 63 consecutive slots, and so at least one whole range of this length.
const RANGE: u64 = 32;

fn names_in(dir: &Path) -> anyhow::Result<BTreeSet<String>> {
    let names: Result<Vec<_>, _> = fs::read_dir(dir).at(dir)?.map(|entry| entry.map(|it| it.file_name())).collect();
    let names = names.at(dir)?;
    let distinct: BTreeSet<String> = names.iter().map(|name| name.to_string_lossy().into_owned()).collect();
    ensure!(distinct.len() == names.len(), "{} lists a name twice", dir.display());
    Ok(distinct)
}

/// The directory lists exactly these subdirectories, and its link count includes those on all sets.
fn check_directory(dir: &Path, expected: &BTreeSet<String>) -> anyhow::Result<()> {
    ensure!(names_in(dir)? == *expected, "{} lists other names", dir.display());
    eventually_ok("every set has reported its subdirectories", Duration::from_secs(20), || {
        let links = fs::metadata(dir).at(dir)?.nlink();
        ensure!(links == 2 + expected.len() as u64, "{links} links for {} subdirectories", expected.len());
        Ok(())
    })
}

/// Creates `d0` to `d12` in `top`, and a subdirectory in every range of slots, so that each set is the home of one.
fn spread_directories(volume: &Copies, sets: usize, top: &Path) -> anyhow::Result<BTreeSet<String>> {
    let on_bricks = || (0..sets).map(|set| volume.members(set)[0].1.join("top"));
    let mut record = [0; 64];
    let length = rustix::fs::getxattr(
        on_bricks().find(|dir| dir.exists()).context("no brick has it")?,
        META_XATTR,
        &mut record[..],
    )?;
    // The gfid starts 56 bytes before the end, in the full and in the compact form.
    let gfid = &record[length - 56..][..16];
    let mut by_range = BTreeMap::new();
    for name in (0..100_000).map(|number| format!("s{number}")) {
        let slot = xxh3_64(&[gfid, name.as_bytes()].concat()) % SLOTS;
        by_range.entry(slot / RANGE).or_insert(name);
    }
    let names: BTreeSet<String> = by_range.into_values().chain((0..=12).map(|number| format!("d{number}"))).collect();
    names.iter().try_for_each(|name| fs::create_dir(top.join(name)).at(top))?;
    let has_one = |dir: PathBuf| fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some());
    ensure!(on_bricks().all(has_one), "some set has no subdirectory");
    Ok(names)
}

/// Both operations are transactions in which every set takes part.
fn remove_and_replace(top: &Path, names: &mut BTreeSet<String>) -> anyhow::Result<()> {
    for number in 0..4 {
        let [removed, moved, replaced] = [0, 4, 8].map(|first| format!("d{}", first + number));
        fs::remove_dir(top.join(&removed)).at(top)?;
        fs::write(top.join(&moved).join("file"), &replaced).at(top)?;
        let refused = fs::remove_dir(top.join(&moved)).err().map(|error| error.kind());
        ensure!(refused == Some(ErrorKind::DirectoryNotEmpty), "rmdir of {moved}: {refused:?}");
        fs::rename(top.join(&moved), top.join(&replaced)).at(top)?;
        names.retain(|name| *name != removed && *name != moved);
    }
    Ok(())
}

fn use_volume(dir: &Path, replica: usize) -> anyhow::Result<()> {
    let (sets, began) = (BRICKS / replica, Instant::now());
    let mut volume = Copies::start_in(dir.to_owned(), sets, replica)?;
    let mount = volume.mount(1, "m")?;
    let (top, renamed) = (mount.path().join("top"), mount.path().join("renamed"));
    fs::create_dir(&top).at(&top)?;
    let mut names = spread_directories(&volume, sets, &top)?;
    check_directory(&top, &names)?;
    remove_and_replace(&top, &mut names)?;
    fs::rename(&top, &renamed).at(&top)?;
    File::open(&renamed).and_then(|dir| dir.sync_all()).at(&renamed)?;
    ensure!(rustix::fs::statvfs(mount.path())?.f_blocks > 0, "df reports no space");
    mount.unmount()?;

    for node in volume.nodes.numbers() {
        volume.nodes.kill(node)?;
    }
    for node in volume.nodes.numbers() {
        volume.nodes.launch(node)?;
    }
    volume.nodes.numbers().try_for_each(|node| volume.nodes.wait_ready(node))?;
    volume.wait_whole(2)?;
    let mount = volume.mount(2, "again")?;
    let renamed = mount.path().join("renamed");
    check_directory(&renamed, &names)?;
    for name in ["d8", "d9", "d10", "d11"] {
        ensure!(fs::read_to_string(renamed.join(name).join("file")).at(&renamed)? == name, "{name} has other data");
    }
    fs::remove_dir(renamed.join("d12")).at(&renamed)?;
    let info = volume.nodes.json(3, &["volume", "info", VOLUME])?;
    ensure!(info["bricks"].as_array().map(Vec::len) == Some(BRICKS), "{info:#}");
    let pid = volume.nodes.process(2)?.pid();
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let memory = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default().trim();
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count();
    say(&format!("{sets} sets: {:.1?}; one of three nodes has {memory} and {descriptors} open files", began.elapsed()));
    mount.unmount()
}

#[test]
fn a_volume_of_256_bricks_spreads_removes_and_renames_directories_and_restarts() {
    case(&[Need::Root, Need::Fuse], |case| use_volume(&case.in_memory()?, if is_soak() { 2 } else { 1 }));
}
