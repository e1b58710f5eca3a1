//! A client: one operation after the other, each asked again under its number until it is answered.

use super::decide::{Answer, Op};
use super::load::Call;
use super::store::{BLOCKS, Place};
use brickfs_common::ids::Gfid;
use brickfs_common::sim::rng::Rng;

const DIRS: u64 = 2;
const NAMES: u64 = 3;
/// Files that clients work on: the last that anybody heard of.
const FILES: usize = 4;

pub struct Client {
    pub id: u64,
    only_reads: bool,
    /// It syncs files instead of flushing the set.
    syncs: bool,
    number: u64,
    /// What it waits for, and since when.
    pub call: Option<(Call, u64)>,
    /// Where it asks next.
    pub node: usize,
}

fn place(rng: &mut Rng) -> Place {
    (rng.below(DIRS) as u8, rng.below(NAMES) as u8)
}

impl Client {
    pub fn new(id: u64, only_reads: bool, syncs: bool) -> Client {
        Client { id, only_reads, syncs, number: 0, call: None, node: 0 }
    }

    /// The next operation.
    pub fn begin(&mut self, now_ms: u64, files: &[Gfid], rng: &mut Rng) -> Call {
        self.number += 1;
        let op = match files.is_empty() {
            true => Op::Create(place(rng)),
            false => {
                let gfid = files[rng.below(files.len() as u64) as usize];
                // One client only reads: what a primary still says that does not lead any more.
                match if self.only_reads { choose_read(gfid, rng) } else { choose(gfid, rng) } {
                    Op::Flush | Op::Lookup(_) if self.syncs && !self.only_reads => Op::Sync(gfid),
                    op => op,
                }
            }
        };
        let call = Call { client: self.id, number: self.number, op };
        self.call = Some((call.clone(), now_ms));
        call
    }

    /// An answer; `None` if it is not the one that it waits for.
    pub fn end(&mut self, call: &Call) -> Option<()> {
        let (waited, _) = self.call.as_ref()?;
        (waited.number == call.number).then(|| self.call = None)
    }
}

fn choose_read(gfid: Gfid, rng: &mut Rng) -> Op {
    match rng.below(3) {
        0 => Op::Lookup(place(rng)),
        1 => Op::Read { gfid, block: rng.below(BLOCKS as u64) },
        _ => Op::List(gfid),
    }
}

fn choose(gfid: Gfid, rng: &mut Rng) -> Op {
    let first = rng.below(BLOCKS as u64);
    match rng.below(24) {
        0..=2 => Op::Lookup(place(rng)),
        3 | 4 => Op::Create(place(rng)),
        5 => Op::Unlink(place(rng)),
        6 | 7 => Op::Rename(place(rng), place(rng)),
        8..=11 => Op::Write { gfid, first, count: 1 + rng.below(BLOCKS as u64 - first) },
        12..=15 => Op::Read { gfid, block: first },
        16..=18 => Op::Append(gfid),
        19..=21 => Op::List(gfid),
        22 => Op::Truncate { gfid, blocks: first },
        _ => Op::Flush,
    }
}

/// Files that have been heard of.
pub fn remember(files: &mut Vec<Gfid>, answer: &Answer) {
    let Some(gfid) = answer.gfid.filter(|gfid| !files.contains(gfid)) else { return };
    files.push(gfid);
    if files.len() > FILES {
        files.remove(0);
    }
}
