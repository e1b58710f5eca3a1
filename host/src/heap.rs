//! Returns free heap memory to the system. glibc keeps all of it that lies below an allocation in use.

use std::time::Duration;
use std::{io, thread};

/// Limits the free memory at the end of each arena, which `give_back` does not reach. Call it before starting threads.
///
/// By default, glibc raises that limit to twice the largest buffer that was ever freed, and serves such buffers from the
/// arenas from then on. Each thread that reads for a scrub would leave its buffers behind in another arena.
#[allow(unsafe_code)] // neither std nor rustix has it
pub fn fix_thresholds() {
    #[cfg(target_env = "gnu")]
    for threshold in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        /// The buffers of reads and writes are smaller, so they are reused without page faults.
        const BYTES: libc::c_int = 2 << 20;
        // SAFETY: it takes no pointer, and only sets a parameter of the allocator.
        unsafe { libc::mallopt(threshold, BYTES) };
    }
}

/// Takes milliseconds after a large table was freed, and delays threads that allocate meanwhile.
#[allow(unsafe_code)] // neither std nor rustix has it
pub fn give_back() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes no pointer, and locks each arena as malloc does.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Calls `give_back` from a new thread until the process ends.
///
/// glibc has an arena for each thread, up to eight per core. A cache whose owner moves between threads would otherwise leave
/// its full size behind in each of them.
pub fn give_back_every(interval: Duration) -> io::Result<()> {
    let run = move || {
        loop {
            thread::sleep(interval);
            give_back();
        }
    };
    thread::Builder::new().name("heap".to_owned()).spawn(run).map(drop)
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    use super::*;
    use std::hint::black_box;

    /// The tests measure the whole process.
    static TURN: std::sync::Mutex<()> = std::sync::Mutex::new(());

    fn resident_mib() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1).unwrap();
        kib.parse::<usize>().unwrap() / 1024
    }

    #[test]
    fn large_buffers_do_not_stay_in_the_arena_of_their_thread() {
        let _turn = TURN.lock();
        fix_thresholds();
        let before_mib = resident_mib();
        thread::spawn(|| (0..3).for_each(|_| drop(black_box(vec![1_u8; 24 << 20])))).join().unwrap();
        give_back();
        assert!(resident_mib() < before_mib + 12, "{before_mib} MiB have become {}", resident_mib());
    }

    #[test]
    fn free_memory_between_allocations_returns_to_the_system() {
        let _turn = TURN.lock();
        let blocks = black_box(vec![vec![1_u8; 1024]; 100 * 1024]);
        let full_mib = resident_mib();
        let kept: Vec<Vec<u8>> = blocks.into_iter().step_by(100).collect();
        give_back_every(Duration::from_millis(100)).unwrap();
        let has_shrunk = (0..300).any(|_| {
            thread::sleep(Duration::from_millis(100));
            resident_mib() < full_mib / 2
        });
        assert!(has_shrunk, "{} of {full_mib} MiB are resident", resident_mib());
        black_box(kept);
    }
}
