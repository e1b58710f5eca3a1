//! The client's view of a volume: its map, the nodes' addresses, and which session serves each set. Every handshake and
//! every change brings news. Older news are ignored, because a node may be behind the others.

mod saved;

use super::headroom::Headrooms;
use super::leases::Leases;
use super::writeback::Writeback;
use crate::records::{Records, Table};
use crate::routing::lock_use::LockUse;
use crate::routing::placement::{Lead, choose_set};
use crate::security::tls::Credentials;
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Fop, ObjectRef, VolumeNews};
use brickfs_common::ids::Gfid;
use brickfs_common::ids::{NodeId, SetId};
use std::collections::BTreeMap;
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// See the file's head.
#[derive(Default)]
pub(crate) struct VolumeView {
    /// Held for a few lines, and no other lock but that of `records` is taken while it is.
    known: RwLock<Known>,
    /// How many sessions have calls that wait for longer than they should: another node may know why.
    troubled: AtomicUsize,
    /// How often calls went out a second time: one may come behind a later one then.
    asked_again: AtomicU64,
    /// How often a set has named another loss of power than before.
    losses_count: AtomicU64,
    /// Whether a server has offered `FEATURE_FILE_HANDLES`.
    pub has_file_handles: AtomicBool,
    /// Whether a server has set `FEATURE_VOLUME_WAS_CHOSEN`.
    pub was_chosen: AtomicBool,
    /// Feature bits that every handshake has beyond the usual ones.
    pub extra_features: AtomicU64,
    /// Whether the client has locks.
    pub lock_use: LockUse,
    /// How far its files can grow.
    pub headrooms: Headrooms,
    /// Its cache leases.
    pub leases: Leases,
    /// Its status, if it is a mount with `-o writeback`.
    pub writeback: Writeback,
    /// What it saves for a successor.
    pub records: Records,
}

#[derive(Default)]
struct Known {
    /// How many commands had made the state of the cluster that this is of.
    applied: u64,
    map: Option<Arc<VolumeMap>>,
    /// How calls for its sets go: follows the map, and is ahead or behind it for a moment.
    leads: Arc<[Lead]>,
    /// The sets whose current primary has not accepted a handshake yet, each with the last epoch whose primary had.
    unreclaimed: BTreeMap<usize, u64>,
    /// See `Placed::stand_in`.
    stand_in: Option<usize>,
    nodes: BTreeMap<NodeId, Vec<String>>,
    /// `FopReply::loss` of each set that has answered.
    losses: BTreeMap<SetId, u64>,
    identity_path: Option<PathBuf>,
    /// On a machine that is no node.
    credentials: Option<Arc<Credentials>>,
    root: Option<ObjectRef>,
    /// The homes of objects that were found to have moved. Callers go on naming them by the homes that they know.
    homes: HashMap<Gfid, SetId>,
}

/// What a call to a set is sent with, and how.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Placed {
    pub generation: u64,
    pub epoch: u64,
    pub lead: Lead,
    /// The place of the session that takes all reads instead, see `session::stand_in`.
    pub stand_in: Option<usize>,
}

impl Placed {
    /// The place of the session that takes a call.
    pub(crate) fn session_of(&self, fop: &Fop) -> usize {
        self.stand_in.filter(|_| fop.only_reads()).unwrap_or(self.lead.place)
    }

    /// What a call is answered with that is not sent at all.
    pub(crate) fn refusal_of(&self, fop: &Fop) -> Option<Errno> {
        self.stand_in?;
        match fop {
            // See `Volume::is_read_without_lease`.
            Fop::Write { .. } | Fop::SetAttr { .. } => None,
            Fop::Lock { kind: Some(_), .. } | Fop::TestLock { .. } => Some(Errno::ENOLCK),
            Fop::Open { writes: true, .. } => Some(Errno::EROFS),
            other => other.is_mutation().then_some(Errno::EROFS),
        }
    }
}

impl Known {
    fn lead(&self, set: SetId) -> Lead {
        self.leads.get(usize::from(set.0)).copied().unwrap_or_default()
    }

    fn epoch(&self, set: SetId) -> u64 {
        let map = self.map.as_ref();
        map.and_then(|map| map.sets.get(usize::from(set.0))).map_or(0, |set| set.epoch)
    }
}

/// Whether a map knows a lower epoch of a set than another one: that is older, whatever number of commands comes with
/// it, for a node may be told of the commands a moment before it has the map that they make.
fn is_behind(map: &VolumeMap, other: &VolumeMap) -> bool {
    map.sets.iter().zip(&other.sets).any(|(set, other)| set.epoch < other.epoch)
}

impl VolumeView {
    /// The first view of another client of the same machine and cluster: it knows how to reach the nodes.
    pub fn for_sibling(&self) -> VolumeView {
        let Known { nodes, identity_path, credentials, .. } = &*self.read();
        let (nodes, identity_path, credentials) = (nodes.clone(), identity_path.clone(), credentials.clone());
        let known = Known { nodes, identity_path, credentials, ..Known::default() };
        VolumeView { known: RwLock::new(known), ..VolumeView::default() }
    }

    /// The first view of another client of the same machine and volume: it also knows the map.
    pub fn for_same_volume(&self) -> VolumeView {
        let copy = |flag: &AtomicBool| AtomicBool::new(flag.load(Ordering::Relaxed));
        let Known { applied, map, nodes, identity_path, .. } = &*self.read();
        let (map, nodes, identity_path) = (map.clone(), nodes.clone(), identity_path.clone());
        VolumeView {
            known: RwLock::new(Known { applied: *applied, map, nodes, identity_path, ..Known::default() }),
            has_file_handles: copy(&self.has_file_handles),
            was_chosen: copy(&self.was_chosen),
            ..VolumeView::default()
        }
    }

    /// Takes over news that are not older than what is known; answers whether they are.
    pub fn take_over(&self, news: &VolumeNews) -> Result<bool, serde_json::Error> {
        let map: VolumeMap = serde_json::from_slice(&news.map_json)?;
        let mut known = self.write();
        let is_new = known.map.as_ref().is_none_or(|own| news.applied >= known.applied && !is_behind(&map, own));
        if is_new {
            (known.applied, known.map) = (news.applied, Some(Arc::new(map)));
            known.nodes = news.nodes.iter().cloned().collect();
            self.save_servers(&known);
        }
        Ok(is_new)
    }

    /// A session has got into trouble, or out of it.
    pub fn note_trouble(&self, is_troubled: bool) {
        let add = if is_troubled { 1 } else { usize::MAX };
        self.troubled.fetch_add(add, Ordering::Relaxed); // wraps around: minus one
    }

    /// Calls go out again that a node may have, or did not run.
    pub fn note_asked_again(&self) {
        self.asked_again.fetch_add(1, Ordering::Relaxed);
    }

    /// See `note_asked_again`.
    pub fn asked_again(&self) -> u64 {
        self.asked_again.load(Ordering::Relaxed)
    }

    /// A set has named the loss of power that its state comes from. No set goes back to none.
    pub fn note_loss(&self, set: SetId, loss: u64) {
        let is_known = self.read().losses.get(&set).is_some_and(|known| *known == loss || loss == 0);
        if is_known {
            return;
        }
        let mut known = self.write();
        if known.losses.insert(set, loss).is_some_and(|before| before != loss) {
            self.losses_count.fetch_add(1, Ordering::Relaxed);
        }
        self.save_loss(set, loss);
    }

    /// See `note_loss`.
    pub fn losses_count(&self) -> u64 {
        self.losses_count.load(Ordering::Relaxed)
    }

    /// Whether any session is in trouble: news may be on their way over the others.
    pub fn expects_news(&self) -> bool {
        self.troubled.load(Ordering::Relaxed) > 0
    }

    /// How calls go from now on.
    pub fn set_leads(&self, leads: Arc<[Lead]>, stand_in: Option<usize>) {
        let mut known = self.write();
        for (set, (before, now)) in known.leads.clone().iter().zip(&*leads).enumerate() {
            if !before.goes_on_as(now) {
                known.unreclaimed.entry(set).or_insert(before.epoch);
            }
        }
        (known.leads, known.stand_in) = (leads, stand_in);
        self.save_leads(&known);
    }

    /// The node of a session has accepted the client's locks in all sets that it leads.
    pub fn note_reclaimed(&self, place: usize) {
        let mut known = self.write();
        let Known { leads, unreclaimed, .. } = &mut *known;
        unreclaimed.retain(|set, _| leads.get(*set).is_some_and(|lead| lead.place != place));
        self.save_leads(&known);
    }

    /// See `Hello::reclaimed_in`.
    pub fn reclaimed_in(&self) -> Vec<u64> {
        let (epochs, known) = (self.epochs_of_replicas(), self.read());
        epochs.iter().enumerate().map(|(set, epoch)| *known.unreclaimed.get(&set).unwrap_or(epoch)).collect()
    }

    /// See `Placed::stand_in`.
    pub fn stand_in(&self) -> Option<usize> {
        self.read().stand_in
    }

    /// See `set_leads`.
    pub fn leads(&self) -> Arc<[Lead]> {
        self.read().leads.clone()
    }

    /// The epoch of each set that calls go by; empty where every set has one member.
    pub fn epochs_of_replicas(&self) -> Vec<u64> {
        let leads = self.leads();
        let has_replicas = leads.iter().any(|lead| !lead.is_alone);
        if has_replicas { leads.iter().map(|lead| lead.epoch).collect() } else { Vec::new() }
    }

    /// How calls to a set go.
    pub fn lead(&self, set: SetId) -> Lead {
        self.read().lead(set)
    }

    /// What a call to a set is sent with.
    pub fn place(&self, set: SetId) -> Placed {
        let known = self.read();
        let generation = known.map.as_ref().map_or(0, |map| map.layout.generation);
        Placed { generation, epoch: known.epoch(set), lead: known.lead(set), stand_in: known.stand_in }
    }

    /// The set that an operation belongs to, and how it goes there.
    pub fn choose(&self, fop: &Fop) -> (SetId, Lead) {
        let known = self.read();
        let set = known.map.as_ref().map_or(SetId(0), |map| choose_set(map, fop));
        (set, known.lead(set))
    }

    /// Names the objects of an operation by their present homes. Returns the set that it goes to instead of `set`.
    pub fn route(&self, set: SetId, fop: &mut Fop) -> SetId {
        let known = self.read();
        if known.homes.is_empty() {
            return set;
        }
        for object in fop.objects_mut().into_iter().flatten() {
            object.home = known.homes.get(&object.gfid).copied().unwrap_or(object.home);
        }
        fop.objects()[0].filter(|it| fop.goes_to_home() && known.homes.contains_key(&it.gfid)).map_or(set, |it| it.home)
    }

    /// Remembers the home of an object that has moved. Returns how many are remembered.
    pub fn set_home(&self, object: ObjectRef) -> usize {
        let mut known = self.write();
        known.homes.insert(object.gfid, object.home);
        self.save_home(object.gfid, object.home);
        known.homes.len()
    }

    /// The home that is remembered for an object.
    pub fn home(&self, gfid: &Gfid) -> Option<SetId> {
        self.read().homes.get(gfid).copied()
    }

    /// Forgets the homes of all objects but these.
    pub fn keep_homes(&self, is_kept: impl Fn(&Gfid) -> bool) {
        self.write().homes.retain(|gfid, _| {
            let stays = is_kept(gfid);
            if !stays {
                self.records.remove(Table::Homes.key(*gfid, 0));
            }
            stays
        });
    }

    /// The epochs of all sets.
    pub fn epochs(&self) -> Vec<u64> {
        self.read().map.as_ref().map_or_else(Vec::new, |map| map.sets.iter().map(|set| set.epoch).collect())
    }

    /// The file with the key and certificate to show nodes over TLS.
    pub fn set_identity_path(&self, path: PathBuf) {
        let mut known = self.write();
        known.identity_path = Some(path);
        self.save_servers(&known);
    }

    /// What to show nodes on a machine that is none.
    pub fn set_credentials(&self, credentials: Arc<Credentials>) {
        self.write().credentials = Some(credentials);
    }

    /// The root for this client, where that is not the volume's own.
    pub fn set_root(&self, root: ObjectRef) {
        self.write().root = Some(root);
    }

    /// The volume's map; `None` before the first greeting.
    pub fn map(&self) -> Option<Arc<VolumeMap>> {
        self.read().map.clone()
    }

    /// Where a node is reached.
    pub fn addresses(&self, node: NodeId) -> Vec<String> {
        self.read().nodes.get(&node).cloned().unwrap_or_default()
    }

    /// Where all nodes that have sets of the volume are reached.
    pub fn nodes(&self) -> BTreeMap<NodeId, Vec<String>> {
        self.read().nodes.clone()
    }

    /// See `set_credentials`; `None` on a node.
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.read().credentials.clone()
    }

    /// See `set_root`.
    pub fn root(&self) -> Option<ObjectRef> {
        self.read().root
    }

    /// See `set_identity_path`; `None` where nobody has told of one.
    pub fn identity_path(&self) -> Option<PathBuf> {
        self.read().identity_path.clone()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Known> {
        self.known.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn read(&self) -> RwLockReadGuard<'_, Known> {
        self.known.read().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::placement::tests::map_of;
    use bytes::Bytes;

    const NODE: NodeId = NodeId([1; 16]);

    fn news(applied: u64, address: &str) -> VolumeNews {
        let map_json = Bytes::from(serde_json::to_vec(&map_of(&[&[1]])).unwrap());
        VolumeNews {
            applied,
            map_json,
            nodes: vec![(NODE, vec![address.to_owned()])],
            stands_in: false,
            arrivals: Vec::new(),
        }
    }

    #[test]
    fn a_node_that_is_behind_takes_nothing_back() {
        let view = VolumeView::default();
        assert!(view.map().is_none());
        assert!(view.take_over(&news(7, "new:1")).unwrap());
        assert!(!view.take_over(&news(6, "old:1")).unwrap());
        assert_eq!(view.addresses(NODE), ["new:1"]);
        assert!(view.take_over(&news(7, "same:1")).unwrap());
        assert_eq!(view.addresses(NODE), ["same:1"], "two parts of one change");
        assert_eq!(view.map().unwrap().name.clone(), "demo");
        let mut next = map_of(&[&[1]]);
        next.sets[0].epoch += 1;
        let map_json = Bytes::from(serde_json::to_vec(&next).unwrap());
        assert!(view.take_over(&VolumeNews { map_json, ..news(7, "same:1") }).unwrap());
        assert!(!view.take_over(&news(8, "old:1")).unwrap(), "an older epoch, whatever the number");
        assert!(view.take_over(&VolumeNews { map_json: Bytes::from_static(b"{"), ..news(8, "x:1") }).is_err());
        assert_eq!(view.addresses(NODE), ["same:1"]);
    }
}
