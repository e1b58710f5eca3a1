//! TLS configuration for both sides of a connection: TLS 1.3 only, with certificates from the cluster's authority.
//!
//! Session resumption is disabled, both tickets and the cache. A resumed session skips certificate verification, so it could
//! outlive a revocation or an expiry. Connections are long-lived, so the cost of a full handshake is negligible.

use crate::security::authority::AuthorityCertificate;
use crate::security::identity::Identity;
use crate::security::revocation::Revocations;
use crate::security::role::Role;
use crate::security::trust::{Trust, Verified};
use crate::security::verify::{OfClients, OfServers, PROVIDER};
use brickfs_common::ids::NodeId;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{AlertDescription, CertificateError, ClientConfig, Error, ServerConfig, SignatureScheme, version};
use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, Weak};
use tokio::sync::watch;

/// gRPC is HTTP/2; naming it keeps these certificates from being used for another protocol.
const PROTOCOL: &[u8] = b"h2";

/// What the own side has and whom it refuses. Both can be replaced at any time: handshakes from then on use the
/// new ones, and open connections live on while their certificates are accepted.
pub struct Credentials {
    trust: RwLock<Arc<Trust>>,
    /// The new CA that a node has announced in a handshake.
    announced: Mutex<Option<AuthorityCertificate>>,
    on_other_ca: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// The other ends of the open connections.
    connected: Mutex<Vec<Weak<Verified>>>,
    revocations: RwLock<Arc<Revocations>>,
    changed: watch::Sender<()>,
}

impl Credentials {
    /// Those at the start.
    pub fn new(identity: Identity, revocations: Revocations) -> Arc<Credentials> {
        Arc::new(Credentials {
            trust: RwLock::new(Arc::new(Trust::only(Arc::new(identity)))),
            announced: Mutex::default(),
            connected: Mutex::default(),
            on_other_ca: OnceLock::new(),
            revocations: RwLock::new(Arc::new(revocations)),
            changed: watch::Sender::new(()),
        })
    }

    /// The certificate in use.
    pub fn identity(&self) -> Arc<Identity> {
        self.trust().current.clone()
    }

    /// Which certificates are presented and accepted.
    pub fn trust(&self) -> Arc<Trust> {
        self.trust.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Changes that atomically. Connections whose certificates are no longer accepted end.
    pub fn change_trust(&self, change: impl FnOnce(&mut Trust)) {
        change(Arc::make_mut(&mut self.trust.write().unwrap_or_else(PoisonError::into_inner)));
        self.changed.send_replace(());
    }

    /// The new CA that a node has announced most recently.
    pub fn announced(&self) -> Option<AuthorityCertificate> {
        self.announced.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Records or forgets an announcement.
    pub fn set_announced(&self, ca: Option<AuthorityCertificate>) {
        let before = std::mem::replace(&mut *self.announced.lock().unwrap_or_else(PoisonError::into_inner), ca.clone());
        if before != ca {
            self.note_other_ca();
        }
    }

    pub(super) fn note_other_ca(&self) {
        if let Some(notify) = self.on_other_ca.get() {
            notify();
        }
    }

    /// Sets the one function that is called when a node announces or presents another CA. It must not block.
    pub fn on_other_ca(&self, notify: impl Fn() + Send + Sync + 'static) {
        self.on_other_ca.get_or_init(|| Box::new(notify));
    }

    /// Counts a connection as open until the result is dropped.
    pub(super) fn register(&self, peer: Verified) -> Arc<Verified> {
        let (peer, mut connected) = (Arc::new(peer), self.connected.lock().unwrap_or_else(PoisonError::into_inner));
        connected.retain(|peer| peer.strong_count() > 0);
        connected.push(Arc::downgrade(&peer));
        peer
    }

    /// The clients that are connected under the old CA although a new one has been announced.
    pub fn old_ca_clients(&self) -> BTreeSet<NodeId> {
        let trust = self.trust();
        let old = trust.announces.then(|| trust.current.authority().hash());
        let connected = self.connected.lock().unwrap_or_else(PoisonError::into_inner);
        let clients = connected.iter().filter_map(Weak::upgrade).filter(|peer| peer.who.role == Role::Client);
        clients.filter(|peer| Some(peer.issuer) == old).map(|peer| peer.who.id).collect()
    }

    /// Whom we refuse.
    pub fn revocations(&self) -> Arc<Revocations> {
        self.revocations.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Uses another certificate from now on: a renewed one, or one of the cluster that was joined.
    pub fn replace_identity(&self, identity: Identity) {
        self.change_trust(|trust| trust.current = Arc::new(identity));
    }

    /// Takes over what the cluster state has revoked. Open connections of those that are new in it end.
    pub fn replace_revocations(&self, revocations: Revocations) {
        *self.revocations.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(revocations);
        self.changed.send_replace(());
    }

    /// Tells of each change of the revocations or the trust.
    pub(super) fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

/// Keys stay out of every log.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Credentials({:?})", self.identity())
    }
}

impl ResolvesServerCert for Credentials {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.trust().chain_for(hello.server_name()))
    }
}

impl ResolvesClientCert for Credentials {
    fn resolve(&self, _root_hint_subjects: &[&[u8]], _sigschemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.identity().certified.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The settings of the side that is connected to.
#[derive(Clone)]
pub struct ServerTls {
    pub(super) config: Arc<ServerConfig>,
    pub(super) credentials: Arc<Credentials>,
}

impl ServerTls {
    /// Those of a node.
    pub fn new(credentials: &Arc<Credentials>) -> Result<ServerTls, Error> {
        ServerTls::of_protocol(credentials, PROTOCOL)
    }

    /// The same, and the other end may choose one of these instead of gRPC.
    pub fn with_protocols<'a>(self, protocols: impl IntoIterator<Item = &'a [u8]>) -> ServerTls {
        let mut config = (*self.config).clone();
        config.alpn_protocols.extend(protocols.into_iter().map(<[u8]>::to_vec));
        ServerTls { config: Arc::new(config), ..self }
    }

    /// Those of a listener for something else than gRPC.
    pub fn of_protocol(credentials: &Arc<Credentials>, protocol: &[u8]) -> Result<ServerTls, Error> {
        let mut config = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&version::TLS13])?
            .with_client_cert_verifier(Arc::new(OfClients(credentials.clone())))
            .with_cert_resolver(credentials.clone());
        config.alpn_protocols = vec![protocol.to_vec()];
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        config.max_early_data_size = 0;
        Ok(ServerTls { config: Arc::new(config), credentials: credentials.clone() })
    }
}

/// The settings of the side that connects.
#[derive(Clone)]
pub struct ClientTls {
    pub(super) config: Arc<ClientConfig>,
    pub(super) credentials: Option<Arc<Credentials>>,
}

impl ClientTls {
    /// To any node of the own cluster, or to this one alone where one is given.
    pub fn member(credentials: &Arc<Credentials>, expected: Option<NodeId>) -> Result<ClientTls, Error> {
        let verifier = OfServers::Member { credentials: credentials.clone(), expected };
        let config = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(credentials.clone());
        Ok(ClientTls { config: finish(config), credentials: Some(credentials.clone()) })
    }

    /// The same, presenting this certificate instead of the one in use.
    pub(super) fn presenting(&self, identity: &Identity) -> ClientTls {
        let mut config = (*self.config).clone();
        config.client_auth_cert_resolver = Credentials::new(identity.clone(), Revocations::default());
        ClientTls { config: Arc::new(config), credentials: self.credentials.clone() }
    }

    /// The same for another protocol than gRPC.
    pub fn of_protocol(self, protocol: &[u8]) -> ClientTls {
        self.offering(vec![protocol.to_vec()])
    }

    /// The same with several ALPN names, of which the server picks one.
    pub fn offering(self, protocols: Vec<Vec<u8>>) -> ClientTls {
        let mut config = (*self.config).clone();
        config.alpn_protocols = protocols;
        ClientTls { config: Arc::new(config), ..self }
    }

    /// Of a node that has a token and no certificate yet: `authority_hash` is the one in the token.
    pub fn joining(authority_hash: [u8; 32]) -> Result<ClientTls, Error> {
        let config = ClientConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(OfServers::Joining(authority_hash)))
            .with_no_client_auth();
        Ok(ClientTls { config: finish(config), credentials: None })
    }
}

fn finish(mut config: ClientConfig) -> Arc<ClientConfig> {
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// Why a connection was refused, in one line for a person: by us, or by the other end.
pub fn explain(error: &io::Error) -> String {
    match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(error) => explain_tls(error),
        None => error.to_string(),
    }
}

/// The same for what TLS itself says.
pub fn explain_tls(error: &Error) -> String {
    match error {
        Error::InvalidCertificate(certificate) => match certificate {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                "the certificate is not signed by this cluster's authority".to_owned()
            }
            CertificateError::Expired => "the certificate has expired".to_owned(),
            CertificateError::ExpiredContext { time, not_after } => {
                let ago_s = time.as_secs().saturating_sub(not_after.as_secs());
                format!("the certificate has expired {ago_s} s ago by this node's clock")
            }
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
                "the certificate is not valid yet by the clock of this node: compare the clocks".to_owned()
            }
            CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
                "the certificate is not a node certificate".to_owned()
            }
            CertificateError::Revoked => "the certificate was revoked".to_owned(),
            CertificateError::Other(other) => other.to_string(),
            other => other.to_string(),
        },
        Error::NoApplicationProtocol | Error::AlertReceived(AlertDescription::NoApplicationProtocol) => {
            "the nodes have no protocol version in common: upgrade the older one".to_owned()
        }
        Error::AlertReceived(alert) => format!("the other end refused: {alert:?}"),
        Error::InvalidMessage(_) => "the other end does not speak TLS".to_owned(),
        other => other.to_string(),
    }
}
