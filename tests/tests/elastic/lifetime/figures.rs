//! What the processes and the bricks' own files take.

use super::programs::Programs;
use super::volume::Volume;
use brickfs_tests::bricks::DOT_DIR;
use brickfs_tests::memory::Taken;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Instant;

const PERIOD_MINUTES: u64 = 5;

/// The memory of node 1 since it last started.
#[derive(Default)]
pub struct MemoryHistory {
    process: Option<(u32, Instant)>,
    /// The samples in KiB, sorted, by the minute at which their period ends.
    periods: BTreeMap<u64, Vec<u64>>,
}

impl MemoryHistory {
    /// Takes a sample, and returns a line with the median of each period so far.
    pub fn sample(&mut self, volume: &Volume) -> anyhow::Result<String> {
        let pid = volume.site.nodes.process(1)?.pid();
        if self.process.take_if(|(known, _)| *known != pid).is_some() {
            self.periods.clear();
        }
        let minutes = self.process.get_or_insert((pid, Instant::now())).1.elapsed().as_secs() / 60;
        let samples = self.periods.entry((minutes + 1).next_multiple_of(PERIOD_MINUTES)).or_default();
        samples.push(Taken::by(pid)?.kib);
        samples.sort_unstable();
        let medians =
            self.periods.iter().map(|(end, kib)| format!("{end} min {:.1} MiB", kib[kib.len() / 2] as f64 / 1024.0));
        Ok(Vec::from_iter(medians).join(", "))
    }
}

/// Each process's memory and descriptors. For each brick, the size of `.brickfs` and all that its disk holds.
pub fn line(volume: &Volume, programs: &Programs) -> anyhow::Result<String> {
    let taken = |pid: u32| Taken::by(pid).map(|it| format!(" {}/{}", it.kib >> 10, it.descriptors));
    let mut line = "brickd MiB/fds".to_owned();
    for node in volume.site.nodes.numbers() {
        line += &taken(volume.site.nodes.process(node)?.pid())?;
    }
    line += "; mounts MiB/fds";
    for mount in programs.mounts() {
        line += &taken(mount.process()?.pid())?;
    }
    let (mut own, mut used) = (String::new(), String::new());
    for disk in volume.sets()?.values().flatten() {
        let ((bytes, names), space) = (usage_below(&disk.path().join(DOT_DIR)), rustix::fs::statvfs(disk.fs.path())?);
        own += &format!(" {}/{names}", bytes >> 10);
        used += &format!(" {}", ((space.f_blocks - space.f_bfree) * space.f_frsize) >> 20);
    }
    let snapshots = volume.json("snapshot list", &[])?["snapshots"].as_array().map_or(0, Vec::len);
    Ok(format!("{line}; .brickfs KiB/names{own}; disks MiB{used}; {snapshots} snapshots"))
}

/// The bytes and the names below a directory, without the images and without the data of the volume's files.
fn usage_below(dir: &Path) -> (u64, u64) {
    let (mut bytes, mut names) = (0, 0);
    // Records come and go meanwhile.
    for entry in fs::read_dir(dir).into_iter().flatten().flatten().filter(|it| it.file_name() != "snapshots") {
        let Ok(meta) = entry.metadata() else { continue };
        let below = if meta.is_dir() { usage_below(&entry.path()) } else { (0, 0) };
        bytes += below.0 + if meta.is_dir() || meta.nlink() == 1 { meta.blocks() * 512 } else { 0 };
        names += below.1 + 1;
    }
    (bytes, names)
}
