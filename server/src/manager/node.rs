//! This node as a member of its cluster: its Raft member, its connections, its certificate, and the way of a command
//! to the leader and back.

use crate::manager::ca_rotation::staging::Staging;
use crate::manager::log_progress::LogProgress;
use crate::manager::own_address::OwnAddresses;
use crate::manager::peers::Peers;
use crate::manager::peers::look::{Look, StoreLook};
use crate::manager::raft::RaftMember;
use crate::manager::set_ask_queue::SetAsks;
use crate::security::audit::Audit;
use crate::security::authority::Authority;
use crate::security::grants::Grants;
use crate::security::tls::Credentials;
use brickfs_cluster::state::{ClusterState, Standing};
use brickfs_common::ids::{BrickId, NodeId};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::sync::watch;

/// How long a command may take: an election and the retry after it fit several times.
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a command has no outcome.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CommandError {
    /// There is no leader.
    #[error("no leader: {reachable} of {voters} voters are reachable from here; see 'brickctl cluster status'")]
    NoLeader {
        /// How many voters this node reaches, itself counted.
        reachable: usize,
        /// How many there are.
        voters: usize,
    },
    /// It may be done or not, now or later.
    #[error("it is unknown whether the command ran ({0}): check before you try again")]
    Unknown(String),
    /// The node's Raft member has ended.
    #[error("Raft has stopped on this node ({0}): see the log; after a disk error, it resumes once the disk works")]
    Ended(String),
    /// This node was removed from its cluster.
    #[error("this node was removed from its cluster: stop brickd, remove its state directory, start it and join again")]
    Removed,
    /// This node has no state of its cluster yet.
    #[error("this node is waiting for the cluster state from another node; see 'brickctl cluster status'")]
    NoState,
}

/// What a node works with. The main thread and the manager thread share it.
pub struct Node {
    /// The node.
    pub id: NodeId,
    /// Its name as long as the state does not say it.
    pub given_name: String,
    /// Its state directory.
    pub state_dir: PathBuf,
    /// Where other nodes reach it.
    pub(super) addresses: OwnAddresses,
    /// Its Raft member.
    pub member: RaftMember,
    /// The other nodes.
    pub peers: Arc<Peers>,
    /// Its certificate, and whom it refuses.
    pub credentials: Arc<Credentials>,
    /// What each client may do.
    pub grants: Arc<Grants>,
    /// The audit log.
    pub audit: Arc<Audit>,
    /// How long the certificates last that it signs.
    pub certificate_life: Duration,
    /// The authority with its key, on a voter.
    pub(super) authority: Mutex<Option<Arc<Authority>>>,
    /// What is prepared for a new CA. Also guards all changes to `tls/`, and is locked before `authority`.
    pub(super) staging: Mutex<Staging>,
    /// What members of this node's sets ask for.
    pub(super) asks: SetAsks,
    /// Held by the leader from the check of a removal, or the plan of a change of voters, until it is applied.
    pub(super) changing_members: tokio::sync::Mutex<()>,
    /// See `Look::unserved`.
    pub(super) unserved: watch::Sender<Vec<BrickId>>,
    /// See `StoreLook::is_full`.
    pub(super) is_store_full: watch::Sender<bool>,
    /// Which nodes are behind in the Raft log, and since when.
    pub(super) log_progress: Mutex<LogProgress>,
    /// Set once the node has joined another cluster: everything starts anew.
    pub(super) is_rejoined: watch::Sender<bool>,
}

impl Node {
    /// The applied state, once this node is in it.
    pub fn state(&self) -> Result<Arc<ClusterState>, CommandError> {
        let state = self.member.state().ok_or(CommandError::NoState)?;
        match state.standing(self.id, self.credentials.identity().who().serial.in_state()) {
            Standing::Member => Ok(state),
            Standing::Removed => Err(CommandError::Removed),
            Standing::NotYet => Err(CommandError::NoState),
        }
    }

    /// Whether the cluster is this node alone.
    pub fn is_alone(&self) -> bool {
        self.state().is_ok_and(|state| state.nodes.len() == 1)
    }

    /// This node's name.
    pub fn name(&self) -> String {
        let state = self.member.state();
        let own = state.as_ref().and_then(|state| state.nodes.get(&self.id));
        own.map_or_else(|| self.given_name.clone(), |own| own.name.clone())
    }

    /// The authority, if this node has its key.
    pub fn authority(&self) -> Option<Arc<Authority>> {
        self.authority_slot().clone()
    }

    /// Takes over or gives up the authority's key; the files are the caller's matter.
    pub fn set_authority(&self, authority: Option<Authority>) {
        *self.authority_slot() = authority.map(Arc::new);
    }

    /// Stores and uses the key of the CA in use.
    pub(super) fn keep_authority(&self, authority: Authority) -> anyhow::Result<()> {
        let _files = self.staging();
        if authority.certificate() != self.credentials.identity().authority() {
            anyhow::bail!("this key does not belong to this node's CA");
        }
        authority.store(&self.state_dir)?;
        self.set_authority(Some(authority));
        Ok(())
    }

    pub(super) fn staging(&self) -> MutexGuard<'_, Staging> {
        self.staging.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn authority_slot(&self) -> MutexGuard<'_, Option<Arc<Authority>>> {
        self.authority.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Says that the node has joined another cluster.
    pub fn set_rejoined(&self) {
        self.is_rejoined.send_replace(true);
    }

    /// Ends when it has.
    pub fn rejoined(&self) -> impl Future<Output = ()> + use<> {
        let mut is_rejoined = self.is_rejoined.subscribe();
        async move {
            if is_rejoined.wait_for(|is_rejoined| *is_rejoined).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// This node as it shows itself to others.
    pub fn look(&self) -> Look {
        Look {
            node: self.id,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            protocol: self.peers.protocol,
            old_ca_clients: self.credentials.old_ca_clients(),
            has_key: self.authority().is_some(),
            raft: self.member.status(),
            commands: self.member.state().map_or(0, |state| state.applied),
            sights: self.peers.sights(),
            unserved: self.unserved.borrow().clone(),
            is_stopping: self.member.is_retiring(),
            store: StoreLook {
                sync_ms: u64::try_from(self.member.db().sync_time().as_millis()).unwrap_or(u64::MAX),
                is_recovering: self.member.is_recovering(),
                is_full: *self.is_store_full.borrow(),
            },
        }
    }
}

/// This node's clock, in milliseconds since 1970.
pub fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

pub(super) type Looks = BTreeMap<NodeId, Look>;

pub(super) async fn look_at_all(node: &Node) -> Looks {
    let mut looks = node.peers.look_at_all().await;
    // After the others, so that what they did not answer is in it.
    looks.insert(node.id, node.look());
    looks
}

/// A node's name, or its id where it is not a member.
pub(super) fn name_of(state: &ClusterState, node: NodeId) -> String {
    state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone())
}
