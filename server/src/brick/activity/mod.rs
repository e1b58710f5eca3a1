//! Counts the requests that this node serves for one volume: by operation, by mount and by file. The counters live in
//! memory and start at zero when the node starts to serve the volume.
//!
//! `Activity` has its own lock, which is taken last and never held during I/O.

pub mod paths;
mod recent;
pub mod report;

use super::history::{History, this_minute};
use brickfs_common::activity::operations::{OperationStats, name_of};
use brickfs_common::activity::{Origin, Traffic};
use brickfs_common::cluster::map::VolumeMap;
use brickfs_common::errno::Errno;
use brickfs_common::fop::{Answer, CallHeader, Fop, FopReply, Hello, Making};
use brickfs_common::ids::{ClientId, Gfid, NodeId, SetId};
use brickfs_common::name::Name;
use brickfs_common::stripes::with_piece;
use brickfs_common::writeback::Failures;
use brickfs_set::Stop;
use lru::LruCache;
use paths::Hint;
use recent::Recent;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Files whose last known name is remembered.
const HINTS_MAX: NonZeroUsize = NonZeroUsize::new(16_384).expect("not zero");

/// The counters of one volume.
pub struct Activity {
    started: Instant,
    is_striped: bool,
    counters: Mutex<Counters>,
}

struct Counters {
    /// The volume's number of sets. Requests that name another set are not counted.
    sets: usize,
    operations: BTreeMap<(SetId, &'static str), OperationStats>,
    mounts: HashMap<ClientId, Mount>,
    busy_mounts: Recent<ClientId>,
    busy_files: Recent<Gfid>,
    hints: LruCache<Gfid, Hint>,
    /// The bytes that were read and written.
    throughput: History,
}

/// Where a session comes from. Both are unknown on the node's Unix socket.
#[derive(Clone, Copy, Debug, Default)]
pub struct Source {
    /// The address of the other end.
    pub address: Option<IpAddr>,
    /// The client or node that its certificate names.
    pub holder: Option<NodeId>,
}

#[derive(Clone)]
struct Mount {
    origin: Origin,
    protocol: u32,
    source: Source,
    session: u64,
    is_connected: bool,
    total: Traffic,
    /// Of a mount with `-o writeback`, and how many of them a sync has reported.
    failures: Option<Failures>,
    reported: u64,
}

/// A request that has not been answered yet.
pub struct Measurement {
    activity: Arc<Activity>,
    began: Instant,
    mount: ClientId,
    set: SetId,
    operation: &'static str,
    subject: Subject,
}

/// The file that a request is about.
enum Subject {
    None,
    /// A file that is read, written or locked.
    File(Gfid),
    /// The reply says which file has this name.
    Named {
        parent: Gfid,
        name: Name,
        opens: bool,
    },
}

impl Subject {
    fn of(fop: &Fop) -> Subject {
        let named = |parent: Gfid, name: &Name, opens: bool| Subject::Named { parent, name: name.clone(), opens };
        match fop {
            Fop::Lookup { parent, name } | Fop::LookupOpen { parent, name, .. } => named(parent.gfid, name, false),
            Fop::Make { parent, name, making: Making::File { .. }, .. } => named(parent.gfid, name, true),
            Fop::Rename { new_parent, new_name, .. } => named(new_parent.gfid, new_name, false),
            Fop::Open { object, .. }
            | Fop::Read { object, .. }
            | Fop::Write { object, .. }
            | Fop::Fsync { object, .. }
            | Fop::Fallocate { object, .. }
            | Fop::CopyRange { object, .. }
            | Fop::Lock { object, .. } => Subject::File(object.gfid),
            _ => Subject::None,
        }
    }
}

impl Activity {
    /// Counters at zero.
    pub fn new(map: &VolumeMap) -> Arc<Activity> {
        let counters = Counters {
            sets: map.sets.len(),
            operations: BTreeMap::new(),
            mounts: HashMap::new(),
            busy_mounts: Recent::default(),
            busy_files: Recent::default(),
            hints: LruCache::sparse(HINTS_MAX),
            throughput: History::default(),
        };
        Arc::new(Activity {
            started: Instant::now(),
            is_striped: map.stripes.is_some(),
            counters: Mutex::new(counters),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Counters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// The file that a gfid is, or is a part of.
    fn file_of(&self, gfid: Gfid) -> Gfid {
        if self.is_striped { with_piece(gfid, 0) } else { gfid }
    }

    /// The volume has a new map.
    pub fn follow(&self, map: &VolumeMap) {
        let mut counters = self.lock();
        counters.sets = counters.sets.max(map.sets.len());
    }

    /// A mount has started a session.
    pub fn connected(&self, hello: &Hello, source: Source) {
        let mut counters = self.lock();
        let known = counters.mounts.get(&hello.client);
        if known.is_none_or(|known| known.session <= hello.session) {
            let total = known.map(|known| known.total).unwrap_or_default();
            let (origin, protocol, session) = (hello.origin.clone(), hello.protocol_max, hello.session);
            let failures = hello.writeback.as_ref().map(|status| status.failures.clone());
            let reported = known.map_or(0, |known| known.reported);
            let mount = Mount { origin, protocol, source, session, is_connected: true, total, failures, reported };
            counters.mounts.insert(hello.client, mount);
        }
    }

    /// A mount with `-o writeback` has told its status.
    pub fn note_failures(&self, mount: ClientId, failures: &Failures) {
        if let Some(mount) = self.lock().mounts.get_mut(&mount)
            && mount.failures.as_ref().is_none_or(|known| known.count < failures.count)
        {
            mount.failures = Some(failures.clone());
        }
    }

    /// The failures of those mounts that have had another one since the last call.
    pub fn take_new_failures(&self) -> Vec<(ClientId, Failures)> {
        let take = |(id, mount): (&ClientId, &mut Mount)| {
            let failures = mount.failures.clone().filter(|failures| failures.count > mount.reported)?;
            mount.reported = failures.count;
            Some((*id, failures))
        };
        self.lock().mounts.iter_mut().filter_map(take).collect()
    }

    /// The host name that a mount has told.
    pub fn host_of(&self, mount: ClientId) -> Option<String> {
        self.lock().mounts.get(&mount)?.origin.host.clone()
    }

    /// A session has ended.
    pub fn disconnected(&self, mount: ClientId, session: u64) {
        if let Some(mount) = self.lock().mounts.get_mut(&mount).filter(|mount| mount.session == session) {
            mount.is_connected = false;
        }
    }

    /// Whether any mount has a session now.
    pub fn has_sessions(&self) -> bool {
        self.lock().mounts.values().any(|mount| mount.is_connected)
    }

    /// Forgets the mounts that have neither a connection nor a lease.
    pub fn forget_ended(&self, has_lease: impl Fn(&ClientId) -> bool) {
        self.lock().mounts.retain(|id, mount| mount.is_connected || has_lease(id));
    }

    /// Starts to measure a request, if it is of a kind that is counted.
    pub fn begin(self: &Arc<Self>, mount: ClientId, header: &CallHeader, fop: &Fop) -> Option<Measurement> {
        let (operation, set, subject) = (name_of(fop)?, SetId(header.set), Subject::of(fop));
        Some(Measurement { activity: self.clone(), began: Instant::now(), mount, set, operation, subject })
    }
}

impl Measurement {
    /// Counts the request. One that the mount has to send again, here or to another set, is counted when it runs.
    pub fn end(self, reply: &FopReply) {
        let Measurement { activity, began, mount, set, operation, subject } = self;
        if reply.go_to.is_some() || Stop::of_reply(reply).is_some_and(Stop::is_retry) {
            return;
        }
        let mut traffic = Traffic { operations: 1, ..Traffic::default() };
        match (&reply.result, operation) {
            // A small file comes with the reply to its open.
            (Ok(Answer::Data(data)), "read" | "open" | "lookup") => traffic.read_bytes = data.len() as u64,
            (Ok(Answer::Written { count, .. }), "write" | "copy_range") => traffic.written_bytes = u64::from(*count),
            _ => {}
        }
        let now = Instant::now();
        let now_ms = (now - activity.started).as_millis() as u64;
        let mut counters = activity.lock();
        if usize::from(set.0) >= counters.sets {
            return;
        }
        let stats = counters.operations.entry((set, operation)).or_default();
        stats.record((now - began).as_micros() as u64);
        stats.errors += u64::from(matches!(reply.result, Err(Errno::EIO | Errno::ENOSPC)));
        stats.read_bytes += traffic.read_bytes;
        stats.written_bytes += traffic.written_bytes;
        counters.mounts.get_mut(&mount).into_iter().for_each(|mount| mount.total += traffic);
        counters.busy_mounts.add(now_ms, mount, traffic);
        if traffic.read_bytes + traffic.written_bytes > 0 {
            counters.throughput.add(this_minute(), [traffic.read_bytes, traffic.written_bytes]);
        }
        match (subject, &reply.attr) {
            (Subject::File(gfid), _) => {
                counters.hints.promote(&gfid);
                counters.busy_files.add(now_ms, activity.file_of(gfid), traffic);
            }
            (Subject::Named { parent, name, opens }, Some(attr)) => {
                // A copy: the name itself would keep its whole message in memory.
                counters.hints.put(attr.gfid, Hint::Name { parent, name: name.as_bytes().into() });
                if opens || reply.opened {
                    counters.busy_files.add(now_ms, attr.gfid, traffic);
                }
            }
            (Subject::Named { .. } | Subject::None, _) => {}
        }
    }
}
