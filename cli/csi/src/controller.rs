//! CSI's Controller service: it creates, grows and deletes claims. A repeated call finishes what a crash has interrupted.

use super::operations::{Operations, Reply};
use super::quotas::Quotas;
use super::removal::remove_tree;
use super::request::{Access, CLAIMS, Capacity, VolumeId, check_supported, missing};
use super::volume::{OrStatus as _, VolumeMount, open_below};
use brickfs_csi_proto::v1::controller_capabilities::{Capability, Rpc, Type};
use brickfs_csi_proto::v1::controller_server::Controller;
use brickfs_csi_proto::v1::validate_response::Confirmed;
use brickfs_csi_proto::v1::{
    ControllerCapabilities, CreateVolumeRequest, CreateVolumeResponse, DeleteVolumeRequest, Empty, ExpandVolumeRequest,
    ExpandVolumeResponse, ValidateRequest, ValidateResponse, Volume,
};
use rustix::fs::{AtFlags, Mode};
use rustix::io::Errno;
use std::os::fd::OwnedFd;
use std::time::Duration;
use tonic::{Code, Request, Response, Status};

const PATIENCE: Duration = Duration::from_secs(60);
/// Any user of a pod can write to a new claim, as to an `emptyDir`.
const CLAIM_MODE: u32 = 0o777;
/// On other mounts of the volume, only root can reach the claims.
const CLAIMS_MODE: u32 = 0o700;

/// The service.
pub struct ControllerService {
    claims: Claims,
    operations: Operations,
}

impl ControllerService {
    /// Both arguments are for the same volume.
    pub fn new(mount: VolumeMount, quotas: Quotas) -> ControllerService {
        ControllerService { claims: Claims { mount, quotas }, operations: Operations::new(PATIENCE) }
    }

    async fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        id: VolumeId,
        work: impl FnOnce(&Claims, &VolumeId) -> Result<T, Status> + Send + 'static,
    ) -> Reply<T> {
        let claims = self.claims.clone();
        self.operations.run(action, id.path().to_owned(), move || work(&claims, &id)).await
    }
}

#[tonic::async_trait]
impl Controller for ControllerService {
    async fn controller_get_capabilities(&self, _: Request<Empty>) -> Reply<ControllerCapabilities> {
        let capability = |kind: Type| Capability { rpc: Some(Rpc { r#type: kind.into() }) };
        let capabilities = [Type::CreateDeleteVolume, Type::ExpandVolume].map(capability).to_vec();
        Ok(Response::new(ControllerCapabilities { capabilities }))
    }

    async fn create_volume(&self, request: Request<CreateVolumeRequest>) -> Reply<CreateVolumeResponse> {
        let request = request.into_inner();
        let id = VolumeId::of_name(&request.name)?;
        if request.volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        check_supported(&request.volume_capabilities, &request.parameters)?;
        if request.volume_content_source.is_some() || !request.mutable_parameters.is_empty() {
            return Err(Status::invalid_argument("a claim cannot have a data source or a VolumeAttributesClass"));
        }
        let capacity = Capacity::parse(request.capacity_range.unwrap_or_default())?;
        let create = move |claims: &Claims, id: &VolumeId| {
            let volume = Volume { capacity_bytes: claims.create(id, capacity)?, volume_id: id.path().to_owned() };
            Ok(CreateVolumeResponse { volume: Some(volume) })
        };
        self.run("create", id, create).await
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> Reply<Empty> {
        let deleted = match VolumeId::parse(&request.get_ref().volume_id) {
            Ok(id) => self.run("delete", id, |claims, id| claims.delete(id).map(|()| Empty {})).await,
            Err(status) => Err(status),
        };
        match deleted {
            Err(status) if status.code() == Code::NotFound => Ok(Response::new(Empty {})),
            other => other,
        }
    }

    async fn controller_expand_volume(&self, request: Request<ExpandVolumeRequest>) -> Reply<ExpandVolumeResponse> {
        let request = request.into_inner();
        let range = request.capacity_range.filter(|range| *range != Default::default());
        let capacity = Capacity::parse(range.ok_or_else(|| missing("capacity_range"))?)?;
        request.volume_capability.as_ref().map(Access::parse).transpose()?;
        let expand = move |claims: &Claims, id: &VolumeId| {
            Ok(ExpandVolumeResponse { capacity_bytes: claims.expand(id, capacity)?, node_expansion_required: false })
        };
        self.run("expand", VolumeId::parse(&request.volume_id)?, expand).await
    }

    async fn validate_volume_capabilities(&self, request: Request<ValidateRequest>) -> Reply<ValidateResponse> {
        let ValidateRequest { volume_id, volume_context, volume_capabilities, parameters } = request.into_inner();
        if volume_capabilities.is_empty() {
            return Err(missing("volume_capabilities"));
        }
        let response = match check_supported(&volume_capabilities, &parameters) {
            Ok(()) => ValidateResponse {
                confirmed: Some(Confirmed { volume_context, volume_capabilities, parameters }),
                message: String::new(),
            },
            Err(status) => ValidateResponse { confirmed: None, message: status.message().to_owned() },
        };
        self.run("validate", VolumeId::parse(&volume_id)?, |claims, id| claims.mount.open(id).map(|_| response)).await
    }
}

/// The claims of one volume. These functions block.
#[derive(Clone)]
struct Claims {
    mount: VolumeMount,
    quotas: Quotas,
}

impl Claims {
    /// Returns the claim's size.
    fn create(&self, id: &VolumeId, capacity: Capacity) -> Result<i64, Status> {
        let name = id.claim_name().ok_or_else(|| Status::internal("the ID of a new claim has no name"))?;
        let (parent, _) = make_directory(&self.mount.open_root()?, CLAIMS, CLAIMS_MODE, Code::FailedPrecondition)?;
        let (_, is_new) = make_directory(&parent, name, CLAIM_MODE, Code::AlreadyExists)?;
        let bytes = match if is_new { None } else { self.quotas.size(id)? } {
            Some(bytes) if capacity.grown_from(bytes) == Some(bytes) => bytes,
            Some(bytes) => return Err(Status::already_exists(format!("the claim exists with {bytes} bytes"))),
            None => {
                self.quotas.set_size(id, capacity.preferred()).inspect_err(|status| {
                    // Kubernetes takes this refusal as final, and sends no DeleteVolume.
                    if is_new && status.code() == Code::ResourceExhausted {
                        rustix::fs::unlinkat(&parent, name, AtFlags::REMOVEDIR).ok();
                    }
                })?;
                capacity.preferred()
            }
        };
        self.quotas.await_enforcement(id)?;
        Ok(bytes)
    }

    /// Returns the claim's size. A directory without a quota is large enough already, and gets none.
    fn expand(&self, id: &VolumeId, capacity: Capacity) -> Result<i64, Status> {
        self.mount.open(id)?;
        let Some(old) = self.quotas.size(id)? else { return Ok(capacity.preferred()) };
        let cannot_shrink = || Status::out_of_range(format!("the claim has {old} bytes and cannot shrink"));
        let new = capacity.grown_from(old).ok_or_else(cannot_shrink)?;
        if new != old {
            self.quotas.set_size(id, new)?;
        }
        Ok(new)
    }

    /// Removes the files before the quota. In the other order, the servers would first retag every file.
    fn delete(&self, id: &VolumeId) -> Result<(), Status> {
        let Some(name) = id.claim_name() else {
            self.mount.open(id)?;
            let rule = format!("the driver deletes only directories in /{CLAIMS}: use the reclaim policy Retain");
            return Err(Status::invalid_argument(rule));
        };
        if let Some(parent) = open_below(self.mount.open_root()?, CLAIMS).or_status("open the claims")? {
            remove_tree(&parent, name).or_status("delete the claim's files")?;
            rustix::fs::fsync(&parent).or_status("sync the deletion")?;
        }
        self.quotas.remove(id)
    }
}

/// Opens a directory, creates it first if it is missing, and makes its name durable. Also returns whether it is new.
fn make_directory(parent: &OwnedFd, name: &str, mode: u32, if_taken: Code) -> Result<(OwnedFd, bool), Status> {
    let is_new = match rustix::fs::mkdirat(parent, name, Mode::from_raw_mode(mode)) {
        Err(Errno::EXIST) => false,
        made => made.map(|()| true).or_status("create a directory")?,
    };
    rustix::fs::fsync(parent).or_status("sync a directory")?;
    let directory = open_below(parent, name).or_status("open a directory")?;
    Ok((directory.ok_or_else(|| Status::new(if_taken, format!("'{name}' exists and is not a directory")))?, is_new))
}
