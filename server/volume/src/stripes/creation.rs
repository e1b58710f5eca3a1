//! Creates a missing part for an intent. The home's call may arrive after the file was deleted, and nobody would free the
//! part then. So the part's set first asks the home whether it still has that intent.
//!
//! The answer may be late too, but it stays true. An intent ends only when its parts exist, and the reaper waits for that.
//! No other call creates the part meanwhile, as long as this one holds the part's turn and the set keeps its primary.

use super::pieces::{self, Action};
use crate::{PeerReply, State, Volume};
use brickfs_common::attr::Kind;
use brickfs_common::errno::Errno;
use brickfs_common::fop::ObjectRef;
use brickfs_records::effect::Step;
use brickfs_records::handover::HandoverStep;
use brickfs_set::Stop;

/// Creates an empty part for intent `number`. Its room was checked before the intent was stored.
pub(super) async fn create(volume: &Volume, part: ObjectRef, number: u64, generation: u64) -> Result<(), Stop> {
    let file = volume.stripes().ok_or(Errno::EPROTO)?.file_of(part);
    let _turn = volume.shared.stripe_turns.of(part.gfid).try_lock_owned().map_err(|_| Stop::UNAVAILABLE)?;
    let term = pieces::term_of(&mut volume.lock(), part.home)?;
    check_vacant(&mut volume.lock(), part, generation)?;
    let is_wanted = match pieces::send_to_home(volume, file, Action::Look).await? {
        Some(PeerReply::Piece(head)) => head.record.number == number && head.record.intent.is_some(),
        Some(_) => return Err(Errno::EPROTO.into()),
        None => false,
    };
    let state = &mut *volume.lock();
    if !is_wanted || pieces::term_of(state, part.home)? != term {
        return Err(Stop::UNAVAILABLE);
    }
    check_vacant(state, part, generation)?;
    // A part is an orphan that is its own set's from the start.
    let stage = HandoverStep::Stage { gfid: part.gfid, kind: Kind::File, from: part.home, target: Vec::new() };
    pieces::commit(state, part.home, Step::Handover(stage))
}

/// `Retry` unless the part is missing and still belongs on this set.
fn check_vacant(state: &mut State, part: ObjectRef, generation: u64) -> Result<(), Stop> {
    // A set that is being removed may have reported already that it is empty.
    if generation != state.map.layout.generation || state.map.is_leaving(part.home) {
        return Err(Stop::UNAVAILABLE);
    }
    match pieces::read(state, part) {
        Err(Stop::Failed(Errno::ESTALE)) => Ok(()),
        found => found.and(Err(Stop::UNAVAILABLE)),
    }
}
