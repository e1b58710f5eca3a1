//! Certificates, join tokens, bundles, addresses: what a stranger shows, or an operator is given by one.
#![no_main]

use brickfs_transport::security::authority::{Authority, AuthorityCertificate, Grant};
use brickfs_transport::security::bundle::Bundle;
use brickfs_transport::security::identity::NewKey;
use brickfs_transport::security::role::{Holder, PeerIdentity, Role, Serial};
use brickfs_transport::security::token::{Token, is_address};
use brickfs_common::cluster::address::{TypedHost, parse_address};
use brickfs_common::ids::{ClusterId, NodeId};
use brickfs_fuzz::put_seeds;
use libfuzzer_sys::fuzz_target;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

static AUTHORITY: LazyLock<Authority> =
    LazyLock::new(|| Authority::make(ClusterId([1; 16]), SystemTime::now()).expect("an authority can be made"));

fn grant(role: Role) -> Grant {
    let lifetime = Duration::from_secs(3_600);
    Grant { holder: Holder { role, id: NodeId([2; 16]) }, serial: Serial::random(), lifetime }
}

fn seeds() -> Vec<Vec<u8>> {
    let key = NewKey::make().expect("a key can be made");
    let sign = |role| AUTHORITY.sign(key.request(), &grant(role), SystemTime::now()).expect("it can be signed");
    let (of_client, authority) = (sign(Role::Client), AUTHORITY.certificate());
    let addresses = vec!["host:24180".to_owned(), "[::1]:1".to_owned()];
    let bundle = Bundle::new("demo", Some("data"), addresses.clone(), &of_client, &key.pem(), authority);
    let bundle = bundle.expect("a bundle");
    let token = Token::new(authority.hash(), addresses).expect("a token");
    vec![
        authority.der().to_vec(),
        authority.pem().into_bytes(),
        key.request().as_bytes().to_vec(),
        sign(Role::Peer).into_bytes(),
        of_client.into_bytes(),
        bundle.text().expect("it can be written").as_bytes().to_vec(),
        token.text().as_bytes().to_vec(),
        b"host-1.example:24180".to_vec(),
    ]
}

fuzz_target!(init: put_seeds(seeds()), |data: &[u8]| {
    drop(PeerIdentity::of_certificate(data));
    drop(AuthorityCertificate::from_der(data));
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok(token) = Token::parse(text) {
        let again = Token::parse(&token.text()).expect("what was written is read");
        assert_eq!((again.addresses, again.authority_hash), (token.addresses, token.authority_hash));
    }
    if let Ok(bundle) = Bundle::parse(text) {
        let written = bundle.text().expect("a bundle can be written");
        assert_eq!(Bundle::parse(&written).expect("what was written is read").addresses, bundle.addresses);
    }
    drop(AuthorityCertificate::from_pem(text));
    drop(AUTHORITY.sign(text, &grant(Role::Peer), SystemTime::now()));
    if let Ok(host) = TypedHost::parse(text) {
        assert_eq!(TypedHost::parse(&host.to_string()), Ok(host));
    }
    // What the cluster's state takes for an address, a token or a bundle can carry; their lengths have one byte.
    if text.len() <= 255 && parse_address(text).is_ok() {
        assert!(is_address(text), "{text:?}");
    }
});
