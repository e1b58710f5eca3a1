//! Lists the keys of a model brick: all of them, or those that have changed since a time.

use crate::brick::store::heal::{OpenDir, Scanner};
use crate::brick::store::model::ModelStore;
use crate::brick::store::model::disk::SharedDisks;
use brickfs_common::attr::Timestamp;
use brickfs_common::errno::Errno;
use brickfs_common::heal::portion::{Digests, Inside};
use brickfs_common::ids::{Gfid, SetId};
use brickfs_common::replicate::key::{Key, TO_END};
use std::collections::{BTreeMap, BTreeSet};

/// Objects in one part of a listing. It is small, so that the simulator's bricks take several parts.
const LISTED_MAX: usize = 8;

fn all_data(gfid: Gfid) -> Key {
    Key::Data { gfid, start: 0, end: TO_END }
}

/// The keys of everything whose ctime is `time` or later, as `posix::copies::walk` finds them.
pub(super) fn changed_since(store: &mut ModelStore, time: Timestamp) -> Result<Vec<Key>, Errno> {
    let (fs, mut keys) = (store.fs(Clone::clone), Vec::new());
    for gfid in [Gfid::ROOT].into_iter().chain(fs.dir_handles.keys().copied()) {
        if !store.has_any_dir(&gfid)? {
            keys.push(Key::Object { gfid });
        } else if fs.inodes[&gfid].changed >= time {
            keys.extend([Key::Object { gfid }, all_data(gfid)]);
            keys.extend(fs.names(&gfid).map(|name| Key::Entry { parent: gfid, name: name.clone() }));
        }
    }
    let files = fs.handles.iter().chain(&fs.orphans).filter(|gfid| fs.inodes[gfid].changed >= time);
    keys.extend(files.flat_map(|gfid| [Key::Object { gfid: *gfid }, all_data(*gfid)]));
    let claims = fs.claims_changed.iter().filter(|(_, changed)| **changed >= time);
    keys.extend(claims.map(|((parent, name), _)| Key::Entry { parent: *parent, name: name.clone() }));
    let parents = fs.claim_dirs_changed.iter().filter(|(_, changed)| **changed >= time);
    keys.extend(parents.flat_map(|(gfid, _)| [Key::Object { gfid: *gfid }, all_data(*gfid)]));
    let records: BTreeSet<_> = fs.pending.keys().map(|(tx, _)| tx).chain(fs.commits.keys()).collect();
    keys.extend(records.into_iter().map(|tx| Key::Object { gfid: Gfid(tx.0) }));
    Ok(keys)
}

/// Lists a model brick without its store.
pub struct ModelScanner {
    pub disks: SharedDisks,
    pub set: SetId,
}

impl Scanner for ModelScanner {
    fn ids(&self, from: &Gfid, max: usize) -> Result<(Vec<Gfid>, Option<Gfid>), Errno> {
        let disks = self.disks.lock();
        let fs = disks.fs(self.set);
        let mut ids = BTreeSet::from([Gfid::ROOT]);
        ids.extend(fs.handles.iter().chain(&fs.orphans).chain(fs.dir_handles.keys()));
        ids.extend(fs.claims.keys().map(|spot| spot.0));
        ids.extend(fs.pending.keys().map(|(tx, _)| tx).chain(fs.commits.keys()).map(|tx| Gfid(tx.0)));
        let mut ids = ids.range(from..).copied();
        Ok((ids.by_ref().take(max.min(LISTED_MAX)).collect(), ids.next()))
    }

    fn keys(&self, gfid: &Gfid, dir: &OpenDir) -> Result<Vec<Key>, Errno> {
        let data = self.disks.lock().fs(self.set).has_file(gfid).then(|| all_data(*gfid));
        let (names, _) = self.names(gfid, dir, usize::MAX, &|_| true)?;
        let entries = names.into_iter().map(|name| Key::Entry { parent: *gfid, name });
        Ok([Key::Object { gfid: *gfid }].into_iter().chain(data).chain(entries).collect())
    }

    fn names(
        &self,
        gfid: &Gfid,
        _dir: &OpenDir,
        max: usize,
        wanted: &dyn Fn(&[u8]) -> bool,
    ) -> Result<(BTreeSet<Vec<u8>>, u64), Errno> {
        let disks = self.disks.lock();
        let fs = disks.fs(self.set);
        let claimed = fs.claims.keys().filter(|spot| spot.0 == *gfid).map(|spot| &spot.1);
        let names: Vec<&Vec<u8>> = fs.names(gfid).chain(claimed).filter(|name| wanted(name)).collect();
        Ok((names.iter().take(max).map(|name| name.to_vec()).collect(), names.len() as u64))
    }

    fn warm(&self, _gfid: &Gfid) {}

    fn data_of(&self, _gfid: &Gfid) -> Result<Inside, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn pieces(&self, _gfid: &Gfid, _from: u64) -> Result<Digests<u64>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    fn paths(&self, _gfids: &[Gfid]) -> Result<BTreeMap<Gfid, String>, Errno> {
        Err(Errno::EOPNOTSUPP)
    }
}
