//! The quotas of claims, through the Admin service of any server that the controller's bundle names.

use super::request::VolumeId;
use crate::admin::{call, unexpected};
use crate::door::Door;
use brickfs_client::away::Away;
use brickfs_common::cluster::admin::{AdminCall, AdminResult};
use brickfs_common::quota::report::{QuotaOrder, QuotaRow, QuotaState};
use brickfs_common::quota::{Limits, QuotaRefusal};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tonic::Status;

/// How the servers' answer goes on after the path, if that has no quota. The Admin service has no error codes.
const NO_QUOTA: &str = "' has no quota: see ";
const ENFORCEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_FIRST: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(500);

/// The quotas of one volume.
#[derive(Clone)]
pub struct Quotas {
    volume: String,
    bundle: PathBuf,
}

impl Quotas {
    /// Checks the bundle, but contacts no server.
    pub fn new(volume: &str, bundle: &Path) -> anyhow::Result<Quotas> {
        Away::open(bundle, None)?;
        Ok(Quotas { volume: volume.to_owned(), bundle: bundle.to_owned() })
    }

    /// The size of a claim, if it has one.
    pub fn size(&self, id: &VolumeId) -> Result<Option<i64>, Status> {
        let limit = self.find(id)?.filter(|row| row.state != QuotaState::Dangling).and_then(|row| row.limits.bytes);
        Ok(limit.map(|bytes| i64::try_from(bytes).unwrap_or(i64::MAX)))
    }

    /// Sets the size of a claim, and keeps a limit on its inodes.
    pub fn set_size(&self, id: &VolumeId, bytes: i64) -> Result<(), Status> {
        let limits = Limits { bytes: Some(bytes.unsigned_abs()), inodes: None };
        self.send(QuotaOrder::Set { path: id.path().to_owned(), limits }).map(drop)
    }

    /// Waits until all that a pod writes counts against a new quota.
    pub fn await_enforcement(&self, id: &VolumeId) -> Result<(), Status> {
        let (started, mut pause) = (Instant::now(), POLL_FIRST);
        while !self.find(id)?.is_some_and(|row| matches!(row.state, QuotaState::Active | QuotaState::Recounting)) {
            if started.elapsed() > ENFORCEMENT_TIMEOUT {
                let hint = format!("see 'brickctl volume quota {} list'", self.volume);
                return Err(Status::unavailable(format!("the claim's quota is not active yet: {hint}")));
            }
            std::thread::sleep(pause);
            pause = (started.elapsed() / 4).clamp(POLL_FIRST, POLL_MAX);
        }
        Ok(())
    }

    /// Removes the quota of a claim, if it has one.
    pub fn remove(&self, id: &VolumeId) -> Result<(), Status> {
        if self.find(id)?.is_some() {
            self.send(QuotaOrder::Remove { path: id.path().to_owned() })?;
        }
        Ok(())
    }

    fn find(&self, id: &VolumeId) -> Result<Option<QuotaRow>, Status> {
        match self.send(QuotaOrder::List { paths: vec![id.path().to_owned()] }) {
            Err(status) if status.message().contains(NO_QUOTA) => Ok(None),
            rows => Ok(rows?.into_iter().find(|row| row.state != QuotaState::Removing)),
        }
    }

    fn send(&self, order: QuotaOrder) -> Result<Vec<QuotaRow>, Status> {
        // The bundle is read each time, because its Secret changes with a CA rotation.
        let rows = Away::open(&self.bundle, None).and_then(|away| {
            let door = Door::Host { host: away.addresses().join(", "), away };
            match call(door, &AdminCall::VolumeQuota { name: self.volume.clone(), order })? {
                AdminResult::Quotas(report) => Ok(report.quotas),
                other => Err(unexpected(&other)),
            }
        });
        rows.map_err(|error| match format!("{error:#}") {
            message if message.contains(&QuotaRefusal::TooMany.to_string()) => Status::resource_exhausted(message),
            message => Status::unavailable(message),
        })
    }
}
