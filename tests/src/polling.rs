//! Turns busy-polling off in the servers and mounts that the harness starts, because it takes CPU time from other tests.
//!
//! Users run with polling, and a local mount then sends its messages and first writes differently. So the default stays
//! for a playground's server and its own mount, in `speed_` tests, with `SOAK=1`, and after [`keep_default`].

use crate::needs::is_soak;
use std::sync::atomic::{AtomicBool, Ordering};

/// Each test has a process of its own.
static KEEPS_DEFAULT: AtomicBool = AtomicBool::new(false);

/// Lets the programs of this test poll. Call it before starting any.
pub fn keep_default() {
    KEEPS_DEFAULT.store(true, Ordering::Relaxed);
}

/// Whether this test's programs are to run without polling.
pub fn is_off() -> bool {
    !KEEPS_DEFAULT.load(Ordering::Relaxed) && !is_soak()
}

/// The flag for `brickd`, unless the test's own arguments or configuration file decide.
pub(crate) fn server_flag(own_args: &[String]) -> Option<&'static str> {
    let test_decides = own_args.iter().any(|arg| arg.starts_with("--poll") || arg.starts_with("--config"));
    (is_off() && !test_decides).then_some("--poll=off")
}

/// The first arguments for `brickfs`. A later `-o poll=on` overrides them.
pub(crate) fn mount_args() -> &'static [&'static str] {
    if is_off() { &["-o", "poll=off"] } else { &[] }
}
