//! Members are compared all the time, whatever the weather: no answer may differ from what the primary had at that place of the
//! order. Now and then a member is made equal that was so already.

use super::load::{Load, Out};
use super::node::Node;
use super::store::Content;
use crate::compare::Topic;
use crate::key::Key;
use crate::message::{Message, Stream, ToPrimary};
use brickfs_common::ids::BrickId;
use bytes::Bytes;

/// Ticks between two questions, and questions between two orders to mend.
const TICKS: u64 = 3;
const MENDS_ONE_IN: u64 = 97;
/// Answers that are waited for.
const WAITING_MAX: usize = 32;

/// What a primary has asked, and what it had itself.
#[derive(Default)]
pub struct Comparing {
    ticks: u64,
    asked: Vec<(u64, Vec<Key>, Vec<Content>)>,
    pub answers_count: usize,
}

impl Comparing {
    /// The process dies.
    pub fn forget(&mut self) {
        self.asked.clear();
    }
}

impl Node {
    pub fn compare_some(&mut self) {
        self.comparing.ticks += 1;
        let ticks = self.comparing.ticks;
        let Some(member) = self.member.as_mut().filter(|_| ticks.is_multiple_of(TICKS)) else { return };
        let state = &self.disk.files.state;
        let all = state.keys();
        let count = all.len().max(1);
        // What changes most lies at the end.
        let at = |i: usize| all.get(count - 1 - (ticks as usize * 31 + i * i) % count.min(12)).cloned();
        let keys: Vec<Key> = (0..3).filter_map(at).collect();
        let number = member.map().epoch << 32 | ticks;
        let Some(asked) = member.compare(number, &keys, &Topic::States) else { return };
        if let Some(brick) = asked.first().filter(|_| ticks.is_multiple_of(TICKS * MENDS_ONE_IN)) {
            member.mend(*brick, &keys);
        }
        let own = keys.iter().map(|key| state.read(key)).collect();
        self.comparing.asked.push((number, keys, own));
        if self.comparing.asked.len() > WAITING_MAX {
            self.comparing.asked.remove(0);
        }
    }

    pub fn tell_compared(&mut self, stream: Stream, from: BrickId, number: u64, keys: &[Key]) {
        let contents = keys.iter().map(|key| self.disk.files.state.read(key)).collect();
        let content = Some(self.loads.put(Load::Compared(contents)));
        self.out.push(Out::Peer(from, Message::ToPrimary(stream, ToPrimary::Compared { number, content })));
    }

    pub fn compared(&mut self, from: BrickId, number: u64, content: Option<&Bytes>) {
        let Some((_, keys, own)) = self.comparing.asked.iter().find(|(asked, _, _)| *asked == number) else { return };
        let Some(load) = content.map(|content| self.loads.get(content)) else { return };
        let Load::Compared(theirs) = &*load else { return };
        self.comparing.answers_count += 1;
        if theirs != own {
            self.broken = Some(format!("a compare with {from:?} shows a difference: {keys:?} {own:?} {theirs:?}"));
        }
    }
}
