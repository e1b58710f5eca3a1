//! `brickctl playground` as typed.

use clap::{Args as ClapArgs, Subcommand};
use std::path::PathBuf;

/// Most nodes of a playground: their names, ports and addresses end in one digit.
pub const NODES_MAX: u16 = 9;

/// `brickctl playground ...`
#[derive(Subcommand, Debug)]
pub enum PlaygroundCommand {
    /// Start brickd processes, create a volume and mount it
    Start(PlaygroundStart),
    /// Show the playground's nodes and mount
    Status,
    /// Unmount and mount again, for a client with cold caches
    Remount,
    /// Kill a node's brickd (SIGKILL)
    KillNode {
        /// The node: 2 or node-2
        #[arg(value_name = "I", value_parser = parse_node)]
        node: u16,
    },
    /// Start a node that is not running
    StartNode {
        /// The node: 2 or node-2
        #[arg(value_name = "I", value_parser = parse_node)]
        node: u16,
    },
    /// Freeze a node (SIGSTOP); its connections stay open
    PauseNode {
        /// The node: 2 or node-2
        #[arg(value_name = "I", value_parser = parse_node)]
        node: u16,
    },
    /// Resume a paused node (SIGCONT)
    ResumeNode {
        /// The node: 2 or node-2
        #[arg(value_name = "I", value_parser = parse_node)]
        node: u16,
    },
    /// Partition a node from the others by dropping packets with nftables
    CutNode {
        /// The node: 2 or node-2
        #[arg(value_name = "I", value_parser = parse_node)]
        node: u16,
        /// Partition it from this node only [default: from all others]
        #[arg(long, value_name = "J", value_parser = parse_node)]
        from: Option<u16>,
        /// Drop only the packets that node I sends
        #[arg(long)]
        one_way: bool,
    },
    /// Remove all network partitions of a node
    HealNode {
        /// The node: 2 or node-2
        #[arg(value_name = "I", value_parser = parse_node)]
        node: u16,
    },
    /// Start another node and join it to the cluster
    JoinNode {
        /// The node, which must be the next free number [default: the next free number]
        #[arg(value_name = "I", value_parser = parse_node)]
        node: Option<u16>,
    },
    /// Demonstrate Raft step by step: election, replication, leader failure and partition
    Raft,
    /// Unmount, stop the nodes and delete the playground's files
    Stop,
}

/// `brickctl playground start ...`
#[derive(ClapArgs, Debug)]
pub struct PlaygroundStart {
    /// Number of nodes, 1 to 9
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub nodes: u16,
    /// Number of bricks
    #[arg(long, default_value_t = 4, value_name = "B")]
    pub bricks: u16,
    /// Replica count, at most 5 and at most the number of nodes
    #[arg(long, default_value_t = 1, value_name = "R")]
    pub replica: u16,
    /// Stripe count: a large file is spread over this many replica sets
    #[arg(long, default_value_t = 1, value_name = "S")]
    pub stripe: u16,
    /// Block size of a striped volume, a multiple of 64KiB up to 64MiB; 1MiB if not given
    #[arg(long, value_name = "SIZE", value_parser = brickfs_common::stripes::parse_block_size)]
    pub block_size: Option<u64>,
    /// Name of the volume
    #[arg(long, default_value = "demo", value_name = "V")]
    pub volume: String,
    /// Mount point; created if missing
    #[arg(long, default_value = "/mnt/brickfs", value_name = "DIR")]
    pub mount: PathBuf,
    /// Do not mount the volume
    #[arg(long)]
    pub no_mount: bool,
    /// TCP port of node-1; node I listens on P+I-1 [default: 10000; a single node opens no port]
    #[arg(long, value_name = "P")]
    pub base_port: Option<u16>,
}

/// `2` or `node-2`.
fn parse_node(text: &str) -> Result<u16, String> {
    let number = text.strip_prefix("node-").unwrap_or(text);
    match number.as_bytes() {
        [digit @ b'1'..=b'9'] => Ok(u16::from(digit - b'0')),
        _ => Err(format!("'{text}' is not a playground node: give 1 to {NODES_MAX}, or node-1 to node-{NODES_MAX}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_a_number_or_a_name() {
        assert_eq!((parse_node("2"), parse_node("node-9")), (Ok(2), Ok(9)));
        for bad in ["", "0", "10", "node-", "node-0", "node-12", "two", "node2", "+1"] {
            assert!(parse_node(bad).is_err(), "{bad}");
        }
    }
}
