//! Connects `Cache` to the volume: asks it before a request, renews terms, and passes it replies and recalls.

use super::{Asked, Fs, lock};
use brickfs_client::volume::{Caller, Done};
use brickfs_common::cache::{Cached, Hit};
use brickfs_common::fop::{Fop, FopReply};
use brickfs_common::ids::SetId;
use rustix::time::{ClockId, clock_gettime};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// A reply from the cache, stamped like one from a server.
pub(super) type Found = Option<(FopReply, Asked)>;

/// How the cache takes a reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Digest {
    All,
    /// Its data goes straight to the kernel.
    WithoutData,
    /// After the request's continuation. A write that bypasses the kernel's pages has them dropped there, and the kernel
    /// must not learn the new size earlier (see `pages`).
    Afterwards,
}

/// Tells the cache of a request that is about to be sent. Returns the callback for its reply, which must be called.
pub(super) fn digesting(
    fs: &Arc<Fs>,
    set: Option<SetId>,
    fop: &Fop,
    digest: Digest,
    done: impl FnOnce(&Arc<Fs>, FopReply, Asked) + Send + 'static,
) -> Done {
    let (fs, now) = (fs.clone(), Instant::now());
    let (ticket, asked) = {
        let mut tables = lock(&fs.tables);
        (tables.cache().begin(set, fop, now), tables.asked(now))
    };
    let ticket = if digest == Digest::WithoutData { ticket.without_data() } else { ticket };
    Box::new(move |reply| {
        let leases = fs.backend.leases_of(&reply);
        let finish = |reply: &FopReply| lock(&fs.tables).cache().finish(ticket, reply, &leases);
        if digest == Digest::Afterwards {
            done(&fs, reply.clone(), asked);
            finish(&reply);
        } else {
            let asked = asked.under(finish(&reply));
            done(&fs, reply, asked);
        }
    })
}

/// For how long the machine has been suspended since it booted. A delay between the two readings only lowers the result.
fn time_suspended() -> Duration {
    let [total, awake] = [ClockId::Boottime, ClockId::Monotonic]
        .map(clock_gettime)
        .map(|time| Duration::new(time.tv_sec as u64, time.tv_nsec as u32));
    total.saturating_sub(awake)
}

/// The cache's reply, or else the sets whose terms have to be renewed for it.
fn look(fs: &Fs, set: Option<SetId>, fop: &Fop) -> Result<Found, Vec<SetId>> {
    let volume = matches!(fop, Fop::Lookup { .. } | Fop::ReadDir { .. })
        .then(|| (fs.backend.session(), fs.backend.set_count(), fs.backend.retired_sets()));
    let mut tables = lock(&fs.tables);
    if let Some((session, set_count, retired)) = volume {
        tables.cache().follow(session, set_count);
        tables.cache().set_retired(retired);
    }
    let now = Instant::now();
    tables.cache().note_sleep(time_suspended(), now);
    match tables.cache().answer(set, fop, now) {
        Cached::Hit(Hit { reply, as_of, is_current, lease, renew }) if is_current || tables.accepts_recent(fop) => {
            let asked = tables.asked(as_of).under(lease);
            drop(tables);
            renew.into_iter().for_each(|set| fs.backend.renew_term(set, Box::new(|| ())));
            Ok(Some((reply, asked)))
        }
        Cached::Lapsed(sets) => Err(sets),
        Cached::Hit(_) | Cached::Miss => Ok(None),
    }
}

/// The cache's reply, if it has one without a round trip.
pub(super) fn peek(fs: &Fs, set: Option<SetId>, fop: &Fop) -> Found {
    look(fs, set, fop).ok().flatten()
}

/// Runs `then` with the cache's reply. Lapsed terms are renewed first: that takes as long as the request would, and makes
/// all leases of their sets usable again.
pub(super) fn consult(
    fs: &Arc<Fs>,
    set: Option<SetId>,
    fop: &Fop,
    then: impl FnOnce(&Arc<Fs>, Found) + Send + 'static,
) {
    let lapsed = match look(fs, set, fop) {
        Ok(found) => return then(fs, found),
        Err(lapsed) => lapsed,
    };
    // The last renewal to end gets the only remaining reference. The mutex only makes `then` shareable.
    let waiting = std::iter::repeat_n(Arc::new(Mutex::new((fs.clone(), fop.clone(), then))), lapsed.len());
    for (lapsed, waiting) in lapsed.into_iter().zip(waiting) {
        let renewed = move || {
            let Some(Ok((fs, fop, then))) = Arc::into_inner(waiting).map(Mutex::into_inner) else { return };
            let found = look(&fs, set, &fop).unwrap_or_else(|refused| {
                refused.into_iter().for_each(|set| lock(&fs.tables).cache().end_term(set));
                None
            });
            then(&fs, found);
        };
        fs.backend.renew_term(lapsed, Box::new(renewed));
    }
}

/// Answers a request from the cache, or sends it.
pub(super) fn request(
    fs: &Arc<Fs>,
    set: Option<SetId>,
    caller: Caller,
    fop: Fop,
    done: impl FnOnce(&Arc<Fs>, FopReply, Asked) + Send + 'static,
) {
    consult(fs, set, &fop.clone(), move |fs, found| match found {
        Some((reply, asked)) => done(fs, reply, asked),
        None => fs.submit_at(set, caller, fop, done),
    });
}

/// Only an object's home grants a lease on it. If another set has answered a lookup, this repeats it there in the background.
pub(super) fn lease_at_home(fs: &Arc<Fs>, caller: Caller, lookup: Fop, (reply, asked): (&FopReply, Asked)) {
    let Some((attr, set)) = reply.attr.as_ref().zip(reply.answered_by) else { return };
    if asked.lease.is_none() && attr.home != set && lock(&fs.tables).cache().has_terms() {
        fs.submit_at(Some(attr.home), caller.unattended(), lookup, |_, _, _| ());
    }
}
