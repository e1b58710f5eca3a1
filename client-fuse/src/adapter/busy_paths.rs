//! Finds the mount points and working directories that lie in BrickFS mounts, in all mount namespaces. It reads only `/proc`,
//! and so sends no request to any file system.

use brickfs_host::mount_table::{self, Entry, FS_TYPE};
use futures::channel::oneshot;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::{fs, io};

/// Only from the kernel's first PID namespace are all processes visible.
const FIRST_PID_NAMESPACE: &str = "pid:[4026531836]";

/// Paths from the roots of their mounts. Those of other BrickFS mounts count too, which errs on the safe side.
#[derive(Default)]
pub struct BusyPaths {
    mount_points: HashSet<PathBuf>,
    /// The working directories, and the sources of bind mounts.
    origins: HashSet<PathBuf>,
}

impl BusyPaths {
    /// Whether a program would notice if the kernel dropped a name. `tail` is the end of the name's path.
    pub fn needs(&self, tail: &Path) -> bool {
        self.mount_points.iter().any(|point| point.ancestors().any(|above| above.ends_with(tail)))
            || self.origins.iter().any(|directory| directory.ends_with(tail))
    }

    fn add_namespace(&mut self, Namespace { mounts, working_directories, .. }: &Namespace) {
        for volume in mounts.iter().filter(|mount| mount.fs_type == FS_TYPE) {
            let inside = |path: &PathBuf| Some(volume.root.join(path.strip_prefix(&volume.point).ok()?));
            let others = mounts.iter().filter(|other| !std::ptr::eq(*other, volume));
            self.mount_points.extend(others.filter_map(|other| inside(&other.point)));
            self.origins.extend(working_directories.iter().filter_map(inside).chain([volume.root.clone()]));
        }
    }

    fn scan() -> io::Result<BusyPaths> {
        if fs::read_link("/proc/self/ns/pid")? != Path::new(FIRST_PID_NAMESPACE) {
            return Err(io::Error::other("processes outside this PID namespace are not visible"));
        }
        let mut namespaces = HashMap::new();
        for entry in fs::read_dir("/proc")? {
            let entry = entry?;
            if entry.file_name().to_str().is_some_and(|name| name.parse::<u32>().is_ok()) {
                add_process(&mut namespaces, &entry.path()).or_else(excuse)?;
            }
        }
        let mut paths = BusyPaths::default();
        namespaces.values().for_each(|namespace| paths.add_namespace(namespace));
        Ok(paths)
    }
}

#[derive(Default)]
struct Namespace {
    /// A process sees only the mounts below its root directory, so the table is read once for each of these.
    roots: HashSet<PathBuf>,
    mounts: Vec<Entry>,
    working_directories: HashSet<PathBuf>,
}

fn add_process(namespaces: &mut HashMap<PathBuf, Namespace>, process: &Path) -> io::Result<()> {
    let mounts = || fs::read(process.join("mountinfo"));
    let link = |name| fs::read_link(process.join(name));
    let (namespace, root, cwd) = match link("ns/mnt").and_then(|it| Ok((it, link("root")?, link("cwd")?))) {
        // A security policy can hide a process's links from root. Its mount table is public.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied && crate::kernel_mount::is_root() => {
            namespaces.entry(process.to_owned()).or_default().mounts.extend(mount_table::entries(&mounts()?));
            return Ok(());
        }
        links => links?,
    };
    let namespace = namespaces.entry(namespace).or_default();
    if !namespace.roots.contains(&root) {
        namespace.mounts.extend(mount_table::entries(&mounts()?));
        namespace.roots.insert(root);
    }
    namespace.working_directories.insert(cwd);
    Ok(())
}

/// A process may have ended. If a user other than root has made the mount, other users' processes cannot enter it.
fn excuse(error: io::Error) -> io::Result<()> {
    match error.raw_os_error() {
        Some(libc::ENOENT | libc::ESRCH | libc::EINVAL) => Ok(()),
        Some(libc::EACCES) if !crate::kernel_mount::is_root() => Ok(()),
        _ => Err(error),
    }
}

type Waiter = oneshot::Sender<Arc<BusyPaths>>;

/// Scans on a thread of its own, because that takes long with many processes. One scan serves all who have asked before it.
#[derive(Default)]
pub struct Scanner {
    /// Each is a request of the kernel, which limits their number. `None` while no thread runs.
    waiters: Mutex<Option<Vec<Waiter>>>,
}

impl Scanner {
    /// `None` if the paths cannot be found.
    pub async fn scan(self: &Arc<Self>) -> Option<Arc<BusyPaths>> {
        let (waiter, paths) = oneshot::channel();
        self.enqueue(waiter).ok()?;
        paths.await.ok()
    }

    fn enqueue(self: &Arc<Self>, waiter: Waiter) -> io::Result<()> {
        let mut waiters = self.waiters.lock().unwrap_or_else(PoisonError::into_inner);
        if waiters.is_none() {
            let scanner = self.clone();
            std::thread::Builder::new().name("brickfs-paths".into()).spawn(move || scanner.run())?;
        }
        waiters.get_or_insert_default().push(waiter);
        Ok(())
    }

    fn take_waiters(&self) -> Option<Vec<Waiter>> {
        let mut waiters = self.waiters.lock().unwrap_or_else(PoisonError::into_inner);
        waiters.take_if(|waiters| waiters.is_empty());
        waiters.as_mut().map(std::mem::take)
    }

    fn run(&self) {
        while let Some(waiters) = self.take_waiters() {
            match BusyPaths::scan().map(Arc::new) {
                Ok(paths) => waiters.into_iter().for_each(|waiter| drop(waiter.send(paths.clone()))),
                Err(error) => tracing::debug!("cannot find the mounts inside this one: {error}"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_needed_by_the_mounts_below_it_and_by_a_working_directory_on_it() {
        let table = b"1 0 8:1 / / rw - ext4 /dev/sda rw\n\
                      2 1 0:51 /apps/web /srv rw - fuse.brickfs n1:/v rw\n\
                      3 2 0:52 / /srv/cache/tmp rw - tmpfs tmpfs rw\n\
                      4 1 0:53 / /opt/bin rw - tmpfs tmpfs rw\n";
        let working_directories = ["/srv/work/here", "/usr/bin"].map(PathBuf::from).into();
        let mut paths = BusyPaths::default();
        let mounts = mount_table::entries(table).collect();
        paths.add_namespace(&Namespace { mounts, working_directories, ..Namespace::default() });
        for needed in ["apps", "apps/web/cache", "cache/tmp", "web/work/here"] {
            assert!(paths.needs(Path::new(needed)), "{needed}");
        }
        for unused in ["bin", "srv", "other/cache", "web/work", "cache/tmp/file"] {
            assert!(!paths.needs(Path::new(unused)), "{unused}");
        }
    }

    #[test]
    fn a_name_is_needed_by_a_bind_mount_of_it() {
        let mounts = mount_table::entries(b"2 1 0:51 /apps/web /srv rw - fuse.brickfs n1:/v rw\n").collect();
        let mut paths = BusyPaths::default();
        paths.add_namespace(&Namespace { mounts, ..Namespace::default() });
        assert!(paths.needs(Path::new("apps/web")) && !paths.needs(Path::new("apps/other")));
    }
}
