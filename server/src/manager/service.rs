//! The admin service: takes `brickctl`'s calls off the wire and runs them away from the thread that serves files, for
//! a command waits for disks and other nodes. Who may call it was decided before (`security::rules`).

use crate::manager::admin_versions::downgrade;
use crate::manager::audit_text::option;
use crate::manager::{CommandId, Manager};
use crate::security::accept::Remote;
use crate::security::audit::{Audit, Entry};
use crate::security::layer::entry_of;
use crate::security::role::Role;
use brickfs_cluster::admin::{AdminCall, AdminResult};
use brickfs_cluster::heal_report::HealAction;
use brickfs_common::versions::{ADMIN_VERSIONS, Versions};
use brickfs_proto::v1::admin_server::{Admin, AdminServer};
use brickfs_proto::v1::{AdminReply, AdminRequest};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

/// Largest admin request: a backup of 4,096 volumes fits. Only who may administrate gets to send one.
const REQUEST_MAX_BYTES: usize = 16 << 20;
/// Calls at once; each has a thread while it waits. More of them wait for their turn.
const CALLS_MAX: usize = 32;
/// The same for all clients with `--manage`, who must not keep an administrator waiting.
const CLIENT_CALLS_MAX: usize = 16;

/// The service around a manager.
pub struct AdminService {
    manager: Arc<Manager>,
    audit: Arc<Audit>,
    turns: Semaphore,
    client_turns: Semaphore,
}

/// The service, ready for a server.
pub fn admin_service(manager: Arc<Manager>, audit: Arc<Audit>) -> AdminServer<AdminService> {
    let service = AdminService {
        manager,
        audit,
        turns: Semaphore::new(CALLS_MAX),
        client_turns: Semaphore::new(CLIENT_CALLS_MAX),
    };
    AdminServer::new(service).max_decoding_message_size(REQUEST_MAX_BYTES)
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn run(&self, request: Request<AdminRequest>) -> Result<Response<AdminReply>, Status> {
        let entry = entry_of(request.extensions());
        let identity = request.extensions().get::<Remote>().and_then(|remote| remote.identity);
        let client = identity.filter(|identity| identity.role == Role::Client).map(|identity| identity.id);
        let (version, id, call) = decode(request.into_inner()).inspect_err(|status| {
            let (what, result) = ("admin call".to_owned(), format!("refused: {}", status.message()));
            self.audit.record_stranger(Entry { what, result, ..entry.clone() });
        })?;
        let (manager, audit, caller) =
            (self.manager.clone(), self.audit.clone(), format!("{} {}", entry.role, entry.who));
        let turns = if client.is_some() { &self.client_turns } else { &self.turns };
        let _turn = turns.acquire().await.map_err(|_| Status::unavailable("brickd is stopping"))?;
        let run = move || {
            if let Some(Err(refusal)) = client.map(|client| manager.check_client(client, &call)) {
                let what = describe(&call).unwrap_or_else(|| "admin call".to_owned());
                audit.record_stranger(Entry { what, result: format!("refused: {refusal}"), ..entry });
                return Err(refusal);
            }
            audit.record_change(entry, describe(&call), || manager.run(id, call, caller.trim()))
        };
        let result = tokio::task::spawn_blocking(run).await;
        let result = result.map_err(|_| Status::internal("the call failed inside brickd; see its log"))?;
        Ok(Response::new(encode(result, version)?))
    }
}

/// A change as the audit log says it, without secrets; `None` for what changes nothing.
#[allow(clippy::too_many_lines)] // one short arm for each call
fn describe(call: &AdminCall) -> Option<String> {
    Some(match call {
        AdminCall::VolumeCreate { name, bricks, .. } | AdminCall::VolumeCreateDispersed { name, bricks, .. } => {
            format!("volume create {name} ({} bricks)", bricks.len())
        }
        AdminCall::VolumeAdopt { order } if !order.check => format!("volume adopt {} {}", order.name, order.brick),
        AdminCall::VolumeAdopt { .. } | AdminCall::VolumeAdoptJob { .. } => return None,
        AdminCall::VolumeStart { name } => format!("volume start {name}"),
        AdminCall::VolumeStop { name } => format!("volume stop {name}"),
        AdminCall::VolumeDelete { name } => format!("volume delete {name}"),
        AdminCall::VolumeSet { name, key, value } => format!("volume set {name} {key} {value}"),
        AdminCall::VolumeReset { name, key } => {
            format!("volume reset {name} {}", key.as_deref().unwrap_or("(all options)"))
        }
        AdminCall::VolumeResetSet { name, set, from, .. } => format!("volume reset-set {name} {set} --from {from}"),
        AdminCall::VolumeHealBegin { name, action: HealAction::Full, from: Some(from), .. } => {
            format!("volume heal {name} full --from {from}")
        }
        AdminCall::VolumeHealBegin { name, action: HealAction::Full, .. } => format!("volume heal {name} full"),
        AdminCall::VolumeReplaceBrick { name, old, new, .. } => format!("volume replace-brick {name} {old} {new}"),
        AdminCall::VolumeEndReplace { name, old } => format!("volume replace-brick {name} {old} --stop"),
        AdminCall::VolumeResetBrick { name, brick, .. } => format!("volume reset-brick {name} {brick}"),
        AdminCall::VolumeAddBrick { name, bricks, .. } => format!("volume add-brick {name} {}", bricks.join(" ")),
        AdminCall::VolumeRebalance { name, action } => format!("volume rebalance {name} {}", word(action)),
        AdminCall::VolumeRemoveBrick { name, bricks, action, .. } => {
            format!("volume remove-brick {name} {} ({})", word(action), bricks.join(" "))
        }
        AdminCall::VolumeScrub { name, action } => format!("volume scrub {name} {}", word(action)),
        AdminCall::VolumeScrubAccept { name, path } => format!("volume scrub {name} accept {path}"),
        AdminCall::VolumeQuota { name, order } => format!("volume quota {name} {}", super::quotas::describe(order)?),
        AdminCall::Snapshot { volume, order } => super::snapshots::describe(volume, order)?,
        AdminCall::Mirror { volume, action } => super::mirrors::describe(volume, action),
        AdminCall::MirrorInfo { .. } | AdminCall::Summary {} => return None,
        AdminCall::VolumeEvict { name, mount } => format!("volume evict {name} {mount}"),
        AdminCall::VolumeLocate { .. } | AdminCall::VolumeActivity { .. } | AdminCall::MountVersions {} => return None,
        AdminCall::VolumeResizeStatus { .. } | AdminCall::VolumeSurvey { .. } => return None,
        AdminCall::VolumeAddReplicas { name, replica, bricks, .. } => {
            format!("volume add-brick {name} --replica {replica} {}", bricks.join(" "))
        }
        AdminCall::VolumeRemoveReplicas { name, replica, bricks } => {
            format!("volume remove-brick {name} --replica {replica} {}", bricks.join(" "))
        }
        AdminCall::PeerAdvertise { .. } => "peer probe: choose this node's address".to_owned(),
        AdminCall::PeerToken { valid_s: Some(valid_s) } => format!("peer token for {valid_s} s"),
        AdminCall::PeerToken { valid_s: None } => "peer token".to_owned(),
        AdminCall::PeerJoin { address, .. } => {
            format!("peer join {}", address.as_deref().unwrap_or("by the token's addresses"))
        }
        AdminCall::Spare { order } => super::spares::describe(order)?,
        AdminCall::PeerRemove { node } => format!("peer remove {node}"),
        AdminCall::ClientAdd { name, is_admin, volume, read_only, subdir, squash_root } => {
            let (admin, ro) = (flag("admin", *is_admin), flag("ro", *read_only));
            let squash = flag("squash-root", *squash_root);
            format!("client add {name}{admin}{}{ro}{}{squash}", option("volume", volume), option("subdir", subdir))
        }
        AdminCall::FleetClientAdd { name, volume, read_only, subdir, squash_root, shared, manage } => {
            let flags = [("ro", read_only), ("squash-root", squash_root), ("shared", shared), ("manage", manage)];
            let flags = flags.map(|(name, is_set)| flag(name, *is_set)).concat();
            format!("client add {name}{}{}{flags}", option("volume", volume), option("subdir", subdir))
        }
        AdminCall::ScraperAdd { name } => format!("client add {name} --metrics"),
        AdminCall::ClientReissue { name } => format!("client reissue {name}"),
        AdminCall::RotateCaStart { .. } => "cluster rotate-ca start".to_owned(),
        AdminCall::RotateCaFinish { force: false } => "cluster rotate-ca finish".to_owned(),
        AdminCall::RotateCaFinish { force: true } => "cluster rotate-ca finish --force".to_owned(),
        AdminCall::ClientRemove { name } => format!("client remove {name}"),
        AdminCall::ClusterBackup { passphrase: None } => "cluster backup".to_owned(),
        AdminCall::ClusterBackup { passphrase: Some(_) } => "cluster backup with the authority's key".to_owned(),
        AdminCall::ClusterRestore { as_node, .. } => {
            format!("cluster restore as {}", as_node.as_deref().unwrap_or("the node of this name"))
        }
        AdminCall::Node {} | AdminCall::VolumeList {} | AdminCall::VolumeInfo { .. } => return None,
        AdminCall::VolumeStatus { .. } | AdminCall::VolumeGet { .. } | AdminCall::PeerCanStop { .. } => return None,
        AdminCall::ClusterStatus {} | AdminCall::ClusterRaft {} | AdminCall::PeerList {} => return None,
        AdminCall::ClientList {} | AdminCall::RotateCaStatus {} | AdminCall::InspectHosts {} => return None,
        AdminCall::VolumeHeal { .. } | AdminCall::VolumeHealBegin { .. } => return None,
        AdminCall::VolumeHealJob { .. } | AdminCall::VolumeSync { .. } => return None,
        AdminCall::VolumeScrubStatus { .. } | AdminCall::VolumeJobs { .. } => return None,
    })
}

/// A flag as it is typed, after a space, if it is set.
fn flag(name: &str, is_set: bool) -> String {
    if is_set { format!(" --{name}") } else { String::new() }
}

/// A subcommand as it is typed.
fn word(action: &impl std::fmt::Debug) -> String {
    format!("{action:?}").to_lowercase()
}

fn decode(request: AdminRequest) -> Result<(u32, Option<CommandId>, AdminCall), Status> {
    let offered = Versions::from_wire(request.version, request.version_max);
    let version = ADMIN_VERSIONS.negotiate("brickd", offered, "brickctl");
    let version = version.map_err(|error| Status::failed_precondition(error.to_string()))?;
    let id = match request.command_id.len() {
        0 => None,
        16 => CommandId::try_from(request.command_id.as_ref()).ok(),
        _ => return Err(Status::invalid_argument("a command id has 16 bytes")),
    };
    let call = serde_json::from_slice(&request.json)
        .map_err(|error| Status::invalid_argument(format!("not an admin call: {error}")))?;
    Ok((version, id, call))
}

fn encode(result: anyhow::Result<AdminResult>, version: u32) -> Result<AdminReply, Status> {
    Ok(match result {
        Ok(mut result) => {
            downgrade(&mut result, version);
            let json = serde_json::to_vec(&result).map_err(|error| Status::internal(error.to_string()))?;
            AdminReply { ok: true, error: String::new(), json: json.into() }
        }
        Err(error) => AdminReply { ok: false, error: format!("{error:#}"), json: Vec::new().into() },
    })
}
