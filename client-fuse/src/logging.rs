//! The log of a mount: a file if one is named, else standard error in the foreground and syslog in the background.

use crate::cli::MountPlan;
use anyhow::Context as _;
use brickfs_client::stderr_log;
use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use tracing::Metadata;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

/// journald and syslog daemons both listen here.
const SYSLOG_SOCKET: &str = "/dev/log";

/// Starts logging. `log-level` takes precedence over the environment variable `BRICKFS_LOG`.
pub fn start(plan: &MountPlan, is_background: bool) -> anyhow::Result<()> {
    #[allow(clippy::disallowed_methods, reason = "BRICKFS_LOG is a documented setting")]
    let filter = match (&plan.log_filter, std::env::var("BRICKFS_LOG")) {
        (Some(filter), _) => filter.clone(),
        (None, Ok(filter)) => brickfs_client::log_filter::normalize(&filter).context("BRICKFS_LOG")?,
        (None, Err(_)) => "info".to_owned(),
    };
    let filter = EnvFilter::try_new(&filter).with_context(|| format!("bad log filter '{filter}'"))?;
    let builder = |filter: EnvFilter| tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false);
    match &plan.log_file {
        Some(path) => {
            let file = std::fs::OpenOptions::new()
                .create(true)
                .append(true)
                .open(path)
                .with_context(|| format!("cannot open the log file {}", path.display()))?;
            builder(filter).with_writer(std::sync::Mutex::new(file)).init();
        }
        None if is_background => builder(filter).without_time().with_writer(Syslog::new(&plan.mountpoint)?).init(),
        None => stderr_log::start(filter, false),
    }
    if is_background {
        // Standard error is /dev/null.
        std::panic::set_hook(Box::new(|panic| tracing::error!("{panic}")));
    }
    Ok(())
}

/// Sends each event as one datagram. Unlike syslog(3) it never blocks: the syslog daemon may itself be writing to this mount.
/// Events are dropped while no daemon listens or its queue is full.
struct Syslog {
    socket: UnixDatagram,
    tag: String,
}

impl Syslog {
    fn new(mountpoint: &Path) -> anyhow::Result<Syslog> {
        let socket = UnixDatagram::unbound().context("cannot create a socket for syslog")?;
        socket.set_nonblocking(true).context("cannot configure the socket for syslog")?;
        let mountpoint = mountpoint.display().to_string();
        Ok(Syslog { socket, tag: format!("brickfs[{}]: {}:", std::process::id(), mountpoint.escape_debug()) })
    }
}

struct SyslogEvent<'a> {
    syslog: &'a Syslog,
    severity: i32,
}

impl<'a> MakeWriter<'a> for Syslog {
    type Writer = SyslogEvent<'a>;

    fn make_writer(&'a self) -> SyslogEvent<'a> {
        SyslogEvent { syslog: self, severity: libc::LOG_INFO }
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> SyslogEvent<'a> {
        SyslogEvent { syslog: self, severity: stderr_log::severity(*metadata.level()) }
    }
}

impl Write for SyslogEvent<'_> {
    /// `tracing_subscriber` passes a whole event in one call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let (priority, text) = (libc::LOG_DAEMON | self.severity, String::from_utf8_lossy(event));
        let message = format!("<{priority}>{} {}", self.syslog.tag, text.trim());
        self.syslog.socket.send_to(message.as_bytes(), SYSLOG_SOCKET).ok();
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
