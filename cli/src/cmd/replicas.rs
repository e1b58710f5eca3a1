//! `brickctl volume add-brick` and `remove-brick` with a `--replica` that differs from the volume's replica count.

use crate::args::{AddBrick, Global, RemoveBrick, RemoveWord};
use crate::output::{confirm, print_done};
use brickfs_admin::{Door, UsageError, call, unexpected};
use brickfs_cluster::admin::{AdminCall, AdminResult, VolumeInfo};

fn info_of(answer: AdminResult) -> anyhow::Result<VolumeInfo> {
    match answer {
        AdminResult::Volume(info) => Ok(info),
        other => Err(unexpected(&other)),
    }
}

/// The value of `--replica`, if it was given and differs from the volume's replica count.
pub fn changed_count(door: &Door, name: &str, replica: Option<u16>) -> anyhow::Result<Option<u16>> {
    let Some(replica) = replica else { return Ok(None) };
    let info = info_of(call(door, &AdminCall::VolumeInfo { name: name.to_owned() })?)?;
    Ok((info.replica != replica).then_some(replica))
}

/// Raises the replica count. Does not wait for the copying.
pub fn add(global: &Global, door: &Door, order: &AddBrick, replica: u16) -> anyhow::Result<()> {
    let (name, force, bricks) = (&order.name, order.force, order.bricks.clone());
    let info = info_of(call(door, &AdminCall::VolumeAddReplicas { name: name.clone(), replica, force, bricks })?)?;
    info.notes.iter().for_each(|note| eprintln!("brickctl: note: {note}"));
    let when = match info.status == "started" {
        true => "in the background".to_owned(),
        false => format!("after 'brickctl volume start {name}'"),
    };
    print_done(
        global,
        &format!(
            "Volume '{name}' has replica count {replica}. The new bricks are filled {when}.\nThey protect the data once \
             'brickctl volume status {name}' shows them in sync."
        ),
    )
}

/// Lowers the replica count. No data moves, so `start`, `commit`, `force` and no action all do the same.
pub fn remove(global: &Global, door: &Door, order: &RemoveBrick, replica: u16) -> anyhow::Result<()> {
    let (name, (bricks, action)) = (&order.name, order.split().map_or((&order.words[..], None), |(b, a)| (b, Some(a))));
    if order.watch || matches!(action, Some(RemoveWord::Plan | RemoveWord::Status | RemoveWord::Stop)) {
        let usage =
            "a lower --replica takes effect at once and moves no data: leave out plan, status, stop and --watch";
        return Err(UsageError(usage.to_owned()).into());
    }
    let copies = if replica == 1 { "only 1 copy".to_owned() } else { format!("{replica} copies") };
    confirm(global, &format!("Volume '{name}' will keep {copies} of each file. Go on?"))?;
    call(door, &AdminCall::VolumeRemoveReplicas { name: name.clone(), replica, bricks: bricks.to_vec() })?;
    print_done(
        global,
        &format!(
            "Volume '{name}' has replica count {replica}; no commit is needed.\nThe removed brick directories keep their \
             files. Empty them before you use them as bricks again.\nIf a brick was down, out of sync or not \
             recovered, it was not compared: keep its files until you have checked the volume."
        ),
    )
}
