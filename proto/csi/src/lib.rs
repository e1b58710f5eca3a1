//! The messages that `brickctl csi` exchanges with Kubernetes. Other projects define these protocols, so names and
//! numbers must match theirs.

/// Generated types of the Container Storage Interface.
#[allow(missing_docs, clippy::unwrap_used, clippy::wildcard_imports, clippy::too_many_lines)]
pub mod v1 {
    tonic::include_proto!("csi.v1");
}

/// Generated types of the kubelet's plugin registration.
#[allow(missing_docs, clippy::unwrap_used, clippy::wildcard_imports, clippy::too_many_lines)]
pub mod registration {
    tonic::include_proto!("pluginregistration");
}
