//! Follows the symbolic links in the paths of existing bricks, without waiting for a disk that hangs.

use anyhow::Context as _;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

/// How long one path may take.
const PATIENCE: Duration = Duration::from_secs(2);

/// The threads that have been given up, each with the path that it waits for. That path is not tried again meanwhile.
static HUNG: Mutex<Vec<(PathBuf, JoinHandle<()>)>> = Mutex::new(Vec::new());

fn hung() -> MutexGuard<'static, Vec<(PathBuf, JoinHandle<()>)>> {
    HUNG.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Where the paths lead. A path whose disk is absent, dead or hanging is returned as it is.
pub fn resolve(paths: Vec<PathBuf>) -> anyhow::Result<Vec<PathBuf>> {
    resolve_with(paths, |path| std::fs::canonicalize(path).ok())
}

fn resolve_with(mut paths: Vec<PathBuf>, follow: fn(PathBuf) -> Option<PathBuf>) -> anyhow::Result<Vec<PathBuf>> {
    hung().retain(|(_, thread)| !thread.is_finished());
    let mut left: Vec<usize> = (0..paths.len()).filter(|at| hung().iter().all(|it| it.0 != paths[*at])).collect();
    while !left.is_empty() {
        let (sender, results) = mpsc::sync_channel(left.len());
        let asked: Vec<PathBuf> = left.iter().map(|at| paths[*at].clone()).collect();
        let work = move || _ = asked.into_iter().try_for_each(|path| sender.send(follow(path)));
        let thread = std::thread::Builder::new().name("brick-paths".into()).spawn(work);
        let (thread, mut rest) = (thread.context("cannot start a thread")?, left.into_iter());
        for at in rest.by_ref() {
            match results.recv_timeout(PATIENCE) {
                Ok(Some(resolved)) => paths[at] = resolved,
                Ok(None) => {}
                Err(_) => {
                    hung().push((paths[at].clone(), thread));
                    break;
                }
            }
        }
        left = rest.collect();
    }
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn a_path_that_hangs_blocks_one_thread_and_no_other_path() {
        static BLOCKED: AtomicUsize = AtomicUsize::new(0);
        let follow = |path: PathBuf| {
            if path.ends_with("hangs") {
                BLOCKED.fetch_add(1, Ordering::Relaxed);
                loop {
                    std::thread::park();
                }
            }
            (!path.ends_with("absent")).then(|| path.join("real"))
        };
        for _ in 0..2 {
            let resolved = resolve_with(["/a", "/hangs", "/absent", "/b"].map(PathBuf::from).into(), follow).unwrap();
            assert_eq!(resolved, ["/a/real", "/hangs", "/absent", "/b/real"].map(PathBuf::from));
        }
        assert_eq!(BLOCKED.load(Ordering::Relaxed), 1);
    }
}
