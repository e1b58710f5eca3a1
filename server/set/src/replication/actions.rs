//! Performs the actions of a replica's state machine on the brick and on the stored results, in order. Each change is
//! logged before it is made.

use super::catch_up::reads::{self, Read};
use super::catch_up::{job, pages, space};
use super::heal::{self, Heal};
use super::key_listing::{self, Wanted};
use super::resend::load;
use super::shard::{Event, Shard, ShardState};
use super::{Replica, Replicas as _, disks, flush, ordered_query, pacing, read_check, repair};
use crate::SetEngine;
use crate::transactions::power_loss;
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, ClientId, SetId};
use brickfs_common::replicate::position::Position;
use brickfs_records::effect::{Effect, Note};
use brickfs_replication::compare::Topic;
use brickfs_replication::message::{Action, MemberOutcome, Message, Ordered, Stream, ToMember, ToPrimary};
use brickfs_replication::space::FreeSpace;
#[cfg(feature = "simulated")]
use brickfs_store::sim::mistakes::Mistake;
use bytes::Bytes;
use std::slice::from_ref;

/// Most effects that one log record names.
const NAMED_AT_ONCE: usize = 8_192;

/// Performs one action. A replica that cannot do so leaves its set (R8).
pub fn perform<S: Shard>(shard: &S, state: &mut S::State, set: SetId, action: Action) {
    if !matches!(action, Action::Flush { .. } | Action::Sync { .. } | Action::List { .. }) {
        state.make_log_room(set);
    }
    if let Err(error) = dispatch(shard, state, set, action) {
        tracing::error!(%set, "a replica cannot continue: {error}");
        state.brick(set).into_iter().for_each(|engine| engine.leave("the replica's log", error));
    }
}

fn dispatch<S: Shard>(shard: &S, state: &mut S::State, set: SetId, action: Action) -> Result<(), Errno> {
    let Some(engine) = state.brick(set) else { return Ok(()) };
    let (must_wait, Some(replica)) = (waits_for_naming(engine, &action), engine.replica_mut()) else { return Ok(()) };
    match action {
        _ if must_wait => replica.delay(action),
        Action::Apply { stream, from, effect, is_dropped } => {
            let Some(effect) = apply(engine, (stream, from), &effect, is_dropped) else { return Ok(()) };
            pacing::report(engine);
            state.results().store(set, &effect);
        }
        Action::Adopt { effect, follows } => {
            adopt(engine, &effect, follows).map(|effect| state.results().store(set, &effect))?
        }
        Action::Load { positions } => {
            if let (effects, Some(replica)) = (load(engine, &positions), engine.replica_mut()) {
                replica.member.loaded(replica.now_ms(), effects);
            }
        }
        Action::Fetch { stream, from, positions } => {
            // One per message, because all their data may not fit into one.
            for effect in load(engine, &positions) {
                state.tell(set, from, Message::ToPrimary(stream, ToPrimary::Fetched { effects: vec![effect] }));
            }
        }
        Action::Heal { .. }
        | Action::OfferNames { .. }
        | Action::Match { .. }
        | Action::TakeOver { .. }
        | Action::TakeOut { .. }
        | Action::ListPage { .. } => perform_heal(shard, engine, action)?,
        Action::SaveCheckpoint(checkpoint) => job::save_checkpoint(shard, engine, checkpoint),
        Action::List { stream, to, of, from } => {
            key_listing::begin_list(shard, replica, Wanted { stream, to, of, from })
        }
        Action::CopyResults { to, stream, except, below } => {
            let content = encode_results(state, set, |position| position < below && !except.contains(&position))?;
            state.tell(set, to, Message::ToMember(stream, ToMember::Results { content }));
        }
        Action::KeepResults { stream, from, content } => {
            keep_results(state, set, &content)?;
            state.tell(set, from, Message::ToPrimary(stream, ToPrimary::ResultsKept));
        }
        Action::Forget { stream, from, positions } => {
            begin_heal(engine)?;
            state.results().forget(set, positions.as_deref());
            state.tell(set, from, Message::ToPrimary(stream, ToPrimary::Forgotten));
        }
        Action::ForgetOwn { positions } => forget_own(state, set, &positions)?,
        Action::KeepMark { mark } => keep_mark(shard, state, set, mark)?,
        Action::KeepFloor { floor } => super::kept::keep_floor(engine, floor)?,
        Action::Flush { asked, .. } => {
            let asked = replica.flushes.ask(asked);
            flush::begin_flush(shard, state, set, asked);
        }
        Action::Sync { asked, objects } => {
            replica.syncs.ask(asked, objects);
            flush::begin_syncs(shard, engine);
        }
        Action::Compare { stream, from, number, keys, topic } => match topic {
            Topic::Repair(content) | Topic::Refilled(content) => {
                repair::answer(shard, engine, (stream, from), number, &content)
            }
            Topic::Read => read_check::tell_seen(shard, engine, (stream, from), number, &keys),
            Topic::States => ordered_query::answer(shard, engine, (stream, from), number, &keys),
        },
        Action::Compared { from, number, content } => replica.compares.answer(from, number, content),
        // `Replica::pump` performs these.
        Action::Send { .. } | Action::Ask { .. } | Action::LookForMap | Action::Unlocked => {}
        Action::Reply(_) | Action::DropReply(_) => {}
    }
    Ok(())
}

fn perform_heal(shard: &impl Shard, engine: &mut SetEngine, action: Action) -> Result<(), Errno> {
    let step = |peer, stream, position| Heal { peer, stream, position };
    match action {
        Action::Heal { to, stream, position, key } => {
            reads::start(shard, engine, step(to, stream, position), Read::Key(key))
        }
        Action::OfferNames { to, stream, position, keys } => {
            reads::start(shard, engine, step(to, stream, position), Read::Names(keys))
        }
        Action::Match { stream, from, position, offer } => {
            reads::start(shard, engine, step(from, stream, position), Read::Match(offer))
        }
        Action::TakeOver { stream, from, position, key, content } => {
            space::take_over(shard, engine, step(from, stream, position), &key, &content)?
        }
        Action::TakeOut { stream, from, position, keys } => {
            heal::take_out(engine, step(from, stream, position), &keys)?
        }
        Action::ListPage { stream, peer, side, request } => pages::start(shard, engine, (stream, peer), side, request),
        _ => {}
    }
    Ok(())
}

/// Whether an action overwrites old data of a file that the log on the disk does not name yet.
fn waits_for_naming(engine: &mut SetEngine, action: &Action) -> bool {
    match action {
        Action::Apply { effect, is_dropped: false, .. } => !engine.may_write_over(&effect.keys),
        // After a power loss, the heal of a replica that is out of sync starts again anyway.
        Action::TakeOver { key, .. } => {
            engine.replica().is_some_and(Replica::is_in_sync) && !engine.may_write_over(from_ref(key))
        }
        _ => false,
    }
}

/// Logs a note with the position up to which all replicas have acknowledged everything.
pub fn note_at_mark(engine: &mut SetEngine, note: Note) -> Result<(), Errno> {
    engine.note(engine.replica().map(|replica| replica.member.journal().mark()).unwrap_or_default(), note)
}

/// Applies an effect of the primary and answers it. `None` if the brick has refused it.
fn apply(engine: &mut SetEngine, from: (Stream, BrickId), ordered: &Ordered, is_dropped: bool) -> Option<Effect> {
    let received = engine.receive(ordered, is_dropped);
    super::patches::date(engine, ordered);
    let outcome = received.as_ref().map_or_else(|error| MemberOutcome::Refused(*error), |_| MemberOutcome::Done);
    let free = disks::measure(engine).map_or(FreeSpace::UNKNOWN, |space| disks::free_space(engine, &space));
    let replica = engine.replica_mut()?;
    replica.note_recent(ordered);
    replica.member.applied(from, ordered, is_dropped, outcome, free);
    #[cfg(feature = "simulated")]
    if Mistake::BackupDropsResult.is_planted() {
        return None;
    }
    received.ok().inspect(|effect| disks::report_copy(engine, from.1, effect, free))
}

/// Applies an effect of a former primary.
fn adopt(engine: &mut SetEngine, ordered: &Ordered, follows: Position) -> Result<Effect, Errno> {
    if !engine.may_write_over(&ordered.keys) {
        engine.name_adopted(&ordered.keys)?;
    }
    let effect = engine.receive(ordered, false)?;
    super::patches::date_by(engine, ordered, |_, _| follows);
    engine.replica_mut().into_iter().for_each(|replica| replica.note_recent(ordered));
    Ok(effect)
}

/// Encodes results for a replica that may lack them. The clients that hold a lease follow; older releases neither send nor
/// read those.
fn encode_results(
    state: &mut impl ShardState,
    set: SetId,
    is_wanted: impl Fn(Position) -> bool,
) -> Result<Bytes, Errno> {
    let mut results = state.results().of_set(set);
    results.retain(|result| is_wanted(result.position));
    let leased: Vec<[u8; 16]> = state.results().leased_clients().iter().map(|client| client.0).collect();
    postcard::to_vec(&(results, leased)).map(Bytes::from).map_err(|_| Errno::EPROTO)
}

/// Logs and stores the results of another replica. One that is known here stays as it is.
fn keep_results(state: &mut impl ShardState, set: SetId, content: &Bytes) -> Result<(), Errno> {
    let (results, rest): (Vec<Effect>, _) = postcard::take_from_bytes(content).map_err(|_| Errno::EPROTO)?;
    let leased: Vec<[u8; 16]> = postcard::from_bytes(rest).unwrap_or_default();
    leased.into_iter().for_each(|client| state.results().add_leased_client(ClientId(client)));
    for result in results {
        state.make_log_room(set);
        let Some(engine) = state.brick(set) else { return Ok(()) };
        engine.store.append(&Effect { steps: Vec::new(), ..result.clone() })?;
        if !state.results().contains(&result) {
            state.results().store(set, &result);
        }
    }
    Ok(())
}

/// Voids the effects above the mark, because a heal replaces them.
fn begin_heal(engine: &mut SetEngine) -> Result<(), Errno> {
    if let Some(replica) = engine.replica_mut().filter(|replica| replica.is_to_be_made_good())
        && let Err(error) = replica.torn.begin()
    {
        tracing::error!(set = %engine.id, "cannot record that the brick is being healed: {error}");
        return Err(error.into());
    }
    note_at_mark(engine, Note::Void(None))
}

fn forget_own(state: &mut impl ShardState, set: SetId, positions: &[Position]) -> Result<(), Errno> {
    // This comes first, so that a rotation of the log keeps none of them.
    state.results().forget(set, Some(positions));
    positions.chunks(NAMED_AT_ONCE).try_for_each(|some| {
        state.make_log_room(set);
        state.brick(set).map_or(Ok(()), |engine| note_at_mark(engine, Note::Void(Some(some.to_vec()))))
    })
}

/// The mark has risen. For a replica that has lost power or was an older copy, that ends its heal.
fn keep_mark<S: Shard>(shard: &S, state: &mut S::State, set: SetId, mark: Position) -> Result<(), Errno> {
    if let Some(engine) = state.brick(set).filter(|it| it.replica().is_some_and(Replica::is_to_be_made_good)) {
        super::outage_file::save(engine);
        engine.note(mark, Note::MadeGood(mark))?;
        // If it is the primary, all replicas have lost power.
        let needs_scan = engine.is_primary();
        if needs_scan {
            engine.store.note_unseen(true);
            power_loss::expect_scan(engine);
        } else {
            power_loss::end_scan(engine);
        }
        engine.store.note_mended();

        engine.replica_mut().into_iter().for_each(Replica::made_good);
        // Until a flush has removed the marker, another power loss leaves this replica unfit to lead.
        engine.replica_mut().into_iter().filter(|it| it.torn.is_torn()).for_each(|it| it.member.barrier());
        engine.count_unflushed();
        if needs_scan {
            shard.notify(state, set, Event::ScanDue);
        }
    }
    state.replica(set).into_iter().for_each(|replica| replica.forget_recent(mark));
    Ok(())
}
