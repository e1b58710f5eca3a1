//! Reads the properties of a ZFS dataset. Only the commands `zfs` and `zpool` show them, so these calls can wait for the pool.

use crate::file_system::{Hazard, has_type, mount_of};
use rustix::fs::FsWord;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::process::{Command, Stdio};

/// The type that statfs(2) reports.
pub const SUPER_MAGIC: FsWord = 0x2fc1_2fc1;
/// Parameters of the kernel module, each with the value under which a power loss can lose synced data.
const UNSAFE_PARAMETERS: [(&str, &str); 4] =
    [("zfs_nocacheflush", "1"), ("zil_nocacheflush", "1"), ("zil_replay_disable", "1"), ("zfs_zil_saxattr", "0")];

/// A mounted ZFS file system.
pub struct Dataset {
    name: String,
}

/// The space that a dataset shares with others.
#[derive(PartialEq, Eq, Debug)]
pub struct SharedSpace {
    /// The pool, or the dataset whose quota is the limit.
    pub name: String,
    /// Its used and its available bytes together.
    pub total_bytes: u64,
}

impl Dataset {
    /// The dataset that holds a file. `None` on other file systems.
    pub fn of(file: &impl AsFd) -> Option<Dataset> {
        has_type(file, SUPER_MAGIC).then(|| mount_of(file)).flatten().map(|mount| Dataset { name: mount.source })
    }

    /// The name of its pool.
    pub fn pool(&self) -> &str {
        self.name.split_once('/').map_or(&self.name, |(pool, _)| pool)
    }

    /// The dataset, and then each one above it.
    fn ancestors(&self) -> impl Iterator<Item = &str> {
        std::iter::successors(Some(self.name.as_str()), |name| Some(name.rsplit_once('/')?.0))
    }

    /// The first unsafe setting. Properties that cannot be read count as one.
    pub(crate) fn hazard(&self) -> Option<Hazard> {
        let is_set = |(name, value): &(&str, &str)| {
            std::fs::read_to_string(format!("/sys/module/zfs/parameters/{name}")).is_ok_and(|it| it.trim() == *value)
        };
        if let Some((name, value)) = UNSAFE_PARAMETERS.into_iter().find(is_set) {
            return Some(Hazard::ZfsParameter { name, value });
        }
        self.unsafe_property().unwrap_or_else(|error| Some(Hazard::ZfsUnknown(error.to_string())))
    }

    fn unsafe_property(&self) -> io::Result<Option<Hazard>> {
        if run("zfs", ["get", "-H", "-o", "value", "sync", &self.name])?.trim() == "disabled" {
            return Ok(Some(Hazard::ZfsSyncDisabled(self.name.clone())));
        }
        // Before OpenZFS 2.2, asking for the feature by its name is an error.
        let properties = run("zpool", ["get", "-H", "-o", "property,value", "all", self.pool()])?;
        let is_logged = |line| matches!(line, "feature@zilsaxattr\tenabled" | "feature@zilsaxattr\tactive");
        Ok((!properties.lines().any(is_logged)).then(|| Hazard::ZfsUnloggedXattrs(self.pool().to_owned())))
    }

    /// `None` if the dataset's own `refquota` is its limit, so that statvfs(3) describes it well.
    pub fn shared_space(&self) -> io::Result<Option<SharedSpace>> {
        let command = ["list", "-Hp", "-o", "name,used,referenced,available,quota,refquota"];
        self.shared_space_in(&run("zfs", command.into_iter().chain(self.ancestors()))?)
    }

    fn shared_space_in(&self, table: &str) -> io::Result<Option<SharedSpace>> {
        let row = |name: &str| {
            let row = table.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('\t'));
            let numbers: Option<Vec<u64>> = row.and_then(|row| row.split('\t').map(|it| it.parse().ok()).collect());
            numbers.and_then(|numbers| <[u64; 5]>::try_from(numbers).ok()).ok_or(ErrorKind::InvalidData)
        };
        for name in self.ancestors() {
            let [used, referenced, available, quota, refquota] = row(name)?;
            // A limit matters only if the dataset could reach it.
            let is_limit = |limit: u64, counted: u64| limit > 0 && counted.saturating_add(available) >= limit;
            if name == self.name && is_limit(refquota, referenced) {
                break;
            }
            if is_limit(quota, used) || name == self.pool() {
                return Ok(Some(SharedSpace { name: name.to_owned(), total_bytes: used.saturating_add(available) }));
            }
        }
        Ok(None)
    }

    /// Commits the pool's open transaction group. Blocks that were freed become available only then.
    pub fn commit_pool(&self) -> io::Result<()> {
        run("zpool", ["sync", self.pool()]).map(drop)
    }
}

/// The output of a command that must succeed.
fn run<'a>(program: &str, arguments: impl IntoIterator<Item = &'a str>) -> io::Result<String> {
    let arguments = Vec::from_iter(arguments);
    let start = |path: &str| Command::new(path).args(&arguments).env("LC_ALL", "C").stdin(Stdio::null()).output();
    let output = match start(program) {
        Err(error) if error.kind() == ErrorKind::NotFound => start(&format!("/sbin/{program}")),
        started => started,
    };
    let output = output.map_err(|error| io::Error::other(format!("{program}: {error}")))?;
    if !output.status.success() {
        let errors = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!("{program}: {}", errors.lines().next().unwrap_or("it has failed"))));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dataset_shares_the_space_of_the_nearest_quota_that_limits_it() {
        let table = "tank\t300\t300\t700\t0\t0\n\
                     tank/free\t10\t10\t700\t0\t0\n\
                     tank/generous\t10\t10\t700\t0\t5000\n\
                     tank/own\t10\t10\t90\t0\t100\n\
                     tank/own/child\t0\t0\t700\t0\t0\n\
                     tank/reserved\t2000\t10\t1990\t0\t2000\n\
                     tank/site\t50\t50\t150\t200\t0\n\
                     tank/site/a b\t20\t20\t150\t0\t0\n";
        let space = |name: &str| Dataset { name: name.to_owned() }.shared_space_in(table);
        let shared = |name: &str, total_bytes| Some(SharedSpace { name: name.to_owned(), total_bytes });
        for name in ["tank", "tank/free", "tank/generous", "tank/own/child"] {
            assert_eq!(space(name).unwrap(), shared("tank", 1000), "{name}");
        }
        assert_eq!(space("tank/site/a b").unwrap(), shared("tank/site", 200));
        assert_eq!(space("tank/own").unwrap(), None);
        assert_eq!(space("tank/reserved").unwrap(), None);
        assert!(space("tank/renamed").is_err());
    }
}
