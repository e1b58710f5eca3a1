//! Records that an image has *stubs*: names that give EIO, because their files' metadata was damaged in the source.
//! A stub has no handle and no checksums, so a scrub cannot find it without this record.

use crate::{BrickStore, fs};
use brickfs_common::ids::Gfid;
use std::io;
use std::path::Path;

/// Holds the path of the first stub, as text. It is absent if there are none.
const FILE: &str = ".brickfs/stub";

/// The path of a name from the root of its volume.
pub fn path_in(store: &mut dyn BrickStore, parent: &Gfid, name: &[u8]) -> String {
    let (root, path) = (store.path().display().to_string(), store.shown_path(parent, name));
    path.strip_prefix(root.as_str()).unwrap_or(&path).to_owned()
}

/// Records a stub durably, unless the image has a record already.
pub fn record(image: &Path, path: &str) -> io::Result<()> {
    if fs::exists(image.join(FILE))? { Ok(()) } else { fs::replace(&image.join(FILE), path) }
}

/// The path of an image's first stub.
pub fn first(image: &Path) -> io::Result<Option<String>> {
    match fs::read(image.join(FILE)) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        // An image whose disk is not mounted must not count as complete.
        Err(error) if error.kind() == io::ErrorKind::NotFound && fs::exists(image)? => Ok(None),
        Err(error) => Err(error),
    }
}
