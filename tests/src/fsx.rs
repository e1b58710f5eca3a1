//! fsx (the Rust one, 0.3.2) on a mount: random reads, writes, mappings, truncations, holes and copies of one file, each
//! read compared with what was written. Every operation that fsx has is in it.

use crate::at::At as _;
use crate::case::{Case, say};
use crate::run::{project_dir, run};
use anyhow::{Context as _, ensure};
use rand::RngExt as _;
use std::fs;
use std::path::Path;
use std::process::Command;

/// All 14 weights, none of them 0: mappings and calls alike, what changes the size less often than what fills it.
const WEIGHTS: &str = "[opsize]
max = 65536
[weights]
close_open = 1
invalidate = 1
mapread = 10
mapwrite = 10
read = 10
write = 10
truncate = 5
fsync = 1
fdatasync = 1
posix_fallocate = 3
punch_hole = 3
sendfile = 3
posix_fadvise = 1
copy_file_range = 3
";

/// Seeds that fsx may end itself.
const OWN_FAULTS_MAX: u32 = 10;

/// Once in some 400,000 operations fsx 0.3.2 asks posix_fallocate(3) for no bytes, which is EINVAL everywhere, and takes that
/// for a file system that has no allocation.
fn asked_for_nothing(said: &str) -> bool {
    let last = said.lines().rfind(|line| line.contains(" => ")).unwrap_or_default();
    said.contains("does not support posix_fallocate")
        && last.contains("POSIX_FALLOCATE")
        && last.contains("(    0x0 bytes)")
}

/// So many seeds, each with a file of its own and so many operations.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// How long the file may be.
    pub file_mib: u64,
    /// How many seeds.
    pub seeds: u32,
    /// How many operations each.
    pub operations: u32,
}

impl Load {
    /// So many operations in all, divided among seeds. fsx 0.3.2 never unmaps what it has read through a mapping, and each
    /// truncation visits all mappings, so the time of a seed grows with the square of its length.
    pub fn long(file_mib: u64, total: u32) -> Load {
        const OPERATIONS: u32 = 25_000;
        Load { file_mib, seeds: total.div_ceil(OPERATIONS), operations: OPERATIONS }
    }

    /// Runs it on a mount, on files that nobody else has; `dir` is a directory elsewhere.
    pub fn run(&self, case: &Case, dir: &Path, mount: &Path) -> anyhow::Result<()> {
        let Load { file_mib, seeds, operations } = *self;
        let program = project_dir().join("target/tools/bin/fsx");
        ensure!(program.exists(), "{} is missing: run make tools", program.display());
        let settings = dir.join("fsx.toml");
        fs::write(&settings, format!("flen = {}\n{WEIGHTS}", file_mib << 20)).at(&settings)?;
        let mut rng = case.rng(0);
        let mut passed = 0;
        for _ in 0..seeds + OWN_FAULTS_MAX {
            let seed: u32 = rng.random();
            let mut command = Command::new(&program);
            command.arg("-f").arg(&settings).args(["-N", &operations.to_string(), "-S", &seed.to_string(), "-P"]);
            let ran = run(command.arg(dir).arg(mount.join(format!("file{seed}"))))?;
            match ran.ok().with_context(|| format!("fsx with {file_mib} MiB and seed {seed}")) {
                Err(error) if asked_for_nothing(&format!("{error:#}")) => {
                    say(&format!("{}: fsx ended seed {seed} itself, by an allocation of no bytes", case.name()));
                    continue;
                }
                said => ensure!(said?.contains("A-OK"), "fsx does not say that all is well"),
            }
            passed += 1;
            if passed == seeds {
                break;
            }
        }
        ensure!(passed == seeds, "fsx has ended {OWN_FAULTS_MAX} seeds itself");
        say(&format!("{}: {seeds} seeds of {operations} operations", case.name()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_allocation_of_no_bytes_is_fsx_s_own_fault() {
        let said = |bytes: &str| {
            format!(
                "Test file system does not support posix_fallocate.\n[ERROR fsx] 7 POSIX_FALLOCATE 0x3 => 0x2 ({bytes} bytes)\n"
            )
        };
        assert!(asked_for_nothing(&said("    0x0")) && !asked_for_nothing(&said("    0x9")));
        assert!(!asked_for_nothing("Size error\n[ERROR fsx] 7 POSIX_FALLOCATE 0x3 => 0x2 (    0x0 bytes)"));
    }
}
