//! How a worker gets back to the volume of a mount that already exists. Programs are waiting meanwhile.

use crate::cli::MountPlan;
use crate::device::{Device, Watched};
use crate::reach::Failure;
use crate::relay::Isolation;
use anyhow::Context as _;
use brickfs_client::volume::{ConnectError, Volume};
use brickfs_mount::{Fs, Host, Inheritance, Lane};
use std::io::{PipeReader, Read as _, Write as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// First and longest pause between attempts.
const PAUSE_FIRST: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Starts to drop the stale pages of open files. That must not wait for a server, because their locks end even if none
/// answers. The mount drops them again afterwards, which tells it that a drop may have run beside its own writes.
#[allow(unsafe_code)]
pub fn drop_old_pages(device: &Device, inheritance: &Inheritance, host: &impl Host) -> anyhow::Result<()> {
    let device = device.try_clone()?;
    let open = inheritance.stale_inodes();
    let dropping = std::thread::Builder::new()
        .name("brickfs-restart".into())
        .spawn(move || {
            if let Some(isolation) = Isolation::if_needed(&device, &device) {
                // SAFETY: this thread uses only `device`. The other threads' copy of it stays open, unused.
                unsafe { isolation.enter() }.ok();
            }
            open.into_iter().for_each(|ino| device.drop_pages(ino));
        })
        .context("cannot start a cache invalidation thread")?;
    host.schedule(Lane::Invalidations, Box::new(move |_| dropping.join().unwrap_or(())));
    Ok(())
}

/// Releases the files that were closed while requests were refused.
pub fn apply_releases(device: &Device, fs: &Arc<Fs>, volume: &Volume) {
    for (ino, handle) in device.take_releases() {
        let fs = fs.clone();
        brickfs_mount::spawn(async move { fs.release(ino, handle).await });
    }
    volume.drive();
}

/// The outcome of an attempt, or `None` while it lasts.
type Attempt<T> = Option<Result<T, ConnectError>>;

/// Tries until `attempt` succeeds, because giving up would break every bind mount for good. Requests fail meanwhile after
/// the plan's timeout, and while the volume is refused. If the mount is unmounted, the process exits with `exit_code`.
pub fn persist<T>(
    plan: &MountPlan,
    device: &Device,
    exit_code: u8,
    attempt: impl FnMut() -> Attempt<T>,
) -> anyhow::Result<T> {
    let (device, (news, mut reporter)) = (device.try_clone()?, std::io::pipe()?);
    let watch = || {
        if stand_in(&device, &news, plan.timeout) == Watched::Unmounted {
            tracing::info!("unmounted");
            std::process::exit(exit_code.into());
        }
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, watch).context("cannot start a thread")?;
        let result = repeat(attempt, |is_refused| reporter.write_all(&[is_refused.into()]).unwrap_or(()));
        drop(reporter);
        Ok(result)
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
fn repeat<T>(mut attempt: impl FnMut() -> Attempt<T>, mut report: impl FnMut(bool)) -> T {
    let (mut pause, mut logged) = (Duration::ZERO, None::<(Instant, bool)>);
    loop {
        std::thread::sleep(pause);
        pause = (pause * 2).clamp(PAUSE_FIRST, PAUSE_MAX);
        let failure = match attempt() {
            Some(Ok(result)) => return result,
            Some(Err(error)) => Failure::from(anyhow::Error::from(error)),
            None => continue,
        };
        let (reason, is_refused) = (format!("{:#}", failure.error), !failure.is_temporary && !failure.is_outage);
        report(is_refused);
        if logged.is_none_or(|(at, was_refused)| at.elapsed() >= LOG_INTERVAL || was_refused != is_refused) {
            match is_refused {
                true => tracing::error!("operations fail until the volume can be used again: {reason}"),
                false => tracing::warn!("waiting for the volume: {reason}"),
            }
            logged = Some((Instant::now(), is_refused));
        }
    }
}
