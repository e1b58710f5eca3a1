//! CSI's Node service: it gives claims to the pods of one Kubernetes node, and reports their usage.

use super::operations::{Operations, Reply};
use super::publications::{Publication, Publications};
use super::recovery::Recovery;
use super::request::{Access, VolumeId, missing, require};
use super::target::Target;
use super::volume::{OrStatus as _, VolumeMount};
use anyhow::Context as _;
use brickfs_csi_proto::v1::node_capabilities::{Capability, Rpc, Type};
use brickfs_csi_proto::v1::node_server::Node;
use brickfs_csi_proto::v1::volume_usage::Unit;
use brickfs_csi_proto::v1::{
    Empty, NodeCapabilities, NodeInfo, PublishRequest, UnpublishRequest, VolumeStats, VolumeStatsRequest, VolumeUsage,
};
use rustix::fs::StatVfs;
use rustix::mount::MountAttrFlags;
use std::time::Duration;
use tonic::{Request, Response, Status};

const MOUNT_PATIENCE: Duration = Duration::from_secs(60);
const STATISTICS_PATIENCE: Duration = Duration::from_secs(10);

/// The service.
pub struct NodeService {
    node_id: String,
    mount: VolumeMount,
    records: Publications,
    mounts: Operations,
    /// Apart from `mounts`, so that a pod can be removed while its statistics wait for a server.
    statistics: Operations,
}

impl NodeService {
    /// `node_id` is the name of the Kubernetes node. This also starts the recovery of dead targets.
    pub fn start(node_id: &str, mount: VolumeMount) -> anyhow::Result<NodeService> {
        let (mounts, statistics) = (Operations::new(MOUNT_PATIENCE), Operations::new(STATISTICS_PATIENCE));
        let records = Publications::open(mount.point()).context("cannot open the records of the pods' targets")?;
        Recovery::start(mount.clone(), records.clone(), mounts.clone())?;
        Ok(NodeService { node_id: node_id.to_owned(), mount, records, mounts, statistics })
    }
}

#[tonic::async_trait]
impl Node for NodeService {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> Reply<NodeCapabilities> {
        // Without VOLUME_MOUNT_GROUP the kubelet applies a pod's fsGroup. A driver is not told the fsGroupChangePolicy.
        let capabilities = vec![Capability { rpc: Some(Rpc { r#type: Type::GetVolumeStats.into() }) }];
        Ok(Response::new(NodeCapabilities { capabilities }))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Reply<NodeInfo> {
        Ok(Response::new(NodeInfo { node_id: self.node_id.clone() }))
    }

    async fn node_publish_volume(&self, request: Request<PublishRequest>) -> Reply<Empty> {
        let PublishRequest { volume_id, target_path, volume_capability, readonly } = request.into_inner();
        Target::check("target_path", &target_path)?;
        let mut access = Access::parse(&volume_capability.ok_or_else(|| missing("volume_capability"))?)?;
        if readonly {
            access.flags |= MountAttrFlags::MOUNT_ATTR_RDONLY;
        }
        let (mount, records, subject) = (self.mount.clone(), self.records.clone(), target_path.clone());
        let publication = Publication { path: target_path, id: VolumeId::parse(&volume_id)?, flags: access.flags };
        self.mounts.run("publish", subject, move || publish(&mount, &records, &publication).map(|()| Empty {})).await
    }

    async fn node_unpublish_volume(&self, request: Request<UnpublishRequest>) -> Reply<Empty> {
        let UnpublishRequest { volume_id, target_path } = request.into_inner();
        // Any ID will do: a pod must be able to end even if its volume is misspelt or gone.
        require("volume_id", &volume_id)?;
        Target::check("target_path", &target_path)?;
        let (mount, records, subject) = (self.mount.clone(), self.records.clone(), target_path.clone());
        let unpublish = move || {
            records.remove(&target_path).or_status("delete the target's record")?;
            Target::find(&target_path, &mount)?.as_ref().map(Target::unbind).transpose()?;
            Ok(Empty {})
        };
        self.mounts.run("unpublish", subject, unpublish).await
    }

    async fn node_get_volume_stats(&self, request: Request<VolumeStatsRequest>) -> Reply<VolumeStats> {
        let VolumeStatsRequest { volume_id, volume_path } = request.into_inner();
        require("volume_path", &volume_path)?;
        let (id, mount, subject) = (VolumeId::parse(&volume_id)?, self.mount.clone(), volume_path.clone());
        let not_published = || Status::not_found("the claim is not published at this path");
        Target::check("volume_path", &volume_path).map_err(|_| not_published())?;
        let measure = move || {
            let target = Target::find(&volume_path, &mount)?.ok_or_else(not_published)?;
            Ok(usage_of(&target.statistics(&mount.open(&id)?)?.ok_or_else(not_published)?))
        };
        self.statistics.run("measure", subject, measure).await
    }
}

fn publish(mount: &VolumeMount, records: &Publications, publication: &Publication) -> Result<(), Status> {
    let Publication { path, id, flags } = publication;
    let no_parent = || Status::failed_precondition("the target's parent directory is missing: check --kubelet-dir");
    let target = Target::find(path, mount)?.ok_or_else(no_parent)?;
    let claim = mount.open(id)?;
    if !target.holds(&claim, *flags)? {
        target.bind(&claim, *flags)?;
    }
    // With this code the kubelet assumes that the target may be mounted. It repeats the call, or unpublishes the claim.
    records.add(publication).map_err(|error| Status::unavailable(format!("cannot record the target: {error}")))
}

/// Below a quota, `statvfs` shows its limits.
fn usage_of(found: &StatVfs) -> VolumeStats {
    let usage = |unit: Unit, factor: u64, total: u64, free: u64, available: u64| {
        let scaled = |count: u64| i64::try_from(count.saturating_mul(factor)).unwrap_or(i64::MAX);
        let used = scaled(total.saturating_sub(free));
        VolumeUsage { available: scaled(available), total: scaled(total), used, unit: unit.into() }
    };
    let bytes = usage(Unit::Bytes, found.f_frsize, found.f_blocks, found.f_bfree, found.f_bavail);
    VolumeStats { usage: vec![bytes, usage(Unit::Inodes, 1, found.f_files, found.f_ffree, found.f_ffree)] }
}
