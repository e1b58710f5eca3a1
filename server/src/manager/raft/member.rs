//! The Raft member of this node: what the rest of the manager asks of it, with deadlines and in this
//! project's types. It is opened on the manager thread; every other call may come from any tokio runtime.

use crate::manager::cluster_db::ClusterDb;
use crate::manager::raft::error::{ChangeError, ProposeError, WriteError, awaits_quorum, change_error, propose_error};
use crate::manager::raft::inbox::Inbox;
use crate::manager::raft::log_store::LogStore;
use crate::manager::raft::network::{self, Network, PeerLink, RaftCall, ReceiveError};
use crate::manager::raft::reset::finish_forgetting;
use crate::manager::raft::state_machine::{Published, StateMachine};
use crate::manager::raft::status::{LEADER_SILENCE_MS, RaftStatus, compute_status, known_leader};
use crate::manager::raft::succession::give_way_without_vote;
use crate::manager::raft::timing::{Timing, config_of};
use crate::manager::raft::types::{Change, Metrics, Outcome, Proposal, Types, Vote};
use crate::manager::state_copy;
use anyhow::Context as _;
use brickfs_cluster::state::ClusterState;
use brickfs_common::ids::NodeId;
use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{Fatal, InitializeError, LinearizableReadError, RaftError};
use openraft::raft::VoteRequest;
use openraft::{ChangeMembers, Config, EmptyNode, ReadPolicy, ServerState};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::timeout_at;

/// `leader` depends on the clock: how often those that wait for one look again without a change.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// The member. Clones share it.
#[derive(Clone)]
pub struct RaftMember {
    raft: Raft,
    inbox: Arc<Inbox>,
    node: NodeId,
    log: LogStore,
    published: watch::Receiver<Published>,
    quorum_age_max_ms: u64,
    lease: Duration,
    /// When the leader last sent something.
    heard: Arc<Mutex<Instant>>,
    /// See `restrain`.
    may_elect: Arc<AtomicBool>,
    /// See `retire`.
    is_retiring: Arc<AtomicBool>,
    /// See `Opening::saved`.
    is_recovering: Arc<AtomicBool>,
    /// See `ReceiveError::Diverged`.
    has_diverged: Arc<AtomicBool>,
    /// See `allow_for`.
    allowance_ms: Arc<AtomicU64>,
    /// See `unexpected_fault`.
    is_stopping: Arc<AtomicBool>,
    db: ClusterDb,
    json_path: PathBuf,
    link: Arc<dyn PeerLink>,
}

/// How a member starts.
#[derive(Default)]
pub struct Opening {
    /// There are other nodes: the member neither resumes its leadership nor starts an election until `restrain` allows it.
    pub has_peers: bool,
    /// The last known state of a node that has lost its store. The member does not vote until `end_recovery`.
    pub saved: Published,
}

/// openraft with the types of this project.
pub type Raft = openraft::Raft<Types, StateMachine>;

impl RaftMember {
    /// Opens the member of `node` from its database, on the manager thread; its tasks run there.
    /// `json_path` is where the readable copy of the state goes. A member that was never founded nor added
    /// to a cluster only waits.
    pub async fn open(
        db: &ClusterDb,
        node: NodeId,
        json_path: PathBuf,
        link: Arc<dyn PeerLink>,
        timing: Timing,
        opening: Opening,
    ) -> anyhow::Result<RaftMember> {
        finish_forgetting(db).await?;
        let Opening { has_peers, saved } = opening;
        let config = Arc::new(Config { enable_elect: !has_peers, ..config_of(timing)? });
        let log = LogStore::open(db)?;
        if has_peers {
            log.resign(node)?;
        }
        let mut machine = StateMachine::open(db, json_path.clone())?;
        let is_recovering = Arc::new(AtomicBool::new(saved.is_some()));
        if let Some(saved) = saved {
            machine.publish_saved(saved);
        }
        let published = machine.watch();
        let raft = Raft::new(node, config, Network::new(link.clone()), log.clone(), machine)
            .await
            .context("cannot start Raft")?;
        tokio::spawn(give_way_without_vote(raft.clone()));
        let member = RaftMember {
            inbox: Arc::new(Inbox::new(raft.clone(), log.clone())),
            raft,
            node,
            log,
            published,
            quorum_age_max_ms: 2 * timing.election_max_ms,
            lease: Duration::from_millis(timing.election_max_ms),
            heard: Arc::new(Mutex::new(Instant::now())),
            may_elect: Arc::new(AtomicBool::new(!has_peers)),
            is_recovering,
            is_retiring: Arc::default(),
            has_diverged: Arc::default(),
            allowance_ms: Arc::default(),
            is_stopping: Arc::default(),
            db: db.clone(),
            json_path,
            link,
        };
        if !has_peers {
            member.lead_if_alone().await?;
        }
        Ok(member)
    }

    /// The only voter need not wait for an election.
    async fn lead_if_alone(&self) -> anyhow::Result<()> {
        let node = self.node;
        let elects = self.raft.with_raft_state(move |state| {
            let voters: Vec<NodeId> = state.membership_state.effective().voter_ids().collect();
            voters == [node] && state.server_state != ServerState::Leader
        });
        if elects.await? {
            self.raft.trigger().elect(false).await?;
        }
        Ok(())
    }

    /// Makes a new cluster of this node alone, with this first state. Without effect for a member of a
    /// cluster; may be repeated after a crash or an error.
    pub async fn found(&self, state: ClusterState, deadline: Instant) -> Result<(), ProposeError> {
        match self.raft.initialize(BTreeSet::from([self.node])).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => (),
            Err(_) => return Err(ProposeError::Stopped),
        }
        let alone = BTreeSet::from([self.node]);
        let is_elsewhere = |status: &RaftStatus| !status.voters.is_empty() && status.voters != alone;
        let leads = |status: &RaftStatus| status.leader == Some(status.node) || is_elsewhere(status);
        let status = self.wait_for(deadline, leads).await.ok_or(ProposeError::Deadline)?;
        if is_elsewhere(&status) || self.state().is_some() {
            return Ok(());
        }
        self.write(Change::Found(Box::new(state)), deadline).await.map(drop)
    }

    /// Proposes a command and waits until it is applied here. Only on the leader.
    pub async fn propose(&self, proposal: Proposal, deadline: Instant) -> Result<Outcome, ProposeError> {
        self.write(Change::Run(proposal), deadline).await
    }

    async fn write(&self, change: Change, deadline: Instant) -> Result<Outcome, ProposeError> {
        let reply = self.with_quorum(deadline, || self.raft.client_write(change.clone())).await?;
        reply.map(|reply| reply.data).map_err(propose_error)
    }

    /// Offers an entry until the deadline. openraft accepts none while the quorum's last answer is older than the lease,
    /// which one slow sync is enough for.
    async fn with_quorum<T, F>(
        &self,
        deadline: Instant,
        offer: impl Fn() -> F,
    ) -> Result<Result<T, WriteError>, ProposeError>
    where
        F: Future<Output = Result<T, WriteError>>,
    {
        let mut metrics = self.raft.metrics();
        let accepted = async {
            loop {
                match offer().await {
                    // An error means that the member has ended, which the next offer reports.
                    Err(error) if awaits_quorum(&error) => {
                        _ = tokio::time::timeout(LOOK_AGAIN, metrics.changed()).await
                    }
                    result => return result,
                }
            }
        };
        timeout_at(deadline.into(), accepted).await.map_err(|_| self.late())
    }

    /// Waits until everything that was committed anywhere before this call is in `state()`, and makes sure
    /// that this member still leads. Only on the leader.
    pub async fn read_barrier(&self, deadline: Instant) -> Result<(), ProposeError> {
        match timeout_at(deadline.into(), self.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
                Err(ProposeError::NotLeader { leader: forward.leader_id })
            }
            Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) => Err(ProposeError::NoQuorum),
            Ok(Err(RaftError::Fatal(_))) => Err(ProposeError::Stopped),
            Err(_) => Err(self.late()),
        }
    }

    /// Lets a node follow without a vote. Does not wait until it has caught up: see `RaftStatus::followers`.
    pub async fn add_learner(&self, node: NodeId, deadline: Instant) -> Result<(), ChangeError> {
        self.change(ChangeMembers::AddNodes(BTreeMap::from([(node, EmptyNode {})])), deadline).await
    }

    /// Removes a node that has no vote.
    pub async fn remove_learner(&self, node: NodeId, deadline: Instant) -> Result<(), ChangeError> {
        self.change(ChangeMembers::RemoveNodes(BTreeSet::from([node])), deadline).await
    }

    /// Sets who votes; each has to be a learner or a voter. A voter that is left out becomes a learner. A
    /// change that was cut short (`RaftStatus::is_changing_voters`) is ended by asking for the same again.
    pub async fn change_voters(&self, voters: BTreeSet<NodeId>, deadline: Instant) -> Result<(), ChangeError> {
        self.change(ChangeMembers::ReplaceAllVoters(voters), deadline).await
    }

    async fn change(&self, change: ChangeMembers<NodeId, EmptyNode>, deadline: Instant) -> Result<(), ChangeError> {
        let reply = self.with_quorum(deadline, || self.raft.change_membership(change.clone(), true)).await?;
        reply.map(drop).map_err(change_error)
    }

    /// A deadline that passed: whose fault it was.
    fn late(&self) -> ProposeError {
        let metrics = self.raft.metrics().borrow_watched().clone();
        match metrics.running_state {
            Err(_) => ProposeError::Stopped,
            Ok(()) if known_leader(&metrics, self.quorum_age_max_ms()).is_none() => ProposeError::NoQuorum,
            Ok(()) => ProposeError::Deadline,
        }
    }

    /// The leader this member knows; itself only while a quorum answers it.
    pub fn leader(&self) -> Option<NodeId> {
        known_leader(&self.raft.metrics().borrow_watched(), self.quorum_age_max_ms())
    }

    /// Who votes.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.raft.metrics().borrow_watched().membership_config.membership().voter_ids().collect()
    }

    /// Whether another node alone votes, and has been silent for so long that nobody leads.
    pub fn has_lost_only_voter(&self, other: NodeId) -> bool {
        self.last_heard().elapsed() >= Duration::from_millis(LEADER_SILENCE_MS)
            && self.voters() == BTreeSet::from([other])
    }

    /// Why this member has ended, if it has.
    pub fn fault(&self) -> Option<String> {
        self.raft.metrics().borrow_watched().running_state.as_ref().err().map(ToString::to_string)
    }

    /// Whether it has ended because of an error of its store.
    pub fn has_store_failed(&self) -> bool {
        matches!(self.raft.metrics().borrow_watched().running_state, Err(Fatal::StorageError(_)))
    }

    /// Waits for a leader.
    pub async fn wait_leader(&self, deadline: Instant) -> Option<NodeId> {
        self.wait_for(deadline, |status| status.leader.is_some()).await?.leader
    }

    /// The applied state; none before the cluster was founded or this node has heard of it.
    pub fn state(&self) -> Published {
        self.published.borrow().clone()
    }

    /// Follows the applied state. What is seen is on this node's disk.
    pub fn watch(&self) -> watch::Receiver<Published> {
        self.published.clone()
    }

    /// Handles a message of another member. Who sent it was checked by the caller.
    pub async fn receive(&self, call: RaftCall, body: Bytes) -> Result<Bytes, ReceiveError> {
        if call != RaftCall::Vote {
            // On arrival: the leader stops waiting before a slow disk has finished.
            *self.heard.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        } else if self.is_recovering() {
            return Err(ReceiveError::Recovering);
        }
        let reply = self.inbox.receive(call, &body, self.is_retiring()).await;
        self.has_diverged.fetch_or(reply == Err(ReceiveError::Diverged), Ordering::Relaxed);
        reply
    }

    /// Whether this member has lost its store and has not caught up yet.
    pub fn is_recovering(&self) -> bool {
        self.is_recovering.load(Ordering::Relaxed)
    }

    /// The member has every committed entry again, and may vote.
    pub fn end_recovery(&self) {
        self.is_recovering.store(false, Ordering::Relaxed);
    }

    /// Whether a leader has contradicted a committed entry of this member.
    pub fn has_diverged(&self) -> bool {
        self.has_diverged.load(Ordering::Relaxed)
    }

    /// The store.
    pub fn db(&self) -> &ClusterDb {
        &self.db
    }

    /// Sets how much longer than usual a member may be silent because it waits for its disk.
    pub fn allow_for(&self, allowance: Duration) {
        self.allowance_ms.store(u64::try_from(allowance.as_millis()).unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// See `allow_for`. Zero while all disks are fast.
    pub fn allowance(&self) -> Duration {
        Duration::from_millis(self.allowance_ms.load(Ordering::Relaxed))
    }

    fn quorum_age_max_ms(&self) -> u64 {
        self.quorum_age_max_ms.saturating_add(self.allowance_ms.load(Ordering::Relaxed))
    }

    /// The current vote.
    pub(super) fn vote(&self) -> Vote {
        self.raft.metrics().borrow_watched().vote
    }

    /// Sends a vote request that openraft does not know of, and returns whether it was granted.
    pub(super) async fn ask_for_vote(&self, voter: NodeId, vote: Vote, limit: Duration) -> bool {
        network::ask_for_vote(&*self.link, voter, VoteRequest::new(vote, self.log.last_id()), limit).await
    }

    /// When a leader last sent something, or this member was opened.
    pub(super) fn last_heard(&self) -> Instant {
        *self.heard.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// For how long after that no member votes for another.
    pub(super) fn lease(&self) -> Duration {
        self.lease
    }

    /// This node.
    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// Whether silence of a leader says that it is gone; see `restrain`.
    pub(super) fn may_elect(&self) -> bool {
        self.may_elect.load(Ordering::Relaxed)
    }

    /// Asks the other members for their votes, if this one may.
    pub(super) async fn elect(&self) {
        if let Err(error) = self.raft.trigger().elect(false).await {
            tracing::warn!(%error, "cannot start an election");
        }
    }

    /// Whether the member may ask for votes where it hears no leader, and whether it goes on leading; else the others elect
    /// another one, as after its death.
    pub fn restrain(&self, may_elect: bool, may_lead: bool) {
        let may_elect = may_elect && !self.is_retiring();
        self.may_elect.store(may_elect, Ordering::Relaxed);
        let config = self.raft.runtime_config();
        // With slow disks openraft's fixed timeouts would only interrupt elections: see `slow_election`.
        config.elect(may_elect && self.allowance().is_zero());
        config.heartbeat(may_lead);
    }

    /// The node is about to exit. It still leads and votes, but `restrain` allows it no more elections.
    pub fn retire(&self) {
        self.is_retiring.store(true, Ordering::Relaxed);
    }

    /// See `retire`.
    pub fn is_retiring(&self) -> bool {
        self.is_retiring.load(Ordering::Relaxed)
    }

    /// How the member stands.
    pub fn status(&self) -> RaftStatus {
        let metrics = self.raft.metrics().borrow_watched().clone();
        // Not from openraft's core, which answers nothing while it waits for the disk.
        let committed = self.log.committed().max(metrics.last_applied.map(|log_id| log_id.index));
        let status = self.status_of(&metrics, self.log.last_term(), committed);
        let silence = self.last_heard().elapsed().saturating_sub(self.allowance());
        let silence = || u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);
        let leader_age_ms = status.leader.filter(|leader| *leader != self.node).map(|_| silence());
        RaftStatus { leader_age_ms, ..status }
    }

    fn status_of(&self, metrics: &Metrics, last_term: Option<u64>, committed: Option<u64>) -> RaftStatus {
        compute_status(metrics, last_term, committed, self.quorum_age_max_ms())
    }

    /// Waits until the status is as wanted; none if the deadline passes first or the member ends.
    /// `committed` is not known here and shown as `applied`, nor is the last entry's term.
    pub async fn wait_for(
        &self,
        deadline: Instant,
        mut is_wanted: impl FnMut(&RaftStatus) -> bool + Send,
    ) -> Option<RaftStatus> {
        let mut metrics = self.raft.metrics();
        loop {
            let seen = metrics.borrow_and_update().clone();
            let status = self.status_of(&seen, None, seen.last_applied.map(|log_id| log_id.index));
            if is_wanted(&status) {
                return Some(status);
            }
            if Instant::now() >= deadline {
                return None;
            }
            let until = deadline.min(Instant::now() + LOOK_AGAIN);
            if let Ok(Err(_)) = timeout_at(until.into(), metrics.changed()).await {
                return None;
            }
        }
    }

    /// Like `fault`, but `None` once `stop` was called.
    pub fn unexpected_fault(&self) -> Option<String> {
        self.fault().filter(|_| !self.is_stopping.load(Ordering::SeqCst))
    }

    /// Ends the member, and brings `cluster.json` up to date. What it acknowledged is on the disk in any case.
    pub async fn stop(&self) {
        let is_sound = self.fault().is_none() && !self.is_recovering();
        self.is_stopping.store(true, Ordering::SeqCst);
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "Raft did not shut down cleanly");
        } else if is_sound && state_copy::has_changes(&self.json_path) {
            // The channel closes when openraft has dropped the state machine. Opening another one stores a checkpoint.
            let mut published = self.watch();
            while published.changed().await.is_ok() {}
            if let Err(error) = StateMachine::open(&self.db, self.json_path.clone()) {
                tracing::warn!("cluster.json lacks the last changes until the next start: {error:#}");
            }
        }
    }
}
