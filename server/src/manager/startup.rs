//! How a node comes to its member, its certificate and its state: the first start, every later one,
//! and the one after a join.
//!
//! ```text
//! nothing on disk ──▶ ids, `founding` ──▶ authority ──▶ certificate ──▶ first state in Raft ──▶ `founding` gone
//! join: certificate of the other cluster ──▶ its authority's certificate ──▶ own Raft forgotten ──▶ ids
//! restore: `restore.json` ──▶ authority ──▶ own certificate gone ──▶ own Raft forgotten ──▶ ids, `founding` ──▶
//!     certificate ──▶ restored state in Raft ──▶ `founding` gone ──▶ `restore.json` gone
//! ```
//!
//! Each arrow is durable before the next one, and each start goes on where the last one ended.

use crate::config::Config;
use crate::manager::ca_rotation::staging::Staging;
use crate::manager::cluster_db::ClusterDb;
use crate::manager::node::Node;
use crate::manager::own_address::OwnAddresses;
use crate::manager::peers::Peers;
use crate::manager::peers::protocol::check_cluster;
use crate::manager::raft::{ManagerThread, Opening, RaftMember, Timing, forget_cluster};
use crate::manager::records::{Own, Records};
use crate::manager::recovery::{self, DB_NAME, JSON_NAME, open_store};
use crate::manager::restore::Restoring;
use crate::manager::set_ask_queue::SetAsks;
use crate::manager::settings::Settings;
use crate::manager::ticks::every;
use crate::manager::{ca_rotation, care, reserve, set_care, shrink, standstill, state_disk};
use crate::security::audit::Audit;
use crate::security::authority::{Authority, Grant};
use crate::security::grants::Grants;
use crate::security::identity::{Identity, NewKey};
use crate::security::revocation::Revocations;
use crate::security::role::{Holder, Role, Serial};
use crate::security::tls::Credentials;
use crate::workers::Runtimes;
use anyhow::{Context as _, bail};
use brickfs_cluster::command::Command;
use brickfs_cluster::state::ClusterState;
use brickfs_common::ids::{ClusterId, NodeId};
use brickfs_common::versions::Versions;
use brickfs_lifecycle::open::LocalMachine;
use brickfs_lifecycle::ways::{AskManager, Ways};
use brickfs_set::replication::SetAsk;
use brickfs_transport::same_host::polling::Activity;
use brickfs_transport::security::trust::serial_for;
use brickfs_volume::Propose;
use brickfs_volume::rebalance::driver::AskResize;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The first state of a cluster of one needs nobody else; a disk may be slow.
const FOUND_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a member of a larger cluster waits at its start to hear from it, so that its volumes start by what the
/// cluster says now and not by what it said when the node was stopped.
const HEAR_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the certificate is compared with the clock.
const CLOCK_CHECK: Duration = Duration::from_secs(1);
/// Between two tries to tell the cluster what has changed about this node.
const TELL_AGAIN: Duration = Duration::from_secs(1);

/// A node that has been opened, and its thread. Stopped by `stop`.
pub struct Opened {
    /// The node.
    pub node: Arc<Node>,
    /// Its records.
    pub records: Records,
    /// Its cluster.
    pub cluster: ClusterId,
    /// Where its Raft member and its connections run.
    pub thread: Arc<ManagerThread>,
}

impl Settings {
    /// Out of the process's settings.
    pub fn of(config: &Config) -> Settings {
        Settings {
            name: config.node_name.clone(),
            default_name: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            addresses: config.addresses.clone(),
            is_address_guessed: config.is_address_guessed,
            free_listener: config.free_listener,
            connect_from: config.connect_from,
            certificate_life: config.certificate_life,
            protocol: config.protocol,
        }
    }
}

/// Opens the node of a state directory; the first time it makes a cluster of this one node.
pub fn open(dir: &Path, settings: &Settings) -> anyhow::Result<Opened> {
    shrink::remove_leftover(&dir.join(DB_NAME));
    reserve::prepare(dir)?;
    let (restoring, json) = (Restoring::load(dir)?, dir.join(JSON_NAME));
    let (db, opening) = match restoring.is_some() {
        true => (ClusterDb::open(&dir.join(DB_NAME))?, Opening::default()),
        false => open_store(dir)?,
    };
    let records = Records::open(&db)?;
    if let Some(restoring) = &restoring {
        restoring.begin(dir, &db, &records)?;
    }
    let own = own_or_new(&records)?;
    let (own, identity) = open_identity(dir, &db, &records, own, settings.certificate_life)?;
    let audit = Arc::new(Audit::open(dir).context("cannot open the audit log")?);
    let credentials = Credentials::new(identity, Revocations::default());
    let thread = Arc::new(ManagerThread::start("manager")?);
    let peers = Peers::new(own.node, credentials.clone(), settings.connect_from, settings.protocol, thread.handle());
    let member = {
        let (db, link, json) = (db.clone(), peers.clone(), json.clone());
        let open = async move { RaftMember::open(&db, own.node, json, link, Timing::default(), opening).await };
        thread.block_on(open).context("the manager thread stopped")??
    };
    let given_name = settings.name.clone().unwrap_or_else(|| settings.default_name.clone());
    if own.is_founding {
        let state = restoring.as_ref().map(|restoring| restoring.state.clone());
        let mut state = state.unwrap_or_else(|| first_state(own, &given_name, settings.protocol));
        state.lock_key = state.lock_key.or(super::care::missing_lock_key(&state));
        found(&thread, &member, own, state)?;
        records.set_own(Own { is_founding: false, ..own })?;
    }
    if let Some(restoring) = restoring {
        restoring.end(dir, &records)?;
    }
    let authority = Mutex::new(Authority::open(dir)?.map(Arc::new));
    let recorded = member.state().and_then(|state| Some(state.nodes.get(&own.node)?.addresses.clone()));
    let node = Arc::new(Node {
        id: own.node,
        given_name,
        state_dir: dir.to_owned(),
        addresses: OwnAddresses::open(dir, settings, recorded.as_deref()),
        member,
        peers,
        credentials,
        grants: Grants::none(),
        audit,
        certificate_life: settings.certificate_life,
        authority,
        staging: Mutex::new(Staging::open(dir)),
        asks: SetAsks::default(),
        unserved: watch::Sender::default(),
        changing_members: Default::default(),
        is_store_full: watch::Sender::new(false),
        log_progress: Mutex::default(),
        is_rejoined: watch::Sender::new(false),
    });
    let opened = Opened { node, records, cluster: own.cluster, thread };
    opened.begin(settings)?;
    Ok(opened)
}

/// The state of a new cluster, at the highest cluster version that its node supports.
fn first_state(own: Own, name: &str, protocol: Versions) -> ClusterState {
    let mut state = ClusterState::of_one_node(own.cluster, own.node, name);
    state.cluster_version = protocol.cluster_version();
    state.nodes.values_mut().for_each(|node| node.supports = protocol.cluster_version());
    state
}

/// Who this node is; new ids at its first start.
fn own_or_new(records: &Records) -> anyhow::Result<Own> {
    if let Some(own) = records.own()? {
        return Ok(own);
    }
    let own = Own { node: NodeId(rand::random()), cluster: ClusterId(rand::random()), is_founding: true };
    records.set_own(own)?;
    Ok(own)
}

/// The certificate of this node. One of another cluster is that of a join that was cut short, which ends here; it says
/// under which id.
fn open_identity(
    dir: &Path,
    db: &ClusterDb,
    records: &Records,
    own: Own,
    life: Duration,
) -> anyhow::Result<(Own, Identity)> {
    let now = SystemTime::now();
    if let Some(identity) = Identity::load(dir)? {
        let who = *identity.who();
        let is_own = who.id == own.node || who.cluster != own.cluster;
        if !is_own || who.role != Role::Peer {
            bail!("{} holds the certificate of {who}, and this is node {}", dir.display(), own.node);
        }
        if who.cluster != own.cluster {
            Staging::open(dir).clear()?;
            Authority::store_certificate(identity.authority(), dir)?;
            futures::executor::block_on(forget_cluster(db))?;
            let own = Own { node: who.id, cluster: who.cluster, is_founding: false };
            records.set_own(own)?;
            return Ok((own, identity));
        }
        if identity.is_valid_at(now) {
            return Ok((own, identity));
        }
        let signed = Authority::open(dir)?.context("only a voter can sign its own");
        return match signed.and_then(|authority| sign_own(dir, &authority, own.node, life)) {
            Ok(signed) => Ok((own, signed)),
            Err(error) => {
                tracing::error!(
                    "the certificate of this node has expired or is not valid yet ({error:#}): check the clock; if it \
                     is right, remove the node and join it again"
                );
                Ok((own, identity))
            }
        };
    }
    let authority = match Authority::open(dir)? {
        Some(authority) if authority.certificate().cluster() == own.cluster => authority,
        Some(authority) => bail!(
            "{} holds the CA of cluster {}, but this node belongs to {}",
            dir.display(),
            authority.certificate().cluster(),
            own.cluster
        ),
        None => Authority::found(own.cluster, dir)?,
    };
    let identity = sign_own(dir, &authority, own.node, life)?;
    Ok((own, identity))
}

fn sign_own(dir: &Path, authority: &Authority, node: NodeId, lifetime: Duration) -> anyhow::Result<Identity> {
    // The key stays: if a CA rotation has started meanwhile, other nodes accept no other.
    let (key, now) = (NewKey::reuse(&Identity::path(dir))?, SystemTime::now());
    let holder = Holder { role: Role::Peer, id: node };
    let certificate =
        authority.sign(key.request(), &Grant { holder, serial: serial_for(key.request())?, lifetime }, now)?;
    Identity::install(dir, &key, &certificate, authority.certificate(), holder, now)
}

fn found(thread: &ManagerThread, member: &RaftMember, own: Own, state: ClusterState) -> anyhow::Result<()> {
    let member = member.clone();
    let founded = thread.block_on(async move { member.found(state, Instant::now() + FOUND_TIMEOUT).await });
    founded.context("the manager thread stopped")?.context("cannot write the initial cluster state")?;
    tracing::info!(cluster = %own.cluster, node = %own.node, "this node has created a new cluster");
    Ok(())
}

impl Opened {
    /// Starts what runs beside, and brings the state up to what the settings say of this node.
    fn begin(&self, settings: &Settings) -> anyhow::Result<()> {
        let node = self.node.clone();
        if let Some(state) = node.member.state() {
            check_cluster(settings.protocol, &state)?;
            node.follow(&state);
        }
        drop(self.thread.run(node.clone().follow_state()));
        drop(self.thread.run(node.peers.clone().watch()));
        drop(self.thread.run(node.clone().watch_log_progress()));
        drop(self.thread.run(node.clone().replace_dead_leaders()));
        drop(self.thread.run(standstill::watch(node.clone())));
        drop(self.thread.run(care::run(node.clone())));
        drop(self.thread.run(set_care::run(node.clone())));
        drop(self.thread.run(node.clone().keep_certificate()));
        drop(self.thread.run(ca_rotation::prepare::run(node.clone())));
        drop(self.thread.run(node.clone().follow_clock(settings.clone())));
        drop(self.thread.run(node.clone().elect_on_slow_disks()));
        drop(self.thread.run(recovery::watch_store(node.clone())));
        drop(self.thread.run(state_disk::restart_when_writable(node.clone())));
        drop(self.thread.run(state_disk::watch_space(node.clone())));
        drop(self.thread.run(node.clone().announce_addresses()));
        let tell = node.clone().tell(settings.clone());
        if node.is_alone() {
            // A setting that cannot be is said at once, by a start that fails.
            return self.thread.block_on(tell).context("the manager thread stopped")?;
        }
        drop(self.thread.run(node.keep_telling(settings.clone())));
        Ok(())
    }

    /// The ways of this node's bricks to others, over lines on this runtime, which is that of who serves files.
    pub fn ways(&self, runtimes: &Runtimes, activity: &Arc<Activity>) -> Ways {
        let peers = &self.node.peers;
        let ask = peers.ask_sets(runtimes.clone(), activity.clone());
        let tell = peers.tell_members(runtimes.clone(), activity.clone());
        let notes = self.node.state_dir.join("bricks");
        let volumes = Arc::default();
        Ways {
            ask,
            tell,
            manager: self.ask_manager(),
            resize: self.ask_resize(),
            propose: self.propose(),
            machine: Arc::new(LocalMachine { notes: notes.clone(), volumes: Arc::clone(&volumes) }),
            volumes,
            notes,
            cluster_version: Arc::default(),
            lock_key: Arc::default(),
            restore: Arc::default(),
            retries: Arc::default(),
            reports: Arc::default(),
        }
    }

    /// The way of a member's asks to the cluster.
    fn ask_manager(&self) -> AskManager {
        let node = Arc::downgrade(&self.node);
        Arc::new(move |SetAsk { volume, set, epoch, change }| {
            if let Some(node) = node.upgrade() {
                node.ask_for_set(volume, set, epoch, change);
            }
        })
    }

    /// The way of the bricks' other commands to the cluster.
    fn propose(&self) -> Propose {
        let node = Arc::downgrade(&self.node);
        Arc::new(move |command| match node.upgrade() {
            Some(node) => node.propose_for_brick(command),
            None => Box::pin(std::future::ready(false)),
        })
    }

    /// The way of a set's acknowledgements and reports to the cluster.
    fn ask_resize(&self) -> AskResize {
        let node = Arc::downgrade(&self.node);
        Arc::new(move |volume, action| match node.upgrade() {
            Some(node) => node.propose_resize(volume, action),
            None => Box::pin(std::future::ready(false)),
        })
    }

    /// The file with the node's key and certificate.
    pub fn identity_path(&self) -> String {
        Identity::path(&self.node.state_dir).to_string_lossy().into_owned()
    }

    /// Ends the member; on return nothing of it runs any more.
    pub fn stop(self) {
        let Opened { node, thread, .. } = self;
        let member = node.member.clone();
        thread.block_on(async move { member.stop().await });
    }
}

impl Node {
    /// Waits until the cluster is heard of, for a while, where this node is not alone. Others have to reach it
    /// meanwhile.
    pub async fn hear(&self) {
        if self.is_alone() {
            return;
        }
        // The leader that this node remembers proves nothing: its state directory may have been restored.
        let looks = self.peers.look_at_all().await;
        let newest = looks.values().map(|look| look.commands).max();
        let mut watched = self.member.watch();
        let caught_up = watched.wait_for(|state| state.as_ref().is_some_and(|state| Some(state.applied) >= newest));
        let is_current = timeout(HEAR_TIMEOUT, caught_up).await.is_ok();
        let votes_alone = self.member.voters().iter().eq([&self.id]);
        if !is_current || votes_alone && self.member.wait_leader(Instant::now() + HEAR_TIMEOUT).await.is_none() {
            tracing::warn!("no contact with the cluster: starting volumes from the last known state");
        }
    }

    /// Replaces a voter's certificate when a change of the clock has made it invalid, until it is dropped. The ordinary renewal
    /// cannot do that, because the other nodes reject such a certificate.
    async fn follow_clock(self: Arc<Self>, settings: Settings) {
        let mut ticks = every(CLOCK_CHECK);
        let mut telling = JoinSet::new();
        loop {
            ticks.tick().await;
            match self.replace_invalid_certificate() {
                Ok(false) => {}
                Ok(true) => {
                    tracing::warn!("the certificate of this node was not valid at the current time and was replaced");
                    telling.shutdown().await;
                    telling.spawn(self.clone().keep_telling(settings.clone()));
                }
                Err(error) => tracing::debug!("cannot replace the certificate of this node: {error:#}"),
            }
        }
    }

    fn replace_invalid_certificate(&self) -> anyhow::Result<bool> {
        let _files = self.staging();
        let is_valid = self.credentials.identity().is_valid_at(SystemTime::now());
        let Some(authority) = self.authority().filter(|_| !is_valid) else { return Ok(false) };
        self.credentials.replace_identity(sign_own(&self.state_dir, &authority, self.id, self.certificate_life)?);
        Ok(true)
    }

    /// Takes over what a state says of other nodes and of certificates.
    pub fn follow(&self, state: &ClusterState) {
        self.peers.follow(state);
        let revoked = state.revoked.iter().map(|(serial, ends_ms)| (Serial::from(*serial), ends_ms.div_ceil(1_000)));
        let revocations = Revocations::new(revoked);
        if *self.credentials.revocations() != revocations {
            self.credentials.replace_revocations(revocations);
        }
        self.grants.follow(state);
        // The rotation's own task repeats this after an error, and reports it.
        ca_rotation::follow(self).ok();
    }

    /// Does so at each change, until it is dropped.
    async fn follow_state(self: Arc<Self>) {
        let mut watched = self.member.watch();
        loop {
            let state = watched.borrow_and_update().clone();
            if let Some(state) = state {
                self.follow(&state);
            }
            if watched.changed().await.is_err() {
                return;
            }
        }
    }

    /// Takes part in the election of another leader as soon as the one there is does not answer, until it is dropped.
    async fn replace_dead_leaders(self: Arc<Self>) {
        loop {
            self.peers.next_silence().await;
            if let Some(leader) = self.member.leader().filter(|leader| self.peers.is_known_away(*leader)) {
                self.member.succeed(leader).await;
            }
        }
    }

    /// Tells the cluster what it does not know of this node: its name, where one is given, its addresses, what it
    /// supports, its certificate.
    async fn tell(self: Arc<Self>, settings: Settings) -> anyhow::Result<()> {
        while let Some(command) = self.next_to_tell(&settings)? {
            if let Some(refusal) = self.run(rand::random(), command).await?.refusal {
                bail!("{refusal}");
            }
        }
        Ok(())
    }

    async fn keep_telling(self: Arc<Self>, settings: Settings) {
        let mut last = String::new();
        while let Err(error) = self.clone().tell(settings.clone()).await {
            let error = format!("{error:#}");
            if error != last {
                tracing::warn!(error, "the cluster has not recorded this node's changed settings yet");
                last = error;
            }
            sleep(TELL_AGAIN).await;
        }
    }

    fn next_to_tell(&self, settings: &Settings) -> anyhow::Result<Option<Command>> {
        let state = self.state()?;
        let own = state.nodes.get(&self.id).context("this node is no longer a member of its cluster")?;
        let node = self.id;
        if let Some(name) = settings.name.as_ref().filter(|name| **name != own.name) {
            return Ok(Some(Command::RenameNode { node, name: name.clone() }));
        }
        let addresses = self.addresses.get();
        if addresses != own.addresses {
            return Ok(Some(Command::SetAddresses { node, addresses }));
        }
        let supports = settings.protocol.cluster_version();
        if own.supports != supports {
            return Ok(Some(Command::SetSupports { node, supports }));
        }
        Ok(self.unrecorded_certificate(&state))
    }
}

#[cfg(test)]
#[path = "startup_tests.rs"]
mod tests;
