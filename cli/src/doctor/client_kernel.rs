//! Says what the kernel of this machine keeps its mounts from doing.

use super::THIS_MACHINE;
use super::findings::{About, Check, Findings};
use brickfs_client::host_facts::{KEEPS_NAMES_SINCE, is_older, kernel_release};

/// The version that ends a restriction, and the restriction.
const RESTRICTIONS: [((u32, u32), &str); 3] = [
    ((6, 1), "mounts do not support O_TMPFILE"),
    ((6, 5), "a lock on a mount with -o loose can detach a mount on another file there (fixed in 6.1.110)"),
    ((6, 6), "a file that is opened with O_APPEND cannot be mapped shared"),
];
const LOOKUPS: &str = "a lookup that is denied or times out can give ENOMEM, \
    and a crash of brickfs during a lookup can detach mounts inside the volume";

/// Checks that FUSE is available.
pub fn check_device(findings: &mut Findings) {
    if let Err(error) = std::fs::File::options().read(true).write(true).open("/dev/fuse") {
        let fix = "run 'modprobe fuse'; in a container, pass the device through";
        findings.about(Check::Kernel, THIS_MACHINE).problem(format!("cannot open /dev/fuse: {error}"), fix);
    }
}

/// Lists the restrictions of the running kernel. `has_inner_mounts`: something is mounted inside a volume.
pub fn check_release(findings: &mut Findings, has_inner_mounts: bool) {
    judge(&mut findings.about(Check::Kernel, THIS_MACHINE), &kernel_release(), has_inner_mounts);
}

fn judge(about: &mut About<'_>, release: &str, has_inner_mounts: bool) {
    if !is_older(release, KEEPS_NAMES_SINCE) {
        return about.ok(format!("Linux {release} with FUSE"));
    }
    let older: Vec<_> = RESTRICTIONS.into_iter().filter(|(version, _)| is_older(release, *version)).collect();
    // Most kernels have this restriction, so it alone deserves a warning only where it can do harm.
    if older.is_empty() && !has_inner_mounts {
        return about.ok(format!("Linux {release} with FUSE; {LOOKUPS}"));
    }
    for ((major, minor), restriction) in older.into_iter().chain([(KEEPS_NAMES_SINCE, LOOKUPS)]) {
        about.warning(
            format!("on Linux {release}, {restriction}"),
            format!("boot Linux {major}.{minor} or later if that affects you; see 'Kernel' in docs/install.md"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kernel_is_told_its_own_restrictions() {
        for (release, has_inner_mounts, warnings, names_lookups) in [
            ("5.15.0-91-generic", false, 4, true),
            ("6.1.0-40-amd64", false, 3, true),
            ("6.8.0", false, 0, true),
            ("6.8.0", true, 1, true),
            ("7.3.0", true, 0, false),
        ] {
            let mut findings = Findings::default();
            judge(&mut findings.about(Check::Kernel, THIS_MACHINE), release, has_inner_mounts);
            let text = findings.into_report().describe();
            assert_eq!((text.matches("Fix:").count(), text.contains("ENOMEM")), (warnings, names_lookups), "{text}");
        }
    }
}
