//! Which certificates one side presents and accepts, including while the cluster's CA is being replaced.
//!
//! During a rotation, a node has a certificate of each CA. The connecting side names its newest CA in the SNI extension,
//! the node answers with its certificate of that CA if it has one, and otherwise the connecting side tries again with the
//! old CA. Two nodes therefore connect whichever of them is ahead, and programs without SNI see the old CA.
//!
//! A signature of the old CA then proves nothing, because a removed voter may have its key. Such a certificate must also
//! be for a key that the cluster has recorded for its holder: a serial number ends with a hash of the public key.

use crate::security::authority::{AuthorityCertificate, requested_key};
use crate::security::identity::Identity;
use crate::security::role::{Holder, PeerIdentity, Role, Serial, parse};
use crate::security::verify::{Chain, refusal};
use brickfs_common::ids::NodeId;
use rcgen::PublicKeyData as _;
use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, Error};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A serial number consists of a zero byte, 24 random bits and these 96 bits of the key's hash.
const KEY_BITS: u128 = (1 << 96) - 1;
const RANDOM_BITS: u128 = 0xff_ffff << 96;

/// A new serial number that identifies the key of a certificate request (PEM).
pub fn serial_for(request: &str) -> anyhow::Result<Serial> {
    Ok(Serial((rand::random::<u128>() & RANDOM_BITS) | key_hash(&requested_key(request)?.subject_public_key_info())))
}

/// Whether two serial numbers identify the same key.
pub fn name_same_key(one: Serial, other: Serial) -> bool {
    one.in_state().names_key() && other.in_state().names_key() && one.0 & KEY_BITS == other.0 & KEY_BITS
}

fn key_hash(public_key: &[u8]) -> u128 {
    Sha256::digest(public_key).iter().fold(0, |hash: u128, byte| hash << 8 | u128::from(*byte)) & KEY_BITS
}

/// Where a node keeps its identity under the new CA, given the file of its current identity.
pub fn next_identity_path(current: &Path) -> PathBuf {
    current.with_file_name("next").join("node.pem")
}

/// The keys for which the old CA is still accepted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Pins {
    keys: BTreeSet<(Role, NodeId, u128)>,
    /// Client certificates from before release 0.3.0, whose keys are unknown. Their mounts keep working.
    unverified: BTreeSet<(NodeId, Serial)>,
}

impl Pins {
    /// Accepts the key of a certificate that the cluster has recorded.
    pub fn add(&mut self, holder: Holder, serial: Serial) {
        if serial.in_state().names_key() {
            self.keys.insert((holder.role, holder.id, serial.0 & KEY_BITS));
        } else if holder.role == Role::Client {
            self.unverified.insert((holder.id, serial));
        }
    }

    fn admit(&self, Verified { who, key, .. }: &Verified) -> bool {
        self.keys.contains(&(who.role, who.id, *key))
            || who.role == Role::Client && self.unverified.contains(&(who.id, who.serial))
    }
}

/// One side's own certificates, which also determine the CAs that it accepts.
#[derive(Clone, Debug)]
pub struct Trust {
    /// The identity under the CA in use.
    pub current: Arc<Identity>,
    /// A node's identity under the new CA.
    pub next: Option<Arc<Identity>>,
    /// Whether handshakes tell clients to switch to the new CA.
    pub announces: bool,
    /// Restricts the CA in use.
    pub pins: Option<Pins>,
}

/// A certificate whose signature has been checked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Verified {
    pub who: PeerIdentity,
    /// The hash of its CA.
    pub issuer: [u8; 32],
    key: u128,
}

impl Trust {
    /// Outside a rotation.
    pub fn only(current: Arc<Identity>) -> Trust {
        Trust { current, next: None, announces: false, pins: None }
    }

    /// The own identity under the CA with this hash.
    fn under(&self, issuer: [u8; 32]) -> Option<&Arc<Identity>> {
        self.next.iter().chain([&self.current]).find(|identity| identity.authority().hash() == issuer)
    }

    /// The SNI value that asks for the newest CA.
    pub(super) fn server_name(&self) -> String {
        let fingerprint = self.next.as_ref().unwrap_or(&self.current).authority().fingerprint();
        format!("ca-{}.brickfs.invalid", &fingerprint[..32])
    }

    /// The chain that a node presents: its certificate, its CA and, as the announcement, the new CA.
    pub(super) fn chain_for(&self, server_name: Option<&str>) -> Arc<CertifiedKey> {
        let Some(next) = &self.next else { return self.current.certified.clone() };
        let chosen = if server_name == Some(self.server_name().as_str()) { next } else { &self.current };
        let mut chain = (*chosen.certified).clone();
        chain.cert.extend(self.announces.then(|| next.authority().der().clone()));
        Arc::new(chain)
    }

    /// Checks a certificate against each accepted CA.
    pub(super) fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        check: impl Fn(&Chain) -> Result<PeerIdentity, Error>,
    ) -> Result<Verified, Error> {
        let under = |own: &Identity| check(&own.chain).map(|who| (who, own.authority().hash()));
        let (who, issuer) =
            self.next.as_deref().and_then(|next| under(next).ok()).map_or_else(|| under(&self.current), Ok)?;
        let key = key_hash(parse(certificate).map_err(|_| CertificateError::BadEncoding)?.public_key().raw);
        Ok(Verified { who, issuer, key })
    }

    /// Fails if a verified certificate is not, or no longer, accepted.
    pub(super) fn admit(&self, verified: &Verified) -> Result<(), Error> {
        self.under(verified.issuer).ok_or(CertificateError::UnknownIssuer)?;
        match &self.pins {
            Some(pins) if verified.issuer == self.current.authority().hash() && !pins.admit(verified) => {
                Err(refusal("the CA is being replaced, and the cluster has no record of this certificate's key"))
            }
            _ => Ok(()),
        }
    }
}

/// The new CA in the certificates that follow a node's own.
pub(super) fn announcement(intermediates: &[CertificateDer<'_>]) -> Option<AuthorityCertificate> {
    AuthorityCertificate::from_der(intermediates.get(1)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::authority::{Authority, Grant};
    use crate::security::identity::NewKey;
    use crate::security::revocation::Revocations;
    use crate::security::testing::{authority, credentials, echo, grant, identity_of, listen, talk};
    use crate::security::tls::{ClientTls, Credentials};
    use std::time::SystemTime;

    fn tls_of(identity: Identity) -> ClientTls {
        ClientTls::member(&Credentials::new(identity, Revocations::default()), None).unwrap()
    }

    fn prepared(old: &Authority, new: &Authority) -> Arc<Credentials> {
        let node = credentials(old, Role::Peer, 1);
        node.change_trust(|trust| trust.next = Some(credentials(new, Role::Peer, 1).identity()));
        node
    }

    #[tokio::test]
    async fn a_prepared_node_and_a_node_at_any_step_connect_in_both_directions() {
        let (old, new) = (authority(1), authority(1));
        let node = prepared(&old, &new);
        for other in [credentials(&old, Role::Peer, 2), prepared(&old, &new), credentials(&new, Role::Peer, 2)] {
            for (from, to) in [(&node, &other), (&other, &node)] {
                talk(&listen(to).await, ClientTls::member(from, None).unwrap()).await.unwrap();
            }
        }
    }

    #[tokio::test]
    async fn a_recorded_serial_number_admits_only_its_own_key() {
        let (ca, key, now) = (authority(1), NewKey::make().unwrap(), SystemTime::now());
        let grant = Grant { serial: serial_for(key.request()).unwrap(), ..grant(Role::Peer, 2) };
        let certificate = ca.sign(key.request(), &grant, now).unwrap();
        let genuine = tls_of(Identity::new(&key.pem(), &certificate, ca.certificate(), grant.holder, now).unwrap());
        let (copy, node) = (tls_of(identity_of(&ca, &grant, now)), credentials(&ca, Role::Peer, 1));
        let listener = listen(&node).await;
        let mut stays = talk(&listener, genuine.clone()).await.unwrap();
        let mut ends = talk(&listener, copy.clone()).await.unwrap();
        node.change_trust(|trust| trust.pins.get_or_insert_default().add(grant.holder, grant.serial));
        assert!(echo(&mut stays).await.is_ok() && talk(&listener, genuine).await.is_ok());
        assert!(echo(&mut ends).await.is_err() && talk(&listener, copy).await.is_err());
        node.replace_identity(identity_of(&authority(1), &grant, now));
        assert!(echo(&mut stays).await.is_err(), "its CA was dropped");
    }

    #[tokio::test]
    async fn a_certificate_of_an_older_release_stays_valid_only_for_a_client() {
        let ca = authority(1);
        let node = credentials(&ca, Role::Peer, 1);
        let listener = listen(&node).await;
        for role in [Role::Client, Role::Admin, Role::Peer] {
            let grant = grant(role, 2);
            node.change_trust(|trust| trust.pins.get_or_insert_default().add(grant.holder, grant.serial));
            let talked = talk(&listener, tls_of(identity_of(&ca, &grant, SystemTime::now()))).await;
            assert_eq!(talked.is_ok(), role == Role::Client, "{role}");
        }
    }
}
