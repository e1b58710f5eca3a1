//! Returns free heap memory to the system. glibc keeps all of it that lies below an allocation in use.

use std::time::Duration;
use std::{io, thread};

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

    fn resident_mib() -> usize {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1).unwrap();
        kib.parse::<usize>().unwrap() / 1024
    }

    #[test]
    fn free_memory_between_allocations_returns_to_the_system() {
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
