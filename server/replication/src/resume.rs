//! Starts a full heal, sends its requests and checkpoints, and resumes it in a later stream of any primary.
//!
//! What has changed since a checkpoint is in two change indexes. The primary's has the effects that count. The replica's
//! has those that it received, some of which a failover may have discarded.

use super::base::Base;
use super::full_heal::{Checkpoint, Cursor, FullHeal, Side};
use super::key::Key;
use super::message::{Action, Message, Report, Stream, ToMember};
use super::position::Position;
use super::stream::MemberStream;
use brickfs_common::ids::BrickId;

/// On the primary: sends what is due for a full heal.
pub(super) fn advance(base: &mut Base, brick: BrickId, stream: &mut MemberStream, now_ms: u64) {
    let Some((full, dirty)) = stream.plan.full_heal_mut() else { return };
    // A heal in flight can create a removed directory again, after the replica's new listing.
    full.limit_memory(stream.heals.values().flat_map(|heal| heal.held()));
    if let Some(request) = full.request(Side::Primary, dirty.len(), now_ms) {
        base.out.push(Action::ListPage { stream: stream.id, peer: brick, side: Side::Primary, request });
    }
    if let Some(request) = full.request(Side::Replica, dirty.len(), now_ms) {
        base.send(brick, Message::ToMember(stream.id, ToMember::ListPage { floor: full.floor(), request }));
    }
    let is_settled = !base.journal.lost_power() && !base.has_failed && base.acked_to >= full.floor();
    if is_settled && !base.map.in_sync.contains(&brick) && full.is_checkpoint_due(now_ms) {
        let unanswered = stream.owed.values().flat_map(|owed| owed.effect.keys.iter().cloned());
        if let Some(checkpoint) =
            full.checkpoint(base.acked_to, base.journal.last_logged(), dirty.iter().chain(unanswered))
        {
            base.send(brick, Message::ToMember(stream.id, ToMember::Checkpoint(Box::new(checkpoint))));
        }
    }
}

/// The checkpoint that replaces one which must not be used.
fn revoked() -> Checkpoint {
    let position = Position::default();
    Checkpoint { position, logged: position, frontier: Cursor::START, dirty: Vec::new(), passed: (0, 0) }
}

/// On the primary: revokes a checkpoint that covers changes which this brick has lost, as by a restore from a snapshot. No
/// index has those. If true, the report must be ignored and asked for again: accepting it would erase the evidence.
pub(super) fn revoke_if_ahead(base: &mut Base, brick: BrickId, stream: Stream, report: &Report) -> bool {
    let is_ahead = !base.map.in_sync.contains(&brick)
        && report.checkpoint.as_ref().is_some_and(|it| base.history.ended_before(brick, it.logged));
    if is_ahead {
        let stream = Stream { member: report.run, ..stream };
        base.send(brick, Message::ToMember(stream, ToMember::Checkpoint(Box::new(revoked()))));
    }
    is_ahead
}

/// On the replica: keeps a checkpoint. It needs no flush of the brick: see `Member::restore_checkpoint`.
pub(super) fn keep(base: &mut Base, checkpoint: Box<Checkpoint>) {
    let is_newer = base.checkpoint.as_ref().is_none_or(|former| former.position <= checkpoint.position);
    if !base.is_in_sync() && (is_newer || *checkpoint == revoked()) {
        base.out.push(Action::SaveCheckpoint(checkpoint.clone()));
        base.checkpoint = Some(checkpoint);
    }
}

/// On the replica: its checkpoint, with all that it has logged since.
pub(super) fn to_report(base: &Base) -> Option<Box<Checkpoint>> {
    let mut checkpoint = base.checkpoint.clone().filter(|it| **it != revoked())?;
    let logged = base.journal.index.since(checkpoint.position)?;
    let (frontier, max) = (checkpoint.frontier.clone(), 2 * super::full_heal::Limits::REAL.keys);
    checkpoint.dirty.extend(logged.filter(|key| Cursor::of(key) < frontier).take(max));
    (checkpoint.dirty.len() < max).then_some(checkpoint)
}

/// On the primary: the heal that a report allows to resume, and a report from which to plan the keys before its frontier.
pub(super) fn resumed(base: &Base, brick: BrickId, report: &Report) -> Option<(FullHeal, Report)> {
    let (limits, checkpoint) = (base.heal_limits?, report.checkpoint.as_ref()?);
    if base.journal.lost_power() || base.map.in_sync.contains(&brick) || checkpoint.position < base.acked().floor {
        return None;
    }
    // An interrupted heal of data may have changed the attributes of its file.
    let files = checkpoint.dirty.iter().filter_map(|key| match key {
        Key::Data { gfid, .. } => Some(Key::Object { gfid: *gfid }),
        _ => None,
    });
    let scanned = files.chain(checkpoint.dirty.iter().cloned()).collect();
    Some((FullHeal::resume(limits, checkpoint), Report { mark: checkpoint.position, scanned, ..Report::default() }))
}
