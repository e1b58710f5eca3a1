//! Every key of a brick, for a full compare with another member (PROTOCOL 2, 17). A brick may have millions: they are looked at
//! a few at a time, so that leases are granted and programs are served meanwhile. What changes while this goes on is in the
//! effects that follow: those that touch what was listed are healed of it.

use super::{State, Volume};
use brickfs_common::errno::Errno;
use brickfs_common::ids::{BrickId, Gfid, SetId};
use brickfs_common::replicate::key::Key;
use brickfs_common::replicate::message::{Message, Stream, ToPrimary};
use brickfs_common::replicate::primary::Listed;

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

impl Volume {
    /// Begins to list objects of a brick, unless the same is under way: it is asked for again and again.
    pub(super) fn begin_list(&self, state: &mut State, set: SetId, wanted: Wanted) {
        let Some(replica) = state.replica(set) else { return };
        if !replica.listings.insert(wanted.key()) {
            return;
        }
        let (me, brick) = (self.clone(), replica.me);
        state.world.run_blocking(Box::new(move || {
            let listed = me.list_objects(set, brick, wanted.from);
            me.end_list(set, brick, wanted, listed);
        }));
    }

    fn list_objects(&self, set: SetId, brick: BrickId, from: Gfid) -> Result<(Vec<Key>, Option<Gfid>), Errno> {
        let scanner = self.scanner(set, brick)?;
        let (gfids, next) = scanner.ids(&from, OBJECTS)?;
        gfids.iter().for_each(|gfid| scanner.warm(gfid));
        let dirs = self.look_in_turns((set, brick), &gfids, |store, gfid| store.dir_to_list(gfid))?;
        let mut keys = Vec::new();
        for (gfid, dir) in gfids.iter().zip(dirs) {
            keys.extend(scanner.keys(gfid, &dir?)?);
        }
        Ok((keys, next))
    }

    fn end_list(&self, set: SetId, brick: BrickId, wanted: Wanted, listed: Result<(Vec<Key>, Option<Gfid>), Errno>) {
        let Wanted { stream, to, of, from } = wanted;
        let mut state = self.lock();
        let Some(engine) = state.replicated(set) else { return };
        let Some(replica) = engine.replica.as_mut().filter(|replica| replica.me == brick) else { return };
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
                engine.disk_failed("a listing", error);
            }
        }
        self.drive(&mut state, set);
    }
}
