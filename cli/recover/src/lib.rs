//! Restores the files of a volume from its bricks, without a cluster. It only reads the bricks.
//!
//! `bricks` chooses the most recent replicas of each set. `tree` merges their directories into one tree. `object` reads and
//! recreates the attributes of one entry, and `contents` verifies, decodes and copies the data of a file.

mod bricks;
mod contents;
mod object;
mod report;
mod tree;

pub use report::Summary;

use anyhow::{Context as _, bail, ensure};
use report::Report;
use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use tree::Recovery;

/// What to restore.
#[derive(Clone, Copy)]
pub enum Selection<'a> {
    /// A path in the volume, with everything below it.
    Path(&'a Path),
    /// A file or a directory as one brick has it, given by its place on that brick.
    Place(&'a Path),
}

/// Restores files into the new or empty directory `to`, and passes each problem to `say`. An error means that the input was
/// refused, or that the destination has not kept what was written.
pub fn recover(paths: &[PathBuf], selection: Selection<'_>, to: &Path, say: &dyn Fn(&str)) -> anyhow::Result<Summary> {
    ensure!(rustix::process::geteuid().is_root(), "only root can read the records of a brick: run this with sudo");
    let bricks = bricks::open_all(paths)?;
    let mut recovery = Recovery::new(&bricks, Report::new(say));
    let destination = match selection {
        Selection::Path(path) => {
            let (names, destination) = (names_in(path)?, prepare(to)?);
            recovery.restore_volume(&names, to);
            destination
        }
        Selection::Place(place) => {
            let (place, brick) = bricks::find_place(&bricks, place)?;
            let destination = prepare(to)?;
            recovery.restore_place(brick, &place, &to.join(place.file_name().unwrap_or_default()));
            destination
        }
    };
    rustix::fs::syncfs(destination).with_context(|| format!("cannot write the files in {} to disk", to.display()))?;
    Ok(recovery.finish())
}

fn names_in(path: &Path) -> anyhow::Result<Vec<&OsStr>> {
    ensure!(path.components().all(|it| it != Component::ParentDir), "give {} without '..'", path.display());
    Ok(path.components().filter(|it| matches!(it, Component::Normal(_))).map(Component::as_os_str).collect())
}

/// Creates the destination if necessary. Only root may enter it during the recovery, so nobody can plant a link in it.
fn prepare(to: &Path) -> anyhow::Result<File> {
    let (shown, absolute) = (to.display(), std::path::absolute(to)?);
    let existing = absolute.ancestors().find_map(|path| path.canonicalize().ok()).unwrap_or_default();
    if let Some(brick) = existing.ancestors().find(|path| bricks::is_brick(path)) {
        bail!("{shown} is inside the brick {}: choose a destination elsewhere", brick.display());
    }
    match fs::read_dir(to).map(|mut entries| entries.next().is_none()) {
        Ok(is_empty) => ensure!(is_empty, "{shown} is not empty: choose a new or empty directory"),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            fs::create_dir(to).with_context(|| format!("cannot create {shown}"))?;
        }
        Err(error) => bail!("cannot use {shown} as the destination: {error}"),
    }
    let dir = File::open(to).with_context(|| format!("cannot open {shown}"))?;
    dir.set_permissions(Permissions::from_mode(0o700)).with_context(|| format!("cannot change the mode of {shown}"))?;
    // The restored files must not inherit an ACL.
    for acl in ["system.posix_acl_default", "system.posix_acl_access"] {
        match rustix::fs::fremovexattr(&dir, acl) {
            Ok(()) | Err(rustix::io::Errno::NODATA | rustix::io::Errno::OPNOTSUPP) => {}
            Err(error) => bail!("cannot remove the ACL of {shown}: {error}"),
        }
    }
    Ok(dir)
}
