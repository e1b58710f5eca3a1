//! The settings of the `brickd` process: command line over TOML file over defaults, all checked before
//! anything starts.

use crate::manager::CERTIFICATE_LIFE_S;
use crate::manager::peers::protocol;
use crate::metrics::parse_setting;
use crate::security::accept::Limits;
use anyhow::{Context as _, anyhow, bail};
use brickfs_cluster::state::{ADDRESSES_MAX, NodeRole};
use brickfs_common::cluster::address::{DEFAULT_PORT, parse_address};
use brickfs_common::spelling::{parse_seconds, parse_switch};
use brickfs_common::versions::Versions;
use brickfs_common::volume_spec::is_node_name;
use brickfs_host::config_file::{self, SERVER_CONFIG, SERVER_KEYS, Setting};
use brickfs_host::{ip, listener, log_filter};
use clap::Parser;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

const DEFAULT_STATE: &str = "/var/lib/brickfs";
const DEFAULT_SOCKET: &str = "/run/brickfs/brickd.sock";
/// openraft says again and again that a node is away, and so does this project once.
const DEFAULT_LOG: &str = "info,openraft=off";
/// What nice(2) knows.
const NICE: std::ops::RangeInclusive<i32> = -20..=19;
/// A second is what a test may want; more than the authority lasts, nobody gets.
const CERTIFICATE_LIFE_RANGE_S: std::ops::RangeInclusive<u64> = 5..=3_650 * 24 * 3_600;
/// A Unix socket's path has at most 107 bytes.
const SOCKET_PATH_MAX_BYTES: usize = 107;

/// brickd: serves the bricks of this node
#[derive(Parser, Debug, Default)]
#[command(name = "brickd", version, after_help = "Try 'brickctl playground start' for a cluster on one machine.")]
struct Args {
    /// State directory [default: /var/lib/brickfs]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// Unix socket to listen on [default: /run/brickfs/brickd.sock]
    #[arg(long, value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Name of this node [default: its stored name, or the host name on first start]
    #[arg(long, value_name = "NAME")]
    node_name: Option<String>,
    /// Busy-poll briefly for the next request before sleeping. This lowers latency on virtual machines and backs
    /// off when other processes need the CPU [default: on]
    #[arg(long, value_name = "on|off", value_parser = parse_switch)]
    poll: Option<bool>,
    /// Niceness of the file-serving thread, from -20 to 19 [default: -5 if permitted, otherwise the niceness that
    /// brickd was started with]
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    nice: Option<i32>,
    /// Threads for the TLS, decoding and hashing of large transfers, from 0 to 64 [default: one for each CPU, up to 8;
    /// 0 with a single CPU]
    #[arg(long, value_name = "N")]
    io_threads: Option<usize>,
    /// TLS listener for other nodes and remote clients, or none to use only the Unix socket
    /// [default: port 24180 on all addresses]
    #[arg(long, value_name = "ADDRESS:PORT|none")]
    listen: Option<String>,
    /// Address at which other nodes and clients reach this node; can be repeated [default: the listen address, or
    /// the source address of the default route]
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Vec<String>,
    /// Source address for connections to other nodes [default: chosen by the routing table]
    #[arg(long, value_name = "ADDRESS")]
    connect_from: Option<IpAddr>,
    /// Join as a witness, a node that votes but holds no bricks
    #[arg(long)]
    witness: bool,
    /// Lifetime of the certificates that this node signs, in seconds or with a unit [default: 90d]
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    certificate_life_s: Option<u64>,
    /// Status page and Prometheus metrics, or none. A loopback address serves plain HTTP; any other address
    /// requires TLS with a scraper, administrator or node certificate [default:
    /// 127.0.0.1:24181 if the node listens on port 24180, otherwise none]
    #[arg(long, value_name = "ADDRESS:PORT|none")]
    metrics: Option<String>,
    /// Newest protocol version to speak with other nodes. Set it to that of the previous release during an upgrade, to keep
    /// a rollback possible [default: the newest]
    #[arg(long, value_name = "N")]
    max_protocol: Option<u32>,
    /// Most network connections of mounts, of which remote mounts get seven eighths, one each [default: 1024]
    #[arg(long, value_name = "N")]
    max_connections: Option<usize>,
    /// Most mounts that use the same client bundle [default: 16]
    #[arg(long, value_name = "N")]
    max_client_mounts: Option<usize>,
    /// Configuration file; its keys and values are spelled like these flags, as in node-name = "n1"
    /// [default: /etc/brickfs/brickd.toml if it exists]
    #[arg(long, value_name = "TOML")]
    config: Option<PathBuf>,
    /// Check the flags and the configuration file, then exit without starting
    #[arg(long)]
    check_config: bool,
    /// Log level (error, warn, info, debug, trace or off; GlusterFS's WARNING, CRITICAL and NONE work too), or a filter
    /// such as info,brickfs_server=debug [default: info,openraft=off]
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
}

/// The highest value of `max_connections` and `max_client_mounts`.
const CONNECTIONS_MAX: usize = 65_536;
/// The highest value of `io_threads`, and its highest default.
const IO_THREADS_MAX: usize = 64;
const DEFAULT_IO_THREADS_MAX: usize = 8;

/// For each key that was taken from the configuration file, the place where it is written.
#[derive(Default)]
struct Places(BTreeMap<&'static str, String>);

impl Places {
    /// Adds the file and line to an error about `key`, unless its value came from a flag.
    fn locate<T>(&self, key: &str, result: anyhow::Result<T>) -> anyhow::Result<T> {
        result.map_err(|error| match self.0.get(key) {
            Some(place) => {
                let text = format!("{error:#}");
                anyhow!("{place}: {}", text.strip_prefix(&format!("{key} ")).unwrap_or(&text))
            }
            None => error,
        })
    }
}

/// The settings in force.
#[derive(Debug, PartialEq, Eq)]
pub struct Config {
    /// Directory of this node's state.
    pub state: PathBuf,
    /// Unix socket to listen on.
    pub socket: PathBuf,
    /// The node's name where one was given.
    pub node_name: Option<String>,
    /// Log filter.
    pub log: String,
    /// Poll before sleeping.
    pub poll: bool,
    /// Niceness of the thread that serves, where one was given.
    pub nice: Option<i32>,
    /// Threads for connections that carry bulk data.
    pub io_threads: usize,
    /// Where to listen for other nodes and clients; `None` for the Unix socket alone.
    pub listen: Option<SocketAddr>,
    /// `host:port` where they reach this node; none where it does not listen.
    pub addresses: Vec<String>,
    /// `addresses` is only the host name, because none was configured and there is no default route.
    pub is_address_guessed: bool,
    /// The listen address, if it is a wildcard and `advertise` is not set. The node may then choose its address.
    pub free_listener: Option<SocketAddr>,
    /// Own address of connections to other nodes.
    pub connect_from: Option<IpAddr>,
    /// What this node is for in a cluster that it joins.
    pub role: NodeRole,
    /// How long the certificates last that this node signs.
    pub certificate_life: Duration,
    /// Where metrics are read.
    pub metrics: Option<SocketAddr>,
    /// The peer protocol versions that this node speaks.
    pub protocol: Versions,
    /// Most network connections.
    pub max_connections: usize,
    /// Most mounts of one remote client.
    pub max_client_mounts: usize,
    /// Exit once the settings are checked.
    pub is_check_only: bool,
}

impl Config {
    /// The limits on network connections.
    pub fn limits(&self) -> Limits {
        Limits { connections_max: self.max_connections, of_client_max: self.max_client_mounts, ..Limits::default() }
    }

    /// Reads command line and file. Ends the process for `--help` and bad usage.
    pub fn load() -> anyhow::Result<Config> {
        brickfs_packaging::write_manual_if_asked::<Args>(8);
        let args = Args::parse();
        brickfs_host::client_lease::from_environment().map_err(anyhow::Error::msg)?;
        let file = match &args.config {
            Some(path) => config_file::read(path, SERVER_KEYS)?,
            None if Path::new(SERVER_CONFIG).exists() => config_file::read(Path::new(SERVER_CONFIG), SERVER_KEYS)?,
            None => Vec::new(),
        };
        merge(args, &file)
    }
}

/// Takes a setting of the file as if it were a flag. Returns false if the flag was given too, and so overrides it.
fn apply(args: &mut Args, setting: &Setting) -> anyhow::Result<bool> {
    fn fill<T>(flag: &mut Option<T>, value: T) -> bool {
        let is_unset = flag.is_none();
        flag.get_or_insert(value);
        is_unset
    }
    fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
        text.parse().map_err(|_| format!("'{text}' is not a whole number in the allowed range"))
    }
    let ip = |text: &str| text.parse().map_err(|_| format!("'{text}' is not an IP address"));
    Ok(match setting.key {
        "state" => fill(&mut args.state, setting.text()?.into()),
        "socket" => fill(&mut args.socket, setting.text()?.into()),
        "node_name" => fill(&mut args.node_name, setting.text()?),
        "log" => fill(&mut args.log, setting.text()?),
        "poll" => fill(&mut args.poll, setting.parse(parse_switch)?),
        "nice" => fill(&mut args.nice, setting.parse(number)?),
        "io_threads" => fill(&mut args.io_threads, setting.parse(number)?),
        "listen" => fill(&mut args.listen, setting.text()?),
        "connect_from" => fill(&mut args.connect_from, setting.parse(ip)?),
        "certificate_life_s" => fill(&mut args.certificate_life_s, setting.parse(parse_seconds)?),
        "metrics" => fill(&mut args.metrics, setting.text()?),
        "max_protocol" => fill(&mut args.max_protocol, setting.parse(number)?),
        "max_connections" => fill(&mut args.max_connections, setting.parse(number)?),
        "max_client_mounts" => fill(&mut args.max_client_mounts, setting.parse(number)?),
        "witness" => {
            args.witness |= setting.parse(parse_switch)?;
            true
        }
        "advertise" if args.advertise.is_empty() => {
            args.advertise.clone_from(&setting.values);
            true
        }
        "advertise" => false,
        _ => bail!("{}: brickd does not use this key", setting.place),
    })
}

fn merge(mut args: Args, file: &[Setting]) -> anyhow::Result<Config> {
    let mut places = Places::default();
    for setting in file {
        if apply(&mut args, setting)? {
            places.0.insert(setting.key, setting.place.clone());
        }
    }
    for address in [&mut args.listen, &mut args.metrics].into_iter().flatten() {
        if address.eq_ignore_ascii_case("none") {
            address.make_ascii_lowercase();
        }
    }
    let listen = places.locate("listen", parse_listen(args.listen.as_deref()))?;
    let is_configured = !args.advertise.is_empty();
    let addresses = places.locate("advertise", addresses_of(listen, args.advertise))?;
    let config = Config {
        listen,
        is_address_guessed: !is_configured && addresses.iter().any(|address| address.parse::<SocketAddr>().is_err()),
        free_listener: listen.filter(|listen| !is_configured && listen.ip().is_unspecified()),
        addresses,
        protocol: places.locate("max_protocol", protocol::limited_to(args.max_protocol))?,
        connect_from: args.connect_from,
        role: if args.witness { NodeRole::Witness } else { NodeRole::Server },
        certificate_life: Duration::from_secs(args.certificate_life_s.unwrap_or(CERTIFICATE_LIFE_S)),
        metrics: places.locate("metrics", parse_setting(args.metrics.as_deref(), listen))?,
        state: args.state.unwrap_or_else(|| DEFAULT_STATE.into()),
        socket: args.socket.unwrap_or_else(|| DEFAULT_SOCKET.into()),
        node_name: args.node_name,
        log: args.log.unwrap_or_else(|| DEFAULT_LOG.to_owned()),
        poll: args.poll.unwrap_or(true),
        nice: args.nice,
        io_threads: args.io_threads.unwrap_or_else(default_io_threads),
        max_connections: args.max_connections.unwrap_or(Limits::default().connections_max),
        max_client_mounts: args.max_client_mounts.unwrap_or(Limits::default().of_client_max),
        is_check_only: args.check_config,
    };
    check(&config, &places)?;
    Ok(config)
}

/// With one CPU, a change of threads gains nothing.
fn default_io_threads() -> usize {
    match std::thread::available_parallelism().map_or(1, usize::from) {
        1 => 0,
        cpus => cpus.min(DEFAULT_IO_THREADS_MAX),
    }
}

fn check(config: &Config, places: &Places) -> anyhow::Result<()> {
    let refuse = |key: &str, text: String| places.locate(key, Err(anyhow!(text)));
    if let Some(nice) = config.nice.filter(|nice| !NICE.contains(nice)) {
        return refuse("nice", format!("nice must be from {} to {}, not {nice}", NICE.start(), NICE.end()));
    }
    if config.io_threads > IO_THREADS_MAX {
        let text = format!("io_threads must be from 0 to {IO_THREADS_MAX}, not {}", config.io_threads);
        return refuse("io_threads", text);
    }
    for (key, value, min) in
        [("max_connections", config.max_connections, 256), ("max_client_mounts", config.max_client_mounts, 1)]
    {
        if !(min..=CONNECTIONS_MAX).contains(&value) {
            return refuse(key, format!("{key} must be from {min} to {CONNECTIONS_MAX}, not {value}"));
        }
    }
    if let (Some(metrics), Some(listen)) = (config.metrics, config.listen)
        && listener::overlap(metrics, listen)
    {
        let text = format!("metrics must have another port than listen, which is {listen}");
        return refuse("metrics", text);
    }
    let (life_s, range) = (config.certificate_life.as_secs(), CERTIFICATE_LIFE_RANGE_S);
    if !range.contains(&life_s) {
        let text = format!("certificate_life_s must be from {} to {}, not {life_s}", range.start(), range.end());
        return refuse("certificate_life_s", text);
    }
    for (key, path) in [("state", &config.state), ("socket", &config.socket)] {
        if !path.is_absolute() {
            return refuse(key, format!("{key} must be an absolute path, not '{}'", path.display()));
        }
    }
    if config.socket.as_os_str().len() > SOCKET_PATH_MAX_BYTES {
        let path = config.socket.display();
        return refuse("socket", format!("the socket path {path} is longer than {SOCKET_PATH_MAX_BYTES} bytes"));
    }
    if let Some(name) = config.node_name.as_deref().filter(|name| !is_node_name(name)) {
        let text = format!("'{name}' is not a valid node name: use letters, digits, '.', '_' or '-'");
        return refuse("node_name", text);
    }
    match log_filter::normalize(&config.log) {
        Err(error) if places.0.contains_key("log") => refuse("log", error.to_string()),
        result => result.map(drop).context("log"),
    }
}

fn parse_listen(text: Option<&str>) -> anyhow::Result<Option<SocketAddr>> {
    match text {
        None => Ok(Some(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), DEFAULT_PORT))),
        Some("none") => Ok(None),
        Some(text) => match text.parse::<SocketAddr>() {
            Ok(address) if address.port() != 0 => Ok(Some(address)),
            _ => bail!("listen must be a numeric ADDRESS:PORT, such as 192.0.2.1:24180, or none, not '{text}'"),
        },
    }
}

fn addresses_of(listen: Option<SocketAddr>, advertise: Vec<String>) -> anyhow::Result<Vec<String>> {
    let Some(listen) = listen else {
        if let Some(address) = advertise.first() {
            bail!("advertise '{address}' cannot be combined with listen none: nobody could connect");
        }
        return Ok(Vec::new());
    };
    if !advertise.is_empty() {
        if advertise.len() > ADDRESSES_MAX {
            bail!("advertise takes at most {ADDRESSES_MAX} addresses, not {}", advertise.len());
        }
        advertise.iter().try_for_each(|address| parse_address(address).map(drop))?;
        return Ok(advertise);
    }
    let ip = if listen.ip().is_unspecified() { own_ip() } else { Some(listen.ip()) };
    let name = || rustix::system::uname().nodename().to_string_lossy().into_owned();
    Ok(vec![match ip {
        Some(ip) => SocketAddr::new(ip, listen.port()).to_string(),
        None => format!("{}:{}", name(), listen.port()),
    }])
}

/// The address that this machine goes out by: what the routes say for one that is reserved for documents. Nothing is
/// sent.
fn own_ip() -> Option<IpAddr> {
    ip::source_for(Ipv4Addr::new(192, 0, 2, 1).into())
        .or_else(|| ip::source_for(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_wins_over_the_file_and_the_file_over_the_defaults() {
        let file =
            config_file::parse("f", "state = '/s'\nlog = 'debug'\nnice = -20\nio-threads = 13", SERVER_KEYS).unwrap();
        let args = Args { log: Some("warn".to_owned()), ..Args::default() };
        let config = merge(args, &file).unwrap();
        assert_eq!(config.state, Path::new("/s"));
        assert_eq!(config.socket, Path::new(DEFAULT_SOCKET));
        assert_eq!(config.log, "warn");
        assert_eq!(config.nice, Some(-20));
        assert_eq!(config.io_threads, 13);
    }

    #[test]
    fn bad_settings_are_refused() {
        assert!(config_file::parse("f", "colour = 'red'", SERVER_KEYS).is_err());
        let with = |args: Args| merge(args, &[]);
        assert!(with(Args { state: Some("relative".into()), ..Args::default() }).is_err());
        assert!(with(Args { socket: Some(format!("/{}", "x".repeat(120)).into()), ..Args::default() }).is_err());
        assert!(with(Args { node_name: Some("a:b".into()), ..Args::default() }).is_err());
        assert!(with(Args { io_threads: Some(65), ..Args::default() }).is_err());
        assert!(with(Args { nice: Some(-21), ..Args::default() }).is_err());
        assert!(with(Args { listen: Some("host:1".into()), ..Args::default() }).is_err());
        assert!(with(Args { listen: Some("127.0.0.1:0".into()), ..Args::default() }).is_err());
        assert!(with(Args { advertise: vec!["x".into()], ..Args::default() }).is_err());
        let none = Args { listen: Some("none".into()), advertise: vec!["h:1".into()], ..Args::default() };
        assert!(with(none).is_err(), "nobody could connect");
        assert!(with(Args { metrics: Some("localhost:9".into()), ..Args::default() }).is_err());
        assert!(with(Args { certificate_life_s: Some(1), ..Args::default() }).is_err());
    }

    #[test]
    fn others_are_told_where_this_node_listens() {
        let with = |args: Args| merge(args, &[]).unwrap();
        let all = with(Args::default());
        assert_eq!(all.listen.unwrap().port(), DEFAULT_PORT);
        assert_eq!(all.addresses.len(), 1);
        parse_address(&all.addresses[0]).unwrap();
        let one = with(Args { listen: Some("[::1]:7".into()), ..Args::default() });
        assert_eq!((one.listen, one.addresses), ("[::1]:7".parse().ok(), vec!["[::1]:7".to_owned()]));
        let told = with(Args { advertise: vec!["a.example:9".into(), "10.0.0.1:9".into()], ..Args::default() });
        assert_eq!(told.addresses, ["a.example:9", "10.0.0.1:9"]);
        let none = with(Args { listen: Some("none".into()), ..Args::default() });
        assert_eq!((none.listen, none.addresses.len()), (None, 0));
    }
}
