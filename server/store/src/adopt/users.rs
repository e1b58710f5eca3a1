//! Finds the programs, bind mounts and NFS exports that use a directory. It misses programs outside containers that have
//! nothing open at the moment.

use super::findings::{Findings, Problem};
use super::tree::one_line;
use brickfs_host::mount_table::{self, Entry};
use rustix::fs::{AtFlags, CWD, Statx, StatxFlags};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The tables of active exports: that of `exportfs`, and the kernel's.
const EXPORT_TABLES: [&str; 2] = ["/var/lib/nfs/etab", "/proc/fs/nfsd/exports"];
/// Further open files are recognised only by their paths.
const OPEN_FILES_MAX: usize = 1 << 20;

/// What is open on the directory's file system under a path outside the directory. Through a bind mount, that can still be
/// one of its files, which only the walk can tell.
#[derive(Default)]
pub struct OpenFiles {
    /// Pairs of an inode number and a process.
    open: BTreeSet<(u64, u32)>,
    /// The names of those processes that have not been reported.
    names: BTreeMap<u32, String>,
}

impl OpenFiles {
    /// Reports the processes that use an object of the tree.
    pub fn report_users(&mut self, inode: u64, findings: &mut Findings) {
        for (_, pid) in self.open.range((inode, 0)..=(inode, u32::MAX)) {
            if let Some(name) = self.names.remove(pid) {
                report(*pid, &name, findings);
            }
        }
    }
}

/// Call it before opening the directory.
pub fn check(dir: &Path, findings: &mut Findings) -> OpenFiles {
    let device = stat(dir).map(|stat| device_of(&stat));
    let (mut files, mut mounts) = (OpenFiles::default(), Mounts::of(dir));
    for process in entries_of(Path::new("/proc")) {
        let Some(pid) = process.file_name().and_then(|name| name.to_str()?.parse::<u32>().ok()) else { continue };
        let name = one_line(fs::read(process.join("comm")).unwrap_or_default().trim_ascii());
        for point in mounts.as_mut().map(|mounts| mounts.seen_by(&process)).unwrap_or_default() {
            findings.add_case(Problem::BindMounted, || format!("{point}, for {name} (process {pid})"));
        }
        let links = entries_of(&process.join("fd")).chain(entries_of(&process.join("map_files")));
        for link in links.chain([process.join("cwd")]) {
            // Sockets and pipes have no path.
            let Some(target) = fs::read_link(&link).ok().filter(|target| target.is_absolute()) else { continue };
            if target.starts_with(dir) {
                files.names.remove(&pid);
                report(pid, &name, findings);
                break;
            }
            let stat = stat(&link).filter(|stat| Some(device_of(stat)) == device);
            if let Some(stat) = stat.filter(|_| files.open.len() < OPEN_FILES_MAX) {
                files.open.insert((stat.stx_ino, pid));
                files.names.entry(pid).or_insert_with(|| name.clone());
            }
        }
    }
    let tables = EXPORT_TABLES.map(|table| fs::read(table).unwrap_or_default()).join(&b'\n');
    for export in overlapping_exports(&String::from_utf8_lossy(&tables), dir) {
        findings.add_case(Problem::Exported, || one_line(export.as_bytes()));
    }
    files
}

fn report(pid: u32, name: &str, findings: &mut Findings) {
    let problem = if name.starts_with("glusterfs") { Problem::GlusterRuns } else { Problem::InUse };
    findings.add_case(problem, || format!("{name} (process {pid})"));
}

/// The flags keep a dead network mount from blocking.
fn stat(path: &Path) -> Option<Statx> {
    rustix::fs::statx(CWD, path, AtFlags::NO_AUTOMOUNT | AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()
}

fn device_of(stat: &Statx) -> (u32, u32) {
    (stat.stx_dev_major, stat.stx_dev_minor)
}

/// Finds the other mounts through which the directory can be written.
struct Mounts {
    device: String,
    /// The directory's path from the root of its file system.
    path: PathBuf,
    /// The roots and mount points that have been reported, or are no sign of a user. Each namespace has copies of most mounts.
    known: BTreeSet<(PathBuf, PathBuf)>,
    /// The device and the root of the mount on `/`.
    system: Option<(String, PathBuf)>,
    namespaces: BTreeSet<PathBuf>,
}

impl Mounts {
    fn of(dir: &Path) -> Option<Mounts> {
        Mounts::in_table(&fs::read("/proc/self/mountinfo").ok()?, dir)
    }

    fn in_table(table: &[u8], dir: &Path) -> Option<Mounts> {
        let above = mount_table::entries(table).filter(|mount| dir.starts_with(&mount.point));
        let own = above.max_by_key(|mount| mount.point.as_os_str().len())?;
        let path = own.root.join(dir.strip_prefix(&own.point).ok()?);
        // The host may mount a parent twice, as is usual with btrfs.
        let is_usual =
            |mount: &Entry| mount.device == own.device && (mount.point == own.point || !mount.root.starts_with(&path));
        let known = mount_table::entries(table).filter(is_usual).map(|mount| (mount.root, mount.point)).collect();
        let system = mount_table::topmost(table, Path::new("/")).map(|mount| (mount.device, mount.root));
        Some(Mounts { device: own.device, path, known, system, namespaces: BTreeSet::new() })
    }

    /// The mount points in a process's namespace, unless an earlier process had the same one.
    fn seen_by(&mut self, process: &Path) -> Vec<String> {
        let is_new = fs::read_link(process.join("ns/mnt")).is_ok_and(|namespace| self.namespaces.insert(namespace));
        if is_new { self.find(&fs::read(process.join("mountinfo")).unwrap_or_default()) } else { Vec::new() }
    }

    fn find(&mut self, table: &[u8]) -> Vec<String> {
        let overlaps = |root: &Path| root.starts_with(&self.path) || self.path.starts_with(root);
        // Snaps and monitoring agents have all of the host's mounts below one directory.
        let is_system =
            |mount: &Entry| self.system.as_ref().is_some_and(|it| it.0 == mount.device && it.1 == mount.root);
        let hosts: Vec<PathBuf> = mount_table::entries(table).filter(is_system).map(|mount| mount.point).collect();
        let mut found = Vec::new();
        for mount in mount_table::entries(table) {
            let is_known = |point: &Path| self.known.contains(&(mount.root.clone(), Path::new("/").join(point)));
            let is_copy = || hosts.iter().any(|host| mount.point.strip_prefix(host).is_ok_and(is_known));
            if mount.device == self.device
                && !mount.is_read_only
                && overlaps(&mount.root)
                && !is_copy()
                && self.known.insert((mount.root, mount.point.clone()))
            {
                found.push(one_line(mount.point.as_os_str().as_encoded_bytes()));
            }
        }
        found
    }
}

fn entries_of(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// The exports in, at or above a directory. `v4root` marks a parent that only leads to exports.
fn overlapping_exports(table: &str, dir: &Path) -> BTreeSet<String> {
    let lines = table.lines().filter(|line| line.starts_with('/') && !line.contains("v4root"));
    let paths = lines.filter_map(|line| line.split_whitespace().next()).map(|path| path.replace("\\040", " "));
    paths.filter(|path| Path::new(path).starts_with(dir) || dir.starts_with(path)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writable_mounts_of_the_directory_count_but_not_the_copies_of_the_hosts_own() {
        let line = |root: &str, point: &str, mode: &str| format!("1 1 8:1 {root} {point} {mode} - xfs /dev/sda1 rw\n");
        let host = [line("/", "/top", "rw"), line("/vol", "/srv", "rw"), line("/vol/data/a", "/export", "rw")].concat();
        let system = |point: &str| line("/", point, "rw").replace("8:1", "8:0");
        let host = system("/") + &host;
        let mut mounts = Mounts::in_table(host.as_bytes(), Path::new("/srv/data")).unwrap();
        assert_eq!(mounts.find(host.as_bytes()), ["/export"]);
        let container = [
            system("/hostfs"),
            line("/vol", "/hostfs/srv", "rw"),
            line("/vol", "/parent", "rw"),
            line("/vol/data", "/backup", "ro,noatime"),
            line("/vol/data2", "/neighbour", "rw"),
            line("/vol/data/db", "/db", "rw"),
            line("/vol/data", "/other-disk", "rw").replace("8:1", "8:2"),
        ];
        assert_eq!(mounts.find((host + &container.concat()).as_bytes()), ["/parent", "/db"]);
    }

    #[test]
    fn exports_above_and_below_count_but_not_neighbours() {
        let table = "# Path Client(Flags)\n/\t*(ro,v4root,fsid=0)\n/srv\t*(rw)\n/srv/my\\040data/sub\ta(rw)\n\
                     /srv/my\\040data/sub\tb(ro)\n/srv/my\\040data2\t*(rw)\n";
        let found = overlapping_exports(table, Path::new("/srv/my data"));
        assert_eq!(Vec::from_iter(found), ["/srv", "/srv/my data/sub"]);
    }
}
