//! `container mount`: a read-only view of a stopped container. A background process keeps the container's lock until
//! the view is unmounted. A container in a snapshot needs no lock, and may have been running.

use super::catalogue::Container;
use super::ownership::{Owner, Standing};
use crate::format::{Layer, LayerAccess};
use crate::kernel::process::{own_command, wait_until_readable};
use crate::kernel::{mount, overlay};
use crate::store::record::{Phase, Record};
use crate::store::{Store, volume};
use crate::tree::Progress;
use anyhow::{Context as _, bail, ensure};
use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
const READY: &str = "mounted";

/// Starts the background process, and returns once the files are visible.
pub fn mount(store: &Store, container: &Container, directory: &Path) -> anyhow::Result<String> {
    ensure!(directory.is_dir(), "{directory:?} is not a directory; create it first");
    let (name, directory) = (&container.name, directory.canonicalize()?);
    ensure!(!store.root.starts_with(&directory), "a mount on {directory:?} would hide the store");
    let consequence = if volume::is_in_snapshot(&store.root)? {
        "The snapshot's mount is in use"
    } else {
        Owner::acquire(container)?.fence(false)?;
        "It cannot start"
    };
    let mut command = own_command("expose")?;
    command.arg("--store").arg(&store.root).arg(name).arg(&directory).process_group(0);
    let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut last = "its background process has died".to_owned();
    for line in BufReader::new(child.stderr.context("no pipe")?).lines() {
        last = line?;
        if last == READY {
            let directory = directory.display();
            return Ok(format!("Container '{name}' is mounted read-only. {consequence} until 'umount {directory}'."));
        }
    }
    bail!("cannot mount container '{name}': {}", last.trim_start_matches("brickctl: "))
}

/// The background process. It detaches the view when it is terminated or has lost the container.
pub fn expose(store: &Store, container: &Container, directory: &Path) -> anyhow::Result<()> {
    brickfs_admin::interrupts::catch()?;
    if volume::is_in_snapshot(&store.root)? {
        let record = Record::read_uncached(&container.directory).context("cannot read its state")?;
        ensure!(record.phase != Phase::Deleting, "it is partly deleted in this snapshot; use an earlier one");
        let path = record.layer_path(&container.path);
        let access = LayerAccess { format: record.format, path, token: record.owner, waits: false };
        return show(store, container, &mut *access.open()?, directory, || false);
    }
    let mut owner = Owner::acquire(container)?;
    owner.reserve()?;
    let mut layer = owner.layer().open()?;
    show(store, container, &mut *layer, directory, || matches!(owner.confirm(), Standing::Lost(_)))?;
    layer.close().and_then(|()| owner.release())
}

/// Mounts the view, and returns when it is gone.
fn show(
    store: &Store,
    container: &Container,
    layer: &mut dyn Layer,
    directory: &Path,
    mut has_lost_lock: impl FnMut() -> bool,
) -> anyhow::Result<()> {
    let view = overlay::merged(&container.mount_image(store)?, layer.root())?;
    let device = rustix::fs::fstat(&view)?.st_dev;
    mount::attach(&view, directory).with_context(|| format!("cannot mount on {directory:?}"))?;
    let unmounted = mount::watch_unmount(view)?;
    eprintln!("{READY}");
    while !wait_until_readable(&unmounted, Some(CONFIRM_INTERVAL))? {
        let is_lost = layer.failure().is_some() || has_lost_lock();
        let is_terminated = Progress::hidden().advance(0).is_err();
        // The user may have detached it already, and mounted something else there.
        if (is_lost || is_terminated) && !rustix::fs::stat(directory).is_ok_and(|stat| stat.st_dev != device) {
            rustix::mount::unmount(directory, rustix::mount::UnmountFlags::DETACH)?;
        }
        ensure!(!is_lost, "lost container '{}'", container.name);
    }
    Ok(())
}
