//! The cluster manager of a node: it answers `brickctl`, turns orders into commands, has them applied by the cluster
//! and lets the bricks of this node follow the state.
//!
//! ```text
//! brickctl ─▶ service ─▶ Manager ─▶ Node::run ─▶ Raft (here or on the leader)
//!                          │                        │ applied
//!                          ▼                        ▼
//!                        answer               Bricks::follow ─▶ Host
//! ```
//!
//! What waits for a disk or for other nodes runs on the manager thread; the calls of `brickctl` on threads of the
//! blocking pool.

mod activity;
mod addresses;
mod admin_versions;
mod adoption;
mod audit_text;
pub mod backup;
mod brick_orders;
mod brick_path;
mod bricks;
mod ca_rotation;
mod candidacy;
mod care;
mod certificates;
mod client_paths;
mod clients;
pub mod cluster_db;
mod coded_bricks;
mod confirmation;
mod context;
mod create;
mod creation;
mod dispersed;
mod figures;
mod follow;
mod former_bricks;
pub mod heal;
mod health;
mod hearing;
mod inspection;
mod join;
mod locate;
mod log_progress;
mod majority;
mod managing_clients;
mod mirrors;
mod name_check;
pub mod node;
mod node_removal;
mod node_reports;
mod order_handler;
mod overview;
mod own_address;
pub mod peers;
mod proposals;
mod quotas;
mod raft;
mod read_index;
mod records;
mod recovery;
mod replace;
mod replicas;
mod reports;
mod reserve;
mod reset_set;
mod resize;
mod resolved_paths;
mod restore;
mod scrub;
pub mod service;
mod set_ask_queue;
mod set_asks;
mod set_care;
pub mod settings;
mod shrink;
mod snapshots;
mod spares;
mod standstill;
pub mod startup;
mod state_copy;
mod state_disk;
pub mod stopping;
mod task_table;
mod ticks;
mod volume_sync;

pub use brick_orders::BrickOrder;
pub use certificates::CERTIFICATE_LIFE_S;
pub use context::Manager;
pub use raft::{decode_raft_message, raft_messages};
pub use spares::leader::use_spares;

use crate::brick::host::Host;
use anyhow::{anyhow, bail};
use brickfs_cluster::admin::{AdminCall, AdminResult, VolumeInfo, option_values, stated_options};
use brickfs_cluster::command::{Command, CreateVolume, check_block_size};
use brickfs_cluster::state::NodeRole;
use brickfs_common::ids::{NodeId, VolumeId};
use brickfs_common::volume_spec::CODING;
use brickfs_common::volume_spec::shorten;
use bricks::Bricks;
use health::Purpose;
use node::now_ms;
use replicas::ReplicaOrder;
use reset_set::ResetOrder;
use resize::add::AddOrder;
use resize::survey::SurveyOrder;
use snapshots::copies;
use startup::Opened;
use std::sync::{Arc, Mutex, PoisonError};

/// The identity that a client gives a change, so that a retried one runs once.
pub type CommandId = [u8; 16];

impl Manager {
    /// A manager whose bricks are not served yet: see `serve_bricks`.
    pub fn start(opened: &Opened, host: Arc<Host>, role: NodeRole) -> Arc<Manager> {
        let (node, records, thread) = (opened.node.clone(), opened.records.clone(), opened.thread.clone());
        let bricks = Bricks::new(host);
        let creating = Mutex::new(());
        drop(thread.run(creation::end_interrupted_creates(node.clone(), records.clone())));
        let (handler, parts) = (Manager::carry_out, Mutex::default());
        Arc::new(Manager { node, bricks, records, thread, role, creating, handler, parts })
    }

    /// Serves the bricks of the volumes that are started, and lets them follow the state from then on. A brick that
    /// does not open is reported and the others are served. May wait for disks.
    pub fn serve_bricks(&self) {
        self.bricks.host().restore_with(heal::restore::on_request(self.asker()));
        self.bricks.start();
        if let Some(state) = self.node.member.state() {
            self.bricks.follow(&state);
        }
        drop(self.thread.run(self.bricks.clone().follow_all(self.node.member.watch())));
        drop(self.thread.run(self.bricks.clone().mind_voter(self.node.clone())));
        drop(self.thread.run(snapshots::restore::watch(self.node.clone())));
        drop(self.thread.run(snapshots::scheduler::run(self.node.clone())));
        drop(self.thread.run(snapshots::upkeep::run(self.node.clone(), self.bricks.clone())));
        drop(self.thread.run(set_care::spread_primaries(self.node.clone(), self.bricks.clone())));
        drop(self.thread.run(name_check::run(self.node.clone(), self.bricks.clone(), self.asker())));
        drop(self.thread.run(heal::resume::run(self.asker(), self.part(heal::Jobs::default))));
        drop(self.thread.run(self.scrubber().run(self.node.clone(), self.asker())));
    }

    /// Brings the bricks to what the cluster has committed before the call, as far as that can be known now.
    pub async fn catch_up(&self) {
        let (node, bricks) = (self.node.clone(), self.bricks.clone());
        node.read_index().await;
        let Ok(state) = node.state() else { return };
        if tokio::task::spawn_blocking(move || bricks.follow(&state)).await.is_err() {
            tracing::error!("cannot apply a change of the cluster state to the bricks");
        }
    }

    /// Closes the bricks of every started volume. They are served again at the next start.
    pub fn stop(&self) {
        self.bricks.stop();
    }

    /// Refuses a call that this client with `--manage` may not make.
    pub fn check_client(&self, client: NodeId, call: &AdminCall) -> anyhow::Result<()> {
        // In an old state, the volume's name may still belong to a deleted volume.
        let node = self.node.clone();
        let is_current = self.block_on(async move { node.read_index().await })?;
        managing_clients::check(&*self.state()?, client, call)?;
        anyhow::ensure!(is_current, "this node cannot reach the leader: try again, or ask another node");
        Ok(())
    }

    /// Runs one call, on a thread that may block. A change that this `id` already made is not made again: the answer
    /// is then how things are now. `caller` is for what the state remembers of who asked.
    pub fn run(&self, id: Option<CommandId>, call: AdminCall, caller: &str) -> anyhow::Result<AdminResult> {
        let node = self.node.clone();
        let may_be_old = reads_state(&call) && !self.block_on(async move { node.read_index().await })?;
        if !call.is_change() {
            let result = self.answer(call, caller)?;
            return Ok(if may_be_old { read_index::unconfirmed(result) } else { result });
        }
        let Some(id) = id else { bail!("a change needs a command id of 16 bytes") };
        match &call {
            AdminCall::VolumeCreate { name, replica, stripe, block_bytes, force, bricks } => {
                block_bytes.map_or(Ok(()), |bytes| check_block_size(*stripe, bytes))?;
                let order =
                    create::Order { name, replica: *replica, stripe: *stripe, force: *force, bricks, code: None };
                self.create(&id, &order, |create| match *block_bytes {
                    Some(block_bytes) => Command::CreateWithBlockSize { create, block_bytes },
                    None => Command::CreateVolume(create),
                })?;
            }
            AdminCall::VolumeCreateDispersed { name, disperse, redundancy, force, bricks } => {
                dispersed::create(self, &id, (name, bricks), (*disperse, *redundancy), *force)?;
            }
            AdminCall::VolumeSet { name, key, value } if key == CODING && value != "off" => {
                dispersed::check_bricks(self, name)?;
                self.command(id, Command::SetOption { name: name.clone(), key: key.clone(), value: value.clone() })?;
            }
            AdminCall::VolumeResetSet { name, set, from, accept_loss } => {
                reset_set::run(self, id, &ResetOrder { volume: name, set: *set, from, accept_loss: *accept_loss })?;
            }
            AdminCall::VolumeReplaceBrick { name, old, new, force, no_compare } => {
                replace::replace_brick(self, id, (name, old, new), *force, *no_compare)?;
            }
            AdminCall::VolumeEndReplace { name, old } => replace::end_replace(self, id, name, old)?,
            AdminCall::VolumeResetBrick { name, brick, force, no_compare } => {
                replace::reset_brick(self, id, name, brick, *force, *no_compare)?
            }
            AdminCall::VolumeAddBrick { name, replica, force, bricks } => {
                resize::add::add_brick(self, id, &AddOrder { name, replica: *replica, force: *force, bricks })?;
            }
            AdminCall::VolumeScrub { name, action } => scrub::commands::control(self, id, name, *action)?,
            AdminCall::Snapshot { volume, order } => snapshots::change(self, id, volume, order)?,
            AdminCall::Mirror { volume, action } => mirrors::change(self, id, volume, action)?,
            AdminCall::VolumeQuota { name, order } => quotas::change(self, id, name, order)?,
            AdminCall::VolumeRebalance { name, action } => resize::rebalance(self, id, name, *action)?,
            AdminCall::VolumeRemoveBrick { name, replica, bricks, action } => {
                resize::remove_brick(self, id, (name, bricks), *replica, *action)?;
            }
            AdminCall::VolumeAddReplicas { name, replica, force, bricks } => {
                replicas::add_replicas(self, id, &ReplicaOrder { name, replica: *replica, bricks }, *force)?;
            }
            AdminCall::VolumeRemoveReplicas { name, replica, bricks } => {
                replicas::remove_replicas(self, id, &ReplicaOrder { name, replica: *replica, bricks })?;
            }
            AdminCall::Spare { order } => spares::change(self, id, order)?,
            AdminCall::ClusterRestore { .. } => return restore::restore(self, id, &call),
            AdminCall::ClientAdd { .. } | AdminCall::FleetClientAdd { .. } | AdminCall::ScraperAdd { .. } => {
                return clients::add_client(self, id, call);
            }
            AdminCall::PeerRemove { node } => {
                let command = self.command_of(&call)?;
                let is_unknown = matches!(command, Command::RemoveNode { node, .. } if node == NodeId::default());
                let names = create::node_names(&*self.state()?);
                self.command(id, command).map_err(|error| match is_unknown && error.is::<String>() {
                    true => anyhow!("there is no node '{}'; the nodes are {names}", shorten(node)),
                    false => error,
                })?;
            }
            _ => self.command(id, self.command_of(&call)?)?,
        }
        confirmation::confirm(self, &call)?;
        self.answer(call, caller)
    }

    fn command_of(&self, call: &AdminCall) -> anyhow::Result<Command> {
        Ok(match call.clone() {
            AdminCall::VolumeStart { name } => Command::StartVolume { name },
            AdminCall::VolumeStop { name } => {
                activity::await_mounts(self, &name);
                Command::StopVolume { name }
            }
            AdminCall::VolumeDelete { name } => Command::DeleteVolume { name },
            AdminCall::VolumeSet { name, key, value } => Command::SetOption { name, key, value },
            AdminCall::VolumeReset { name, key } => Command::ResetOption { name, key },
            AdminCall::PeerRemove { node } => {
                // A repetition finds no such node any more; its id says that it was done.
                let removed = self.state()?.node_by_name(&node).or(node.parse().ok()).unwrap_or_default();
                // The leader checks again, unless it runs an earlier release.
                let this = self.node.clone();
                self.block_on(async move { node_removal::check(&this, removed).await })?
                    .map_err(|line| anyhow!(line))?;
                if removed == self.node.id && !self.node.is_alone() {
                    // The others stop listening to it with the commit.
                    bail!("'{node}' cannot remove itself: run this command on another node");
                }
                Command::RemoveNode { node: removed, now_ms: now_ms() }
            }
            AdminCall::VolumeAddReplicas { .. } | AdminCall::VolumeRemoveReplicas { .. } => bail!("needs checks first"),
            AdminCall::VolumeCreate { .. } | AdminCall::Spare { .. } => bail!("needs checks first"),
            AdminCall::VolumeCreateDispersed { .. } => bail!("needs checks first"),
            AdminCall::VolumeResetSet { .. } | AdminCall::VolumeResetBrick { .. } => {
                bail!("internal error: a reset is not a single command")
            }
            AdminCall::VolumeReplaceBrick { .. } | AdminCall::VolumeEndReplace { .. } => {
                bail!("internal error: a replacement is not a single command")
            }
            AdminCall::VolumeAddBrick { .. } | AdminCall::VolumeRemoveBrick { .. } => bail!("needs checks first"),
            AdminCall::VolumeRebalance { .. } | AdminCall::VolumeScrub { .. } => bail!("needs checks first"),
            AdminCall::VolumeQuota { .. } | AdminCall::Snapshot { .. } => bail!("needs checks first"),
            AdminCall::Mirror { .. } | AdminCall::MirrorInfo { .. } => bail!("needs checks first"),
            AdminCall::VolumeScrubStatus { .. } | AdminCall::VolumeScrubAccept { .. } => bail!("not a change"),
            AdminCall::VolumeJobs { .. } | AdminCall::VolumeAdopt { .. } => bail!("not a change"),
            AdminCall::VolumeAdoptJob { .. } => bail!("not a change"),
            AdminCall::VolumeResizeStatus { .. } | AdminCall::VolumeSurvey { .. } => bail!("not a change"),
            AdminCall::Node {} | AdminCall::VolumeList {} | AdminCall::VolumeInfo { .. } => bail!("not a change"),
            AdminCall::VolumeStatus { .. } | AdminCall::VolumeGet { .. } | AdminCall::PeerList {} => {
                bail!("not a change")
            }
            AdminCall::VolumeHeal { .. } | AdminCall::VolumeHealBegin { .. } => bail!("not a change"),
            AdminCall::VolumeHealJob { .. } | AdminCall::VolumeLocate { .. } => bail!("not a change"),
            AdminCall::VolumeSync { .. } | AdminCall::MountVersions {} => bail!("not a change"),
            AdminCall::VolumeActivity { .. } | AdminCall::VolumeEvict { .. } => bail!("not a change"),
            AdminCall::ClusterStatus {} | AdminCall::ClusterRaft {} | AdminCall::InspectHosts {} => {
                bail!("not a change")
            }
            AdminCall::PeerToken { .. } | AdminCall::PeerJoin { .. } | AdminCall::PeerAdvertise { .. } => {
                bail!("not a change")
            }
            AdminCall::PeerCanStop { .. } | AdminCall::Summary {} => bail!("not a change"),
            AdminCall::ClientRemove { name } => Command::RemoveClient { name, now_ms: now_ms() },
            AdminCall::RotateCaStart { force } => ca_rotation::start_command(&self.node, force)?,
            AdminCall::RotateCaFinish { force } => {
                self.block_on(ca_rotation::finish_command(self.node.clone(), force))??
            }
            AdminCall::RotateCaStatus {} | AdminCall::ClientReissue { .. } => bail!("not a change"),
            AdminCall::ClientAdd { .. } | AdminCall::FleetClientAdd { .. } | AdminCall::ScraperAdd { .. } => {
                bail!("internal error: adding a client is not a single command")
            }
            AdminCall::ClusterBackup { .. } | AdminCall::ClientList {} => bail!("not a change"),
            AdminCall::ClusterRestore { .. } => bail!("internal error: a restore is not a command"),
        })
    }

    fn create(
        &self,
        id: &CommandId,
        order: &create::Order<'_>,
        command_for: impl FnOnce(CreateVolume) -> Command,
    ) -> anyhow::Result<()> {
        // A panic in one call must not end administration: what a create leaves is put away by its record.
        let _creating = self.creating.lock().unwrap_or_else(PoisonError::into_inner);
        replace::settle_record(self, id)?;
        let (state, volume) = (self.state()?, VolumeId(*id));
        if state.volumes.get(order.name).is_some_and(|made| made.map.id == volume) {
            return Ok(());
        }
        let (create, nodes) = self.prepare_create(&state, id, order)?;
        let (node, id) = (self.node.clone(), *id);
        let command = command_for(create);
        let outcome = self.block_on(async move { node.run(id, command).await })?;
        match outcome {
            // Not known: the records stay, and are looked at again when the cluster answers.
            Err(error) => Err(error.into()),
            Ok(outcome) => {
                self.end_create(volume, &nodes, outcome.refusal.is_none());
                outcome.refusal.map_or(Ok(()), |refusal| bail!("{refusal}"))
            }
        }
    }

    /// How things are, as the answer to a call; for a change, after it.
    #[allow(clippy::too_many_lines)] // one short arm for each call
    fn answer(&self, call: AdminCall, caller: &str) -> anyhow::Result<AdminResult> {
        let (node, made_by) = (self.node.clone(), caller.to_owned());
        let resize_status =
            |name, bricks| resize::resize_status(self, name, bricks).map(|it| AdminResult::Resize(it.into()));
        Ok(match call {
            AdminCall::Node {} => AdminResult::Node(reports::node_info(self)),
            AdminCall::VolumeList {} => AdminResult::Volumes(reports::volume_list(&self.node)?),
            AdminCall::VolumeInfo { name } | AdminCall::VolumeCreateDispersed { name, .. } => {
                AdminResult::Volume(VolumeInfo::from(&*self.volume(&name)?))
            }
            AdminCall::VolumeRemoveReplicas { .. } | AdminCall::ScraperAdd { .. } => AdminResult::Done {},
            AdminCall::VolumeCreate { name, replica, .. } | AdminCall::VolumeAddReplicas { name, replica, .. } => {
                let notes = create::notes_on(&*self.state()?, replica);
                AdminResult::Volume(VolumeInfo { notes, ..VolumeInfo::from(&*self.volume(&name)?) })
            }
            AdminCall::VolumeStatus { name } | AdminCall::VolumeStart { name } => {
                AdminResult::Status(reports::volume_status(self, &name)?)
            }
            AdminCall::VolumeAdopt { order } => AdminResult::Adoption(adoption::begin(self, order)?),
            AdminCall::VolumeAdoptJob { brick, job } => AdminResult::Adoption(adoption::poll(self, &brick, job)?),
            AdminCall::VolumeLocate { name, path } => AdminResult::Location(locate::run(self, &name, &path)?),
            AdminCall::VolumeActivity { name, view } => AdminResult::Activity(activity::report(self, &name, view)?),
            AdminCall::VolumeEvict { name, mount } => AdminResult::Activity(activity::evict(self, &name, mount)?),
            AdminCall::MountVersions {} => AdminResult::MountVersions(activity::mount_versions(self)?),
            AdminCall::VolumeSync { name } => volume_sync::run(self, &name).map(|()| AdminResult::Done {})?,
            AdminCall::VolumeScrub { name, .. } => scrub::commands::report(self, &name, false)?,
            AdminCall::VolumeScrubStatus { name, find_paths } => scrub::commands::report(self, &name, find_paths)?,
            AdminCall::VolumeJobs { name } => AdminResult::Jobs(reports::jobs(self, &name)?),
            AdminCall::VolumeScrubAccept { name, path } => scrub::commands::accept(self, &name, &path)?,
            AdminCall::Snapshot { volume, .. } => AdminResult::Snapshots(copies::report(self, &volume)?.into()),
            AdminCall::Mirror { .. } => AdminResult::Done {},
            AdminCall::MirrorInfo { volume, asks_bricks } => {
                AdminResult::Mirrors(mirrors::report(self, &volume, asks_bricks)?.into())
            }
            AdminCall::VolumeQuota { name, order } => AdminResult::Quotas(quotas::report(self, &name, &order)?),
            AdminCall::VolumeHeal { name } => AdminResult::Heal(heal::info::report(self, &name)?),
            AdminCall::VolumeHealBegin { name, action, job, from } => {
                AdminResult::HealJob(heal::jobs::begin(self, &name, action, from.as_deref(), job)?)
            }
            AdminCall::VolumeHealJob { job } => AdminResult::HealJob(heal::jobs::poll(self, job)?),
            AdminCall::VolumeAddBrick { name, .. }
            | AdminCall::VolumeRebalance { name, .. }
            | AdminCall::VolumeRemoveBrick { name, .. } => resize_status(&name, &[])?,
            AdminCall::VolumeResizeStatus { name, bricks } => resize_status(&name, &bricks)?,
            AdminCall::VolumeSurvey { name, replica, bricks, is_force, job } => AdminResult::Survey(
                resize::survey::run(self, job, &SurveyOrder { name: &name, replica, bricks: &bricks, is_force })?,
            ),
            AdminCall::VolumeGet { name, key } => {
                AdminResult::Options(option_values(&stated_options(&*self.volume(&name)?), key.as_deref())?)
            }
            AdminCall::VolumeStop { .. } | AdminCall::VolumeDelete { .. } => AdminResult::Done {},
            AdminCall::ClientRemove { .. } => AdminResult::Done {},
            AdminCall::VolumeSet { .. } | AdminCall::VolumeReset { .. } => AdminResult::Done {},
            AdminCall::VolumeResetSet { .. } | AdminCall::VolumeResetBrick { .. } => AdminResult::Done {},
            AdminCall::VolumeReplaceBrick { .. } | AdminCall::VolumeEndReplace { .. } => AdminResult::Done {},
            AdminCall::PeerRemove { .. } | AdminCall::ClusterRestore { .. } => AdminResult::Done {},
            AdminCall::ClientAdd { .. } | AdminCall::FleetClientAdd { .. } => AdminResult::Done {},
            AdminCall::ClientReissue { name } => AdminResult::Bundle(self.block_on(clients::reissue(node, name))??),
            AdminCall::RotateCaStart { .. } | AdminCall::RotateCaStatus {} | AdminCall::RotateCaFinish { .. } => {
                AdminResult::Ca(self.block_on(ca_rotation::report(node))??)
            }
            AdminCall::ClientList {} => AdminResult::Clients(clients::client_list(&self.node)?),
            AdminCall::ClusterBackup { passphrase } => AdminResult::Backup(restore::backup(self, passphrase.as_ref())?),
            AdminCall::Summary {} => AdminResult::Summary(overview::gather(self, Purpose::Cluster)?.summary.into()),
            AdminCall::ClusterStatus {} => AdminResult::Cluster(reports::cluster_status(self)?),
            AdminCall::ClusterRaft {} => {
                AdminResult::Raft(self.block_on(async move { node_reports::raft_report(&node).await })??)
            }
            AdminCall::InspectHosts {} => AdminResult::Hosts(inspection::inspect_hosts(self)?),
            AdminCall::PeerCanStop { node } => AdminResult::CanStop(stopping::check::run(self, node.as_deref())?),
            AdminCall::Spare { order } => spares::report(self, &order)?,
            AdminCall::PeerList {} => AdminResult::Peers(node_reports::peer_list(&self.node)?),
            AdminCall::PeerAdvertise { towards } => {
                self.block_on(async move { node.advertise_towards(&towards).await })??;
                AdminResult::Peers(node_reports::peer_list(&self.node)?)
            }
            AdminCall::PeerToken { valid_s } => {
                AdminResult::Token(self.block_on(async move { node.make_token(valid_s, made_by).await })??)
            }
            AdminCall::PeerJoin { address, token } => {
                let role = self.role;
                let join = async move { node.join(address.as_deref(), &token.0, role).await };
                AdminResult::Joined(self.block_on(join)??)
            }
        })
    }
}

/// Whether what other nodes have acknowledged has to be in this node's state before the call. Other changes meet the
/// state at the leader, and `cluster status` shows how far each node is.
fn reads_state(call: &AdminCall) -> bool {
    match call {
        AdminCall::VolumeList {} | AdminCall::VolumeInfo { .. } | AdminCall::VolumeCreateDispersed { .. } => true,
        // The verdict on health asks the leader itself.
        AdminCall::VolumeStatus { .. } | AdminCall::VolumeHeal { .. } => false,
        AdminCall::VolumeGet { .. } | AdminCall::PeerList {} | AdminCall::ClientList {} => true,
        AdminCall::VolumeCreate { .. } | AdminCall::PeerRemove { .. } | AdminCall::ClientAdd { .. } => true,
        AdminCall::ClusterBackup { .. } | AdminCall::VolumeResetSet { .. } => true,
        AdminCall::VolumeScrubStatus { .. } | AdminCall::VolumeJobs { .. } => false,
        AdminCall::VolumeScrub { .. } | AdminCall::VolumeScrubAccept { .. } => true,
        AdminCall::VolumeHealBegin { .. } | AdminCall::VolumeQuota { .. } | AdminCall::Snapshot { .. } => true,
        AdminCall::Mirror { .. } | AdminCall::MirrorInfo { .. } => true,
        AdminCall::ScraperAdd { .. } | AdminCall::ClientReissue { .. } | AdminCall::RotateCaStatus {} => true,
        AdminCall::RotateCaStart { .. } | AdminCall::RotateCaFinish { .. } | AdminCall::FleetClientAdd { .. } => true,
        AdminCall::VolumeHealJob { .. } | AdminCall::VolumeAdoptJob { .. } => false,
        AdminCall::VolumeAdopt { .. } | AdminCall::Spare { .. } => true,
        AdminCall::VolumeReplaceBrick { .. } | AdminCall::VolumeEndReplace { .. } => true,
        AdminCall::VolumeAddReplicas { .. } | AdminCall::VolumeRemoveReplicas { .. } => true,
        AdminCall::VolumeResetBrick { .. } | AdminCall::PeerCanStop { .. } => true,
        AdminCall::VolumeAddBrick { .. } | AdminCall::VolumeRebalance { .. } => true,
        AdminCall::VolumeRemoveBrick { .. } | AdminCall::VolumeResizeStatus { .. } => true,
        AdminCall::VolumeSurvey { .. } | AdminCall::VolumeLocate { .. } => true,
        AdminCall::VolumeSync { .. } | AdminCall::VolumeActivity { .. } | AdminCall::VolumeEvict { .. } => true,
        AdminCall::MountVersions {} | AdminCall::PeerAdvertise { .. } | AdminCall::Summary {} => false,
        AdminCall::Node {} | AdminCall::ClusterStatus {} | AdminCall::ClusterRaft {} | AdminCall::InspectHosts {} => {
            false
        }
        AdminCall::VolumeStart { .. } | AdminCall::VolumeStop { .. } | AdminCall::VolumeDelete { .. } => false,
        AdminCall::VolumeSet { .. } | AdminCall::VolumeReset { .. } | AdminCall::ClientRemove { .. } => false,
        AdminCall::PeerToken { .. } | AdminCall::PeerJoin { .. } | AdminCall::ClusterRestore { .. } => false,
    }
}
