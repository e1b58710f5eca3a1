//! Tells a client whether other clients have changed a file, so that it can keep its cached pages. The ctime
//! cannot do that: it is coarse, and changes with the client's own writes. No I/O.
//!
//! The files that were opened most recently have a counter each. The others share a fixed number, so a change of another
//! file can cause a false alarm for them. Changes are numbered across all counters, so none is missed when a file gets or
//! loses its own. A deleted file loses its own at once, so temporary files neither fill the table nor displace others.

use super::Rule;
use crate::SetEngine;
use crate::commit::Change;
use brickfs_common::ids::{ClientId, Gfid};
use brickfs_records::effect::{Effect, Item, Old, Rest, Step};
use brickfs_records::handover::HandoverStep;
use lru::LruCache;
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

/// The number of shared counters: 40 bytes each.
const SHARED_COUNTS: u64 = 4096;
/// Most files with a counter of their own: about 110 bytes each.
const OWN_COUNTS_MAX: usize = 32_768;

#[derive(Clone, Copy, Default)]
struct Count {
    /// The client that made the last change.
    client: [u8; 16],
    /// The number of that change.
    last: u64,
    /// The number of the last change by any other client.
    last_of_others: u64,
}

/// See the file's head.
pub struct Changers {
    changes: u64,
    shared: HashMap<u64, Count>,
    own: LruCache<Gfid, Count>,
    /// Another one in each process, whose counts begin anew.
    salt: RandomState,
}

impl Default for Changers {
    fn default() -> Changers {
        // A bounded cache would allocate its whole table at once.
        Changers { changes: 0, shared: HashMap::new(), own: LruCache::unbounded(), salt: RandomState::new() }
    }
}

impl Changers {
    /// A client has changed an object.
    fn note(&mut self, client: ClientId, gfid: &Gfid) {
        self.changes += 1;
        let shared = self.shared.entry(gfid.ino() % SHARED_COUNTS).or_default();
        for count in self.own.peek_mut(gfid).into_iter().chain([shared]) {
            if std::mem::replace(&mut count.client, client.0) != client.0 {
                count.last_of_others = count.last;
            }
            count.last = self.changes;
        }
    }

    /// Never 0; the same while nobody but this client changes the object, and its set stays in this epoch.
    fn stamp(&mut self, client: ClientId, gfid: &Gfid, epoch: Option<u64>) -> u64 {
        let shared = || self.shared.get(&(gfid.ino() % SHARED_COUNTS)).copied().unwrap_or_default();
        let count = *self.own.get_or_insert(*gfid, shared);
        if self.own.len() > OWN_COUNTS_MAX {
            self.own.pop_lru();
        }
        self.salt.hash_one((if count.client == client.0 { count.last_of_others } else { count.last }, epoch)) | 1
    }
}

pub(super) struct ChangeCounters;

impl Rule for ChangeCounters {
    fn note_change(&self, set: &mut SetEngine, change: &Change) {
        count_change(set, change.author().map(|author| author.client), &change.effect);
    }
}

/// Counts an effect, even if it fails: a part of it may stay. Without a client, it is foreign to all.
pub(crate) fn count_change(set: &mut SetEngine, client: Option<ClientId>, effect: &Effect) {
    let files = effect.steps.iter().filter_map(|step| match *step {
        Step::Write { gfid, .. } | Step::Fallocate { gfid, .. } => Some(gfid),
        Step::SetAttr { gfid, size, mtime, .. } if size.is_some() || mtime.is_some() => Some(gfid),
        // A file that returns may have been changed on another set.
        Step::Handover(HandoverStep::Stage { gfid, .. }) => Some(gfid.0),
        _ => None,
    });
    let object = effect.outcome.object.map(|(gfid, _)| gfid);
    for gfid in files.filter(|gfid| Some(*gfid) != object).chain(object) {
        set.admission.changers.note(client.unwrap_or(ClientId([0; 16])), &Gfid(gfid));
    }
    for gfid in effect.steps.iter().flat_map(removed_objects) {
        set.admission.changers.own.pop(&Gfid(gfid));
    }
}

/// The objects that are no longer on this set after a step.
fn removed_objects(step: &Step) -> Vec<[u8; 16]> {
    let if_gone = |gfid: &[u8; 16], rest: &Option<Rest>| (*rest == Some(Rest::Gone)).then_some(*gfid);
    match step {
        Step::Unlink { gfid, rest: Rest::Gone, .. }
        | Step::Move { replaced: Some((gfid, Rest::Gone)), .. }
        | Step::DeleteOrphan { gfid }
        | Step::Handover(HandoverStep::Depart { gfid: Gfid(gfid), .. }) => vec![*gfid],
        Step::Finish { items, rests, .. } => std::iter::zip(items, rests)
            .filter_map(|(item, rest)| match item {
                Item::Name { old: Old::Native(gfid, _), .. } | Item::Drop { gfid, .. } => if_gone(gfid, rest),
                _ => None,
            })
            .collect(),
        Step::Release { parked, .. } => parked.iter().filter_map(|(_, gfid, rest)| if_gone(gfid, rest)).collect(),
        _ => Vec::new(),
    }
}

/// How many files of this set have a counter of their own.
pub fn own_counters(set: &SetEngine) -> usize {
    set.admission.changers.own.len()
}

/// The value of `FopReply::others` for a file of this set.
pub fn change_stamp(set: &mut SetEngine, client: ClientId, gfid: &Gfid, epoch: Option<u64>) -> u64 {
    set.admission.changers.stamp(client, gfid, epoch)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_other_files_raise_no_alarm_and_an_evicted_file_misses_none() {
        let (reader, writer, file) = (ClientId([1; 16]), ClientId([2; 16]), Gfid([7; 16]));
        let others = || (1..=2 * OWN_COUNTS_MAX as u128).map(|n| Gfid(n.wrapping_mul(3_u128.pow(80)).to_le_bytes()));
        assert!(others().any(|other| other.ino() % SHARED_COUNTS == file.ino() % SHARED_COUNTS));
        let mut changers = Changers::default();
        let stamp = changers.stamp(reader, &file, None);
        others().for_each(|other| changers.note(writer, &other));
        assert_eq!(changers.stamp(reader, &file, None), stamp);
        changers.note(writer, &file);
        assert!(others().all(|other| changers.stamp(reader, &other, None) != 0));
        assert!(changers.own.len() == OWN_COUNTS_MAX && !changers.own.contains(&file));
        assert_ne!(changers.stamp(reader, &file, None), stamp);
    }

    #[test]
    fn a_stamp_stays_over_own_changes_and_over_nothing_else() {
        let (own, other, file) = (ClientId([1; 16]), ClientId([2; 16]), Gfid([7; 16]));
        let mut changers = Changers::default();
        let mut stamps = vec![changers.stamp(own, &file, Some(1))];
        for turn in [&[other][..], &[other, own], &[own, other, own, own]] {
            turn.iter().for_each(|client| changers.note(*client, &file));
            let stamp = changers.stamp(own, &file, Some(1));
            assert!(!stamps.contains(&stamp), "{turn:?}");
            changers.note(own, &file);
            assert_eq!(changers.stamp(own, &file, Some(1)), stamp);
            stamps.push(stamp);
        }
        assert!(!stamps.contains(&changers.stamp(own, &file, Some(2))), "another member may have led meanwhile");
        assert!(!stamps.contains(&Changers::default().stamp(own, &file, Some(1))), "another process");
    }
}
