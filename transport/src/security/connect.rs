//! Connects to a node over TLS, given the node's addresses.

use crate::security::accept::{ToNode, connect};
use crate::security::resolver;
use crate::security::tls::{ClientTls, explain};
use hyper_util::rt::TokioIo;
use std::error::Error as _;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio::time::timeout;
use tonic::{Code, Status};

/// How long one address may take to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_000);
/// How long a name lookup may take: first briefly, so that it does not delay the other addresses, then for as long as the
/// system resolver needs to try three name servers twice.
const LOOKUP_TIMEOUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];

/// A connection as HTTP takes it.
pub type TlsIo = TokioIo<ToNode>;

/// Connects to the first of these addresses (`host:port`) that answers; `from` as of `connect`.
pub async fn connect_to_any(addresses: &[String], tls: &ClientTls, from: Option<IpAddr>) -> io::Result<TlsIo> {
    let mut reasons = Vec::new();
    let mut untried: Vec<&String> = addresses.iter().collect();
    for lookup_timeout in LOOKUP_TIMEOUTS {
        for address in std::mem::take(&mut untried) {
            let Ok(found) = timeout(lookup_timeout, resolver::SYSTEM.resolve(address)).await else {
                untried.push(address);
                continue;
            };
            match async { connect_to(found?, tls, from).await }.await {
                Ok(io) => return Ok(io),
                Err(error) => reasons.push(format!("{address}: {}", explain(&error))),
            }
        }
    }
    reasons.extend(untried.iter().map(|address| format!("{address}: the host name lookup timed out")));
    if reasons.is_empty() {
        reasons.push("no address is known for it".to_owned());
    }
    Err(io::Error::new(io::ErrorKind::NotConnected, reasons.join("; ")))
}

async fn connect_to(found: Vec<SocketAddr>, tls: &ClientTls, from: Option<IpAddr>) -> io::Result<TlsIo> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name resolves to no address");
    for address in found {
        match connect(address, from, tls, CONNECT_TIMEOUT).await {
            Ok((link, _identity)) => return Ok(TokioIo::new(link)),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// Why a call to a node failed, in one line without what is between HTTP and the cause.
pub fn describe(status: &Status) -> String {
    let mut deepest: Option<&dyn std::error::Error> = status.source();
    while let Some(cause) = deepest.and_then(std::error::Error::source) {
        deepest = Some(cause);
    }
    match (status.code(), deepest) {
        (Code::Unavailable | Code::Unknown | Code::Cancelled, Some(cause)) => cause.to_string(),
        _ => status.message().to_owned(),
    }
}
