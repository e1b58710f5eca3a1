//! Memory that is free goes back to the system. glibc keeps what lies below anything that is in use, as the tables of a walk
//! over many files do once the kernel has forgotten them.

/// Takes milliseconds after a large table, and holds up who allocates meanwhile.
#[allow(unsafe_code)] // neither std nor rustix has it
pub fn give_back() {
    #[cfg(target_env = "gnu")]
    // SAFETY: it takes no pointer, and locks each arena as malloc does.
    unsafe {
        libc::malloc_trim(0);
    }
}
