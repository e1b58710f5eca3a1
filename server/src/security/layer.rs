//! The table of rules in front of every service: a call that may not be made is answered here, noted in the audit
//! log, and never reaches its service.

use crate::security::accept::Remote;
use crate::security::audit::{Audit, Entry};
use crate::security::grants::Grants;
use crate::security::role::{PeerIdentity, Role};
use crate::security::rules::{Refusal, SESSION, Verdict, check, check_scraper};
use brickfs_transport::same_host::unix_socket::Peer;
use http::{Extensions, Request, Response};
use http_body_util::Limited;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tower::{Layer, Service};

/// Most that a client, or an end without a certificate, may send with one call that is no session.
const BODY_MAX_BYTES: usize = 64 << 10;

/// Puts the rules in front of a service.
#[derive(Clone)]
pub struct RulesLayer {
    audit: Arc<Audit>,
    grants: Arc<Grants>,
}

impl RulesLayer {
    /// Refusals go into this log; a client counts only if it is in this table.
    pub fn new(audit: Arc<Audit>, grants: Arc<Grants>) -> RulesLayer {
        RulesLayer { audit, grants }
    }
}

impl<S> Layer<S> for RulesLayer {
    type Service = Rules<S>;

    fn layer(&self, inner: S) -> Rules<S> {
        Rules { inner, audit: self.audit.clone(), grants: self.grants.clone() }
    }
}

/// A service behind the rules.
#[derive(Clone)]
pub struct Rules<S> {
    inner: S,
    audit: Arc<Audit>,
    grants: Arc<Grants>,
}

type Answer<E> = Pin<Box<dyn Future<Output = Result<Response<Body>, E>> + Send>>;

impl<S> Service<Request<Body>> for Rules<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Answer<S::Error>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Answer<S::Error> {
        let path = request.uri().path();
        let identity = request.extensions().get::<Remote>().and_then(|remote| remote.identity);
        let user = request.extensions().get::<Peer>().map(|peer| {
            // A peer that the kernel does not name is nobody.
            peer.credentials.map_or(u32::MAX, |credentials| credentials.uid())
        });
        match judge(&self.grants, path, identity.as_ref(), user) {
            Verdict::Allowed => {
                let is_trusted = user.is_some() || identity.is_some_and(|identity| identity.role != Role::Client);
                match is_trusted || path == SESSION {
                    true => Box::pin(self.inner.call(request)),
                    false => {
                        Box::pin(self.inner.call(request.map(|body| Body::new(Limited::new(body, BODY_MAX_BYTES)))))
                    }
                }
            }
            Verdict::Refused(refusal) => {
                note_refusal(&self.audit, entry_of(request.extensions()), path, refusal);
                let response = Status::permission_denied(refusal.to_string()).into_http();
                Box::pin(std::future::ready(Ok(response)))
            }
        }
    }
}

/// What the rules say of a call, and the table of those who are let in.
pub fn judge(grants: &Grants, path: &str, identity: Option<&PeerIdentity>, user: Option<u32>) -> Verdict {
    if identity.is_some_and(|identity| grants.is_scraper(identity)) {
        return check_scraper(path);
    }
    match check(path, identity, user) {
        Verdict::Allowed if identity.is_some_and(|identity| !grants.has(identity)) => {
            Verdict::Refused(Refusal::Unknown)
        }
        verdict => verdict,
    }
}

/// Notes a refusal in the audit log.
pub fn note_refusal(audit: &Audit, who: Entry, path: &str, refusal: Refusal) {
    let entry = Entry { what: path.to_owned(), result: format!("refused: {refusal}"), ..who };
    match entry.role {
        // A user of this machine, and a client, may try as often as they like.
        "stranger" | "local" | "client" => audit.record_stranger(entry),
        _ => audit.record(entry),
    }
}

/// An end of a connection, as the audit log says it.
pub fn entry_of_remote(remote: &Remote) -> Entry {
    let (who, role) = match &remote.identity {
        Some(identity) => (identity.id.to_string(), identity.role.as_str()),
        None => (String::new(), "stranger"),
    };
    Entry { who, role, from: remote.address.to_string(), ..Entry::default() }
}

/// Who has sent a request, as the audit log says it.
pub fn entry_of(extensions: &Extensions) -> Entry {
    if let Some(remote) = extensions.get::<Remote>() {
        return entry_of_remote(remote);
    }
    let credentials = extensions.get::<Peer>().and_then(|peer| peer.credentials);
    let who = credentials.map_or_else(|| "unknown".to_owned(), |credentials| format!("uid {}", credentials.uid()));
    Entry { who, role: "local", from: "local".to_owned(), ..Entry::default() }
}
