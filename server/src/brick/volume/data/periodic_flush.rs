//! Limits how long acknowledged changes stay unflushed on the bricks of sets without replicas. The kernel does not pass
//! syncfs(2) to a mount, so programs that rely on it would otherwise depend on the servers' write-back settings. Replicated
//! sets have their barriers (`replication::driver::flush_members`).

use crate::brick::records::meta::Position;
use crate::brick::volume::{State, Volume};
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::ids::SetId;
use std::collections::{BTreeMap, HashMap, HashSet};

/// The periodic flushes of a volume on this node.
#[derive(Default)]
pub struct PeriodicFlushes {
    /// The end of each set's log when its last flush began. Every change is logged, writes too.
    ends: HashMap<SetId, Position>,
    /// The devices that are being flushed. One that hangs keeps one thread, and does not delay the others.
    busy: HashSet<u64>,
}

/// One flush of a file system.
struct Flush {
    work: Box<dyn FnOnce() -> Result<(), Errno> + Send>,
    /// The sets on it that have changed, each with its `SetEngine::life` and `SetEngine::applied`.
    covered: Vec<(SetId, u64, u64)>,
}

/// Starts a flush of each file system on which a set without replicas has changed.
pub fn flush_unreplicated(volume: &Volume) {
    let due = begin_flushes(&mut volume.lock());
    for (device, Flush { work, covered }) in due {
        let me = volume.clone();
        volume.world().run_blocking(Box::new(move || {
            let flushed = work();
            end_periodic_flush(&mut me.lock(), device, &covered, flushed);
        }));
    }
}

fn begin_flushes(state: &mut State) -> BTreeMap<u64, Flush> {
    let (mut flushes, mut due) = (std::mem::take(&mut state.periodic_flushes), BTreeMap::new());
    for engine in state.bricks().filter(|engine| engine.replica.is_none() && engine.failed.is_none()) {
        let (device, end) = (engine.disk().device(), engine.next_stamp(Timestamp::default()).position);
        if !flushes.busy.contains(&device) && flushes.ends.insert(engine.id(), end) != Some(end) {
            let flush =
                due.entry(device).or_insert_with(|| Flush { work: engine.disk().flusher(), covered: Vec::new() });
            flush.covered.push((engine.id(), engine.life(), engine.applied));
        }
    }
    flushes.busy.extend(due.keys());
    state.periodic_flushes = flushes;
    due
}

fn end_periodic_flush(state: &mut State, device: u64, covered: &[(SetId, u64, u64)], flushed: Result<(), Errno>) {
    state.periodic_flushes.busy.remove(&device);
    for engine in state.bricks() {
        let Some((.., applied)) = covered.iter().find(|(set, life, _)| (*set, *life) == (engine.id(), engine.life()))
        else {
            continue;
        };
        match flushed {
            Ok(()) => engine.flushed = engine.flushed.max(*applied),
            // The kernel reports a write-back error once, so a later flush would succeed (R8).
            Err(error) => engine.fail("a flush of the brick's file system", error),
        }
    }
}
