//! `brickctl mirror`: runs a mirror, and shows its status.

use crate::args::{Format, Global, MirrorCommand, MirrorEnds, MirrorRun};
use crate::output::{confirm, print_error, print_json, size, table, write_out};
use crate::{Outcome, discovery};
use brickfs_admin::clock::{date, span};
use brickfs_mirror::{Ends, Operator, Options, Status, Summary};
use std::time::Duration;

/// Runs a subcommand.
pub fn run(global: &Global, command: &MirrorCommand) -> anyhow::Result<Outcome> {
    let door = discovery::door_of(global)?;
    match *command {
        MirrorCommand::Run(MirrorRun { ref ends, every, keep, copy, verify, bwlimit }) => {
            let options = Options { ends: ends_of(ends), every, keep, copy, verify, bwlimit };
            brickfs_mirror::run(door, &options, &Console { global, ends }).map(|()| Outcome::Fine)
        }
        MirrorCommand::Status { ref ends, check, max_age } => {
            let status = brickfs_mirror::status(door, &ends_of(ends), max_age)?;
            match global.output {
                Format::Json => print_json(&status)?,
                Format::Text => write_out(&describe(&status))?,
            }
            Ok(if check && !status.healthy { Outcome::Degraded } else { Outcome::Fine })
        }
    }
}

fn ends_of(args: &MirrorEnds) -> Ends {
    Ends {
        volume: args.volume.clone(),
        target: args.target.clone(),
        target_bundle: args.target_bundle.clone(),
        state_dir: args.state_dir.clone(),
    }
}

/// Asks and reports on the standard streams.
struct Console<'a> {
    global: &'a Global,
    ends: &'a MirrorEnds,
}

impl Operator for Console<'_> {
    fn confirm_overwrite(&self) -> anyhow::Result<()> {
        let (source, target) = (&self.ends.volume, &self.ends.target);
        confirm(
            self.global,
            &format!("This overwrites or deletes all in '{target}' that differs from '{source}'. Continue?"),
        )
    }

    fn finished(&self, summary: &Summary) -> anyhow::Result<()> {
        let Summary { snapshot, counts, seconds } = summary;
        write_out(&match self.global.output {
            Format::Json => format!("{}\n", serde_json::to_string(summary)?),
            Format::Text => format!(
                "{}@{snapshot} is complete: {} changes, {} sent, in {}.\n",
                self.ends.target,
                counts.changes,
                size(counts.sent_bytes),
                span(Duration::from_secs_f64(*seconds))
            ),
        })
    }

    fn retrying(&self, error: &anyhow::Error, pause: Duration) {
        print_error(self.global.output, &format!("{error:#}; the next attempt follows in {}", span(pause)), 1);
    }
}

fn describe(status: &Status) -> String {
    let seconds = |seconds: Option<u64>| seconds.map(|seconds| span(Duration::from_secs(seconds)));
    let error = status.last_error.as_ref().map(|error| format!("{}: {}", date(error.at_ms), error.text));
    let lines = [
        ("Last good copy:", status.snapshot.clone()),
        ("Age:", seconds(status.age_s)),
        ("Interval:", seconds(status.interval_s)),
        ("Last error:", error),
    ];
    let lines = lines.into_iter().chain(status.problems.iter().map(|problem| ("Problem:", Some(problem.clone()))));
    table(&lines.map(|(label, value)| vec![label.to_owned(), value.unwrap_or("none".to_owned())]).collect::<Vec<_>>())
}
