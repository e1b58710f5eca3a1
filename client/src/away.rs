//! How a machine that is no node reaches a cluster: by an installed bundle. Its certificate renews itself while a volume
//! is connected; the file is replaced whole, and sessions that begin after it show the new one.
//!
//! Several processes of a machine may use one file. Who renews holds a lock on the file's directory and looks at the file
//! first: another one may have done it already, and a client may have few certificates.

use crate::security::bundle::Bundle;
use crate::security::connect::{connect_to_any, describe};
use crate::security::identity::{Identity, NewKey};
use crate::security::revocation::Revocations;
use crate::security::tls::{ClientTls, Credentials};
use crate::volume::ConnectError;
use anyhow::{Context as _, bail};
use brickfs_proto::v1::RenewRequest;
use brickfs_proto::v1::cluster_client::ClusterClient;
use rustix::fs::{FlockOperation, flock};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak, mpsc};
use std::time::{Duration, SystemTime};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// Longest pause between two looks at the own certificate, so that a clock that was set is noticed.
const LOOK_MAX: Duration = Duration::from_secs(600);
const RENEW_TIMEOUT: Duration = Duration::from_secs(20);

/// See the file's head.
#[derive(Clone)]
pub struct Away {
    /// `host:port` of nodes to ask, tried in order.
    addresses: Vec<String>,
    keys: Arc<Keys>,
}

/// The file, and what was read of it last.
struct Keys {
    file: PathBuf,
    credentials: Arc<Credentials>,
    /// Dropping it ends the pause of who renews.
    renewing: Mutex<Option<mpsc::Sender<()>>>,
}

impl Away {
    /// By the bundle in a file, over these addresses, or those of the bundle.
    pub fn open(file: &Path, addresses: Option<Vec<String>>) -> anyhow::Result<Away> {
        let bundle = read(file)?;
        let credentials = Credentials::new(identity_of(&bundle)?, Revocations::default());
        let keys = Arc::new(Keys { file: file.to_owned(), credentials, renewing: Mutex::default() });
        Ok(Away { addresses: addresses.unwrap_or(bundle.addresses), keys })
    }

    /// The same client at other addresses.
    pub fn at(&self, addresses: Vec<String>) -> Away {
        Away { addresses, keys: self.keys.clone() }
    }

    /// Where it is tried.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// The client's certificate and key.
    pub fn credentials(&self) -> &Arc<Credentials> {
        &self.keys.credentials
    }

    /// A connection to the first of the addresses that answers.
    pub async fn connect(&self) -> anyhow::Result<Channel> {
        connect(self.addresses.clone(), &self.keys.credentials).await
    }

    /// Renews the certificate whenever it is time to, on a thread of its own, for as long as this or a clone of it lives.
    pub fn keep_renewed(&self) -> std::io::Result<()> {
        let (keys, addresses) = (Arc::downgrade(&self.keys), self.addresses.clone());
        let (renewing, ended) = mpsc::channel();
        *self.keys.renewing.lock().unwrap_or_else(PoisonError::into_inner) = Some(renewing);
        let run = move || keep_renewed(&keys, &addresses, &ended);
        std::thread::Builder::new().name("brickfs-renew".into()).spawn(run).map(drop)
    }

    /// Gets another certificate now if a third of the time, or less, is left of the one in the file.
    pub fn renew_if_due(&self) -> anyhow::Result<()> {
        self.keys.renew_if_due(&self.addresses)
    }
}

fn keep_renewed(keys: &Weak<Keys>, addresses: &[String], ended: &mpsc::Receiver<()>) {
    let mut last = String::new();
    while let Some(keys) = keys.upgrade() {
        match keys.renew_if_due(addresses) {
            Ok(()) => last.clear(),
            Err(error) => {
                let error = format!("{error:#}");
                if error != last {
                    let expires = keys.credentials.identity().expires();
                    let left = expires.duration_since(SystemTime::now()).unwrap_or_default();
                    let file = keys.file.display();
                    tracing::warn!(%file, left_s = left.as_secs(), error, "the certificate of this client could not be renewed");
                }
                last = error;
            }
        }
        let pause = keys.credentials.identity().renewal_pause().min(LOOK_MAX);
        drop(keys);
        if ended.recv_timeout(pause) != Err(mpsc::RecvTimeoutError::Timeout) {
            return;
        }
    }
}

impl Keys {
    fn renew_if_due(&self, addresses: &[String]) -> anyhow::Result<()> {
        if !self.credentials.identity().wants_renewal(SystemTime::now()) {
            return Ok(());
        }
        let dir = self.file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let lock = File::open(dir).with_context(|| format!("cannot open {}", dir.display()))?;
        match flock(&lock, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            // Somebody else renews it; the next look sees what came of that.
            Err(rustix::io::Errno::WOULDBLOCK) => return Ok(()),
            Err(error) => return Err(error).with_context(|| format!("cannot lock {}", dir.display())),
        }
        let bundle = read(&self.file)?;
        if bundle.who().id != self.credentials.identity().who().id {
            bail!("{} now belongs to another client", self.file.display());
        }
        let found = identity_of(&bundle)?;
        let is_due = found.wants_renewal(SystemTime::now());
        self.credentials.replace_identity(found);
        if !is_due {
            return Ok(());
        }
        let key = NewKey::make()?;
        let known = addresses.iter().chain(bundle.addresses.iter().filter(|known| !addresses.contains(known)));
        let certificate = self.ask(known.cloned().collect(), key.request())?;
        let renewed = bundle.renewed(&key, &certificate)?;
        let identity = identity_of(&renewed)?;
        // Used also where it cannot be kept: it is one of the few that this client may have.
        self.credentials.replace_identity(identity);
        renewed.write(&self.file)?;
        tracing::info!(file = %self.file.display(), "the certificate of this client was renewed");
        Ok(())
    }

    /// Asks one node after the other: one that is no member any more, or cut off from the others, may answer and not sign.
    fn ask(&self, addresses: Vec<String>, request: &str) -> anyhow::Result<String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let request = RenewRequest { request: request.to_owned(), ..RenewRequest::default() };
        let mut last = anyhow::anyhow!("no node address is known");
        for address in addresses {
            let asked = async {
                let mut client = ClusterClient::new(connect(vec![address], &self.credentials).await?);
                let reply = client.renew(request.clone()).await;
                reply.map_err(|status| anyhow::anyhow!("{}", explain(&describe(&status))))
            };
            match runtime.block_on(async { timeout(RENEW_TIMEOUT, asked).await }) {
                Ok(Ok(reply)) => return Ok(reply.into_inner().certificate),
                Ok(Err(error)) => last = error,
                Err(_) => last = anyhow::anyhow!("no node signed the certificate in time"),
            }
        }
        Err(last)
    }
}

pub(crate) async fn connect(addresses: Vec<String>, credentials: &Arc<Credentials>) -> anyhow::Result<Channel> {
    let tls = ClientTls::member(credentials, None)?;
    let connector = tower::service_fn(move |_| {
        let (addresses, tls) = (addresses.clone(), tls.clone());
        async move { connect_to_any(&addresses, &tls, None).await }
    });
    let channel = Endpoint::from_static("http://brickd").connect_with_connector(connector).await;
    channel.map_err(|error| anyhow::anyhow!("{}", explain(&describe(&Status::from_error(Box::new(error))))))
}

fn read(file: &Path) -> anyhow::Result<Bundle> {
    Bundle::read(file)?.with_context(|| format!("{} does not exist", file.display()))
}

fn identity_of(bundle: &Bundle) -> anyhow::Result<Identity> {
    let name = &bundle.name;
    bundle.identity(SystemTime::now()).with_context(|| {
        format!("client '{name}' is no longer authorised: remove it and add it again with 'brickctl client' on a node")
    })
}

/// Whether a connection failed because the certificate was revoked: no other try will do better.
pub(crate) fn is_revoked(reason: &str) -> bool {
    reason.contains("CertificateRevoked")
}

/// What TLS says of a refusal, for a person.
pub fn explain(reason: &str) -> String {
    let is = |alert: &str| reason.contains(alert);
    if is_revoked(reason) {
        return ConnectError::Removed.to_string();
    }
    if is("CertificateExpired") {
        return "the node reports that this client's certificate has expired: compare the clocks".to_owned();
    }
    if is("UnknownCA") || is("UnknownIssuer") {
        return "the node belongs to a different cluster than this client's bundle".to_owned();
    }
    reason.to_owned()
}
