//! `brickctl mirror`: runs a mirror, shows its status, and switches between its sites.

use crate::args::{Format, Global, MirrorCommand, MirrorEnds, MirrorRun};
use crate::output::{confirm, print_done, print_error, print_json, size, table, write_out};
use crate::{Outcome, discovery};
use brickfs_admin::Door;
use brickfs_admin::clock::{date, span};
use brickfs_mirror::{Ends, Operator, Options, Status, Summary};
use std::time::Duration;

/// Runs a subcommand.
pub fn run(global: &Global, command: &MirrorCommand) -> anyhow::Result<Outcome> {
    let door = discovery::door_of(global)?;
    let done = |text: String| print_done(global, &text).map(|()| Outcome::Fine);
    match *command {
        MirrorCommand::Run(MirrorRun { ref ends, every, keep, copy, verify, bwlimit }) => {
            let options = Options { ends: ends_of(&door, ends)?, every, keep, copy, verify, bwlimit };
            brickfs_mirror::run(door, &options, &Console { global, target: &options.ends.target })
                .map(|()| Outcome::Fine)
        }
        MirrorCommand::TakeOver { ref volume, ref snapshot } => {
            brickfs_mirror::take_over(door, volume, snapshot.as_deref(), &Console { global, target: volume })?;
            done(format!("Volume '{volume}' has taken over: mount it, and make a new cluster backup."))
        }
        MirrorCommand::Return { ref ends, prepare, copy, bwlimit } => {
            let options =
                Options { ends: ends_of(&door, ends)?, every: None, keep: None, copy, verify: false, bwlimit };
            let Ends { volume, target, .. } = &options.ends;
            let sent = size(brickfs_mirror::give_back(door, &options, prepare, &Console { global, target })?);
            done(match prepare {
                true => format!("Volume '{volume}' has fetched {sent}, and is read-only until the return."),
                false => format!("Volume '{volume}' has fetched {sent}, and is mirrored to {target} again."),
            })
        }
        MirrorCommand::Remove { ref volume, ref partner } => {
            brickfs_mirror::remove(door, volume, partner.as_deref(), &Console { global, target: volume })?;
            done("The mirror is removed at this site.".to_owned())
        }
        MirrorCommand::Status { ref ends, check, max_age } => {
            let status = brickfs_mirror::status(door.clone(), &ends_of(&door, ends)?, max_age)?;
            match global.output {
                Format::Json => print_json(&status)?,
                Format::Text => write_out(&describe(&status))?,
            }
            Ok(if check && !status.healthy { Outcome::Degraded } else { Outcome::Fine })
        }
    }
}

fn ends_of(door: &Door, args: &MirrorEnds) -> anyhow::Result<Ends> {
    let (target, stored_bundle) = match &args.target {
        Some(target) => (target.clone(), None),
        None => brickfs_mirror::stored_target(door.clone(), &args.volume)?,
    };
    let target_bundle = args.target_bundle.clone().or(stored_bundle);
    Ok(Ends { volume: args.volume.clone(), target, target_bundle, state_dir: args.state_dir.clone() })
}

/// Asks and reports on the standard streams.
struct Console<'a> {
    global: &'a Global,
    target: &'a str,
}

impl Operator for Console<'_> {
    fn confirm(&self, effect: &str) -> anyhow::Result<()> {
        confirm(self.global, &format!("{effect} Continue?"))
    }

    fn finished(&self, summary: &Summary) -> anyhow::Result<()> {
        let Summary { snapshot, counts, seconds } = summary;
        write_out(&match self.global.output {
            Format::Json => format!("{}\n", serde_json::to_string(summary)?),
            Format::Text => format!(
                "{}@{snapshot} is complete: {} changes, {} sent, in {}.\n",
                self.target,
                counts.changes,
                size(counts.sent_bytes),
                span(Duration::from_secs_f64(*seconds))
            ),
        })
    }

    fn retrying(&self, error: &anyhow::Error, pause: Duration) {
        _ = print_error(self.global.output, &format!("{error:#}; the next attempt follows in {}", span(pause)), 1);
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
