//! The holder: owns the container for one run. It takes the lock, mounts the overlay, confirms the lock every second,
//! and records a clean stop once nothing on this host can write to the layer any more.

use super::init::{Init, Stage};
use super::tripwire::Tripwire;
use super::{Message, Run, uptime};
use crate::container::catalogue::Container;
use crate::container::config;
use crate::container::ownership::{Owner, Standing};
use crate::format::Layer;
use crate::format::disk::{Disk, Monitor, Upkeep};
use crate::kernel::idmap::IdMap;
use crate::kernel::mount::{self, Root};
use crate::kernel::overlay;
use crate::kernel::process::{ignore_termination, wait_until_readable};
use crate::lxc::FLUSHED;
use crate::store::Store;
use crate::store::lock::{self, Access};
use crate::store::record::Phase;
use anyhow::{Context as _, ensure};
use std::fs::File;
use std::io::stdout;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
const STAGE_INTERVAL: Duration = Duration::from_millis(500);
/// How long a process outside the container may keep the overlay in use after the container has exited.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs until the container has stopped or the lock is lost.
pub fn hold(run: &Run) -> anyhow::Result<()> {
    ignore_termination()?;
    let monitor = run.args.step.parse().context("the monitor's PID")?;
    let tripwire = Tripwire::arm(&run.runtime.tripwire(monitor), monitor)?;
    let alive = File::create(run.runtime.holder_lock(monitor))?;
    lock::try_lock(&alive, Access::Exclusive)?;
    let name = &run.args.name;
    let store = Store::open(Some(&run.store))?;
    let container = Container::open(&store, name)?;
    ensure!(
        container.spec.id == run.args.id,
        "this config is for an earlier container named '{name}'; 'brickctl container start {name}' replaces it"
    );
    container.spec.mounts.iter().try_for_each(|mount| mount.check_available(&store))?;
    let mut owner = Owner::acquire(&container)?;
    config::check_current(&run.lxc, name, &Container::open(&store, name)?.spec)?;
    let image = container.mount_image(&store)?;
    owner.fence(false)?;
    owner.expire_caches()?;
    owner.set_running()?;
    let mut layer = owner.layer().open()?;
    let overlay = match mount_root(run, image, &*layer, container.spec.unprivileged) {
        Ok(overlay) => overlay,
        Err(error) => return layer.close().and_then(|()| owner.release()).and(Err(error)),
    };
    let upkeep = layer.disk().and_then(|disk| {
        let started = Upkeep::start(disk, &layer.root().path());
        started.inspect_err(|error| run.log(&format!("cannot manage the space of its layer: {error}"))).ok()
    });
    let confirmed_at = uptime();
    owner.require_held().inspect_err(|_| run.runtime.detach_rootfs())?;
    Message::Confirmed(confirmed_at).send(stdout());
    let has_exited = keep_confirming(run, &mut owner, &mut *layer, upkeep.as_ref());
    drop((tripwire, upkeep));
    if has_exited && let Err(error) = finish(run, &mut owner, overlay, layer) {
        run.log(&format!("the stop was not clean: {error:#}"));
    }
    Ok(())
}

/// Attaches the overlay where LXC expects it, and returns a reference to it.
fn mount_root(run: &Run, image: Root, layer: &dyn Layer, is_unprivileged: bool) -> anyhow::Result<OwnedFd> {
    if is_unprivileged {
        let map = IdMap::of_host()?;
        map.apply([&image, layer.root()])?;
        run.runtime.admit_group(map.gid)?;
    }
    let (overlay, rootfs) = (overlay::writable(&image, layer.root())?, run.runtime.rootfs());
    run.runtime.detach_rootfs(); // left by a killed run, if there was one
    std::fs::create_dir(&rootfs).with_context(|| format!("cannot create {}", rootfs.display()))?;
    mount::attach(&overlay, &rootfs)?;
    Ok(overlay)
}

/// Returns when the container has exited or been killed. It has its own thread, because the volume can block the other.
fn follow_supervisor(run: &Run, init: &OnceLock<Init>) {
    loop {
        match Message::receive(&mut std::io::stdin().lock()) {
            Some(Message::Started(pid)) => drop(Init::open(pid).map(|opened| init.set(opened))),
            Some(_) => return,
            None => {
                run.kill(init.get(), "its supervisor has died");
                return run.runtime.detach_rootfs();
            }
        }
    }
}

/// Lets the disk pause a running container for any time, but neither its start nor its end.
fn follow_init(init: &Init, disk: &Monitor) {
    let wait_during = |stage| {
        while init.stage() == stage {
            std::thread::sleep(STAGE_INTERVAL);
        }
    };
    wait_during(Stage::Starting);
    disk.allow_long_waits();
    wait_during(Stage::Running);
    disk.limit_waits();
}

/// Returns true when the container has exited, and false when the lock or the layer is lost.
fn keep_confirming(run: &Run, owner: &mut Owner<'_>, layer: &mut dyn Layer, upkeep: Option<&Upkeep>) -> bool {
    let ((sender, exited), init) = (sync_channel(1), Arc::new(OnceLock::new()));
    let (their_run, their_init) = (run.clone(), init.clone());
    std::thread::spawn(move || {
        follow_supervisor(&their_run, &their_init);
        sender.send(())
    });
    if let Some(disk) = layer.disk().map(Disk::monitor) {
        let init = init.clone();
        std::thread::spawn(move || follow_init(init.wait(), &disk));
    }
    let mut was_held = true;
    loop {
        match exited.recv_timeout(CONFIRM_INTERVAL) {
            Ok(()) | Err(RecvTimeoutError::Disconnected) => return true,
            Err(RecvTimeoutError::Timeout) => {
                let asked_at = uptime();
                let standing = layer.failure().map_or_else(|| owner.confirm(), Standing::Lost);
                match &standing {
                    Standing::Held => {
                        Message::Confirmed(asked_at).send(stdout());
                        let _ = owner.set_problem(upkeep.and_then(Upkeep::problem)); // the next round tries again
                    }
                    Standing::Unknown(error) if was_held => run.log(&format!("cannot confirm its lock: {error:#}")),
                    Standing::Unknown(_) => {}
                    Standing::Lost(reason) => {
                        if !Message::Lost(reason.clone()).send(stdout()) {
                            run.kill(init.get(), reason);
                        }
                        return false;
                    }
                }
                was_held = matches!(standing, Standing::Held);
            }
        }
    }
}

fn finish(run: &Run, owner: &mut Owner<'_>, overlay: OwnedFd, mut layer: Box<dyn Layer>) -> anyhow::Result<()> {
    let stopping = owner.require_held().and_then(|()| owner.set(Phase::Stopping));
    let synced = layer.sync().inspect(|()| run.log(FLUSHED));
    Message::Done.send(stdout()); // LXC keeps the container's mount namespace until its stop hook returns
    stopping.and(synced).map_err(|error| layer.failure().map_or(error, anyhow::Error::msg))?;
    let is_unmounted = wait_until_readable(mount::watch_unmount(overlay)?, Some(UNMOUNT_TIMEOUT))?;
    ensure!(is_unmounted, "a process on this host still uses the container's root");
    layer.close()?;
    owner.release()
}
