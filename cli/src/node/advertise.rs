//! Chooses the address that a new node advertises.
//!
//! By itself, `brickd` takes the source address of the default route, which needs no name service. That is the wrong network
//! if the host's name, by which operators reach it, stands for another of its addresses. The name is advertised then.

use brickfs_host::ip;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Addresses that are reserved for documentation, so only a default route leads to them. Nothing is sent there.
const BEYOND_DEFAULT_ROUTE: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// What to advertise.
#[derive(PartialEq, Eq, Debug)]
pub enum Choice {
    /// The default of `brickd` is right.
    DefaultRoute,
    /// This name has to be configured.
    HostName(String),
    /// `brickd` will fall back to this host name, which leads to no usable address here.
    Unresolved(String),
}

/// Looks at the host name and the routes of this machine.
pub fn choose() -> Choice {
    let name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let mut addresses = ip::resolve(&name);
    addresses.retain(|address| ip::is_own(*address));
    decide(name, &addresses, BEYOND_DEFAULT_ROUTE.into_iter().find_map(ip::source_for))
}

/// `named` are the addresses of this machine that `name` resolves to.
fn decide(name: String, named: &[IpAddr], default_route: Option<IpAddr>) -> Choice {
    let is_usable = named.iter().any(|address| !address.is_loopback());
    match default_route {
        Some(source) if !is_usable || named.contains(&source) => Choice::DefaultRoute,
        _ if is_usable => Choice::HostName(name),
        _ => Choice::Unresolved(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_name_is_advertised_only_if_it_stands_for_another_network() {
        let [public, storage, loopback] = [[192, 0, 2, 7], [10, 0, 0, 7], [127, 0, 1, 1]].map(IpAddr::from);
        let name = || "node1".to_owned();
        assert_eq!(decide(name(), &[storage], Some(public)), Choice::HostName(name()));
        assert_eq!(decide(name(), &[storage], None), Choice::HostName(name()));
        assert_eq!(decide(name(), &[storage, public], Some(public)), Choice::DefaultRoute);
        assert_eq!(decide(name(), &[loopback], Some(public)), Choice::DefaultRoute);
        assert_eq!(decide(name(), &[loopback], None), Choice::Unresolved(name()));
    }
}
