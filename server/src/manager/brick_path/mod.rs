//! Checks of a brick given as `node:/path`, before anything is made on it: the path's form, that its
//! directory can be made or is empty, whose it is, and that no other brick is in or around it. Nothing
//! here changes anything.

mod contents;

use crate::manager::resolved_paths;
use anyhow::{Context as _, bail};
use brickfs_cluster::command::{check_apart, is_normal_path};
use brickfs_cluster::snapshot::drained;
use brickfs_cluster::state::ClusterState;
use brickfs_common::cluster::map::MemberMap;
use brickfs_common::ids::BrickId;
use brickfs_common::volume_spec::{is_node_name, shorten};
use brickfs_host::file_system;
use brickfs_store::adopt::is_glusterfs_brick;
use brickfs_store::format::{DOT_DIR, read_identity};
use brickfs_store::fs::anchors;
use contents::{check_contents, check_disk_is_in_place};
use serde::{Deserialize, Serialize};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// A brick as typed: the node's name and the normalised path.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BrickPath {
    /// The node.
    pub node: String,
    /// The directory.
    pub path: String,
}

/// A brick path that passed every check.
#[derive(Debug)]
pub struct CheckedBrick {
    /// The brick as it was given.
    pub brick: BrickPath,
    /// Where it really is, with no symbolic link on the way.
    pub resolved: PathBuf,
    /// The directory's mode and (device, inode), or `None` where it is to be made.
    pub existing: Option<(u32, (u64, u64))>,
    /// Device of the file system that it is or will be on.
    pub device: u64,
    /// Size of that file system.
    pub total_bytes: u64,
}

impl std::fmt::Display for BrickPath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.node, self.path)
    }
}

/// Reads `node:/path`. Doubled and trailing slashes and `.` are taken out; `..` is refused, because where
/// it leads depends on links.
pub fn parse_brick(text: &str) -> anyhow::Result<BrickPath> {
    let Some((node, path)) = text.split_once(':') else {
        bail!("'{}' is not a brick: give NODE:/PATH", shorten(text));
    };
    if !is_node_name(node) || !path.starts_with('/') {
        bail!("'{}' is not a brick: give NODE:/PATH with an absolute path", shorten(text));
    }
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    let path = format!("/{}", parts.join("/"));
    if !is_normal_path(&path) {
        bail!("brick '{}': a path must not be '/' or contain '..' or control characters", shorten(text));
    }
    Ok(BrickPath { node: node.to_owned(), path })
}

/// Checks a brick of this node against its disk and the bricks of `state`.
pub fn check_brick(brick: BrickPath, state: &ClusterState, force: bool) -> anyhow::Result<CheckedBrick> {
    check_brick_but(brick, state, force, None)
}

/// The same where one brick of the state may be there already: it gets another disk.
pub fn check_brick_but(
    brick: BrickPath,
    state: &ClusterState,
    force: bool,
    but: Option<BrickId>,
) -> anyhow::Result<CheckedBrick> {
    // Only a reset gives up the brick that belongs at the path. Other commands have always let nodes share a disk.
    check_disk_is_in_place(&brick, state, force || but.is_none())?;
    let checked = locate_brick(brick, state, but)?;
    if checked.existing.is_some() {
        check_contents(&checked.brick, state)?;
    }
    if let Some(other) = checked.resolved.ancestors().find(|dir| !force && but.is_none() && is_glusterfs_brick(dir)) {
        bail!(
            "brick {} is in {}, a brick of GlusterFS, whose clients could change it: use another directory, or --force if \
             that volume is gone",
            checked.brick,
            other.display()
        );
    }
    if !force && checked.device == fs::metadata("/").context("cannot stat /")?.dev() {
        bail!(
            "brick {} is on the root file system, which a full volume would fill: give a directory on a disk of its own, \
             or --force",
            checked.brick
        );
    }
    if !force {
        check_settings(&checked)?;
        if let [Ok(fstab), Ok(mounts)] = ["/etc/fstab", "/proc/self/mounts"].map(fs::read_to_string)
            && let Some(point) = missing_mount(&checked.resolved, &fstab, &mounts)
        {
            bail!("brick {}: the disk of {} is not mounted: mount it, or use --force", checked.brick, point.display());
        }
    }
    Ok(checked)
}

/// The mount point that fstab intends for a path, if the path lies on a file system above it instead.
fn missing_mount(path: &Path, fstab: &str, mounts: &str) -> Option<PathBuf> {
    let deepest = |table: &str| {
        let lines = table.lines().filter(|line| !line.trim_start().starts_with('#'));
        let points = lines.filter_map(|line| line.split_whitespace().nth(1));
        points.map(|point| PathBuf::from(point.replace(r"\040", " "))).filter(|point| path.starts_with(point)).max()
    };
    deepest(fstab).filter(|intended| deepest(mounts).is_some_and(|actual| actual < *intended))
}

/// Refuses a file system that may not keep what it is given.
fn check_settings(CheckedBrick { brick, resolved, existing, .. }: &CheckedBrick) -> anyhow::Result<()> {
    let path = resolved.parent().filter(|_| existing.is_none()).unwrap_or(resolved);
    let dir = fs::File::open(path).with_context(|| format!("brick {brick}: cannot open {}", path.display()))?;
    if let Some(hazard) = file_system::hazard(&dir) {
        let advice = if hazard.is_mount_option() { ": use a file system without that option, or" } else { ", or use" };
        bail!("brick {brick}: {hazard}{advice} --force");
    }
    if file_system::lacks_bigtime(&dir) {
        bail!(
            "brick {brick} is on an XFS that cannot store dates after 2038: unmount it and run 'xfs_admin -O bigtime=1', \
             or use --force"
        );
    }
    Ok(())
}

/// Checks the place of a brick, but neither its contents nor its file system.
pub fn locate_brick(brick: BrickPath, state: &ClusterState, but: Option<BrickId>) -> anyhow::Result<CheckedBrick> {
    let path = Path::new(&brick.path);
    let (Some(parent), Some(last)) = (path.parent(), path.file_name()) else { bail!("brick {brick}: not a path") };
    let parent_meta = match fs::metadata(parent) {
        Ok(meta) if meta.is_dir() => meta,
        Ok(_) => bail!("brick {brick}: {} is not a directory", parent.display()),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            bail!("brick {brick}: its parent directory {} does not exist: create it first", parent.display())
        }
        Err(error) => bail!("brick {brick}: cannot stat {}: {error}", parent.display()),
    };
    let resolved = fs::canonicalize(parent).with_context(|| format!("brick {brick}: cannot resolve"))?.join(last);
    let existing = match fs::symlink_metadata(path) {
        Ok(meta) if meta.is_symlink() => bail!("brick {brick} is a symbolic link: give the directory itself"),
        Ok(meta) if !meta.is_dir() => bail!("brick {brick} is not a directory"),
        Ok(meta) => Some(meta),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        Err(error) => bail!("brick {brick}: {error}"),
    };
    check_against_bricks(&brick, &resolved, state, but)?;
    if but.is_none() {
        [path, resolved.as_path()].into_iter().for_each(anchors::forget);
    }
    check_ancestors(&brick, &resolved)?;
    let device = existing.as_ref().map_or(parent_meta.dev(), |meta| meta.dev());
    let statvfs = rustix::fs::statvfs(if existing.is_some() { path } else { parent })?;
    Ok(CheckedBrick {
        resolved,
        existing: existing.map(|meta| (meta.permissions().mode() & 0o7777, (meta.dev(), meta.ino()))),
        device,
        total_bytes: statvfs.f_blocks.saturating_mul(statvfs.f_frsize),
        brick,
    })
}

/// Refuses bricks of one order that are the same directory or in each other once links are followed.
pub fn check_each_other(bricks: &[CheckedBrick], volume: &str) -> anyhow::Result<()> {
    for (i, one) in bricks.iter().enumerate() {
        for other in &bricks[..i] {
            if one.brick == other.brick {
                bail!("brick {} is given twice: every brick needs a directory of its own", one.brick);
            }
            let same = |existing: &Option<(u32, (u64, u64))>| existing.as_ref().map(|(_, identity)| *identity);
            if one.existing.is_some() && same(&one.existing) == same(&other.existing) {
                bail!("bricks {} and {} are the same directory", other.brick, one.brick);
            }
            check_apart(&one.brick.to_string(), &text(&one.resolved), volume, &text(&other.resolved))?;
        }
    }
    Ok(())
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn check_against_bricks(
    brick: &BrickPath,
    resolved: &Path,
    state: &ClusterState,
    but: Option<BrickId>,
) -> anyhow::Result<()> {
    let node = state.node_by_name(&brick.node);
    node.map_or(Ok(()), |node| drained::check_path(state, node, &brick.path))?;
    let counts = |used: &MemberMap| Some(used.node) == node && Some(used.brick) != but;
    let others: Vec<_> = state.bricks().filter(|(_, used)| counts(used)).collect();
    let targets = resolved_paths::resolve(others.iter().map(|(_, used)| PathBuf::from(&used.path)).collect())?;
    for ((volume, used), used_resolved) in others.into_iter().zip(targets) {
        check_apart(&brick.to_string(), &brick.path, volume, &used.path)?;
        check_apart(&brick.to_string(), &text(resolved), volume, &text(&used_resolved))?;
    }
    Ok(())
}

/// No directory on the way may be a brick, of whatever cluster.
fn check_ancestors(brick: &BrickPath, resolved: &Path) -> anyhow::Result<()> {
    for ancestor in resolved.ancestors().skip(1) {
        if ancestor.join(DOT_DIR).join("format").exists() {
            let whose = read_identity(ancestor).ok().flatten().map(|identity| identity.volume_name);
            let whose = whose.map_or_else(String::new, |name| format!(" of volume '{name}'"));
            bail!("brick {brick} is inside {}, a brick{whose}: use a directory outside it", ancestor.display());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickfs_common::ids::{ClusterId, NodeId};

    fn state() -> ClusterState {
        ClusterState::of_one_node(ClusterId([1; 16]), NodeId([2; 16]), "node-1")
    }

    fn check(path: &Path) -> anyhow::Result<CheckedBrick> {
        check_brick(parse_brick(&format!("node-1:{}", path.display()))?, &state(), true)
    }

    fn error_of(path: &Path) -> String {
        let error = format!("{:#}", check(path).unwrap_err());
        assert!(!error.contains('\n'), "{error}");
        error
    }

    #[test]
    fn a_brick_is_a_node_and_a_normal_path() {
        let brick = parse_brick("node-1://a/./b//").unwrap();
        assert_eq!((brick.node.as_str(), brick.path.as_str()), ("node-1", "/a/b"));
        for bad in ["/a", "a", ":/a", "node-1:a", "node-1:/", "node-1:/a/../b", "node-1:/a\nb", "n/1:/a", ""] {
            assert!(parse_brick(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn the_last_component_may_be_missing_and_nothing_is_made() {
        let dir = tempfile::tempdir().unwrap();
        let checked = check(&dir.path().join("b1")).unwrap();
        assert!(checked.existing.is_none() && checked.total_bytes > 0);
        assert!(!dir.path().join("b1").exists());
        assert!(error_of(&dir.path().join("no/b1")).contains("parent directory"));
        fs::create_dir(dir.path().join("b1")).unwrap();
        assert!(check(&dir.path().join("b1")).unwrap().existing.is_some());
    }

    #[test]
    fn what_is_no_empty_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "x").unwrap();
        assert!(error_of(&dir.path().join("file")).contains("not a directory"));
        assert!(error_of(&dir.path().join("file/b")).contains("not a directory"));
        assert!(error_of(dir.path()).contains("holds 'file'"));
        std::os::unix::fs::symlink(dir.path(), dir.path().join("link")).unwrap();
        assert!(error_of(&dir.path().join("link")).contains("symbolic link"));
        fs::create_dir_all(dir.path().join("half/.brickfs")).unwrap();
        assert!(error_of(&dir.path().join("half")).contains("cannot be read"));
    }

    #[test]
    fn links_do_not_hide_that_bricks_overlap() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("real")).unwrap();
        std::os::unix::fs::symlink(dir.path().join("real"), dir.path().join("link")).unwrap();
        let bricks = [check(&dir.path().join("real/b")).unwrap(), check(&dir.path().join("link/b")).unwrap()];
        assert!(check_each_other(&bricks, "x").is_err());
        let bricks = [check(&dir.path().join("real/b")).unwrap(), check(&dir.path().join("link/c")).unwrap()];
        check_each_other(&bricks, "x").unwrap();
        fs::create_dir_all(dir.path().join("real/.brickfs")).unwrap();
        fs::write(dir.path().join("real/.brickfs/format"), "{}").unwrap();
        assert!(error_of(&dir.path().join("link/b")).contains("a brick"));
    }

    #[test]
    fn a_path_below_an_unmounted_disk_is_recognised() {
        let (fstab, mounts) =
            ("a / xfs\nb /srv/d1/ xfs\nc /srv/d2 xfs\n#d /srv/d3 xfs", "a / xfs\ne /srv xfs\nc /srv/d2 xfs");
        let missing = |path: &str| missing_mount(Path::new(path), fstab, mounts);
        assert_eq!(missing("/srv/d1/brick"), Some("/srv/d1".into()));
        assert_eq!(["/srv/d2/brick", "/srv/d3/brick", "/srv/d10/brick"].map(missing), [None, None, None]);
    }
}
