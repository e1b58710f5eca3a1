//! What a node has prepared for the new CA, in `tls/next/`: the round, its identity and, on a voter, the CA with its key.

use crate::security::authority::{Authority, AuthorityCertificate};
use crate::security::files;
use crate::security::identity::{Identity, NewKey};
use anyhow::Context as _;
use brickfs_transport::security::trust::next_identity_path;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use zeroize::Zeroizing;

const ROUND_FILE: &str = "round";
const CA_FILE: &str = "ca.pem";

/// The files, and a copy of them in memory. Each change is durable before the copy shows it.
pub struct Staging {
    state_dir: PathBuf,
    round: u64,
    authority: Option<Arc<Authority>>,
    identity: Option<Arc<Identity>>,
}

impl Staging {
    /// Reads the files. A damaged one counts as missing, so that the node starts and requests it again.
    pub fn open(state_dir: &Path) -> Staging {
        fn or_missing<T>(read: anyhow::Result<Option<T>>) -> Option<T> {
            read.inspect_err(|error| tracing::warn!("ignoring a file of the CA rotation: {error:#}")).ok().flatten()
        }
        let file = identity_file(state_dir);
        let read = |name| or_missing(files::read(&file.with_file_name(name)));
        let parse = |text: Zeroizing<String>| {
            let (certificate, key) = text.split_at(text.find("-----BEGIN PRIVATE KEY").unwrap_or(0));
            or_missing(Authority::from_pem(certificate, key).context(CA_FILE).map(Some))
        };
        Staging {
            state_dir: state_dir.to_owned(),
            round: read(ROUND_FILE).and_then(|text| text.parse().ok()).unwrap_or(0),
            authority: read(CA_FILE).and_then(parse).map(Arc::new),
            identity: or_missing(Identity::load_file(&file)).map(Arc::new),
        }
    }

    /// The round that the files belong to.
    pub fn round(&self) -> u64 {
        self.round
    }

    /// The CA with its key. On a former leader, this may be an offer that the cluster did not choose.
    pub fn authority(&self) -> Option<Arc<Authority>> {
        self.authority.clone()
    }

    /// The node's identity under the new CA.
    pub fn identity(&self) -> Option<Arc<Identity>> {
        self.identity.clone()
    }

    /// The key of that identity, or a new one if there is none. Fails if a certificate for it could not be stored.
    pub fn key(&self) -> anyhow::Result<NewKey> {
        files::check_writable(&identity_file(&self.state_dir).with_file_name(ROUND_FILE))?;
        if self.identity.is_some() { NewKey::reuse(&identity_file(&self.state_dir)) } else { NewKey::make() }
    }

    /// Deletes everything.
    pub fn clear(&mut self) -> anyhow::Result<()> {
        let file = identity_file(&self.state_dir);
        let all = [file.with_file_name(CA_FILE), file.clone(), file.with_file_name(ROUND_FILE)];
        all.iter().filter(|path| path.exists()).try_for_each(|path| files::remove(path))?;
        (self.round, self.authority, self.identity) = (0, None, None);
        Ok(())
    }

    /// Replaces the files of an earlier round.
    pub fn begin(&mut self, round: u64) -> anyhow::Result<()> {
        self.clear()?;
        let file = identity_file(&self.state_dir).with_file_name(ROUND_FILE);
        file.parent().map_or(Ok(()), files::make_dir)?;
        files::write(&file, round.to_string().as_bytes())?;
        self.round = round;
        Ok(())
    }

    /// Stores the new CA with its key.
    pub fn store_authority(&mut self, authority: Authority) -> anyhow::Result<Arc<Authority>> {
        let text = Zeroizing::new([authority.certificate().pem().as_str(), &authority.key_pem()].concat());
        files::write(&identity_file(&self.state_dir).with_file_name(CA_FILE), text.as_bytes())?;
        Ok(self.authority.insert(Arc::new(authority)).clone())
    }

    /// Stores the node's identity under the new CA.
    pub fn store_identity(&mut self, key: &NewKey, certificate: &str, ca: &AuthorityCertificate) -> anyhow::Result<()> {
        let (file, holder) = (identity_file(&self.state_dir), Identity::holder_in(certificate)?);
        self.identity = Some(Arc::new(Identity::install_file(&file, key, certificate, ca, holder, SystemTime::now())?));
        Ok(())
    }

    /// Replaces the files of the old CA. The prepared identity is deleted after all copies, so a crash repeats this.
    pub fn promote(&mut self, ca: &AuthorityCertificate) -> anyhow::Result<()> {
        Authority::store_certificate(ca, &self.state_dir)?;
        if let Some(authority) = self.authority.as_ref().filter(|authority| authority.certificate() == ca) {
            authority.store(&self.state_dir)?;
        }
        if let Some(text) = files::read(&identity_file(&self.state_dir))? {
            files::write(&Identity::path(&self.state_dir), text.as_bytes())?;
        }
        self.clear()
    }
}

fn identity_file(state_dir: &Path) -> PathBuf {
    next_identity_path(&Identity::path(state_dir))
}
