//! The holder: owns the container for one run. It takes the lock, mounts the overlay, confirms the lock every second,
//! and records a clean stop once nothing on this host can write to the layer any more.

use super::init::Init;
use super::{Message, Run, ignore_termination, uptime};
use crate::container::catalogue::Container;
use crate::container::ownership::{Owner, Phase, Standing};
use crate::store::{Store, overlay};
use crate::tree::{path_of, total_bytes};
use anyhow::{Context as _, bail, ensure};
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{CWD, inotify};
use rustix::mount::MoveMountFlags;
use std::io::stdout;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// How long a process outside the container may keep the overlay in use after the container has exited.
const UNMOUNT_TIMEOUT: Timespec = Timespec { tv_sec: 10, tv_nsec: 0 };

/// Runs until the container has stopped or the lock is lost.
pub fn hold(run: &Run) -> anyhow::Result<()> {
    ignore_termination()?;
    let name = &run.args.name;
    let store = Store::open(Some(&run.store))?;
    let container = Container::open(&store, name)?;
    ensure!(
        container.spec.id == run.args.id,
        "this config is for an earlier container named '{name}'; 'brickctl container start {name}' replaces it"
    );
    let image = container.image_root(&store)?;
    container.spec.mounts.iter().try_for_each(|mount| mount.check_available(&store))?;
    let mut owner = Owner::acquire(&container)?;
    owner.fence(false)?;
    owner.expire_caches()?;
    let confirmed_at = uptime();
    owner.set_running()?;
    let overlay = match mount(run, &image, &owner.layer()) {
        Ok(overlay) => overlay,
        Err(error) => return owner.set(Phase::Stopped).and(Err(error)),
    };
    Message::Confirmed(confirmed_at).send(stdout());
    if keep_confirming(run, &mut owner)
        && let Err(error) = finish(&mut owner, overlay)
    {
        run.log(&format!("the stop was not clean: {error:#}"));
    }
    Ok(())
}

/// Attaches the overlay where LXC expects it, and returns a reference to it.
fn mount(run: &Run, image: &Path, layer: &Path) -> anyhow::Result<OwnedFd> {
    let (overlay, rootfs) = (overlay::writable(image, layer)?, run.runtime.rootfs());
    let read_only = rustix::fs::fstatvfs(&overlay)?.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY);
    ensure!(!read_only, "overlayfs cannot write to {}; is the volume full?", layer.display());
    run.runtime.detach_rootfs(); // left by a killed run, if there was one
    std::fs::create_dir(&rootfs).with_context(|| format!("cannot create {}", rootfs.display()))?;
    rustix::mount::move_mount(&overlay, "", CWD, &rootfs, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    Ok(overlay)
}

/// Waits until the overlay has ceased to exist in all namespaces. By then its last file is closed and unmapped.
fn wait_for_unmount(overlay: OwnedFd) -> anyhow::Result<()> {
    let watch = inotify::init(inotify::CreateFlags::CLOEXEC).context("inotify (see fs.inotify.max_user_instances)")?;
    // IN_UNMOUNT is always reported, and the root is never deleted.
    inotify::add_watch(&watch, path_of(&overlay), inotify::WatchFlags::DELETE_SELF)?;
    drop(overlay);
    let wait = || rustix::event::poll(&mut [PollFd::new(&watch, PollFlags::IN)], Some(&UNMOUNT_TIMEOUT));
    ensure!(rustix::io::retry_on_intr(wait)? > 0, "a process on this host still uses the container's root");
    Ok(())
}

/// Returns true when the container has exited, and false when the lock is lost.
fn keep_confirming(run: &Run, owner: &mut Owner<'_>) -> bool {
    let (sender, messages) = sync_channel(4);
    std::thread::spawn(move || {
        let mut input = std::io::stdin().lock();
        while Message::receive(&mut input).is_some_and(|message| sender.send(message).is_ok()) {}
    });
    let (mut init, mut was_held) = (None, true);
    loop {
        match messages.recv_timeout(CONFIRM_INTERVAL) {
            Ok(Message::Started(pid)) => init = Init::open(pid),
            Ok(_) => return true,
            Err(RecvTimeoutError::Disconnected) => {
                run.kill(init.as_ref(), "its supervisor has died");
                run.runtime.detach_rootfs();
                return true;
            }
            Err(RecvTimeoutError::Timeout) => {
                let asked_at = uptime();
                let standing = owner.confirm();
                match &standing {
                    Standing::Held => drop(Message::Confirmed(asked_at).send(stdout())),
                    Standing::Unknown(error) if was_held => run.log(&format!("cannot confirm its lock: {error:#}")),
                    Standing::Unknown(_) => {}
                    Standing::Lost(reason) => {
                        if !Message::Lost(reason.clone()).send(stdout()) {
                            run.kill(init.as_ref(), reason);
                        }
                        return false;
                    }
                }
                was_held = matches!(standing, Standing::Held);
            }
        }
    }
}

fn finish(owner: &mut Owner<'_>, overlay: OwnedFd) -> anyhow::Result<()> {
    let stopping = record(owner, Phase::Stopping);
    Message::Done.send(stdout()); // LXC keeps the container's mount namespace until its stop hook returns
    stopping?;
    wait_for_unmount(overlay)?;
    // A killed process can leave writes in the mount's queue. A stat of a file is answered after its queued writes.
    total_bytes(&owner.layer().join("upper"))?;
    record(owner, Phase::Stopped)
}

fn record(owner: &mut Owner<'_>, phase: Phase) -> anyhow::Result<()> {
    match owner.confirm() {
        Standing::Held => owner.set(phase),
        Standing::Lost(reason) => bail!(reason),
        Standing::Unknown(error) => Err(error),
    }
}
