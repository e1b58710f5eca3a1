//! What was typed: by a person, by mount(8) or by /etc/fstab.

use crate::mount_options::{self, KernelOptions};
use brickfs_client::config_file::{self, CLIENT_KEYS, Setting};
use brickfs_client::log_filter;
use brickfs_client::security::installed::CLIENT_CONFIG;
use brickfs_common::cluster::address::{BadHost, TypedHost};
use brickfs_common::spelling::{parse_seconds, parse_switch};
use brickfs_common::volume_spec::is_volume_name;
use brickfs_mount::Consistency;
use clap::Parser;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Where `brickd` of this node listens.
pub const DEFAULT_SOCKET: &str = "/run/brickfs/brickd.sock";
/// Whether a mount polls unless told: see docs/internals/transport.md.
const POLL_DEFAULT: bool = true;

const HELP_TEMPLATE: &str = "\
{about-with-newline}
{usage-heading} {usage}

Arguments:
  [SOURCE]      The volume, as HOST[,HOST...]:/VOLUME[/SUBDIRECTORY] [default: the volume named in
                /etc/brickfs/client.toml, else the volume of the installed client bundle, else the only started volume]
  <MOUNTPOINT>  The directory to mount it on

{all-args}{after-help}";

const AFTER_HELP: &str = "\
Mount options:
  ro, rw            Mount read-only or read-write [default: rw]
  bg, fg            With bg, keep trying in the background until the volume is available [default: fg]
  loose             Cache names and attributes for 1 s. Faster, but can lose writes to files that other mounts change
  strict            Do not merge opens, closes and small writes with other requests, nor let the kernel cache attributes
  writeback         Do not wait for removals, nor for changes in new directories. Faster, but a crash loses the last ones
  timeout=SECONDS   Same as --timeout
  poll=on|off       Same as --poll
  socket=PATH       Same as --socket
  bundle=PATH       Same as --bundle
  config=PATH       Same as --config
  log-file=PATH     Same as --log-file; the path must be absolute
  log-level=LEVEL   Same as --log-level
  gateway           For a mount that is exported over NFS or SMB: strict, and no page cache or write buffering
  nosnapdir         Hide the .snapshots directory, for a mount whose files a web or file server publishes
  enable-ino32      Use 32-bit inode numbers and directory offsets, for 32-bit programs without large-file support
  async_dio         Run direct I/O from libaio in parallel. Any user can then deadlock the mount
  idmap             Allow ID-mapped bind mounts, such as LXC's idmap=container. Weakens some permission checks
  acl               Accepted for GlusterFS's fstab lines; ACLs are always on
  backup-volfile-servers=HOST:HOST...  More hosts to try, after those of the source
  remount           Change the flags of an existing mount
  The generic options of mount(8) work too: nosuid, nodev, noexec, noatime, nodiratime, sync, lazytime, nosymfollow
  and their opposites, and context=, fscontext=, defcontext= and rootcontext= for SELinux.

Examples:
  brickfs /mnt/vol
  brickfs localhost:/vol /mnt/vol -o ro
  mount -t fuse 'brickfs#localhost:/vol/sub' /mnt/vol
  mount -t brickfs localhost:/vol /mnt/vol";

/// Mounts a BrickFS volume.
#[derive(Parser)]
#[command(
    name = "brickfs",
    version,
    override_usage = "brickfs [OPTIONS] [SOURCE] <MOUNTPOINT>\n       brickfs --upgrade <MOUNTPOINT>",
    help_template = HELP_TEMPLATE,
    after_help = AFTER_HELP
)]
struct Arguments {
    /// The optional source and the mount point. `HELP_TEMPLATE` describes them.
    #[arg(required_unless_present = "upgrade", num_args = 1..=2, value_name = "MOUNTPOINT", hide = true)]
    names: Vec<String>,
    /// Comma-separated mount options, listed below
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// Stay in the foreground
    #[arg(long)]
    foreground: bool,
    /// Same as --foreground. When mount(8) passes it: check the arguments and mount nothing
    #[arg(short = 'f')]
    foreground_or_fake: bool,
    /// Unix socket of brickd [default: /run/brickfs/brickd.sock]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Client bundle to use, if several installed bundles allow mounting the volume
    #[arg(long, value_name = "PATH")]
    bundle: Option<PathBuf>,
    /// Configuration file. Client bundles are in the directory clients/ next to it [default: /etc/brickfs/client.toml]
    #[arg(long, value_name = "PATH")]
    config: Option<PathBuf>,
    /// Append the log to this file [default: syslog, or standard error in the foreground]
    #[arg(long, value_name = "PATH")]
    log_file: Option<PathBuf>,
    /// Log level: error, warn, info, debug, trace or off. GlusterFS's WARNING, CRITICAL and NONE work too [default: info]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// How long to wait for an unreachable server before mounting fails or an operation returns EIO; 0 waits forever
    /// [default: 30]
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    timeout: Option<u64>,
    /// Poll briefly for the next message before sleeping. Small operations get faster at the cost of otherwise idle CPU time
    /// [default: on]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    poll: Option<bool>,
    /// Make this program serve an existing mount. Open files, locks and containers carry on
    #[arg(long, value_name = "MOUNTPOINT", exclusive = true)]
    upgrade: Option<PathBuf>,
    /// Ignore unknown mount options
    #[arg(short = 's')]
    sloppy: bool,
    /// Mount in another mount namespace, given as a process ID or a file such as /proc/PID/ns/mnt
    #[arg(short = 'N', value_name = "NAMESPACE")]
    namespace: Option<String>,
    /// Accepted for mount(8)
    #[arg(short = 'n', hide = true)]
    no_mtab: bool,
    /// Accepted for mount(8)
    #[arg(short = 'v', hide = true)]
    verbose: bool,
    /// Accepted for mount(8)
    #[arg(short = 't', hide = true)]
    kind: Option<String>,
    /// Follow the conventions of a mount(8) helper
    #[arg(long, hide = true, overrides_with = "mount_helper")]
    mount_helper: bool,
    /// Inherited pipe on which a background mount reports that it is up
    #[arg(long, hide = true)]
    status_fd: Option<i32>,
}

#[derive(Default)]
struct ClientConfig {
    /// Checked only by a mount that needs it.
    volume: Option<Setting>,
    socket: Option<PathBuf>,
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
    /// Keep trying to mount without a time limit, and let the mount command return meanwhile.
    pub bg: bool,
    /// How soon the changes of other mounts show.
    pub consistency: Consistency,
    /// Look for the next message for a moment before sleeping.
    pub poll: bool,
    /// See `Mount::async_dio`.
    pub async_dio: bool,
    /// See `Mount::idmap`.
    pub idmap: bool,
    /// 32-bit inode numbers and directory offsets.
    pub ino32: bool,
    /// `nosnapdir`.
    pub hides_snapshots: bool,
    /// Change the flags of the mount that is there.
    pub remount: bool,
    /// Generic options of mount(8).
    pub kernel: KernelOptions,
    /// mount(8) has started this process.
    pub is_helper: bool,
    /// `mount -f`: mount nothing.
    pub fake: bool,
    /// The file of the mount namespace to mount in; `None` for that of this process.
    pub namespace: Option<PathBuf>,
    /// Log filter, in the syntax of `EnvFilter`.
    pub log_filter: Option<String>,
    /// Stay.
    pub foreground: bool,
    /// Log file.
    pub log_file: Option<PathBuf>,
    /// Inherited status pipe.
    pub status_fd: Option<i32>,
}

/// What the command line asks for.
pub enum Task {
    /// Mount, or change a mount's flags.
    Mount(Box<MountPlan>),
    /// Take over the mount on this directory.
    Upgrade(PathBuf),
}

/// Reads the command line.
pub fn read_arguments(arguments: impl Iterator<Item = OsString>) -> Result<Task, ArgumentError> {
    brickfs_packaging::write_manual_if_asked::<Arguments>(8);
    let mut typed = Arguments::try_parse_from(arguments).map_err(|error| {
        error.print().ok();
        ArgumentError::Shown(if error.use_stderr() { 1 } else { 0 })
    })?;
    if let Some(mountpoint) = typed.upgrade.take() {
        return Ok(Task::Upgrade(mountpoint));
    }
    typed.mount_helper |= is_child_of_mount();
    let path = config_path(&typed)?;
    let config = read_config(&path)?;
    plan_mount(typed, config, path).map(|plan| Task::Mount(Box::new(plan)))
}

/// Reads the command line of a mount that exists. The configuration file only helps to find the volume, and may have changed.
pub fn read_arguments_again() -> anyhow::Result<MountPlan> {
    let typed = Arguments::try_parse()?;
    config_path(&typed).and_then(|path| plan_mount(typed, ClientConfig::default(), path)).map_err(|error| match error {
        ArgumentError::Bad(line) => anyhow::anyhow!(line),
        ArgumentError::Shown(_) => anyhow::anyhow!("cannot read the mount's options"),
    })
}

/// mount(8) may reach this program through mount.fuse or an older mount.brickfs, which do not pass `--mount-helper`.
fn is_child_of_mount() -> bool {
    let parent = std::os::unix::process::parent_id();
    std::fs::read(format!("/proc/{parent}/comm")).is_ok_and(|name| name == b"mount\n")
}

/// Where the settings are.
fn config_path(typed: &Arguments) -> Result<PathBuf, ArgumentError> {
    let options = typed.options.iter().flat_map(|list| mount_options::split(list));
    let option = options.filter_map(|option| option.strip_prefix("config=")).next_back().map(PathBuf::from);
    whole("config", typed.config.clone().or(option).unwrap_or_else(|| CLIENT_CONFIG.into()))
}

/// A path that was typed for a mount, whose process leaves the directory that it is started in.
fn whole(option: &str, path: PathBuf) -> Result<PathBuf, ArgumentError> {
    match path.is_absolute() {
        true => Ok(path),
        false => Err(ArgumentError::Bad(format!("{option} must be an absolute path, not '{}'", path.display()))),
    }
}

fn read_config(path: &Path) -> Result<ClientConfig, ArgumentError> {
    // The file is optional, and a user other than root may be unable to read it.
    let is_absent = |error: &std::io::Error| {
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::PermissionDenied)
    };
    let settings = match config_file::read(path, CLIENT_KEYS) {
        Err(error) if error.downcast_ref().is_some_and(is_absent) => Vec::new(),
        result => result.map_err(bad_config)?,
    };
    let find = |key: &str| settings.iter().find(|setting| setting.key == key);
    let socket = find("socket").map(Setting::text).transpose().map_err(bad_config)?;
    Ok(ClientConfig { volume: find("volume").cloned(), socket: socket.map(PathBuf::from) })
}

fn bad_config(error: anyhow::Error) -> ArgumentError {
    ArgumentError::Bad(format!("{error:#}"))
}

/// The volume of a mount without a source; empty for the only one.
fn default_volume(config: &ClientConfig) -> Result<String, ArgumentError> {
    let check = |name: &str| match name.is_empty() || is_volume_name(name) {
        true => Ok(name.to_owned()),
        false => Err(format!("'{name}' is not a volume name: use letters, digits, '_' or '-'")),
    };
    config.volume.as_ref().map_or(Ok(String::new()), |setting| setting.parse(check).map_err(bad_config))
}

/// Splits a source into its hosts and its path. As with GlusterFS, the slash before the volume may be left out.
pub fn split_source(source: &str) -> Option<(&str, &str)> {
    let colon = source[..source.find('/').unwrap_or(source.len())].rfind(':')?;
    let (hosts, path) = (&source[..colon], &source[colon + 1..]);
    (path.starts_with('/') || path.split(['/', '@']).next().is_some_and(is_volume_name)).then_some((hosts, path))
}

/// Hosts, volume and subdirectory of a source.
fn read_source(source: &str) -> Result<(Vec<TypedHost>, String, Vec<String>), ArgumentError> {
    let bad = |line: String| Err(ArgumentError::Bad(line));
    let Some((hosts, path)) = split_source(source) else { return bad(format!("'{source}' is not HOST:/VOLUME")) };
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

fn read_timeout(text: &str) -> Result<Option<Duration>, ArgumentError> {
    match parse_seconds(text) {
        Ok(0) => Ok(None),
        Ok(seconds) => Ok(Some(Duration::from_secs(seconds))),
        Err(error) => Err(ArgumentError::Bad(format!("timeout {error}"))),
    }
}

fn bad_option(name: &str, error: impl std::fmt::Display) -> ArgumentError {
    ArgumentError::Bad(format!("{name}: {error}"))
}

fn add_backup_hosts(plan: &mut MountPlan, list: &str) -> Result<(), ArgumentError> {
    let name = "backup-volfile-servers";
    if plan.hosts.is_empty() {
        return Err(bad_option(name, "this option needs a source, as in HOST:/VOLUME"));
    }
    for host in mount_options::split_servers(list) {
        plan.hosts.push(TypedHost::parse(host).map_err(|error| bad_option(name, error))?);
    }
    Ok(())
}

fn read_log_level(text: &str) -> Result<String, ArgumentError> {
    log_filter::normalize(text).map_err(|error| ArgumentError::Bad(format!("log-level: {error}")))
}

fn read_namespace(text: String) -> Result<PathBuf, ArgumentError> {
    whole("-N", text.parse::<u32>().map_or_else(|_| text.into(), |pid| format!("/proc/{pid}/ns/mnt").into()))
}

fn set_consistency(plan: &mut MountPlan, option: Consistency) -> Result<(), ArgumentError> {
    let conflict = "the mount option loose cannot be combined with strict or gateway; leave out loose";
    plan.consistency = plan.consistency.with(option).ok_or_else(|| ArgumentError::Bad(conflict.into()))?;
    Ok(())
}

/// Applies one option of `-o`. Returns false if it is unknown.
fn apply_option(plan: &mut MountPlan, option: &str) -> Result<bool, ArgumentError> {
    match option.split_once('=').map_or((option, None), |(name, value)| (name, Some(value))) {
        ("remount", None) => plan.remount = true,
        (name @ ("bg" | "fg"), None) => plan.bg = name == "bg",
        ("loose", None) => set_consistency(plan, Consistency::Loose)?,
        ("strict", None) => set_consistency(plan, Consistency::Strict)?,
        ("gateway", None) => set_consistency(plan, Consistency::Gateway)?,
        ("writeback", None) => plan.kernel.writeback = true,
        ("async_dio", None) => plan.async_dio = true,
        ("idmap", None) => plan.idmap = true,
        ("enable-ino32", None) => plan.ino32 = true,
        ("nosnapdir", None) => plan.hides_snapshots = true,
        ("poll", Some(switch)) => plan.poll = parse_switch(switch).map_err(|error| bad_option("poll", error))?,
        ("backup-volfile-servers" | "backupvolfile-server", Some(list)) => add_backup_hosts(plan, list)?,
        ("timeout", Some(seconds)) => plan.timeout = read_timeout(seconds)?,
        ("socket", Some(path)) => plan.socket = Some(path.into()),
        ("bundle", Some(path)) => plan.bundle = Some(path.into()),
        ("log-file", Some(path)) => plan.log_file = Some(whole("log-file", path.into())?),
        ("log-level", Some(level)) => plan.log_filter = Some(read_log_level(level)?),
        (name, Some(value)) if mount_options::is_harmless_gluster_option(name, value) => {}
        // Read already.
        ("config", Some(_)) => {}
        _ => return Ok(plan.kernel.apply(option)),
    }
    Ok(true)
}

fn plan_mount(typed: Arguments, config: ClientConfig, config_path: PathBuf) -> Result<MountPlan, ArgumentError> {
    let bad = |line: String| Err(ArgumentError::Bad(line));
    let mut names = typed.names;
    let mountpoint = PathBuf::from(names.pop().unwrap_or_default());
    let typed_source = names.pop().filter(|source| !source.is_empty() && source != "brickfs");
    let (hosts, volume, subdirectory) = match &typed_source {
        None => (Vec::new(), default_volume(&config)?, Vec::new()),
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
        bg: false,
        consistency: Consistency::Coherent,
        poll: POLL_DEFAULT,
        async_dio: false,
        idmap: false,
        ino32: false,
        hides_snapshots: false,
        remount: false,
        kernel: KernelOptions::default(),
        is_helper: typed.mount_helper,
        fake: typed.foreground_or_fake && typed.mount_helper,
        namespace: typed.namespace.map(read_namespace).transpose()?,
        log_filter: typed.log_level.as_deref().map(read_log_level).transpose()?,
        foreground: typed.foreground || typed.foreground_or_fake,
        log_file: typed.log_file,
        status_fd: typed.status_fd,
    };
    for option in typed.options.iter().flat_map(|list| mount_options::split(list)) {
        if !apply_option(&mut plan, option)? && !typed.sloppy {
            return bad(format!("unknown mount option '{option}'; {}", mount_options::advice_for(option)));
        }
    }
    let is_strict = matches!(plan.consistency, Consistency::Strict | Consistency::Gateway);
    if plan.kernel.writeback && (is_strict || plan.kernel.flags.contains(rustix::mount::MountFlags::SYNCHRONOUS)) {
        return bad(
            "the mount option writeback cannot be combined with strict, gateway or sync; leave out writeback".into()
        );
    }
    match (&plan.socket, plan.bundle.take()) {
        (Some(_), Some(_)) => return bad("use either socket or bundle, not both".into()),
        // The one of the settings is for mounts that say neither.
        (None, None) => plan.socket = config.socket,
        (_, bundle) => plan.bundle = bundle.map(|path| whole("bundle", path)).transpose()?,
    }
    plan.poll = typed.poll.unwrap_or(plan.poll);
    if let Some(timeout) = typed.timeout {
        plan.timeout = read_timeout(&timeout.to_string())?;
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::mount::MountFlags;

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
            (p.volume.as_str(), p.subdirectory, p.kernel.flags),
            ("vol", vec!["sub".into(), "dir".into()], MountFlags::NODEV)
        );
        let p = plan(&["host1:7000,[fd00::1]:7001,host3:/vol", "/mnt", "-o", "config=/scratch/client.toml"]).unwrap();
        assert_eq!(
            (p.hosts, p.volume.as_str()),
            (vec![host("host1", 7000), host("fd00::1", 7001), TypedHost::parse("host3").unwrap()], "vol")
        );
        assert_eq!(p.config, Path::new("/scratch/client.toml"));
        assert!(plan(&["/mnt"]).unwrap().hosts.is_empty());
        let p = plan(&["h:/v", "/mnt", "-o", "ro,strict,timeout=0"]).unwrap();
        assert!(p.kernel.flags == MountFlags::RDONLY && p.consistency == Consistency::Strict && p.timeout.is_none());
        let consistency = |options| plan(&["h:/v", "/mnt", "-o", options]).ok().map(|plan| plan.consistency);
        assert_eq!(["gateway,strict", "strict,gateway"].map(consistency), [Some(Consistency::Gateway); 2]);
        assert_eq!(["loose,strict", "gateway,loose"].map(consistency), [None; 2]);
        assert_eq!(["writeback,strict", "gateway,writeback", "writeback,sync"].map(consistency), [None; 3]);
        assert!(!p.async_dio && plan(&["h:/v", "/mnt", "-o", "async_dio"]).unwrap().async_dio);
        assert!(p.poll && !plan(&["h:/v", "/mnt", "-o", "poll=off"]).unwrap().poll);
        assert!(plan(&["h:/v", "/mnt", "-o", "poll=on"]).unwrap().poll);
        assert!(!plan(&["h:/v", "/mnt", "-o", "poll=on", "--poll", "off"]).unwrap().poll);
    }

    #[test]
    fn dash_f_means_fake_only_for_a_mount_helper() {
        let direct = plan(&["h:/v", "/mnt", "-f", "-o", "rw"]).unwrap();
        assert!(direct.foreground && !direct.fake);
        assert!(plan(&["--mount-helper", "h:/v", "/mnt", "-f", "-o", "rw"]).unwrap().fake);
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
        assert!(bundle(&["--bundle", "b"]).unwrap_err().contains("an absolute path"));
        assert!(bundle(&["--bundle", "/b", "-o", "socket=/s"]).unwrap_err().contains("not both"));
        assert!(plan(&["h:/v", "/mnt", "--config", "client.toml"]).unwrap_err().contains("an absolute path"));
    }
}
