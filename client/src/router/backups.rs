//! Connects a client on a node whose own `brickd` does not answer.
//!
//! A short session with another node fetches the volume's map. The client then starts in the state of one whose `brickd` has
//! died after the mount: its first session keeps trying the Unix socket, and the others use the node's certificate. So it
//! uses the socket as soon as `brickd` is back, and saves nothing that an ordinary local client does not.

use super::{Link, Router, new_runtime};
use crate::grpc::Grpc;
use crate::options::{ConnectOptions, Target};
use crate::session::{Client, Session};
use crate::types::ConnectError;
use brickfs_common::ids::{ClientId, NodeId};
use brickfs_transport::security::revocation::Revocations;
use std::path::PathBuf;
use std::sync::Arc;

impl Router {
    /// See `Volume::connect_through_backups`.
    pub fn connect_through_backups(
        options: ConnectOptions,
        (own_node, identity_path): (NodeId, PathBuf),
        backups: Vec<String>,
        revocations: Revocations,
    ) -> Result<Arc<Router>, ConnectError> {
        let scout = Client { id: ClientId(rand::random()), view: Arc::default(), numbers: Arc::default() };
        scout.view.set_identity_path(identity_path);
        let session = Session::new(ConnectOptions { target: Target::Beside, ..options.clone() }, &scout, 0);
        let answered = Link::connect_over(session, Grpc::to_any_of(backups, revocations))?;
        answered.shared.shut_down();

        let view = Arc::new(scout.view.for_same_volume());
        let client = Client { id: ClientId(rand::random()), view, numbers: Arc::default() };
        let first = Session::new(options.clone(), &client, 0);
        first.expect(own_node);
        // Locks are timed by the lease of the first session.
        first.assume_lease(answered.shared.lease());
        let first = Link { shared: Arc::new(first), runtime: Some(new_runtime()?) };
        let router = Router::over(first, options, client, None)?;
        router.run(router.at(0)).inspect_err(|_| router.shut_down())?;
        Ok(router)
    }
}
