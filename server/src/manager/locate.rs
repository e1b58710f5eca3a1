//! Answers `brickctl volume locate`.

use crate::manager::Manager;
use anyhow::{anyhow, bail};
use brickfs_common::errno::Errno;
use brickfs_common::name::Name;
use brickfs_common::stripes::Location;
use brickfs_common::volume_spec::shorten;
use brickfs_set::Stop;

/// Where the object at `path`, from the volume's root, is stored.
pub(super) fn run(manager: &Manager, name: &str, path: &str) -> anyhow::Result<Location> {
    let volume = manager.volume(name)?;
    if !volume.started {
        bail!("volume '{name}' is stopped: start it to locate its files");
    }
    let shown = shorten(path);
    manager.bricks.host().locate(volume.map.id, &names_of(path)?).map_err(|error| match error {
        Stop::Failed(Errno::ENOENT) | Stop::Failed(Errno::ENOTDIR) => anyhow!(
            "volume '{name}' has no '{shown}': give the path from the root of the volume, without the mount point \
             or symbolic links"
        ),
        Stop::Failed(Errno::EBUSY) => anyhow!("'{shown}' is being striped or truncated: try again"),
        other => anyhow!("cannot locate '{shown}': {other}; see 'brickctl volume status {name}'"),
    })
}

/// The names of a path from the volume's root.
pub(super) fn names_of(path: &str) -> anyhow::Result<Vec<Name>> {
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    let names: Result<Vec<Name>, Errno> = parts.map(|part| Name::new(part.as_bytes().to_vec())).collect();
    names.map_err(|_| {
        anyhow!("'{}' is not a valid path: give it from the root of the volume, without '..'", shorten(path))
    })
}
