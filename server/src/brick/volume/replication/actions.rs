//! Performs the actions of a replica's state machine on the brick and in the volume's tables, in order. Each change is
//! logged before it is made.

use super::heal::{self, Heal};
use super::read_check;
use crate::brick::records::effect::{Effect, Note, Step};
use crate::brick::set::SetEngine;
use crate::brick::set::Stop;
use crate::brick::set::effects::Write;
use crate::brick::set::replication::overwrites::overwritten;
use crate::brick::set::replication::payload::{decode_payload, encode_payload};
use crate::brick::set::transactions::power_loss;
#[cfg(test)]
use crate::brick::sim::mistakes::Mistake;
use crate::brick::volume::State;
use crate::brick::volume::data::{full_writes, writeback};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, ClientId, Gfid, SetId};
use brickfs_common::replicate::key::Key;
use brickfs_common::replicate::message::{Action, MemberOutcome, Message, Ordered, ToMember, ToPrimary};
use brickfs_common::replicate::position::Position;
use brickfs_common::replicate::space::FreeSpace;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::slice::from_ref;
use std::sync::Arc;
use tokio::time::Instant;

/// Files, or effects, that one record of the log names.
const NAMED_AT_ONCE: usize = 8_192;

/// Results on their way to a member that may lack them: records without steps. The clients that hold a lease follow; older
/// releases neither send nor read them.
fn encode_results(results: &[Effect], leased: &[ClientId]) -> Result<Bytes, Errno> {
    let leased: Vec<[u8; 16]> = leased.iter().map(|client| client.0).collect();
    postcard::to_allocvec(&(results, leased)).map(Bytes::from).map_err(|_| Errno::EPROTO)
}

/// See `SetEngine::tell_cut_write`. What cannot be told now is told with one of the next events.
pub fn tell_cut_write(state: &mut State, set: SetId) {
    let now = state.now();
    if let Some(engine) = state.replicated(set).filter(|engine| engine.cut_write.is_some())
        && let Err(error) = engine.tell_cut_write(now)
    {
        tracing::debug!(%set, "cannot yet resend the write that was in progress when brickd died: {error}");
    }
}

/// Keeps results that another member has, in the log as in memory; what is known here stays as it is.
fn keep_results(state: &mut State, set: SetId, content: &Bytes) -> Result<(), Errno> {
    let (results, rest): (Vec<Effect>, _) = postcard::take_from_bytes(content).map_err(|_| Errno::EPROTO)?;
    let leased: Vec<[u8; 16]> = postcard::from_bytes(rest).unwrap_or_default();
    leased.into_iter().for_each(|client| state.clients.note_leased_elsewhere(ClientId(client)));
    for result in results {
        let is_known = state.clients.has_result(&result);
        state.make_log_room(set);
        let Some(engine) = state.replicated(set) else { return Ok(()) };
        engine.log_result(&result)?;
        if !is_known {
            state.clients.remember(set, &result);
        }
    }
    Ok(())
}

/// Performs one action of a member.
pub fn perform(state: &mut State, set: SetId, action: Action) -> Result<(), Errno> {
    state.make_log_room(set);
    match action {
        Action::Apply { .. } | Action::Adopt { .. } | Action::Load { .. } | Action::Fetch { .. } => {
            perform_on_effects(state, set, action)
        }
        Action::TakeOver { .. } | Action::TakeOut { .. } | Action::Heal { .. } => perform_on_keys(state, set, action),
        Action::CopyResults { .. } | Action::KeepResults { .. } => perform_on_results(state, set, action),
        Action::Forget { .. } | Action::ForgetOwn { .. } => perform_on_results(state, set, action),
        Action::KeepMark { .. } | Action::KeepFloor { .. } => perform_on_marks(state, set, action),
        Action::Compare { stream, from, number, keys, for_read: true } => {
            read_check::tell_seen(state, set, (stream, from), number, &keys);
            Ok(())
        }
        Action::Compare { stream, from, number, keys, for_read: false } => {
            super::ordered_query::answer(state, set, (stream, from), number, &keys);
            Ok(())
        }
        Action::Compared { from, number, content } => {
            let replica = state.replica(set);
            replica.into_iter().for_each(|replica| replica.compares.answer(from, number, content.clone()));
            Ok(())
        }
        // Done by the replica itself, or by the volume.
        Action::Send { .. } | Action::Ask { .. } | Action::LookForMap | Action::Unlocked => Ok(()),
        Action::Reply(_) | Action::DropReply(_) | Action::List { .. } => Ok(()),
        Action::Flush { .. } | Action::Sync { .. } => Ok(()),
    }
}

fn perform_on_effects(state: &mut State, set: SetId, action: Action) -> Result<(), Errno> {
    let percent = state.options.reserve_percent;
    let Some(engine) = state.replicated(set) else { return Ok(()) };
    match action {
        Action::Apply { ref effect, is_dropped: false, .. } if !engine.may_write_over(&effect.keys) => {
            engine.replica.as_mut().into_iter().for_each(|replica| replica.delay(action.clone()));
        }
        Action::Apply { stream, from, effect, is_dropped } => {
            let (outcome, result) = match engine.receive(&effect, is_dropped) {
                Ok(done) => (MemberOutcome::Done, Some(done)),
                Err(error) => (MemberOutcome::Refused(error), None),
            };
            let free = engine.disk().space().map_or(FreeSpace::UNKNOWN, |space| space.free(percent, true));
            if let Some(replica) = &mut engine.replica {
                replica.note_recent(&effect);
                replica.member.applied((stream, from), &effect, is_dropped, outcome, free);
            }
            #[cfg(test)]
            let result = result.filter(|_| !Mistake::BackupDropsResult.is_planted());
            let Some(effect) = result else { return Ok(()) };
            full_writes::report_copy(engine, from, &effect, free);
            state.clients.remember(set, &effect);
            if !is_dropped {
                writeback::follow_stream(state, set, &effect);
            }
        }
        Action::Adopt { effect } => {
            engine.name_adopted(&effect.keys)?;
            let done = engine.receive(&effect, false)?;
            engine.replica.as_mut().into_iter().for_each(|replica| replica.note_recent(&effect));
            state.clients.remember(set, &done);
        }
        Action::Load { positions } => {
            let effects = engine.load(&positions);
            if let Some(replica) = &mut engine.replica {
                let now_ms = replica.now_ms();
                replica.member.loaded(now_ms, effects);
            }
        }
        Action::Fetch { stream, from, positions } => {
            // One in a message: their data may be more than a message takes.
            for effect in engine.load(&positions) {
                engine.tell(from, Message::ToPrimary(stream, ToPrimary::Fetched { effects: vec![effect] }));
            }
        }
        _ => {}
    }
    Ok(())
}

fn perform_on_keys(state: &mut State, set: SetId, action: Action) -> Result<(), Errno> {
    let Some(engine) = state.replicated(set) else { return Ok(()) };
    match action {
        // Of a member that is out all is looked at again after a loss of power.
        Action::TakeOver { ref key, .. } if engine.is_in_sync() && !engine.may_write_over(from_ref(key)) => {
            engine.replica.as_mut().into_iter().for_each(|replica| replica.delay(action.clone()));
        }
        Action::TakeOver { stream, from: peer, position, key, content } => {
            heal::take_over(engine, Heal { peer, stream, position }, &key, &content)?;
        }
        Action::TakeOut { stream, from: peer, position, keys } => {
            heal::take_out(engine, Heal { peer, stream, position }, &keys)?;
        }
        Action::Heal { to: peer, stream, position, key } => heal::send(engine, Heal { peer, stream, position }, &key),
        _ => {}
    }
    Ok(())
}

fn perform_on_results(state: &mut State, set: SetId, action: Action) -> Result<(), Errno> {
    let Some(engine) = state.replicated(set) else { return Ok(()) };
    match action {
        Action::CopyResults { to, stream, except, below } => {
            let mut results = state.clients.kept_results(set);
            results.retain(|result| result.position < below && !except.contains(&result.position));
            let content = encode_results(&results, &state.clients.with_lease())?;
            let Some(engine) = state.replicated(set) else { return Ok(()) };
            engine.tell(to, Message::ToMember(stream, ToMember::Results { content }));
        }
        Action::KeepResults { stream, from, content } => {
            keep_results(state, set, &content)?;
            let Some(engine) = state.replicated(set) else { return Ok(()) };
            engine.tell(from, Message::ToPrimary(stream, ToPrimary::ResultsKept));
        }
        Action::Forget { stream, from, positions } => {
            if let Some(replica) = engine.replica.as_mut().filter(|replica| replica.is_to_be_made_good())
                && let Err(error) = replica.torn.begin()
            {
                tracing::error!(%set, "cannot record that the brick is being healed: {error}");
                return Err(error.into());
            }
            let mark = engine.mark();
            engine.note(mark, Note::Void(None))?;
            state.clients.forget_results(set, positions.as_deref());
            let Some(engine) = state.replicated(set) else { return Ok(()) };
            engine.tell(from, Message::ToPrimary(stream, ToPrimary::Forgotten));
        }
        Action::ForgetOwn { positions } => {
            // Before: a log that is turned meanwhile keeps none of them.
            state.clients.forget_results(set, Some(&positions));
            for some in positions.chunks(NAMED_AT_ONCE) {
                state.make_log_room(set);
                let Some(engine) = state.replicated(set) else { return Ok(()) };
                let mark = engine.mark();
                engine.note(mark, Note::Void(Some(some.to_vec())))?;
            }
        }
        _ => {}
    }
    Ok(())
}

fn perform_on_marks(state: &mut State, set: SetId, action: Action) -> Result<(), Errno> {
    let Some(engine) = state.replicated(set) else { return Ok(()) };
    match action {
        Action::KeepMark { mark } => {
            if engine.replica.as_ref().is_some_and(|replica| replica.is_to_be_made_good()) {
                engine.note(mark, Note::MadeGood(mark))?;
                let leads = engine.replica.as_ref().is_some_and(|replica| replica.is_primary());
                if leads {
                    engine.store().note_unseen(true);
                }
                engine.store().note_mended();
                // Of a set of which all had lost it: until it is looked through.
                if leads {
                    power_loss::expect_scan(engine)
                } else {
                    power_loss::end_scan(engine)
                }
                engine.replica.as_mut().into_iter().for_each(|replica| replica.made_good());
                // What it was healed of is still to be flushed.
                engine.applied += 1;
                if leads {
                    state.scans.schedule_soon(Instant::now());
                }
            }
            let Some(engine) = state.replicated(set) else { return Ok(()) };
            engine.replica.as_mut().into_iter().for_each(|replica| replica.forget_recent(mark));
        }
        Action::KeepFloor { floor } => {
            // What all have flushed is forgotten with the next store: until then it is known and not needed.
            if let Some(replica) = &mut engine.replica
                && floor > replica.member.journal().flushed()
                && let Err(error) = replica.keep_floor(floor)
            {
                tracing::error!(%set, "{error:#}");
                return Err(Errno::EIO);
            }
        }
        _ => {}
    }
    Ok(())
}

impl SetEngine {
    /// A write that the death of this process cut short may have left some of its bytes: the others get what is there, as an
    /// effect that nobody asked for. Who asked asks again, and writes all.
    pub fn tell_cut_write(&mut self, time: Timestamp) -> Result<(), Stop> {
        let Some((gfid, offset, length)) = self.cut_write else { return Ok(()) };
        if let Ok(data) = self.store().open_file(&gfid).and_then(|file| file.read(offset, length as usize))
            && !data.is_empty()
        {
            self.replicate_written(time, Write { gfid, offset, data: &data, is_append: false })?;
        }
        self.cut_write = None;
        Ok(())
    }

    pub(super) fn tell(&mut self, to: BrickId, message: Message) {
        self.replica.as_mut().into_iter().for_each(|replica| replica.tell(to, message.clone()));
    }

    /// Effects that are adopted cannot wait: with the first one that writes over an old file the log names the files of all
    /// that follow, and is flushed once.
    fn name_adopted(&mut self, keys: &[Key]) -> Result<(), Errno> {
        if self.may_write_over(keys) {
            return Ok(());
        }
        let following = self.replica.as_ref().map(|replica| replica.adopted_next()).unwrap_or_default();
        let files: BTreeSet<Gfid> = overwritten(keys).chain(following).map(|(gfid, _)| gfid).collect();
        for some in files.iter().collect::<Vec<_>>().chunks(NAMED_AT_ONCE) {
            let named = some.iter().map(|gfid| gfid.0).collect();
            self.note(self.mark(), Note::Overwritten { files: named, is_all: false })?;
        }
        self.disk().log_flusher()()?;
        self.replica.as_mut().into_iter().for_each(|replica| replica.overwrites.named_at_once(&files));
        Ok(())
    }

    fn is_in_sync(&self) -> bool {
        self.replica.as_ref().is_some_and(|replica| replica.member.map().in_sync.contains(&replica.me))
    }

    fn mark(&self) -> Position {
        self.replica.as_ref().map(|replica| replica.member.journal().mark()).unwrap_or_default()
    }

    /// Effects above the mark, with the data of writes as they are now: what was written over them is in doubt as well,
    /// and comes after.
    fn load(&mut self, positions: &[Position]) -> Vec<Ordered> {
        let Some(replica) = &self.replica else { return Vec::new() };
        let found: Vec<Arc<Ordered>> = positions.iter().filter_map(|at| replica.recent(*at).cloned()).collect();
        found.iter().filter_map(|ordered| self.with_data(ordered)).collect()
    }

    fn with_data(&mut self, ordered: &Ordered) -> Option<Ordered> {
        match self.read_data(ordered) {
            Ok(Some(payload)) => Some(Ordered { payload, ..ordered.clone() }),
            Ok(None) => Some(ordered.clone()),
            // Without its data it is no effect; who lacks it asks again, if not this member then the next one.
            Err(error) => {
                tracing::error!(set = %self.id(), position = %ordered.position, "the data of a write cannot be read again: {error}");
                self.disk_failed("a read", error);
                None
            }
        }
    }

    /// The payload of an effect that was read from the log, which has no data; `None`: it is whole.
    fn read_data(&mut self, ordered: &Ordered) -> Result<Option<Bytes>, Errno> {
        let (payload, data) = decode_payload(&ordered.payload)?;
        let write = payload.effect.steps.iter().find_map(|step| match step {
            Step::Write { gfid, offset, length, .. } => Some((*gfid, *offset, *length as usize)),
            _ => None,
        });
        let Some((gfid, offset, length)) = write.filter(|(_, _, length)| data.len() < *length) else { return Ok(None) };
        let file = match self.store().open_file(&Gfid(gfid)) {
            Ok(file) => file,
            // It was removed since, which is in doubt as well and comes behind: what it held does not matter.
            Err(Errno::ESTALE | Errno::ENOENT) => {
                return encode_payload(&payload.effect, payload.mtime, Some(&vec![0; length].into())).map(Some);
            }
            Err(error) => return Err(error),
        };
        let mut data = file.read(offset, length)?.to_vec();
        // It was cut since.
        data.resize(length, 0);
        let mtime = file.mtime()?;
        encode_payload(&payload.effect, Some(mtime), Some(&data.into())).map(Some)
    }
}
