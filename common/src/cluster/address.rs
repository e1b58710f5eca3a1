//! Where a node is reached: `host:port` or `[v6]:port`, checked before it is stored, so that nobody who
//! dials one has to guess what it means; and hosts as people type them, whose port may be left out.

use crate::volume_spec::shorten;
use std::net::{Ipv4Addr, Ipv6Addr};

/// Longest address: a host name of 253 bytes, a colon and a port.
pub const ADDRESS_MAX_BYTES: usize = 259;

/// The port of a node that is not given another one.
pub const DEFAULT_PORT: u16 = 24_180;

/// A text that is not an address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not an address: give HOST:PORT or [IPV6]:PORT with a port from 1 to 65535")]
pub struct BadAddress(String);

/// Splits `host:port` or `[v6]:port` into host (without brackets) and port. A host is an address of
/// version 4, or a name of dot-separated labels of letters, digits, '-' and '_'.
pub fn parse_address(text: &str) -> Result<(&str, u16), BadAddress> {
    let bad = || BadAddress(shorten(text));
    if text.len() > ADDRESS_MAX_BYTES {
        return Err(bad());
    }
    let (host, port, is_host) = match text.strip_prefix('[') {
        Some(rest) => {
            let (host, port) = rest.split_once("]:").ok_or_else(bad)?;
            (host, port, host.parse::<Ipv6Addr>().is_ok())
        }
        None => {
            let (host, port) = text.split_once(':').ok_or_else(bad)?;
            (host, port, is_host_name(host))
        }
    };
    match parse_port(port) {
        Some(port) if is_host => Ok((host, port)),
        _ => Err(bad()),
    }
}

/// A host as it is typed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TypedHost {
    /// A name, or an address without brackets.
    pub host: String,
    /// The port, if one was typed.
    pub port: Option<u16>,
}

/// A text that is no host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadHost {
    /// As NFS has it: what is behind the last colon could be a port.
    #[error("'{0}': write an IPv6 address in brackets, as in [::1] or [::1]:24180")]
    NoBrackets(String),
    /// Anything else.
    #[error("'{0}' is not a host: give HOST, HOST:PORT, [IPV6] or [IPV6]:PORT")]
    Bad(String),
}

impl TypedHost {
    /// Reads `host`, `host:port`, `[v6]` or `[v6]:port`.
    pub fn parse(text: &str) -> Result<TypedHost, BadHost> {
        if !text.contains(['[', ']']) && text.matches(':').count() > 1 {
            return Err(BadHost::NoBrackets(shorten(text)));
        }
        let has_port = text.rsplit_once(':').is_some_and(|(_, port)| !port.contains(']'));
        let with_port = if has_port { text.to_owned() } else { format!("{text}:{DEFAULT_PORT}") };
        let (host, port) = parse_address(&with_port).map_err(|_| BadHost::Bad(shorten(text)))?;
        // In the one form that it has.
        let host = host.parse::<Ipv6Addr>().map_or_else(|_| host.to_owned(), |v6| v6.to_string());
        Ok(TypedHost { host, port: has_port.then_some(port) })
    }

    /// Whether this may mean the host of an address: the ports are the same, or none was typed.
    pub fn is_at(&self, address: &str) -> bool {
        let address = TypedHost::parse(address);
        address.is_ok_and(|address| {
            address.host.eq_ignore_ascii_case(&self.host) && self.port.is_none_or(|port| address.port == Some(port))
        })
    }

    /// `host:port`, with the default port where none was typed.
    pub fn address(&self) -> String {
        TypedHost { port: self.port.or(Some(DEFAULT_PORT)), ..self.clone() }.to_string()
    }
}

impl std::fmt::Display for TypedHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]", self.host)?,
            false => f.write_str(&self.host)?,
        }
        self.port.map_or(Ok(()), |port| write!(f, ":{port}"))
    }
}

/// A port in the one form that it has: digits without sign and leading zeros, from 1.
fn parse_port(text: &str) -> Option<u16> {
    let is_plain = text.bytes().all(|b| b.is_ascii_digit()) && !text.starts_with('0');
    text.parse().ok().filter(|_| is_plain)
}

fn is_host_name(host: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'_')
    };
    // What looks like numbers only is an address of version 4 or nothing: '1.2.3' would be read by the
    // system's resolver as 1.2.0.3.
    let is_numeric = host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
    match is_numeric {
        true => host.parse::<Ipv4Addr>().is_ok(),
        false => host.len() <= 253 && host.split('.').all(is_label),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_and_both_kinds_of_ip_addresses_are_read() {
        assert_eq!(parse_address("node-1:24180").unwrap(), ("node-1", 24180));
        assert_eq!(parse_address("a.example_x:1").unwrap(), ("a.example_x", 1));
        assert_eq!(parse_address("10.0.0.7:65535").unwrap(), ("10.0.0.7", 65535));
        assert_eq!(parse_address("[::1]:24180").unwrap(), ("::1", 24180));
        assert_eq!(parse_address("[fd00::a:1]:9").unwrap(), ("fd00::a:1", 9));
        assert!(parse_address(&format!("{}.{}:24180", "a".repeat(63), "b".repeat(63))).is_ok());
    }

    #[test]
    fn a_host_is_typed_with_its_port_or_without_and_one_of_ipv6_in_brackets() {
        let typed = |text: &str| TypedHost::parse(text).map(|typed| (typed.address(), typed.host, typed.port));
        let read = |address: &str, host: &str, port| Ok((address.to_owned(), host.to_owned(), port));
        assert_eq!(typed("Node-1"), read("Node-1:24180", "Node-1", None));
        assert_eq!(typed("10.0.0.1:7"), read("10.0.0.1:7", "10.0.0.1", Some(7)));
        assert_eq!(typed("[::1]"), read("[::1]:24180", "::1", None));
        assert_eq!(typed("[FD00:0:0::1]:7"), read("[fd00::1]:7", "fd00::1", Some(7)));
        for bare in ["::1", "fd00::1", "::1:24180"] {
            let line = typed(bare).unwrap_err().to_string();
            assert!(line.starts_with(&format!("'{bare}': write an IPv6 address in brackets")), "{line}");
        }
        for bad in ["", ":", "a:", "a:0", "a:b", "a b", "[::1", "::1]", "[]", "[a]", "[::1]7", "[::1]:", "-a"] {
            assert!(matches!(typed(bad), Err(BadHost::Bad(_))), "{bad}: {:?}", typed(bad));
        }
        let at = |host: &str, address: &str| TypedHost::parse(host).unwrap().is_at(address);
        assert!(at("node-1", "NODE-1:7") && at("node-1:7", "node-1:7") && at("[fd00:0::1]", "[fd00::1]:9"));
        assert!(!at("node-1:8", "node-1:7") && !at("node", "node-1:7") && !at("[::1]", "[::2]:7"));
    }

    #[test]
    fn what_could_be_misread_is_no_address() {
        let long = format!("{}:1", "a".repeat(64));
        let longer = format!("{}x:24180", "abc.".repeat(70));
        for bad in [
            "",
            ":",
            "a",
            "a:",
            ":1",
            "a:0",
            "a:65536",
            "a:+1",
            "a:01",
            "a:1 ",
            " a:1",
            "a b:1",
            "a\n:1",
            "::1:24180",
            "[::1]",
            "[::1]:",
            "[a]:1",
            "[1.2.3.4]:1",
            "[::1]x:1",
            "1.2.3:1",
            "1.2.3.4.5:1",
            "256.0.0.1:1",
            "-a:1",
            "a-:1",
            "a..b:1",
            "a.:1",
            "ä:1",
            "a/b:1",
            "[fe80::1%eth0]:1",
            &long,
            &longer,
        ] {
            let error = parse_address(bad).unwrap_err().to_string();
            assert!(!error.contains('\n'), "{error}");
        }
    }
}
