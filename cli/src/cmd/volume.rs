//! `brickctl volume`: each command is one call to `brickd` and the printing of its answer.

use crate::args::{Create, Format, Global, VolumeCommand};
use crate::cmd::activity;
use crate::cmd::all_volumes;
use crate::cmd::bricks;
use crate::cmd::heal;
use crate::cmd::replicas;
use crate::cmd::resize;
use crate::output::{confirm, print_done, print_json, table, write_out};
use crate::volume_text::{describe_status, describe_volume};
use crate::{Outcome, discovery};
use anyhow::{Context as _, bail};
use brickfs_admin::{Door, call, unexpected};
use brickfs_cluster::admin::{AdminCall, AdminResult, OptionValue, VolumeInfo, VolumeStatus};
use brickfs_common::health::Cause;
use brickfs_common::volume_spec::CODING;

/// Runs a command of the group.
pub fn run(global: &Global, command: &VolumeCommand) -> anyhow::Result<Outcome> {
    let door = discovery::door_of(global)?;
    let ask = |request: AdminCall| call(&door, &request);
    match command {
        VolumeCommand::Create(order) => create(global, &door, &create_request(order), order.start)?,
        VolumeCommand::Adopt(order) => return super::adopt::run(global, &door, order),
        VolumeCommand::Locate { name, path } => return super::locate::run(global, &door, name, path),
        VolumeCommand::Start { name } => start(global, ask(AdminCall::VolumeStart { name: name.clone() })?)?,
        VolumeCommand::Stop { name } => {
            confirm(global, &format!("Stopping volume '{name}' makes all I/O on its mounts fail. Continue?"))?;
            ask(AdminCall::VolumeStop { name: name.clone() })?;
            print_done(global, &format!("Volume '{name}' is stopped."))?;
        }
        VolumeCommand::Delete { name } => {
            let text = format!("Deleting volume '{name}' cannot be undone (its bricks keep their files). Continue?");
            confirm(global, &text)?;
            ask(AdminCall::VolumeDelete { name: name.clone() })?;
            print_done(
                global,
                &format!("Volume '{name}' is deleted. The files in its brick directories were not deleted."),
            )?;
        }
        VolumeCommand::List => list(global, &volumes_of(ask(AdminCall::VolumeList {})?)?)?,
        VolumeCommand::Info { name } => show_info(global, &door, name.as_deref())?,
        VolumeCommand::Status { name, check } => return show_status(global, &door, name.as_deref(), *check),
        VolumeCommand::Clients(watch) => return all_volumes::clients(global, &door, watch),
        VolumeCommand::Locks(watch) => return activity::locks(global, &door, watch),
        VolumeCommand::Profile(watch) => return activity::profile(global, &door, watch),
        VolumeCommand::Top(top) => return activity::top(global, &door, top),
        VolumeCommand::Evict(order) => super::evict::run(global, &door, order)?,
        VolumeCommand::Sync { name } => super::volume_sync::run(global, &door, name)?,
        VolumeCommand::Heal { name, what, from } => return heal::run(global, name, *what, from.clone()),
        VolumeCommand::Jobs { name } => super::jobs::run(global, &door, name)?,
        VolumeCommand::Quota(order) => return super::quota::run(global, &door, order),
        VolumeCommand::Scrub(order) => return super::scrub::run(global, &door, order),
        VolumeCommand::Set { name, key, value } => {
            ask(AdminCall::VolumeSet { name: name.clone(), key: key.clone(), value: value.clone() })?;
            let thawing = if key == CODING { explain_thawing(&door, name) } else { "" };
            print_done(global, &format!("Option '{key}' of volume '{name}' is set.{thawing}"))?;
        }
        VolumeCommand::Get { name, key } => {
            options(global, ask(AdminCall::VolumeGet { name: name.clone(), key: key.clone() })?)?;
        }
        VolumeCommand::ResetSet { name, set, from, accept_loss } => {
            reset_set(global, &door, (name, *set, from), *accept_loss)?;
        }
        VolumeCommand::ReplaceBrick(order) => bricks::replace(global, &door, order)?,
        VolumeCommand::ResetBrick(order) => bricks::reset(global, &door, order)?,
        VolumeCommand::AddBrick(order) => match replicas::changed_count(&door, &order.name, order.replica)? {
            Some(count) => replicas::add(global, &door, order, count)?,
            None => resize::add_brick(global, &door, order)?,
        },
        VolumeCommand::Rebalance(order) => resize::rebalance(global, &door, order)?,
        VolumeCommand::RemoveBrick(order) => match replicas::changed_count(&door, &order.name, order.replica)? {
            Some(count) => replicas::remove(global, &door, order, count)?,
            None => resize::remove_brick(global, &door, order)?,
        },
        VolumeCommand::Reset { name, key } => {
            ask(AdminCall::VolumeReset { name: name.clone(), key: key.clone() })?;
            let thawing = if key.as_deref() == Some(CODING) { explain_thawing(&door, name) } else { "" };
            let what = key
                .as_ref()
                .map_or("All options except checksums and coding".to_owned(), |key| format!("Option '{key}'"));
            print_done(global, &format!("{what} of volume '{name}': reset to default.{thawing}"))?;
        }
    }
    Ok(Outcome::Fine)
}

fn show_info(global: &Global, door: &Door, name: Option<&str>) -> anyhow::Result<()> {
    if let Some(volumes) = all_volumes::meant_by(door, name)? {
        return print_all(global, &volumes);
    }
    let info = volume_of(call(door, &AdminCall::VolumeInfo { name: name.unwrap_or_default().to_owned() })?)?;
    match global.output {
        Format::Json => print_json(&info),
        Format::Text => write_out(&describe_volume(&info)),
    }
}

fn show_status(global: &Global, door: &Door, name: Option<&str>, check: bool) -> anyhow::Result<Outcome> {
    if let Some(volumes) = all_volumes::meant_by(door, name)? {
        return all_volumes::print_statuses(global, door, &volumes, check);
    }
    let status = &status_of(call(door, &AdminCall::VolumeStatus { name: name.unwrap_or_default().to_owned() })?)?;
    match global.output {
        Format::Json => print_json(status)?,
        Format::Text => write_out(&describe_status(status))?,
    }
    Ok(if check && !status.healthy { Outcome::Degraded } else { Outcome::Fine })
}

fn print_all(global: &Global, volumes: &[VolumeInfo]) -> anyhow::Result<()> {
    let texts: Vec<String> = volumes.iter().map(describe_volume).collect();
    match global.output {
        Format::Json => print_json(&volumes),
        Format::Text => write_out(&texts.join("\n")),
    }
}

fn reset_set(
    global: &Global,
    door: &Door,
    (name, set, from): (&str, u16, &str),
    accept_loss: bool,
) -> anyhow::Result<()> {
    let text = reset_text(name, set, from);
    if accept_loss {
        confirm(global, &format!("{text} Continue?"))?;
    }
    let (name, from) = (name.to_owned(), from.to_owned());
    call(door, &AdminCall::VolumeResetSet { name, set, from, accept_loss })?;
    print_done(global, &text)
}

fn reset_text(name: &str, set: u16, from: &str) -> String {
    format!(
        "Set {set} of volume '{name}' continues with the data on {from}. Its other bricks are emptied, and changes \
         that only they hold are lost, even acknowledged ones."
    )
}

fn create_request(order: &Create) -> AdminCall {
    let Create { name, replica, stripe, block_size: block_bytes, disperse, redundancy, force, bricks, .. } =
        order.clone();
    match disperse {
        Some(disperse) => AdminCall::VolumeCreateDispersed { name, disperse, redundancy, force, bricks },
        None => AdminCall::VolumeCreate { name, replica, stripe, block_bytes, force, bricks },
    }
}

fn create(global: &Global, door: &Door, request: &AdminCall, must_start: bool) -> anyhow::Result<()> {
    let created = volume_of(call(door, request)?)?;
    let info = if must_start { start_created(door, created)? } else { created };
    print_created(global, &info, must_start)
}

/// Starts a new volume, and returns its description from after the start.
fn start_created(door: &Door, created: VolumeInfo) -> anyhow::Result<VolumeInfo> {
    let name = &created.name;
    let started = call(door, &AdminCall::VolumeStart { name: name.clone() });
    check_started(started.with_context(|| format!("volume '{name}' is created, but 'volume start' failed"))?)?;
    let info = volume_of(call(door, &AdminCall::VolumeInfo { name: name.clone() })?)?;
    Ok(VolumeInfo { notes: created.notes, ..info })
}

fn print_created(global: &Global, info: &VolumeInfo, is_started: bool) -> anyhow::Result<()> {
    if global.output == Format::Json {
        return print_json(info);
    }
    info.notes.iter().for_each(|note| eprintln!("brickctl: note: {note}"));
    let name = &info.name;
    let next = match is_started {
        true => " and started".to_owned(),
        false => format!(". Start it with 'brickctl volume start {name}'"),
    };
    write_out(&format!("Volume '{name}' is created ({}, {} bricks){next}.\n", info.kind, info.bricks.len()))
}

fn volume_of(result: AdminResult) -> anyhow::Result<VolumeInfo> {
    match result {
        AdminResult::Volume(info) => Ok(info),
        other => Err(unexpected(&other)),
    }
}

fn volumes_of(result: AdminResult) -> anyhow::Result<Vec<VolumeInfo>> {
    match result {
        AdminResult::Volumes(volumes) => Ok(volumes),
        other => Err(unexpected(&other)),
    }
}

/// Warns if the replicas will not fit, and returns a sentence about what happens now. The option is set in any case, so a status
/// that cannot be read is no error.
fn explain_thawing(door: &Door, name: &str) -> &'static str {
    let status = call(door, &AdminCall::VolumeStatus { name: name.to_owned() }).and_then(status_of);
    for problem in status.iter().flat_map(|it| &it.problems).filter(|it| it.cause == Cause::CannotThaw) {
        eprintln!("brickctl: warning: {}: {}", problem.message, problem.fix);
    }
    match status.is_ok_and(|status| status.coding.is_some_and(|coding| !coding.on)) {
        true => " Coding is off, so the coded data is being turned back into replicas, which take more space.",
        false => "",
    }
}

fn status_of(result: AdminResult) -> anyhow::Result<VolumeStatus> {
    match result {
        AdminResult::Status(status) => Ok(status),
        other => Err(unexpected(&other)),
    }
}

/// A volume that starts with some bricks missing is started, and says so; with none it is an error.
fn check_started(result: AdminResult) -> anyhow::Result<VolumeStatus> {
    let status = status_of(result)?;
    for brick in status.bricks.iter().filter(|brick| !brick.online) {
        let error = brick.error.as_deref().unwrap_or("unknown reason");
        eprintln!("brickctl: brick {}:{} is not served: {error}", brick.node, brick.path);
    }
    if status.bricks.iter().all(|brick| !brick.online) {
        bail!(
            "volume '{0}' is started but none of its bricks is served: see 'brickctl volume status {0}'",
            status.name
        );
    }
    Ok(status)
}

fn start(global: &Global, result: AdminResult) -> anyhow::Result<()> {
    let status = check_started(result)?;
    match global.output {
        Format::Json => print_json(&status),
        Format::Text => write_out(&format!("Volume '{}' is started.\n", status.name)),
    }
}

fn list(global: &Global, volumes: &[VolumeInfo]) -> anyhow::Result<()> {
    if global.output == Format::Json {
        return print_json(&volumes);
    }
    if volumes.is_empty() {
        return write_out("There are no volumes. Create one with 'brickctl volume create NAME NODE:/PATH...'.\n");
    }
    let mut rows = vec![["NAME", "TYPE", "BRICKS", "STATUS"].map(str::to_owned).to_vec()];
    rows.extend(volumes.iter().map(|volume| {
        vec![volume.name.clone(), volume.kind.clone(), volume.bricks.len().to_string(), volume.status.clone()]
    }));
    write_out(&table(&rows))
}

fn options(global: &Global, result: AdminResult) -> anyhow::Result<()> {
    let AdminResult::Options(values) = result else { return Err(unexpected(&result)) };
    if global.output == Format::Json {
        return print_json(&values);
    }
    let shown = |option: &OptionValue| if option.value.is_empty() { "(none)".to_owned() } else { option.value.clone() };
    let mut rows = vec![["OPTION", "VALUE", "", "DESCRIPTION"].map(str::to_owned).to_vec()];
    rows.extend(values.iter().map(|option| {
        let default = if option.is_default { "default" } else { "set" };
        vec![option.key.clone(), shown(option), default.to_owned(), option.help.clone()]
    }));
    write_out(&table(&rows))
}
