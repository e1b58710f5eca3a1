//! How a worker gets back to the volume of a mount that already exists. Programs are waiting meanwhile.

use crate::cli::MountPlan;
use crate::device::{Device, Watched};
use crate::keeper::Handover;
use crate::reach;
use anyhow::Context as _;
use brickfs_client::volume::Volume;
use brickfs_mount::{Host, Inheritance, Lane};
use std::time::{Duration, Instant};

/// First and longest pause between attempts.
const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Starts to drop the pages of the files that were open. That must not wait for a server, because their locks end even if none
/// answers. The mount drops them again afterwards, which tells it that a drop may have run beside its own writes.
pub fn drop_old_pages(device: &Device, inheritance: &Inheritance, host: &impl Host) -> anyhow::Result<()> {
    let device = device.try_clone()?;
    let open: Vec<u64> = inheritance.inodes.iter().filter(|inode| inode.opens > 0).map(|inode| inode.ino).collect();
    let dropping = std::thread::Builder::new()
        .name("brickfs-restart".into())
        .spawn(move || open.into_iter().for_each(|ino| device.drop_pages(ino)))
        .context("cannot start a cache invalidation thread")?;
    host.schedule(Lane::Invalidations, Box::new(move |_| dropping.join().unwrap_or(())));
    Ok(())
}

/// Tries until the volume answers, because giving up would break every bind mount for good. After the plan's timeout,
/// requests fail with EIO meanwhile. If the mount is unmounted, the process exits with `exit_code`.
pub fn reconnect(plan: &MountPlan, handover: &Handover, device: &Device, exit_code: u8) -> anyhow::Result<Volume> {
    let (device, (connected, connecting)) = (device.try_clone()?, std::io::pipe()?);
    let stand_in = || {
        let mut watched = device.watch(false, &connected, plan.timeout);
        if watched == Watched::Elapsed {
            tracing::error!("the volume cannot be reached; operations fail with EIO until it can");
            watched = device.watch(true, &connected, None);
        }
        if watched == Watched::Unmounted {
            tracing::info!("unmounted");
            std::process::exit(exit_code.into());
        }
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, stand_in).context("cannot start a thread")?;
        let volume = connect(plan, handover);
        drop(connecting);
        Ok(volume)
    })
}

fn connect(plan: &MountPlan, handover: &Handover) -> Volume {
    let volume = if plan.volume.is_empty() { &handover.volume_name } else { &plan.volume };
    let plan = MountPlan { volume: volume.clone(), ..plan.clone() };
    let (mut pause, mut logged) = (PAUSE_FIRST, None::<Instant>);
    loop {
        let reason = match reach::connect(&plan) {
            Ok((volume, _)) if volume.map().id.to_string() == handover.volume_id => return volume,
            Ok((other, _)) => {
                other.shutdown();
                format!("'{}' is now another volume than the one that was mounted", plan.volume)
            }
            Err(failure) => format!("{:#}", failure.error),
        };
        if logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            tracing::warn!("waiting for the volume: {reason}");
            logged = Some(Instant::now());
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(PAUSE_MAX);
    }
}
