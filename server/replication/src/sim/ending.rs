//! How a history ends: what is looked at when nothing more happens.

use super::decide::{Answer, Register};
use super::store::BLOCKS;
use super::world::World;
use brickfs_common::ids::BrickId;
use brickfs_common::sim::index_of;

impl World {
    pub fn is_idle(&self) -> bool {
        self.clients.iter().all(|client| client.call.is_none())
    }

    /// The last state of the set is read, each register of it.
    pub fn read_all(&mut self) {
        let Some(node) = self.manager.set.in_sync.first().map(|brick| &self.nodes[index_of(*brick)]) else { return };
        let state = &node.disk.files.state;
        let mut seen: Vec<(Register, u64)> =
            state.names.iter().map(|(place, (_, op))| (Register::Name(*place), *op)).collect();
        for (gfid, object) in state.objects.iter().filter(|(_, object)| object.op != 0) {
            seen.push((Register::Object(*gfid), object.op));
            let blocks = object.blocks.iter().take(if object.is_alive { BLOCKS } else { 0 }).enumerate();
            seen.extend(blocks.map(|(i, op)| (Register::Block(*gfid, i as u64), *op)));
        }
        let op = u64::MAX;
        self.oracle.begin(self.now_ms, op);
        // It only sees.
        let answer = Answer { seen, ..Answer::default() };
        if let Err(what) = self.oracle.end(self.now_ms, op, answer) {
            self.broken = Some(what);
        }
    }

    /// Judges the whole history.
    pub fn judge(&self) -> Result<(), String> {
        let set = &self.manager.set;
        let first = self.nodes.iter().find(|node| node.member.is_some() && set.member(node.id).is_some());
        first.map_or(Ok(()), |node| self.oracle.judge(&node.disk.files.state))
    }

    /// Whether a brick has taken the place of another one.
    pub fn has_replaced(&self) -> bool {
        self.manager.set.members.iter().any(|member| index_of(member.brick) >= self.manager.set.members.len())
    }

    pub fn epochs(&self) -> u64 {
        self.manager.set.epoch
    }

    pub fn describe(&self) -> String {
        let set = &self.manager.set;
        let standing = |brick: &BrickId| index_of(*brick);
        format!(
            "epoch {} primary {} in_sync {:?} catching up {:?} held {:?}",
            set.epoch,
            index_of(set.primary),
            set.in_sync.iter().map(standing).collect::<Vec<_>>(),
            set.catching_up.iter().map(standing).collect::<Vec<_>>(),
            set.held
        )
    }
}
