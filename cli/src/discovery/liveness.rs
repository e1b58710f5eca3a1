//! Tells whether the `brickd` of a playground node is running, paused or gone.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

/// How the process of a node is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Life {
    /// It runs.
    Running,
    /// It is stopped by a signal.
    Paused,
    /// There is no such process, or it is something else by now.
    Gone,
}

/// Looks at the `brickd` of this state directory.
pub fn look(pid: u32, state: &Path) -> Life {
    if !is_brickd(pid, state) {
        return Life::Gone;
    }
    let status = fs::read_to_string(format!("/proc/{pid}/status"));
    if status.is_ok_and(|status| is_stopped(&status)) { Life::Paused } else { Life::Running }
}

/// `State:\tT (stopped)`; `t` is stopped by a debugger.
fn is_stopped(status: &str) -> bool {
    let state = status.lines().find_map(|line| line.strip_prefix("State:"));
    state.is_some_and(|state| state.trim_start().starts_with(['T', 't']))
}

/// Whether a process is the `brickd` of this state directory.
pub fn is_brickd(pid: u32, state: &Path) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|cmdline| is_brickd_cmdline(&cmdline, state))
}

fn is_brickd_cmdline(cmdline: &[u8], state: &Path) -> bool {
    let mut args = cmdline.split(|b| *b == 0);
    let is_program = args.next().is_some_and(|program| program.rsplit(|b| *b == b'/').next() == Some(b"brickd"));
    is_program && args.any(|arg| arg == state.as_os_str().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_brickd_of_the_same_state_is_ours() {
        let state = Path::new("/p/node-1/state");
        assert!(is_brickd_cmdline(b"/usr/bin/brickd\0--state\0/p/node-1/state\0", state));
        assert!(!is_brickd_cmdline(b"/usr/bin/brickd\0--state\0/q/node-1/state\0", state));
        assert!(!is_brickd_cmdline(b"less\0/p/node-1/state\0", state));
        assert!(!is_brickd_cmdline(b"", state));
        assert!(!is_brickd(std::process::id(), state));
        assert_eq!(look(0, state), Life::Gone);
    }

    #[test]
    fn a_stopped_process_is_told_by_its_state() {
        assert!(is_stopped("Name:\tbrickd\nState:\tT (stopped)\n"));
        assert!(is_stopped("State:\tt (tracing stop)\n"));
        assert!(!is_stopped("Name:\tT\nState:\tS (sleeping)\n") && !is_stopped(""));
    }
}
