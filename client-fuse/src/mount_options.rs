//! The generic options of mount(8): how a list of them is split, which become flags of mount(2), and which are ignored.

use brickfs_common::spelling::parse_switch;
use rustix::mount::MountFlags;

/// Each flag with the option that sets it and the option that clears it.
const FLAGS: [(MountFlags, &str, &str); 9] = [
    (MountFlags::RDONLY, "ro", "rw"),
    (MountFlags::NOSUID, "nosuid", "suid"),
    (MountFlags::NODEV, "nodev", "dev"),
    (MountFlags::NOEXEC, "noexec", "exec"),
    (MountFlags::NOATIME, "noatime", "atime"),
    (MountFlags::NODIRATIME, "nodiratime", "diratime"),
    (MountFlags::SYNCHRONOUS, "sync", "async"),
    (MountFlags::LAZYTIME, "lazytime", "nolazytime"),
    (MountFlags::NOSYMFOLLOW, "nosymfollow", "symfollow"),
];

/// Options that label a mount for SELinux.
const SELINUX: [&str; 4] = ["context=", "fscontext=", "defcontext=", "rootcontext="];

/// Options for mount(8) or systemd, options without effect on a FUSE mount, and GlusterFS's for what is always on.
const IGNORED: &str = "defaults auto noauto _netdev nofail user users nouser owner noowner group nogroup allow_other \
    default_permissions relatime norelatime strictatime nostrictatime iversion noiversion nomand silent loud seclabel \
    acl transport=tcp";

/// Prefixes of such options, and of those that the kernel shows for a mount and mount(8) passes back with `remount`.
const IGNORED_PREFIXES: &str =
    "x- X- user= helper= uhelper= fsname= subtype= comment= user_id= group_id= rootmode= max_read= blksize=";

/// GlusterFS's options that tune its client or allow it to cache. Without them a mount is at least as consistent.
const GLUSTER_TUNING: &str = "attribute-timeout entry-timeout negative-timeout gid-timeout fetch-attempts use-readdirp \
    reader-thread-count lru-limit invalidate-limit background-qlen congestion-threshold";

/// Whether an option of GlusterFS can be ignored without breaking a promise that it makes.
pub fn is_harmless_gluster_option(name: &str, value: &str) -> bool {
    match name {
        "direct-io-mode" => value.eq_ignore_ascii_case("auto") || parse_switch(value).is_ok_and(|is_on| !is_on),
        _ => GLUSTER_TUNING.split_whitespace().any(|known| known == name),
    }
}

/// Splits a list at its commas. An SELinux context may contain commas inside double quotes.
pub fn split(list: &str) -> Vec<&str> {
    let (mut options, mut start, mut is_quoted) = (Vec::new(), 0, false);
    for (index, character) in list.char_indices() {
        match character {
            '"' if is_selinux(&list[start..]) => is_quoted = !is_quoted,
            ',' if !is_quoted => {
                options.push(&list[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    options.push(&list[start..]);
    options
}

/// Splits GlusterFS's list of servers at its colons. A port stays with its host, and an IPv6 address is in brackets.
pub fn split_servers(list: &str) -> Vec<&str> {
    let (mut servers, mut start, mut is_bracketed) = (Vec::new(), 0, false);
    let starts_with_port = |rest: &str| rest.split(':').next().is_some_and(|word| word.parse::<u16>().is_ok());
    for (index, character) in list.char_indices() {
        match character {
            '[' | ']' => is_bracketed = character == '[',
            ':' if !is_bracketed && !starts_with_port(&list[index + 1..]) => {
                servers.push(&list[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    servers.push(&list[start..]);
    servers
}

/// What to do about an unknown option.
pub fn advice_for(option: &str) -> &'static str {
    match option.split('=').next().unwrap_or_default() {
        "retry" => "a mount retries for as long as its option timeout=SECONDS says, or forever with bg",
        "direct-io-mode" => "leave it out, or use the option gateway to bypass the page cache for every file",
        "noacl" => "ACLs are always on",
        _ => "see brickfs --help",
    }
}

fn is_selinux(option: &str) -> bool {
    SELINUX.iter().any(|prefix| option.starts_with(prefix))
}

/// The options that go to the kernel.
#[derive(Clone, Debug)]
pub struct KernelOptions {
    /// Flags of mount(2).
    pub flags: MountFlags,
    /// SELinux options, as typed.
    pub selinux: Vec<String>,
    /// The mount has `-o writeback`.
    pub writeback: bool,
}

impl Default for KernelOptions {
    fn default() -> KernelOptions {
        KernelOptions { flags: MountFlags::empty(), selinux: Vec::new(), writeback: false }
    }
}

impl KernelOptions {
    /// Applies a generic option; a later one overrides an earlier one. Returns false for any other option.
    pub fn apply(&mut self, option: &str) -> bool {
        if let Some((flag, set, _)) = FLAGS.iter().find(|(_, set, clear)| option == *set || option == *clear) {
            self.flags.set(*flag, option == *set);
            return true;
        }
        if is_selinux(option) && option.matches('"').count().is_multiple_of(2) {
            self.selinux.push(option.to_owned());
            return true;
        }
        option.is_empty()
            || IGNORED.split_whitespace().any(|ignored| ignored == option)
            || IGNORED_PREFIXES.split_whitespace().any(|prefix| option.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_servers_keep_their_ports() {
        assert_eq!(split_servers("a:10.0.0.2:7000:[fd00::1]:9:b"), ["a", "10.0.0.2:7000", "[fd00::1]:9", "b"]);
    }

    #[test]
    fn the_last_option_wins_and_a_quoted_context_stays_whole() {
        let mut options = KernelOptions::default();
        for option in split(r#"noexec,ro,context="u:r:t:s0:c1,c2",exec,lazytime,X-mount.mkdir"#) {
            assert!(options.apply(option), "{option}");
        }
        assert_eq!(options.flags, MountFlags::RDONLY | MountFlags::LAZYTIME);
        assert_eq!(options.selinux, [r#"context="u:r:t:s0:c1,c2""#]);
        assert!(!options.apply(r#"context="unclosed,ro"#) && !options.apply("dirsync"));
    }
}
