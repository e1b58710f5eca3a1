//! `brickctl peer` as typed.

use clap::Subcommand;
use std::time::Duration;

/// `brickctl peer ...`
#[derive(Subcommand, Debug)]
pub enum PeerCommand {
    /// Join other nodes to this cluster, by running 'peer join' on them through ssh
    Probe {
        /// Machines that run brickd, each as HOST or USER@HOST; a user other than root needs sudo without a password; members are skipped
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Create a secret, single-use token that lets one node join
    Token {
        /// How long the token is valid, such as 90s, 15m, 1h or 2d
        #[arg(long, default_value = "1h", value_name = "TIME", value_parser = parse_duration)]
        valid: Duration,
    },
    /// Join this node to the cluster that issued a token, or reconnect it to its own cluster after addresses have changed
    Join {
        /// A node of that cluster, HOST or HOST:PORT [default: the addresses in the token]
        host: Option<String>,
        /// The token; '-' reads it from standard input, where other users cannot see it. Not needed to reconnect
        #[arg(long, value_name = "TOKEN", required_unless_present = "host")]
        token: Option<String>,
    },
    /// List the nodes
    List,
    /// Check that the cluster and its started volumes keep working without a node; exit with 3 if not
    CanStop {
        /// The node's name [default: the node that is asked]
        node: Option<String>,
    },
    /// Remove a node that has no bricks; to rejoin, it needs an empty state directory and a new token
    Remove {
        /// The node's name
        node: String,
    },
}

/// `90s`, `15m`, `1h`, `2d`; a number alone is seconds.
pub(super) fn parse_duration(text: &str) -> Result<Duration, String> {
    let wrong = || format!("'{text}' is not a duration: give a number with s, m, h or d, such as 15m");
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit_s: u64 = match &text[digits.len()..] {
        "" | "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86400,
        _ => return Err(wrong()),
    };
    let is_number = !digits.is_empty() && digits.bytes().all(|b| b.is_ascii_digit());
    let count: u64 = digits.parse().ok().filter(|_| is_number).ok_or_else(wrong)?;
    match count.checked_mul(unit_s) {
        Some(seconds) if seconds > 0 => Ok(Duration::from_secs(seconds)),
        _ => Err(wrong()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_a_number_and_a_unit() {
        for (text, seconds) in [("90s", 90), ("15m", 900), ("1h", 3600), ("2d", 172_800), ("7", 7)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for bad in ["", "h", "0s", "1w", "-1s", "1.5h", "1 h", "+1h", "99999999999999999999d", "300000000000000000d"] {
            assert!(parse_duration(bad).is_err(), "{bad}");
        }
    }
}
