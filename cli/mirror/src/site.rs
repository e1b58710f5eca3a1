//! One end of a mirror: how its volume is reached, and its snapshots.

use super::files::Files;
use super::options::Ends;
use anyhow::{Context as _, bail, ensure};
use brickfs_admin::{Door, UsageError, call, interrupts, unexpected};
use brickfs_client::away::Away;
use brickfs_client::security::installed::{CLIENT_CONFIG, Installed, addresses_for, choose, dir_of, load};
use brickfs_client::volume::{ConnectError, ConnectOptions, Target, Volume};
use brickfs_common::cluster::address::TypedHost;
use brickfs_common::cluster::admin::{AdminCall, AdminResult};
use brickfs_common::snapshot::mirror::{MirrorName, Pair};
use brickfs_common::snapshot::report::{SnapshotOrder, SnapshotReport, SnapshotRow};
use brickfs_common::volume_spec::{is_volume_name, shorten};
use std::path::Path;
use std::time::{Duration, Instant};

/// How long an operation waits for its replica set. That outlasts a failover.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_EVERY: Duration = Duration::from_millis(200);

/// See the module.
pub struct Site {
    door: Door,
    volume: String,
    /// What messages call it.
    label: String,
}

fn bundle_for(hosts: &[TypedHost], volume: &str) -> anyhow::Result<Installed> {
    let (mut installed, damaged) = load(&dir_of(Path::new(CLIENT_CONFIG)))?;
    installed.retain(|one| one.bundle.rights().manage);
    match choose(&installed, hosts, volume)?.first() {
        Some(chosen) => Installed::read(&chosen.file),
        None if damaged.is_empty() => bail!(
            "no bundle for volume '{volume}' is installed: make one at the target with 'brickctl client add NAME --volume \
             {volume} --manage', or name a volume of this cluster as localhost:/{volume}"
        ),
        None => bail!("{}", damaged.join("; ")),
    }
}

/// The typed hosts, and the bundle's other nodes if they are of the same cluster for certain.
fn door_to(typed: &str, volume: &str, bundle: Option<&Path>) -> anyhow::Result<Door> {
    let hosts = typed.split(',').map(TypedHost::parse).collect::<Result<Vec<_>, _>>();
    let hosts = hosts.map_err(|error| UsageError(error.to_string()))?;
    let Installed { file, bundle } = bundle.map_or_else(|| bundle_for(&hosts, volume), Installed::read)?;
    ensure!(
        bundle.rights().manage && bundle.volume.as_deref().is_none_or(|own| own == volume),
        "client '{}' cannot take snapshots of the target: add one with '--volume {volume} --manage'",
        bundle.name
    );
    let mut addresses = addresses_for(&bundle, &hosts);
    if addresses.iter().any(|address| bundle.addresses.contains(address)) {
        let others: Vec<String> = bundle.addresses.into_iter().filter(|other| !addresses.contains(other)).collect();
        addresses.extend(others);
    }
    Ok(Door::Host { host: typed.to_owned(), away: Away::open(&file, Some(addresses))? })
}

impl Site {
    /// The source and the target. `door` leads to the source's cluster.
    pub fn both(door: Door, ends: &Ends) -> anyhow::Result<(Site, Site)> {
        let parts = ends.target.rsplit_once(":/").filter(|(hosts, name)| !hosts.is_empty() && is_volume_name(name));
        let Some((hosts, volume)) = parts else {
            bail!(UsageError(format!("'{}' is not a target: write it as HOST:/VOLUME", shorten(&ends.target))));
        };
        if !is_volume_name(&ends.volume) {
            bail!(UsageError(format!("'{}' is not a volume name: see 'brickctl volume list'", shorten(&ends.volume))));
        }
        let target_door = match (hosts, ends.target_bundle.as_deref()) {
            ("localhost", None) => door.clone(),
            (_, bundle) => door_to(hosts, volume, bundle)?,
        };
        let source = Site { door, volume: ends.volume.clone(), label: format!("source '{}'", ends.volume) };
        Ok((source, Site { door: target_door, volume: volume.to_owned(), label: format!("target '{}'", ends.target) }))
    }

    /// Connects to the volume, or to one of its snapshots.
    pub fn open(&self, snapshot: Option<&str>) -> anyhow::Result<Files> {
        let (volume, label) = match snapshot {
            Some(name) => (format!("{}@{name}", self.volume), format!("snapshot '{name}' of {}", self.label)),
            None => (self.volume.clone(), self.label.clone()),
        };
        let target = match &self.door {
            Door::Socket(socket) => Target::Sockets(vec![socket.clone()]),
            Door::Host { away, .. } => Target::Away(away.clone()),
        };
        let (options, end) =
            (ConnectOptions { target, volume, timeout: Some(TIMEOUT), poll: false }, Instant::now() + TIMEOUT);
        loop {
            match Volume::connect(options.clone()) {
                Err(ConnectError::Refused(reason))
                    if reason.contains("is still being opened") && Instant::now() < end =>
                {
                    interrupts::sleep_until(Instant::now() + POLL_EVERY)?;
                }
                connected => return connected.map(|volume| Files::new(volume, &label)).context(label),
            }
        }
    }

    fn order(&self, order: SnapshotOrder) -> anyhow::Result<SnapshotReport> {
        match call(&self.door, &AdminCall::Snapshot { volume: self.volume.clone(), order })
            .context(self.label.clone())?
        {
            AdminResult::Snapshots(report) => Ok(*report),
            other => Err(unexpected(&other)),
        }
    }

    /// The snapshots of mirrors whose pair is wanted, the oldest first.
    pub fn snapshots(&self, is_wanted: impl Fn(Pair) -> bool) -> anyhow::Result<Vec<SnapshotRow>> {
        let mut rows = self.order(SnapshotOrder::List {})?.snapshots;
        rows.retain(|row| MirrorName::parse(&row.name).is_some_and(|name| is_wanted(name.pair)));
        Ok(rows)
    }

    /// Waits until no snapshot is being taken.
    pub fn settle(&self) -> anyhow::Result<SnapshotReport> {
        loop {
            let report = self.order(SnapshotOrder::List {})?;
            if report.creating.is_none() {
                return Ok(report);
            }
            interrupts::sleep_until(Instant::now() + POLL_EVERY)?;
        }
    }

    /// Takes a snapshot, unless it exists.
    pub fn take(&self, name: &str, copy: bool) -> anyhow::Result<()> {
        let has_it = |report: &SnapshotReport| report.snapshots.iter().any(|row| row.name == name);
        if has_it(&self.settle()?) {
            return Ok(());
        }
        self.order(SnapshotOrder::Create { name: name.to_owned(), copy })?;
        let report = self.settle()?;
        if !has_it(&report) {
            let failure = report.failure.filter(|failure| failure.name == name);
            bail!(
                "{}: no snapshot was taken: {}",
                self.label,
                failure.map_or("it was deleted".to_owned(), |it| it.reason)
            );
        }
        Ok(())
    }

    /// Deletes snapshots.
    pub fn delete(&self, names: impl IntoIterator<Item = String>) -> anyhow::Result<()> {
        names.into_iter().try_for_each(|name| self.order(SnapshotOrder::Delete { name }).map(drop))
    }
}
