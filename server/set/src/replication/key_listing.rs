//! Lists every key of a brick, for a full comparison with another replica (PROTOCOL 2, 17). There may be millions, so they
//! are read a few at a time while requests and leases continue. Keys that change meanwhile are healed through their effects.
//! From cluster version 8, `catch_up::pages` replaces this.

use super::inspect::{Brick as _, Served};
use super::shard::{Shard, ShardState as _};
use super::{Replica, driver};
use crate::Stop;
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_replication::key::Key;
use brickfs_replication::message::{Message, Stream, ToPrimary};
use brickfs_replication::primary::Listed;
use brickfs_store::walker::{Area, Walker};

/// Objects whose ids are read at once.
const OBJECTS: usize = 4_096;

/// Who wants the keys of the next objects.
#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// The stream.
    pub stream: Stream,
    /// To whom they are told.
    pub to: BrickId,
    /// Which member is compared.
    pub of: BrickId,
    /// The first object.
    pub from: Gfid,
}

impl Wanted {
    fn key(&self) -> (Stream, BrickId, Gfid) {
        (self.stream, self.of, self.from)
    }
}

/// Begins to list objects of a brick, unless the same is under way: it is asked for again and again.
pub fn begin_list(shard: &impl Shard, replica: &mut Replica, wanted: Wanted) {
    if !replica.listings.insert(wanted.key()) {
        return;
    }
    let (set, brick) = (replica.member.map().id, replica.me);
    shard.run_blocking(move |shard| {
        let listed = list_objects(shard, set, brick, wanted.from);
        end_list(shard, set, brick, wanted, listed);
    });
}

fn list_objects(shard: &impl Shard, set: SetId, brick: BrickId, from: Gfid) -> Result<(Vec<Key>, Option<Gfid>), Stop> {
    let mut brick = Served(shard, set, brick);
    let scanner = brick.scanner()?;
    let (mut walker, mut gfids) = (brick.with(|store| Walker::new(store.path(), Area::ALL, from))?, Vec::new());
    while gfids.len() < OBJECTS && walker.position().is_some() {
        let found = walker.step(OBJECTS - gfids.len())?;
        walker.warm(&found);
        gfids.extend(found.iter().map(|it| it.gfid));
    }
    let dirs = brick.each(&gfids, |store, gfid| store.dir_to_list(gfid))?;
    let mut keys = Vec::new();
    for (gfid, dir) in gfids.iter().zip(dirs) {
        keys.extend(scanner.keys(gfid, &dir?)?);
    }
    Ok((keys, walker.position()))
}

fn end_list(
    shard: &impl Shard,
    set: SetId,
    brick: BrickId,
    wanted: Wanted,
    listed: Result<(Vec<Key>, Option<Gfid>), Stop>,
) {
    let Wanted { stream, to, of, from } = wanted;
    let mut state = shard.lock();
    let Some(engine) = state.brick(set) else { return };
    let Some(replica) = engine.replica_mut().filter(|replica| replica.me == brick) else { return };
    replica.listings.remove(&wanted.key());
    match listed {
        Ok((keys, next)) if to == brick => {
            let now_ms = replica.now_ms();
            replica.member.listed(now_ms, of, stream, Listed { is_own: true, from, keys: &keys, next });
        }
        Ok((keys, next)) => {
            if next.is_none() {
                // It begins anew: what it does not know any more it must not seem to know after a restart.
                replica.store_index();
            }
            replica.tell(to, Message::ToPrimary(stream, ToPrimary::Listing { from, keys, next }));
        }
        // It is asked for again.
        Err(error) => {
            tracing::error!(%set, "a brick cannot be listed: {error}");
            if let Stop::Failed(errno) = error {
                engine.disk_failed("a listing", errno);
            }
        }
    }
    driver::drive(shard, &mut state, set);
}
