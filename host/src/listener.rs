//! Opens TCP listeners that behave the same on every machine: `[::]` stands for all addresses of both families, whatever
//! `net.ipv6.bindv6only` says, and also on a kernel without IPv6.

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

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

/// Whether a listener on one of these addresses would keep [`bind`] from opening the other.
pub fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let covers = |wide: IpAddr, ip: IpAddr| wide == ip || (wide.is_unspecified() && (wide.is_ipv6() || ip.is_ipv4()));
    let (first, second) = (one.ip().to_canonical(), other.ip().to_canonical());
    one.port() == other.port() && (covers(first, second) || covers(second, first))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_overlap_if_their_ports_are_equal_and_one_covers_the_other() {
        for (one, other, expected) in [
            ("127.0.0.1:7", "127.0.0.1:7", true),
            ("127.0.0.1:7", "[::ffff:127.0.0.1]:7", true),
            ("0.0.0.0:7", "127.0.0.1:7", true),
            ("[::]:7", "127.0.0.1:7", true),
            ("[::]:7", "[::1]:7", true),
            ("[::]:7", "[::]:8", false),
            ("0.0.0.0:7", "[::1]:7", false),
            ("127.0.0.1:7", "127.0.0.2:7", false),
        ] {
            let (one, other) = (one.parse().unwrap(), other.parse().unwrap());
            assert_eq!((overlap(one, other), overlap(other, one)), (expected, expected), "{one} and {other}");
        }
    }
}
