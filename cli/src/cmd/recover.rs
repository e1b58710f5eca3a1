//! `brickctl recover`: restores files from bricks, without a cluster.

use crate::Outcome;
use crate::args::{Format, Global, RecoverArgs};
use crate::output::{print_json, printable, size, write_out};
use brickfs_recover::{Selection, Summary, recover};

pub fn run(global: &Global, args: &RecoverArgs) -> anyhow::Result<Outcome> {
    let selection = args.from.as_deref().map_or(Selection::Path(&args.path), Selection::Place);
    let summary = recover(&args.bricks, selection, &args.to, &|line| eprintln!("brickctl: {}", printable(line)))?;
    let Summary { files, directories, bytes, unverified_files, failures, doubts } = summary;
    match global.output {
        Format::Json => print_json(&summary)?,
        Format::Text => write_out(&format!(
            "Files restored:     {files} ({})\n\
             Directories:        {directories}\n\
             Without checksums:  {unverified_files}\n\
             In doubt:           {doubts}\n\
             Not restored:       {failures}\n",
            size(bytes)
        ))?,
    }
    Ok(match (failures, doubts) {
        (0, 0) => Outcome::Fine,
        (0, _) => Outcome::Degraded,
        _ => Outcome::Failed,
    })
}
