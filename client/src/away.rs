//! How a machine that is no node reaches a cluster: by an installed bundle. Its certificate renews itself while a volume
//! is connected; the file is replaced whole, and sessions that begin after it show the new one.
//!
//! Several processes of a machine may use one file. Who renews holds a lock on the file's directory and looks at the file
//! first: another one may have done it already, and a client may have few certificates.
//!
//! When a handshake announces a new CA, the client renews under that CA, stores the bundle and then confirms the switch.
//!
//! A shared bundle is never renewed or written. The operator replaces its file, and this module adopts the new one.

use crate::records::{Records, Table};
use crate::security::authority::AuthorityCertificate;
use crate::security::bundle::Bundle;
use crate::security::connect::{connect_to_any, describe};
use crate::security::identity::{Identity, NewKey};
use crate::security::revocation::Revocations;
use crate::security::role::Serial;
use crate::security::tls::{ClientTls, Credentials};
use crate::types::ConnectError;
use anyhow::{Context as _, bail};
use brickfs_common::cluster::fleet_rights::FleetRights;
use brickfs_proto::v1::RenewRequest;
use brickfs_proto::v1::cluster_client::ClusterClient;
use rustix::fs::{FlockOperation, flock};
use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, Weak, mpsc};
use std::time::{Duration, SystemTime};
use tokio::time::timeout;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use zeroize::Zeroizing;

/// Longest pause between two looks at the own certificate, so that a clock that was set is noticed.
const LOOK_MAX: Duration = Duration::from_secs(600);
/// Pause between two attempts to switch to a new CA.
const SWITCH_PAUSE: Duration = Duration::from_secs(3);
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
    /// Wakes the renewing thread. Dropping it ends that thread.
    renewing: Mutex<Option<mpsc::SyncSender<()>>>,
    /// The certificate of a new CA that this process has reported as stored.
    confirmed: Mutex<Option<Serial>>,
    /// The text of the bundle in use. The file may be gone, or older.
    current: Mutex<Zeroizing<String>>,
    records: Records,
}

impl Away {
    /// By the bundle in a file, over these addresses, or those of the bundle.
    pub fn open(file: &Path, addresses: Option<Vec<String>>) -> anyhow::Result<Away> {
        Away::with_bundle(file, read(file)?, addresses)
    }

    /// Continues with the bundle that an earlier process has used, or with its file if that bundle has expired.
    pub(crate) fn resume(records: &Records, addresses: Vec<String>) -> anyhow::Result<Away> {
        let (file, text): (Vec<u8>, String) = records.load_one(Table::Bundle).context("no bundle was saved")?;
        let (file, text) = (Path::new(OsStr::from_bytes(&file)), Zeroizing::new(text));
        let saved = Bundle::parse(&text).and_then(|bundle| Away::with_bundle(file, bundle, Some(addresses.clone())));
        saved.or_else(|_| Away::open(file, Some(addresses)))
    }

    /// Saves the bundle now, and whenever it changes.
    pub(crate) fn save_to(&self, records: &Records) {
        self.keys.records.attach(records);
        self.keys.save();
    }

    fn with_bundle(file: &Path, bundle: Bundle, addresses: Option<Vec<String>>) -> anyhow::Result<Away> {
        let credentials = Credentials::new(identity_of(&bundle)?, Revocations::default());
        let keys = Arc::new(Keys {
            file: file.to_owned(),
            credentials,
            renewing: Mutex::default(),
            confirmed: Mutex::default(),
            current: Mutex::new(bundle.text()?),
            records: Records::default(),
        });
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
        let (renewing, ended) = mpsc::sync_channel(1);
        *self.keys.renewing.lock().unwrap_or_else(PoisonError::into_inner) = Some(renewing);
        let woken = keys.clone();
        self.keys.credentials.on_other_ca(move || woken.upgrade().iter().for_each(|keys| keys.wake()));
        let run = move || keep_renewed(&keys, &addresses, &ended);
        std::thread::Builder::new().name("brickfs-renew".into()).spawn(run).map(drop)
    }

    /// Gets another certificate now if a third of the time, or less, is left of the one in the file.
    pub fn renew_if_due(&self) -> anyhow::Result<()> {
        self.keys.renew_if(&self.addresses, is_due)
    }

    /// Like `renew_if_due`, and also replaces a certificate from before release 0.3.0, which cannot follow a CA rotation.
    pub fn renew_if_outdated(&self) -> anyhow::Result<()> {
        self.keys
            .renew_if(&self.addresses, |identity| is_due(identity) || !identity.who().serial.in_state().names_key())
    }

    /// Connects to each address, and switches to a new CA if one is announced. Returns whether any node answered.
    pub fn follow_ca_rotation(&self) -> anyhow::Result<bool> {
        let answers = self.keys.announcements(&self.addresses)?;
        self.credentials().set_announced(answers.iter().flatten().next().cloned());
        self.keys.switch_ca(&self.addresses).map(|()| !answers.is_empty())
    }
}

fn all_addresses(given: &[String], bundle: &Bundle) -> Vec<String> {
    given.iter().chain(bundle.addresses.iter().filter(|known| !given.contains(known))).cloned().collect()
}

/// The answer that more than half gave. A removed voter's address stays in bundles, so one node's answer is not enough.
fn majority<T: PartialEq>(answers: &[Option<T>]) -> Option<&T> {
    answers.iter().find(|answer| 2 * answers.iter().filter(|other| other == answer).count() > answers.len())?.as_ref()
}

fn is_due(identity: &Identity) -> bool {
    !FleetRights::of(identity.who().id).shared && identity.wants_renewal(SystemTime::now())
}

fn keep_renewed(keys: &Weak<Keys>, addresses: &[String], ended: &mpsc::Receiver<()>) {
    let mut last = String::new();
    while let Some(keys) = keys.upgrade() {
        keys.reload();
        let switched = keys.switch_ca(addresses);
        let pause_max = if switched.is_ok() { LOOK_MAX } else { SWITCH_PAUSE };
        match switched.and(keys.renew_if(addresses, is_due)) {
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
        let pause = keys.credentials.identity().renewal_pause().min(pause_max);
        drop(keys);
        match ended.recv_timeout(pause) {
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
            // This thread's own failed handshakes wake it too.
            Ok(()) if !last.is_empty() => std::thread::sleep(pause.min(SWITCH_PAUSE)),
            _ => {}
        }
    }
}

impl Keys {
    /// Uses a bundle for all later connections.
    fn adopt(&self, bundle: &Bundle) -> anyhow::Result<()> {
        self.credentials.replace_identity(identity_of(bundle)?);
        *self.current.lock().unwrap_or_else(PoisonError::into_inner) = bundle.text()?;
        self.save();
        Ok(())
    }

    fn save(&self) {
        let text = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        self.records.put(Table::Bundle.row(0), (self.file.as_os_str().as_bytes(), text.as_str()));
    }

    fn wake(&self) {
        if let Some(renewing) = &*self.renewing.lock().unwrap_or_else(PoisonError::into_inner) {
            // If the channel is full, the thread is about to wake anyway.
            renewing.try_send(()).ok();
        }
    }

    /// Adopts a bundle that another process has renewed or an operator has installed. Renewals report a bad file.
    fn reload(&self) {
        let Ok(bundle) = self.read_own() else { return };
        let Ok(found) = identity_of(&bundle) else { return };
        let own = self.credentials.identity();
        if found.authority() != own.authority() {
            // All sessions reconnect now, and hear the announcement again if it still applies.
            self.credentials.set_announced(None);
        } else if found.expires() <= own.expires() {
            return;
        }
        self.adopt(&bundle).ok();
    }

    fn read_own(&self) -> anyhow::Result<Bundle> {
        let bundle = read(&self.file)?;
        if bundle.who().id != self.credentials.identity().who().id {
            bail!("{} now belongs to another client", self.file.display());
        }
        Ok(bundle)
    }

    fn store(&self, bundle: &Bundle) -> anyhow::Result<()> {
        crate::security::files::rewrite(&self.file, bundle.text()?.as_bytes())
    }

    /// Locks the file's directory; `None` if that would block.
    fn lock(&self, how: FlockOperation) -> anyhow::Result<Option<File>> {
        let dir = self.file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let lock = File::open(dir).with_context(|| format!("cannot open {}", dir.display()))?;
        match flock(&lock, how) {
            Ok(()) => Ok(Some(lock)),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(error) => Err(error).with_context(|| format!("cannot lock {}", dir.display())),
        }
    }

    /// What each address that answers announces.
    fn announcements(&self, addresses: &[String]) -> anyhow::Result<Vec<Option<AuthorityCertificate>>> {
        let probes = addresses.chunks(1).map(|address| async move {
            let credentials = Credentials::new((*self.credentials.identity()).clone(), Revocations::default());
            connect_to_any(address, &ClientTls::member(&credentials, None).ok()?, None).await.ok()?;
            Some(credentials.announced())
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(futures::future::join_all(probes)).into_iter().flatten().collect())
    }

    /// Takes the remaining steps to an announced CA.
    fn switch_ca(&self, addresses: &[String]) -> anyhow::Result<()> {
        let Some(ca) = self.credentials.announced() else { return Ok(()) };
        let mut confirmed = self.confirmed.lock().unwrap_or_else(PoisonError::into_inner);
        let own = self.credentials.identity();
        if *own.authority() == ca && *confirmed == Some(own.who().serial) {
            return Ok(());
        }
        let _lock = self.lock(FlockOperation::LockExclusive)?;
        let mut bundle = self.read_own()?;
        if *bundle.authority() != ca {
            if bundle.rights().shared {
                bail!("the CA is being replaced: replace this shared bundle with one from 'brickctl client reissue'");
            }
            let answers = self.announcements(&all_addresses(addresses, &bundle))?;
            let ca = majority(&answers).context("most reachable nodes do not announce the new CA")?.clone();
            self.credentials.set_announced(Some(ca.clone()));
            crate::security::files::check_writable(&self.file)?;
            bundle = self.request(addresses, &bundle, &NewKey::make()?, &ca)?;
            self.store(&bundle)?;
            tracing::info!(file = %self.file.display(), "this client has switched to the new CA");
        }
        self.adopt(&bundle)?;
        self.ask(addresses, &bundle, &RenewRequest { is_confirmation: true, ..RenewRequest::default() })?;
        *confirmed = Some(bundle.who().serial);
        Ok(())
    }

    /// Gets a certificate of this CA.
    fn request(
        &self,
        addresses: &[String],
        bundle: &Bundle,
        key: &NewKey,
        ca: &AuthorityCertificate,
    ) -> anyhow::Result<Bundle> {
        let authority = ca.hash().to_vec().into();
        let request = RenewRequest { request: key.request().to_owned(), authority, ..RenewRequest::default() };
        bundle.renewed_by(key, &self.ask(addresses, bundle, &request)?, ca)
    }

    fn renew_if(&self, addresses: &[String], is_due: fn(&Identity) -> bool) -> anyhow::Result<()> {
        if !is_due(&self.credentials.identity()) {
            return Ok(());
        }
        // If another process is renewing it, the next look sees the result.
        let Some(_lock) = self.lock(FlockOperation::NonBlockingLockExclusive)? else { return Ok(()) };
        let bundle = self.read_own()?;
        self.adopt(&bundle)?;
        if !is_due(&self.credentials.identity()) {
            return Ok(());
        }
        // Copies of the bundle on other hosts may have taken all of the client's certificates. Keeping the key takes none.
        let request = |key: NewKey| self.request(addresses, &bundle, &key, bundle.authority());
        let renewed = request(NewKey::make()?).or_else(|_| request(bundle.same_key()?))?;
        // Used also where it cannot be kept: it is one of the few that this client may have.
        self.adopt(&renewed)?;
        self.store(&renewed)?;
        tracing::info!(file = %self.file.display(), "the certificate of this client was renewed");
        Ok(())
    }

    /// Asks one node after the other: one that is no member any more, or cut off from the others, may answer and not sign.
    fn ask(&self, addresses: &[String], bundle: &Bundle, request: &RenewRequest) -> anyhow::Result<String> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let mut last = anyhow::anyhow!("no node address is known");
        for address in all_addresses(addresses, bundle) {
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
        format!("client '{name}' is no longer authorised: get a new bundle with 'brickctl client reissue' on a node")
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
    if is("CertificateUnknown") {
        return "the node refuses this bundle during a CA rotation: replace it with 'brickctl client reissue'"
            .to_owned();
    }
    if is("UnknownCA") || is("UnknownIssuer") {
        return "the node belongs to a different cluster than this client's bundle".to_owned();
    }
    reason.to_owned()
}

#[cfg(test)]
mod tests {
    use super::majority;

    #[test]
    fn one_node_cannot_move_a_client_to_another_ca_against_the_others() {
        assert_eq!(majority(&[Some("own"), Some("new"), Some("new")]), Some(&"new"));
        assert_eq!(majority(&[Some("own"), None, None]), None);
        assert_eq!(majority(&[Some("own"), Some("new")]), None);
    }
}
