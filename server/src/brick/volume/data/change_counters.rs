//! Tells a client whether other clients have changed a file, so that it can keep the pages that it wrote itself. The ctime
//! cannot do that: it is coarse, and changes with the client's own writes. No I/O.
//!
//! Files share a fixed number of counters. A change of another file can cause a false alarm, but no change is missed.

use crate::brick::volume::State;
use brickfs_common::attr::Kind;
use brickfs_common::fop::FopReply;
use brickfs_common::ids::{ClientId, Gfid};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

/// How many counts there are at most: 40 bytes each.
const COUNTS: u64 = 4096;

struct Count {
    changes: u64,
    /// Who made the last one, and how many there were before those that it has made in a row.
    last: ClientId,
    before_last: u64,
}

/// See the file's head.
#[derive(Default)]
pub struct Changers {
    counts: HashMap<u64, Count>,
    /// Another one in each process, whose counts begin anew.
    salt: RandomState,
}

impl Changers {
    /// A client has changed an object.
    pub fn note(&mut self, client: ClientId, gfid: &Gfid) {
        let count =
            self.counts.entry(gfid.ino() % COUNTS).or_insert(Count { changes: 0, last: client, before_last: 0 });
        if std::mem::replace(&mut count.last, client) != client {
            count.before_last = count.changes;
        }
        count.changes += 1;
    }

    /// Never 0; the same while nobody but this client changes the object, and its set stays in this epoch.
    fn stamp(&self, client: ClientId, gfid: &Gfid, epoch: Option<u64>) -> u64 {
        let of_others = |count: &Count| if count.last == client { count.before_last } else { count.changes };
        self.salt.hash_one((self.counts.get(&(gfid.ino() % COUNTS)).map_or(0, of_others), epoch)) | 1
    }
}

/// A reply about a file of this node, with `FopReply::others`.
pub fn with_others(state: &State, client: ClientId, reply: FopReply) -> FopReply {
    let Some(attr) = reply.attr.as_ref().filter(|attr| attr.kind == Kind::File) else { return reply };
    let epoch = state.map.sets.get(usize::from(attr.home.0)).map(|set| set.epoch);
    FopReply { others: state.clients.changers.stamp(client, &attr.gfid, epoch), ..reply }
}

#[cfg(test)]
mod tests {
    use super::*;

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
