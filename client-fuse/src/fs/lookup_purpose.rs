//! Finds out from `/proc` why a thread looks up a name. FUSE does not say.

use std::sync::LazyLock;

/// How often `/proc` is read while the thread has sent its request and has not gone to sleep yet.
const READS_MAX: usize = 8;

#[cfg(target_arch = "x86_64")]
const CALLS: &[libc::c_long] =
    &[libc::SYS_unlinkat, libc::SYS_statx, libc::SYS_newfstatat, libc::SYS_unlink, libc::SYS_rmdir];
#[cfg(target_arch = "aarch64")]
const CALLS: &[libc::c_long] = &[libc::SYS_unlinkat, libc::SYS_statx, libc::SYS_newfstatat];
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const CALLS: &[libc::c_long] = &[libc::SYS_unlinkat, libc::SYS_statx];

/// Before Linux 5.7, reading the `syscall` file waits for a lock that `execve` holds during its lookups.
static MAY_READ: LazyLock<bool> = LazyLock::new(|| {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut numbers = release.split('.').map(|number| number.parse::<u32>().unwrap_or(0));
    (numbers.next(), numbers.next()) >= (Some(5), Some(7))
});

/// Whether a thread that waits for a lookup is known to be in `stat`, `unlink` or `rmdir`. The kernel answers these calls
/// from its own cache too. It revalidates the name for others, such as an exclusive create, which need the current state.
pub fn accepts_cached_entry(pid: u32) -> bool {
    for _ in (0..READS_MAX).filter(|_| *MAY_READ) {
        let Ok(text) = std::fs::read_to_string(format!("/proc/{pid}/syscall")) else { return false };
        if !text.starts_with("running") {
            return text.split(' ').next().and_then(|number| number.parse().ok()).is_some_and(|it| CALLS.contains(&it));
        }
        std::thread::yield_now();
    }
    false
}
