//! `brickctl snapshot`. The cluster does the work in the background: interrupting a command does not stop it.

use crate::admin::{call, unexpected};
use crate::args::{Format, Global, SnapshotCommand};
use crate::output::{confirm, confirm_on_terminal, print_done, print_json, table, write_out};
use crate::{Outcome, clock, playground, progress};
use anyhow::{bail, ensure};
use brickfs_common::cluster::admin::{AdminCall, AdminResult};
use brickfs_common::snapshot::report::{SnapshotOrder, SnapshotReport, SnapshotRow};
use brickfs_common::volume_spec::shorten;
use std::io::IsTerminal as _;

/// Runs a subcommand.
pub fn run(global: &Global, command: &SnapshotCommand) -> anyhow::Result<Outcome> {
    let door = playground::door_of(global)?;
    let ask = |volume: &String, order| match call(&door, &AdminCall::Snapshot { volume: volume.clone(), order })? {
        AdminResult::Snapshots(report) => Ok(*report),
        other => Err(unexpected(&other)),
    };
    let finish = |volume: &String, name: &String, order| {
        let has_ended =
            |report: &SnapshotReport| report.creating.iter().chain(&report.restoring).all(|it| it.name != *name);
        let line_of = if std::io::stdout().is_terminal() { progress_line } else { |_: &SnapshotReport| String::new() };
        let report =
            progress::watch(global, ask(volume, order)?, line_of, has_ended, || ask(volume, SnapshotOrder::List {}))?;
        match (&report.failure, report.snapshots.iter().find(|row| row.name == *name)) {
            (Some(failure), _) if failure.name == *name => bail!("snapshot '{name}': {}", failure.reason),
            (_, Some(row)) if has_ended(&report) => Ok(row.clone()),
            _ => bail!("the outcome for snapshot '{name}' is not known: see 'brickctl snapshot list {volume}'"),
        }
    };
    match command {
        SnapshotCommand::Create { volume, name, copy } => {
            let row = finish(volume, name, SnapshotOrder::Create { name: name.clone(), copy: *copy })?;
            match global.output {
                Format::Json => print_json(&row)?,
                Format::Text => {
                    write_out(&format!("Snapshot '{name}' is taken. Mount it as HOST:/{volume}@{name}.\n"))?
                }
            }
        }
        SnapshotCommand::List { volume } => show(global, volume, &ask(volume, SnapshotOrder::List {})?)?,
        SnapshotCommand::Delete { volume, name } => {
            confirm_on_terminal(global, &format!("Deleting snapshot '{}' cannot be undone. Continue?", shorten(name)))?;
            ask(volume, SnapshotOrder::Delete { name: name.clone() })?;
            print_done(global, &format!("Snapshot '{name}' is deleted. The bricks free its space in the background."))?;
        }
        SnapshotCommand::Schedule { volume, hourly, daily, copy } => {
            show(
                global,
                volume,
                &ask(volume, SnapshotOrder::Schedule { hourly: *hourly, daily: *daily, copy: *copy })?,
            )?;
        }
        SnapshotCommand::Restore { volume, name } => {
            let (shown, snapshot) = (shorten(volume), shorten(name));
            confirm(global, &format!("Volume '{shown}' will lose all changes since snapshot '{snapshot}'. Continue?"))?;
            let last_restore = || ask(volume, SnapshotOrder::List {}).map(|report| report.last_restore);
            let before = last_restore()?;
            finish(volume, name, SnapshotOrder::Restore { name: name.clone() })?;
            ensure!(last_restore()? != before, "the restore was cancelled, and volume '{volume}' keeps its contents");
            let previous =
                format!("The bricks keep its previous contents until 'brickctl snapshot drop-previous {volume}'.");
            print_done(
                global,
                &format!(
                    "Volume '{volume}' is restored: start it, mount it again, and make a new cluster backup.\n{previous}"
                ),
            )?;
        }
        SnapshotCommand::DropPrevious { volume } => {
            confirm(global, &format!("This deletes what '{}' held before its restores. Continue?", shorten(volume)))?;
            ask(volume, SnapshotOrder::DropPrevious {})?;
            print_done(global, "The bricks delete the previous contents in the background.")?;
        }
    }
    Ok(Outcome::Fine)
}

fn progress_line(report: &SnapshotReport) -> String {
    match (&report.creating, &report.restoring, &report.failure) {
        (Some(work), ..) => format!("{} taking '{}'", progress::bar(work.percent.into()), work.name),
        (_, Some(work), _) => {
            let brick = report.restore_waits_for.first().map_or("", String::as_str);
            format!("{} restoring '{}' on {brick}", progress::bar(work.percent.into()), work.name)
        }
        (.., Some(_)) => "failed".to_owned(),
        _ => progress::bar(100),
    }
}

fn show(global: &Global, volume: &str, report: &SnapshotReport) -> anyhow::Result<()> {
    if global.output == Format::Json {
        return print_json(report);
    }
    let row = |row: &SnapshotRow| {
        let (series, mounted) = (row.series.map_or("-", |it| it.name()), if row.mounted { "yes" } else { "no" });
        vec![
            row.name.clone(),
            clock::date(row.created_ms),
            series.to_owned(),
            row.copies.to_string(),
            mounted.to_owned(),
        ]
    };
    let heading = ["NAME", "TAKEN", "SCHEDULE", "COPIES", "MOUNTED"].map(str::to_owned).to_vec();
    let mut text = match report.snapshots.is_empty() {
        true => format!("Volume '{volume}' has no snapshots.\n"),
        false => table(&std::iter::once(heading).chain(report.snapshots.iter().map(row)).collect::<Vec<_>>()),
    };
    let kept: Vec<String> =
        report.schedule.series().map(|(series, count)| format!("{count} {}", series.name())).collect();
    if !kept.is_empty() {
        let copies = if report.schedule.copy { ", which may be full copies" } else { "" };
        text += &format!("The schedule keeps {} snapshots{copies}.\n", kept.join(" and "));
    }
    if report.creating.is_some() || report.restoring.is_some() {
        text += &format!("{}\n", progress_line(report));
    }
    if let Some(failure) = &report.failure {
        text += &format!(
            "The last attempt, '{}' at {}, failed: {}\n",
            failure.name,
            clock::date(failure.at_ms),
            failure.reason
        );
    }
    if report.keeps_previous {
        text += &format!(
            "The bricks keep the contents from before a restore: see 'brickctl snapshot drop-previous {volume}'.\n"
        );
    }
    write_out(&text)
}
