//! What a process takes: memory, descriptors and time of the CPUs.

use crate::at::At as _;
use anyhow::Context as _;
use std::fs;
use std::time::Duration;

/// What a process has at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Taken {
    /// Memory in KiB (VmRSS), files of others that it has mapped included.
    pub kib: u64,
    /// The most memory so far (VmHWM).
    pub peak_kib: u64,
    /// Open descriptors.
    pub descriptors: usize,
}

impl Taken {
    /// What a process has now.
    pub fn by(pid: u32) -> anyhow::Result<Taken> {
        let path = format!("/proc/{pid}/status");
        let status = fs::read_to_string(&path).at(&path)?;
        let figure = |name: &str| -> anyhow::Result<u64> {
            let line = status.lines().find_map(|line| line.strip_prefix(name)).context("no such line in status")?;
            Ok(line.trim_start_matches(':').trim().trim_end_matches(" kB").parse()?)
        };
        let descriptors = format!("/proc/{pid}/fd");
        let descriptors = fs::read_dir(&descriptors).at(&descriptors)?.count();
        Ok(Taken { kib: figure("VmRSS")?, peak_kib: figure("VmHWM")?, descriptors })
    }
}

impl std::fmt::Display for Taken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mib = |kib: u64| kib as f64 / 1024.0;
        write!(f, "{:.1} MiB (peak {:.1}), {} descriptors", mib(self.kib), mib(self.peak_kib), self.descriptors)
    }
}

/// The time of all CPUs that a process has taken so far, to a hundredth of a second.
pub fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let path = format!("/proc/{pid}/stat");
    let stat = fs::read_to_string(&path).at(&path)?;
    // Behind its name, which may have blanks: utime and stime are the 12th and 13th.
    let (_, figures) = stat.rsplit_once(')').context("stat has no name")?;
    let ticks: Result<Vec<u64>, _> = figures.split_whitespace().skip(11).take(2).map(str::parse).collect();
    Ok(Duration::from_millis(ticks?.iter().sum::<u64>() * 10))
}

/// Has the kernel forget the names and inodes that nobody uses.
pub fn drop_kernel_caches() -> anyhow::Result<()> {
    let path = "/proc/sys/vm/drop_caches";
    fs::write(path, "2").at(path)
}

/// The bytes that were read again on this machine because the kernel had reclaimed their pages. Invalidated pages do not count.
pub fn bytes_refaulted() -> anyhow::Result<u64> {
    // Reading this adds the counts that each CPU has not reported yet.
    fs::read("/proc/sys/vm/stat_refresh").ok();
    let counters = fs::read_to_string("/proc/vmstat")?;
    let pages = counters.lines().find_map(|line| line.strip_prefix("workingset_refault_file "));
    Ok(pages.unwrap_or("0").parse::<u64>()? * 4096)
}
