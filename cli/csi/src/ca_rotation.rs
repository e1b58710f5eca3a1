//! The controller's part in a CA rotation: it confirms that its Secret holds a bundle of the new CA. `rotate-ca finish` waits
//! for that. The controller keeps no connection on which it could hear of a rotation, so it polls.

use anyhow::Context as _;
use brickfs_admin::notice;
use brickfs_client::away::Away;
use std::path::Path;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Follows rotations on a thread of its own, until the process ends.
pub fn follow(bundle: &Path) -> anyhow::Result<()> {
    let (mut away, bundle, mut logged) = (Away::open(bundle, None)?, bundle.to_owned(), None);
    let run = move || {
        loop {
            let failure = poll(&mut away, &bundle).err().map(|error| format!("{error:#}"));
            if let Some(failure) = failure.as_ref().filter(|_| failure != logged) {
                notice::report(&format!("{}: {failure}", bundle.display()));
            }
            logged = failure;
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    std::thread::Builder::new().name("ca-rotation".into()).spawn(run).map(drop).context("cannot start a thread")
}

/// `away` remembers what it has confirmed, so only another certificate replaces it.
fn poll(away: &mut Away, bundle: &Path) -> anyhow::Result<()> {
    let serial = |away: &Away| away.credentials().identity().who().serial;
    let found = Away::open(bundle, None)?;
    if serial(&found) != serial(away) {
        *away = found;
    }
    away.follow_ca_rotation().map(drop)
}
