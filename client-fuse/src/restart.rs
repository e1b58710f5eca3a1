//! How a worker gets back to the volume of a mount that already exists. Programs are waiting meanwhile.

use crate::cli::MountPlan;
use crate::device::{Device, Watched};
use crate::keeper::Handover;
use crate::reach::{self, Connected};
use anyhow::Context as _;
use brickfs_client::volume::Volume;
use brickfs_mount::{Host, Inheritance, Lane};
use std::io::{PipeReader, Read as _, Write as _};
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

/// Tries until the volume answers, because giving up would break every bind mount for good. Requests fail meanwhile after
/// the plan's timeout, and while the volume is refused. If the mount is unmounted, the process exits with `exit_code`.
pub fn reconnect(plan: &MountPlan, handover: &Handover, device: &Device, exit_code: u8) -> anyhow::Result<Volume> {
    let (device, (news, mut reporter)) = (device.try_clone()?, std::io::pipe()?);
    let watch = || {
        if stand_in(&device, &news, plan.timeout) == Watched::Unmounted {
            tracing::info!("unmounted");
            std::process::exit(exit_code.into());
        }
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, watch).context("cannot start a thread")?;
        let volume = connect(plan, handover, |is_refused| reporter.write_all(&[is_refused.into()]).unwrap_or(()));
        drop(reporter);
        Ok(volume)
    })
}

/// Lets requests wait or fail until `news` is closed or the connection ends. Each byte of `news` says whether an attempt
/// was refused.
fn stand_in(device: &Device, mut news: &PipeReader, timeout: Option<Duration>) -> Watched {
    let (started, mut is_late, mut is_refused) = (Instant::now(), false, [0]);
    loop {
        let left = timeout.filter(|_| !is_late).map(|timeout| timeout.saturating_sub(started.elapsed()));
        match device.watch(is_late || is_refused != [0], news, left) {
            Watched::Elapsed => {
                tracing::error!("the volume cannot be reached; operations fail until it can");
                is_late = true;
            }
            Watched::Woken if news.read_exact(&mut is_refused).is_ok() => {}
            end => return end,
        }
    }
}

/// After each failed attempt, `report` hears whether it was refused, which means that waiting alone will not help.
fn connect(plan: &MountPlan, handover: &Handover, mut report: impl FnMut(bool)) -> Volume {
    let volume = if plan.volume.is_empty() { &handover.volume_name } else { &plan.volume };
    let plan = MountPlan { volume: volume.clone(), ..plan.clone() };
    let (mut pause, mut logged) = (PAUSE_FIRST, None::<(Instant, bool)>);
    loop {
        let (reason, is_refused) = match reach::connect(&plan) {
            Ok(Connected { volume, .. }) if volume.map().id.to_string() == handover.volume_id => return volume,
            Ok(other) => {
                other.volume.shutdown();
                (format!("'{}' is now another volume than the one that was mounted", plan.volume), true)
            }
            Err(failure) => (format!("{:#}", failure.error), !failure.is_temporary && !failure.is_outage),
        };
        report(is_refused);
        if logged.is_none_or(|(at, was_refused)| at.elapsed() >= LOG_INTERVAL || was_refused != is_refused) {
            match is_refused {
                true => tracing::error!("operations fail until the volume can be used again: {reason}"),
                false => tracing::warn!("waiting for the volume: {reason}"),
            }
            logged = Some((Instant::now(), is_refused));
        }
        std::thread::sleep(pause);
        pause = (pause * 2).min(PAUSE_MAX);
    }
}
