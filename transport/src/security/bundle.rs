//! A client bundle: the credentials and addresses needed to mount or to administer a cluster. `brickctl client add` writes
//! it, and an operator copies it to the client. A TOML header is followed by the certificate, key and authority as PEM:
//!
//! ```text
//! version = 1
//! name = "<client>"
//! cluster = "<id>"
//! volume = "<name>"                    left out where the client may use all
//! addresses = ["<host:port>", ...]
//!
//! -----BEGIN CERTIFICATE-----  ...  -----BEGIN PRIVATE KEY-----  ...  -----BEGIN CERTIFICATE-----  ...
//! ```
//! Anyone who has the bundle can act as that client, so only its owner may read the file.

use crate::security::authority::AuthorityCertificate;
use crate::security::identity::{Identity, NewKey};
use crate::security::role::{BadIdentity, PeerIdentity, Role};
use crate::security::token::is_address;
use crate::security::{files, pem};
use anyhow::{Context as _, bail};
use brickfs_common::cluster::fleet_rights::FleetRights;
use brickfs_common::ids::ClusterId;
use brickfs_common::volume_spec::{is_node_name, is_volume_name};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::Path;
use zeroize::Zeroizing;

const VERSION: u32 = 1;
const TEXT_MAX_BYTES: usize = 64 << 10;
const ADDRESSES_MAX: usize = 64;
const PEM_START: &str = "-----BEGIN";
const HEAD_KEYS: [&str; 5] = ["version", "name", "cluster", "volume", "addresses"];
const NOTE: &str = "# BrickFS client bundle. Whoever has it is this client: keep it private.\n";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Head {
    version: u32,
    name: String,
    cluster: ClusterId,
    #[serde(skip_serializing_if = "Option::is_none")]
    volume: Option<String>,
    addresses: Vec<String>,
}

/// Repairs a head that was padded or wrapped. No value contains white space, so all of it is removed, and a line that starts with
/// neither a key nor `#` continues the previous line.
fn unwrap_head(head: &str) -> String {
    let mut unwrapped = String::new();
    for line in head.split(['\n', '\r']).map(pem::without_padding) {
        if line.starts_with('#') || line.split_once('=').is_some_and(|(key, _)| HEAD_KEYS.contains(&key)) {
            unwrapped.push('\n');
        }
        unwrapped.push_str(&line);
    }
    unwrapped
}

/// A client's bundle. Its parts belong together.
pub struct Bundle {
    /// The client's name.
    pub name: String,
    /// The volume that it is for; `None` for all.
    pub volume: Option<String>,
    /// `host:port` of nodes that can be asked.
    pub addresses: Vec<String>,
    who: PeerIdentity,
    certificate: String,
    key: Zeroizing<String>,
    authority: AuthorityCertificate,
}

impl Bundle {
    /// Puts the parts (PEM) together, if they belong together.
    pub fn new(
        name: &str,
        volume: Option<&str>,
        addresses: Vec<String>,
        certificate: &str,
        key: &str,
        authority: &AuthorityCertificate,
    ) -> anyhow::Result<Bundle> {
        if !is_node_name(name) {
            bail!("'{}' is not a valid client name", name.escape_debug());
        }
        if let Some(volume) = volume.filter(|volume| !is_volume_name(volume)) {
            bail!("'{}' is not a valid volume name", volume.escape_debug());
        }
        if addresses.is_empty() || addresses.len() > ADDRESSES_MAX || !addresses.iter().all(|a| is_address(a)) {
            bail!("a bundle needs 1 to {ADDRESSES_MAX} addresses of the form host:port");
        }
        let who = Identity::whole(key, certificate, authority)?;
        if who.role == Role::Peer {
            return Err(BadIdentity::Part { part: "OU", value: who.role.to_string() }.into());
        }
        let (certificate, key) = (certificate.to_owned(), Zeroizing::new(key.to_owned()));
        let (name, volume) = (name.to_owned(), volume.map(str::to_owned));
        Ok(Bundle { name, volume, addresses, who, certificate, key, authority: authority.clone() })
    }

    /// The text.
    pub fn text(&self) -> anyhow::Result<Zeroizing<String>> {
        let head = toml::to_string(&Head {
            version: VERSION,
            name: self.name.clone(),
            cluster: self.authority.cluster(),
            volume: self.volume.clone(),
            addresses: self.addresses.clone(),
        })?;
        let parts = [NOTE, &head, "\n", &self.certificate, &self.key, &self.authority.pem()];
        Ok(Zeroizing::new(parts.concat()))
    }

    /// Reads a text, also one that was indented, padded or wrapped when it was copied. Errors never quote it, for it is secret.
    pub fn parse(text: &str) -> anyhow::Result<Bundle> {
        if text.len() > TEXT_MAX_BYTES {
            bail!("a client bundle has at most {TEXT_MAX_BYTES} bytes");
        }
        let start = text.find(PEM_START).context("this is not a client bundle: it has no certificate")?;
        let (head, sections) = text.split_at(start);
        let head: Head = toml::from_str(head).or_else(|_| toml::from_str(&unwrap_head(head))).map_err(|_| {
            anyhow::anyhow!("this is not a client bundle: a bundle starts with version, name, cluster and addresses")
        })?;
        if head.version != VERSION {
            bail!("the client bundle has version {}, this release reads version {VERSION}", head.version);
        }
        let labels = [pem::CERTIFICATE, pem::PRIVATE_KEY, pem::CERTIFICATE];
        let [certificate, key, authority] =
            pem::decode_pasted(sections, labels).context("the client bundle is incomplete or damaged")?;
        let authority = AuthorityCertificate::from_der(&authority)?;
        if authority.cluster() != head.cluster {
            bail!(
                "the client bundle names cluster {}, but its CA certificate names {}",
                head.cluster,
                authority.cluster()
            );
        }
        let certificate = pem::encode(pem::CERTIFICATE, &certificate);
        let key = pem::encode(pem::PRIVATE_KEY, &key);
        Bundle::new(&head.name, head.volume.as_deref(), head.addresses, &certificate, &key, &authority)
    }

    /// The same client with another key and certificate, if they belong together and are its own.
    pub fn renewed(&self, key: &NewKey, certificate: &str) -> anyhow::Result<Bundle> {
        self.renewed_by(key, certificate, &self.authority)
    }

    /// The same with a certificate of this CA, which replaces the bundle's.
    pub fn renewed_by(&self, key: &NewKey, certificate: &str, ca: &AuthorityCertificate) -> anyhow::Result<Bundle> {
        let volume = self.volume.as_deref();
        let renewed = Bundle::new(&self.name, volume, self.addresses.clone(), certificate, &key.pem(), ca)?;
        if renewed.who.holder() != self.who.holder() || renewed.who.cluster != self.who.cluster {
            bail!("the new certificate belongs to {}, not to {}", renewed.who, self.who);
        }
        Ok(renewed)
    }

    /// Writes it to a file that its owner alone may read, whole or not at all.
    pub fn write(&self, path: &Path) -> anyhow::Result<()> {
        files::write(path, self.text()?.as_bytes())
    }

    /// Reads such a file; `None` if there is none.
    pub fn read(path: &Path) -> anyhow::Result<Option<Bundle>> {
        let Some(text) = files::read(path)? else { return Ok(None) };
        Bundle::parse(&text).map(Some).with_context(|| format!("the file {}", path.display()))
    }

    /// Whose it is.
    pub fn who(&self) -> &PeerIdentity {
        &self.who
    }

    /// Whether it is shared, and whether it may manage its volume.
    pub fn rights(&self) -> FleetRights {
        FleetRights::of(self.who.id)
    }

    /// A request for another certificate of its present key.
    pub fn same_key(&self) -> anyhow::Result<NewKey> {
        NewKey::of_pem(&self.key)
    }

    /// The authority that it believes.
    pub fn authority(&self) -> &AuthorityCertificate {
        &self.authority
    }

    /// The identity to connect with, if the certificate is valid now.
    pub fn identity(&self, now: std::time::SystemTime) -> anyhow::Result<Identity> {
        Identity::new(&self.key, &self.certificate, &self.authority, self.who.holder(), now)
    }
}

/// The key stays out of every log.
impl fmt::Debug for Bundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bundle({} '{}')", self.who, self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::security::authority::{Authority, Grant};
    use crate::security::testing::{authority, grant};
    use proptest::prelude::*;
    use std::os::unix::fs::PermissionsExt as _;
    use std::sync::LazyLock;
    use std::time::SystemTime;

    static AUTHORITY: LazyLock<Authority> = LazyLock::new(|| authority(1));

    fn parts(grant: &Grant) -> (String, Zeroizing<String>) {
        let key = NewKey::make().unwrap();
        (AUTHORITY.sign(key.request(), grant, SystemTime::now()).unwrap(), key.pem())
    }

    fn bundle(grant: &Grant) -> anyhow::Result<Bundle> {
        let (certificate, key) = parts(grant);
        let addresses = vec!["node-1:24180".to_owned()];
        Bundle::new("laptop", Some("vol"), addresses, &certificate, &key, AUTHORITY.certificate())
    }

    static TEXT: LazyLock<String> =
        LazyLock::new(|| bundle(&grant(Role::Client, 3)).unwrap().text().unwrap().to_string());

    fn refused(text: &str) -> String {
        format!("{:#}", Bundle::parse(text).unwrap_err())
    }

    #[test]
    fn what_is_written_is_read_and_connects() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.bundle");
        assert!(Bundle::read(&path).unwrap().is_none());
        let grant = grant(Role::Client, 3);
        let written = bundle(&grant).unwrap();
        written.write(&path).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o7777, 0o600);
        let read = Bundle::read(&path).unwrap().unwrap();
        assert_eq!((&read.volume, &read.addresses, read.who()), (&written.volume, &written.addresses, written.who()));
        assert_eq!(read.text().unwrap(), written.text().unwrap());
        assert_eq!(read.identity(SystemTime::now()).unwrap().who().holder(), grant.holder);
        assert!(read.identity(SystemTime::now() + grant.lifetime * 2).is_err(), "expired");
        assert!(Bundle::parse(&TEXT.replace('\n', "\r\n")).is_ok());
        assert_eq!(format!("{read:?}"), format!("Bundle(client {} 'laptop')", grant.holder.id));
    }

    #[test]
    fn a_pasted_bundle_is_read_like_the_original() {
        let wrapped = |width: usize| {
            let rows = TEXT.lines().flat_map(|line| line.as_bytes().chunks(width));
            rows.map(|row| format!("{}\n", String::from_utf8_lossy(row))).collect::<String>()
        };
        for pasted in [
            TEXT.replace('\n', "  \n"),
            TEXT.replace('\n', "\n\t"),
            TEXT.replace('\n', "\n\n"),
            TEXT.replace('\n', "\r"),
            TEXT.replace(' ', "\u{a0}"),
            format!("\u{feff}{}", *TEXT),
            wrapped(20),
            wrapped(60),
        ] {
            assert_eq!(*Bundle::parse(&pasted).unwrap().text().unwrap(), *TEXT);
        }
    }

    #[test]
    fn parts_that_do_not_belong_together_are_refused() {
        assert!(bundle(&grant(Role::Peer, 3)).is_err() && bundle(&grant(Role::Admin, 3)).is_ok());
        let ((certificate, key), (_, other_key)) = (parts(&grant(Role::Client, 3)), parts(&grant(Role::Client, 3)));
        let make = |volume: &str, address: &str, key: &str, authority: &Authority| {
            Bundle::new("laptop", Some(volume), vec![address.to_owned()], &certificate, key, authority.certificate())
        };
        assert!(make("vol", "a:1", &key, &AUTHORITY).is_ok());
        assert!(make("vol", "a:1", &other_key, &AUTHORITY).is_err());
        assert!(make("vol", "a:1", &key, &authority(1)).is_err());
        assert!(make("a/b", "a:1", &key, &AUTHORITY).is_err());
        assert!(make("vol", "a", &key, &AUTHORITY).is_err());
        assert!(Bundle::new("laptop", None, Vec::new(), &certificate, &key, AUTHORITY.certificate()).is_err());
        let addresses = || vec!["a:1".to_owned()];
        assert!(Bundle::new("../x", None, addresses(), &certificate, &key, AUTHORITY.certificate()).is_err());
        let all = Bundle::new("laptop", None, addresses(), &certificate, &key, AUTHORITY.certificate()).unwrap();
        assert_eq!(Bundle::parse(&all.text().unwrap()).unwrap().volume, None);
    }

    #[test]
    fn a_renewal_is_one_of_the_same_client() {
        let first = bundle(&grant(Role::Client, 3)).unwrap();
        let key = NewKey::make().unwrap();
        let sign = |grant: &Grant| AUTHORITY.sign(key.request(), grant, SystemTime::now()).unwrap();
        let (own, other) = (sign(&grant(Role::Client, 3)), sign(&grant(Role::Client, 4)));
        let renewed = first.renewed(&key, &own).unwrap();
        assert_eq!((renewed.who().holder(), &renewed.name), (first.who().holder(), &first.name));
        assert_ne!(renewed.who().serial, first.who().serial);
        assert!(first.renewed(&key, &other).is_err());
        assert!(first.renewed(&NewKey::make().unwrap(), &own).is_err(), "another key");
        assert!(first.renewed(&key, &sign(&grant(Role::Admin, 3))).is_err(), "another role");
    }

    #[test]
    fn other_texts_are_refused_and_not_repeated() {
        assert!(refused("").contains("not a client bundle"));
        assert!(refused(&TEXT.replace("version = 1", "version = 2")).contains("version 2"));
        assert!(refused(&TEXT.replace("volume", "colour")).contains("starts with version"));
        assert!(refused(&TEXT.replace("version = 1", "version = 1\nmore = 1")).contains("starts with version"));
        assert!(refused(&TEXT.replace("cluster = \"01", "cluster = \"02")).contains("names cluster"));
        assert!(refused(&format!("{}more", *TEXT)).contains("PEM"));
        assert!(refused(&TEXT[..TEXT.len() - 40]).contains("PEM"));
        assert!(refused(&TEXT.replace("-----BEGIN PRIVATE KEY-----\n", "")).contains("PEM"));
        assert!(refused(&"x".repeat(TEXT_MAX_BYTES + 1)).contains("at most"));
        let key = TEXT.split("PRIVATE KEY-----\n").nth(1).unwrap();
        let key_line = key.lines().next().unwrap();
        let moved = TEXT.replacen("volume =", key_line, 1);
        assert!(!refused(&moved).contains(key_line));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn no_text_makes_it_panic(at in any::<prop::sample::Index>(), cut in 0usize..80, with in "\\PC{0,12}") {
            let start = at.index(TEXT.len());
            let end = (start + cut).min(TEXT.len());
            let changed = format!("{}{with}{}", &TEXT[..start], &TEXT[end..]);
            let _ = Bundle::parse(&changed);
        }

        #[test]
        fn any_addresses_are_read_again(addresses in prop::collection::vec("[a-z0-9.-]{1,30}:[1-9][0-9]{0,3}", 1..9)) {
            let first = Bundle::parse(&TEXT).unwrap();
            let given = Bundle { addresses, ..first };
            let read = Bundle::parse(&given.text().unwrap()).unwrap();
            prop_assert_eq!(read.addresses, given.addresses);
        }
    }
}
