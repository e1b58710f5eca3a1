//! Holds a client's change of a stripe part until the file's home has permitted such changes (`volume::stripes::fencing`).
//!
//! A permit says that no truncation is on its way to the part, and which fencing token is current. It is kept in memory for
//! one epoch, so a part that may have missed a message has none. Forgetting a permit costs one call to the home.

use super::{Call, Rule, Verdict, wait_if};
use crate::SetEngine;
use crate::commit::Change;
use brickfs_common::errno::Errno;
use brickfs_common::fop::Fop;
use brickfs_common::ids::Gfid;
use brickfs_common::stripes::{DISCARD_TAIL, DISCARD_ZERO_TAIL, piece_of};
use brickfs_records::effect::Step;
use brickfs_records::handover::HandoverStep;
use lru::LruCache;

/// Most permits of a set: about 120 bytes each.
const PERMITS_MAX: usize = 32_768;

#[derive(Default)]
struct Permit {
    epoch: u32,
    allows_changes: bool,
    token: Option<u64>,
    /// A parked request needs the home's answer.
    is_wanted: bool,
    /// The number of the question whose answer still counts.
    question: Option<u64>,
}

/// The permits of a set's parts.
pub struct Permits {
    by_part: LruCache<Gfid, Permit>,
    questions: u64,
}

impl Default for Permits {
    fn default() -> Permits {
        // A bounded cache would allocate its whole table at once.
        Permits { by_part: LruCache::unbounded(), questions: 0 }
    }
}

/// The piece whose data a request changes. A discard has a condition of its own.
pub fn changed_piece(fop: &Fop) -> Option<Gfid> {
    match fop {
        Fop::Fallocate { mode: DISCARD_TAIL | DISCARD_ZERO_TAIL, .. } => None,
        Fop::Write { object, .. } | Fop::Fallocate { object, .. } => Some(object.gfid),
        _ => None,
    }
}

pub(super) struct PartPermits;

impl Rule for PartPermits {
    fn check_request(&self, set: &mut SetEngine, call: &Call<'_>) -> Verdict {
        let part = changed_piece(call.fop).filter(|gfid| set.admission.is_striped && piece_of(*gfid) != 0);
        // The operation reports a part that is missing or has moved.
        let Some(part) = part.filter(|part| !call.has_result && set.store.meta(part).err() != Some(Errno::ESTALE))
        else {
            return Ok(());
        };
        let permit = permit_of(set, part);
        let must_wait = !permit.allows_changes || call.header.fence != 0 && permit.token.is_none();
        permit.is_wanted |= must_wait;
        wait_if(must_wait)
    }

    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        for step in change.steps() {
            // The home does not revoke a permit here while the part is on another set.
            if let Step::Handover(HandoverStep::Stage { gfid, .. } | HandoverStep::Arrive { gfid, .. }) = step {
                set.admission.permits.by_part.pop(gfid);
            }
        }
    }
}

fn permit_of(set: &mut SetEngine, part: Gfid) -> &mut Permit {
    let epoch = set.next_stamp(Default::default()).position.epoch;
    let permits = &mut set.admission.permits.by_part;
    if permits.len() > PERMITS_MAX {
        permits.pop_lru();
    }
    let permit = permits.get_or_insert_mut(part, Permit::default);
    if permit.epoch != epoch {
        *permit = Permit { epoch, ..Permit::default() };
    }
    permit
}

/// If a request waits for a part's permit and nobody is asking for it: the number of a new question to the home.
pub fn begin_question(set: &mut SetEngine, part: Gfid) -> Option<u64> {
    set.admission.permits.questions += 1;
    let (number, permit) = (set.admission.permits.questions, permit_of(set, part));
    (permit.is_wanted && permit.question.is_none()).then(|| *permit.question.insert(number))
}

/// Takes the home's answer, if there is one and no revocation has overtaken it.
pub fn end_question(set: &mut SetEngine, part: Gfid, number: u64, token: Option<u64>) {
    let permit = permit_of(set, part);
    if permit.question.take_if(|open| *open == number).is_some() && token.is_some() {
        (permit.allows_changes, permit.token, permit.is_wanted) = (true, token, false);
        set.wake_parked();
    }
}

/// The home is about to decide a truncation. Returns whether changes were allowed until now.
pub fn suspend(set: &mut SetEngine, part: Gfid) -> bool {
    let permit = permit_of(set, part);
    permit.question = None;
    std::mem::take(&mut permit.allows_changes)
}

/// The part has got its share of that truncation.
pub fn resume(set: &mut SetEngine, part: Gfid) {
    permit_of(set, part).allows_changes = true;
    set.wake_parked();
}

/// The file has a new fencing token.
pub fn revoke_token(set: &mut SetEngine, part: Gfid) {
    let permit = permit_of(set, part);
    (permit.token, permit.question) = (None, None);
}

/// Whether a change has the permit's token. If not, either may be the outdated one, so both sides ask the home again.
pub fn accepts_token(set: &mut SetEngine, part: Gfid, token: u64) -> bool {
    let permit = permit_of(set, part);
    permit.token.take_if(|known| *known != token);
    permit.token.is_some()
}
