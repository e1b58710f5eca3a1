//! Passes warnings and notes from work in progress to the program, which decides how to show them.

use std::sync::OnceLock;

static HANDLER: OnceLock<fn(&str)> = OnceLock::new();

/// Sets the function that receives the notices of all threads. Only the first call has an effect.
pub fn set_handler(handler: fn(&str)) {
    HANDLER.get_or_init(|| handler);
}

/// Reports one line. It is dropped if no handler is set.
pub fn report(line: &str) {
    if let Some(handler) = HANDLER.get() {
        handler(line);
    }
}
