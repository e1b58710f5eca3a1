//! `container mount`: a read-only view of a stopped container. A background process keeps the container's lock until
//! the view is unmounted.

use super::catalogue::Container;
use super::ownership::Owner;
use crate::containers::kernel::process::{own_command, wait_until_readable};
use crate::containers::kernel::{mount, overlay};
use crate::containers::store::Store;
use anyhow::{Context as _, bail, ensure};
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;

const READY: &str = "mounted";

/// Starts the background process, and returns once the files are visible.
pub fn mount(store: &Store, container: &Container, directory: &Path) -> anyhow::Result<String> {
    ensure!(directory.is_dir(), "{directory:?} is not a directory; create it first");
    let (name, directory) = (&container.name, directory.canonicalize()?);
    ensure!(!store.root.starts_with(&directory), "a mount on {directory:?} would hide the store");
    Owner::acquire(container)?.fence(false)?;
    let mut command = own_command("expose")?;
    command.arg("--store").arg(&store.root).arg(name).arg(&directory).process_group(0);
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut last = "its background process has died".to_owned();
    for line in BufReader::new(child.stderr.context("no pipe")?).lines() {
        last = line?;
        if last == READY {
            let directory = directory.display();
            return Ok(format!("Container '{name}' is mounted read-only. It cannot start until 'umount {directory}'."));
        }
    }
    bail!("cannot mount container '{name}': {}", last.trim_start_matches("brickctl: "))
}

/// The background process.
pub fn expose(store: &Store, container: &Container, directory: &Path) -> anyhow::Result<()> {
    Owner::read_layer(container, |layer| {
        let view = overlay::merged(&container.mount_image(store)?, layer.root())?;
        mount::attach(&view, directory).with_context(|| format!("cannot mount on {directory:?}"))?;
        let unmounted = mount::watch_unmount(view)?;
        eprintln!("{READY}");
        Ok(wait_until_readable(unmounted, None).map(drop)?)
    })
}
