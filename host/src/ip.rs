//! Resolves host names, and finds the IP addresses of this machine.

use brickfs_common::cluster::address::parse_address;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs as _, UdpSocket};

/// The addresses of a host name, or the address itself.
pub fn resolve(host: &str) -> Vec<IpAddr> {
    if let Ok(ip) = host.parse() {
        return vec![ip];
    }
    // The check keeps the resolver from reading a mistyped address such as 10.0.1 as 10.0.0.1.
    let address = format!("{host}:1");
    let found = parse_address(&address).ok().and_then(|address| address.to_socket_addrs().ok());
    found.into_iter().flatten().map(|address| address.ip()).collect()
}

/// The source address that the kernel picks for reaching `ip`. Nothing is sent.
pub fn source_for(ip: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if ip.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((ip, 9)).and_then(|()| socket.local_addr()).ok().map(|source| source.ip())
}

/// Whether this machine has the address. Binding to it would be no proof, because `ip_nonlocal_bind` allows any.
pub fn is_own(ip: IpAddr) -> bool {
    source_for(ip) == Some(ip)
}
