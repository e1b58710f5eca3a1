//! Watches the GlusterFS clients during a run. GlusterFS leaves the files of a missing brick out without an error, and the brick
//! may be back by the end of the run.

use crate::gluster::Volume;
use crate::node::Node;
use crate::report::Report;
use anyhow::bail;
use std::sync::OnceLock;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

/// Shorter than the seconds that a client waits before it connects to a lost brick again.
const INTERVAL: Duration = Duration::from_millis(500);

pub struct Watch<'a> {
    volume: &'a Volume,
    roots: Vec<&'a Node>,
    alarm: OnceLock<String>,
}

impl<'a> Watch<'a> {
    pub fn new(volume: &'a Volume, roots: Vec<&'a Node>) -> Watch<'a> {
        Watch { volume, roots, alarm: OnceLock::new() }
    }

    /// Checks the clients now. Returns whether this and all earlier checks have passed.
    pub fn check(&self) -> bool {
        if let Err(error) = self.roots.iter().try_for_each(|root| self.volume.check(root)) {
            self.alarm.get_or_init(|| format!("{error:#}"));
        }
        !self.has_alarm()
    }

    pub fn has_alarm(&self) -> bool {
        self.alarm.get().is_some()
    }

    /// Checks once more, and fails if any check has.
    pub fn verdict(&self) -> anyhow::Result<()> {
        self.check();
        match self.alarm.get() {
            Some(alarm) => bail!("{alarm}"),
            None => Ok(()),
        }
    }

    /// Checks the clients and shows the progress while `work` runs.
    pub fn during<T>(&self, report: &Report, work: impl FnOnce() -> T) -> T {
        let (running, ended) = mpsc::channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(move || {
                while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    self.check();
                    report.progress();
                }
            });
            let result = work();
            drop(running);
            result
        })
    }
}
