//! Logs to standard error. If that is systemd's journal, each line starts with its priority (sd-daemon(3)), so that
//! `journalctl -p warning` works, and has no time of its own.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::MakeWriter;

/// Starts the log of this process.
pub fn start(filter: EnvFilter, has_colours: bool) {
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(has_colours);
    if !is_journal() {
        return builder.with_writer(io::stderr).init();
    }
    builder.without_time().with_writer(Journal(Level::INFO)).init();
    std::panic::set_hook(Box::new(|panic| {
        print_error(&format!("thread '{}' {panic}", std::thread::current().name().unwrap_or_default()));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            print_error(&backtrace.to_string());
        }
    }));
}

/// Prints why the program fails, whether or not the log has been started.
pub fn print_error(message: &str) {
    match is_journal() {
        true => drop(Journal(Level::ERROR).write_all(message.as_bytes())),
        false => eprintln!("{message}"),
    }
}

/// The severity of a level in syslog(3).
pub fn severity(level: Level) -> i32 {
    match level {
        Level::ERROR => libc::LOG_ERR,
        Level::WARN => libc::LOG_WARNING,
        Level::INFO => libc::LOG_INFO,
        _ => libc::LOG_DEBUG,
    }
}

/// The variable alone proves nothing: processes with a redirected standard error inherit it too.
fn is_journal() -> bool {
    #[allow(clippy::disallowed_methods, reason = "systemd sets JOURNAL_STREAM")]
    let Ok(stream) = std::env::var("JOURNAL_STREAM") else { return false };
    rustix::fs::fstat(io::stderr()).is_ok_and(|stat| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
}

struct Journal(Level);

impl MakeWriter<'_> for Journal {
    type Writer = Journal;

    fn make_writer(&self) -> Journal {
        Journal(self.0)
    }

    fn make_writer_for(&self, metadata: &Metadata<'_>) -> Journal {
        Journal(*metadata.level())
    }
}

impl Write for Journal {
    /// `tracing_subscriber` passes a whole event in one call.
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let (text, prefix) = (String::from_utf8_lossy(event), format!("<{}>", severity(self.0)));
        let lines: String = text.trim().lines().flat_map(|line| [prefix.as_str(), line, "\n"]).collect();
        io::stderr().write_all(lines.as_bytes()).map(|()| event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
