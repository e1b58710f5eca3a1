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

/// Limits the number of arenas to two per core, instead of eight. Call it before starting threads.
///
/// Once all arenas exist, glibc gives each new thread the next one in turn. Threads come and go under load, and each arena
/// that has served requests keeps about 2 MiB that `give_back` cannot return.
#[allow(unsafe_code)] // neither std nor rustix has it
pub fn limit_arenas() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes no pointer, and only sets a parameter of the allocator.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, libc::c_int::try_from(2 * cores()).unwrap_or(libc::c_int::MAX));
    }
}

#[cfg(target_env = "gnu")]
fn cores() -> usize {
    thread::available_parallelism().map_or(1, usize::from)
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
/// glibc spreads threads over several arenas. A cache whose owner moves between threads would otherwise leave its full size
/// behind in each of them.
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
    fn many_threads_share_two_arenas_per_core() {
        /// Each arena of a thread begins at a multiple of 64 MiB.
        const ARENA_BITS: u32 = 26;
        let _turn = TURN.lock();
        limit_arenas();
        let count = 8 * cores();
        let all_started = std::sync::Barrier::new(count);
        let arena_of_thread = || {
            let block = black_box(vec![1_u8; 4096]);
            all_started.wait();
            block.as_ptr().addr() >> ARENA_BITS
        };
        let arenas: std::collections::BTreeSet<usize> = thread::scope(|scope| {
            let threads: Vec<_> = (0..count).map(|_| scope.spawn(arena_of_thread)).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        // The main arena is not aligned, so it may count twice.
        assert!(arenas.len() <= 2 * cores() + 1, "{} arenas for {} cores", arenas.len(), cores());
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
