//! What the user sees: differences on standard output, and progress, problems and the summary on standard error.

use crate::node::{Fault, shown};
use crate::pool::lock;
use brickfs_common::size_text::size;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

const FIRST_LINE_AFTER: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(30);
const ERASE_LINE: &str = "\r\x1b[K";

#[derive(Clone, Copy, Default)]
pub struct Counts {
    /// Names whose state was taken down for the marker.
    pub surveyed: u64,
    pub checked: u64,
    pub updated: u64,
    pub removed: u64,
    /// File data from the source.
    pub read: u64,
    pub written: u64,
    pub differences: u64,
    pub vanished: u64,
    pub failed: u64,
}

pub struct Report {
    start: Instant,
    is_comparison: bool,
    is_terminal: bool,
    counts: Mutex<Counts>,
    /// When the next line of progress is due. Its lock keeps lines from mixing, and is taken before that of `counts`.
    next_line: Mutex<Duration>,
}

impl Report {
    pub fn new(is_comparison: bool) -> Report {
        Report {
            start: Instant::now(),
            is_comparison,
            is_terminal: io::stderr().is_terminal(),
            counts: Mutex::default(),
            next_line: Mutex::new(FIRST_LINE_AFTER),
        }
    }

    pub fn count(&self, change: impl FnOnce(&mut Counts)) {
        change(&mut lock(&self.counts));
    }

    pub fn counts(&self) -> Counts {
        *lock(&self.counts)
    }

    pub fn difference(&self, what: &str, path: &Path) {
        self.count(|counts| counts.differences += 1);
        let _output = lock(&self.next_line);
        self.write("");
        // The exit code reports the difference even if nobody reads this.
        writeln!(io::stdout(), "{what}: {}", shown(path)).ok();
    }

    pub fn fault(&self, path: &Path, fault: &Fault) {
        self.count(|counts| match fault {
            Fault::Vanished => counts.vanished += 1,
            Fault::Failed(_) => counts.failed += 1,
        });
        self.say(&format!("{}: {fault}", shown(path)));
    }

    pub fn say(&self, line: &str) {
        let _output = lock(&self.next_line);
        self.write(&format!("brickfs-gluster-copy: {line}\n"));
    }

    /// Rewrites the line of progress on a terminal, or adds one to a log if that is due.
    pub fn progress(&self) {
        let (mut next_line, elapsed) = (lock(&self.next_line), self.start.elapsed());
        if elapsed < *next_line {
            return;
        }
        let Counts { surveyed, checked, read, written, .. } = self.counts();
        let rate = size((read as f64 / elapsed.as_secs_f64()) as u64);
        let mut line = format!("{}: ", duration(elapsed));
        line += &match (checked, surveyed) {
            (0, 1..) => format!("{} of the target checked for changes", counted(surveyed, "name")),
            _ => format!("{}, {} read ({rate}/s), {} written", counted(checked, "name"), size(read), size(written)),
        };
        if !self.is_terminal {
            line.push('\n');
            *next_line = elapsed + LOG_INTERVAL;
        }
        self.write(&line);
    }

    pub fn summary(&self) {
        let Counts { checked, updated, removed, read, written, differences, .. } = self.counts();
        let (time, read, written) = (duration(self.start.elapsed()), size(read), size(written));
        let (names, differences) = (counted(checked, "name"), counted(differences, "difference"));
        let _output = lock(&self.next_line);
        self.write(&if self.is_comparison {
            format!("Compared {names} in {time}: {differences}, {read} read.\n")
        } else {
            format!(
                "Checked {names} in {time}: {updated} updated, {removed} removed, {read} read, {written} written.\n"
            )
        });
    }

    fn write(&self, text: &str) {
        let erase = if self.is_terminal { ERASE_LINE } else { "" };
        // A closed terminal must not end a copy.
        io::stderr().write_all(format!("{erase}{text}").as_bytes()).ok();
    }
}

pub fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn duration(time: Duration) -> String {
    let seconds = time.as_secs();
    format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
}
