//! `replace-brick`: another brick takes the place of one. `reset-brick`: another disk for one, at the same path.
//!
//! ```text
//! replace: refused? ─▶ the new brick is made on its node, with a record ─▶ ReplaceBrick ─▶ end of the record
//!            the set fills it and lets it in by itself (`membership::replace`)
//! reset:   refused? ─▶ an empty disk is made ready for the next incarnation ─▶ RenewBrick ─▶ its node opens it, or first
//!            sets aside what the brick had there (`brickfs_store::renew`)
//! ```
//!
//! What is refused is refused before a disk is touched. A record whose end nobody hears of is ended as that of a create, or by
//! the next attempt. A disk that was made ready for a reset that never came is taken by the next one.

use crate::manager::brick_orders::BrickOrder;
use crate::manager::brick_path::{BrickPath, check_brick, check_brick_but, parse_brick};
use crate::manager::create::{make_brick, node_names, undo};
use crate::manager::heal::precheck::{Change, require_agreement};
use crate::manager::health::{Purpose, assess};
use crate::manager::node::now_ms;
use crate::manager::records::{PendingBrick, PendingCreate, Records};
use crate::manager::reset_set::with_names;
use crate::manager::{CommandId, Manager, coded_bricks, creation, former_bricks};
use anyhow::{Context as _, anyhow, bail};
use brickfs_cluster::command::spare::SpareAction;
use brickfs_cluster::command::{BrickAt, Command, NewBrick, Refusal, ReplaceBrick, apply};
use brickfs_cluster::snapshot::healing::is_working;
use brickfs_cluster::state::{ClusterState, VolumeState};
use brickfs_common::cluster::map::{MemberMap, SetMap};
use brickfs_common::health::misplaced::Misplaced;
use brickfs_common::ids::{BrickId, NodeId, VolumeId};
use brickfs_common::volume_spec::shorten;
use brickfs_store::format::{BrickIdentity, read_identity};
use brickfs_store::fs::anchors;
use std::path::Path;
use std::sync::PoisonError;

/// A brick of a volume, with its set.
struct Found<'a> {
    volume: &'a VolumeState,
    set: &'a SetMap,
    member: &'a MemberMap,
}

impl Found<'_> {
    fn at(&self) -> BrickAt {
        BrickAt { volume: self.volume.map.id, brick: self.member.brick, now_ms: now_ms() }
    }
}

fn find_volume<'a>(state: &'a ClusterState, name: &str) -> anyhow::Result<&'a VolumeState> {
    Ok(state.volumes.get(name).ok_or_else(|| Refusal::NoSuchVolume(shorten(name)))?)
}

fn find<'a>(volume: &'a VolumeState, brick: &BrickPath) -> Option<Found<'a>> {
    let is_it = |member: &&MemberMap| member.node_name == brick.node && member.path == brick.path;
    volume.map.sets.iter().find_map(|set| Some(Found { volume, set, member: set.bricks().find(is_it)? }))
}

fn find_brick<'a>(state: &'a ClusterState, volume: &str, brick: &str) -> anyhow::Result<Found<'a>> {
    let (volume, brick) = (find_volume(state, volume)?, parse_brick(brick)?);
    let name = &volume.map.name;
    find(volume, &brick)
        .ok_or_else(|| anyhow!("brick {brick} is not part of volume '{name}': see 'brickctl volume info {name}'"))
}

/// What a command would do, or why it is refused, by the names of its bricks.
pub(super) fn try_out(state: &ClusterState, command: &Command) -> anyhow::Result<ClusterState> {
    apply(state, command).map_err(|refusal| anyhow!(with_names(state, refusal.to_string())))
}

/// Lets a brick take the place of another one. Asked again while it does, or under the same id, it changes nothing.
pub(super) fn replace_brick(
    manager: &Manager,
    id: CommandId,
    (name, old, new): (&str, &str, &str),
    force: bool,
    no_compare: bool,
) -> anyhow::Result<()> {
    let _creating = manager.creating.lock().unwrap_or_else(PoisonError::into_inner);
    let new = parse_brick(new)?;
    end_earlier_attempts(manager, &new)?;
    let state = manager.state()?;
    let volume = find_volume(&state, name)?;
    let known = find(volume, &new);
    // The new brick gets the command's id, as a new volume does: by that a retry of this very command is known.
    let brick = BrickId(id);
    if known.as_ref().is_some_and(|known| known.member.brick == brick) {
        return Ok(());
    }
    let found = find_brick(&state, name, old).map_err(|error| match known {
        Some(_) => anyhow!("{new} is a brick of the volume already, and {error}"),
        None => error,
    })?;
    let takes_place = |brick: &Found<'_>| {
        let incoming = found.set.incoming.as_ref();
        incoming.is_some_and(|it| it.member.brick == brick.member.brick && it.replaces == found.member.brick)
    };
    match known {
        Some(known) if takes_place(&known) => return Ok(()),
        Some(known) if known.member.brick == found.member.brick => bail!(
            "{new} is the same brick: to use a new disk at the same path, run 'brickctl volume reset-brick \
             {name} {new}'"
        ),
        _ => {}
    }
    let Some(node) = state.node_by_name(&new.node) else {
        bail!("brick {new}: there is no node '{}'; the nodes are {}", new.node, node_names(&state));
    };
    let site = [(node, new.clone())];
    let new = NewBrick { brick, node, path: new.path, weight: 1 };
    let replace = ReplaceBrick { old: found.at(), new };
    let command = Command::ReplaceBrick(replace.clone());
    try_out(&state, &command)?;
    coded_bricks::check_dispensable(volume, found.set, found.member, force)?;
    if is_working(found.set, found.member.brick) {
        check_code_is_known(manager, volume)?;
    }
    if !no_compare {
        // A wrong path is refused before the long comparison.
        manager.check_sites(&state, name, force, &site)?;
        require_agreement(manager, volume, vec![found.set.id], Change::Copy(Some(found.member.brick)))?;
    }
    // An earlier attempt may have been given up, and the cluster would repeat that answer for the same ID.
    make_and_commit(manager, &state, (rand::random(), command), replace, force)
}

/// Refuses to change the working bricks of a volume whose restored configuration has lost its code. Nothing would copy their
/// fragments.
pub(super) fn check_code_is_known(manager: &Manager, volume: &VolumeState) -> anyhow::Result<()> {
    if volume.coding.is_none() && manager.statuses(volume)?.0.iter().any(|status| status.coding.has_coded) {
        bail!(
            "volume '{0}' has erasure-coded data, but its code is not known yet: first bring back, reset or replace the absent \
             bricks that 'brickctl volume status {0}' names",
            volume.map.name
        );
    }
    Ok(())
}

/// Has the new brick's node end the attempts that a crash has interrupted. Afterwards, the directory is either free again,
/// or a brick in this node's cluster state.
fn end_earlier_attempts(manager: &Manager, new: &BrickPath) -> anyhow::Result<()> {
    let node = manager.state()?.node_by_name(&new.node).filter(|node| !manager.node.peers.is_known_away(*node));
    let order = node.map(|node| (node, BrickOrder::EndReplacements { path: new.path.clone() }));
    match manager.give::<bool>(order.into_iter().collect())?.pop() {
        None | Some(Ok(false)) => {}
        Some(Ok(true)) => manager.block_on({
            let node = manager.node.clone();
            async move { _ = node.read_index().await }
        })?,
        // An older node does not know the order. The check of the directory refuses whatever is left in it.
        Some(Err(error)) => tracing::info!(brick = %new, "cannot look for an interrupted replacement: {error:#}"),
    }
    Ok(())
}

/// Carries out `BrickOrder::EndReplacements`.
pub(super) fn end_interrupted_here(manager: &Manager, path: &str) -> anyhow::Result<bool> {
    let is_replacement = |it: &PendingCreate| it.brick.is_some() && it.added.is_empty();
    let mut pending = manager.records.pending()?;
    pending.retain(|it| is_replacement(it) && it.bricks.iter().any(|brick| brick.path == Path::new(path)));
    pending.iter().filter_map(|it| it.command).try_for_each(|id| settle_record(manager, &id))?;
    Ok(!pending.is_empty())
}

/// Makes the new brick of a replacement, and commits the command that begins it. The caller holds `Manager::creating`.
pub(super) fn make_and_commit(
    manager: &Manager,
    state: &ClusterState,
    (id, command): (CommandId, Command),
    replace: ReplaceBrick,
    force: bool,
) -> anyhow::Result<()> {
    let node = replace.new.node;
    let order = BrickOrder::MakeOne { id, replace, force, made_ms: now_ms(), applied: state.applied };
    manager.give_one(node, order)?;
    let this = manager.node.clone();
    // Where the outcome is not known the record stays, and is looked at again.
    let outcome = manager.block_on(async move { this.run(id, command).await })??;
    manager.end_create(VolumeId(id), &[node].into(), outcome.refusal.is_none());
    manager.bricks.follow(&*manager.state()?);
    outcome.refusal.map_or(Ok(()), |refusal| bail!(with_names(state, refusal)))
}

/// An earlier try of the same command, whose outcome was not known, is ended first.
pub(super) fn settle_record(manager: &Manager, id: &CommandId) -> anyhow::Result<()> {
    let pending = manager.records.pending()?.into_iter().find(|pending| pending.command == Some(*id));
    let Some(pending) = pending else { return Ok(()) };
    let (node, records) = (manager.node.clone(), manager.records.clone());
    manager.block_on(async move { creation::end_create_in_doubt(&node, &records, &pending).await })?
}

/// The brick stays: what was to take its place is nobody's.
pub(super) fn end_replace(manager: &Manager, id: CommandId, name: &str, old: &str) -> anyhow::Result<()> {
    let state = manager.state()?;
    let volume = find_volume(&state, name)?;
    let command = match former_bricks::find_former(volume, &parse_brick(old)?) {
        Some(former) => give_up(volume, former.member.brick),
        None => Command::EndReplace(find_brick(&state, name, old)?.at()),
    };
    manager.command(id, command).map_err(|error| anyhow!(with_names(&state, format!("{error:#}"))))
}

/// The command that forgets a former brick, and ends its return if that has begun.
fn give_up(volume: &VolumeState, former: BrickId) -> Command {
    let at = |brick| BrickAt { volume: volume.map.id, brick, now_ms: now_ms() };
    match volume.map.sets.iter().filter_map(|set| set.incoming.as_ref()).find(|it| it.member.brick == former) {
        Some(incoming) => Command::EndReplace(at(incoming.replaces)),
        None => Command::Spare(SpareAction::Forget(at(former))),
    }
}

/// Another disk for a brick: it starts again empty.
pub(super) fn reset_brick(
    manager: &Manager,
    id: CommandId,
    name: &str,
    brick: &str,
    force: bool,
    no_compare: bool,
) -> anyhow::Result<()> {
    let state = manager.state()?;
    let found = find_brick(&state, name, brick)?;
    let (at, node) = (found.at(), found.member.node);
    let command = Command::RenewBrick(at);
    refuse_if_misplaced(manager, &found, force)?;
    try_out(&state, &command)?;
    coded_bricks::check_resettable(found.volume, found.set, found.member, force)?;
    if !manager.volume(name)?.started {
        bail!("volume '{name}' is stopped, so its other replicas cannot be checked: start it first");
    }
    if !no_compare {
        require_agreement(manager, found.volume, vec![found.set.id], Change::Drop([at.brick].into()))?;
    }
    manager.asker().check_source(at.volume, found.set.id, at.brick)?;
    manager.give_one(node, BrickOrder::MakeReady { at, force, made_ms: now_ms(), applied: state.applied })?;
    manager.command(id, command).map_err(|error| anyhow!(with_names(&state, format!("{error:#}"))))
}

/// Refuses a reset if the status shows swapped disks. Only the status knows that the brick was found at another path, such
/// as that of a spare.
fn refuse_if_misplaced(manager: &Manager, found: &Found<'_>, force: bool) -> anyhow::Result<()> {
    let observed = assess(manager, Purpose::Volume(&found.volume.map.name))?.observed;
    let outage = observed.volumes.first().and_then(|volume| volume.outage(found.member));
    let Some(misplaced) = outage.and_then(|fault| Misplaced::parse(&fault.message)) else { return Ok(()) };
    // A node on the same machine may have a brick beside this one, see `Homes::find`.
    let (path, home) = (parse_brick(&misplaced.found_at)?.path, parse_brick(&misplaced.home)?.path);
    let may_be_shared = path == home && path != found.member.path;
    if force && may_be_shared { Ok(()) } else { bail!("{misplaced}") }
}

/// Makes one brick of this node that is about to take the place of another one. Its record is that of a create with one
/// brick; on an error nothing is left of it.
pub fn make_one(
    records: &Records,
    state: &ClusterState,
    node: NodeId,
    (id, replace, made_ms): (CommandId, &ReplaceBrick, u64),
    force: bool,
) -> anyhow::Result<()> {
    let _making = records.lock_making();
    let name = state.nodes.get(&node).map(|node| node.name.clone()).unwrap_or_default();
    let checked = check_brick(BrickPath { node: name, path: replace.new.path.clone() }, state, force)?;
    let next = try_out(state, &Command::ReplaceBrick(replace.clone()))?;
    let volume = next.volume_by_id(replace.old.volume).context("the volume is gone")?;
    let place = volume.map.sets.iter().find_map(|set| Some((set, set.member(replace.new.brick)?)));
    let (set, member) = place.context("the new brick is not in the new state")?;
    coded_bricks::check_new_brick(volume, set, member, force)?;
    let old_mode = checked.existing.map(|(mode, _)| mode);
    let bricks = vec![PendingBrick { path: member.path.clone().into(), old_mode }];
    let brick = Some(replace.new.brick);
    let pending = PendingCreate { volume: VolumeId(id), command: Some(id), brick, added: Vec::new(), bricks };
    records.put_pending(&pending)?;
    let made = make_brick(&BrickIdentity::of(&volume.map, set, member), member, old_mode.is_some(), made_ms);
    if let Err(error) = made {
        undo(&pending);
        records.drop_pending(&pending.volume)?;
        return Err(error);
    }
    Ok(())
}

/// Makes the disk at a brick's path ready for its next incarnation. What the brick itself has there stays until the reset is
/// committed: it may still be served.
pub fn make_ready(
    records: &Records,
    state: &ClusterState,
    at: &BrickAt,
    made_ms: u64,
    force: bool,
) -> anyhow::Result<()> {
    let _making = records.lock_making();
    let volume = state.volume_by_id(at.volume).context("the volume is gone")?;
    let place = volume.map.sets.iter().find_map(|set| Some((set, set.member(at.brick)?)));
    let (set, member) = place.context("the brick is gone")?;
    let own = BrickIdentity::of(&volume.map, set, member);
    // The former disk may still be open below the new one.
    anchors::bypass(Path::new(&member.path), || {
        coded_bricks::check_new_brick(volume, set, member, force)?;
        prepare_disk(state, member, own, made_ms, force)
    })
}

fn prepare_disk(
    state: &ClusterState,
    member: &MemberMap,
    own: BrickIdentity,
    made_ms: u64,
    force: bool,
) -> anyhow::Result<()> {
    if read_identity(Path::new(&member.path)).is_ok_and(|found| found.is_some_and(|found| found.is_of_brick(&own))) {
        return Ok(());
    }
    let brick = BrickPath { node: member.node_name.clone(), path: member.path.clone() };
    let checked = check_brick_but(brick, state, force, Some(member.brick))?;
    let next = BrickIdentity { incarnation: own.incarnation + 1, ..own };
    let old_mode = checked.existing.map(|(mode, _)| mode);
    make_brick(&next, member, old_mode.is_some(), made_ms).inspect_err(|_| {
        let bricks = vec![PendingBrick { path: member.path.clone().into(), old_mode }];
        undo(&PendingCreate {
            volume: next.volume,
            command: None,
            brick: Some(member.brick),
            added: Vec::new(),
            bricks,
        });
    })
}
