//! What was typed: by a person, by mount(8) or by /etc/fstab.

use brickfs_client::security::installed::CLIENT_CONFIG;
use brickfs_common::cluster::address::{BadHost, TypedHost};
use clap::Parser;
use serde::Deserialize;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where `brickd` of this node listens.
pub const DEFAULT_SOCKET: &str = "/run/brickfs/brickd.sock";
/// Whether a mount polls unless told: see docs/design/performance.md for the figures.
const POLL_DEFAULT: bool = true;

/// Mounts a BrickFS volume.
#[derive(Parser)]
#[command(
    name = "brickfs",
    version,
    about,
    after_help = "Examples:\n  brickfs /mnt/vol\n  brickfs localhost:/vol /mnt/vol -o ro\n  mount -t fuse 'brickfs#localhost:/vol/sub' /mnt/vol\n  mount -t brickfs localhost:/vol /mnt/vol"
)]
struct Arguments {
    #[arg(
        help = "[SOURCE] MOUNTPOINT: the source is HOST[,HOST...]:/VOLUME[/SUBDIRECTORY]; without one the volume of \
        /etc/brickfs/client.toml, else the only volume of this node, or that of the installed client bundle"
    )]
    #[arg(required = true, num_args = 1..=2, value_name = "SOURCE] [MOUNTPOINT")]
    names: Vec<String>,
    /// Mount options, comma-separated: ro, strict, timeout=SECONDS, poll=on|off, socket=PATH, bundle=PATH, config=PATH,
    /// async_dio (libaio's requests go side by side; only where all users are trusted) and those of mount(8)
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// Stay in the foreground
    #[arg(short, long)]
    foreground: bool,
    /// Unix socket of brickd
    #[arg(long)]
    socket: Option<PathBuf>,
    /// Client bundle to mount with, if several are installed that may
    #[arg(long, value_name = "PATH")]
    bundle: Option<PathBuf>,
    /// The settings of mounts; client bundles are in clients/ beside it [default: /etc/brickfs/client.toml]
    #[arg(long, value_name = "PATH")]
    config: Option<PathBuf>,
    /// Append the log to this file (in the foreground it goes to standard error)
    #[arg(long)]
    log_file: Option<PathBuf>,
    /// Seconds that an operation waits for an absent server before EIO; 0 for ever
    #[arg(long)]
    timeout: Option<u64>,
    /// Look for the next message for a moment before sleeping: small operations are faster, at the price of
    /// CPU time that nobody else wants [default: on]
    #[arg(long, value_name = "on|off")]
    poll: Option<Switch>,
    /// Accepted for mount(8)
    #[arg(short = 'n', hide = true)]
    no_mtab: bool,
    /// Accepted for mount(8)
    #[arg(short = 's', hide = true)]
    sloppy: bool,
    /// Accepted for mount(8)
    #[arg(short = 'v', hide = true)]
    verbose: bool,
    /// Accepted for mount(8)
    #[arg(short = 't', hide = true)]
    kind: Option<String>,
    /// Inherited pipe on which a background mount tells that it is up
    #[arg(long, hide = true)]
    status_fd: Option<i32>,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, default)]
struct ClientConfig {
    volume: Option<String>,
    socket: Option<PathBuf>,
}

/// A switch as typed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Switch {
    On,
    Off,
}

/// Why nothing is mounted.
pub enum ArgumentError {
    /// Help or a usage error was printed; the exit code.
    Shown(u8),
    /// One line to print.
    Bad(String),
}

/// What to mount, where and how.
#[derive(Clone, Debug)]
pub struct MountPlan {
    /// What the kernel shows as source.
    pub source: String,
    /// The hosts that were typed; none without a source.
    pub hosts: Vec<TypedHost>,
    /// Where the settings of mounts are; client bundles are beside it.
    pub config: PathBuf,
    /// The volume; empty for the only one.
    pub volume: String,
    /// Directory of the volume that becomes the mount's root, as names.
    pub subdirectory: Vec<String>,
    /// Where.
    pub mountpoint: PathBuf,
    /// Unix socket; `None` for the usual one of this machine.
    pub socket: Option<PathBuf>,
    /// The client bundle to mount with, over the network; `None` for whichever way leads to the volume.
    pub bundle: Option<PathBuf>,
    /// Patience with an absent server.
    pub timeout: Option<Duration>,
    /// Exact close-to-open: no cached names and attributes.
    pub strict: bool,
    /// Look for the next message for a moment before sleeping.
    pub poll: bool,
    /// See `Mount::async_dio`.
    pub async_dio: bool,
    /// Read-only.
    pub read_only: bool,
    /// Change the flags of the mount that is there.
    pub remount: bool,
    /// Flags of mount(8) to pass on.
    pub flags: Vec<String>,
    /// Stay.
    pub foreground: bool,
    /// Log file.
    pub log_file: Option<PathBuf>,
    /// Inherited status pipe.
    pub status_fd: Option<i32>,
}

/// Beginnings of options that are for others: systemd, older helpers, and those that the kernel shows for a
/// mount and mount(8) hands back with `remount`.
const KERNEL_OPTIONS: [&str; 9] =
    ["x-", "fsname=", "subtype=", "comment=", "user_id=", "group_id=", "rootmode=", "max_read=", "blksize="];

/// Options of mount(8) and systemd that say nothing to a file system.
fn is_ignored(option: &str) -> bool {
    let ignored = [
        "defaults",
        "auto",
        "noauto",
        "_netdev",
        "nofail",
        "user",
        "users",
        "nouser",
        "allow_other",
        "default_permissions",
        "relatime",
        "strictatime",
        "async",
        "",
    ];
    ignored.contains(&option) || KERNEL_OPTIONS.iter().any(|prefix| option.starts_with(prefix))
}

/// Reads the command line.
pub fn read_arguments(arguments: impl Iterator<Item = OsString>) -> Result<MountPlan, ArgumentError> {
    let typed = Arguments::try_parse_from(arguments).map_err(|error| {
        error.print().ok();
        ArgumentError::Shown(if error.use_stderr() { 1 } else { 0 })
    })?;
    let path = config_path(&typed)?;
    let config = read_config(&path)?;
    plan_mount(typed, config, path)
}

/// Where the settings are.
fn config_path(typed: &Arguments) -> Result<PathBuf, ArgumentError> {
    let options = typed.options.iter().flat_map(|text| text.split(','));
    let option = options.filter_map(|option| option.strip_prefix("config=")).next_back().map(PathBuf::from);
    whole("config", typed.config.clone().or(option).unwrap_or_else(|| CLIENT_CONFIG.into()))
}

/// A path that was typed for a mount, whose process leaves the directory that it is started in.
fn whole(option: &str, path: PathBuf) -> Result<PathBuf, ArgumentError> {
    match path.is_absolute() {
        true => Ok(path),
        false => Err(ArgumentError::Bad(format!("--{option}: give the whole path, not '{}'", path.display()))),
    }
}

fn read_config(path: &Path) -> Result<ClientConfig, ArgumentError> {
    match std::fs::read_to_string(path) {
        Ok(text) => toml::from_str(&text)
            .map_err(|error| ArgumentError::Bad(format!("{}: {}", path.display(), error.message()))),
        Err(_) => Ok(ClientConfig::default()),
    }
}

/// Hosts, volume and subdirectory of a source.
fn read_source(source: &str) -> Result<(Vec<TypedHost>, String, Vec<String>), ArgumentError> {
    let bad = |line: String| Err(ArgumentError::Bad(line));
    let Some((hosts, path)) = source.split_once(":/") else { return bad(format!("'{source}' is not HOST:/VOLUME")) };
    let hosts: Result<Vec<TypedHost>, BadHost> = hosts.split(',').map(TypedHost::parse).collect();
    let hosts = match hosts {
        Ok(hosts) => hosts,
        Err(error) => return bad(format!("'{source}' is not HOST[,HOST...]:/VOLUME: {error}")),
    };
    let mut parts = path.split('/').filter(|part| !part.is_empty()).map(str::to_owned);
    let (volume, subdirectory) = (parts.next().unwrap_or_default(), parts.collect::<Vec<_>>());
    if subdirectory.iter().any(|part| part == "." || part == "..") {
        return bad("the subdirectory must not contain '.' or '..'".into());
    }
    Ok((hosts, volume, subdirectory))
}

fn plan_mount(typed: Arguments, config: ClientConfig, config_path: PathBuf) -> Result<MountPlan, ArgumentError> {
    let bad = |line: String| Err(ArgumentError::Bad(line));
    let mut names = typed.names;
    let mountpoint = PathBuf::from(names.pop().unwrap_or_default());
    let typed_source = names.pop().filter(|source| !source.is_empty() && source != "brickfs");
    let (hosts, volume, subdirectory) = match &typed_source {
        None => (Vec::new(), config.volume.unwrap_or_default(), Vec::new()),
        Some(source) => read_source(source)?,
    };
    let source = typed_source.unwrap_or_else(|| format!("localhost:/{volume}"));
    let mut plan = MountPlan {
        source,
        hosts,
        config: config_path,
        volume,
        subdirectory,
        mountpoint,
        socket: typed.socket,
        bundle: typed.bundle,
        timeout: Some(Duration::from_secs(30)),
        strict: false,
        poll: POLL_DEFAULT,
        async_dio: false,
        read_only: false,
        remount: false,
        flags: Vec::new(),
        foreground: typed.foreground,
        log_file: typed.log_file,
        status_fd: typed.status_fd,
    };
    let seconds = |text: &str| match text.parse::<u64>() {
        Ok(0) => Ok(None),
        Ok(n) => Ok(Some(Duration::from_secs(n))),
        Err(_) => Err(ArgumentError::Bad(format!("timeout '{text}' is not a number of seconds"))),
    };
    for option in typed.options.iter().flat_map(|text| text.split(',')) {
        match option {
            "ro" => plan.read_only = true,
            "rw" => plan.read_only = false,
            "remount" => plan.remount = true,
            "strict" => plan.strict = true,
            "async_dio" => plan.async_dio = true,
            "poll=on" => plan.poll = true,
            "poll=off" => plan.poll = false,
            "suid" | "nosuid" | "dev" | "nodev" | "exec" | "noexec" | "atime" | "noatime" | "nodiratime" | "sync" => {
                plan.flags.push(option.to_owned());
            }
            _ if option.starts_with("timeout=") => plan.timeout = seconds(&option[8..])?,
            _ if option.starts_with("socket=") => plan.socket = Some(option[7..].into()),
            _ if option.starts_with("bundle=") => plan.bundle = Some(option[7..].into()),
            // Read already.
            _ if option.starts_with("config=") => {}
            _ if is_ignored(option) => {}
            _ => return bad(format!("unknown mount option '{option}'; see brickfs --help")),
        }
    }
    match (&plan.socket, plan.bundle.take()) {
        (Some(_), Some(_)) => return bad("a mount goes over a socket or with a bundle, not both".into()),
        // The one of the settings is for mounts that say neither.
        (None, None) => plan.socket = config.socket,
        (_, bundle) => plan.bundle = bundle.map(|path| whole("bundle", path)).transpose()?,
    }
    if let Some(poll) = typed.poll {
        plan.poll = poll == Switch::On;
    }
    if let Some(timeout) = typed.timeout {
        plan.timeout = seconds(&timeout.to_string())?;
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(host: &str, port: u16) -> TypedHost {
        TypedHost { host: host.to_owned(), port: Some(port) }
    }

    fn plan(words: &[&str]) -> Result<MountPlan, String> {
        let typed = Arguments::try_parse_from([&["brickfs"], words].concat()).map_err(|e| e.to_string())?;
        let made = config_path(&typed).and_then(|path| plan_mount(typed, ClientConfig::default(), path));
        made.map_err(|error| match error {
            ArgumentError::Bad(line) => line,
            ArgumentError::Shown(code) => code.to_string(),
        })
    }

    #[test]
    fn all_forms_of_mount_are_understood() {
        let p = plan(&["/mnt/vol"]).unwrap();
        assert_eq!((p.volume.as_str(), p.mountpoint.to_str()), ("", Some("/mnt/vol")));
        let p =
            plan(&["host1,host2:/vol/sub/dir", "/mnt", "-o", "rw,_netdev,nofail,x-systemd.automount,nodev"]).unwrap();
        assert_eq!(
            (p.volume.as_str(), p.subdirectory, p.flags),
            ("vol", vec!["sub".into(), "dir".into()], vec!["nodev".into()])
        );
        let p = plan(&["host1:7000,[fd00::1]:7001,host3:/vol", "/mnt", "-o", "config=/scratch/client.toml"]).unwrap();
        assert_eq!(
            (p.hosts, p.volume.as_str()),
            (vec![host("host1", 7000), host("fd00::1", 7001), TypedHost::parse("host3").unwrap()], "vol")
        );
        assert_eq!(p.config, Path::new("/scratch/client.toml"));
        assert!(plan(&["/mnt"]).unwrap().hosts.is_empty());
        let p = plan(&["h:/v", "/mnt", "-o", "ro,strict,timeout=0"]).unwrap();
        assert!(p.read_only && p.strict && p.timeout.is_none());
        assert!(!p.async_dio && plan(&["h:/v", "/mnt", "-o", "async_dio"]).unwrap().async_dio);
        assert!(p.poll && !plan(&["h:/v", "/mnt", "-o", "poll=off"]).unwrap().poll);
        assert!(plan(&["h:/v", "/mnt", "-o", "poll=on"]).unwrap().poll);
        assert!(!plan(&["h:/v", "/mnt", "-o", "poll=on", "--poll", "off"]).unwrap().poll);
    }

    #[test]
    fn what_is_not_understood_is_said_in_one_line() {
        assert_eq!(plan(&["nonsense", "/mnt"]).unwrap_err(), "'nonsense' is not HOST:/VOLUME");
        assert!(plan(&["h:/v", "/mnt", "-o", "frobnicate"]).unwrap_err().contains("'frobnicate'"));
        assert!(plan(&["h:/v", "/mnt", "-o", "timeout=x"]).unwrap_err().contains("'x'"));
        assert!(plan(&["h:/v/../x", "/mnt"]).is_err());
        assert!(plan(&["h:/v", "/mnt", "-o", "poll=maybe"]).is_err());
        assert!(plan(&["h1,,h2:/v", "/mnt"]).unwrap_err().contains("'' is not a host"));
        for bare in ["::1:/v", "::1:24180:/v", "h1,fd00::1:/v"] {
            assert!(plan(&[bare, "/mnt"]).unwrap_err().contains("in brackets, as in [::1] or [::1]:24180"), "{bare}");
        }
        assert_eq!(plan(&["[::1]:24180:/v", "/mnt"]).unwrap().hosts, [host("::1", 24180)]);
        let bundle = |words: &[&str]| plan(&[&["h:/v", "/mnt"], words].concat()).map(|plan| plan.bundle);
        assert_eq!(bundle(&["-o", "bundle=/b"]), Ok(Some("/b".into())));
        assert_eq!(bundle(&["--bundle", "/b"]), Ok(Some("/b".into())));
        assert!(bundle(&["--bundle", "b"]).unwrap_err().contains("the whole path"));
        assert!(bundle(&["--bundle", "/b", "-o", "socket=/s"]).unwrap_err().contains("not both"));
        assert!(plan(&["h:/v", "/mnt", "--config", "client.toml"]).unwrap_err().contains("the whole path"));
    }
}
