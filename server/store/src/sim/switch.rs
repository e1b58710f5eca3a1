//! Switches small limits and simulated disks on for a whole test executable.
//!
//! Cargo gives the feature `simulated` to every program that is built together with the tests, including `brickd`. So
//! the feature alone changes no behaviour, and no flag, file or environment variable reaches this switch.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_ON: AtomicBool = AtomicBool::new(false);

/// Whether this process has small limits and simulated disks.
#[inline]
pub fn is_on() -> bool {
    IS_ON.load(Ordering::Relaxed)
}

/// Only for `simulate_in_tests!`.
#[doc(hidden)]
pub extern "C" fn turn_on() {
    IS_ON.store(true, Ordering::Relaxed);
}

/// Turns the switch on in the test executable of the calling crate. It expands to nothing in any other build.
///
/// Rust's test harness has no set-up hook, so this registers a function that the loader runs before `main`.
#[macro_export]
macro_rules! simulate_in_tests {
    () => {
        #[cfg(test)]
        #[used]
        #[allow(unsafe_code, reason = "the function only sets an atomic flag, which is safe before main")]
        #[unsafe(link_section = ".init_array")]
        static SIMULATE: extern "C" fn() = $crate::sim::switch::turn_on;
    };
}
