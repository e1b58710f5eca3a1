//! The calls with which Kubernetes discovers the driver: CSI's Identity service and the kubelet's plugin registration.

use super::operations::Reply;
use super::volume::VolumeMount;
use brickfs_admin::notice;
use brickfs_csi_proto::registration::{self, RegistrationStatus, registration_server::Registration};
use brickfs_csi_proto::v1::identity_server::Identity;
use brickfs_csi_proto::v1::plugin_capabilities::{Capability, Expansion, ExpansionType, Service, ServiceType};
use brickfs_csi_proto::v1::{Empty, PluginCapabilities, PluginInfo, ProbeResponse, probe_response::Ready};
use tonic::{Request, Response};

/// Serves both.
#[derive(Clone)]
pub struct IdentityService {
    driver: String,
    mount: VolumeMount,
}

impl IdentityService {
    /// A driver of this name, which is ready while the volume is mounted.
    pub fn new(driver: &str, mount: VolumeMount) -> IdentityService {
        IdentityService { driver: driver.to_owned(), mount }
    }
}

#[tonic::async_trait]
impl Identity for IdentityService {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Reply<PluginInfo> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(Response::new(PluginInfo { name: self.driver.clone(), vendor_version }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Reply<PluginCapabilities> {
        let service = Some(Service { r#type: ServiceType::ControllerService.into() });
        let volume_expansion = Some(Expansion { r#type: ExpansionType::Online.into() });
        let capabilities =
            vec![Capability { service, volume_expansion: None }, Capability { service: None, volume_expansion }];
        Ok(Response::new(PluginCapabilities { capabilities }))
    }

    async fn probe(&self, _: Request<Empty>) -> Reply<ProbeResponse> {
        Ok(Response::new(ProbeResponse { ready: Some(Ready { value: self.mount.device().is_ok() }) }))
    }
}

#[tonic::async_trait]
impl Registration for IdentityService {
    async fn get_info(&self, _: Request<registration::Empty>) -> Reply<registration::PluginInfo> {
        Ok(Response::new(registration::PluginInfo {
            r#type: "CSIPlugin".to_owned(),
            name: self.driver.clone(),
            supported_versions: vec!["1.0.0".to_owned()],
        }))
    }

    async fn notify_registration_status(&self, request: Request<RegistrationStatus>) -> Reply<registration::Empty> {
        match request.into_inner() {
            RegistrationStatus { plugin_registered: true, .. } => notice::report("registered with the kubelet"),
            // The kubelet tries again by itself.
            RegistrationStatus { error, .. } => {
                notice::report(&format!("the kubelet has refused the driver: {error:?}"))
            }
        }
        Ok(Response::new(registration::Empty {}))
    }
}
