//! Protects the unauthenticated endpoint from DNS rebinding. A web site can point its own name at 127.0.0.1 and have a
//! browser read the endpoint, but the browser then sends that name as the `Host`.

use crate::security::rules::METRICS;
use http::Request;
use http::header::HOST;
use http::uri::Authority;
use std::net::IpAddr;

/// The answer to a request for another host.
pub const REFUSAL: &str = "the Host header does not name this machine: use localhost or an IP address\n";

/// Whether the request names no host that a web site could own. The port is ignored, because tunnels change it.
pub fn is_allowed<B>(request: &Request<B>) -> bool {
    let machine = rustix::system::uname();
    let is_safe = |host: &str| {
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || [&b"localhost"[..], machine.nodename().to_bytes()].iter().any(|own| own.eq_ignore_ascii_case(host.as_bytes()))
            // Scrapers use aliases from /etc/hosts, and a name without a dot cannot be registered.
            || (request.uri().path() == METRICS && !host.contains('.'))
    };
    let mut hosts = request.headers().get_all(HOST).iter();
    hosts.all(|host| Authority::try_from(host.as_bytes()).is_ok_and(|authority| is_safe(authority.host())))
}
