//! What clients ask for, and how a primary decides it.

use super::store::{BLOCKS, Fx, OpId, Place, State, blocks_key, entry, list_key};
use crate::key::{Key, TO_END};
use brickfs_common::ids::Gfid;

/// An operation of a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Op {
    Lookup(Place),
    Create(Place),
    Unlink(Place),
    Rename(Place, Place),
    Write { gfid: Gfid, first: u64, count: u64 },
    Read { gfid: Gfid, block: u64 },
    Append(Gfid),
    List(Gfid),
    Truncate { gfid: Gfid, blocks: u64 },
    Flush,
    Sync(Gfid),
}

/// Something with one value at a time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Register {
    Name(Place),
    Object(Gfid),
    Block(Gfid, u64),
}

/// What a client is told.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Answer {
    /// Values that were looked at.
    pub seen: Vec<(Register, OpId)>,
    /// Registers that have the operation's own value now.
    pub wrote: Vec<Register>,
    /// The object that was found or made.
    pub gfid: Option<Gfid>,
    /// The appended records.
    pub list: Option<(Gfid, Vec<OpId>)>,
    /// The file that was appended to.
    pub appended: Option<Gfid>,
    pub is_flush: bool,
    /// The file that was synced.
    pub synced: Option<Gfid>,
}

/// A decision: what was looked at, what is to be done, what is answered.
#[derive(Default)]
pub struct Decision {
    pub looked_at: Vec<Key>,
    pub fx: Option<Fx>,
    pub answer: Answer,
}

/// Decides an operation on what is on the brick; `fresh` is the gfid of a new object.
pub fn decide(state: &mut State, op: &Op, fresh: Gfid) -> Decision {
    let mut decided = Decision::default();
    match op {
        Op::Flush => decided.answer.is_flush = true,
        Op::Sync(gfid) => decided.answer.synced = Some(*gfid),
        Op::Lookup(place) => decided.answer.gfid = decided.look(state, *place),
        Op::Create(place) => {
            if decided.look(state, *place).is_none() {
                decided.answer.gfid = Some(fresh);
                decided.answer.wrote = vec![Register::Name(*place), Register::Object(fresh)];
                decided.fx = Some(Fx::Create { place: *place, gfid: fresh });
            }
        }
        Op::Unlink(place) => {
            if let Some(gfid) = decided.look(state, *place) {
                decided.answer.wrote = vec![Register::Name(*place), Register::Object(gfid)];
                decided.fx = Some(Fx::Unlink { place: *place, gfid });
            }
        }
        Op::Rename(from, to) => {
            let (source, replaced) = (decided.look(state, *from), decided.look(state, *to));
            if let Some(gfid) = source.filter(|_| from != to) {
                decided.answer.wrote = vec![Register::Name(*from), Register::Name(*to)];
                decided.answer.wrote.extend(replaced.map(Register::Object));
                decided.fx = Some(Fx::Rename { from: *from, to: *to, gfid, replaced });
            }
        }
        Op::Write { gfid, first, count } => {
            if decided.find(state, *gfid) {
                decided.answer.wrote = (*first..first + count).map(|block| Register::Block(*gfid, block)).collect();
                decided.fx = Some(Fx::Write { gfid: *gfid, first: *first, count: *count });
            }
        }
        Op::Read { gfid, block } => {
            if decided.find(state, *gfid) {
                decided.looked_at.push(blocks_key(*gfid, *block, 1));
                let value = state.objects[gfid].blocks[*block as usize];
                decided.answer.seen.push((Register::Block(*gfid, *block), value));
            }
        }
        Op::Append(gfid) => {
            if decided.find(state, *gfid) {
                // The offset stands on everything that was appended before.
                decided.looked_at.push(list_key(*gfid));
                decided.answer.appended = Some(*gfid);
                let index = state.objects[gfid].list.len() as u64;
                decided.fx = Some(Fx::Append { gfid: *gfid, index });
            }
        }
        Op::List(gfid) => {
            if decided.find(state, *gfid) {
                decided.looked_at.push(list_key(*gfid));
                decided.answer.list = Some((*gfid, state.objects[gfid].list.clone()));
            }
        }
        Op::Truncate { gfid, blocks } => {
            if decided.find(state, *gfid) {
                decided.answer.wrote = (*blocks..BLOCKS as u64).map(|block| Register::Block(*gfid, block)).collect();
                decided.fx = Some(Fx::Truncate { gfid: *gfid, blocks: *blocks });
            }
        }
    }
    decided
}

impl Decision {
    fn look(&mut self, state: &State, place: Place) -> Option<Gfid> {
        let (gfid, op) = state.name(place);
        self.looked_at.push(entry(place));
        self.answer.seen.push((Register::Name(place), op));
        gfid
    }

    /// Whether a file is there. That it is there is looked at by its existence only: bytes in flight do not matter.
    fn find(&mut self, state: &mut State, gfid: Gfid) -> bool {
        let Some(object) = state.objects.get(&gfid) else {
            self.looked_at.push(Key::Object { gfid });
            return false;
        };
        self.looked_at.push(match object.is_alive {
            // What makes or removes it overlaps any of its bytes.
            true => Key::Data { gfid, start: TO_END - 1, end: TO_END },
            false => Key::Object { gfid },
        });
        self.answer.seen.push((Register::Object(gfid), object.op));
        object.is_alive
    }
}
