//! Continues as the client of a process that has died (`records`).
//!
//! A handshake replaces all that a node has of a client. So the sessions are first rebuilt without connections, then given
//! their open files and locks, and only then started.

use super::{Link, Router};
use crate::away::Away;
use crate::calls::locks::HeldLocks;
use crate::calls::numbers::Numbers;
use crate::clock;
use crate::connection::{Embedding, Handshake};
use crate::grpc;
use crate::mistakes::Mistake;
use crate::options::{ConnectOptions, Target};
use crate::records::{Reclaims, Records, Table};
use crate::routing::view::VolumeView;
use crate::session::{Client, Peers as _, SavedSession};
use crate::types::ConnectError;
use brickfs_common::fop::ObjectRef;
use brickfs_common::ids::{ClientId, Gfid};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// More request and session numbers than a process can have used since it last saved them.
const NUMBERS_SKIPPED: u64 = 1 << 32;

#[derive(Serialize, Deserialize)]
struct SavedClient {
    id: ClientId,
    target: SavedTarget,
    volume: String,
    timeout: Option<Duration>,
    poll: bool,
}

#[derive(Serialize, Deserialize)]
enum SavedTarget {
    Sockets(Vec<Vec<u8>>),
    Beside,
    Away(Vec<String>),
}

impl Router {
    /// See `Volume::save_to`.
    pub fn save_to(&self, records: &Records) {
        let _following = self.lock_following();
        let ConnectOptions { target, volume, timeout, poll } = self.options.clone();
        let target = match target {
            Target::Sockets(paths) => {
                SavedTarget::Sockets(paths.iter().map(|path| path.as_os_str().as_bytes().to_vec()).collect())
            }
            Target::Beside => SavedTarget::Beside,
            Target::Away(away) => {
                away.save_to(records);
                SavedTarget::Away(away.addresses().to_vec())
            }
        };
        records.put(Table::Client.row(0), SavedClient { id: self.client.id, target, volume, timeout, poll });
        self.client.view.save_to(records);
        self.all().for_each(|link| link.shared.save());
    }

    /// See `Volume::restore`.
    pub fn restore(records: &Records, embedding: Option<Arc<dyn Embedding>>) -> Result<Arc<Router>, ConnectError> {
        let missing = || ConnectError::Refused("the earlier process has not saved its sessions".into());
        let SavedClient { id, target, volume, timeout, poll } =
            records.load_one::<SavedClient>(Table::Client).ok_or_else(missing)?;
        let view = VolumeView::restore(records).ok_or_else(missing)?;
        let sessions = records.load::<SavedSession>(Table::Sessions);
        let last = sessions.iter().map(|(_, saved)| saved.last_number).max().ok_or_else(missing)? + NUMBERS_SKIPPED;
        // A change of the dead process may still be running. It has to recall the leases of this one.
        view.leases.last_abandoned.store(last, Ordering::Release);
        let target = match target {
            SavedTarget::Sockets(paths) => {
                Target::Sockets(paths.iter().map(|path| PathBuf::from(OsStr::from_bytes(path))).collect())
            }
            SavedTarget::Beside => Target::Beside,
            SavedTarget::Away(addresses) => {
                let away = Away::resume(records, addresses).map_err(|it| ConnectError::Refused(format!("{it:#}")))?;
                away.save_to(records);
                away.keep_renewed().map_err(ConnectError::Runtime)?;
                view.set_credentials(away.credentials().clone());
                Target::Away(away)
            }
        };
        let client = Client { id, view: Arc::new(view), numbers: Arc::new(Numbers::after(last)) };
        let router = Arc::new(Router::new(ConnectOptions { target, volume, timeout, poll }, client, embedding));
        for (place, (_, saved)) in sessions.iter().enumerate() {
            let target = if place == 0 { router.options.target.clone() } else { Target::Beside };
            router.add_session(place, target, |session| session.restore(saved))?;
        }
        Ok(router)
    }

    /// See `Volume::resume`.
    pub fn resume(self: &Arc<Self>, reclaims: &Reclaims) -> Result<(), ConnectError> {
        let view = &self.client.view;
        let mut locks = HeldLocks::restore(&view.records, &reclaims.owners);
        if Mistake::RestartForgetsLocks.is_planted() {
            locks.clear();
        }
        let locked: HashMap<Gfid, ObjectRef> = locks.iter().map(|file| (file.0.gfid, file.0)).collect();
        for named in &reclaims.opens {
            // The mount may not know that the file has moved.
            let routed = ObjectRef { home: view.home(&named.gfid).unwrap_or(named.home), ..*named };
            let object = locked.get(&named.gfid).copied().unwrap_or(routed);
            if object != routed {
                view.set_home(object);
            }
            self.of_set(object.home).reclaim_open(object);
        }
        for file in locks {
            view.lock_use.begin(clock::now());
            self.of_set(file.0.home).reclaim_locks(file);
        }
        let restored: Vec<&Link> = self.all().collect();
        // The saved map may be ahead of the saved leads.
        self.clone().follow();
        restored.into_iter().try_for_each(|link| self.run(link))
    }

    /// See `Volume::try_connections`.
    pub fn try_connections(&self, timeout: Duration) -> Result<Vec<usize>, String> {
        let open = self.all().enumerate().filter(|(_, link)| link.shared.is_open());
        let attempts = open.map(async |(place, link)| {
            grpc::try_connection(&Handshake(link.shared.clone()), timeout).await.map(|()| place)
        });
        let runtime = super::new_runtime().map_err(|error| error.to_string())?;
        let result = runtime.block_on(futures::future::try_join_all(attempts));
        // A name lookup may still be running.
        super::release(Some(runtime));
        result
    }

    /// See `Volume::resumption_of_primaries`.
    pub fn resumption_of_primaries(&self, places: &[usize]) -> Vec<Option<Result<(), ConnectError>>> {
        let leads = self.client.view.leads();
        let is_meant = |place: &usize| places.contains(place) && leads.iter().any(|lead| lead.place == *place);
        self.all().enumerate().filter(|(place, _)| is_meant(place)).map(|(_, link)| link.shared.resumption()).collect()
    }

    /// See `Volume::resumption`.
    pub fn resumption(&self) -> Option<Result<(), ConnectError>> {
        let rank = |outcome: &Option<Result<(), ConnectError>>| match outcome {
            Some(Ok(())) => 0,
            None => 1,
            Some(Err(ConnectError::Refused(_))) => 2,
            Some(Err(_)) => 3,
        };
        self.all().map(|link| link.shared.resumption()).min_by_key(rank).flatten()
    }
}
