//! O_TMPFILE and linkat on every volume type, also across restarts, failovers and moves.

use crate::pool::Pool;
use anyhow::{Context as _, ensure};
use brickfs_tests::case::{Case, case};
use brickfs_tests::copies::Copies;
use brickfs_tests::kernel_features::Feature;
use brickfs_tests::needs::Need;
use brickfs_tests::nodes::Nodes;
use brickfs_tests::site::errno;
use rustix::fs::{AtFlags, CWD};
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::Path;

const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::Kernel(Feature::FuseTmpfile)];
/// Enough that some get a name on their own set and some on another.
const FILES: usize = 8;

/// Every second file is large enough to be striped.
fn content(number: usize) -> Vec<u8> {
    vec![number as u8 + 1; [100, 300_000][number % 2]]
}

fn create_all(dir: &Path) -> io::Result<Vec<File>> {
    let create = |number| {
        let mut file = File::options().write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(dir)?;
        file.write_all(&content(number)).and_then(|()| file.sync_all()).map(|()| file)
    };
    (0..FILES).map(create).collect()
}

fn link(file: &File, path: &Path) -> io::Result<()> {
    Ok(rustix::fs::linkat(CWD, format!("/proc/self/fd/{}", file.as_raw_fd()), CWD, path, AtFlags::SYMLINK_FOLLOW)?)
}

/// Names and closes the files, and reads them through another mount.
fn link_all(files: Vec<File>, prefix: &str, dir: &Path, elsewhere: &Path) -> anyhow::Result<()> {
    for (number, file) in files.into_iter().enumerate() {
        let name = format!("{prefix}-{number}");
        ensure!(file.metadata()?.nlink() == 0);
        link(&file, &dir.join(&name)).context(name.clone())?;
        ensure!(file.metadata()?.nlink() == 1);
        drop(file);
        ensure!(fs::read(elsewhere.join(&name))? == content(number), "{name} has the wrong content");
    }
    Ok(())
}

fn create_and_link(case: &Case, groups: usize, shape: (usize, usize)) -> anyhow::Result<()> {
    let pool = Pool::start_striped(case, shape.1, groups, shape)?;
    let (mount, other) = (pool.mount_with("m", &[])?, pool.mount("other")?);
    let (dir, elsewhere) = (mount.path().join("dir"), other.path().join("dir"));
    fs::create_dir(&dir)?;
    chown(&dir, None, Some(42))?;
    fs::set_permissions(&dir, Permissions::from_mode(0o2755))?;
    let mtime = elsewhere.metadata()?.modified()?;
    drop(create_all(&dir)?);
    let files = create_all(&dir)?;
    ensure!(fs::read_dir(&elsewhere)?.count() == 0 && elsewhere.metadata()?.modified()? == mtime);
    let (first, metadata) = (files[0].try_clone()?, files[0].metadata()?);
    ensure!((metadata.gid(), metadata.mode() & 0o7777) == (42, 0o600), "{metadata:?}");
    fs::write(elsewhere.join("taken"), "")?;
    ensure!(errno(link(&first, &dir.join("taken"))) == Some(libc::EEXIST));
    link_all(files, "file", &dir, &elsewhere)?;
    fs::remove_file(elsewhere.join("file-0"))?;
    ensure!(errno(link(&first, &dir.join("again"))) == Some(libc::ENOENT), "a deleted file has come back");
    drop(first);
    pool.check_bricks(FILES)
}

#[test]
fn unnamed_files_are_linked_or_freed_on_every_volume_type() {
    case(NEEDS, |case| {
        let types = [(2, 1, 1), (1, 1, 2), (2, 1, 2), (1, 2, 1), (2, 2, 1), (1, 2, 2), (2, 2, 2)];
        std::thread::scope(|scope| {
            let runs = types
                .map(|it| scope.spawn(move || create_and_link(case, it.0, (it.1, it.2)).context(format!("{it:?}"))));
            runs.into_iter().try_for_each(|run| run.join().map_err(|_| anyhow::anyhow!("a thread panicked"))?)
        })
    });
}

#[test]
fn unnamed_files_survive_a_restart() {
    case(NEEDS, |case| {
        let mut pool = Pool::start_striped(case, 1, 1, (2, 1))?;
        let (mount, other) = (pool.mount("m")?, pool.mount("other")?);
        let files = create_all(mount.path())?;
        pool.nodes.kill(1).and_then(|()| pool.nodes.start(1))?;
        link_all(files, "file", mount.path(), other.path())?;
        pool.nodes.kill(1).and_then(|()| pool.nodes.start(1))?;
        pool.check_bricks(FILES)
    });
}

#[test]
fn unnamed_files_survive_a_move_a_failover_and_a_heal() {
    case(NEEDS, |case| {
        let mut pool = Pool::start_striped(case, 3, 1, (2, 2))?;
        let (mount, other) = (pool.mount("m")?, pool.mount("other")?);
        let moved = create_all(mount.path())?;
        let added = pool.add_set()?;
        pool.drain_and_commit(0)?;
        let node = pool.node_of(added, 0);
        pool.nodes.kill(node)?;
        link_all(moved, "moved", mount.path(), other.path())?;
        let healed = create_all(mount.path())?;
        pool.nodes.start(node)?;
        pool.wait_healthy()?;
        link_all(healed, "healed", mount.path(), other.path())?;
        pool.check_bricks(2 * FILES)
    });
}

#[test]
fn unnamed_files_are_refused_until_the_cluster_is_upgraded() {
    case(NEEDS, |case| {
        let dir = case.in_memory()?;
        let mut nodes = Nodes::none(&dir)?;
        nodes.add(&["--max-protocol", "2"])?;
        nodes.add(&["--max-protocol", "2"])?;
        nodes.join_all()?;
        let volume = Copies::start_on(nodes, dir, 1, 1)?;
        let mount = volume.mount(1, "m")?;
        ensure!(errno(create_all(mount.path())) == Some(libc::EOPNOTSUPP));
        Ok(())
    });
}
