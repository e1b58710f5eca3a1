//! Keeps late changes away from the parts of a file, to which clients write without passing the home.
//!
//! A part takes changes only with a permit from the home (`set::admission::rules::part_permits`). The home suspends the
//! permits before it decides a truncation. It also revokes their fencing token before it grants a lock that another client
//! may have lost:
//!
//! ```text
//! client A             home                      part
//!    ├─ empty write ──▶ token 7
//!    ├─ write with token 7 ···························┐ delayed
//!                       A's lease ends: token 9       :
//!                       B asks for the lock           :
//!                       ├─ Fence ──────────────▶ forgets token 7
//!                       B gets the lock               ▼
//!                       token 9 ◀───── Permit ── the write waits, and fails with ENOLCK
//! ```

use super::Home;
use super::append::closed;
use super::pieces::{self, Action};
use crate::sessions::tokens::Token;
use crate::{PeerReply, State, Volume, replication};
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef};
use brickfs_common::stripes::{FENCE_GET_TOKEN, FENCE_NEW_TOKEN, Marker, Stripes, is_partial, piece_of};
use brickfs_common::versions::CLUSTER_VERSION_0_3;
use brickfs_records::stripe_record::Record;
use brickfs_set::admission::rules::part_permits::{self, changed_piece};
use brickfs_set::{SetEngine, Stop};
use futures::future::try_join_all;

/// The token of a file that has none. No change carries it.
const NO_TOKEN: u64 = 0;

fn is_supported(state: &State) -> bool {
    state.map.stripes.is_some() && state.world.cluster_version() >= CLUSTER_VERSION_0_3
}

fn current_token(state: &mut State, file: ObjectRef) -> Result<Token, Stop> {
    let term = pieces::term_of(state, file.home)?;
    let random = || (u128::from_le_bytes(state.world.random_id()) as u64).max(FENCE_NEW_TOKEN + 1);
    Ok(state.locks.with(|table| table.tokens().current(file.gfid, term, random)))
}

/// Ends a token if a request asks for a new one. This precedes admission, because the client's unlock can overtake a
/// request that is sent back.
pub fn note_request(state: &State, fop: &Fop, fence: u64) {
    if let (Fop::Write { object, .. }, FENCE_NEW_TOKEN) = (fop, fence) {
        state.locks.with(|table| table.tokens().retire(&object.gfid));
    }
}

/// The token that an empty write asks for with its `fence`, if it does.
pub(super) fn token_for_client(state: &mut State, file: ObjectRef, fence: u64) -> Result<Option<u64>, Stop> {
    if !matches!(fence, FENCE_GET_TOKEN | FENCE_NEW_TOKEN) || !is_supported(state) {
        return Ok(None);
    }
    Ok(Some(current_token(state, file)?.value))
}

/// ENOLCK if a change of a piece has an outdated token as its `fence`.
pub(super) fn check_token(volume: &Volume, fop: &Fop, fence: u64) -> Result<(), Stop> {
    let Some(piece) = changed_piece(fop).and(fop.objects()[0]).filter(|_| fence > FENCE_NEW_TOKEN) else {
        return Ok(());
    };
    let state = &mut *volume.lock();
    state.attr_at_home(piece)?;
    let is_current = match piece_of(piece.gfid) {
        0 => current_token(state, piece)?.value == fence,
        _ => part_permits::accepts_token(state.set(piece.home)?, piece.gfid, fence),
    };
    if !is_current {
        tracing::debug!(gfid = %piece.gfid, "refusing a change with another fencing token");
        return Err(Errno::ENOLCK.into());
    }
    Ok(())
}

/// Asks the home in the background, if a request waits for the permit of this piece.
pub(super) fn fetch_permit(volume: &Volume, stripes: Stripes, part: ObjectRef) {
    if piece_of(part.gfid) == 0 {
        return;
    }
    let begin = |set: &mut SetEngine| Some((part_permits::begin_question(set, part.gfid)?, set.life()));
    let Some((question, life)) = volume.lock().set(part.home).ok().and_then(begin) else { return };
    let handle = volume.for_background();
    volume.world().spawn(Box::pin(async move {
        let token = ask_home(&handle, stripes.file_of(part)).await;
        let token = token.inspect_err(|error| tracing::debug!(gfid = %part.gfid, "a part has no permit yet: {error}"));
        if let Some(set) = handle.lock().brick(part.home) {
            // A brick that was reopened numbers its questions anew.
            let token = token.ok().filter(|_| set.life() == life);
            part_permits::end_question(set, part.gfid, question, token);
        }
    }));
}

async fn ask_home(volume: &Volume, file: ObjectRef) -> Result<u64, Stop> {
    if !is_supported(&volume.lock()) {
        return Ok(NO_TOKEN);
    }
    match pieces::send_to_home(volume, file, Action::Permit).await? {
        Some(PeerReply::Token(token)) => Ok(token),
        Some(_) => Err(Errno::EPROTO.into()),
        // Nobody can truncate or lock a file that is gone.
        None => Ok(NO_TOKEN),
    }
}

/// Answers `Action::Permit`. Waiting for the turn cannot deadlock, because its holders need no permits.
pub(super) async fn grant_permit(volume: &Volume, file: ObjectRef) -> Result<PeerReply, Stop> {
    let home = Home { volume: volume.clone(), stripes: volume.stripes().ok_or(Errno::EPROTO)?, file };
    let turn = home.turn().await;
    let (head, token) = home.with(|state| Ok((pieces::read(state, file)?, current_token(state, file)?)))?;
    drop(turn);
    if Marker::of(&head.attr) == Marker::Resizing {
        home.complete_later();
        return Err(Stop::UNAVAILABLE);
    }
    Ok(PeerReply::Token(token.value))
}

/// Whether a part has got a permit since the home sent its share of an unsynced intent. The home has then lost that intent
/// in a power loss. The permit is suspended, so a home that does have the intent succeeds with its next attempt.
pub(super) fn is_overtaken(state: &mut State, part: ObjectRef, number: u64) -> Result<bool, Stop> {
    Ok(pieces::read(state, part)?.record.number < number && part_permits::suspend(state.set(part.home)?, part.gfid))
}

/// Whether no change under a lost lock can reach the file any more.
pub fn is_fenced(state: &mut State, file: ObjectRef) -> bool {
    !is_supported(state) || current_token(state, file).is_ok_and(|token| token.is_enforced)
}

/// Makes `is_fenced` true. Truncations and appends that are under way end first.
pub async fn fence(volume: &Volume, file: ObjectRef) -> Result<(), Stop> {
    let Some(stripes) = volume.stripes() else { return Ok(()) };
    let home = Home { volume: volume.clone(), stripes, file };
    let _turn = home.turn().await;
    if is_fenced(&mut volume.lock(), file) {
        return Ok(());
    }
    let token = home.with(|state| current_token(state, file))?;
    let head = home.complete().await?;
    if is_partial(&head.attr) {
        let parts: Vec<_> = pieces::find_parts(volume, stripes, file).await?.into_iter().flatten().collect();
        let size = parts.iter().map(|part| home.size_by(part)).fold(head.attr.size, u64::max);
        let mut record = head.record;
        if size < record.append_end && !home.has_live_appender(record) {
            record = Record { append_end: 0, ..closed(record, size) };
            home.with(|state| home.unchanged(state, head.record).and_then(|_| pieces::store(state, file, record)))?;
        }
        // A part must not ignore an append that the home's next primary would repeat.
        if !replication::driver::settle_reply(volume, file.home).await {
            return Err(Stop::UNAVAILABLE);
        }
        let action = Action::Fence { abandoned: record.abandoned };
        let calls: Vec<_> = parts.iter().map(|part| pieces::ask(volume, part.object(), action.clone())).collect();
        try_join_all(calls).await?;
    }
    volume.lock().locks.with(|table| table.tokens().note_enforced(&file.gfid, token));
    Ok(())
}
