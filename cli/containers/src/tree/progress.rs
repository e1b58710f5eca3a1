//! The progress bar of a long copy.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use std::io::{self, IsTerminal as _, Read};

const WITH_TOTAL: &str = "{msg} [{wide_bar}] {bytes}/{total_bytes} {bytes_per_sec}, {eta} left";
const WITHOUT_TOTAL: &str = "{msg} {spinner} {bytes} {bytes_per_sec}";

/// Counts bytes, and draws them on standard error if that is a terminal.
#[derive(Clone)]
pub struct Progress(ProgressBar);

impl Progress {
    /// `total` is called only if a bar is drawn, because it may have to scan a tree.
    pub fn start(label: &str, total: impl FnOnce() -> Option<u64>) -> Progress {
        if !io::stderr().is_terminal() {
            return Progress::hidden();
        }
        let (bar, template) = match total() {
            Some(total) => (ProgressBar::new(total), WITH_TOTAL),
            None => (ProgressBar::no_length(), WITHOUT_TOTAL),
        };
        let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = bar.with_style(style.progress_chars("=> ")).with_message(label.to_owned());
        Progress(bar.with_finish(ProgressFinish::AndClear))
    }

    /// Draws nothing, but still notices an interrupt.
    pub fn hidden() -> Progress {
        Progress(ProgressBar::hidden())
    }

    /// Adds bytes. Fails once the user has interrupted the command.
    pub fn advance(&self, bytes: u64) -> io::Result<()> {
        self.0.inc(bytes);
        brickfs_admin::interrupts::check()
    }

    /// Counts the bytes that are read from `input`.
    pub fn reading(&self, input: impl Read) -> impl Read {
        self.0.wrap_read(input)
    }
}
