//! `brickctl volume locate`: where the data of a file is stored.

use crate::Outcome;
use crate::args::{Format, Global};
use crate::output::{print_json, size, table, write_out};
use brickfs_admin::{Door, call, unexpected};
use brickfs_cluster::admin::{AdminCall, AdminResult};
use brickfs_common::stripes::Location;

/// Prints the location of `path`. A missing part makes the outcome degraded.
pub fn run(global: &Global, door: &Door, name: &str, path: &str) -> anyhow::Result<Outcome> {
    let location = match call(door, &AdminCall::VolumeLocate { name: name.to_owned(), path: path.to_owned() })? {
        AdminResult::Location(location) => location,
        other => return Err(unexpected(&other)),
    };
    match global.output {
        Format::Json => print_json(&location)?,
        Format::Text => write_out(&(describe(&location) + coding_note(door, name)?))?,
    }
    Ok(if location.pieces.iter().all(|piece| piece.set.is_some()) { Outcome::Fine } else { Outcome::Degraded })
}

fn coding_note(door: &Door, name: &str) -> anyhow::Result<&'static str> {
    match call(door, &AdminCall::VolumeInfo { name: name.to_owned() })? {
        AdminResult::Volume(info) if info.coding.is_some() => {
            Ok("On the bricks, files have zeros in place of their coded data: read them with 'brickctl recover'.\n")
        }
        AdminResult::Volume(_) => Ok(""),
        other => Err(unexpected(&other)),
    }
}

fn describe(location: &Location) -> String {
    let parts = location.pieces.len().saturating_sub(1);
    let shape = match location.block_bytes {
        Some(bytes) => format!("striped over {parts} sets in blocks of {}", size(bytes)),
        None => "not striped".to_owned(),
    };
    let mut rows = vec![["BLOCKS", "SET", "SIZE", "STORED AS"].map(str::to_owned).to_vec()];
    for piece in &location.pieces {
        let blocks = match usize::from(piece.piece) {
            _ if parts == 0 => "all".to_owned(),
            0 => "0".to_owned(),
            first => format!("{first}, {}, ...", first + parts),
        };
        match piece.set {
            Some(set) => {
                let row = |file: &String| vec![blocks.clone(), set.to_string(), size(piece.bytes), file.clone()];
                rows.extend(piece.files.iter().map(row));
            }
            None => rows.push(vec![blocks, "-".to_owned(), "-".to_owned(), "missing".to_owned()]),
        }
    }
    format!("{}: {shape}\n{}", location.path.escape_debug(), table(&rows))
}
