//! Finds out whether systemd starts `brickd` at boot.
//!
//! It reads the links that `systemctl enable` and `systemctl mask` make. Running `systemctl` instead would make `brickd`
//! wait for a child process and for D-Bus.

use brickfs_common::cluster::host_facts::BootStart;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

const UNIT: &str = "brickd.service";
/// The directories of units that survive a reboot. The first one is the administrator's.
const UNIT_DIRS: [&str; 4] =
    ["/etc/systemd/system", "/usr/local/lib/systemd/system", "/usr/lib/systemd/system", "/lib/systemd/system"];

/// The answer for the calling `brickd`. `None` unless it runs in a system unit whose name starts with `brickd`.
pub fn of_this_process() -> Option<BootStart> {
    // A kernel without control groups has no such file, and cannot run systemd.
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    own_unit(&groups).filter(|_| runs_systemd()).map(inspect)
}

/// The answer for the packaged unit, whether or not it runs. `None` without systemd, or if the unit is not installed.
pub fn of_installed_unit() -> Option<BootStart> {
    let is_installed = UNIT_DIRS.iter().any(|dir| Path::new(dir).join(UNIT).exists());
    (runs_systemd() && is_installed).then(|| inspect(UNIT))
}

fn runs_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// systemd names the control group of each unit after the unit. A playground or a test is in the group of whatever started it.
fn own_unit(groups: &str) -> Option<&str> {
    let mut names =
        groups.lines().filter(|line| line.contains("/system.slice/")).filter_map(|line| line.rsplit('/').next());
    names.find(|name| name.starts_with("brickd") && name.ends_with(".service"))
}

fn inspect(unit: &str) -> BootStart {
    let is_masked = fs::read_link(Path::new(UNIT_DIRS[0]).join(unit)).is_ok_and(|to| to == Path::new("/dev/null"));
    let mut boot = BootStart { unit: unit.to_owned(), is_masked, ..BootStart::default() };
    for dir in UNIT_DIRS {
        match is_wanted_in(Path::new(dir), unit) {
            Ok(false) => {}
            Ok(true) => return BootStart { is_enabled: true, error: None, ..boot },
            Err(error) => boot.error = Some(format!("cannot read {dir}: {error}")),
        }
    }
    boot
}

fn is_wanted_in(dir: &Path, unit: &str) -> io::Result<bool> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
        entries => entries?,
    };
    for entry in entries {
        let path = entry?.path();
        let lists_units = path.extension().is_some_and(|it| it == "wants" || it == "requires" || it == "upholds");
        // systemd goes by the name of the link, wherever that leads.
        match lists_units.then(|| fs::symlink_metadata(path.join(unit))) {
            Some(Ok(_)) => return Ok(true),
            Some(Err(error)) if error.kind() != ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_system_unit_of_brickd_counts() {
        assert_eq!(own_unit("0::/system.slice/brickd.service\n"), Some(UNIT));
        assert_eq!(own_unit("2:cpu:/\n1:name=systemd:/system.slice/brickd.service\n"), Some(UNIT));
        assert_eq!(own_unit("0::/system.slice/system-brickd.slice/brickd@b.service\n"), Some("brickd@b.service"));
        for other in ["/", "/system.slice/ssh.service", "/user.slice/user@0.service/app.slice/brickd.service"] {
            assert_eq!(own_unit(&format!("0::{other}\n")), None, "{other}");
        }
    }
}
