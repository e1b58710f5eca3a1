//! Answers the admin calls of `brickctl mirror`. These functions block.

use crate::manager::node::{name_of, now_ms};
use crate::manager::snapshots::space::bricks_without_reflinks;
use crate::manager::{CommandId, Manager, activity};
use anyhow::bail;
use brickfs_cluster::command::Command;
use brickfs_cluster::command::mirror::MirrorAction;
use brickfs_cluster::mirror::report::MirrorReport;
use brickfs_common::versions::CLUSTER_VERSION_0_5;

/// A change as the audit log says it.
pub(super) fn describe(volume: &str, action: &MirrorAction) -> String {
    let what = match action {
        MirrorAction::Register(link) => format!("register {}", link.pair),
        MirrorAction::Claim { link, .. } => format!("claim {}", link.pair),
        MirrorAction::Begin(link) => format!("begin {}", link.pair),
        MirrorAction::Quotas { pair, .. } => format!("quotas {pair}"),
        MirrorAction::Finish { pair, .. } => format!("finish {pair}"),
        MirrorAction::Fail { pair, .. } => format!("fail {pair}"),
        MirrorAction::Remove { pair } => format!("remove {pair}"),
        MirrorAction::Release {} => "release".to_owned(),
        MirrorAction::OfferDiscard { .. } | MirrorAction::Discard { .. } | MirrorAction::ApplyQuotas(_) => {
            "(internal)".to_owned()
        }
    };
    format!("mirror {volume} {what}")
}

/// Commits a change.
pub(super) fn change(manager: &Manager, id: CommandId, name: &str, action: &MirrorAction) -> anyhow::Result<()> {
    match action {
        MirrorAction::OfferDiscard { .. } | MirrorAction::Discard { .. } | MirrorAction::ApplyQuotas(_) => {
            bail!("only brickd itself makes this change")
        }
        // What mounts have queued could not be written afterwards.
        MirrorAction::Claim { .. } => activity::await_mounts(manager, name),
        _ => {}
    }
    manager
        .command(id, Command::Mirror { volume: manager.volume(name)?.map.id, action: action.clone(), now_ms: now_ms() })
}

/// The mirrors of a volume.
pub(super) fn report(manager: &Manager, name: &str, asks_bricks: bool) -> anyhow::Result<MirrorReport> {
    let (state, volume) = (manager.state()?, manager.volume(name)?);
    let mirrors = volume.mirrors.clone();
    Ok(MirrorReport {
        identity: mirrors.identity.unwrap_or(volume.map.id),
        address: format!("{}:/{name}", name_of(&state, manager.node.id)),
        can_store: state.cluster_version >= CLUSTER_VERSION_0_5,
        started: volume.started,
        has_quotas: !volume.quotas.all.is_empty(),
        mirrors,
        pending_quotas: volume.pending_quotas.clone(),
        lacks_reflinks: asks_bricks && !bricks_without_reflinks(manager, &volume)?.is_empty(),
    })
}
