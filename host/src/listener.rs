//! Opens TCP listeners that behave the same on every machine: `[::]` stands for all addresses of both families, whatever
//! `net.ipv6.bindv6only` says, and also on a kernel without IPv6.

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

/// The kernel may allow fewer.
const BACKLOG: i32 = 1024;

/// Returns a non-blocking listener.
pub fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    match bind_exactly(address) {
        Err(Errno::AFNOSUPPORT | Errno::OPNOTSUPP) if address.ip().is_unspecified() => {
            Ok(bind_exactly((Ipv4Addr::UNSPECIFIED, address.port()).into())?)
        }
        bound => Ok(bound?),
    }
}

fn bind_exactly(address: SocketAddr) -> rustix::io::Result<TcpListener> {
    let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let socket =
        rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    if address.is_ipv6() {
        sockopt::set_ipv6_v6only(&socket, false)?;
    }
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}
