//! Keeps one program's failed lookup from harming other programs.
//!
//! The kernel checks a cached name by looking it up again (`fuse_dentry_revalidate`). Older kernels take almost any error to
//! mean that the name is gone. They then detach the mounts on and below it in all namespaces, and `getcwd` fails below it.
//! ENOMEM is the only error that all versions just return. So the program gets that, and the log gets the real one.
//!
//! A denial is different: programs expect it, and a search of `PATH` ends at any other error. So it stays EACCES unless a mount
//! or a working directory depends on the name.

use super::busy_paths::Scanner;
use brickfs_common::errno::Errno;
use brickfs_host::host_facts::{KEEPS_NAMES_SINCE, is_older, kernel_release};
use brickfs_mount::Fs;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// See the module.
#[derive(Default)]
pub struct FailedLookups {
    logged_at: Mutex<Option<Instant>>,
    scanner: Arc<Scanner>,
}

impl FailedLookups {
    /// `None` if the kernel can be given every error.
    pub fn if_needed() -> Option<Arc<FailedLookups>> {
        FailedLookups::for_kernel(&kernel_release())
    }

    fn for_kernel(release: &str) -> Option<Arc<FailedLookups>> {
        is_older(release, KEEPS_NAMES_SINCE).then(Arc::default)
    }

    /// The error to give the kernel for a lookup that has failed with `errno`.
    pub async fn translate(&self, fs: &Arc<Fs>, name: (u64, &[u8]), errno: Errno) -> Errno {
        let is_absent = matches!(errno, Errno::ENOENT | Errno::ESTALE | Errno::ENOTDIR | Errno::ENAMETOOLONG);
        if is_absent || errno == Errno::ENOMEM || !fs.may_be_cached(name) {
            return errno;
        }
        if errno == Errno::EACCES {
            let tail = fs.known_path(name);
            if self.scanner.scan().await.is_some_and(|paths| !paths.needs(Path::new(OsStr::from_bytes(&tail)))) {
                return errno;
            }
        }
        // EINTR means that the program was killed.
        if errno != Errno::EINTR && self.may_log() {
            let name = name.1.escape_ascii();
            tracing::warn!(
                "cannot look up '{name}': {errno}; the program gets ENOMEM, or Linux would detach mounts there"
            );
        }
        Errno::ENOMEM
    }

    fn may_log(&self) -> bool {
        let mut logged_at = self.logged_at.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if is_due {
            *logged_at = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kernel_that_keeps_names_gets_the_real_errors() {
        let translates = ["6.18.2", "7.2.0", "7.3.0", "8.0.1"].map(|it| FailedLookups::for_kernel(it).is_some());
        assert_eq!(translates, [true, true, false, false]);
    }
}
