//! The longest lease that a former process of a brick may have granted and that may count still: `.brickfs/lease`, in
//! milliseconds. Who starts leads only after that (PROTOCOL 15), also where the option `lease` is shorter now.
//!
//! ```text
//!   no file: as long as usual ── a process that grants longer ones notes that first
//!                                one that grants shorter ones notes that when the former are over
//! ```

use anyhow::{Context as _, anyhow};
use brickfs_common::membership::lease::LEASE_MS;
use brickfs_store::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const FILE: &str = "lease";

/// See the file's head.
#[derive(Debug)]
pub struct Granted {
    path: PathBuf,
    longest_ms: u64,
}

impl Granted {
    /// What former processes may have granted, for one that grants `own_ms`. On the disk when it returns.
    pub fn open(dot_dir: &Path, own_ms: u64) -> anyhow::Result<Granted> {
        let path = dot_dir.join(FILE);
        let longest_ms = match fs::read_to_string(&path) {
            Ok(text) => text
                .trim()
                .parse()
                .map_err(|_| anyhow!("{} is damaged: it does not hold a number of milliseconds", path.display()))?,
            Err(error) if error.kind() == ErrorKind::NotFound => LEASE_MS,
            Err(error) => return Err(error).with_context(|| format!("cannot read {}", path.display())),
        };
        let mut granted = Granted { path, longest_ms };
        if own_ms > longest_ms {
            granted.note(own_ms)?;
        }
        Ok(granted)
    }

    /// The longest lease that may count.
    pub fn longest_ms(&self) -> u64 {
        self.longest_ms
    }

    /// What former processes granted is over: only what this one grants counts.
    pub fn former_are_over(&mut self, own_ms: u64) {
        if own_ms != self.longest_ms
            && let Err(error) = self.note(own_ms)
        {
            tracing::warn!("the next start will wait for a longer lease: {error:#}");
        }
    }

    fn note(&mut self, lease_ms: u64) -> anyhow::Result<()> {
        fs::replace(&self.path, format!("{lease_ms}\n"))
            .with_context(|| format!("cannot write {}", self.path.display()))?;
        self.longest_ms = lease_ms;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test] // PROTOCOL 15
    fn a_longer_lease_counts_until_it_is_over() {
        let dir = tempfile::tempdir().unwrap();
        let open = |own_ms| Granted::open(dir.path(), own_ms).unwrap();
        assert_eq!(open(1_000).longest_ms(), LEASE_MS, "nothing is known");
        assert_eq!((open(9_000).longest_ms(), open(1_000).longest_ms()), (9_000, 9_000));
        open(1_000).former_are_over(1_000);
        assert_eq!((open(1_000).longest_ms(), open(LEASE_MS).longest_ms()), (1_000, LEASE_MS));
        std::fs::write(dir.path().join(FILE), "soon").unwrap();
        assert!(Granted::open(dir.path(), 1_000).is_err());
    }
}
